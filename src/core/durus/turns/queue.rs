//! The master's side of turns: who has one, who is next, and which commits wait.
//!
//! Requests are repeated and may be late, so no request affects a turn that was requested after it.

use std::collections::VecDeque;

use packmaster_proto::replication::Arrival;
use serde::{Deserialize, Serialize};

use super::request::{QueuedTurn, TurnKind, TurnRequest};
use super::share::TurnShare;
use super::transfer::{Transfer, TransferStep};
use super::waits::AwaitedTurn;
use crate::delays::{COMMIT_TURN_MS_MAX, RESERVATION_MS};
use crate::durus::oids::{ExistsFn, SessionKey};
use crate::durus::requests::ForwardedCommit;
use crate::durus::waits::{ClientName, Wait, WaitCause};
use crate::types::Now;

/// Greatest number of sessions that wait for a turn. Further ones get none, and commit without it.
const WAITING_REQUESTS_MAX: usize = 16_384;
/// Limits for the work of comparing attempt turns: how many run at once, and how far into the queue the next may be.
const RUNNING_ATTEMPTS_MAX: usize = 16;
const COMPARED_REQUESTS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
struct GrantedTurn<A> {
    turn: QueuedTurn<A>,
    granted_at: Now,
    /// In microseconds of the monotonic clock.
    ends_us: u64,
    /// None: the turn is not extended.
    transfer: Option<Transfer>,
    /// `TurnQueue::mark_expired_turns` has found that its time is over.
    has_expired: bool,
    delayed_commit_count: u64,
    /// Since when commits or other turns wait for this turn.
    awaited_since: Option<Now>,
    /// The client's commit has had to wait for memory at its node or proxy, and has not arrived since.
    awaits_room: bool,
}

impl<A> GrantedTurn<A> {
    /// From when the waits for this turn count against the share.
    fn counts_from_us(&self) -> u64 {
        let free_ms = if self.turn.request.is_attempt() { 0 } else { COMMIT_TURN_MS_MAX };
        self.granted_at.mono_us + free_ms * 1000
    }

    fn is_running(&self, now: Now) -> bool {
        now.mono_us < self.ends_us
    }
}

/// What became of a request for a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnStatus {
    Queued,
    /// The request repeats a waiting request, or an older request of the same session.
    StillWaiting,
    /// The session may go on now. It has the turn already, would wait for its own thread, or finds the queue full.
    MayContinue,
}

/// Grants turns in the order of the requests. A request passes waiting attempt turns that are not its rivals.
#[derive(Serialize, Deserialize)]
pub struct TurnQueue<A> {
    /// The oldest first. An expired turn stays until the next one of its kind begins.
    granted_turns: Vec<GrantedTurn<A>>,
    waiting: VecDeque<QueuedTurn<A>>,
    /// A turn has ended since the last call of `take_has_turn_ended`.
    has_any_turn_ended: bool,
    /// How many commit turns in a row have expired.
    expired_in_a_row: u32,
    share: TurnShare,
}

impl<A> Default for TurnQueue<A> {
    fn default() -> TurnQueue<A> {
        TurnQueue {
            granted_turns: Vec::new(),
            waiting: VecDeque::new(),
            has_any_turn_ended: false,
            expired_in_a_row: 0,
            share: TurnShare::default(),
        }
    }
}

impl<A> TurnQueue<A> {
    /// Adds a request. A repeated one keeps its place. A new one replaces the earlier requests of its session, except
    /// that an attempt turn continues beside a commit turn.
    pub fn enqueue_request(&mut self, new: QueuedTurn<A>, now: Now) -> TurnStatus {
        let covers = |known: &QueuedTurn<A>| {
            known.session == new.session && known.request_id >= new.request_id
        };
        if self.running_turns(now).any(|granted| covers(&granted.turn)) {
            return TurnStatus::MayContinue;
        }
        if self.waiting.iter().any(covers) {
            return TurnStatus::StillWaiting;
        }
        match new.request.kind {
            TurnKind::Commit => self.end_commit_turn(new.session, new.request_id),
            TurnKind::Attempt => self.end_turn_of_session(new.session, new.request_id),
        }
        let may_block =
            |turn: &QueuedTurn<A>| new.request.is_attempt() || !turn.request.is_attempt();
        let is_own =
            |turn: &QueuedTurn<A>| may_block(turn) && turn.is_of_thread(new.request.thread);
        if self.running_turns(now).any(|granted| is_own(&granted.turn))
            || self.waiting.len() >= WAITING_REQUESTS_MAX
        {
            return TurnStatus::MayContinue;
        }
        self.waiting.push_back(new);
        TurnStatus::Queued
    }

