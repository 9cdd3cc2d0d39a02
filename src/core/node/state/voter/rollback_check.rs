//! Finds out whether this disk was reset to an earlier state.
//!
//! A disk can return to an earlier state, for example if an image or a snapshot of a virtual machine is restored. Then
//! this node has forgotten what it promised and acknowledged since, and nothing on the disk shows that. But other nodes
//! may know:
//!
//! * Every node reports in its heartbeats what it knows of each other node: the greatest epoch that the other has
//!   promised durably, and the greatest seq that it has acknowledged to the master of an epoch. A process forgets this
//!   when it exits. Therefore each election names, through Raft, the members whose promises it was based on, and the
//!   replicated state keeps the newest such election of each member. A node whose own disk is behind any of this
//!   quarantines itself, and leaves a marker file on the disk for later processes.
//! * After a start a node is *unproved*: it neither votes, promises nor acknowledges until it has heard every other
//!   member once, and has applied as much of the Raft log as they had. Once it has heard a majority (itself included),
//!   it waits for silent members only as long as it takes to consider a node dead. So a cluster starts with any
//!   majority. Without a majority it waits, however long that takes. (What only an absent member remembers is not
//!   known; see TESTING.md.) For the Raft log it waits without a time limit, as long as the other nodes can elect a
//!   leader, who will send it. If they need this node's vote for that, it votes without the log (`electorate`).
//!
//! This never accuses a sound disk: everything that is compared was durable on it before another node heard of it, and
//! neither a promise nor, within an epoch, an acknowledged position ever goes back. But a message may be wrong or
//! forged. So an accusation counts only if its sender repeats it (see "Claims" in `plausible`). A promise counts only
//! if this node's applied log has the fence of its epoch, which was committed before any node promised. While an
//! accusation is unsettled, an unproved node stays unproved, and a node that already takes part neither votes, reports,
//! acknowledges nor confirms. The next heartbeat of the same peer settles the accusation, or it expires. So a forged
//! heartbeat silences a node for at most a second.
//!
//! A claim is about one disk, and lapses when a committed command replaces that disk (`disks`). A claim about a disk
//! that has rejoined needs no such rule: the node has promised the epoch of its barrier, which is at least every
//! earlier one, and counts as recovering until the next.
//!
//! A node that knows that its file is damaged (`recovering`) is not accused of lacking what it acknowledged. It counts
//! for nothing until it has recovered everything, including what the others have heard of it in the current epoch.

use std::collections::BTreeMap;

use packmaster_proto::control::{Beat, PeerView};
use serde::{Deserialize, Serialize};

use super::Voter;
use super::electorate::{can_others_elect_leader, newest_raft_voters};
use crate::node::state::{
    AMNESIA_REMEDY, Context, DiskTaskPurpose, OwnDiskTrust, VotingEligibilityChange, consensus,
    voter,
};
use crate::plausible::{EPOCH_AHEAD_MAX, PeerClaimKind, SEQ_AHEAD_MAX, not_far_ahead};
use crate::replication::quorum::majority;
use crate::storage::task::{AMNESIAC, CONFIRMED, DiskTask};
use crate::types::{Epoch, NodeId, Now, Seq};

/// The state of the rollback check on a node that has just started.
#[derive(Serialize, Deserialize)]
pub struct RollbackCheck {
    started_at: Now,
    /// The last seq of the file at the start. What the node fetches later does not show that the disk remembers its
    /// acknowledgements.
    tip_seq_at_start: Seq,
    /// By member: how far it had applied the Raft log, according to its last heartbeat.
    applied_index_by_member: BTreeMap<NodeId, u64>,
}

impl RollbackCheck {
    pub fn new(started_at: Now, tip_seq_at_start: Seq) -> RollbackCheck {
        RollbackCheck { started_at, tip_seq_at_start, applied_index_by_member: BTreeMap::new() }
    }
}

/// The result of comparing this node's disk with a peer's view of this node.
enum Verdict {
    Fine,
    /// This node must first apply more of the Raft log.
    Unsettled,
    /// This disk is missing something that the peer has heard of. The text says what.
    Below(String),
}

impl Voter {
    pub(super) fn is_rollback_check_running(&self) -> bool {
        self.rollback_check.is_some() && !mutant!(AmnesiacTakesPart)
    }
}

