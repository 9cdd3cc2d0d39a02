//! The open master answers requests that nodes send on behalf of their clients.
//!
//! A node or proxy must register first (`register`), and then the master knows which oids its sessions hold. Requests
//! may arrive twice: repeated commits are recognised by their commit ids, repeated requests for oids by their numbers.

mod acknowledged;
pub(super) mod full_disks;
pub(super) mod handover;
mod held;
pub(super) mod large_commits;
pub(super) mod register;

use std::sync::Arc;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{OidBlock, PackStart};
use serde::{Deserialize, Serialize};

use crate::delays::{ASK_AGAIN_MS, OID_BLOCK_AFTER_MS, REGISTER_MS, REGISTER_MS_MAX, RetryTimer};
use crate::durus::{
    BLOCK_OIDS_MAX, CommitRequest, CommitVerdict, ForwardedCommit, MasterAnswer,
    OidAllocationOutcome, RequestToMaster as Request, SessionHost, SessionKey,
};
use crate::milestones::{self, Milestone};
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::open::acknowledged::ack_limit_for_requester;
use crate::node::handlers::role::open::full_disks::WithoutSpace;
use crate::node::handlers::role::open::large_commits::needs_several_steps;
use crate::node::state::consensus::NumberCheck;
use crate::node::state::{Context, HandlerResult, consensus, members, peers};
use crate::plausible::{SESSION_NUMBER_MAX, not_far_ahead};
use crate::replication::requests::{ReplyEnvelope, RequestEnvelope};
use crate::shelf::{TransactionKind, TxBuilder};
use crate::types::{BootId, CommitId, Epoch, Generation, NodeId, Oid, Seq};

/// Number of oids that are taken through Raft at a time.
const OIDS_PER_BLOCK: u64 = 16_384;
const OID_REFILL_THRESHOLD: u64 = 4096;

/// Greatest number of refused commits that are remembered. Beyond it, old ones are forgotten.
const REMEMBERED_REFUSALS_MAX: usize = 10_000;

/// Identifies a request by the process that sent it and the request's number. The next process of the same node begins
/// again with number 1, so the answer for one process must never be sent to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    /// The node that gets the answer. For a proxy, this is the node that has forwarded the request.
    pub(super) reply_node: NodeId,
    pub(super) boot: BootId,
    pub(super) proxy_incarnation: u64,
    pub(super) request_id: u64,
}

/// A request for oids, which waits if the master has too few left.
#[derive(Serialize, Deserialize)]
pub struct OidRequest {
    request_key: RequestKey,
    session: u64,
    count: u32,
}

impl RequestKey {
    pub fn is_from_client_of(&self, node: NodeId) -> bool {
        self.session_host() == SessionHost::Node(node)
    }

    pub fn session_host(&self) -> SessionHost {
        match self.proxy_incarnation {
            0 => SessionHost::Node(self.reply_node),
            _ => SessionHost::Proxy(self.boot),
        }
    }

    pub fn session_key(&self, conn_number: u64) -> SessionKey {
        SessionKey { host: self.session_host(), conn_number }
    }
}

pub(super) fn send_answer(to: RequestKey, answer: MasterAnswer, cx: &mut Context) {
    let RequestKey { reply_node, boot, request_id: id, .. } = to;
    let epoch = cx.voter.promised();
    // After a sync or a conflict, a session may also wait for a transaction that is not committed yet.
    let seq = if let MasterAnswer::Committed(seq) = answer { seq } else { cx.file.tip().seq };
    cx.peers.raise_awaited_seq(reply_node, seq);
    cx.send_master_reply(reply_node, ReplyEnvelope { epoch, boot, id, answer });
}

