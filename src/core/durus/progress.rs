//! Keeps the sessions whose data is still moving, so that a commit or a record of any allowed size passes a slow link.
//!
//! `limits.wait_max` counts from the last progress of a transfer that a session waits for. A client that has asked for
//! notices (`turns::waiting_notice`) gets them meanwhile, so that its own timeout counts from there too.

use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::sessions::node::SessionAction;
use super::sessions::wait_state::WaitState;
use crate::delays::RetryTimer;
use crate::types::Now;

/// The sessions are searched this often for clients whose notice is due.
const SEARCH_EVERY_MS: u64 = 100;

/// What has made progress.
#[derive(Clone, Copy, PartialEq)]
pub enum Moving {
    /// A commit on its way to the master, or from there to the voters.
    Commit,
    /// A long record on its way to a proxy.
    Record,
    /// The backlog on a proxy's link, behind which all commands wait.
    Link,
}

/// For each kind of `Moving`: when it has last made progress, and when its sessions were last searched.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct TransferProgress([(Now, RetryTimer); 3]);

impl TransferProgress {
    /// From when the wait counts that has begun at `since`.
    pub fn counted_from(&self, since: Now, state: &WaitState) -> Now {
        let Some(awaited) = awaited_transfer(state).filter(|_| !mutant!(WaitMaxEndsTransfer))
        else {
            return since;
        };
        let progress = [awaited, Moving::Link].map(|moving| self.0[moving as usize].0);
        progress.into_iter().fold(since, |a, b| if b.mono_us > a.mono_us { b } else { a })
    }
}

fn awaited_transfer(state: &WaitState) -> Option<Moving> {
    match state {
        WaitState::Commit(_) | WaitState::Room => Some(Moving::Commit),
        WaitState::Prefetch(_) => Some(Moving::Record),
        WaitState::Sync(_) | WaitState::Visible { .. } | WaitState::Turn { .. } => {
            Some(Moving::Link)
        }
        WaitState::NewOids { .. } | WaitState::FirstRoot { .. } => Some(Moving::Link),
        WaitState::Bulk(_)
        | WaitState::Invalidations(_)
        | WaitState::Commands
        | WaitState::Repair(_) => None,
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
        let (last_progress, search_timer) = &mut self.transfer_progress.0[moving as usize];
        *last_progress = now;
        if !search_timer.take_if_due(SEARCH_EVERY_MS, now) {
            return;
        }
        for (conn, session) in &mut self.sessions {
            // The answer with oids has no place for a notice.
            let state = session.stage.wait().filter(|state| {
                !matches!(state, WaitState::NewOids { .. } | WaitState::FirstRoot { .. })
            });
            if state
                .and_then(awaited_transfer)
                .is_some_and(|awaited| moving == awaited || moving == Moving::Link)
            {
                session.send_notice_if_due(*conn, session.stage.since(), now, out);
            }
        }
    }
}
