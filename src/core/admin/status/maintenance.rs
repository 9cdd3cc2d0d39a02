//! Planned work in the status: pauses, drained nodes and the scheduled promote.

use serde::{Deserialize, Serialize};

use crate::admin::advice::Advice;
use crate::admin::render::format_ms_whole;
use crate::admin::rfc3339;
use crate::admin::view::ClusterView;
use crate::types::NodeId;

/// Part of `ctl status --output json`. Fields may be added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MaintenanceStatus {
    /// When the pause of the whole cluster ends by itself; `null` if it does not, or if there is none.
    pub pause_until: Option<DueTime>,
    /// Nodes whose role automatic elections leave as it is.
    pub paused: Vec<PausedNode>,
    /// Names of the drained nodes, which should neither be master nor serve clients.
    pub drained: Vec<String>,
    /// `null` if no promote is scheduled.
    pub promote: Option<ScheduledPromoteStatus>,
}

/// A point in time at which something is to happen.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DueTime {
    /// The time, in RFC 3339.
    pub time: String,
    /// The time left by the clock of the answering node; 0 if it has passed.
    pub seconds_left: u64,
}

/// A node that was paused with `ctl pause NODE`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PausedNode {
    /// The member's name.
    pub node: String,
    /// When the pause ends; `null` if it lasts until `ctl resume NODE`.
    pub until: Option<DueTime>,
}

/// A promote that waits for its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledPromoteStatus {
    /// The member that is to become master.
    pub node: String,
    /// When the promote is due; `null` means as soon as no client commits.
    pub at: Option<DueTime>,
    /// The administrator, as the history names them.
    pub asked_by: String,
}

/// RFC 3339 in whole seconds.
pub fn rfc3339_whole_seconds(wall_us: u64) -> String {
    rfc3339(wall_us - wall_us % 1_000_000).unwrap_or_else(|| "a time out of range".to_owned())
}

pub(super) fn maintenance_status(view: &ClusterView) -> MaintenanceStatus {
    let arranged = view.state.maintenance();
    let name = |id: &u64| view.name(NodeId(*id));
    let due = |wall_us: u64| {
        let seconds_left = wall_us.saturating_sub(view.now_wall_us).div_ceil(1_000_000);
        (wall_us != 0).then(|| DueTime { time: rfc3339_whole_seconds(wall_us), seconds_left })
    };
    let paused =
        arranged.paused.iter().map(|(id, until)| PausedNode { node: name(id), until: due(*until) });
    MaintenanceStatus {
        pause_until: due(arranged.pause_until_wall_us),
        paused: paused.collect(),
        drained: arranged.drained.keys().map(name).collect(),
        promote: arranged.promote.as_ref().map(|promote| ScheduledPromoteStatus {
            node: name(&promote.target),
            at: due(promote.at_wall_us),
            asked_by: promote.asked_by.clone(),
        }),
    }
}

/// Adds the commands that end planned work. A pause that keeps the cluster without a master comes before everything
/// else.
pub(in crate::admin) fn add_resume_and_undrain_advice(
    view: &ClusterView,
    all_advice: &mut Vec<Advice>,
) {
    // These commands need Raft.
    if view.raft_leader.is_none() {
        return;
    }
    let master = view.mastership().map(|elect| elect.master);
    let blocks = master.is_some() && view.serving_master().is_none();
    let mut add = |is_urgent: bool, advice| {
        all_advice.insert(if is_urgent { 0 } else { all_advice.len() }, advice)
    };
    if view.state.paused() {
        add(blocks, Advice::Resume);
    }
    for id in view.state.maintenance().paused.keys() {
        add(
            blocks && master == Some(NodeId(*id)),
            Advice::ResumeNode { name: view.name(NodeId(*id)) },
        );
    }
    for id in view.state.maintenance().drained.keys() {
        add(false, Advice::UndoDrain { name: view.name(NodeId(*id)) });
    }
}

impl DueTime {
    fn text(&self) -> String {
        match self.seconds_left {
            0 => format!("{} (overdue)", self.time),
            left => format!("{} (in {})", self.time, format_ms_whole(left.saturating_mul(1000))),
        }
    }
}

impl MaintenanceStatus {
    /// Lines for `ctl status`. `paused` says whether the whole cluster is paused.
    pub(in crate::admin) fn status_lines(&self, paused: bool, master: Option<&str>) -> String {
        let until =
            |due: &Option<DueTime>| due.as_ref().map_or("it is resumed".to_owned(), DueTime::text);
        let mut out = String::new();
        if paused {
            out += &format!("PAUSED  no automatic failover until {}\n", until(&self.pause_until));
        }
        for pause in &self.paused {
            out +=
                &format!("paused  {} keeps its role until {}\n", pause.node, until(&pause.until));
        }
        for node in &self.drained {
            out += &if master == Some(node) {
                format!("drained {node} stays master until another node can take over\n")
            } else {
                format!("drained {node} accepts no clients; it still replicates and votes\n")
            };
        }
        if let Some(ScheduledPromoteStatus { node, at, asked_by }) = &self.promote {
            let when = at.as_ref().map_or("when idle".to_owned(), |at| format!("at {}", at.text()));
            out += &format!("promote {node} {when}, asked for by {asked_by}\n");
        }
        out
    }
}