/// Sends a proxy a keepalive for a repeated request that must still wait. A proxy that gets no answers leaves its node,
/// and its sessions lose their turns. No request has the answer's number, 0, so it has no other effect.
pub(super) fn send_keepalive_to_proxy(to: RequestKey, cx: &mut Context) {
    if matches!(to.session_host(), SessionHost::Proxy(_)) {
        send_answer(RequestKey { request_id: 0, ..to }, MasterAnswer::Done, cx);
    }
}

/// Checks a position that a client was told of before it was committed: transaction `seq` of `epoch` in its node's
/// file. Returns `seq` if this node's file has that transaction, and therefore all before it. No two transactions have
/// the same epoch and seq.
fn verify_uncommitted_position(epoch: Epoch, seq: Seq, cx: &Context) -> HandlerResult<Option<Seq>> {
    if seq == Seq(0) || seq > cx.file.tip().seq {
        return Ok(None);
    }
    let ours = cx.file.shelf().tip_at(seq)?;
    let known = ours.is_some_and(|ours| ours.epoch == epoch);
    Ok((known || mutant!(AheadBelieved)).then_some(seq))
}

/// Whether this node has the generation that a request refers to. If not, the sender repeats the request.
fn check_reported_generation(asker: &RequestKey, generation: Generation, cx: &mut Context) -> bool {
    let checked = not_far_ahead("told generation", generation.0, cx.file.generation().0, 0);
    accept_or_report_number(asker, checked, cx)
}

/// No client can know of transactions that the master does not have. With a base after the master's tip, the commit
/// could overwrite changes that its client has not seen. Returns whether the numbers are plausible.
fn check_commit_plausible(asker: &RequestKey, commit: &ForwardedCommit, cx: &mut Context) -> bool {
    let base =
        not_far_ahead("base of a commit", commit.client_synced_seq.0, cx.file.tip().seq.0, 0);
    let session = not_far_ahead("session of a commit", commit.session, 0, SESSION_NUMBER_MAX);
    if mutant!(FarSeqBelieved) {
        return true;
    }
    accept_or_report_number(asker, base.and(session), cx)
}

/// Returns whether the number is plausible. A proxy may be ahead of the master, and its node is not to blame.
fn accept_or_report_number(asker: &RequestKey, checked: NumberCheck, cx: &mut Context) -> bool {
    if !asker.is_from_client_of(asker.reply_node) {
        return checked.is_ok();
    }
    consensus::check_plausible(asker.reply_node, checked, cx)
}

impl Master {
    /// A node asks for the outcome of a commit, giving only its id. The commit may or may not have arrived.
    fn on_outcome_query(&mut self, asker: RequestKey, id: CommitId, copy: u32, cx: &mut Context) {
        if self.repeat_earlier_refusal(&asker, cx) {
            return;
        }
        let acknowledged = ack_limit_for_requester(&asker, cx);
        match cx.file.commit_checker().seq_of_commit(id) {
            Some(seq) if seq <= acknowledged || mutant!(AgainIsTold) => {
                send_answer(asker, MasterAnswer::Committed(seq), cx);
            }
            Some(seq) => {
                self.unacknowledged_commits.insert(seq, asker);
            }
            None if self.is_commit_held(&asker) => self.answer_still_held(asker, cx),
            // The commit did not arrive, or was in conflict. The master decides when it has the whole commit again.
            None => send_answer(asker, MasterAnswer::SendRecords { copy }, cx),
        }
    }

    fn append_commit(
        &mut self,
        asker: RequestKey,
        request: &CommitRequest<'_>,
        builder: Option<TxBuilder>,
        cx: &mut Context,
    ) {
        if self.unacknowledged_commits.is_empty() {
            cx.acknowledged_position.restart_wait_clock(cx.now);
        }
        self.unacknowledged_commits.insert(cx.file.tip().seq.next(), asker);
        self.oid_pool.mark_stored(request.records.iter().map(|(oid, _)| *oid));
        self.append_own(TransactionKind::Commit, request.commit_id, request.records, builder, cx);
    }

    // ---- oids ----

