//! How a node that has lost its Raft log takes part again, under its old id and without a change of members.
//!
//! The node has forgotten what it voted for and what it acknowledged in Raft. So it creates an empty log and marks that
//! durably (`REJOINING`). While the mark exists, it ignores all Raft messages and sends none. It says so in its
//! heartbeats. After that the Raft leader proposes `Rejoin`, and when that is applied, sends the state up to there. The
//! node makes the state durable, removes the mark and takes part again.
//!
//! Why this is safe: a majority without this node has committed `Rejoin`, and everything before it. So nothing that
//! this node had acknowledged depends on it any more. A forgotten vote can only help a candidate that began before
//! `Rejoin` existed. It lacks that entry, and some node of every majority refuses its vote for that, or has already
//! moved to a later term, in which case `Rejoin` would not have been committed. This node's own new vote goes to no
//! such candidate either, since its new log has the entry. The model `raft_rejoin` in cluster-tests shows that each of
//! these rules is needed.

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Rejoin, Rejoined};

use super::Voter;
use crate::delays::{PROPOSE_AGAIN_MS, RetryTimer};
use crate::node::state::consensus::check_snapshot_position;
use crate::node::state::{
    Context, DiskTaskPurpose, HandlerResult, VotingEligibilityChange, consensus, peers, refuse,
    voter,
};
use crate::storage::task::{DiskTask, REJOINING};
use crate::types::{BootId, NodeId};

// ---- the Raft leader ----

impl Voter {
    /// Records an applied `Rejoin`. Every node does, since any node may be the leader when the state is to be sent.
    pub fn on_rejoin(&mut self, rejoin: &Rejoin) {
        let node = NodeId(rejoin.node);
        self.rejoined_boot_by_member.insert(node, BootId(rejoin.boot));
        self.rejoin_help_timers.insert(node, RetryTimer::default());
    }
}

/// Helps members that have lost their Raft log.
pub fn help_rejoining_members(cx: &mut Context) {
    if !cx.raft.driver().is_leader() || !cx.raft.driver().is_term_stored() {
        return;
    }
    let rejoining = |node| {
        let beat = peers::live_heartbeat(node, cx)?;
        let is_readmitted_copy = beat.report().sole_voter_copy.is_some()
            && cx.voter.rejoined_boot_by_member.get(&node) == Some(&BootId(beat.boot));
        (beat.rejoins || is_readmitted_copy).then_some((node, BootId(beat.boot)))
    };
    let waiting: Vec<_> = cx.control.members().filter_map(|member| rejoining(member.id)).collect();
    for (node, boot) in waiting {
        let helped = cx.voter.rejoin_help_timers.entry(node).or_default();
        if !helped.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
            continue;
        }
        if cx.voter.rejoined_boot_by_member.get(&node) != Some(&boot) {
            consensus::propose(CommandKind::Rejoin(Rejoin { node: node.0, boot: boot.0 }), cx);
            continue;
        }
        let snapshot = cx.raft.driver().snapshot_for(node, consensus::encode_state_snapshot(cx));
        let rejoined = Rejoined { boot: boot.0, snapshot: Some(snapshot) };
        cx.send(node, Kind::Rejoined(rejoined));
    }
}

// ---- the node that has lost its log ----

/// The Raft leader has sent the replicated state.
pub fn on_rejoin_snapshot(from: NodeId, rejoined: Rejoined, cx: &mut Context) -> HandlerResult {
    let snapshot = rejoined.snapshot.ok_or("a state without a snapshot")?;
    if snapshot.from != from.0 || snapshot.snapshot.is_none() {
        return refuse(format!("node {from} sent no state of its own"));
    }
    if rejoined.boot == cx.setup.boot.0 && voter::is_sole_voter_copy(cx) {
        super::sole_voter_copy::mark_copy_as_forked(cx);
        return Ok(());
    }
    // A late snapshot was made for an earlier loss, and may be missing what was acknowledged since.
    let is_late = !cx.voter.is_awaiting_raft_log() || rejoined.boot != cx.setup.boot.0;
    // A second state would replace the first one before that is durable, and so on.
    if is_late || cx.raft.driver().installing() {
        return Ok(());
    }
    if !consensus::check_plausible(from, check_snapshot_position(&snapshot), cx) {
        return Ok(());
    }
    Ok(cx.raft.driver_mut().step_claimed(&snapshot)?)
}

/// The leader's state is durable here, so the marker file `REJOINING` can be removed.
pub fn remove_rejoining_marker(cx: &mut Context) {
    if cx.voter.is_awaiting_raft_log() {
        let names = vec![REJOINING.into()];
        cx.queue_task(DiskTaskPurpose::Rejoined, DiskTask::Remove { names });
    }
}

/// The marker file `REJOINING` is removed, so this node takes part again.
pub fn on_rejoining_marker_removed(cx: &mut Context) {
    if cx.voter.has_new_disk() {
        slog::info!(cx.log, "this node was admitted, and has received the cluster's state")
    } else {
        slog::warn!(
            cx.log,
            "this disk's Raft log was missing or out of date; the other nodes have everything that was in it, and this \
             node takes part again"
        )
    }
    voter::resume_taking_part(VotingEligibilityChange::Rejoined, cx);
    cx.request_heartbeat();
}
