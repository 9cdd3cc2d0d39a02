//! Commit reservations, on the master: a session that had a conflict commits without interference.
//!
//! After a client is told what has changed, and before its data arrives, other clients may commit. If they change
//! anything that the client may have read (all that is in its cache), its commit is refused. Stock Durus serves no
//! other client in this time. So clients that often change the same objects would have many conflicts here that they do
//! not have there.
//!
//! Therefore a session whose commit was refused reserves its next ones: it gets the reservation before its client is
//! told what has changed. Until the client's data arrives, the master delays commits of others that store anything this
//! client may have read.
//!
//! A session whose client starves reserves from its sync on, and says for how long (`attempts`).
//!
//! Safety does not depend on reservations. Each one ends after its time, and the commit is then checked like any other.
//! Requests are repeated and may be late, so no request affects a reservation that was requested after it.

use std::collections::VecDeque;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::oids::{ExistsFn, SessionKey};
use super::stateless::is_stateless;
use crate::types::{Now, Oid};

/// Greatest number of sessions that wait for a reservation. Further ones get none, and commit without it.
const WAITING_MAX: usize = 16_384;

/// A session's request for a reservation. `A` identifies the recipient of the answer.
#[derive(Serialize, Deserialize)]
pub struct ReservationRequest<A> {
    pub asker: A,
    /// The number of the request. The numbers of one session's requests increase.
    pub request: u64,
    pub session: SessionKey,
    /// How long the reservation lasts once it is granted.
    pub hold_ms: u64,
    /// All objects that the client may have read; None if not known.
    pub touched: Option<RoaringTreemap>,
}

/// What became of a request for a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationStatus {
    New,
    /// The request repeats a waiting request, or an older request of the same session.
    Waiting,
    /// The request repeats the request that holds the reservation. The answer may have been lost.
    Granted,
}

/// Grants one reservation at a time, in the order of the requests.
#[derive(Serialize, Deserialize)]
pub struct ReservationQueue<A> {
    current: Option<(ReservationRequest<A>, Now)>,
    waiting: VecDeque<ReservationRequest<A>>,
}

impl<A> Default for ReservationQueue<A> {
    fn default() -> ReservationQueue<A> {
        ReservationQueue { current: None, waiting: VecDeque::new() }
    }
}