    fn grant_oids(&mut self, wanted: OidRequest, cx: &mut Context) {
        let OidRequest { request_key: asker, session, count } = wanted;
        let key = asker.session_key(session);
        let shelf = cx.file.shelf();
        let exists = |oid| shelf.contains(oid) || cx.file.is_oid_being_revived(oid);
        let answer = match self.oid_pool.allocate(key, asker.request_id, count, &exists) {
            OidAllocationOutcome::Granted(oids) => MasterAnswer::Oids(oids),
            OidAllocationOutcome::NeedBlock => return self.waiting_oid_requests.push_back(wanted),
            OidAllocationOutcome::Gone => return,
            OidAllocationOutcome::RegisterFirst => MasterAnswer::RegisterFirst,
        };
        send_answer(asker, answer, cx);
    }

    /// How many oids earlier masters have reserved but not allocated, and whether more of them will be usable soon.
    /// That is the case if all nodes are alive and about to register their sessions.
    fn inherited_oid_count(&self, limit: Oid, cx: &Context) -> (u64, bool) {
        let usable = self.oid_pool.leftover_oid_count(false);
        if self.oid_pool.are_holes_usable() {
            return (usable, false);
        }
        let others = members::other_data_members(cx);
        let all_heard = others.iter().all(|id| peers::is_peer_alive(*id, cx));
        let takes_part =
            |id: &NodeId| cx.peers.health().heartbeat(*id).is_some_and(|beat| beat.takes_part);
        let will_register =
            !self.oid_pool.are_all_hosts_registered() && others.iter().all(takes_part);
        let wait_ms = if will_register { REGISTER_MS_MAX } else { REGISTER_MS };
        let needs_none = self.available_oid_count() == 0 && self.waiting_oid_requests.is_empty();
        let left = match self.opened_at {
            None if all_heard => limit.0.saturating_sub(cx.file.shelf().next_free().0),
            Some(at) if all_heard && (cx.now.since_ms(at) < wait_ms || needs_none) => {
                self.oid_pool.leftover_oid_count(true)
            }
            _ => usable,
        };
        (left, left > usable)
    }

    /// Raft has given this epoch the oids from `before` up to the limit in the state.
    pub fn on_oid_block(&mut self, before: Oid, cx: &mut Context) {
        let from = before.max(cx.file.shelf().next_free());
        let below = cx.control.oid_limit();
        if self.epoch == cx.control.epoch() && from < below {
            self.add_oid_block(from, below, cx);
        }
    }

    pub fn add_oid_block(&mut self, from: Oid, below: Oid, cx: &mut Context) {
        self.oid_block_request_timer.reset();
        if !self.is_open {
            self.oid_blocks.push((from, below));
            return;
        }
        self.oid_pool.add_block(from, below);
        self.grant_waiting_oid_requests(cx);
    }

    pub(super) fn grant_waiting_oid_requests(&mut self, cx: &mut Context) {
        let mut wanted = std::mem::take(&mut self.waiting_oid_requests);
        // If oids were given to a session of an exited process, no session would return them, and the root's oid could
        // be among them.
        wanted.retain(|request| self.is_sender_registered(&request.request_key));
        for wanted in wanted {
            self.grant_oids(wanted, cx);
        }
    }

    // ---- commits ----

    /// Checks a commit and appends it, unless it must wait. If it was refused before, the answer is repeated.
    pub fn on_commit(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.repeat_earlier_refusal(&asker, cx) {
            return Ok(());
        }
        milestones::record_milestone(Milestone::Arrived(commit.commit_id));
        match self.hold_or_return_commit(asker, commit, cx) {
            Some(commit) => self.check_and_append(asker, commit, None, WithoutSpace::Wait, cx),
            None => Ok(()),
        }
    }

