//! Lets the sessions of one proxy begin their commits one after the other, while commits are being refused.
//!
//! If two clients have both got the answer to `C`, neither can be told what the other will change. The master then
//! refuses the second commit if that client merely has such an object in its cache. Stock Durus serves nobody else
//! between `C` and the data. This queue does the same for other commits only: the next `C` is answered when the data
//! of the one before has arrived, and can name its objects (`hints`).
//!
//! The queue is used only for some time after a refusal, since it limits the rate of commits. Nobody waits long for a
//! slow client, and nobody waits for it again until it has been prompt. Nodes do not use the queue: their clients are
//! on other hosts, so each turn would take a network round trip.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::node::{CommittedStateView, SessionAction};
use super::session::WaitState;
use super::sessions::Sessions;
use crate::delays::{CONTENTION_MS, PROMPT_MS, RESERVATION_WAIT_MS};
use crate::types::{ConnId, Now};

/// The sessions that wait for their turn to begin a commit, and the session whose turn it is.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CommitTurnQueue {
    is_enabled: bool,
    /// When a commit was last refused because of another one.
    last_refusal: Option<Now>,
    /// The session whose data the others wait for, and since when.
    current: Option<(ConnId, Now)>,
    /// The sessions that wait for their turn. Some of them may have ended.
    waiting: VecDeque<ConnId>,
}

impl CommitTurnQueue {
    pub fn on_refusal(&mut self, now: Now) {
        self.last_refusal = self.is_enabled.then_some(now);
    }

    /// Ends the session's turn, because its data has arrived or the session has ended.
    pub fn release(&mut self, conn: ConnId) {
        self.current.take_if(|(current, _)| *current == conn);
    }

    pub fn expire(&mut self, now: Now) {
        self.current.take_if(|(_, since)| now.since_ms(*since) >= PROMPT_MS);
    }

    /// The time at which the next session may continue, in microseconds of the monotonic clock. It is 0 if no session
    /// has the turn, and None if no session waits.
    pub fn due_us(&self) -> Option<u64> {
        self.waiting.front()?;
        Some(self.current.map_or(0, |(_, since)| since.mono_us + PROMPT_MS * 1000))
    }
}

impl Sessions {
    pub fn with_commit_queue(mut self) -> Sessions {
        self.commit_queue.is_enabled = true;
        self
    }

    /// Queues a session whose client has sent `C`, if needed. Returns whether it must wait for another session.
    pub(super) fn queue_commit(&mut self, conn: ConnId, now: Now) -> bool {
        let (queue, session) = (&mut self.commit_queue, &self.sessions[&conn]);
        let is_contended = queue.last_refusal.is_some_and(|at| now.since_ms(at) < CONTENTION_MS);
        // A session that already has a reservation delays other commits while it waits.
        if !is_contended || session.reservation.is_some() {
            return false;
        }
        queue.expire(now);
        if queue.current.is_none() && queue.waiting.is_empty() {
            queue.current = session.prompt.then_some((conn, now));
            return false;
        }
        queue.waiting.push_back(conn);
        self.wait(conn, WaitState::CommitQueue, now);
        true
    }

    /// Continues the sessions whose turn it is, and those that have waited too long.
    pub(super) fn advance_commit_queue(
        &mut self,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        // A session that continues here may queue its next commit, which waits for the next call.
        for _ in 0..self.commit_queue.waiting.len() {
            let queue = &mut self.commit_queue;
            let Some(&conn) = queue.waiting.front() else { return };
            let Some(session) = self.sessions.get_mut(&conn).filter(|session| !session.closed)
            else {
                queue.waiting.pop_front();
                continue;
            };
            if queue.current.is_some() && now.since_ms(session.waiting_since) < RESERVATION_WAIT_MS
            {
                return;
            }
            queue.waiting.pop_front();
            queue.current = queue.current.or(session.prompt.then_some((conn, now)));
            session.waiting = None;
            let done = self.prepare_commit(conn, now, view, out);
            self.continue_session(conn, done, now, view, out);
        }
    }
}
