//! Collects a long transaction that arrives in pieces.
//!
//! A transaction that takes longer to send than an election lasts must not start again with every epoch. So a node
//! keeps in memory what it has of the one transaction that follows its own tip. It is identified by the file
//! (generation and base hash), the tip before it, and its own end with its chain, but not by an epoch or a sender. So
//! any node can send the rest in any epoch. Incomplete data proves nothing and is never acknowledged. The complete
//! transaction is verified by its chain, like any other, and then taken or dropped.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::shelf::ChainSoFar;
use crate::types::{Chain, Generation, Tip};
use crate::work;

/// A node takes no commit of more than 1 GiB (`durus::TRANSACTION_BYTES_MOST`), and in a file a transaction is only a
/// little longer. So a longer one cannot exist.
const TRANSACTION_BYTES_MAX: u64 = 2 << 30;
/// The allocator copies a shorter buffer when it grows, and so needs its memory twice.
pub const RESERVED_BYTES_MAX: u64 = 64 << 20;

/// How transfers are divided and paced. The simulator uses smaller numbers than production.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TransferSettings {
    /// Bytes that may be on their way to one slave without an acknowledgement: at the start, at least and at most.
    /// `window` adapts the number to the connection.
    pub window_start: u64,
    /// The window never shrinks below this many bytes.
    pub window_min: u64,
    /// The window never grows beyond this many bytes.
    pub window_max: u64,
    /// Bytes in a piece of a long transaction. A transaction that is longer than `piece_max` or the window is sent in
    /// pieces.
    pub piece_min: u64,
    /// Bytes in a piece, at most.
    pub piece_max: u64,
    /// Bytes per second. A slower connection counts as broken.
    pub rate_min: u64,
}

