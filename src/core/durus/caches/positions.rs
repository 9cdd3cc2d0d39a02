//! Lets a client find out which of its objects are gone, also after it has lost its connection.
//!
//! A client that loads the *position marker* gets the status `T`. From then on, the byte `P` and its `ClientPosition`
//! precede the answers to `S` and `C` and the status of a stored commit, whenever that position has changed.
//!
//! Any later connection can ask about a position, by a bulk load of the *removal marker* and the position's four
//! numbers. The only answer is a record: the byte 1 and the oids that packs have removed since, in the portable format
//! of Roaring, or the byte 0 if any oid may name another object. A proxy passes the question on like any load, so the
//! status is `K` if its node does not know the marker.

use bytes::{BufMut, Bytes, BytesMut};
use packmaster_proto::control::TransactionEnd;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::sessions::Sessions;
use crate::durus::sessions::node::SessionAction;
use crate::durus::sessions::session::Session;
use crate::shelf::TxMeta;
use crate::types::{ConnId, Epoch, Generation, Oid, Seq};

pub(in crate::durus) const POSITION_MARKER_OID: Oid = Oid(0x7fff_fffb << 32);
pub(crate) const REMOVAL_MARKER_OID: Oid = Oid(0x7fff_fffa << 32);
const MARKER_ACCEPTED_STATUS: u8 = b'T';
/// No answer begins with this byte: as a count, it would announce more than a billion oids.
const POSITION_BYTE: u8 = b'P';

/// Identifies a transaction in all generations, also among histories that have used its epoch and seq again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxStamp {
    pub epoch: Epoch,
    pub seq: Seq,
    pub time_us: u64,
}

impl From<&TxMeta> for TxStamp {
    fn from(meta: &TxMeta) -> TxStamp {
        TxStamp { epoch: meta.epoch, seq: meta.seq, time_us: meta.time_us }
    }
}

impl From<&TransactionEnd> for TxStamp {
    fn from(end: &TransactionEnd) -> TxStamp {
        TxStamp { epoch: Epoch(end.epoch), seq: Seq(end.seq), time_us: end.time_us }
    }
}

/// A client knows the packs up to `generation`, and no transaction after `newest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientPosition {
    pub generation: Generation,
    /// All zeros if a proxy has not been told of one.
    pub newest: TxStamp,
}

impl ClientPosition {
    /// The position that a load of these oids asks about. None for an ordinary load.
    pub fn asked_about(oids: &[Oid]) -> Option<ClientPosition> {
        let &[REMOVAL_MARKER_OID, generation, epoch, seq, time] = oids else { return None };
        let newest = TxStamp { epoch: Epoch(epoch.0), seq: Seq(seq.0), time_us: time.0 };
        Some(ClientPosition { generation: Generation(generation.0), newest })
    }
}

/// The record that answers a question about a position. `removed` is None if the node cannot tell.
pub(crate) fn removal_record(removed: Option<RoaringTreemap>) -> Bytes {
    let mut record = vec![u8::from(removed.is_some())];
    if let Some(removed) = removed {
        removed.serialize_into(&mut record).expect("writing to memory");
    }
    record.into()
}

#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct PositionNotices {
    pub are_wanted: bool,
    last_sent: Option<ClientPosition>,
}

impl Session {
    /// Sends an answer that brings the client to `newest`, after the notice if one is due.
    pub fn send_with_position(
        &mut self,
        conn: ConnId,
        answer: Bytes,
        newest: TxStamp,
        out: &mut Vec<SessionAction>,
    ) {
        let generation = self.invalid.known_generation();
        let position = Some(ClientPosition { generation, newest });
        if !self.position_notices.are_wanted || self.position_notices.last_sent == position {
            return self.send(conn, answer, out);
        }
        self.position_notices.last_sent = position;
        let numbers = [generation.0, newest.epoch.0, newest.seq.0, newest.time_us];
        let mut bytes = BytesMut::with_capacity(1 + size_of_val(&numbers) + answer.len());
        bytes.put_u8(POSITION_BYTE);
        numbers.into_iter().for_each(|number| bytes.put_u64(number));
        bytes.put_slice(&answer);
        self.send(conn, bytes.freeze(), out);
    }
}

impl Sessions {
    /// Names the newest visible transaction. To be called before any session continues.
    pub fn set_newest_transaction(&mut self, newest: TxStamp) {
        self.newest_transaction = newest;
    }

    pub(in crate::durus) fn answer_position_marker(
        &mut self,
        conn: ConnId,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.position_notices.are_wanted = true;
        session.send(conn, Bytes::from_static(&[MARKER_ACCEPTED_STATUS]), out);
    }
}
