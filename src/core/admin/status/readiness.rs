//! The answers for load balancers and supervisors: is the answering node ready, the master, a slave, sound?
//!
//! A master that is cut off cannot learn that it was replaced, and the replicated state on its disk calls it master for
//! as long as the cut lasts. So a node also needs recent proof, by heartbeats in both directions, that its master and a
//! majority of the data voters hear each other. Witnesses do not count, since commits do not need them.
//!
//! A slave also fails for its own lag, once that has lasted some seconds. The master never does, so that a load
//! balancer keeps a node.
//!
//! Safety depends on none of this: a master without a majority commits nothing, whatever its pages say.

use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use crate::admin::model::words::NodeRole;
use crate::admin::model::{NodeStatus, Status};
use crate::admin::problems::SOCKET_LOST_CODE;
use crate::admin::view::ClusterView;
use crate::control::DecisionKind;
use crate::delays::{CUT_OFF_MS, SWITCH_MS};
use crate::types::NodeId;

/// With slow heartbeats, a node is cut off only when this many are missing.
const MISSED_HEARTBEATS_TO_CUT_OFF: u64 = 3;

/// What the readiness checks need besides the rest of the status. It describes the answering node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessInputs {
    /// Why the node's clients wait although a master is elected; `null` if no such reason is known.
    pub isolation: Option<IsolationReason>,
    /// The election at the end of a pack is near, under way, or just over.
    pub switching: bool,
}

/// How a node is separated from the working cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum IsolationReason {
    /// The node does not hear its master, is not heard by it, or data does not flow between the two.
    #[error("this node is cut off from the master")]
    FromMaster,
    /// Its master, which may be this node, has too few voters.
    #[error("the master is cut off from a majority of the voters")]
    NoMajority,
    /// The voters have promised an epoch that this node does not know yet.
    #[error("another master is being elected")]
    Superseded,
}

/// The result of a readiness check: a short text for people if it passes, or the reason why it fails.
pub type Judgement = Result<&'static str, ReadinessFailure>;

/// Why a readiness check fails.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadinessFailure {
    /// The node is a witness, which keeps no data.
    #[error("this node is a witness, and serves no clients")]
    Witness,
    /// The node with this name is not in its own list of members.
    #[error("{0} is not a member")]
    NotMember(String),
    /// There is an election, or the master does not answer.
    #[error("no master is serving")]
    NoMaster,
    /// The node with this name is master.
    #[error("{0} is master")]
    OtherMaster(String),
    /// A master is elected, but cannot serve the clients of this node.
    #[error(transparent)]
    Isolated(IsolationReason),
    /// The node was drained with `ctl drain`.
    #[error("this node is drained")]
    Drained,
    /// The path of a Unix socket does not lead to this node.
    #[error("new clients cannot reach a Unix socket of this node: see `packmaster status`")]
    SocketLost,
    /// The check asked for a slave, but this node is the master.
    #[error("this is the master")]
    IsMaster,
    /// The node is not in sync, and has this state.
    #[error("not in sync: {0}")]
    NotInStep(String),
    /// The node is this many bytes behind: it needs too long for them, or they are more than the check allows.
    #[error(
        "{0} bytes behind; `packmaster status` shows the time that this node needs to catch up"
    )]
    Behind(u64),
    /// The node is quarantined or failing, and has this state.
    #[error("{0}")]
    Unsound(String),
}

pub(super) fn readiness_inputs(view: &ClusterView) -> ReadinessInputs {
    let is_built = view.state.pack().is_some_and(|pack| !pack.ready.is_empty());
    // The Raft leader's clock dated the generation, and may differ from ours by more than a switch takes. Try both.
    let clocks = [Some(view.now_wall_us), raft_leader_wall_us(view)];
    let is_new = view.state.generation().is_some_and(|current| {
        let is_recent = |now_us: u64| current.since_wall_us.abs_diff(now_us) < SWITCH_MS * 1000;
        current.cut_seq.0 > 0 && clocks.into_iter().flatten().any(is_recent)
    });
    ReadinessInputs {
        isolation: isolation_reason(view),
        switching: is_built || is_new || is_starting_new_generation(view),
    }
}

