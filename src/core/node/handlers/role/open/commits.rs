//! The way of a commit through the open master: it is held, checked, and then appended or refused.
//!
//! A commit may wait for a turn (`held`), for a handover (`handover`), for disk space (`full_disks`), while a large
//! one is built (`large_commits`), or while too much waits for this node's disk (`memory::is_disk_queue_full`).
//! Whatever it has waited for, it reaches the file only through `check_and_append`, in the same step as its last check.

use std::sync::Arc;

use super::OpenMaster;
use super::acknowledged::ack_limit_for_requester;
use super::asker::{RequestKey, send_answer};
use super::full_disks::WithoutSpace;
use super::held::HeldCommit;
use super::large_commits::{LargeCommit, needs_several_steps};
use crate::durus::waits::{ClientName, Wait, WaitCause};
use crate::durus::{
    Announcement, CommitRequest, CommitVerdict, FinalRefusal, ForwardedCommit, MasterAnswer,
};
use crate::milestones::{self, ConflictCause, Milestone};
use crate::node::handlers::role::master::replicator::PreparedTx;
use crate::node::state::{Context, HandlerResult, memory, missing_commits};
use crate::types::{CommitId, Epoch, Seq};

impl OpenMaster {
    /// Checks a commit and appends it, unless it must wait. If it was refused before, the answer is repeated.
    pub(super) fn on_commit(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.answers.repeat_earlier_refusal(&asker, cx) {
            return Ok(());
        }
        milestones::record_milestone(Milestone::Arrived(commit.commit_id));
        match self.hold_or_return_commit(asker, commit, cx) {
            Some(commit) => self.check_and_append(asker, commit, None, WithoutSpace::Wait, cx),
            None => Ok(()),
        }
    }

    /// Checks a commit, and appends it or answers it. `builder` is its transaction if it was built before
    /// (`large_commits`).
    pub(super) fn check_and_append(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        builder: Option<PreparedTx>,
        without_space: WithoutSpace,
        cx: &mut Context,
    ) -> HandlerResult {
        let verdict = self.check_commit(&asker, &commit, cx)?;
        self.append_or_answer(asker, commit, verdict, builder, without_space, cx);
        Ok(())
    }

    /// Refuses a delayed commit to free its memory, unless an earlier copy of it is in the chain.
    fn refuse_for_room(
        &mut self,
        HeldCommit { asker, commit, .. }: HeldCommit,
        cx: &mut Context,
    ) -> HandlerResult {
        let verdict = match self.check_commit(&asker, &commit, cx)? {
            CommitVerdict::Accept => {
                cx.file.remember_refused_commit(commit.commit_id, FinalRefusal::Conflict);
                milestones::record_conflict(commit.commit_id, ConflictCause::Write);
                let why = "it has waited for a turn, and a client with a turn needs its memory";
                CommitVerdict::Conflict { why: why.into(), dead: Vec::new(), changed_by: Seq(0) }
            }
            verdict => verdict,
        };
        self.append_or_answer(asker, commit, verdict, None, WithoutSpace::Wait, cx);
        Ok(())
    }

    fn check_commit(
        &mut self,
        asker: &RequestKey,
        commit: &ForwardedCommit,
        cx: &mut Context,
    ) -> HandlerResult<CommitVerdict> {
        let session = asker.session_key(commit.session);
        self.oids.pool_mut().claim_from_proxy_block(session, &commit.claimed);
        let known_uncommitted_seq = match commit.uncommitted_tip_seen {
            Some((epoch, seq)) => verify_uncommitted_position(epoch, seq, cx)?,
            None => None,
        };
        let request = CommitRequest {
            commit_id: commit.commit_id,
            session,
            client_synced_seq: commit.client_synced_seq,
            known_uncommitted_seq,
            records: &commit.records,
            read_set: commit.read_set.as_ref(),
        };
        self.decide_commit(asker, &request, commit, cx)
    }

