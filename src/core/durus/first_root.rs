//! Lets one client create the root of an empty database.
//!
//! When several clients open a new database, each finds no root and creates one. In stock Durus, all of them fail
//! except the one that got the root's oid. Here, while one client may still store the first root, others that look for
//! it wait for up to `FIRST_ROOT_WAIT_MS`.
//!
//! They also wait while a client of a proxy holds the root's oid. If that proxy is dead, the master forgets it
//! meanwhile.

use std::borrow::Cow;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::oids::{SessionHost, SessionKey};
use super::requests::RequestToMaster;
use super::sessions::Sessions;
use super::sessions::node::{CommittedStateView, SessionAction};
use super::sessions::wait_state::{CommandAwaitingSeq, WaitState};
use crate::delays::FIRST_ROOT_WAIT_MS;
use crate::types::{BootId, ConnId, Now, Oid, Seq};

/// On the master: which session may create the root, and which ones wait for it. `A` identifies the recipient of an
/// answer.
#[derive(Serialize, Deserialize)]
pub struct RootCreationArbiter<A> {
    permitted_creator: Option<(SessionKey, Now)>,
    /// The session of a proxy that holds the root's oid.
    root_oid_holder: Option<SessionKey>,
    waiting_requests: VecDeque<(A, SessionKey, Now)>,
}

impl<A> Default for RootCreationArbiter<A> {
    fn default() -> RootCreationArbiter<A> {
        RootCreationArbiter {
            permitted_creator: None,
            root_oid_holder: None,
            waiting_requests: VecDeque::new(),
        }
    }
}

impl<A: Copy + PartialEq> RootCreationArbiter<A> {
    /// Adds a request. The same request may arrive again.
    pub fn enqueue_request(&mut self, asker: A, session: SessionKey, now: Now) {
        if self.waiting_requests.iter().all(|(other, ..)| *other != asker) {
            self.waiting_requests.push_back((asker, session, now));
        }
    }

    /// Records which session holds the root's oid now.
    pub fn set_root_oid_holder(&mut self, holder: Option<SessionKey>) {
        self.root_oid_holder =
            holder.filter(|session| matches!(session.host, SessionHost::Proxy(_)));
    }

    /// The proxy that holds the root's oid, if the next waiting session is blocked by it.
    pub fn blocking_proxy(&self) -> Option<BootId> {
        let (_, next, _) = self.waiting_requests.front()?;
        match self.root_oid_holder.filter(|holder| holder != next)?.host {
            SessionHost::Proxy(proxy) => Some(proxy),
            SessionHost::Node(_) => None,
        }
    }

    /// Forgets a session that has ended.
    pub fn forget_session(&mut self, session: SessionKey) {
        self.permitted_creator.take_if(|(maker, _)| *maker == session);
        self.waiting_requests.retain(|(_, other, _)| *other != session);
    }

    /// Returns the next session that may create the root, either because no other session is creating it, or because
    /// it has waited long enough.
    pub fn grant_next_creator(&mut self, now: Now) -> Option<A> {
        let is_over = |since: Now| now.since_ms(since) >= FIRST_ROOT_WAIT_MS;
        let (asker, session, since) = *self.waiting_requests.front()?;
        let creator = self.permitted_creator;
        let is_free = creator.is_none_or(|(maker, granted)| maker == session || is_over(granted));
        if (!is_free || self.blocking_proxy().is_some()) && !is_over(since) {
            return None;
        }
        self.waiting_requests.pop_front();
        self.permitted_creator = Some((session, now));
        Some(asker)
    }

    /// Takes all waiting requests. To be called once a root exists.
    pub fn take_all_waiting(&mut self) -> impl Iterator<Item = A> + use<A> {
        std::mem::take(&mut self.waiting_requests).into_iter().map(|(asker, ..)| asker)
    }

    /// The time at which `grant_next_creator` may return a session, in microseconds of the monotonic clock; None if
    /// none waits.
    pub fn next_grant_due_us(&self) -> Option<u64> {
        let (.., since) = self.waiting_requests.front()?;
        let creator = if self.blocking_proxy().is_none() { self.permitted_creator } else { None };
        let start_us = creator.map_or(since.mono_us, |(_, at)| at.mono_us.min(since.mono_us));
        Some(start_us + FIRST_ROOT_WAIT_MS * 1000)
    }
}

impl Sessions {
    /// Asks the master about the missing root, which a client requests before it has read anything else.
    pub(super) fn ask_who_creates_root(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let id = self.next_request_id();
        self.set_wait_state(conn, WaitState::FirstRoot { request_id: id }, now);
        // So that the master is told when this session ends.
        self.sessions.get_mut(&conn).expect("an open session").may_hold_oids_on_master = true;
        out.push(SessionAction::Ask { id, ask: RequestToMaster::FirstRoot { session: conn.0 } });
    }

