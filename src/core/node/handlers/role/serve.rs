//! The open master answers requests that nodes send on behalf of their clients.
//!
//! A node or proxy must register first (`register`), and then the master knows which oids its sessions hold. Requests
//! may arrive twice: repeated commits are recognised by their commit ids, repeated requests for oids by their numbers.

use std::sync::Arc;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{OidBlock, PackStart};
use serde::{Deserialize, Serialize};

use crate::delays::{ASK_AGAIN_MS, OID_BLOCK_AFTER_MS, REGISTER_MS, REGISTER_MS_MAX, RetryTimer};
use crate::durus::{
    BLOCK_OIDS_MAX, CommitRequest, CommitVerdict, ForwardedCommit, MasterAnswer,
    OidAllocationOutcome, RequestToMaster, SessionHost, SessionKey,
};
use crate::milestones::{self, Milestone};
use crate::node::handlers::role::acknowledged::acknowledged_for;
use crate::node::handlers::role::full_disks::WithoutSpace;
use crate::node::handlers::role::large_commits::is_large;
use crate::node::handlers::role::master::Master;
use crate::node::state::{Context, HandlerResult, consensus, members, peers};
use crate::plausible::{ImplausibleNumber, SESSION_MAX, within};
use crate::replication::requests::{ReplyEnvelope, RequestEnvelope};
use crate::shelf::{TransactionKind, TxBuilder};
use crate::types::{BootId, CommitId, Epoch, Generation, NodeId, Oid, Seq};

/// Number of oids that are taken through Raft at a time.
const OID_BLOCK: u64 = 16_384;
const OID_BLOCK_LOW: u64 = 4096;

/// Greatest number of refused commits that are remembered. Beyond it, old ones are forgotten.
const REFUSED_MAX: usize = 10_000;

/// Identifies a request by the process that sent it and the request's number. The next process of the same node begins
/// again with number 1, so the answer for one process must never be sent to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    /// The node that gets the answer. For a proxy, this is the node that has forwarded the request.
    pub(super) node: NodeId,
    pub(super) boot: BootId,
    pub(super) incarnation: u64,
    pub(super) id: u64,
}

/// A request for oids, which waits if the master has too few left.
#[derive(Serialize, Deserialize)]
pub struct OidRequest {
    asker: RequestKey,
    session: u64,
    count: u32,
}

impl RequestKey {
    pub fn is_of(&self, node: NodeId) -> bool {
        self.holder() == SessionHost::Node(node)
    }

    pub fn holder(&self) -> SessionHost {
        match self.incarnation {
            0 => SessionHost::Node(self.node),
            _ => SessionHost::Proxy(self.boot),
        }
    }

    pub fn session(&self, session: u64) -> SessionKey {
        SessionKey { holder: self.holder(), session }
    }
}

pub(super) fn send_answer(to: RequestKey, answer: MasterAnswer, cx: &mut Context) {
    let RequestKey { node, boot, id, .. } = to;
    let epoch = cx.voter.promised();
    // After a sync or a conflict, a session may also wait for a transaction that is not committed yet.
    let seq = if let MasterAnswer::Committed(seq) = answer { seq } else { cx.file.tip().seq };
    cx.peers.note_awaited(node, seq);
    cx.reply(node, ReplyEnvelope { epoch, boot, id, answer });
}

/// Sends a proxy a keepalive for a repeated request that must still wait. A proxy that gets no answers leaves its node,
/// and its sessions lose their turns. No request has the answer's number, 0, so it has no other effect.
pub(super) fn send_sign_of_life(to: RequestKey, cx: &mut Context) {
    if matches!(to.holder(), SessionHost::Proxy(_)) {
        send_answer(RequestKey { id: 0, ..to }, MasterAnswer::Done, cx);
    }
}

/// Checks a position that a client was told of before it was committed: transaction `seq` of `epoch` in its node's
/// file. Returns `seq` if this node's file has that transaction, and therefore all before it. No two transactions have
/// the same epoch and seq.
fn known_ahead(epoch: Epoch, seq: Seq, cx: &Context) -> HandlerResult<Option<Seq>> {
    if seq == Seq(0) || seq > cx.file.tip().seq {
        return Ok(None);
    }
    let ours = cx.file.shelf().tip_at(seq)?;
    let known = ours.is_some_and(|ours| ours.epoch == epoch);
    Ok((known || mutant!(AheadBelieved)).then_some(seq))
}

