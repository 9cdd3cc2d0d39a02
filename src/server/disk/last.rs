//! Reads the last transaction of a chained file from its final bytes alone. Nothing is verified.

use packmaster_core::replica::{FileOffer, Source, SourceError};
use packmaster_core::shelf::{CHAIN_RECORD_LEN, SEAL_RECORD_LEN, TxMeta, parse_chain_record};
use packmaster_core::types::{Chain, Epoch, Seq};

/// The last transaction of a file. Values are ordered so that the later of two states of a database is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LastTransaction {
    pub epoch: Epoch,
    pub seq: Seq,
    /// Microseconds since 1970-01-01 UTC; 0 for the seal of a first generation.
    pub time_us: u64,
    /// The length of the file in bytes.
    pub len: u64,
    pub chain: Chain,
}

impl LastTransaction {
    /// Reads the transaction that ends at offset `len`; None if no chain record ends there. `read` fills a buffer from
    /// an offset of the file.
    pub fn read<E>(
        len: u64,
        read: impl FnOnce(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Option<LastTransaction>, E> {
        let mut end = [0; SEAL_RECORD_LEN];
        let Some(offset) = len.checked_sub(end.len() as u64) else { return Ok(None) };
        read(offset, &mut end)?;
        Ok([SEAL_RECORD_LEN, CHAIN_RECORD_LEN].into_iter().find_map(|record_len| {
            let (meta, chain) = parse_chain_record(&end[end.len() - record_len..]).ok()?;
            let TxMeta { epoch, seq, time_us, .. } = meta;
            Some(LastTransaction { epoch, seq, time_us, len, chain })
        }))
    }

    /// Like `read`, for a file that `source` offers.
    pub fn read_from_source(
        source: &mut dyn Source,
        file: &FileOffer,
        len: u64,
    ) -> Result<Option<LastTransaction>, SourceError> {
        if len > file.len {
            return Ok(None);
        }
        LastTransaction::read(len, |offset, buf| source.read(file.id, offset, buf, len))
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::Shelf;
    use packmaster_core::shelf::testing::commit;
    use packmaster_core::storage::mem::MemDisk;

    use super::*;

    #[test]
    fn seals_and_commits_are_found_only_at_their_end() {
        let mut shelf = Shelf::create(&MemDisk::new(), "f").unwrap();
        for _ in 0..2 {
            let (file, tip) = (shelf.file(), shelf.tip());
            let last =
                |len| LastTransaction::read(len, |offset, buf| file.read_at(offset, buf)).unwrap();
            let found = last(tip.offset).unwrap();
            assert_eq!((found.seq, found.chain), (tip.seq, tip.chain));
            assert_eq!((last(tip.offset - 1), last(9)), (None, None));
            commit(&mut shelf, &[(0, b"root", &[])]);
        }
    }
}