    /// Removes the session's turn or its request for one, unless that is newer than the request `id`.
    pub fn end_turn_of_session(&mut self, session: SessionKey, id: u64) {
        self.retain(|known| known.session != session || known.request_id > id);
    }

    /// Like `end_turn_of_session`, but an attempt turn continues.
    pub fn end_commit_turn(&mut self, session: SessionKey, id: u64) {
        self.retain(|known| {
            known.session != session || known.request_id > id || known.request.is_attempt()
        });
    }

    /// Records whether the session's commit waits for memory at its node or proxy, as of the request `id`.
    pub fn set_awaits_room(&mut self, session: SessionKey, id: u64, awaits_room: bool) {
        for granted in &mut self.granted_turns {
            if granted.turn.session == session && granted.turn.request_id <= id {
                granted.awaits_room = awaits_room;
            }
        }
    }

    /// A running turn of this kind whose client waits for memory: at its node or proxy, or else at the master.
    pub fn turn_without_room(
        &self,
        kind: TurnKind,
        awaits_masters_room: impl Fn(SessionKey) -> bool,
        now: Now,
    ) -> Option<&QueuedTurn<A>> {
        let mut turns = self.running_turns(now).filter(|granted| granted.turn.request.kind == kind);
        let found =
            turns.find(|granted| granted.awaits_room || awaits_masters_room(granted.turn.session));
        found.map(|granted| &granted.turn)
    }

    /// Keeps only the turns and the requests for which `keep` returns true.
    pub fn retain(&mut self, keep: impl Fn(&QueuedTurn<A>) -> bool) {
        for ended in self.granted_turns.extract_if(.., |granted| !keep(&granted.turn)) {
            self.has_any_turn_ended = true;
            if !ended.has_expired {
                self.expired_in_a_row = 0;
            }
        }
        self.waiting.retain(keep);
    }

    /// Whether a turn has ended or expired since the last call, so that delayed commits may be free.
    pub fn take_has_turn_ended(&mut self, now: Now) -> bool {
        self.mark_expired_turns(now);
        std::mem::take(&mut self.has_any_turn_ended)
    }

    fn count_share(&mut self, now: Now) {
        let awaited = || self.running_turns(now).filter(|granted| granted.awaited_since.is_some());
        let from_us = awaited().map(GrantedTurn::counts_from_us).min();
        let until_us = awaited().map(|granted| granted.ends_us).max();
        self.share.count(from_us.unwrap_or(0)..until_us.unwrap_or(0), now);
    }

    fn mark_expired_turns(&mut self, now: Now) {
        self.count_share(now);
        for granted in self.granted_turns.iter_mut().filter(|granted| !granted.has_expired) {
            if !granted.is_running(now) {
                granted.has_expired = true;
                self.has_any_turn_ended = true;
                self.expired_in_a_row += u32::from(granted.turn.request.kind == TurnKind::Commit);
            }
        }
    }

    fn running_turns(&self, now: Now) -> impl Iterator<Item = &GrantedTurn<A>> {
        self.granted_turns.iter().filter(move |granted| granted.is_running(now))
    }

    fn running_commit_turn(&self, now: Now) -> Option<&QueuedTurn<A>> {
        self.running_turns(now).map(|granted| &granted.turn).find(|turn| !turn.request.is_attempt())
    }

    #[cfg(test)]
    pub(crate) fn is_free(&self, now: Now) -> bool {
        self.running_turns(now).next().is_none()
    }

    /// Whether the session has a turn, or had one that has expired without a successor so far.
    pub fn was_granted_to(&self, session: SessionKey) -> bool {
        self.granted_turns.iter().any(|granted| granted.turn.session == session)
    }

    fn lacks_share(&self, turn: &QueuedTurn<A>, now: Now) -> bool {
        turn.request.is_attempt() && !self.share.admits(turn.starver(), turn.request.hold_ms, now)
    }

    /// Removes a request for an attempt turn that the share does not admit. The caller must answer it.
    pub fn decline_next_turn(&mut self, now: Now) -> Option<QueuedTurn<A>> {
        self.count_share(now);
        let is_declined = |turn| self.lacks_share(turn, now) && !mutant!(ShareAwaited);
        let turn = self.waiting.remove(self.waiting.iter().position(is_declined)?)?;
        self.share.on_answered(turn.starver(), true, now);
        Some(turn)
    }

