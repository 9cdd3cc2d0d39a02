//! Damages files in the ways of bad disks and careless people, whether or not a process has them open.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

/// Size of the blocks for which nodes keep checksums of their data files, in bytes.
pub const BLOCK: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Damage {
    /// Flips one bit.
    Flip,
    /// Fills a block with zeros.
    Zero,
    /// Punches a hole, which reads as a block of zeros.
    Hole,
    /// Exchanges a block with the one before it.
    Swap,
    /// Truncates the file.
    Cut,
}

impl Damage {
    pub const ALL: [Damage; 5] =
        [Damage::Flip, Damage::Zero, Damage::Hole, Damage::Swap, Damage::Cut];

    /// Applies the damage at `offset`, or to the block that contains it. Returns the offsets of all blocks that have
    /// changed.
    pub fn perform(self, path: &Path, offset: u64) -> Vec<u64> {
        let file = open(path);
        let len = file.metadata().expect("read a file's length").len();
        let block = offset / BLOCK * BLOCK;
        let end = (block + BLOCK).min(len);
        match self {
            Damage::Flip => flip(path, offset),
            Damage::Zero => {
                file.write_all_at(&vec![0; (end - block) as usize], block).expect("write zeros");
            }
            Damage::Hole => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&file, flags, block, end - block).expect("punch a hole");
            }
            Damage::Swap => {
                let before = block.saturating_sub(BLOCK);
                let (mut first, mut second) = (vec![0; BLOCK as usize], vec![0; BLOCK as usize]);
                file.read_exact_at(&mut first, before).expect("read a block");
                file.read_exact_at(&mut second, block).expect("read a whole block");
                file.write_all_at(&second, before).expect("write a block");
                file.write_all_at(&first, block).expect("write a block");
                return vec![before, block];
            }
            Damage::Cut => {
                file.set_len(offset).expect("cut a file");
                return (block..len).step_by(BLOCK as usize).collect();
            }
        }
        vec![block]
    }
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).expect("open a file of a node")
}

/// Flips one bit of the byte at `offset`.
pub fn flip(path: &Path, offset: u64) {
    let file = open(path);
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read a byte");
    file.write_all_at(&[byte[0] ^ (1 << (offset % 8))], offset)
        .expect("write a byte with a flipped bit");
}

/// The offset of a data file's offset map, which follows the transaction that is the base.
pub fn offset_map(path: &Path) -> u64 {
    after(path, 8)
}

/// The offset of the first transaction after the seal. The file may grow while this reads it.
pub fn tail(path: &Path) -> u64 {
    after(path, after(path, offset_map(path)))
}

/// Removes an incomplete transaction from the end of a data file, as the next start of its node would.
///
/// SIGKILL can end a write at the end of a page. Damage in such a piece is cut off with it, and is never repaired. And
/// a damaged file that ends in one does not show how far it went. A test that depends on either calls this first.
pub fn cut_torn_end(path: &Path) {
    let file = open(path);
    let len = file.metadata().expect("read a file's length").len();
    let mut end = tail(path);
    while end + 8 <= len && after(path, end) <= len {
        end = after(path, end);
    }
    file.set_len(end).expect("cut a file");
}

/// The end of the part whose length field is at `at`.
fn after(path: &Path, at: u64) -> u64 {
    let mut len = [0; 8];
    open(path).read_exact_at(&mut len, at).expect("read a length");
    at + 8 + u64::from_be_bytes(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_incomplete_transaction_is_cut_wherever_it_was_torn() {
        let part = |len: u8| [&u64::from(len).to_be_bytes()[..], &vec![len; len.into()]].concat();
        // The base, the offset map, the seal and one transaction.
        let whole = [b"SHELF-1\n".to_vec(), part(5), part(3), part(9), part(20)].concat();
        let (next, file) = (part(30), tempfile::NamedTempFile::new().unwrap());
        for torn in 0..next.len() {
            std::fs::write(&file, [&whole[..], &next[..torn]].concat()).unwrap();
            cut_torn_end(file.path());
            assert_eq!(std::fs::read(&file).unwrap(), whole, "torn after {torn} bytes");
        }
    }
}