impl<A: Copy> ReservationQueue<A> {
    /// Adds a request, replacing an earlier request of the same session. A repeated request keeps its place.
    pub fn ask(&mut self, new: ReservationRequest<A>, now: Now) -> ReservationStatus {
        let covers = |known: &ReservationRequest<A>| {
            known.session == new.session && known.request >= new.request
        };
        if self.holder(now).is_some_and(covers) {
            return ReservationStatus::Granted;
        }
        if self.waiting.iter().any(covers) {
            return ReservationStatus::Waiting;
        }
        self.end(new.session, new.request);
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(new);
        }
        ReservationStatus::New
    }

    /// Removes the session's reservation or its request for one, unless that is newer than `request`.
    pub fn end(&mut self, session: SessionKey, request: u64) {
        self.retain(|known| known.session != session || known.request > request);
    }

    /// Keeps only the reservation and the waiting requests for which `keep` returns true.
    pub fn retain(&mut self, keep: impl Fn(&ReservationRequest<A>) -> bool) {
        self.current.take_if(|(reservation, _)| !keep(reservation));
        self.waiting.retain(keep);
    }

    /// Whether a session has the reservation now.
    pub fn is_taken(&self, now: Now) -> bool {
        self.holder(now).is_some()
    }

    fn holder(&self, now: Now) -> Option<&ReservationRequest<A>> {
        let (reservation, since) = self.current.as_ref()?;
        (now.since_ms(*since) < reservation.hold_ms).then_some(reservation)
    }

    /// The session that has the reservation, or whose reservation has expired without a successor so far.
    pub fn last_session(&self) -> Option<SessionKey> {
        self.current.as_ref().map(|(reservation, _)| reservation.session)
    }

    /// Gives the reservation to the next waiting session, unless another one has it. Returns whom to answer.
    pub fn begin(&mut self, now: Now) -> Option<A> {
        if self.is_taken(now) {
            return None;
        }
        let next = self.waiting.pop_front();
        self.current = next.map(|reservation| (reservation, now));
        self.current.as_ref().map(|(reservation, _)| reservation.asker)
    }

    /// Whether a commit of `session` with these records must wait for another session's reservation to end.
    pub fn holds_back(
        &self,
        session: SessionKey,
        records: &[(Oid, Bytes)],
        exists: ExistsFn<'_>,
        now: Now,
    ) -> bool {
        let Some(reservation) = self.holder(now) else { return false };
        let would_conflict = |touched: &RoaringTreemap| {
            let mut records = records.iter();
            records.any(|(oid, record)| {
                touched.contains(oid.0) || is_stateless(record) && exists(*oid)
            })
        };
        reservation.session != session && reservation.touched.as_ref().is_none_or(would_conflict)
    }

    /// The time at which the present reservation expires, in microseconds of the monotonic clock; None if there is no
    /// reservation.
    pub fn lapses_us(&self) -> Option<u64> {
        self.current.as_ref().map(|(reservation, since)| since.mono_us + reservation.hold_ms * 1000)
    }

    pub fn anybody_waits(&self) -> bool {
        !self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delays::RESERVATION_MS;
    use crate::durus::testing::{record, stateless};
    use crate::types::NodeId;

    fn session(session: u64) -> SessionKey {
        SessionKey { holder: crate::durus::SessionHost::Node(NodeId(1)), session }
    }

    fn turn(of: u64, touched: Option<&[u64]>) -> ReservationRequest<u64> {
        let touched = touched.map(|oids| oids.iter().copied().collect());
        ReservationRequest {
            asker: of,
            request: 1,
            session: session(of),
            hold_ms: RESERVATION_MS,
            touched,
        }
    }

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, ..Now::default() }
    }

    fn held(turns: &ReservationQueue<u64>, of: u64, stores: &[u64], ms: u64) -> bool {
        let records = Vec::from_iter(stores.iter().map(|oid| (Oid(*oid), record(*oid, b"state"))));
        turns.holds_back(session(of), &records, &|_| true, at(ms))
    }

    #[test]
    fn reservations_are_granted_one_by_one_in_the_order_of_requests() {
        let mut turns = ReservationQueue::default();
        assert_eq!(turns.begin(at(0)), None);
        (1..=3).for_each(|of| _ = turns.ask(turn(of, None), at(0)));
        assert_eq!((turns.begin(at(1)), turns.begin(at(2))), (Some(1), None));
        assert!(turns.is_taken(at(2)) && turns.anybody_waits());
        // A waiting session can give up, too.
        turns.end(session(2), 2);
        turns.end(session(1), 2);
        assert!(!turns.is_taken(at(3)));
        assert_eq!(turns.begin(at(3)), Some(3));
        turns.end(session(3), 2);
        assert_eq!((turns.begin(at(4)), turns.anybody_waits()), (None, false));
        // A second request of the same session replaces the first.
        turns.ask(turn(4, None), at(0));
        turns.ask(ReservationRequest { asker: 40, request: 2, ..turn(4, None) }, at(4));
        assert_eq!((turns.begin(at(5)), turns.anybody_waits()), (Some(40), false));
        // The process that sent request 5 is gone: the request is dropped.
        turns.ask(turn(5, None), at(0));
        turns.retain(|turn| turn.asker == 5);
        assert_eq!(turns.begin(at(5)), Some(5));
    }

    #[test]
    fn a_change_of_a_stateless_object_waits_but_its_creation_does_not() {
        let mut turns = ReservationQueue::default();
        turns.ask(turn(1, Some(&[5])), at(0));
        turns.begin(at(0));
        let records = [(Oid(9), stateless(9))];
        assert!(turns.holds_back(session(2), &records, &|_| true, at(0)));
        assert!(!turns.holds_back(session(2), &records, &|_| false, at(0)));
    }

    #[test]
    fn only_commits_that_store_touched_objects_wait() {
        let mut turns = ReservationQueue::default();
        turns.ask(turn(1, Some(&[7, 8])), at(0));
        assert!(!held(&turns, 2, &[7], 0));
        turns.begin(at(0));
        assert!(held(&turns, 2, &[6, 7], 1) && !held(&turns, 2, &[6, 9], 1));
        assert!(!held(&turns, 1, &[7], 1));
        turns.ask(turn(3, None), at(0));
        turns.end(session(1), 2);
        turns.begin(at(2));
        assert!(held(&turns, 2, &[9], 3));
    }

    #[test]
    fn a_reservation_ends_after_a_time() {
        let mut turns = ReservationQueue::default();
        turns.ask(turn(1, None), at(0));
        turns.ask(turn(2, None), at(0));
        turns.begin(at(5));
        assert_eq!(turns.lapses_us(), Some((5 + RESERVATION_MS) * 1000));
        let last = 5 + RESERVATION_MS - 1;
        assert!(held(&turns, 3, &[1], last) && turns.begin(at(last)).is_none());
        assert!(!held(&turns, 3, &[1], last + 1) && !turns.is_taken(at(last + 1)));
        assert_eq!(turns.begin(at(last + 1)), Some(2));
        // This session's reservation has ended already: the present one, of session 2, stays.
        turns.end(session(1), 2);
        assert!(turns.is_taken(at(last + 2)));
    }

    /// A node repeats a request that waits, and a long reservation makes others wait.
    #[test]
    fn repeated_and_late_requests_cost_no_place_and_no_reservation() {
        let mut turns = ReservationQueue::default();
        let long = |of| ReservationRequest { request: 7, hold_ms: 1000, ..turn(of, None) };
        (1..=3).for_each(|of| assert_eq!(turns.ask(long(of), at(0)), ReservationStatus::New));
        assert_eq!(turns.begin(at(0)), Some(1));
        assert_eq!(turns.ask(long(2), at(300)), ReservationStatus::Waiting);
        assert_eq!(turns.ask(long(1), at(300)), ReservationStatus::Granted);
        turns.end(session(1), 6);
        assert!(held(&turns, 4, &[1], 999) && !held(&turns, 4, &[1], 1000));
        assert_eq!(turns.begin(at(1000)), Some(2));
    }

    #[test]
    fn the_number_of_waiting_sessions_is_bounded() {
        let mut turns = ReservationQueue::default();
        (0..2 * WAITING_MAX as u64).for_each(|of| turns.waiting.push_back(turn(of, None)));
        let before = turns.waiting.len();
        turns.ask(turn(u64::MAX, None), at(0));
        assert_eq!(turns.waiting.len(), before);
    }
}