    fn append_or_answer(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        verdict: CommitVerdict,
        builder: Option<PreparedTx>,
        without_space: WithoutSpace,
        cx: &mut Context,
    ) {
        if verdict != CommitVerdict::SendTouched {
            self.held.end_turn(&asker, commit.session);
        }
        let answer = match verdict {
            CommitVerdict::Accept if !self.commit_space.voters_have_space_for(&commit, cx) => {
                if without_space == WithoutSpace::Wait {
                    return self.commit_space.hold_commit_for_space(asker, commit, cx);
                }
                self.commit_space.refuse_commit_for_space(&commit, cx);
                MasterAnswer::NoSpace
            }
            CommitVerdict::Accept if builder.is_none() && needs_several_steps(&commit, cx) => {
                assert!(self.large_commit.is_none(), "other commits are held meanwhile");
                self.large_commit = Some(LargeCommit::new(asker, commit, cx));
                return;
            }
            CommitVerdict::Accept => return self.append_commit(asker, commit, builder, cx),
            CommitVerdict::InFlight(seq) => {
                return self.on_appended_commit_repeated(seq, asker, cx);
            }
            CommitVerdict::AlreadyCommitted(seq) => MasterAnswer::Committed(seq),
            CommitVerdict::SendTouched => MasterAnswer::SendTouched,
            CommitVerdict::Conflict { why, dead, changed_by } => {
                slog::debug!(cx.log, "conflict"; "trace" => %commit.commit_id,
                    "node" => asker.reply_node.0, "why" => &why);
                MasterAnswer::Conflict { why, packed_away_oids: dead, conflicting_seq: changed_by }
            }
            CommitVerdict::NoSpace => MasterAnswer::NoSpace,
            CommitVerdict::Refused(why) => MasterAnswer::Refused(why),
        };
        self.answers.answer_commit(asker, answer, cx);
    }

    fn decide_commit(
        &mut self,
        asker: &RequestKey,
        request: &CommitRequest<'_>,
        commit: &ForwardedCommit,
        cx: &mut Context,
    ) -> HandlerResult<CommitVerdict> {
        let acknowledged = ack_limit_for_requester(asker, cx);
        // A master serves before Raft has recorded its `Opened`. While `opened_seq` is 0, its epoch start is used.
        let restored =
            cx.control.last_restore().map_or(Seq(0), |restore| match restore.opened_seq {
                0 => self.replicator.start_seq(),
                seq => Seq(seq),
            });
        if mutant!(RefusedBeforeLookup) && !self.commit_space.voters_have_space_for(commit, cx) {
            return Ok(CommitVerdict::Accept);
        }
        let verdict = cx.file.check_commit(request, acknowledged, restored, self.oids.pool())?;
        if verdict == CommitVerdict::Accept
            && cx.missing_commits.stops_commits()
            && !mutant!(CommitsDespiteMissingOnes)
        {
            return Ok(CommitVerdict::Refused(missing_commits::REFUSAL.into()));
        }
        if verdict == CommitVerdict::Accept
            && self.registered.overwrites_revived_object(asker, commit)
        {
            let why = "it uses an oid that a restore has given back to its former object";
            return Ok(CommitVerdict::Refused(why.into()));
        }
        if verdict == CommitVerdict::Accept
            && let Some(why) = memory::refuse_if_oversized(commit.bytes(), commit.records.len(), cx)
        {
            return Ok(CommitVerdict::Refused(why));
        }
        Ok(verdict)
    }

    fn append_commit(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        builder: Option<PreparedTx>,
        cx: &mut Context,
    ) {
        self.answers.await_next_transaction(asker, cx);
        self.held.end_claim(asker.session_key(commit.session));
        self.oids.pool_mut().mark_stored(commit.records.iter().map(|(oid, _)| *oid));
        self.replicator.append_own(Some(commit), builder, cx);
    }

    /// A node asks for the outcome of a commit, giving only its id. The commit may or may not have arrived.
    pub(super) fn on_outcome_query(
        &mut self,
        asker: RequestKey,
        id: CommitId,
        copy: u32,
        announced: Announcement,
        cx: &mut Context,
    ) {
        if self.answers.repeat_earlier_refusal(&asker, cx) {
            return;
        }
        let acknowledged = ack_limit_for_requester(&asker, cx);
        match cx.file.commit_checker().seq_of_commit(id) {
            Some(seq) if seq <= acknowledged || mutant!(AgainIsTold) => {
                send_answer(asker, MasterAnswer::Committed(seq), cx);
            }
            Some(seq) => self.on_appended_commit_repeated(seq, asker, cx),
            None if self.is_commit_held(&asker) || self.keeps_dropped_commit_waiting(asker, cx) => {
                self.on_held_commit_repeated(asker, cx)
            }
            // The commit did not arrive, or was in conflict. The master decides when it has the whole commit again.
            None => self.announced.on_missing_commit(asker, id, copy, announced, cx),
        }
    }

    // ---- commits that wait ----

    /// Whether no commit may be appended now, whatever objects it changes.
    pub(super) fn are_commits_paused(&self, cx: &Context) -> bool {
        self.handover.target(cx).is_some()
            || self.is_building_large_commit()
            || memory::is_disk_queue_full(cx)
    }

