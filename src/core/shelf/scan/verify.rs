//! Verifies the hash chain of a file while the file is in use, as a scrub does.

use serde::{Deserialize, Serialize};

use super::{Scan, ScanItem, ScanStepResult};
use crate::shelf::ShelfError;
use crate::storage::Disk;
use crate::types::{Generation, Tip};

/// Verifies a file from its beginning up to a transaction that it contained when the verification started. Later
/// transactions may be appended in the meantime.
pub struct FileChainVerifier {
    file_name: String,
    target_tip: Tip,
    scan: Option<Scan>,
}

/// The result of a successful verification.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VerifySummary {
    pub generation: Generation,
    pub verified_tip: Tip,
}

impl FileChainVerifier {
    /// `target_tip` is a transaction of the file that is on the disk and will never be cut off.
    pub fn new(file_name: String, target_tip: Tip) -> FileChainVerifier {
        FileChainVerifier { file_name, target_tip, scan: None }
    }

    /// Bytes read so far.
    pub fn moved(&self) -> u64 {
        self.scan.as_ref().map_or(0, |scan| scan.position().0)
    }

    /// The part of the file that has been read, in thousandths.
    pub fn permille(&self) -> u32 {
        (self.moved() as f64 / self.target_tip.offset.max(1) as f64 * 1000.0) as u32
    }

    /// Reads about `budget` bytes more. Must not be called again after `Some` or an error. `ShelfError::Corrupt` if the
    /// file has changed since `target_tip` was appended.
    pub fn step(
        &mut self,
        disk: &dyn Disk,
        budget: u64,
    ) -> Result<Option<VerifySummary>, ShelfError> {
        let scan = match &mut self.scan {
            Some(scan) => scan,
            None => {
                self.scan.insert(Scan::up_to(disk.open(&self.file_name)?, self.target_tip.offset))
            }
        };
        if let ScanStepResult::More = scan.step(budget, &mut |_: ScanItem<'_>| {})? {
            return Ok(None);
        }
        match scan.sealed() {
            Some((seal, verified_tip)) if verified_tip == self.target_tip => {
                Ok(Some(VerifySummary { generation: seal.generation, verified_tip }))
            }
            _ => Err(scan.corrupt("the transaction that was there has changed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::shelf::Shelf;
    use crate::shelf::testing::{commit, get, put};
    use crate::storage::mem::MemDisk;

    fn run(disk: &MemDisk, until: Tip) -> Result<VerifySummary, ShelfError> {
        let mut verify = FileChainVerifier::new("f".into(), until);
        loop {
            if let Some(verified) = verify.step(disk, 100)? {
                assert_eq!(verify.permille(), 1000);
                return Ok(verified);
            }
        }
    }

    /// A file of three commits, and the end of the second.
    fn file() -> (MemDisk, Shelf, Tip) {
        let disk = MemDisk::default();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        commit(&mut shelf, &[(0, b"root", &[1]), (1, b"one", &[])]);
        commit(&mut shelf, &[(1, b"another one", &[])]);
        let until = shelf.tip();
        commit(&mut shelf, &[(0, b"later", &[])]);
        (disk, shelf, until)
    }

    #[test]
    fn a_file_is_verified_up_to_a_transaction_while_others_are_appended() {
        let (disk, mut shelf, until) = file();
        let proved = VerifySummary { generation: Generation(1), verified_tip: until };
        assert_eq!(run(&disk, until).unwrap(), proved);
        commit(&mut shelf, &[(0, b"later still", &[])]);
        let mut torn = get(&disk, "f");
        torn.truncate(torn.len() - 3);
        put(&disk, "f", &torn);
        assert_eq!(run(&disk, until).unwrap(), proved);
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let (disk, _, until) = file();
        let good = get(&disk, "f");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            put(&disk, "f", &bad);
            let found = run(&disk, until);
            assert_eq!(found.is_err(), (at as u64) < until.offset, "byte {at}: {found:?}");
        }
    }

    #[test]
    fn a_file_with_another_or_a_shorter_history_is_refused() {
        let (disk, shelf, until) = file();
        let other = Tip { chain: shelf.tip().chain, ..until };
        assert_matches!(run(&disk, other), Err(ShelfError::Corrupt { .. }));
        let mut cut = get(&disk, "f");
        cut.truncate(until.offset as usize - 1);
        put(&disk, "f", &cut);
        assert!(run(&disk, until).is_err());
    }
}