/// Whether another node claims that this node has forgotten something, and the claim is not settled.
pub(super) fn is_accused(cx: &Context) -> bool {
    use PeerClaimKind::{DiskForgotten, RaftLogForgotten, Unsettled};
    let is_claimed = |claim| cx.peers.unproved_claims().is_claimed_by_any_peer(claim, cx.now);
    // Each step asks this several times, and usually there is no claim at all.
    !cx.peers.unproved_claims().is_empty()
        && [DiskForgotten, Unsettled, RaftLogForgotten].into_iter().any(is_claimed)
        && !mutant!(AmnesiacTakesPart)
        && !mutant!(AccusedTakesPart)
}

/// Whether a peer has heard that this node's file went beyond `durable` in the history of `epoch`.
pub fn peer_recalls_later_ack(epoch: Epoch, durable: Seq, cx: &Context) -> bool {
    let me = cx.setup.id;
    let others = cx.control.members().filter(|member| member.id != me);
    let mut beats =
        others.filter_map(|member| Some((member.id, cx.peers.health().heartbeat(member.id)?)));
    beats.any(|(id, beat)| {
        // A peer that has heard of a transaction also has it, unless it is a witness. Other claims are wrong.
        let is_credible = |seq| seq <= beat.written_seq || cx.control.is_witness(id);
        let views =
            beat.views.iter().filter(|view| view.node == me.0 && view.acked_epoch == epoch.0);
        views.map(|view| view.acked_seq).any(|seq| seq > durable.0 && is_credible(seq))
    })
}

/// What this node knows of the others, from their messages and from the replicated state.
pub fn views_of_peers(cx: &Context) -> Vec<PeerView> {
    let mut views = cx.peers.health().views(cx.now);
    for view in &mut views {
        let id = NodeId(view.node);
        view.promised = view.promised.max(cx.control.promise_of(id).0);
        voter::tag_view_with_disk(view, cx);
    }
    views
}

pub fn check_disk_against_heartbeat(from: NodeId, beat: &Beat, cx: &mut Context) {
    let me = cx.setup.id.0;
    let view = beat.views.iter().find(|view| view.node == me).cloned();
    let verdict = view.map_or(Verdict::Fine, |view| check_peer_view(from, beat, &view, cx));
    let claims = cx.peers.claims_mut();
    match verdict {
        Verdict::Fine => {
            claims.withdraw_claim(from, PeerClaimKind::DiskForgotten);
            claims.withdraw_claim(from, PeerClaimKind::Unsettled);
        }
        Verdict::Unsettled => {
            claims.record_claim(from, PeerClaimKind::Unsettled, cx.now);
        }
        Verdict::Below(why) => {
            claims.withdraw_claim(from, PeerClaimKind::Unsettled);
            let stands = claims.record_claim(from, PeerClaimKind::DiskForgotten, cx.now);
            if stands || mutant!(ViewBelieved) {
                quarantine_for_rollback(&why, cx);
            }
        }
    }
    if let Some(check) = &mut cx.voter.rollback_check {
        check.applied_index_by_member.insert(from, beat.raft_applied);
    }
}

fn check_peer_view(from: NodeId, beat: &Beat, view: &PeerView, cx: &mut Context) -> Verdict {
    if cx.voter.promise_recovery.is_some() {
        return Verdict::Fine; // this node knows that it has lost its promise
    }
    let promised = cx.voter.durable_promise.0;
    let fenced = cx.control.epoch().0;
    let name = cx.control.member_name(from);
    if !view.disk_uuid.is_empty() && view.disk_uuid[..] != cx.setup.disk_uuid {
        if voter::is_about_former_disk(beat, view, cx) {
            return Verdict::Fine;
        }
        // Without a Raft log, this node cannot recognize an outdated view. The leader either sends the log or makes the
        // same claim.
        if cx.voter.is_awaiting_raft_log() && beat.raft_leader != from.0 {
            return Verdict::Unsettled;
        }
        return Verdict::Below(format!("{name} knows another disk under its id"));
    }
    if view.promised > promised {
        if view.promised <= fenced || mutant!(ViewBelieved) {
            return Verdict::Below(format!(
                "{name} has heard that it promised epoch {}; its disk has {promised}",
                view.promised
            ));
        }
        let far = not_far_ahead("epoch that we promised", view.promised, fenced, EPOCH_AHEAD_MAX);
        consensus::check_plausible(from, far, cx);
        return Verdict::Unsettled;
    }
    let tip =
        cx.voter.rollback_check.as_ref().map_or(cx.file.tip().seq, |check| check.tip_seq_at_start);
    let below = view.acked_epoch == promised
        // This uses the written position instead of the durable one: at a flip, the new file can be a few writes
        // behind the old one, which has what was acknowledged.
        && view.acked_seq > tip.0
        && (cx.voter.unrecovered_loss.is_none() || mutant!(RecoveringAccused))
        && !cx.file.is_cutting()
        && !mutant!(LostAcknowledged);
    if !below {
        return Verdict::Fine;
    }
    // A node remembers an acknowledgement only if its own file has the same chain there, or it is a witness.
    if view.acked_seq > beat.written_seq && !cx.control.is_witness(from) && !mutant!(ViewBelieved) {
        let near =
            not_far_ahead("seq that we had", view.acked_seq, beat.written_seq, SEQ_AHEAD_MAX);
        consensus::check_plausible(from, near, cx);
        return Verdict::Fine;
    }
    Verdict::Below(format!(
        "{name} has heard that it had seq {} of epoch {promised}; its disk has {tip}",
        view.acked_seq
    ))
}