    fn hold_or_return_commit(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &Context,
    ) -> Option<Arc<ForwardedCommit>> {
        if self.are_commits_paused(cx) {
            self.held.hold_during_pause(asker, commit);
            return None;
        }
        self.held.hold_for_turn_or_return(asker, commit, cx)
    }

    /// Whether the commit of this request is delayed, or is being built.
    pub(super) fn is_commit_held(&self, asker: &RequestKey) -> bool {
        self.held.contains(asker)
            || self.commit_space.is_waiting(asker)
            || self.large_commit.as_ref().is_some_and(|large| large.asker() == *asker)
    }

    /// Checks the delayed commits. Then grants the next turns, whose clients are told of all these commits.
    pub(super) fn poll_held_commits_and_turns(&mut self, cx: &mut Context) {
        self.handover.report_catch_up(&self.replicator, cx);
        // A delayed commit may be large, and is being built then. If a turn began meanwhile, that commit would be
        // delayed again, and built again after that.
        while !self.are_commits_paused(cx) {
            if let Some(released) = self.held.take_if_released(&self.registered, cx.now) {
                for HeldCommit { asker, commit, .. } in released {
                    if let Err(why) = self.on_commit(asker, commit, cx) {
                        slog::warn!(cx.log, "can't check a delayed commit"; "why" => why.reason());
                    }
                }
            } else if !self.held.answer_next_turn_request(cx) {
                break;
            }
        }
        self.held.report_turn_waits(cx);
    }

    /// Ends the waits in which a turn and the memory of a delayed commit could need each other (`held`). Returns
    /// whether anything has changed.
    pub(super) fn free_room_for_turns(&mut self, cx: &mut Context) -> bool {
        if self.are_commits_paused(cx) {
            return false;
        }
        let Some(blocking) = self.held.take_commits_that_block_room(&self.announced, cx) else {
            return false;
        };
        for held in blocking {
            if self.registered.has_sender(&held.asker)
                && let Err(why) = self.refuse_for_room(held, cx)
            {
                slog::warn!(cx.log, "can't check a delayed commit"; "why" => why.reason());
            }
        }
        true
    }

    /// All clients whose requests this master keeps back.
    pub fn waits(&self, cx: &Context) -> Vec<Wait> {
        let wait_for_pause = |client: &ClientName| match &self.large_commit {
            Some(large) => {
                Some(Wait::for_client(client, WaitCause::LargeCommit, large.client_name()))
            }
            None if memory::is_disk_queue_full(cx) => {
                Some(Wait::for_cluster(client, WaitCause::MasterDisk))
            }
            None => {
                self.handover.target(cx).map(|_| Wait::for_cluster(client, WaitCause::Handover))
            }
        };
        let mut waits = self.held.waits(wait_for_pause, cx);
        waits.extend(self.announced.waits(cx).chain(self.commit_space.waits()));
        if let Some(kept) = self.held.oldest().or_else(|| self.commit_space.oldest()) {
            waits.extend(self.dropped.waits(&kept.client_name));
        }
        waits
    }

    pub fn is_building_large_commit(&self) -> bool {
        self.large_commit.is_some()
    }

    /// Builds the next piece. After the last one the commit is appended.
    pub fn continue_large_commit(&mut self, cx: &mut Context) {
        let Some(built) = self.large_commit.take_if(|large| large.build_next_piece(cx)) else {
            return;
        };
        let asker = built.asker();
        // The next process of the node may have given the same oids to other sessions.
        if !self.registered.has_sender(&asker) {
            return;
        }
        let (commit, builder) = built.into_parts();
        let Some(commit) = self.hold_or_return_commit(asker, commit, cx) else { return };
        let done = self.check_and_append(asker, commit, Some(builder), WithoutSpace::Wait, cx);
        if let Err(why) = done {
            slog::warn!(cx.log, "can't check a large commit"; "why" => why.reason());
        }
    }
}

/// Checks a position that a client was told of before it was committed: transaction `seq` of `epoch` in its node's
/// file. Returns `seq` if this node's file has that transaction, and therefore all before it. No two transactions have
/// the same epoch and seq.
pub(super) fn verify_uncommitted_position(
    epoch: Epoch,
    seq: Seq,
    cx: &Context,
) -> HandlerResult<Option<Seq>> {
    if seq == Seq(0) || seq > cx.file.tip().seq {
        return Ok(None);
    }
    let ours = cx.file.shelf().tip_at(seq)?;
    let known = ours.is_some_and(|ours| ours.epoch == epoch);
    Ok((known || mutant!(AheadBelieved)).then_some(seq))
}
