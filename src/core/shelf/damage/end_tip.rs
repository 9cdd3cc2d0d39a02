//! Finds where a damaged file ended: its last transaction, if that one is complete.
//!
//! The chain of a transaction is the SHA-1 of the previous chain, which is in the 20 bytes before it, and of the
//! transaction itself. So the last transaction can be verified alone, whatever is damaged before it. Its beginning is
//! found from the end of the file: it is the place whose length field reaches exactly to the end.
//!
//! There is no result for a file that ends in a seal, inside a transaction, or in a damaged transaction.

use sha1::{Digest, Sha1};

use crate::shelf::ShelfError;
use crate::shelf::transaction::{CHAIN_RECORD_LEN, parse_chain_record, read_be_u64_at};
use crate::storage::DiskFile;
use crate::types::{Chain, Tip};

const READ_CHUNK_BYTES: u64 = 1 << 20;
/// Objects may contain bytes that look like a fitting length. Each such place costs a hash of the rest of the file, so
/// only this many are tried. A client that stores more of them on purpose can only make the result unknown.
const CANDIDATE_STARTS_MAX: u32 = 64;
const LENGTH_FIELD_BYTES: u64 = 8;

/// The end of the last transaction of `file`, if it ends where the file ends and its chain is correct.
pub(crate) fn end_tip(file: &dyn DiskFile) -> Result<Option<Tip>, ShelfError> {
    let end = file.len()?;
    let record = CHAIN_RECORD_LEN as u64;
    let Some(record_at) = end.checked_sub(record) else { return Ok(None) };
    let mut bytes = vec![0; CHAIN_RECORD_LEN];
    file.read_at(record_at, &mut bytes)?;
    let Ok((meta, chain)) = parse_chain_record(&bytes) else { return Ok(None) };
    let mut tries = 0;
    // Backwards from the last possible place to the first that has a chain before it.
    let mut upto = record_at;
    while upto >= Chain::LEN as u64 + LENGTH_FIELD_BYTES {
        let from = upto.saturating_sub(READ_CHUNK_BYTES).max(Chain::LEN as u64);
        let mut piece = vec![0; (upto - from) as usize];
        file.read_at(from, &mut piece)?;
        for at in (from..=upto - LENGTH_FIELD_BYTES).rev() {
            if read_be_u64_at(&piece, (at - from) as usize) != Some(end - at - LENGTH_FIELD_BYTES) {
                continue;
            }
            if chain_matches_transaction(file, at, end, &chain)? {
                return Ok(Some(Tip { epoch: meta.epoch, seq: meta.seq, offset: end, chain }));
            }
            tries += 1;
            if tries == CANDIDATE_STARTS_MAX {
                return Ok(None);
            }
        }
        if from == Chain::LEN as u64 {
            break;
        }
        // A length field may lie across two pieces.
        upto = from + LENGTH_FIELD_BYTES - 1;
    }
    Ok(None)
}

/// Whether `chain` is that of the transaction from `at` to `end`.
fn chain_matches_transaction(
    file: &dyn DiskFile,
    at: u64,
    end: u64,
    chain: &Chain,
) -> Result<bool, ShelfError> {
    let mut hash = Sha1::new();
    let mut previous = [0; Chain::LEN];
    file.read_at(at - Chain::LEN as u64, &mut previous)?;
    hash.update(previous);
    let mut at = at + LENGTH_FIELD_BYTES;
    let end = end - Chain::LEN as u64;
    while at < end {
        let mut piece = vec![0; (end - at).min(READ_CHUNK_BYTES) as usize];
        file.read_at(at, &mut piece)?;
        hash.update(&piece);
        at += piece.len() as u64;
    }
    Ok(Chain(hash.finalize().into()) == *chain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shelf::Shelf;
    use crate::shelf::testing::{commit, get, put};
    use crate::storage::Disk;
    use crate::storage::mem::MemDisk;

    fn end_of(bytes: &[u8]) -> Option<Tip> {
        let disk = MemDisk::default();
        put(&disk, "it", bytes);
        end_tip(&*disk.open("it").unwrap()).unwrap()
    }

    /// A file of three commits, and its tips.
    fn file(last: &[u8]) -> (Vec<u8>, Vec<Tip>) {
        let disk = MemDisk::default();
        let mut shelf = Shelf::create(&disk, "it").unwrap();
        let mut tips = vec![shelf.tip()];
        for data in [&[1; 100], &[2; 900][..], last] {
            commit(&mut shelf, &[(0, data, &[]), (1, data, &[0])]);
            tips.push(shelf.tip());
        }
        (get(&disk, "it"), tips)
    }

    #[test]
    fn the_end_is_found_in_spite_of_damage_before_the_last_transaction() {
        let (bytes, tips) = file(&[3; 400]);
        let last_at = tips[2].offset as usize - Chain::LEN;
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            let whole = (at < last_at).then_some(tips[3]);
            assert_eq!(
                end_of(&damaged),
                whole,
                "byte {at} of {}, last from {last_at}",
                bytes.len()
            );
        }
    }

    #[test]
    fn a_truncated_file_has_an_earlier_end_or_none() {
        let (bytes, tips) = file(&[3; 400]);
        for len in 0..=bytes.len() {
            let whole = tips[1..].iter().find(|tip| tip.offset == len as u64).copied();
            assert_eq!(end_of(&bytes[..len]), whole, "{len}");
        }
        assert_eq!(end_of(&[&bytes[..], &[0; 9]].concat()), None);
    }

    #[test]
    fn a_long_last_transaction_is_found_among_misleading_lengths() {
        let (bytes, tips) = file(&vec![5; READ_CHUNK_BYTES as usize * 3 / 2]);
        assert_eq!(end_of(&bytes), Some(tips[3]));
        // The data are numbers, each of which could be the length of the rest of the file.
        for (numbers, found) in [(20, true), (5000, false)] {
            let whole = file(&vec![0xab; numbers * 8]).0;
            let end = whole.len() as u64;
            let begins =
                whole.windows(numbers * 8).rposition(|bytes| bytes.iter().all(|it| *it == 0xab));
            let begins = begins.unwrap() as u64;
            let like = |n: u64| (end - (begins + n * 8) - LENGTH_FIELD_BYTES).to_be_bytes();
            let data: Vec<u8> = (0..numbers as u64).flat_map(like).collect();
            let (bytes, tips) = file(&data);
            assert_eq!(bytes.len() as u64, end);
            assert_eq!(end_of(&bytes).is_some(), found, "{numbers}");
            assert!(!found || end_of(&bytes) == Some(tips[3]));
        }
    }
}
