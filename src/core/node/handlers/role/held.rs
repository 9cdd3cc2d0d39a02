//! Commits that the master must delay before it checks them: until another session's turn ends
//! (`durus::TurnQueue`), until it is known which node answers them (`handover`), or until a large commit before
//! them is built (`large_commits`). Each of these delays is bounded. Also here: clients that wait for the first root of
//! an empty database.

use std::sync::Arc;

use crate::durus::{
    ClientThread, ForwardedCommit, MasterAnswer, QueuedTurn, TurnGrant, TurnRequest, TurnStatus,
    UncommittedTail, allowed_turn_ms,
};
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::serve::{RequestKey, send_answer, send_sign_of_life};
use crate::node::state::Context;
use crate::types::{Oid, Seq};

/// Lets a session continue, and names the changes after `changes_after` if it has asked for them.
fn send_grant(asker: RequestKey, changes_after: Option<Seq>, cx: &mut Context) {
    let tip = cx.file.tip();
    let after =
        if !mutant!(TurnNamesOnlyUncommitted) { changes_after } else { Some(cx.file.committed()) };
    let oids = after.and_then(|after| cx.file.checker().changed_after(after));
    let tail = oids.map(|oids| UncommittedTail { epoch: tip.epoch, seq: tip.seq, oids });
    send_answer(asker, MasterAnswer::Turn(TurnGrant { seq: tip.seq, tail }), cx);
}

/// Answers a repeated request that must still wait.
fn send_still_waiting(asker: RequestKey, thread: Option<ClientThread>, cx: &mut Context) {
    match thread {
        Some(_) => send_answer(asker, MasterAnswer::StillWaiting, cx),
        None => send_sign_of_life(asker, cx),
    }
}

impl Master {
    /// A session asks for a turn. `poll_held` grants it.
    pub(super) fn on_turn_request(
        &mut self,
        asker: RequestKey,
        request: TurnRequest,
        cx: &mut Context,
    ) {
        let TurnRequest { changes_after, thread, .. } = request;
        let max_ms = cx.setup.limits.turn_ms_max().min(cx.settings.turn_ms_max);
        let Some(hold_ms) = allowed_turn_ms(&request, max_ms) else {
            return send_grant(asker, changes_after, cx);
        };
        let session = asker.session(request.session);
        let request = TurnRequest { hold_ms, ..request };
        match self.turns.ask(QueuedTurn { asker, id: asker.id, session, request }, cx.now) {
            TurnStatus::Queued => {}
            TurnStatus::StillWaiting => send_still_waiting(asker, thread, cx),
            TurnStatus::MayContinue => send_grant(asker, changes_after, cx),
        }
    }

    /// Ends the turn that the session requested before this request, since the session no longer needs it.
    pub fn end_turn(&mut self, asker: &RequestKey, session: u64) {
        self.turns.end(asker.session(session), asker.id);
    }

    pub(super) fn answer_held(&mut self, asker: RequestKey, cx: &mut Context) {
        let held = self.held.iter().find(|(held, _)| *held == asker);
        send_still_waiting(asker, held.and_then(|(_, commit)| commit.thread), cx);
    }

    pub fn unless_held(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) -> Option<Arc<ForwardedCommit>> {
        let session = asker.session(commit.session);
        let exists = |oid| cx.file.shelf().contains(oid);
        let is_free = self.holds_for(cx).is_none() && self.preparing.is_none();
        if is_free && !self.turns.holds_back(session, &commit, &exists, cx.now) {
            return Some(commit);
        }
        if is_free {
            // The data has arrived, and other commits must not wait for an attempt turn because this one does.
            self.turns.end_commit_turn(session, asker.id);
        } else {
            self.held_for_other_reason = true;
        }
        self.held.push((asker, commit));
        None
    }

    /// Whether the commit of this request is delayed, or is being built.
    pub fn is_held(&self, asker: &RequestKey) -> bool {
        self.held.iter().any(|(held, _)| held == asker)
            || self.without_space.contains(asker)
            || self.preparing.as_ref().is_some_and(|large| large.asker == *asker)
    }

    /// Answers clients that wait for the first root: with the committed seq if the root exists, or with 0 if the client
    /// may create the root.
    pub fn poll_first_root(&mut self, cx: &mut Context) {
        if !self.open {
            return;
        }
        if cx.file.shelf().contains(Oid::ROOT) {
            for asker in self.first_root.all() {
                send_answer(asker, MasterAnswer::Root(cx.file.committed()), cx);
            }
        }
        self.first_root.set_holder(self.oids.owner(Oid::ROOT));
        while let Some(asker) = self.first_root.next(cx.now) {
            send_answer(asker, MasterAnswer::Root(Seq(0)), cx);
        }
    }

    /// When a handover or a turn ends, or the next client may create the root, in microseconds of the monotonic clock.
    pub fn waiting_clients_due_us(&self) -> Option<u64> {
        [self.handover_due_us(), self.turns.due_us(), self.first_root.due_us()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Checks the delayed commits. Then grants the next turn, whose client is told of all these commits.
    pub fn poll_held(&mut self, cx: &mut Context) {
        self.poll_handover(cx);
        if self.holds_for(cx).is_some() {
            return;
        }
        // A delayed commit may be large, and is being built then. If a turn began meanwhile, that commit would be
        // delayed again, and built again after that.
        while self.preparing.is_none() {
            let is_other_reason_over = std::mem::take(&mut self.held_for_other_reason);
            if self.turns.take_ended(cx.now) || is_other_reason_over {
                self.check_held(cx);
                continue;
            }
            if let Some(turn) = self.turns.begin(cx.now) {
                send_grant(turn.asker, turn.request.changes_after, cx);
            }
            break;
        }
    }

    fn check_held(&mut self, cx: &mut Context) {
        let mut held = std::mem::take(&mut self.held);
        // The next process of the node may have given the same oids to other sessions.
        held.retain(|(asker, _)| self.has_registered(asker));
        // The commit for which the others have waited goes first.
        held.sort_by_key(|(asker, commit)| {
            !self.turns.was_granted_to(asker.session(commit.session))
        });
        for (asker, commit) in held {
            if let Err(why) = self.on_commit(asker, commit, cx) {
                slog::warn!(cx.log, "can't check a delayed commit"; "why" => why.why());
            }
        }
    }
}