/// Whether this node has the generation that a request refers to. If not, the sender repeats the request.
fn has_generation(asker: &RequestKey, generation: Generation, cx: &mut Context) -> bool {
    let checked = within("told generation", generation.0, cx.file.generation().0, 0);
    report_if_implausible(asker, checked, cx)
}

/// No client can know of transactions that the master does not have. With a base after the master's tip, the commit
/// could overwrite changes that its client has not seen. Returns whether the numbers are plausible.
fn check_commit_numbers(asker: &RequestKey, commit: &ForwardedCommit, cx: &mut Context) -> bool {
    let base = within("base of a commit", commit.base.0, cx.file.tip().seq.0, 0);
    let session = within("session of a commit", commit.session, 0, SESSION_MAX);
    if mutant!(FarSeqBelieved) {
        return true;
    }
    report_if_implausible(asker, base.and(session), cx)
}

/// Returns whether the number is plausible. A proxy may be ahead of the master, and its node is not to blame.
fn report_if_implausible(
    asker: &RequestKey,
    checked: Result<(), ImplausibleNumber>,
    cx: &mut Context,
) -> bool {
    if let Err(number) = &checked
        && asker.is_of(asker.node)
    {
        consensus::report_implausible(asker.node, &number.to_string(), cx);
    }
    checked.is_ok()
}

