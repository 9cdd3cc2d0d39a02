//! Keeps the sessions whose data is still moving, so that a commit or a record of any allowed size passes a slow link.
//!
//! `limits.wait_max` counts from the last progress of a transfer that a session waits for. A client that has asked for
//! notices (`turns::waiting_notice`) gets them meanwhile, so that its own timeout counts from there too.
//!
//! Only a session's own data counts, and what is ahead of it. That work has an end, whatever other clients do later.

use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::sessions::node::SessionAction;
use super::sessions::wait_state::{CommitInFlight, WaitState};
use crate::delays::RetryTimer;
use crate::types::Now;

/// The sessions are searched this often for those whose transfer makes progress.
const SEARCH_EVERY_MS: u64 = 100;
/// The answer to a request that has crossed a proxy's link may be on its way back. That is assumed until the node has
/// had this fraction of `wait_max` for it.
const ANSWER_TIME_FRACTION: u64 = 4;

/// What has made progress.
#[derive(Clone, Copy, PartialEq)]
pub enum Moving {
    /// Commits on their way to the master, or from there to the voters. Those of the requests up to `stalled_id` wait
    /// for something else.
    Commits { stalled_id: u64 },
    /// A long transaction on its way to this node.
    Transaction,
    /// A long record on its way to a proxy.
    Record,
    /// The backlog on a proxy's link. What the proxy has sent before `crossed_until_us` is no longer in it.
    Link { crossed_until_us: u64 },
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct TransferProgress {
    /// One for each kind of `Moving`.
    search_timers: [RetryTimer; 4],
    /// A sync that waits for the next round is sent only after that answer.
    sync_answered_at: Now,
}

impl TransferProgress {
    pub fn on_sync_answered(&mut self, now: Now) {
        self.sync_answered_at = now;
    }

    fn take_search_due(&mut self, moving: Moving, now: Now) -> bool {
        let kind = match moving {
            Moving::Commits { .. } => 0,
            Moving::Transaction => 1,
            Moving::Record => 2,
            Moving::Link { .. } => 3,
        };
        self.search_timers[kind].take_if_due(SEARCH_EVERY_MS, now)
    }
}

/// The times of one wait, other than its start.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct WaitProgress {
    /// The limit counts from here.
    pub moved_at: Now,
    /// The same without the backlog of a proxy's link: from here on, an answer is due.
    asked_at: Now,
}

impl WaitProgress {
    pub fn at(now: Now) -> WaitProgress {
        WaitProgress { moved_at: now, asked_at: now }
    }
}

/// Whether the master has answered, and the wait ends when this node or proxy has some transaction.
fn awaits_transaction(state: &WaitState) -> bool {
    matches!(
        state,
        WaitState::Visible { .. } | WaitState::Commit(CommitInFlight { is_settled: true, .. })
    )
}

/// Whether this wait depends on what moves. `answer_due_us`: by then a node that has the request has answered it.
fn is_awaited(moving: Moving, state: &WaitState, answer_due_us: u64) -> bool {
    use WaitState::{Bulk, Commands, Commit, Invalidations, Prefetch, Repair, Room};
    match (moving, state) {
        (_, Bulk(_) | Invalidations(_) | Commands | Repair(_)) => false,
        // The commits that have the memory are ahead.
        (Moving::Commits { .. } | Moving::Transaction | Moving::Link { .. }, Room) => true,
        (Moving::Commits { stalled_id }, Commit(commit)) => {
            (commit.request_id > stalled_id && !commit.is_settled) || mutant!(AnyCommitIsProgress)
        }
        (Moving::Commits { .. }, _) => false,
        (Moving::Transaction, Commit(_)) if mutant!(AnyPieceIsProgress) => true,
        (Moving::Transaction, _) => awaits_transaction(state),
        (Moving::Record, _) => matches!(state, Prefetch(_)),
        (Moving::Link { crossed_until_us }, _) => {
            crossed_until_us < answer_due_us
                || awaits_transaction(state)
                || mutant!(AnyBacklogIsProgress)
        }
    }
}

impl Sessions {
    /// Gives more time to the sessions that wait for this transfer.
    pub(crate) fn on_transfer_progress(
        &mut self,
        moving: Moving,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        if !self.transfer_progress.take_search_due(moving, now) {
            return;
        }
        let answer_us = self.limits.wait_max_ms * 1000 / ANSWER_TIME_FRACTION;
        for (conn, session) in &mut self.sessions {
            let Some(state) = session.stage.wait() else { continue };
            let mut progress = session.stage.progress();
            let mut asked_us = progress.asked_at.mono_us;
            if let WaitState::Sync(_) = state {
                asked_us = asked_us.max(self.transfer_progress.sync_answered_at.mono_us);
            }
            if !is_awaited(moving, state, asked_us + answer_us) {
                continue;
            }
            // The answer with oids has no place for a notice.
            if !matches!(state, WaitState::NewOids { .. } | WaitState::FirstRoot { .. }) {
                session.send_notice_if_due(*conn, session.stage.since(), now, out);
            }
            match moving {
                Moving::Link { .. } => progress.moved_at = now,
                _ => progress = WaitProgress::at(now),
            }
            if !mutant!(WaitMaxEndsTransfer) {
                session.stage.set_progress(progress);
            }
        }
    }

    /// This request needs its proxy's link, perhaps long after the session began to wait: its long commit is sent, or
    /// its answer has come before the transaction that it names.
    pub(crate) fn on_link_needed_again(&mut self, id: u64, now: Now) {
        let Some(session) =
            self.session_of_request(id).and_then(|conn| self.sessions.get_mut(&conn))
        else {
            return;
        };
        session.stage.set_progress(WaitProgress { asked_at: now, ..session.stage.progress() });
    }
}
