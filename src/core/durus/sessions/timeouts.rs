//! For how long a session waits for its client, the master or the disk, and what happens after that.

use bytes::Bytes;

use super::Sessions;
use super::close::CloseReason;
use super::node::SessionAction;
use super::wait_state::WaitState;
use crate::delays::CONFLICT_SHOWN_MS;
use crate::durus::{WAIT_MAX, wire};
use crate::types::{ConnId, Now};

impl Sessions {
    pub(super) fn on_session_timeout(
        &mut self,
        conn: ConnId,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        // A transfer may have made progress since the timer was set.
        self.update_timeout_and_memory(conn);
        let session = self.sessions.get(&conn).expect("a timer has a session");
        if !session.stage.is_timed_out(now) {
            return;
        }
        let waited_ms = now.since_ms(session.stage.since());
        let silent_ms = now.since_ms(session.last_activity_time);
        let unanswered = |what| CloseReason::Unanswered { what, waited_ms };
        let reason = match session.stage.wait() {
            Some(WaitState::Turn { then, .. }) => {
                return self.continue_without_turn(conn, *then, now, out);
            }
            _ if session.awaits_uncommitted() => return self.stop_awaiting_uncommitted(conn),
            Some(WaitState::Room) => {
                let what = "a commit was not read, since other long commits have used the memory all that time";
                CloseReason::limit_exceeded(WAIT_MAX, self.limits.wait_max_ms / 1000, what.into())
            }
            None if silent_ms < self.limits.command_max_ms => {
                return self.enforce_minimum_input_rate(conn, now, out);
            }
            None => CloseReason::Stalled(silent_ms),
            Some(WaitState::Repair(_)) => CloseReason::Damaged { waited_ms },
            Some(WaitState::Commit(_)) => unanswered("a commit"),
            Some(WaitState::NewOids { .. }) => unanswered("a request for oids"),
            Some(WaitState::Prefetch(_)) => unanswered("a read of this node's disk"),
            Some(_) => unanswered("a sync"),
        };
        if session.stage.commit().is_some() && mutant!(UnknownSaidAsDone) {
            let bytes = Bytes::from_static(&[wire::OKAY]);
            out.push(SessionAction::Send { conn, bytes });
        }
        self.close(conn, reason, out);
    }

    /// Checks `command_bytes_per_s_min` for a command that has been incomplete for `command_max_ms`.
    fn enforce_minimum_input_rate(&mut self, conn: ConnId, now: Now, out: &mut Vec<SessionAction>) {
        let session = self.sessions.get_mut(&conn).expect("a timer has a session");
        let (since, arrived) = std::mem::replace(&mut session.command_start_and_bytes, (now, 0));
        let ms = now.since_ms(since);
        let limit = self.limits.command_bytes_per_s_min;
        if arrived >= limit.saturating_mul(ms) / 1000 {
            return self.update_timeout_and_memory(conn);
        }
        let what = format!("{arrived} bytes of a command in {ms} ms");
        self.close(conn, CloseReason::limit_exceeded("command_bytes_per_s_min", limit, what), out);
    }

    /// Updates the memory counted for the session, and sets its only timer for what it does now.
    pub(in crate::durus) fn update_timeout_and_memory(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.get_mut(&conn) else { return };
        session.update_memory_total(&mut self.total_memory_bytes);
        let inside = session.commit_base_seq.is_some() || !session.buffer.is_empty();
        let at = match (session.stage.wait(), inside) {
            _ if session.is_closed => None,
            (Some(WaitState::Turn { wait_ms, .. }), _) => Some((session.stage.since(), *wait_ms)),
            (Some(_), _) if session.awaits_uncommitted() => {
                Some((session.stage.since(), CONFLICT_SHOWN_MS.min(self.limits.wait_max_ms / 2)))
            }
            // No timeout: this delay is caused by this node.
            _ if session.is_waiting_for_work_share() => None,
            (Some(_), _) => Some((session.stage.progress().moved_at, self.limits.wait_max_ms)),
            // No timeout before the client has received all that it was sent. The shell watches that.
            (None, true) if session.draining.is_some() => None,
            (None, true) => Some((session.awaiting_input_since(), self.limits.command_max_ms)),
            (None, false) => None,
        };
        let at = at.map(|(from, after_ms)| from.mono_us.saturating_add(after_ms * 1000));
        self.waiters.set_timeout(conn, &mut session.stage, at);
    }
}
