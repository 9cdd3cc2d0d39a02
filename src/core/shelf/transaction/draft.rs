//! A *draft* is a commit in the layout of its transaction, with a blank chain record.
//!
//! A long commit travels to the master in that form. The master then fills in the chain record, and appends the very
//! buffer that it has received. So it needs the memory for the commit once, and not twice.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{BuiltTx, CHAIN_RECORD_LEN, ChainSoFar, TxMeta, push_chain_record, read_be_u64_at};
use crate::types::{Chain, Oid};
use crate::work;

/// A draft whose lengths are right. The contents of its records are not checked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TxDraft(Bytes);

impl TxDraft {
    /// The bytes that the draft of a transaction has beside its records: once, and for each record.
    const OVERHEAD: (usize, usize) = (8 + CHAIN_RECORD_LEN, 16);

    /// The length of the draft of records with these lengths.
    pub fn len_for(record_lengths: impl Iterator<Item = usize>) -> usize {
        let (once, each) = TxDraft::OVERHEAD;
        once + record_lengths.map(|len| each + len).sum::<usize>()
    }

    /// The parts of a draft of `len` bytes, in order. No record is copied.
    pub fn parts(
        len: usize,
        records: impl Iterator<Item = (Oid, Bytes)>,
    ) -> impl Iterator<Item = Bytes> {
        let with_head = records.flat_map(|(oid, record)| {
            let head = [8 + record.len() as u64, oid.0].map(u64::to_be_bytes);
            [Bytes::copy_from_slice(head.as_flattened()), record]
        });
        let length = Bytes::copy_from_slice(&(len as u64 - 8).to_be_bytes());
        [length].into_iter().chain(with_head).chain([Bytes::from_static(&[0; CHAIN_RECORD_LEN])])
    }

    /// The draft and its records, which share its memory. None if a length is wrong.
    pub(crate) fn parse(bytes: Bytes) -> Option<(TxDraft, Vec<(Oid, Bytes)>)> {
        let body = bytes.get(..bytes.len().checked_sub(CHAIN_RECORD_LEN)?)?;
        if read_be_u64_at(body, 0)? != bytes.len() as u64 - 8 {
            return None;
        }
        let mut records = Vec::new();
        let mut at = 8;
        while at < body.len() {
            let end = usize::try_from(read_be_u64_at(body, at)?).ok()?.checked_add(at + 8)?;
            records.push((
                Oid(read_be_u64_at(body, at + 8)?),
                bytes.slice_ref(body.get(at + 16..end)?),
            ));
            at = end;
        }
        Some((TxDraft(bytes), records))
    }
}

/// Computes the chain of a draft in steps.
#[derive(Serialize, Deserialize)]
pub struct DraftHasher {
    previous_chain: Chain,
    bytes: Bytes,
    chain_hasher: ChainSoFar,
    hashed_len: usize,
}

impl DraftHasher {
    /// The draft's records must have passed `check_record`.
    pub fn new(prev: &Chain, TxDraft(bytes): TxDraft) -> DraftHasher {
        let chain_hasher = ChainSoFar::new(prev, bytes.len() as u64);
        DraftHasher { previous_chain: *prev, bytes, chain_hasher, hashed_len: 0 }
    }

    /// Returns true when all records are hashed.
    pub fn hash_more(&mut self, bytes_max: usize) -> bool {
        let end = self.bytes.len() - CHAIN_RECORD_LEN;
        self.hashed_len = end.min(self.hashed_len + bytes_max);
        self.chain_hasher.hash_new_bytes(&self.bytes[..self.hashed_len]);
        self.hashed_len == end
    }

    pub fn follows(&self, prev: &Chain) -> bool {
        self.previous_chain == *prev
    }

    /// Fills in the chain record. That copies the draft if one of its records is still in use.
    pub fn finish(mut self, meta: &TxMeta) -> BuiltTx {
        work::count_copied_bytes(if self.bytes.is_unique() { 0 } else { self.bytes.len() });
        let mut bytes = BytesMut::from(self.bytes);
        let mut chain_record = Vec::new();
        push_chain_record(&mut chain_record, meta, CHAIN_RECORD_LEN);
        bytes.truncate(bytes.len() - CHAIN_RECORD_LEN);
        bytes.extend_from_slice(&chain_record);
        self.chain_hasher.hash_new_bytes(&bytes);
        let chain = self.chain_hasher.finish();
        bytes.extend_from_slice(&chain.0);
        BuiltTx { bytes: bytes.freeze(), chain }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::{TransactionKind, build};
    use crate::types::{CommitId, Epoch, Seq};

    fn records_and_draft() -> (Vec<(Oid, Bytes)>, Vec<u8>) {
        let record =
            |oid: u64| (Oid(oid), Bytes::from([&oid.to_be_bytes()[..], b"\0\0\0\x02hi"].concat()));
        let records = vec![record(7), record(0)];
        let len = TxDraft::len_for(records.iter().map(|(_, record)| record.len()));
        let draft = TxDraft::parts(len, records.iter().cloned()).flatten().collect();
        (records, draft)
    }

    #[test]
    fn a_draft_becomes_the_same_transaction_in_its_own_memory() {
        let (records, bytes) = records_and_draft();
        let place = bytes.as_ptr();
        let (draft, parsed) = TxDraft::parse(bytes.into()).unwrap();
        assert_eq!(parsed, records);
        drop(parsed);
        let prev = Chain([3; 20]);
        let mut hasher = DraftHasher::new(&prev, draft);
        while !hasher.hash_more(5) {}
        let kind = TransactionKind::Commit;
        let meta =
            TxMeta { kind, epoch: Epoch(1), seq: Seq(2), time_us: 3, commit_id: CommitId([4; 16]) };
        let built = hasher.finish(&meta);
        assert_eq!(built, build(&prev, &meta, &records));
        assert_eq!(built.bytes.as_ptr(), place);
    }

    #[test]
    fn wrong_lengths_are_refused() {
        let (_, whole) = records_and_draft();
        for cut in 0..whole.len() {
            assert_eq!(TxDraft::parse(whole[..cut].to_vec().into()), None);
        }
        for len in [0, 7, 21, 100, u64::MAX] {
            let mut bytes = whole.clone();
            bytes[8..16].copy_from_slice(&len.to_be_bytes());
            assert_eq!(TxDraft::parse(bytes.into()), None, "{len}");
        }
    }
}
