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
use crate::node::handlers::role::open::{RequestKey, send_answer, send_keepalive_to_proxy};
use crate::node::state::{Context, Event};
use crate::types::{Oid, Seq};

/// Lets a session continue, and names the changes after `changes_after` if it has asked for them.
fn send_turn_grant(asker: RequestKey, changes_after: Option<Seq>, cx: &mut Context) {
    let tip = cx.file.tip();
    let after =
        if !mutant!(TurnNamesOnlyUncommitted) { changes_after } else { Some(cx.file.committed()) };
    let oids = after.and_then(|after| cx.file.commit_checker().oids_changed_after(after));
    let tail = oids.map(|oids| UncommittedTail { epoch: tip.epoch, seq: tip.seq, oids });
    send_answer(asker, MasterAnswer::Turn(TurnGrant { seq: tip.seq, tail }), cx);
}

/// Answers a repeated request that must still wait.
fn send_still_waiting(asker: RequestKey, thread: Option<ClientThread>, cx: &mut Context) {
    match thread {
        Some(_) => send_answer(asker, MasterAnswer::StillWaiting, cx),
        None => send_keepalive_to_proxy(asker, cx),
    }
}

impl Master {
    /// A session asks for a turn. `poll_held_commits_and_turns` grants it.
    pub fn on_turn_request(&mut self, asker: RequestKey, request: TurnRequest, cx: &mut Context) {
        let TurnRequest { report_changes_after, thread, .. } = request;
        let max_ms = cx.setup.limits.turn_ms_max().min(cx.settings.turn_ms_max);
        let Some(hold_ms) = allowed_turn_ms(&request, max_ms) else {
            return send_turn_grant(asker, report_changes_after, cx);
        };
        let session = asker.session_key(request.session);
        let request = TurnRequest { hold_ms, ..request };
        let turn = QueuedTurn { reply_to: asker, request_id: asker.request_id, session, request };
        match self.turn_queue.enqueue_request(turn, cx.now) {
            TurnStatus::Queued => {}
            TurnStatus::StillWaiting => send_still_waiting(asker, thread, cx),
            TurnStatus::MayContinue => send_turn_grant(asker, report_changes_after, cx),
        }
    }

    /// Ends the turn that the session requested before this request, since the session no longer needs it.
    pub fn end_turn(&mut self, asker: &RequestKey, session: u64) {
        self.turn_queue.end_turn_of_session(asker.session_key(session), asker.request_id);
    }

    pub fn answer_still_held(&mut self, asker: RequestKey, cx: &mut Context) {
        let held = self.held_commits.iter().find(|(held, _)| *held == asker);
        send_still_waiting(asker, held.and_then(|(_, commit)| commit.client_thread), cx);
    }

    pub fn hold_or_return_commit(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) -> Option<Arc<ForwardedCommit>> {
        let session = asker.session_key(commit.session);
        let exists = |oid| cx.file.shelf().contains(oid);
        let is_free = self.handover_target(cx).is_none() && self.large_commit_in_progress.is_none();
        if is_free {
            let awaited =
                self.turn_queue.delay_commit_if_protected(session, &commit, &exists, cx.now);
            let Some(turn) = awaited else { return Some(commit) };
            slog::debug!(cx.log, "commit: waits for a turn"; "trace" => %commit.commit_id,
                "turn" => turn.kind.name(), "of" => &*turn.client_name);
            // The data has arrived, and other commits must not wait for an attempt turn because this one does.
            self.turn_queue.end_commit_turn(session, asker.request_id);
        } else {
            self.has_non_turn_holds = true;
        }
        self.held_commits.push((asker, commit));
        None
    }

    /// Whether the commit of this request is delayed, or is being built.
    pub fn is_commit_held(&self, asker: &RequestKey) -> bool {
        let large_commit = self.large_commit_in_progress.as_ref();
        self.held_commits.iter().any(|(held, _)| held == asker)
            || self.commits_without_space.contains(asker)
            || large_commit.is_some_and(|large| large.request_key == *asker)
    }

    /// Answers clients that wait for the first root: with the committed seq if the root exists, or with 0 if the client
    /// may create the root.
    pub fn answer_first_root_waiters(&mut self, cx: &mut Context) {
        if !self.is_open {
            return;
        }
        if cx.file.shelf().contains(Oid::ROOT) {
            for asker in self.root_creation_arbiter.take_all_waiting() {
                send_answer(asker, MasterAnswer::Root(cx.file.committed()), cx);
            }
        }
        self.root_creation_arbiter.set_root_oid_holder(self.oid_pool.session_holding(Oid::ROOT));
        while let Some(asker) = self.root_creation_arbiter.grant_next_creator(cx.now) {
            send_answer(asker, MasterAnswer::Root(Seq(0)), cx);
        }
    }

    /// When a handover or a turn ends, or the next client may create the root, in microseconds of the monotonic clock.
    pub fn waiting_clients_due_us(&self) -> Option<u64> {
        let turn_us = self.turn_queue.next_change_due_us();
        let root_us = self.root_creation_arbiter.next_grant_due_us();
        [self.handover_hold_end_us(), turn_us, root_us].into_iter().flatten().min()
    }

    /// Checks the delayed commits. Then grants the next turns, whose clients are told of all these commits.
    pub fn poll_held_commits_and_turns(&mut self, cx: &mut Context) {
        self.report_handover_catch_up(cx);
        self.release_commits_and_grant_turns(cx);
        for wait in self.turn_wait_meter.measure(self.turn_queue.awaited_turns(cx.now), cx.now) {
            cx.emit(Event::TurnAwaited(wait));
        }
    }

    fn release_commits_and_grant_turns(&mut self, cx: &mut Context) {
        if self.handover_target(cx).is_some() {
            return;
        }
        // A delayed commit may be large, and is being built then. If a turn began meanwhile, that commit would be
        // delayed again, and built again after that.
        while self.large_commit_in_progress.is_none() {
            let is_other_reason_over = std::mem::take(&mut self.has_non_turn_holds);
            if self.turn_queue.take_has_turn_ended(cx.now) || is_other_reason_over {
                self.recheck_held_commits(cx);
                continue;
            }
            let exists = |oid| cx.file.shelf().contains(oid);
            let delays_held_commit = |turn: &QueuedTurn<RequestKey>| {
                self.held_commits.iter().any(|(asker, commit)| {
                    turn.delays_commit(asker.session_key(commit.session), commit, &exists)
                })
            };
            let Some(turn) = self.turn_queue.grant_next_turn(delays_held_commit, cx.now) else {
                break;
            };
            send_turn_grant(turn.reply_to, turn.request.report_changes_after, cx);
        }
    }

    fn recheck_held_commits(&mut self, cx: &mut Context) {
        self.turn_queue.forget_delayed_commits();
        let mut held = std::mem::take(&mut self.held_commits);
        // The next process of the node may have given the same oids to other sessions.
        held.retain(|(asker, _)| self.is_sender_registered(asker));
        // The commit for which the others have waited goes first.
        held.sort_by_key(|(asker, commit)| {
            !self.turn_queue.was_granted_to(asker.session_key(commit.session))
        });
        for (asker, commit) in held {
            if let Err(why) = self.on_commit(asker, commit, cx) {
                slog::warn!(cx.log, "can't check a delayed commit"; "why" => why.reason());
            }
        }
    }
}