    /// Repeats the answer if the commit was refused before, and returns whether it was.
    fn repeat_earlier_refusal(&mut self, asker: &RequestKey, cx: &mut Context) -> bool {
        match self.refused_commit_answers.get(asker) {
            Some(answer) if !mutant!(ConflictForgotten) => {
                send_answer(*asker, answer.clone(), cx);
                true
            }
            _ => false,
        }
    }

    /// Checks a commit, and appends it or answers it. `builder` is its transaction if it was built before
    /// (`large_commits`).
    pub(super) fn check_and_append(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        builder: Option<TxBuilder>,
        without_space: WithoutSpace,
        cx: &mut Context,
    ) -> HandlerResult {
        let session = asker.session_key(commit.session);
        self.oid_pool.claim_from_proxy_block(session, &commit.claimed);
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
        let verdict = self.decide_commit(&asker, &request, &commit, cx)?;
        if verdict != CommitVerdict::SendTouched {
            self.end_turn(&asker, commit.session);
        }
        let answer = match verdict {
            CommitVerdict::Accept if !self.voters_have_space_for(&commit, cx) => {
                if without_space == WithoutSpace::Wait {
                    self.hold_commit_for_space(asker, commit, cx);
                    return Ok(());
                }
                self.refuse_commit_for_space(&commit, cx);
                MasterAnswer::NoSpace
            }
            CommitVerdict::Accept if builder.is_none() && needs_several_steps(&commit, cx) => {
                self.begin_large_commit(asker, commit, cx);
                return Ok(());
            }
            CommitVerdict::Accept => {
                self.append_commit(asker, &request, builder, cx);
                return Ok(());
            }
            CommitVerdict::InFlight(seq) => {
                self.unacknowledged_commits.insert(seq, asker);
                return Ok(());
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
        self.answer_commit(asker, answer, cx);
        Ok(())
    }

    /// Sends the answer to a commit. A refusal is remembered for repeated requests.
    fn answer_commit(&mut self, asker: RequestKey, answer: MasterAnswer, cx: &mut Context) {
        use MasterAnswer::{Conflict, NoSpace, Refused};
        if matches!(answer, Conflict { .. } | NoSpace | Refused(_)) {
            self.refused_commit_answers.insert(asker, answer.clone());
            while self.refused_commit_answers.len() > REMEMBERED_REFUSALS_MAX {
                self.refused_commit_answers.pop_first();
            }
        }
        send_answer(asker, answer, cx);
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
                0 => self.start_seq.unwrap_or_default(),
                seq => Seq(seq),
            });
        if mutant!(RefusedBeforeLookup) && !self.voters_have_space_for(commit, cx) {
            return Ok(CommitVerdict::Accept);
        }
        let verdict = cx.file.check_commit(request, acknowledged, restored, &self.oid_pool)?;
        let registered = self.registered.get(&asker.session_host());
        if verdict == CommitVerdict::Accept
            && registered.is_some_and(|known| known.overwrites_revived_object(commit))
        {
            let why = "it uses an oid that a restore has given back to its former object";
            return Ok(CommitVerdict::Refused(why.into()));
        }
        Ok(verdict)
    }

    // ---- requests ----

    /// A node passes on a request of one of its clients. Ignored unless this master is open, and of that epoch.
    pub fn on_client_request(
        &mut self,
        from: NodeId,
        request: RequestEnvelope,
        cx: &mut Context,
    ) -> HandlerResult {
        let RequestEnvelope { epoch, boot, incarnation, id, ask } = request;
        if !self.is_open || epoch != self.epoch {
            return Ok(());
        }
        let asker =
            RequestKey { reply_node: from, boot, proxy_incarnation: incarnation, request_id: id };
        if !self.is_sender_registered(&asker) {
            send_answer(asker, MasterAnswer::RegisterFirst, cx);
            return Ok(());
        }
        self.serve(asker, ask, cx)
    }