impl Master {
    /// A node asks for the outcome of a commit, giving only its id. The commit may or may not have arrived.
    fn on_commit_again(
        &mut self,
        asker: RequestKey,
        commit_id: CommitId,
        copy: u32,
        cx: &mut Context,
    ) {
        if self.answer_refused(&asker, cx) {
            return;
        }
        let acknowledged = acknowledged_for(&asker, cx);
        match cx.file.checker().find(commit_id) {
            Some(seq) if seq <= acknowledged || mutant!(AgainIsTold) => {
                send_answer(asker, MasterAnswer::Committed(seq), cx);
            }
            Some(seq) => {
                self.in_flight.insert(seq, asker);
            }
            None if self.is_held(&asker) => self.answer_held(asker, cx),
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
        if self.in_flight.is_empty() {
            cx.acknowledged.begin_wait(cx.now);
        }
        self.in_flight.insert(cx.file.tip().seq.next(), asker);
        self.oids.used(request.records.iter().map(|(oid, _)| *oid));
        self.append_own(TransactionKind::Commit, request.commit_id, request.records, builder, cx);
    }

    // ---- oids ----

    fn grant_oids(&mut self, wanted: OidRequest, cx: &mut Context) {
        let OidRequest { asker, session, count } = wanted;
        let key = asker.session(session);
        let shelf = cx.file.shelf();
        let exists = |oid| shelf.contains(oid) || cx.file.is_revived(oid);
        let answer = match self.oids.allocate(key, asker.id, count, &exists) {
            OidAllocationOutcome::Granted(oids) => MasterAnswer::Oids(oids),
            OidAllocationOutcome::NeedBlock => return self.oids_wanted.push_back(wanted),
            OidAllocationOutcome::Gone => return,
            OidAllocationOutcome::RegisterFirst => MasterAnswer::RegisterFirst,
        };
        send_answer(asker, answer, cx);
    }

    /// How many oids earlier masters have reserved but not allocated, and whether more of them will be usable soon.
    /// That is the case if all nodes are alive and about to register their sessions.
    fn earlier_oids(&self, limit: Oid, cx: &Context) -> (u64, bool) {
        let usable = self.oids.earlier_left(false);
        if self.oids.are_holes_usable() {
            return (usable, false);
        }
        let others = members::other_data_members(cx);
        let all_heard = others.iter().all(|id| peers::is_heard(*id, cx));
        let takes_part =
            |id: &NodeId| cx.peers.health().beat(*id).is_some_and(|beat| beat.takes_part);
        let will_register = !self.oids.is_everybody_known() && others.iter().all(takes_part);
        let wait_ms = if will_register { REGISTER_MS_MAX } else { REGISTER_MS };
        let needs_none = self.oid_left() == 0 && self.oids_wanted.is_empty();
        let left = match self.opened_at {
            None if all_heard => limit.0.saturating_sub(cx.file.shelf().next_free().0),
            Some(at) if all_heard && (cx.now.since_ms(at) < wait_ms || needs_none) => {
                self.oids.earlier_left(true)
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
            self.use_block(from, below, cx);
        }
    }

    pub fn use_block(&mut self, from: Oid, below: Oid, cx: &mut Context) {
        self.block_asked.reset();
        if !self.open {
            self.oid_blocks.push((from, below));
            return;
        }
        self.oids.add_block(from, below);
        self.grant_wanted(cx);
    }

    pub(super) fn grant_wanted(&mut self, cx: &mut Context) {
        let mut wanted = std::mem::take(&mut self.oids_wanted);
        // If oids were given to a session of an exited process, no session would return them, and the root's oid could
        // be among them.
        wanted.retain(|request| self.has_registered(&request.asker));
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
        if self.answer_refused(&asker, cx) {
            return Ok(());
        }
        milestones::reach(Milestone::Arrived(commit.commit_id));
        match self.unless_held(asker, commit, cx) {
            Some(commit) => self.check_and_append(asker, commit, None, WithoutSpace::Wait, cx),
            None => Ok(()),
        }
    }

    /// Repeats the answer if the commit was refused before, and returns whether it was.
    fn answer_refused(&mut self, asker: &RequestKey, cx: &mut Context) -> bool {
        match self.refused.get(asker) {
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
        let session = asker.session(commit.session);
        self.oids.claim(session, &commit.claimed);
        let ahead = match commit.ahead {
            Some((epoch, seq)) => known_ahead(epoch, seq, cx)?,
            None => None,
        };
        let request = CommitRequest {
            commit_id: commit.commit_id,
            session,
            base: commit.base,
            ahead,
            records: &commit.records,
            touched: commit.touched.as_ref(),
        };
        let verdict = self.decide_commit(&asker, &request, &commit, cx)?;
        if verdict != CommitVerdict::SendTouched {
            self.end_turn(&asker, commit.session);
        }
        let answer = match verdict {
            CommitVerdict::Accept if !self.has_space_for(&commit, cx) => {
                if without_space == WithoutSpace::Wait {
                    self.wait_for_space(asker, commit, cx);
                    return Ok(());
                }
                self.refuse_for_space(&commit, cx);
                MasterAnswer::NoSpace
            }
            CommitVerdict::Accept => {
                if builder.is_none() && is_large(&commit, cx) {
                    self.prepare(asker, commit, cx)
                } else {
                    self.append_commit(asker, &request, builder, cx)
                }
                return Ok(());
            }
            CommitVerdict::InFlight(seq) => {
                self.in_flight.insert(seq, asker);
                return Ok(());
            }
            CommitVerdict::AlreadyCommitted(seq) => MasterAnswer::Committed(seq),
            CommitVerdict::SendTouched => MasterAnswer::SendTouched,
            CommitVerdict::Conflict { why, dead, changed_by } => {
                slog::debug!(cx.log, "conflict"; "trace" => %commit.commit_id, "node" => asker.node.0, "why" => &why);
                MasterAnswer::Conflict { why, dead, changed_by }
            }
            CommitVerdict::Refused(why) => MasterAnswer::Refused(why),
        };
        self.answer_commit(asker, answer, cx);
        Ok(())
    }

    /// Sends the answer to a commit. A refusal is remembered for repeated requests.
    fn answer_commit(&mut self, asker: RequestKey, answer: MasterAnswer, cx: &mut Context) {
        let is_refusal = matches!(
            answer,
            MasterAnswer::Conflict { .. } | MasterAnswer::NoSpace | MasterAnswer::Refused(_)
        );
        if is_refusal {
            self.refused.insert(asker, answer.clone());
            while self.refused.len() > REFUSED_MAX {
                self.refused.pop_first();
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
        let acknowledged = acknowledged_for(asker, cx);
        // A master serves before Raft has recorded its `Opened`. While `opened_seq` is 0, its epoch start is used.
        let restored =
            cx.control.last_restore().map_or(Seq(0), |restore| match restore.opened_seq {
                0 => self.start.unwrap_or_default(),
                seq => Seq(seq),
            });
        if mutant!(RefusedBeforeLookup) && !self.has_space_for(commit, cx) {
            return Ok(CommitVerdict::Accept);
        }
        let verdict = cx.file.check_commit(request, acknowledged, restored, &self.oids)?;
        let registered = self.registered.get(&asker.holder());
        if verdict == CommitVerdict::Accept
            && registered.is_some_and(|known| known.is_mistaken(commit))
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
        if !self.open || epoch != self.epoch {
            return Ok(());
        }
        let asker = RequestKey { node: from, boot, incarnation, id };
        if !self.has_registered(&asker) {
            send_answer(asker, MasterAnswer::RegisterFirst, cx);
            return Ok(());
        }
        match ask {
            RequestToMaster::Commit(_) if self.is_held(&asker) => self.answer_held(asker, cx),
            RequestToMaster::Commit(commit) => {
                if check_commit_numbers(&asker, &commit, cx) {
                    return self.on_commit(asker, commit, cx);
                }
            }
            RequestToMaster::CommitAgain { commit_id, copy } => {
                self.on_commit_again(asker, commit_id, copy, cx)
            }
            RequestToMaster::NewOids { session, count } => {
                let count = count.min(BLOCK_OIDS_MAX);
                self.grant_oids(OidRequest { asker, session, count }, cx);
            }
            // The request is its sender's confirmation of this epoch.
            RequestToMaster::ConfirmedSync if self.confirm.is_majority_with(from) => {
                self.answer_synced(vec![asker], cx)
            }
            RequestToMaster::Sync | RequestToMaster::ConfirmedSync => self.confirm.ask(asker),
            RequestToMaster::Pack => {
                self.propose_pack(from, cx);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            RequestToMaster::PackSeen(generation) => {
                if has_generation(&asker, generation, cx) {
                    self.on_told(asker, generation, cx);
                }
            }
            RequestToMaster::StillCached(cached) => {
                if has_generation(&asker, cached.generation, cx) {
                    self.on_still_cached(asker, cached, cx);
                }
            }
            RequestToMaster::FirstRoot { session } => {
                self.first_root.ask(asker, asker.session(session), cx.now);
            }
            RequestToMaster::Turn(request) => self.on_turn_request(asker, request, cx),
            RequestToMaster::Release { session } => {
                self.end_turn(&asker, session);
                send_answer(asker, MasterAnswer::Done, cx);
            }
            RequestToMaster::FreeSession { session } => {
                let session = asker.session(session);
                self.oids.free(session);
                self.first_root.end(session);
                self.turns.end(session, asker.id);
                send_answer(asker, MasterAnswer::Done, cx);
            }
        }
        Ok(())
    }

    /// Proposes a pack for a client, which may ask repeatedly. The proposal is repeated only if the state has changed
    /// or the first one must have been lost.
    fn propose_pack(&mut self, from: NodeId, cx: &mut Context) {
        if cx.control.pack().is_some() || !self.pack_asked.take(ASK_AGAIN_MS, cx.now) {
            return;
        }
        let generation = cx.file.generation().next().0;
        let asked_by = format!("a client of node {from}");
        let after = cx.control.packs_changed();
        consensus::propose(CommandKind::PackStart(PackStart { generation, asked_by, after }), cx);
    }

    pub fn poll_oid_block(&mut self, cx: &mut Context) {
        let limit = cx.control.oid_limit();
        let from = limit.max(cx.file.shelf().next_free());
        let (earlier, is_more_coming) = self.earlier_oids(limit, cx);
        let is_requested = !self.block_asked.is_due(ASK_AGAIN_MS, cx.now);
        let has_enough = self.oid_left() + earlier >= OID_BLOCK_LOW;
        let is_new = self.opened_at.is_none_or(|at| cx.now.since_ms(at) < OID_BLOCK_AFTER_MS);
        if is_requested
            || has_enough && is_more_coming
            || (has_enough || is_new) && self.oids_wanted.is_empty()
        {
            return;
        }
        self.block_asked = RetryTimer::since(cx.now);
        let below = from.0.saturating_add(OID_BLOCK);
        if mutant!(OidsBeforeRaft) {
            return self.use_block(from, Oid(below), cx);
        }
        let block = OidBlock { epoch: self.epoch.0, below, from: limit.0 };
        consensus::propose(CommandKind::OidBlock(block), cx);
    }
}

#[cfg(test)]
mod tests;