impl Default for TransferSettings {
    fn default() -> TransferSettings {
        TransferSettings {
            window_start: 256 << 10,
            window_min: 64 << 10,
            window_max: 16 << 20,
            piece_min: 16 << 10,
            piece_max: 1 << 20,
            rate_min: 64 << 10,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TransactionKey {
    pub generation: Generation,
    pub base_hash: Chain,
    pub prev: Tip,
    pub end: Tip,
}

impl TransactionKey {
    /// Length of the transaction in bytes; None if no such transaction can exist.
    pub fn total_bytes(&self) -> Option<u64> {
        let follows = self.prev.seq.0.checked_add(1) == Some(self.end.seq.0);
        let len = self.end.offset.checked_sub(self.prev.offset)?;
        (follows && len > 0 && len <= TRANSACTION_BYTES_MAX).then_some(len)
    }

    fn starts_at_tip(&self, generation: Generation, base_hash: Chain, tip: &Tip) -> bool {
        (self.generation, self.base_hash, self.prev) == (generation, base_hash, *tip)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PieceError {
    #[error("there is no transaction from {prev} to {end}")]
    NoTransaction { prev: Tip, end: Tip },
    #[error(
        "a piece of {piece_len} bytes at {offset} does not fit into a transaction of {transaction_len} bytes"
    )]
    TooLong { piece_len: usize, offset: u64, transaction_len: u64 },
}

/// The part of one long transaction that has arrived so far.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TransactionAssembler {
    held: Option<PartialTransaction>,
}

/// The first bytes of a transaction that arrives in pieces.
#[derive(Serialize, Deserialize)]
struct PartialTransaction {
    key: TransactionKey,
    #[serde(serialize_with = "crate::replay_log::serialize_as_byte_string")]
    bytes: Vec<u8>,
    /// Computed as the pieces arrive, since hashing everything at the end would take too long for one step.
    running_chain: ChainSoFar,
}

impl PartialTransaction {
    /// Holds the first `bytes` of a transaction whose total length is `len`.
    fn new(key: &TransactionKey, len: u64, bytes: Vec<u8>) -> PartialTransaction {
        PartialTransaction {
            key: *key,
            bytes,
            running_chain: ChainSoFar::new(&key.prev.chain, len),
        }
    }
}

impl TransactionAssembler {
    /// For the transaction that follows this tip: its end, and how many of its bytes are here.
    pub fn progress_after_tip(
        &self,
        generation: Generation,
        base_hash: Chain,
        tip: &Tip,
    ) -> Option<(Tip, u64)> {
        let PartialTransaction { key, bytes, .. } = self.held.as_ref()?;
        key.starts_at_tip(generation, base_hash, tip).then_some((key.end, bytes.len() as u64))
    }

    pub fn received_byte_count(&self, key: &TransactionKey) -> u64 {
        let held = self.held.as_ref().filter(|held| held.key == *key);
        held.map_or(0, |held| held.bytes.len() as u64)
    }

    pub fn holds_no_other_than(&self, key: &TransactionKey) -> bool {
        self.held.as_ref().is_none_or(|held| held.key == *key)
    }

    /// Takes a piece that begins `offset` bytes into the transaction. Drops the data of any other transaction. A piece
    /// after a gap is ignored.
    pub fn add_piece(
        &mut self,
        key: &TransactionKey,
        offset: u64,
        data: &[u8],
    ) -> Result<(), PieceError> {
        let len =
            key.total_bytes().ok_or(PieceError::NoTransaction { prev: key.prev, end: key.end })?;
        let end = offset.checked_add(data.len() as u64).filter(|end| *end <= len);
        let end =
            end.ok_or(PieceError::TooLong { piece_len: data.len(), offset, transaction_len: len })?;
        if self.received_byte_count(key) == 0 {
            if offset > 0 || data.is_empty() {
                return Ok(());
            }
            let bytes = Vec::with_capacity(len.min(RESERVED_BYTES_MAX) as usize);
            self.held = Some(PartialTransaction::new(key, len, bytes));
        }
        let PartialTransaction { bytes, running_chain, .. } =
            self.held.as_mut().expect("of this key");
        let here = bytes.len() as u64;
        if offset <= here && end > here {
            work::count_copied_bytes((end - here) as usize);
            bytes.extend_from_slice(&data[(here - offset) as usize..]);
            running_chain.hash_new_bytes(bytes);
        }
        Ok(())
    }

    /// If the transaction is complete, removes it and returns it with the chain that its bytes give after the previous
    /// transaction. The caller must still compare that with the expected chain.
    pub fn take_if_complete(&mut self, key: &TransactionKey) -> Option<(Bytes, Chain)> {
        if key.total_bytes() != Some(self.received_byte_count(key)) {
            return None;
        }
        let PartialTransaction { bytes, running_chain: mut chain, .. } = self.held.take()?;
        chain.hash_new_bytes(&bytes);
        Some((bytes.into(), chain.finish()))
    }

    pub fn take_received_bytes(&mut self, key: &TransactionKey) -> Vec<u8> {
        self.held.take_if(|held| held.key == *key).map_or(Vec::new(), |held| held.bytes)
    }

    /// Puts removed data back, possibly with more at its end.
    pub fn restore_received_bytes(&mut self, key: &TransactionKey, bytes: Vec<u8>) {
        let len = key.total_bytes().filter(|len| !bytes.is_empty() && bytes.len() as u64 <= *len);
        if let Some(len) = len {
            self.held = Some(PartialTransaction::new(key, len, bytes));
        }
    }

    /// Drops the held data unless its transaction follows `tip`, the present end of the file.
    pub fn discard_unless_after(&mut self, generation: Generation, base_hash: Chain, tip: &Tip) {
        self.held.take_if(|held| !held.key.starts_at_tip(generation, base_hash, tip));
    }
}

/// Counts transferred bytes by the greatest position reached. Data that is transferred twice counts once.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct TransferredBytesCounter {
    highest_position: Option<u64>,
    byte_count: u64,
}

impl TransferredBytesCounter {
    pub fn record_position(&mut self, place: u64) {
        let best = self.highest_position.unwrap_or(place);
        self.byte_count += place.saturating_sub(best);
        self.highest_position = Some(best.max(place));
    }

    /// The transfer starts again from an earlier position. Data that is transferred again counts again.
    pub fn reset_position(&mut self) {
        self.highest_position = None;
    }

    pub fn total_bytes(&self) -> u64 {
        self.byte_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Seq};

