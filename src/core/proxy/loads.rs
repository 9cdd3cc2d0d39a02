//! The loads for which sessions wait, at most one per session. They are kept until a node has answered them.

use std::collections::BTreeMap;

use packmaster_proto::proxy as pb;

use super::cache::LoadAnswer;
use crate::durus::read_ahead::MARKER;
use crate::durus::{OIDS_AT_ONCE, Sessions, TRANSACTION_BYTES_MOST};
use crate::node::io::{LOADED_WINDOW_BYTES, LOADS_MAX};
use crate::types::{ConnId, Oid, Seq};

/// After so many failed reads, the load fails. That is long enough to try several nodes.
const FAILURES_MAX: u32 = 32;

/// The proxy acknowledges after this many pieces of a long record. The node sends only a few unacknowledged pieces.
const PIECES_PER_REPORT: u32 = 2;

/// A request for object records that no node has answered yet.
#[derive(Default)]
struct PendingLoad {
    conn: ConnId,
    oids: Vec<Oid>,
    as_of: Seq,
    failures: u32,
    /// No session waits for the oids after the first.
    is_ahead: bool,
    /// The session can do without all of these objects. The first oid is `MARKER`.
    is_optional: bool,
    /// The bytes of the first record that have arrived in pieces so far.
    begun: Vec<u8>,
}

/// All loads that are not answered yet, by id.
#[derive(Default)]
pub struct PendingLoads {
    last_id: u64,
    unsent: BTreeMap<u64, PendingLoad>,
    sent: BTreeMap<u64, PendingLoad>,
    /// Postponed loads: the node is repairing their first objects, or could not read them.
    put_off: BTreeMap<u64, PendingLoad>,
    arrived_bytes: u64,
    reported_bytes: u64,
    unreported_pieces: u32,
}

impl PendingLoads {
    pub fn add(&mut self, conn: ConnId, oids: Vec<Oid>, as_of: Seq, is_ahead: bool) {
        self.push(PendingLoad { conn, oids, as_of, is_ahead, ..PendingLoad::default() });
    }

    /// Requests objects that a client only reads ahead. A node sends a long record only if it is the first of a load.
    /// So `MARKER`, an oid without an object, goes first, and no long record is sent.
    pub fn add_optional(&mut self, conn: ConnId, mut oids: Vec<Oid>, as_of: Seq) {
        oids.insert(0, MARKER);
        oids.truncate(OIDS_AT_ONCE);
        self.push(PendingLoad { conn, oids, as_of, is_optional: true, ..PendingLoad::default() });
    }

    fn push(&mut self, wanted: PendingLoad) {
        self.last_id += 1;
        self.unsent.insert(self.last_id, wanted);
    }

    pub fn take_due(&mut self, sessions: &Sessions) -> Option<pb::Load> {
        while self.sent.len() < LOADS_MAX {
            let (id, wanted) = self.unsent.pop_first()?;
            if sessions.is_open(wanted.conn) {
                let oids = wanted.oids.iter().map(|oid| oid.0).collect();
                let load = pb::Load { id, seq: wanted.as_of.0, oids };
                self.sent.insert(id, wanted);
                return Some(load);
            }
        }
        None
    }

    /// Stores a piece of a long record. Returns false if the piece neither starts the record nor continues the earlier
    /// pieces, or if its offset is too large. A piece of an unknown load is ignored, and returns true.
    pub fn on_piece(&mut self, piece: &pb::Piece) -> bool {
        self.arrived_bytes += piece.data.len() as u64;
        self.unreported_pieces += 1;
        let Some(PendingLoad { begun, .. }) = self.sent.get_mut(&piece.id) else { return true };
        let follows = (piece.offset == 0 || piece.offset == begun.len() as u64)
            && piece.offset < TRANSACTION_BYTES_MOST;
        begun.truncate(piece.offset as usize);
        begun.extend_from_slice(&piece.data);
        follows
    }

    /// Whether all pieces that precede this answer have arrived.
    pub fn fits(&self, loaded: &pb::Loaded) -> bool {
        let load = self.sent.get(&loaded.id);
        loaded.offset == 0 || load.is_none_or(|load| load.begun.len() as u64 == loaded.offset)
    }

    pub fn on_loaded(&mut self, mut loaded: pb::Loaded) -> Option<(ConnId, LoadAnswer)> {
        self.arrived_bytes +=
            loaded.objects.iter().map(|object| object.record.len() as u64).sum::<u64>();
        let mut wanted = self.sent.remove(&loaded.id)?;
        let mut begun = std::mem::take(&mut wanted.begun);
        if loaded.offset > 0
            && let Some(first) = loaded.objects.first_mut()
        {
            begun.extend_from_slice(&first.record);
            first.record = begun.into();
        }
        wanted.failures += u32::from(!loaded.failed.is_empty());
        if loaded.objects.is_empty() && wanted.failures < FAILURES_MAX {
            self.put_off.insert(loaded.id, wanted);
            return None;
        }
        let failed = match (&wanted.oids[..], loaded.objects.len()) {
            ([first, ..], 0) if !wanted.is_optional => Some((*first, loaded.failed)),
            ([_, first, ..], 0 | 1) if wanted.is_optional => {
                Some((*first, "it is not read ahead".into()))
            }
            _ => None,
        };
        let only = if wanted.is_ahead { wanted.oids.first().copied() } else { None };
        let objects = wanted.oids.into_iter().zip(loaded.objects).collect();
        Some((wanted.conn, LoadAnswer { as_of: Seq(loaded.seq), objects, failed, only }))
    }

    pub fn ask_again(&mut self) {
        self.unsent.append(&mut self.put_off);
    }

    /// Queues all sent loads again, for another node.
    pub fn start_over(&mut self) {
        self.unsent.append(&mut self.sent);
        self.arrived_bytes = 0;
        self.reported_bytes = 0;
    }

    pub fn oldest(&self) -> Option<u64> {
        let queues = [&self.unsent, &self.sent, &self.put_off];
        queues.into_iter().filter_map(|loads| loads.keys().next().copied()).min()
    }

    /// Whether the arrived bytes must be reported to the node soon, so that it need not pause.
    pub fn must_report(&self) -> bool {
        self.arrived_bytes - self.reported_bytes >= LOADED_WINDOW_BYTES / 4
            || self.unreported_pieces >= PIECES_PER_REPORT
    }

    pub fn report(&mut self) -> u64 {
        self.reported_bytes = self.arrived_bytes;
        self.unreported_pieces = 0;
        self.arrived_bytes
    }
}
