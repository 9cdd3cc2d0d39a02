//! What the status says about nodes that need time to catch up (`policy::catch_up`).

use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use super::lag::reported_tip;
use crate::admin::view::ClusterView;
use crate::policy::catch_up::{Backlog, CatchUp, SlowPart};
use crate::replication::quorum::Durability;
use crate::types::NodeId;

/// One entry of `catch_up` in the status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CatchUpStatus {
    /// The name of a member that keeps data.
    pub name: String,
    /// How near it is to what is committed.
    pub state: CatchUpState,
    /// How long it would need if the clients wrote no more. 0 if it is current; `null` if that is unknown.
    pub seconds: Option<f64>,
    /// What limits its rate; `null` if it is current, or does not follow.
    pub slow_part: Option<SlowPart>,
}

/// The variants of `CatchUp`, for JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "`CatchUp` describes them")]
pub enum CatchUpState {
    Current,
    CatchingUp,
    FallingBehind,
    NotFollowing,
}

pub(super) fn catch_up_status(view: &ClusterView) -> Vec<CatchUpStatus> {
    let row = |id: NodeId| {
        let lagging = of_follower(view, id).filter(|value| !value.is_current());
        let value = lagging.unwrap_or(view.catch_up(id));
        let state = match value {
            CatchUp::Current { .. } => CatchUpState::Current,
            CatchUp::CatchingUp(_) => CatchUpState::CatchingUp,
            CatchUp::FallingBehind(_) => CatchUpState::FallingBehind,
            CatchUp::NotFollowing => CatchUpState::NotFollowing,
        };
        let needs_ms =
            if value.is_current() { Some(0) } else { value.backlog().and_then(|it| it.needs_ms) };
        CatchUpStatus {
            name: view.name(id),
            state,
            seconds: needs_ms.map(|ms| ms as f64 / 1000.0),
            slow_part: value.backlog().map(|backlog| backlog.slow_part),
        }
    };
    view.state.data_members().map(|member| row(member.id)).collect()
}

/// The value of the elected master, or of a node that follows it. Unlike `ClusterView::catch_up`, this also exists
/// before the master serves, and while a write takes so long that the node counts as failing.
fn of_follower(view: &ClusterView, id: NodeId) -> Option<CatchUp> {
    let master = view.mastership().map(|elect| elect.master);
    if view.state.pending_election().is_some()
        || master.is_some_and(|id| view.is_known_to_be_down(id))
    {
        return view.fresh_beat(id).filter(|beat| beat.takes_part).map(of_electing_voter);
    }
    let in_epoch = |id| {
        view.fresh_beat(id).filter(|beat| beat.takes_part && beat.promised == view.state.epoch().0)
    };
    let beat = in_epoch(master?).and(in_epoch(id))?;
    let follows = Some(id) == master || (beat.in_step && view.stalled_from_master(id).is_none());
    follows.then(|| CatchUp::measured(beat))
}

/// An election waits only for what a voter has received, and its disk has yet to store.
fn of_electing_voter(beat: &Beat) -> CatchUp {
    let value = CatchUp::measured(beat);
    let is_storing = beat.written_seq > reported_tip(beat).seq;
    match value.backlog() {
        Some(backlog) if is_storing && backlog.gap_bytes > 0 => value,
        _ => CatchUp::Current { needs_ms: 0 },
    }
}

/// The voter that commits wait for because it catches up, also if an election cannot end without it. If they need
/// several, the one that takes longest. None if enough voters are current, or too few follow at all.
pub(in crate::admin) fn awaited_voter(view: &ClusterView) -> Option<(NodeId, Backlog)> {
    let needed = match view.serving_master().map(|_| view.durability()) {
        Some(Durability::Local) => return None,
        Some(Durability::All) => view.state.voters().len(),
        Some(Durability::Majority) | None => view.majority(),
    };
    let with_backlog = |id: NodeId| Some((id, of_follower(view, id)?.backlog()));
    let mut followers = Vec::from_iter(view.state.voters().into_iter().filter_map(with_backlog));
    followers.sort_by_key(|(_, backlog)| backlog.map(|it| it.needs_ms.unwrap_or(u64::MAX)));
    let (id, backlog) = *followers.get(needed.checked_sub(1)?)?;
    (!mutant!(WaitForCatchUpUntold)).then_some((id, backlog?))
}

/// What follows the word "commits", such as "wait for n3, which has to catch up (25.0 MiB, about 33 s)".
pub(in crate::admin) fn wait_text(view: &ClusterView, node: NodeId, backlog: &Backlog) -> String {
    format!("wait for {}, which has to catch up ({})", view.name(node), backlog.text())
}

/// A clause such as "n3 is catching up (25.0 MiB, about 33 s)".
pub(crate) fn lag_text(name: &str, value: CatchUp) -> String {
    match value {
        CatchUp::Current { .. } => format!("{name} is current"),
        CatchUp::CatchingUp(backlog) => format!("{name} is catching up ({})", backlog.text()),
        CatchUp::FallingBehind(backlog) => {
            let part = backlog.slow_part.text();
            format!(
                "{name} falls behind, since its {part} is slower than the clients ({})",
                backlog.text()
            )
        }
        CatchUp::NotFollowing => format!("{name} is not in sync"),
    }
}
