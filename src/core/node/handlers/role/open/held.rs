//! Turns, and the commits that the master must delay before it checks them: until another session's turn ends
//! (`durus::TurnQueue`), or during a *pause* of all commits (`handover`, `large_commits`). Each delay is bounded.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::asker::{RequestKey, send_answer, send_keepalive_to_proxy};
use super::register::Registrations;
use crate::durus::{
    ClientThread, ForwardedCommit, MasterAnswer, QueuedTurn, TurnGrant, TurnQueue, TurnRequest,
    TurnStatus, TurnWaitMeter, UncommittedTail, allowed_turn_ms,
};
use crate::node::state::{Context, Event};
use crate::types::{Now, Seq};

#[derive(Default, Serialize, Deserialize)]
pub struct HeldCommits {
    commits: Vec<(RequestKey, Arc<ForwardedCommit>)>,
    /// Some of the commits were delayed by a pause, and need not wait for the end of a turn.
    has_non_turn_holds: bool,
    turn_queue: TurnQueue<RequestKey>,
    turn_wait_meter: TurnWaitMeter,
}

impl HeldCommits {
    // ---- commits ----

    pub fn hold_during_pause(&mut self, asker: RequestKey, commit: Arc<ForwardedCommit>) {
        self.has_non_turn_holds = true;
        self.commits.push((asker, commit));
    }

    pub fn hold_for_turn_or_return(
        &mut self,
        asker: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &Context,
    ) -> Option<Arc<ForwardedCommit>> {
        let session = asker.session_key(commit.session);
        let exists = |oid| cx.file.shelf().contains(oid);
        let awaited = self.turn_queue.delay_commit_if_protected(session, &commit, &exists, cx.now);
        let Some(turn) = awaited else { return Some(commit) };
        slog::debug!(cx.log, "commit: waits for a turn"; "trace" => %commit.commit_id,
            "turn" => turn.kind.name(), "of" => &*turn.client_name);
        // The data has arrived, and other commits must not wait for an attempt turn because this one does.
        self.turn_queue.end_commit_turn(session, asker.request_id);
        self.commits.push((asker, commit));
        None
    }

    /// Takes all commits to be checked again, if a turn or a pause has ended. Not to be called during a pause.
    pub fn take_if_released(
        &mut self,
        registered: &Registrations,
        now: Now,
    ) -> Option<Vec<(RequestKey, Arc<ForwardedCommit>)>> {
        let has_pause_ended = std::mem::take(&mut self.has_non_turn_holds);
        if !self.turn_queue.take_has_turn_ended(now) && !has_pause_ended {
            return None;
        }
        self.turn_queue.forget_delayed_commits();
        let mut held = std::mem::take(&mut self.commits);
        // The next process of the node may have given the same oids to other sessions.
        held.retain(|(asker, _)| registered.has_sender(asker));
        // The commit for which the others have waited goes first.
        held.sort_by_key(|(asker, commit)| {
            !self.turn_queue.was_granted_to(asker.session_key(commit.session))
        });
        Some(held)
    }

    pub fn count(&self) -> usize {
        self.commits.len()
    }

    pub fn contains(&self, asker: &RequestKey) -> bool {
        self.commits.iter().any(|(held, _)| held == asker)
    }

    pub fn answer_still_held(&self, asker: RequestKey, cx: &mut Context) {
        let held = self.commits.iter().find(|(held, _)| *held == asker);
        send_still_waiting(asker, held.and_then(|(_, commit)| commit.client_thread), cx);
    }

    // ---- turns ----

    /// A session asks for a turn. `grant_next_turn` grants it.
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

    /// Returns whether a turn could begin.
    pub fn grant_next_turn(&mut self, cx: &mut Context) -> bool {
        let exists = |oid| cx.file.shelf().contains(oid);
        let delays_held_commit = |turn: &QueuedTurn<RequestKey>| {
            self.commits.iter().any(|(asker, commit)| {
                turn.delays_commit(asker.session_key(commit.session), commit, &exists)
            })
        };
        let Some(turn) = self.turn_queue.grant_next_turn(delays_held_commit, cx.now) else {
            return false;
        };
        send_turn_grant(turn.reply_to, turn.request.report_changes_after, cx);
        true
    }

    /// Ends the turn that the session requested before this request, since the session no longer needs it.
    pub fn end_turn(&mut self, asker: &RequestKey, session: u64) {
        self.turn_queue.end_turn_of_session(asker.session_key(session), asker.request_id);
    }

    pub fn retain_turns(&mut self, keep: impl Fn(&RequestKey) -> bool) {
        self.turn_queue.retain(|turn| keep(&turn.reply_to));
    }

    pub fn next_turn_end_us(&self) -> Option<u64> {
        self.turn_queue.next_change_due_us()
    }

    pub fn report_turn_waits(&mut self, cx: &mut Context) {
        for wait in self.turn_wait_meter.measure(self.turn_queue.awaited_turns(cx.now), cx.now) {
            cx.emit(Event::TurnAwaited(wait));
        }
    }
}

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
