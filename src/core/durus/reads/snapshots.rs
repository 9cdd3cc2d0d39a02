//! Snapshot reads: a load of a changed object returns its version in the session's *snapshot*, instead of a conflict.
//!
//! The snapshot is the state in which the client was last told of changes, or that after its own last commit. The
//! client's whole cache belongs to that state. The object stays invalid, so the client is told of it at its next sync
//! or commit, and a commit that has used it fails.
//!
//! The versions are in the nodes' files. The proxy reports its oldest snapshot to all nodes, and each keeps the offsets
//! of later versions, up to a limit (`shelf::index::before`). So snapshots outlive a change of the node. If the
//! followed node does not have the state, the load is a conflict as usual, and the snapshot counts as lost.

use serde::{Deserialize, Serialize};

use crate::durus::sessions::Sessions;
use crate::durus::sessions::session::Session;
use crate::types::{ConnId, Now, Seq};

/// The state that a client's cache belongs to.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::durus) struct Snapshot {
    pub seq: Seq,
    pub taken_at: Now,
}

/// How many snapshots have not spared their client a conflict, by cause. This is JSON of `packmaster proxy status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LostSnapshots {
    /// The snapshot was older than `snapshot_reads`.
    pub too_old: u64,
    /// The node has forgotten the snapshot's versions, because too many have followed.
    pub too_many_versions: u64,
    /// A pack or a restore has replaced the file.
    pub pack: u64,
    /// The proxy had to change to a node without the snapshot's versions.
    pub node_change: u64,
    /// The snapshot was taken before the proxy was reloaded.
    pub reload: u64,
}

impl LostSnapshots {
    /// Each count with the name of its cause.
    pub fn by_cause(&self) -> [(&'static str, u64); 5] {
        [
            ("too_old", self.too_old),
            ("too_many_versions", self.too_many_versions),
            ("pack", self.pack),
            ("node_change", self.node_change),
            ("reload", self.reload),
        ]
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct SnapshotLosses {
    counts: LostSnapshots,
    node_changed_at: Now,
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

    /// The oldest snapshot that a session may still read.
    pub fn oldest_snapshot_seq(&self, now: Now) -> Option<Seq> {
        self.snapshot_age_ms_max?;
        self.sessions.values().filter_map(|session| self.readable_snapshot_seq(session, now)).min()
    }

    /// The oldest state that a session may still read.
    pub fn oldest_readable_seq(&self, now: Now) -> Seq {
        let oldest_load = self.oldest_bulk_load_seq().unwrap_or(self.newest_visible_seq());
        self.oldest_snapshot_seq(now).map_or(oldest_load, |snapshot| snapshot.min(oldest_load))
    }

    /// Records that the proxy has changed to a node that cannot read all snapshots.
    pub fn on_node_lacks_snapshots(&mut self, now: Now) {
        self.snapshot_losses.node_changed_at = now;
    }

    /// Called when a load is a conflict. Each snapshot is counted once.
    pub(super) fn count_lost_snapshot(&mut self, conn: ConnId, now: Now) {
        let Some(max_ms) = self.snapshot_age_ms_max else { return };
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if std::mem::replace(&mut session.is_snapshot_loss_counted, true) {
            return;
        }
        let SnapshotLosses { counts, node_changed_at } = &mut self.snapshot_losses;
        *match session.snapshot.map(|snapshot| snapshot.taken_at) {
            None => &mut counts.reload,
            Some(taken_at) if now.since_ms(taken_at) >= max_ms => &mut counts.too_old,
            _ if session.invalid.known_generation() != self.change_log.generation() => {
                &mut counts.pack
            }
            Some(taken_at) if taken_at.mono_us <= node_changed_at.mono_us => {
                &mut counts.node_change
            }
            Some(_) => &mut counts.too_many_versions,
        } += 1;
    }

    pub fn lost_snapshots(&self) -> LostSnapshots {
        self.snapshot_losses.counts
    }
}
