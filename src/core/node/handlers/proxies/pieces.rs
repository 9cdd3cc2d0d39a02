//! The long records that are on their way to one proxy. They travel in pieces, one record after the other, and only a
//! few pieces at a time. So changes, answers and short records do not wait behind them.

use std::collections::VecDeque;

use bytes::Bytes;
use packmaster_proto::control::MemoryLimit;
use packmaster_proto::proxy as pb;
use serde::{Deserialize, Serialize};

use crate::types::{Generation, Seq};

const PIECES_IN_FLIGHT_MAX: u64 = 8;
/// At most this many pieces are held in memory, plus one more record. Further records are read again in their turn.
const BUFFERED_PIECES_MAX: usize = 512;
/// Limits of the piece size that a proxy may ask for, in bytes.
const PIECE_BYTES_MIN: usize = 64;
const PIECE_BYTES_MAX: usize = 1 << 20;

/// The first record of a load, as of `as_of_seq`.
#[derive(Serialize, Deserialize)]
pub struct LongRecord {
    pub(super) load: pb::Load,
    pub(super) generation: Generation,
    pub(super) as_of_seq: Seq,
    /// The part of the record that is not sent yet, and the number of bytes already sent.
    pub(super) unsent_data: Bytes,
    pub(super) sent_bytes: u64,
}

pub enum NextRecordPart {
    Piece(pb::Piece),
    /// The rest fits into the answer.
    End(LongRecord),
}

/// Sends long records to one proxy in pieces.
#[derive(Serialize, Deserialize)]
pub struct LongRecordSender {
    /// The size of a piece. None if the proxy takes only whole records.
    piece_bytes: Option<usize>,
    buffered_records: VecDeque<LongRecord>,
    postponed_loads: VecDeque<pb::Load>,
}

impl LongRecordSender {
    pub fn new(follow: &pb::Follow) -> LongRecordSender {
        let piece_bytes = (follow.piece_bytes > 0)
            .then(|| (follow.piece_bytes as usize).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX));
        LongRecordSender {
            piece_bytes,
            buffered_records: VecDeque::new(),
            postponed_loads: VecDeque::new(),
        }
    }

    pub fn pending_load_count(&self) -> usize {
        self.buffered_records.len() + self.postponed_loads.len()
    }

    pub fn needs_splitting(&self, record: &Bytes) -> bool {
        self.piece_bytes.is_some_and(|bytes| record.len() > bytes)
    }

    pub fn enqueue_record(&mut self, long: LongRecord, memory: Option<&MemoryLimit>) {
        let held: usize = self.buffered_records.iter().map(|long| long.unsent_data.len()).sum();
        let has_memory = memory.is_none_or(|limit| held as u64 <= limit.commit_bytes / 4);
        if has_memory && held < BUFFERED_PIECES_MAX * self.piece_bytes.unwrap_or_default() {
            self.buffered_records.push_back(long)
        } else {
            self.postponed_loads.push_back(long.load)
        }
    }

    /// Takes a postponed load to be answered again, once no other record is held.
    pub fn take_postponed_load(&mut self) -> Option<pb::Load> {
        self.postponed_loads.pop_front_if(|_| self.buffered_records.is_empty())
    }

    /// The next part to send, if any. `in_flight_bytes`: bytes of records whose arrival the proxy has not confirmed.
    pub fn next_part(&mut self, in_flight_bytes: u64) -> Option<NextRecordPart> {
        let has_room = |bytes: &usize| in_flight_bytes < PIECES_IN_FLIGHT_MAX * *bytes as u64;
        let bytes = self.piece_bytes.filter(has_room)?;
        let long = self.buffered_records.front_mut()?;
        if long.unsent_data.len() <= bytes {
            return self.buffered_records.pop_front().map(NextRecordPart::End);
        }
        let data = long.unsent_data.split_to(bytes);
        let piece = pb::Piece { id: long.load.id, offset: long.sent_bytes, data };
        long.sent_bytes += bytes as u64;
        Some(NextRecordPart::Piece(piece))
    }
}