    /// Ends the claim to the share if `is_over` says that its client has got through, or is gone.
    pub fn end_claim_if(&mut self, is_over: impl FnOnce(SessionKey) -> bool) {
        if self.share.claimant().is_some_and(is_over) {
            self.share.end_claim();
        }
    }

    /// The sessions that have a turn, ask for one, or have a claim.
    pub fn sessions(&self) -> impl Iterator<Item = SessionKey> {
        let turns = self.granted_turns.iter().map(|granted| &granted.turn).chain(&self.waiting);
        turns.map(|turn| turn.session).chain(self.share.claimant())
    }

    /// Extends the commit turn if this data is its commit, or may be ahead of that on its way.
    pub fn on_arrival(
        &mut self,
        is_concerned: impl Fn(&QueuedTurn<A>) -> bool,
        step: TransferStep,
        arrival: Arrival,
        now: Now,
    ) {
        for granted in &mut self.granted_turns {
            if granted.is_running(now)
                && is_concerned(&granted.turn)
                && let Some(transfer) = &mut granted.transfer
                && let Some(until_us) = transfer.extend_until_us(
                    step,
                    arrival,
                    granted.turn.limits.bytes_per_s_min,
                    now,
                )
            {
                granted.ends_us = granted.ends_us.max(until_us);
            }
        }
    }

    /// None unless the share admits the extension. Within an attempt turn, it is a part of that turn.
    fn transfer_of(&self, turn: &QueuedTurn<A>, now: Now) -> Option<Transfer> {
        if !turn.request.is_for_transfer || mutant!(TransferNotExtended) {
            return None;
        }
        let attempt = self.running_turns(now).find(|granted| granted.turn.session == turn.session);
        let is_admitted = self.share.admits(turn.starver(), turn.limits.length_ms_max, now);
        let first_turn_at =
            attempt.map(|attempt| attempt.granted_at).or(is_admitted.then_some(now))?;
        Some(Transfer::new(turn.limits, first_turn_at, now))
    }

    /// Grants the next turn, if one may begin. The caller must answer its request. `delays_held_commit` says whether a
    /// turn would delay a commit that waits already. Such a turn waits too, or overlapping turns could starve it.
    pub fn grant_next_turn(
        &mut self,
        delays_held_commit: impl Fn(&QueuedTurn<A>) -> bool,
        now: Now,
    ) -> Option<&QueuedTurn<A>> {
        self.mark_expired_turns(now);
        if self.running_commit_turn(now).is_some() {
            return None;
        }
        let may_begin = |(place, next): (usize, &QueuedTurn<A>)| match next.request.kind {
            TurnKind::Commit if mutant!(CommitTurnAwaitsAttempt) => {
                self.running_turns(now).all(|granted| granted.turn.session == next.session)
            }
            TurnKind::Commit => true,
            TurnKind::Attempt => {
                !self.lacks_share(next, now)
                    && self.turn_before_attempt(place, now).is_none()
                    && !delays_held_commit(next)
            }
        };
        let place = self.waiting.iter().enumerate().position(may_begin)?;
        let mut turn = self.waiting.remove(place)?;
        let kind = turn.request.kind;
        if kind == TurnKind::Commit {
            // Many clients may stall at once. From the third on, each gets half the time of the one before.
            let halvings = self.expired_in_a_row.saturating_sub(1).min(u64::BITS - 1);
            turn.request.hold_ms = (turn.request.hold_ms >> halvings).max(RESERVATION_MS);
        } else {
            self.share.on_answered(turn.starver(), false, now);
        }
        self.granted_turns.retain(|old| !old.has_expired || old.turn.request.kind != kind);
        let transfer = self.transfer_of(&turn, now);
        self.granted_turns.push(GrantedTurn {
            ends_us: now.mono_us + turn.request.hold_ms * 1000,
            transfer,
            turn,
            granted_at: now,
            has_expired: false,
            delayed_commit_count: 0,
            awaited_since: None,
            awaits_room: false,
        });
        self.granted_turns.last().map(|granted| &granted.turn)
    }