/// Checks whether an election has counted a promise of this node that its disk lacks.
pub fn check_promise_against_elections(cx: &mut Context) {
    let counted = cx.control.promise_of(cx.setup.id);
    let stored = cx.voter.durable_promise;
    if counted > stored && cx.voter.promise_recovery.is_none() {
        let why =
            format!("the election of epoch {counted} counted its promise; its disk has {stored}");
        quarantine_for_rollback(&why, cx);
    }
}

/// Quarantines this node because its disk is missing something that it promised or acknowledged. `why` says what.
pub fn quarantine_for_rollback(why: &str, cx: &mut Context) {
    let is_known = !matches!(cx.voter.disk_trust, OwnDiskTrust::Sound | OwnDiskTrust::Suspected(_));
    if is_known || mutant!(AmnesiacTakesPart) {
        return;
    }
    let text =
        format!("this disk does not hold what this node has promised ({why}). {AMNESIA_REMEDY}");
    cx.voter.change_eligibility(VotingEligibilityChange::Forgot(text));
    slog::warn!(cx.log, "this node has forgotten what it promised or acknowledged; it is quarantined"; "why" => why,
        "what_to_do" => AMNESIA_REMEDY);
    write_rollback_markers(cx);
}

/// Writes the marker files that tell the next process of the rollback. By then, the nodes that noticed the rollback may
/// have restarted and forgotten it.
pub fn write_rollback_markers(cx: &mut Context) {
    for name in [CONFIRMED, AMNESIAC] {
        cx.queue_task(DiskTaskPurpose::Housekeeping, DiskTask::Create { name: name.into() });
    }
    cx.request_heartbeat();
}

pub fn end_rollback_check_if_proved(cx: &mut Context) {
    let Some(check) = &cx.voter.rollback_check else { return };
    let heard = |id: NodeId| id == cx.setup.id || check.applied_index_by_member.contains_key(&id);
    let heard_all = cx.control.members().all(|member| heard(member.id)) || mutant!(ProvedUnheard);
    let applied = cx.raft.driver().applied();
    let caught_up = check.applied_index_by_member.values().all(|theirs| applied >= *theirs)
        || mutant!(ProvedWithoutLog);
    let known = heard_all && caught_up;
    let waited = cx.now.since_ms(check.started_at) >= cx.setup.timing.silence_ms;
    // Learners cannot elect a leader. If they counted, two of three voters could wait for each other.
    let voters = newest_raft_voters(cx);
    let heard_voters = voters.iter().filter(|id| heard(**id)).count();
    let majority_heard = heard_voters >= majority(voters.len()) || mutant!(ProvedByTimeAlone);
    let is_needed = !can_others_elect_leader(cx) || mutant!(LogNotAwaited);
    let waited_enough = waited && majority_heard && (caught_up || is_needed);
    if is_accused(cx) || !(known || waited_enough) {
        return;
    }
    slog::debug!(cx.log, "the amnesia check has ended; this node takes part"; "heard_all" => heard_all);
    voter::resume_taking_part(VotingEligibilityChange::Checked, cx);
}

#[cfg(test)]
mod tests;
