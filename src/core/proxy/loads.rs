//! The loads for which sessions wait, at most one per session. They are kept until a node has answered them.

use std::collections::BTreeMap;

use packmaster_proto::proxy as pb;

use super::cache::LoadAnswer;
use crate::durus::reads::read_ahead::LIMIT_MARKER_OID;
use crate::durus::{OIDS_PER_WORK_SHARE, Sessions, TRANSACTION_BYTES_MOST};
use crate::node::io::{LOADED_WINDOW_BYTES, LOADS_MAX};
use crate::types::{ConnId, Oid, Seq};

/// After so many failed reads, the load fails. That is long enough to try several nodes.
const FAILED_READS_MAX: u32 = 32;

/// The proxy acknowledges after this many pieces of a long record. The node sends only a few unacknowledged pieces.
const PIECES_PER_ACKNOWLEDGEMENT: u32 = 2;

/// A request for object records that no node has answered yet.
#[derive(Default)]
struct PendingLoad {
    conn: ConnId,
    oids: Vec<Oid>,
    as_of: Seq,
    failures: u32,
    /// No session waits for the oids after the first.
    includes_fetch_ahead: bool,
    /// The session can do without all of these objects. The first oid is `LIMIT_MARKER_OID`.
    is_optional: bool,
    /// The bytes of the first record that have arrived in pieces so far.
    partial_first_record: Vec<u8>,
}

/// All loads that are not answered yet, by id.
#[derive(Default)]
pub struct PendingLoads {
    last_load_id: u64,
    unsent: BTreeMap<u64, PendingLoad>,
    sent: BTreeMap<u64, PendingLoad>,
    /// Postponed loads: the node is repairing their first objects, or could not read them.
    postponed: BTreeMap<u64, PendingLoad>,
    received_bytes: u64,
    acknowledged_bytes: u64,
    unacknowledged_pieces: u32,
}

impl PendingLoads {
    pub fn add(&mut self, conn: ConnId, oids: Vec<Oid>, as_of: Seq, includes_fetch_ahead: bool) {
        self.push(PendingLoad { conn, oids, as_of, includes_fetch_ahead, ..Default::default() });
    }

    /// Requests objects that a client only reads ahead. A node sends a long record only if it is the first of a load.
    /// So `LIMIT_MARKER_OID`, an oid without an object, goes first, and no long record is sent.
    pub fn add_read_ahead_load(&mut self, conn: ConnId, mut oids: Vec<Oid>, as_of: Seq) {
        oids.insert(0, LIMIT_MARKER_OID);
        oids.truncate(OIDS_PER_WORK_SHARE);
        self.push(PendingLoad { conn, oids, as_of, is_optional: true, ..PendingLoad::default() });
    }

    fn push(&mut self, wanted: PendingLoad) {
        self.last_load_id += 1;
        self.unsent.insert(self.last_load_id, wanted);
    }

    pub fn take_next_to_send(&mut self, sessions: &Sessions) -> Option<pb::Load> {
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
    pub fn on_record_piece(&mut self, piece: &pb::Piece) -> bool {
        self.received_bytes += piece.data.len() as u64;
        self.unacknowledged_pieces += 1;
        let Some(load) = self.sent.get_mut(&piece.id) else { return true };
        let begun = &mut load.partial_first_record;
        let follows = (piece.offset == 0 || piece.offset == begun.len() as u64)
            && piece.offset < TRANSACTION_BYTES_MOST;
        begun.truncate(piece.offset as usize);
        begun.extend_from_slice(&piece.data);
        follows
    }

    /// Whether all pieces that precede this answer have arrived.
    pub fn has_all_pieces_before(&self, loaded: &pb::Loaded) -> bool {
        let load = self.sent.get(&loaded.id);
        loaded.offset == 0
            || load.is_none_or(|load| load.partial_first_record.len() as u64 == loaded.offset)
    }

    pub fn on_load_reply(&mut self, mut loaded: pb::Loaded) -> Option<(ConnId, LoadAnswer)> {
        self.received_bytes +=
            loaded.objects.iter().map(|object| object.record.len() as u64).sum::<u64>();
        let mut wanted = self.sent.remove(&loaded.id)?;
        let mut begun = std::mem::take(&mut wanted.partial_first_record);
        if loaded.offset > 0
            && let Some(first) = loaded.objects.first_mut()
        {
            begun.extend_from_slice(&first.record);
            first.record = begun.into();
        }
        wanted.failures += u32::from(!loaded.failed.is_empty());
        if loaded.objects.is_empty() && wanted.failures < FAILED_READS_MAX {
            self.postponed.insert(loaded.id, wanted);
            return None;
        }
        let unreadable_object = match (&wanted.oids[..], loaded.objects.len()) {
            ([first, ..], 0) if !wanted.is_optional => Some((*first, loaded.failed)),
            ([_, first, ..], 0 | 1) if wanted.is_optional => {
                Some((*first, "it is not read ahead".into()))
            }
            _ => None,
        };
        let sole_requested_oid =
            if wanted.includes_fetch_ahead { wanted.oids.first().copied() } else { None };
        let objects = wanted.oids.into_iter().zip(loaded.objects).collect();
        let as_of_seq = Seq(loaded.seq);
        let answer = LoadAnswer { as_of_seq, objects, unreadable_object, sole_requested_oid };
        Some((wanted.conn, answer))
    }

    pub fn requeue_postponed(&mut self) {
        self.unsent.append(&mut self.postponed);
    }

    /// Queues all sent loads again, for another node.
    pub fn requeue_sent_loads(&mut self) {
        self.unsent.append(&mut self.sent);
        self.received_bytes = 0;
        self.acknowledged_bytes = 0;
    }

    pub fn oldest_load_id(&self) -> Option<u64> {
        let queues = [&self.unsent, &self.sent, &self.postponed];
        queues.into_iter().filter_map(|loads| loads.keys().next().copied()).min()
    }

    /// Whether the arrived bytes must be reported to the node soon, so that it need not pause.
    pub fn is_acknowledgement_due(&self) -> bool {
        self.received_bytes - self.acknowledged_bytes >= LOADED_WINDOW_BYTES / 4
            || self.unacknowledged_pieces >= PIECES_PER_ACKNOWLEDGEMENT
    }

    pub fn acknowledge_received_bytes(&mut self) -> u64 {
        self.acknowledged_bytes = self.received_bytes;
        self.unacknowledged_pieces = 0;
        self.received_bytes
    }
}