    /// What keeps the attempt turn at this place in the queue from beginning: a rival that runs or has asked earlier,
    /// or the oldest turn if there are too many.
    fn turn_before_attempt(&self, place: usize, now: Now) -> Option<&QueuedTurn<A>> {
        let running = self.running_turns(now).map(|granted| &granted.turn);
        let mut others = running.chain(self.waiting.range(..place));
        if place >= COMPARED_REQUESTS_MAX || self.running_turns(now).count() >= RUNNING_ATTEMPTS_MAX
        {
            return others.next();
        }
        others.find(|other| other.request.scope.competes_with(&self.waiting[place].request.scope))
    }

    /// The turn of another session for which this commit of `session` must wait, if any. The commit then counts as
    /// waiting until `forget_delayed_commits`.
    pub fn delay_commit_if_protected(
        &mut self,
        session: SessionKey,
        commit: &ForwardedCommit,
        exists: ExistsFn<'_>,
        now: Now,
    ) -> Option<&TurnRequest> {
        let mut has_older_turn = false;
        for granted in self.granted_turns.iter_mut().filter(|granted| granted.is_running(now)) {
            let is_attempt = granted.turn.request.is_attempt();
            // Two attempt turns must not wait for each other, so the older one wins.
            let is_outranked = is_attempt && has_older_turn;
            if !is_outranked && granted.turn.delays_commit(session, commit, exists) {
                granted.delayed_commit_count += 1;
                return Some(&granted.turn.request);
            }
            has_older_turn |= is_attempt && granted.turn.session == session;
        }
        None
    }

    /// To be called before all delayed commits are checked again.
    pub fn forget_delayed_commits(&mut self) {
        self.granted_turns.iter_mut().for_each(|granted| granted.delayed_commit_count = 0);
    }

    /// The running turns for which others wait. A request waits for its oldest rival, or else for the commit turn. To
    /// be called after all changes, since these turns count against the share until the next call.
    pub fn awaited_turns(&mut self, now: Now) -> Vec<AwaitedTurn> {
        let compared = self.waiting.iter().take(COMPARED_REQUESTS_MAX).map(|turn| &turn.request);
        let mut attempts = Vec::from_iter(compared.filter(|request| request.is_attempt()));
        let commit_request_count = self.waiting.len() - attempts.len();
        let mut awaited = Vec::new();
        for granted in self.granted_turns.iter_mut().filter(|granted| granted.is_running(now)) {
            let TurnRequest { kind, scope, client_name, .. } = &granted.turn.request;
            let request_count = match kind {
                TurnKind::Commit => commit_request_count,
                TurnKind::Attempt => {
                    attempts.extract_if(.., |request| request.scope.competes_with(scope)).count()
                }
            };
            let waiter_count = granted.delayed_commit_count + request_count as u64;
            granted.awaited_since =
                (waiter_count > 0).then(|| granted.awaited_since.unwrap_or(now));
            awaited.extend(granted.awaited_since.map(|awaited_since| AwaitedTurn {
                client_name: client_name.clone(),
                kind: *kind,
                waiter_count,
                awaited_since,
            }));
        }
        self.count_share(now);
        awaited
    }

    /// For whom each request waits. `client_of_held_commit` names a waiting commit that the turn would delay. No
    /// turn begins during a pause of all commits.
    pub fn waits<'a>(
        &'a self,
        client_of_held_commit: impl Fn(&QueuedTurn<A>) -> Option<&'a ClientName>,
        wait_for_pause: impl Fn(&ClientName) -> Option<Wait>,
        now: Now,
    ) -> Vec<Wait> {
        let commit_turn = self.running_commit_turn(now);
        let wait = |(place, next): (usize, &QueuedTurn<A>)| {
            if let Some(wait) = wait_for_pause(&next.request.client_name) {
                return Some(wait);
            }
            let is_attempt = next.request.is_attempt();
            let before = is_attempt.then(|| self.turn_before_attempt(place, now)).flatten();
            let awaited = match before.or(commit_turn) {
                Some(turn) => &turn.request.client_name,
                None => client_of_held_commit(next).filter(|_| is_attempt)?,
            };
            Some(Wait::for_client(&next.request.client_name, WaitCause::Turn, awaited))
        };
        self.waiting.iter().enumerate().filter_map(wait).collect()
    }

    /// When the next turn expires, in microseconds of the monotonic clock.
    pub fn next_change_due_us(&self) -> Option<u64> {
        let unexpired = self.granted_turns.iter().filter(|granted| !granted.has_expired);
        unexpired.map(|granted| granted.ends_us).min()
    }
}

#[cfg(test)]
mod tests;
