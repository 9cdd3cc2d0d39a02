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

use super::node::{CommittedStateView, SessionAction};
use super::oids::{SessionHost, SessionKey};
use super::requests::RequestToMaster;
use super::session::{CommandAwaitingSeq, WaitState};
use super::sessions::Sessions;
use crate::delays::FIRST_ROOT_WAIT_MS;
use crate::types::{BootId, ConnId, Now, Oid, Seq};

/// On the master: which session may create the root, and which ones wait for it. `A` identifies the recipient of an
/// answer.
#[derive(Serialize, Deserialize)]
pub struct RootCreationArbiter<A> {
    maker: Option<(SessionKey, Now)>,
    /// The session of a proxy that holds the root's oid.
    holder: Option<SessionKey>,
    waiting: VecDeque<(A, SessionKey, Now)>,
}

impl<A> Default for RootCreationArbiter<A> {
    fn default() -> RootCreationArbiter<A> {
        RootCreationArbiter { maker: None, holder: None, waiting: VecDeque::new() }
    }
}

impl<A: Copy + PartialEq> RootCreationArbiter<A> {
    /// Adds a request. The same request may arrive again.
    pub fn ask(&mut self, asker: A, session: SessionKey, now: Now) {
        if self.waiting.iter().all(|(other, ..)| *other != asker) {
            self.waiting.push_back((asker, session, now));
        }
    }

    /// Records which session holds the root's oid now.
    pub fn set_holder(&mut self, holder: Option<SessionKey>) {
        self.holder = holder.filter(|session| matches!(session.holder, SessionHost::Proxy(_)));
    }

    /// The proxy that holds the root's oid, if the next waiting session is blocked by it.
    pub fn blocker(&self) -> Option<BootId> {
        let (_, next, _) = self.waiting.front()?;
        match self.holder.filter(|holder| holder != next)?.holder {
            SessionHost::Proxy(proxy) => Some(proxy),
            SessionHost::Node(_) => None,
        }
    }

    /// Forgets a session that has ended.
    pub fn end(&mut self, session: SessionKey) {
        self.maker.take_if(|(maker, _)| *maker == session);
        self.waiting.retain(|(_, other, _)| *other != session);
    }

    /// Returns the next session that may create the root, either because no other session is creating it, or because
    /// it has waited long enough.
    pub fn next(&mut self, now: Now) -> Option<A> {
        let is_over = |since: Now| now.since_ms(since) >= FIRST_ROOT_WAIT_MS;
        let (asker, session, since) = *self.waiting.front()?;
        let is_free =
            self.maker.is_none_or(|(maker, granted)| maker == session || is_over(granted));
        if (!is_free || self.blocker().is_some()) && !is_over(since) {
            return None;
        }
        self.waiting.pop_front();
        self.maker = Some((session, now));
        Some(asker)
    }

    /// Takes all waiting requests. To be called once a root exists.
    pub fn all(&mut self) -> impl Iterator<Item = A> + use<A> {
        std::mem::take(&mut self.waiting).into_iter().map(|(asker, ..)| asker)
    }

    /// The time at which `grant_next_creator` may return a session, in microseconds of the monotonic clock; None if
    /// none waits.
    pub fn due_us(&self) -> Option<u64> {
        let (.., since) = self.waiting.front()?;
        let start_us = match self.maker {
            Some((_, granted)) if self.blocker().is_none() => granted.mono_us.min(since.mono_us),
            _ => since.mono_us,
        };
        Some(start_us + FIRST_ROOT_WAIT_MS * 1000)
    }
}

impl Sessions {
    /// Asks the master about the missing root, which a client requests before it has read anything else.
    pub(super) fn ask_first_root(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        let id = self.new_id();
        self.requests.insert(id, conn);
        self.wait(conn, WaitState::FirstRoot { id }, now);
        // So that the master is told when this session ends.
        self.sessions.get_mut(&conn).expect("an open session").held_oids = true;
        out.push(SessionAction::Ask { id, ask: RequestToMaster::FirstRoot { session: conn.0 } });
    }

    /// Handles the answer to a FirstRoot. The root exists at `seq`, and the session reads it once `seq` is visible on
    /// this node. 0 means that there is no root, and the client may create it.
    pub fn first_root(
        &mut self,
        id: u64,
        seq: Seq,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some(conn) = self.requests.get(&id).copied() else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let Some(WaitState::FirstRoot { .. }) = session.waiting else { return };
        session.waiting = None;
        self.requests.remove(&id);
        if seq == Seq(0) {
            let done = self.load(conn, Cow::Borrowed(&[Oid::ROOT]), now, view, out);
            return self.continue_session(conn, done, now, view, out);
        }
        self.wait(conn, WaitState::Visible(seq, CommandAwaitingSeq::FirstRoot), now);
        self.visible.insert((seq, conn));
        self.wake(now, view, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durus::testing::*;
    use crate::types::NodeId;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, ..Now::default() }
    }

    fn session(session: u64) -> SessionKey {
        SessionKey { holder: crate::durus::SessionHost::Node(NodeId(1)), session }
    }

    #[test]
    fn one_session_may_create_the_root_and_the_others_wait() {
        let mut root = RootCreationArbiter::default();
        (1..=3).for_each(|of| root.ask(of, session(of), at(of)));
        root.ask(2, session(2), at(5));
        assert_eq!((root.next(at(5)), root.next(at(5))), (Some(1), None));
        // The session that may create the root is told so again.
        root.ask(9, session(1), at(6));
        assert_eq!(root.next(at(7)), None, "another session may create it");
        assert_eq!(root.due_us(), Some((2 + FIRST_ROOT_WAIT_MS) * 1000));
        // It leaves: the next one may create the root.
        root.end(session(1));
        assert_eq!((root.next(at(8)), root.next(at(8))), (Some(2), None));
        assert_eq!(
            (root.next(at(2 + FIRST_ROOT_WAIT_MS)), root.next(at(3 + FIRST_ROOT_WAIT_MS))),
            (None, Some(3))
        );
        root.ask(4, session(4), at(3000));
        root.ask(5, session(5), at(3000));
        assert_eq!(root.all().collect::<Vec<_>>(), [4, 5]);
        assert_eq!((root.next(at(9000)), root.due_us()), (None, None));
    }

    #[test]
    fn a_session_waits_while_another_one_of_a_proxy_holds_the_oid() {
        let holder = SessionKey { holder: SessionHost::Proxy(BootId(8)), session: 1 };
        let mut root = RootCreationArbiter::default();
        root.ask(1, holder, at(0));
        assert_eq!(root.next(at(0)), Some(1));
        root.set_holder(Some(holder));
        assert_eq!(root.blocker(), None, "nobody waits");
        root.ask(2, session(2), at(9000));
        assert_eq!((root.next(at(9001)), root.blocker()), (None, Some(BootId(8))));
        assert_eq!(root.due_us(), Some((9000 + FIRST_ROOT_WAIT_MS) * 1000));
        root.set_holder(None);
        assert_eq!(root.next(at(9002)), Some(2));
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
        // A session asks the master only once.
        node.send(A, &load(0));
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
        node.sessions.closed(A, &mut node.out);
        assert!(matches!(
            node.asked()[..],
            [SessionAction::Ask { ask: RequestToMaster::FreeSession { session: 1 }, .. }]
        ));
        assert!(!node.sessions.outstanding(ids[0]) && node.sessions.outstanding(ids[1]));
    }
}