    fn tip(seq: u64, offset: u64, fill: u8) -> Tip {
        Tip { epoch: Epoch(1), seq: Seq(seq), offset, chain: Chain([fill; 20]) }
    }

    fn key(fill: u8) -> TransactionKey {
        let (prev, end) = (tip(5, 100, 5), tip(6, 110, fill));
        TransactionKey { generation: Generation(1), base_hash: Chain([1; 20]), prev, end }
    }

    fn after(incoming: &TransactionAssembler) -> Option<u64> {
        let key = key(6);
        incoming
            .progress_after_tip(key.generation, key.base_hash, &key.prev)
            .map(|(_, bytes)| bytes)
    }

    #[test]
    fn repeated_pieces_and_pieces_of_several_senders_fit_together() {
        let mut incoming = TransactionAssembler::default();
        incoming.add_piece(&key(6), 4, b"efgh").unwrap();
        assert_eq!(after(&incoming), None, "a gap");
        incoming.add_piece(&key(6), 0, b"abcd").unwrap();
        incoming.add_piece(&key(6), 0, b"abcd").unwrap();
        incoming.add_piece(&key(6), 2, b"cdef").unwrap();
        incoming.add_piece(&key(6), 8, b"ij").unwrap();
        assert_eq!(after(&incoming), Some(6), "a gap again");
        assert!(incoming.take_if_complete(&key(6)).is_none());
        incoming.add_piece(&key(6), 6, b"ghij").unwrap();
        let (whole, _) = incoming.take_if_complete(&key(6)).unwrap();
        assert_eq!(whole[..], b"abcdefghij"[..]);
        assert_eq!(after(&incoming), None);
    }

    #[test]
    fn another_transaction_at_the_same_position_starts_again() {
        let mut incoming = TransactionAssembler::default();
        incoming.add_piece(&key(6), 0, b"abcd").unwrap();
        assert!(!incoming.holds_no_other_than(&key(7)));
        incoming.add_piece(&key(7), 4, b"xxxx").unwrap();
        assert_eq!(
            (incoming.received_byte_count(&key(6)), incoming.received_byte_count(&key(7))),
            (4, 0),
            "nothing to put there"
        );
        incoming.add_piece(&key(7), 0, b"xx").unwrap();
        assert_eq!(
            (incoming.received_byte_count(&key(6)), incoming.received_byte_count(&key(7))),
            (0, 2)
        );
    }

    #[test]
    fn data_that_does_not_follow_the_file_is_dropped() {
        let (mut incoming, key) = (TransactionAssembler::default(), key(6));
        incoming.add_piece(&key, 0, b"abcd").unwrap();
        incoming.discard_unless_after(key.generation, key.base_hash, &key.prev);
        assert_eq!(incoming.received_byte_count(&key), 4);
        incoming.discard_unless_after(key.generation, key.base_hash, &key.end);
        assert_eq!(incoming.received_byte_count(&key), 0);
    }

    #[test]
    fn impossible_pieces_are_refused() {
        let mut incoming = TransactionAssembler::default();
        let not_next = TransactionKey { end: tip(7, 110, 6), ..key(6) };
        let backwards = TransactionKey { end: tip(6, 90, 6), ..key(6) };
        let endless = TransactionKey { end: tip(6, u64::MAX, 6), ..key(6) };
        let last = TransactionKey { prev: tip(u64::MAX, 100, 5), ..key(6) };
        for key in [not_next, backwards, endless, last] {
            assert!(incoming.add_piece(&key, 0, b"a").is_err(), "{key:?}");
        }
        assert!(incoming.add_piece(&key(6), 8, b"abc").is_err(), "beyond its end");
        assert!(incoming.add_piece(&key(6), u64::MAX, b"abc").is_err());
        assert!(incoming.held.is_none());
    }

    #[test]
    fn data_that_is_transferred_twice_counts_once() {
        let mut moved = TransferredBytesCounter::default();
        moved.record_position(100);
        moved.record_position(130);
        moved.record_position(100);
        moved.record_position(135);
        assert_eq!(moved.total_bytes(), 35);
        moved.reset_position();
        moved.record_position(50);
        moved.record_position(60);
        assert_eq!(moved.total_bytes(), 45);
    }
}