    /// Handles the answer to a FirstRoot. The root exists at `seq`, and the session reads it once `seq` is visible on
    /// this node. 0 means that there is no root, and the client may create it.
    pub fn on_first_root_answer(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.waiters.session_of_request(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(WaitState::FirstRoot { .. }) = session.stage.wait() else { return };
        self.waiters.end_wait(conn, &mut session.stage);
        if seq == Seq(0) {
            let done = self.load(conn, Cow::Borrowed(&[Oid::ROOT]), now, view, out);
            return self.continue_or_close_session(conn, done, now, view, out);
        }
        self.set_wait_state(
            conn,
            WaitState::until_visible(seq, CommandAwaitingSeq::FirstRoot),
            now,
        );
        self.wake_waiters(now, view, out);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::durus::testing::*;
    use crate::types::NodeId;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, ..Now::default() }
    }

    fn session(conn_number: u64) -> SessionKey {
        SessionKey { host: crate::durus::SessionHost::Node(NodeId(1)), conn_number }
    }

    #[test]
    fn one_session_may_create_the_root_and_the_others_wait() {
        let mut root = RootCreationArbiter::default();
        (1..=3).for_each(|of| root.enqueue_request(of, session(of), at(of)));
        root.enqueue_request(2, session(2), at(5));
        assert_eq!(
            (root.grant_next_creator(at(5)), root.grant_next_creator(at(5))),
            (Some(1), None)
        );
        // The session that may create the root is told so again.
        root.enqueue_request(9, session(1), at(6));
        assert_eq!(root.grant_next_creator(at(7)), None, "another session may create it");
        assert_eq!(root.next_grant_due_us(), Some((2 + FIRST_ROOT_WAIT_MS) * 1000));
        // It leaves: the next one may create the root.
        root.forget_session(session(1));
        assert_eq!(
            (root.grant_next_creator(at(8)), root.grant_next_creator(at(8))),
            (Some(2), None)
        );
        assert_eq!(
            (
                root.grant_next_creator(at(2 + FIRST_ROOT_WAIT_MS)),
                root.grant_next_creator(at(3 + FIRST_ROOT_WAIT_MS))
            ),
            (None, Some(3))
        );
        root.enqueue_request(4, session(4), at(3000));
        root.enqueue_request(5, session(5), at(3000));
        assert_eq!(root.take_all_waiting().collect::<Vec<_>>(), [4, 5]);
        assert_eq!((root.grant_next_creator(at(9000)), root.next_grant_due_us()), (None, None));
    }

    #[test]
    fn a_session_waits_while_another_one_of_a_proxy_holds_the_oid() {
        let holder = SessionKey { host: SessionHost::Proxy(BootId(8)), conn_number: 1 };
        let mut root = RootCreationArbiter::default();
        root.enqueue_request(1, holder, at(0));
        assert_eq!(root.grant_next_creator(at(0)), Some(1));
        root.set_root_oid_holder(Some(holder));
        assert_eq!(root.blocking_proxy(), None, "nobody waits");
        root.enqueue_request(2, session(2), at(9000));
        assert_eq!(
            (root.grant_next_creator(at(9001)), root.blocking_proxy()),
            (None, Some(BootId(8)))
        );
        assert_eq!(root.next_grant_due_us(), Some((9000 + FIRST_ROOT_WAIT_MS) * 1000));
        root.set_root_oid_holder(None);
        assert_eq!(root.grant_next_creator(at(9002)), Some(2));
    }

    fn empty() -> Node {
        let mut node = Node::new();
        node.store.records.clear();
        for conn in [A, B] {
            node.open(conn);
            node.send(conn, &load(0));
        }
        node.sync_all();
        node
    }

    fn ids(node: &mut Node) -> Vec<u64> {
        let id = |action| match action {
            SessionAction::Ask { id, ask: RequestToMaster::FirstRoot { .. } } => id,
            other => panic!("{other:?}"),
        };
        node.asked().into_iter().map(id).collect()
    }

    #[test]
    fn a_waiting_session_reads_the_root_of_another_client() {
        let mut node = empty();
        let ids = ids(&mut node);
        node.first_root(ids[0], 0);
        assert_eq!((node.sent(A), node.sent(B)), (b"K".to_vec(), vec![]));
        // A session asks only once who creates the root.
        node.send_and_confirm(A, &load(0));
        assert_eq!((node.sent(A), node.asked()), (b"K".to_vec(), vec![]));
        node.first_root(ids[1], 11);
        assert_eq!(node.sent(B), b"", "not visible here yet");
        node.others_change(&[0]);
        assert_eq!(node.sent(B), found(&record(0, b"new")));
        node.first_root(ids[1], 11);
        assert_eq!(node.sent(B), b"", "a second answer is ignored");
    }

    #[test]
    fn when_a_session_ends_the_next_one_may_create_the_root() {
        let mut node = empty();
        let ids = ids(&mut node);
        node.sessions.on_connection_closed(A, &mut node.out);
        assert_matches!(
            node.asked()[..],
            [SessionAction::Ask { ask: RequestToMaster::FreeSession { session: 1 }, .. }]
        );
        assert!(
            !node.sessions.is_request_outstanding(ids[0])
                && node.sessions.is_request_outstanding(ids[1])
        );
    }
}
