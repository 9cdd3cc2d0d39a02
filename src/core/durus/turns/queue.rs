//! The master's side of *turns*. While a session has a turn, the master delays the commits of others that would make
//! its commit fail.
//!
//! Stock Durus serves nobody else between its answer to `C` and the client's data. So the client knows all changes when
//! it decides whether it has a conflict. Here another commit can come in between, and the master must then refuse the
//! data if the client merely has a changed object in its cache. A *commit turn* restores the rule of stock Durus: it
//! lasts from before the answer to `C` until the data arrives, and only one session has it.
//!
//! An *attempt turn* begins at the sync, for a client that starves (`attempts`). Only one session has that, too. Commit
//! turns wait for its end only as long as they would last themselves, and then continue beside it.
//!
//! Safety does not depend on turns. Each one ends after its time, and the commit is then checked like any other.
//! Requests are repeated and may be late, so no request affects a turn that was requested after it.

use std::collections::VecDeque;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::waiting_notice::ClientThread;
use crate::delays::RESERVATION_MS;
use crate::durus::oids::{ExistsFn, SessionKey};
use crate::durus::requests::ForwardedCommit;
use crate::durus::stateless::has_none_as_state;
use crate::types::{Now, Oid, Seq};

/// Greatest number of sessions that wait for a turn. Further ones get none, and commit without it.
const WAITING_REQUESTS_MAX: usize = 16_384;

/// How much of a transaction a turn covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnKind {
    /// The two steps of the commit.
    Commit,
    /// The whole attempt of a client that starves.
    Attempt,
}

/// The turn that a session asks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TurnRequest {
    /// The connection's number on the asking node.
    pub session: u64,
    pub kind: TurnKind,
    /// How long the turn lasts at most, once it is granted.
    pub hold_ms: u64,
    /// The objects that others must not change meanwhile. None: all objects.
    pub protected_oids: Option<RoaringTreemap>,
    /// The answer should name the objects that have changed after this transaction.
    pub report_changes_after: Option<Seq>,
    pub thread: Option<ClientThread>,
}

/// A request as the master keeps it. `A` identifies the recipient of the answer.
#[derive(Serialize, Deserialize)]
pub struct QueuedTurn<A> {
    pub reply_to: A,
    /// The id of the request. The ids of one session's requests increase.
    pub request_id: u64,
    pub session: SessionKey,
    pub request: TurnRequest,
}

impl<A> QueuedTurn<A> {
    /// Whether the turn's client runs in this thread. It cannot finish while another client of its thread waits.
    fn is_of_thread(&self, thread: Option<ClientThread>) -> bool {
        thread.is_some() && thread == self.request.thread
    }

    fn protects_any_record(&self, records: &[(Oid, Bytes)], exists: ExistsFn<'_>) -> bool {
        let Some(objects) = &self.request.protected_oids else { return true };
        let is_protected =
            |oid: Oid, record| objects.contains(oid.0) || has_none_as_state(record) && exists(oid);
        records.iter().any(|(oid, record)| is_protected(*oid, record))
    }
}

#[derive(Serialize, Deserialize)]
struct GrantedTurn<A> {
    turn: QueuedTurn<A>,
    granted_at: Now,
    /// `TurnQueue::mark_expired_turns` has found that its time is over.
    has_expired: bool,
}

impl<A> GrantedTurn<A> {
    fn ends_us(&self) -> u64 {
        self.granted_at.mono_us + self.turn.request.hold_ms * 1000
    }

    fn is_running(&self, now: Now) -> bool {
        now.mono_us < self.ends_us()
    }
}

/// What became of a request for a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnStatus {
    Queued,
    /// The request repeats a waiting request, or an older request of the same session.
    StillWaiting,
    /// The session may go on now. It has the turn already, or would wait for its own thread.
    MayContinue,
}

/// Grants turns in the order of the requests.
#[derive(Serialize, Deserialize)]
pub struct TurnQueue<A> {
    /// At most one of each kind. An expired turn stays until the next one of its kind begins.
    granted_turns: Vec<GrantedTurn<A>>,
    waiting: VecDeque<QueuedTurn<A>>,
    /// A turn has ended since the last call of `take_has_turn_ended`.
    has_any_turn_ended: bool,
    /// How many commit turns in a row have expired.
    expired_in_a_row: u32,
}

impl<A> Default for TurnQueue<A> {
    fn default() -> TurnQueue<A> {
        TurnQueue {
            granted_turns: Vec::new(),
            waiting: VecDeque::new(),
            has_any_turn_ended: false,
            expired_in_a_row: 0,
        }
    }
}

