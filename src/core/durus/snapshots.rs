//! Snapshot reads: a load of a changed object returns its version in the session's *snapshot*, instead of a conflict.
//!
//! The snapshot is the state in which the client was last told of changes, or that after its own last commit. The
//! client's whole cache belongs to that state. The object stays invalid, so the client is told of it at its next sync
//! or commit, and a commit that has used it fails.
//!
//! The versions are in the file of the node that the proxy follows. The proxy reports its oldest snapshot, and the node
//! keeps the offsets of later versions, up to a limit (`shelf::before`). If it does not have the state, the load is a
//! conflict as usual.

use serde::{Deserialize, Serialize};

use super::session::Session;
use super::sessions::Sessions;
use crate::types::{Now, Seq};

/// The state that a client's cache belongs to.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub seq: Seq,
    pub taken_at: Now,
}

impl Sessions {
    /// Turns snapshot reads on. A snapshot is used for `max_ms` after it was taken.
    pub fn allow_snapshot_reads(&mut self, max_ms: u64) {
        self.snapshot_age_ms_max = Some(max_ms);
    }

    /// The state from which the session's loads are answered. None if a load of a changed object is a conflict.
    pub(super) fn readable_snapshot_seq(&self, session: &Session, now: Now) -> Option<Seq> {
        let max_ms = self.snapshot_age_ms_max?;
        let snapshot = session.snapshot?;
        // A pack or a restore has replaced the file with the earlier versions, or the feed has had a gap.
        let is_gone = session.invalid.known_generation() != self.change_log.generation()
            || session.invalid.is_everything_invalid();
        (!is_gone && now.since_ms(snapshot.taken_at) < max_ms).then_some(snapshot.seq)
    }

    /// The oldest state that a session may still read.
    pub fn oldest_readable_seq(&self, now: Now) -> Seq {
        let oldest_load = self.oldest_bulk_load_seq().unwrap_or(self.newest_visible_seq());
        if self.snapshot_age_ms_max.is_none() {
            return oldest_load;
        }
        let snapshots =
            self.sessions.values().filter_map(|session| self.readable_snapshot_seq(session, now));
        snapshots.fold(oldest_load, Seq::min)
    }
}