    fn serve(&mut self, asker: RequestKey, request: Request, cx: &mut Context) -> HandlerResult {
        let from = asker.reply_node;
        match request {
            Request::Commit(_) if self.is_commit_held(&asker) => self.answer_still_held(asker, cx),
            Request::Commit(commit) => {
                if check_commit_plausible(&asker, &commit, cx) {
                    return self.on_commit(asker, commit, cx);
                }
            }
            Request::CommitAgain { commit_id, full_send_count } => {
                self.on_outcome_query(asker, commit_id, full_send_count, cx)
            }
            Request::NewOids { session, count } => {
                let count = count.min(BLOCK_OIDS_MAX);
                self.grant_oids(OidRequest { request_key: asker, session, count }, cx);
            }
            // The request is its sender's confirmation of this epoch.
            Request::ConfirmedSync if self.confirm_rounds.is_majority_with_master(from) => {
                self.answer_syncs(vec![asker], cx)
            }
            Request::Sync | Request::ConfirmedSync => self.confirm_rounds.queue_read(asker),
            Request::Pack => {
                self.propose_pack(from, cx);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            Request::PackSeen(generation) => {
                if check_reported_generation(&asker, generation, cx) {
                    self.on_clients_notified_of_pack(asker, generation, cx);
                }
            }
            Request::StillCached(cached) => {
                if check_reported_generation(&asker, cached.generation, cx) {
                    self.on_still_cached_report(asker, cached, cx);
                }
            }
            Request::FirstRoot { session } => {
                let session = asker.session_key(session);
                self.root_creation_arbiter.enqueue_request(asker, session, cx.now);
            }
            Request::Turn(request) => self.on_turn_request(asker, *request, cx),
            Request::Release { session } => {
                self.end_turn(&asker, session);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            Request::FreeSession { session } => {
                let session = asker.session_key(session);
                self.oid_pool.free_session_oids(session);
                self.root_creation_arbiter.forget_session(session);
                self.turn_queue.end_turn_of_session(session, asker.request_id);
                send_answer(asker, MasterAnswer::Done, cx);
            }
        }
        Ok(())
    }

    /// Proposes a pack for a client, which may ask repeatedly. The proposal is repeated only if the state has changed
    /// or the first one must have been lost.
    fn propose_pack(&mut self, from: NodeId, cx: &mut Context) {
        let is_packing = cx.control.pack().is_some();
        if is_packing || !self.pack_proposal_timer.take_if_due(ASK_AGAIN_MS, cx.now) {
            return;
        }
        let generation = cx.file.generation().next().0;
        let asked_by = format!("a client of node {from}");
        let after = cx.control.packs_changed();
        consensus::propose(CommandKind::PackStart(PackStart { generation, asked_by, after }), cx);
    }

    pub fn request_oid_block_if_low(&mut self, cx: &mut Context) {
        let limit = cx.control.oid_limit();
        let from = limit.max(cx.file.shelf().next_free());
        let (earlier, is_more_coming) = self.inherited_oid_count(limit, cx);
        let is_requested = !self.oid_block_request_timer.is_due(ASK_AGAIN_MS, cx.now);
        let has_enough = self.available_oid_count() + earlier >= OID_REFILL_THRESHOLD;
        let is_new = self.opened_at.is_none_or(|at| cx.now.since_ms(at) < OID_BLOCK_AFTER_MS);
        if is_requested
            || has_enough && is_more_coming
            || (has_enough || is_new) && self.waiting_oid_requests.is_empty()
        {
            return;
        }
        self.oid_block_request_timer = RetryTimer::since(cx.now);
        let below = from.0.saturating_add(OIDS_PER_BLOCK);
        if mutant!(OidsBeforeRaft) {
            return self.add_oid_block(from, Oid(below), cx);
        }
        let block = OidBlock { epoch: self.epoch.0, below, from: limit.0 };
        consensus::propose(CommandKind::OidBlock(block), cx);
    }
}

#[cfg(test)]
mod tests;