impl<A> TurnQueue<A> {
    /// Adds a request, replacing an earlier request of the same session. A repeated request keeps its place.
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
        self.end_turn_of_session(new.session, new.request_id);
        if self.running_turns(now).any(|granted| granted.turn.is_of_thread(new.request.thread)) {
            return TurnStatus::MayContinue;
        }
        if self.waiting.len() < WAITING_REQUESTS_MAX {
            self.waiting.push_back(new);
        }
        TurnStatus::Queued
    }

    /// Removes the session's turn or its request for one, unless that is newer than the request `id`.
    pub fn end_turn_of_session(&mut self, session: SessionKey, id: u64) {
        self.retain(|known| known.session != session || known.request_id > id);
    }

    /// Like `end_turn_of_session`, but an attempt turn continues.
    pub fn end_commit_turn(&mut self, session: SessionKey, id: u64) {
        let is_attempt = |known: &QueuedTurn<A>| known.request.kind == TurnKind::Attempt;
        self.retain(|known| known.session != session || known.request_id > id || is_attempt(known));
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

    fn mark_expired_turns(&mut self, now: Now) {
        for granted in &mut self.granted_turns {
            if !granted.has_expired && !granted.is_running(now) {
                granted.has_expired = true;
                self.has_any_turn_ended = true;
                self.expired_in_a_row += u32::from(granted.turn.request.kind == TurnKind::Commit);
            }
        }
    }

    fn running_turns(&self, now: Now) -> impl Iterator<Item = &GrantedTurn<A>> {
        self.granted_turns.iter().filter(move |granted| granted.is_running(now))
    }

    #[cfg(test)]
    pub fn is_free(&self, now: Now) -> bool {
        self.running_turns(now).next().is_none()
    }

    /// Whether the session has a turn, or had one that has expired without a successor so far.
    pub fn was_granted_to(&self, session: SessionKey) -> bool {
        self.granted_turns.iter().any(|granted| granted.turn.session == session)
    }

    /// Grants the next turn, if one may begin. The caller must answer its request.
    pub fn grant_next_turn(&mut self, now: Now) -> Option<&QueuedTurn<A>> {
        self.mark_expired_turns(now);
        if self.running_turns(now).any(|granted| granted.turn.request.kind == TurnKind::Commit) {
            return None;
        }
        let attempt_ms =
            self.running_turns(now).next().map(|attempt| now.since_ms(attempt.granted_at));
        let may_begin = |TurnRequest { kind, hold_ms, .. }: &TurnRequest| {
            attempt_ms.is_none_or(|ms| *kind == TurnKind::Commit && ms >= *hold_ms)
        };
        let place = self.waiting.iter().position(|next| may_begin(&next.request))?;
        let mut turn = self.waiting.remove(place)?;
        if turn.request.kind == TurnKind::Commit {
            // Many clients may stall at once. From the third on, each gets half the time of the one before.
            let halvings = self.expired_in_a_row.saturating_sub(1).min(u64::BITS - 1);
            turn.request.hold_ms = (turn.request.hold_ms >> halvings).max(RESERVATION_MS);
        }
        self.granted_turns.retain(|granted| granted.turn.request.kind != turn.request.kind);
        self.granted_turns.push(GrantedTurn { turn, granted_at: now, has_expired: false });
        self.granted_turns.last().map(|granted| &granted.turn)
    }

    /// Whether this commit of `session` must wait for the turn of another session to end.
    pub fn must_delay_commit(
        &self,
        session: SessionKey,
        commit: &ForwardedCommit,
        exists: ExistsFn<'_>,
        now: Now,
    ) -> bool {
        self.running_turns(now).any(|GrantedTurn { turn, .. }| {
            turn.session != session
                && !turn.is_of_thread(commit.client_thread)
                && turn.protects_any_record(&commit.records, exists)
        })
    }

    /// When a turn expires or a waiting one may begin, in microseconds of the monotonic clock.
    pub fn next_change_due_us(&self) -> Option<u64> {
        let unexpired = || self.granted_turns.iter().filter(|granted| !granted.has_expired);
        let next_commit = self.waiting.iter().find(|next| next.request.kind == TurnKind::Commit);
        let is_committing =
            unexpired().any(|granted| granted.turn.request.kind == TurnKind::Commit);
        let beside_attempt = match (unexpired().next(), next_commit) {
            (Some(attempt), Some(next)) if !is_committing => {
                Some(attempt.granted_at.mono_us + next.request.hold_ms * 1000)
            }
            _ => None,
        };
        unexpired().map(GrantedTurn::ends_us).chain(beside_attempt).min()
    }
}

/// How long the master lets a turn last, if the setting `turn.max` allows `max_ms`. None: the turn would not help.
pub fn allowed_turn_ms(request: &TurnRequest, max_ms: u64) -> Option<u64> {
    // A client asks for twice the time that its attempts take.
    let is_too_short = request.kind == TurnKind::Attempt && request.hold_ms / 2 > max_ms;
    if max_ms == 0 || is_too_short || mutant!(TurnsHoldNothing) {
        return None;
    }
    Some(request.hold_ms.min(max_ms).max(RESERVATION_MS))
}

#[cfg(test)]
mod tests;