/// Whether the present epoch has begun a packed generation, and its master does not serve yet. This needs no clock.
fn is_starting_new_generation(view: &ClusterView) -> bool {
    let state = &view.state;
    let mut of_epoch = state.history().rev().take_while(|entry| entry.epoch == state.epoch());
    // Raft may report the opening before the master's next heartbeat does.
    let master = view.mastership().and_then(|elected| view.fresh_beat(elected.master));
    let is_unreported = master.is_some_and(|beat| !beat.open);
    (state.opened_seq().is_none() || is_unreported)
        && state.generation().is_some_and(|current| current.cut_seq.0 > 0)
        && of_epoch.any(|entry| entry.kind() == DecisionKind::Generation)
}

/// The present time by the clock of the Raft leader, if that is another node and has reported it.
fn raft_leader_wall_us(view: &ClusterView) -> Option<u64> {
    let heard = view.heard.get(&view.raft_leader?)?;
    let reported_us = heard.beat.report().wall_us;
    (reported_us != 0).then(|| reported_us.saturating_add(heard.age_ms.saturating_mul(1000)))
}

/// After which silence two nodes count as cut off from each other.
pub(crate) fn cut_off_threshold_ms(beat_ms: u64) -> u64 {
    CUT_OFF_MS.max(beat_ms.saturating_mul(MISSED_HEARTBEATS_TO_CUT_OFF))
}

fn isolation_reason(view: &ClusterView) -> Option<IsolationReason> {
    if view.state.opened_seq().is_none() || mutant!(CutOffStaysReady) {
        return None;
    }
    let master = view.mastership()?.master;
    let limit_ms = cut_off_threshold_ms(view.beat_ms);
    let hears = |by, of| silence_between_ms(view, by, of).is_some_and(|ms| ms < limit_ms);
    if view.own != master && !(hears(view.own, master) && hears(master, view.own)) {
        return Some(IsolationReason::FromMaster);
    }
    if view.stalled_from_master(view.own).is_some() {
        return Some(IsolationReason::FromMaster);
    }
    let has_majority = |follows: &dyn Fn(&Beat) -> bool| {
        let counts = |id: &NodeId| {
            // A slave need not hear the other slaves. Without a recent heartbeat, it relies on the master's report.
            let is_recent = view.heard.get(id).is_some_and(|heard| heard.age_ms < limit_ms / 2);
            let confirms = hears(*id, master) && view.beat(*id).is_some_and(follows);
            *id == master
                || (hears(master, *id) && (confirms || (view.own != master && !is_recent)))
        };
        view.state.voters().into_iter().filter(counts).count() >= view.majority()
    };
    if !has_majority(&|beat| beat.takes_part) || view.is_master_stalled() {
        return Some(IsolationReason::NoMajority);
    }
    let is_current = has_majority(&|beat| beat.takes_part && beat.promised <= view.state.epoch().0);
    (!is_current).then_some(IsolationReason::Superseded)
}

/// For how long `by` may have heard nothing from `of`. None if `by` was never heard itself.
fn silence_between_ms(view: &ClusterView, by: NodeId, of: NodeId) -> Option<u64> {
    let heard = view.heard.get(&by)?;
    let peer_view = heard.beat.views.iter().find(|peer| peer.node == of.0);
    Some(heard.age_ms.saturating_add(peer_view.map_or(0, |peer| peer.silent_ms)))
}

impl ReadinessFailure {
    /// Whether the switch to a new generation explains this failure. The switch is brief, and clients wait for it
    /// without noticing. So a check waits as well, for `delays::SWITCH_PATIENCE_MS` at most.
    pub fn is_passing(&self, status: &Status) -> bool {
        use ReadinessFailure::{Isolated, NoMaster, NotInStep};
        let is_election =
            matches!(self, NoMaster | NotInStep(_) | Isolated(IsolationReason::Superseded));
        is_election && status.readiness.switching
    }
}

fn require_own_row(status: &Status) -> Result<&NodeStatus, ReadinessFailure> {
    status.own_node().ok_or_else(|| ReadinessFailure::NotMember(status.answered_by.clone()))
}

fn is_master_per_status(status: &Status) -> bool {
    status.master.as_ref() == Some(&status.answered_by)
}

/// Whether this node is drained and not the master. A drained master serves until it has handed over.
fn is_drained_non_master(status: &Status) -> bool {
    status.maintenance.drained.contains(&status.answered_by) && !is_master_per_status(status)
}

fn has_lost_socket(status: &Status) -> bool {
    let mut lost = status.problems.iter().filter(|problem| problem.code == SOCKET_LOST_CODE);
    lost.any(|problem| problem.subject.as_ref() == Some(&status.answered_by))
}

/// Whether this node is the master, and has a majority.
pub fn is_master(status: &Status) -> Judgement {
    match (&status.master, status.readiness.isolation) {
        (None, _) => Err(ReadinessFailure::NoMaster),
        (Some(master), _) if !is_master_per_status(status) => {
            Err(ReadinessFailure::OtherMaster(master.clone()))
        }
        (Some(_), Some(isolation)) => Err(ReadinessFailure::Isolated(isolation)),
        (Some(_), None) => Ok("serving master"),
    }
}

/// Whether this node follows the master, has not been lagging for some seconds, and is at most `lag_bytes` behind.
pub fn check_is_slave(status: &Status, lag_bytes: Option<u64>) -> Judgement {
    let own = require_own_row(status)?;
    if is_master_per_status(status) {
        return Err(ReadinessFailure::IsMaster);
    }
    if own.is(NodeRole::Witness) {
        return Err(ReadinessFailure::Witness);
    }
    if is_drained_non_master(status) {
        return Err(ReadinessFailure::Drained);
    }
    if !own.in_step {
        return Err(ReadinessFailure::NotInStep(own.state_in_words().to_owned()));
    }
    if let Some(isolation) = status.readiness.isolation {
        return Err(ReadinessFailure::Isolated(isolation));
    }
    match lag_bytes {
        _ if status.is_unready_for_lag(&own.name) => Err(ReadinessFailure::Behind(own.lag.bytes)),
        Some(most) if own.lag.bytes > most => Err(ReadinessFailure::Behind(own.lag.bytes)),
        _ => Ok("slave in sync"),
    }
}

/// Whether this node serves its clients at present.
pub fn is_ready(status: &Status) -> Judgement {
    let own = require_own_row(status)?;
    match status.readiness.isolation {
        _ if own.is(NodeRole::Witness) => Err(ReadinessFailure::Witness),
        _ if is_drained_non_master(status) => Err(ReadinessFailure::Drained),
        _ if has_lost_socket(status) => Err(ReadinessFailure::SocketLost),
        Some(isolation) => Err(ReadinessFailure::Isolated(isolation)),
        None if status.master.is_none() => Err(ReadinessFailure::NoMaster),
        None if !own.in_step => Err(ReadinessFailure::NotInStep(own.state_in_words().to_owned())),
        None if status.is_unready_for_lag(&own.name) => {
            Err(ReadinessFailure::Behind(own.lag.bytes))
        }
        None => Ok("ready"),
    }
}

/// Whether this node itself works, whatever the state of the cluster.
pub fn check_own_health(status: &Status) -> Judgement {
    let own = require_own_row(status)?;
    match own.quarantined.as_ref().or(own.failing.as_ref()) {
        Some(_) => Err(ReadinessFailure::Unsound(own.state_in_words().to_owned())),
        None => Ok("sound"),
    }
}

#[cfg(test)]
mod tests;
