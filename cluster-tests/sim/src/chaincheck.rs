//! Checks a node's data file from its first byte to its last, without any code of packmaster.
//!
//! `format` verifies every length and every chain. Beyond that, every transaction after a seal must have a chain, each
//! new epoch must begin with an epoch start, and no commit id may occur twice.

use std::collections::HashSet;
use std::path::Path;

use crate::format;
pub use crate::format::{Kind, ValidFile as Checked};

/// Checks a data file.
///
/// # Panics
/// If the file is invalid. The message says what is wrong, and where.
#[track_caller]
pub fn check_file(path: &Path) -> Checked {
    let bytes = std::fs::read(path).unwrap_or_else(|e| panic!("read {}: {e}", path.display()));
    check(&bytes).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

/// Checks the bytes of a complete file.
pub fn check(bytes: &[u8]) -> Result<Checked, String> {
    let whole = format::whole(bytes)?;
    if let Some(at) = whole.unchained {
        return Err(format!("the transaction at {at} has no chain"));
    }
    let links = || whole.earlier.iter().chain(&whole.links);
    let mut commit_ids = HashSet::new();
    for (before, link) in links().zip(links().skip(1)) {
        let seq = link.seq;
        if (link.kind == Kind::EpochStart) != (link.epoch > before.epoch) {
            return Err(format!(
                "seq {seq} is of epoch {}, after epoch {}",
                link.epoch, before.epoch
            ));
        }
        if link.kind == Kind::Commit
            && (link.commit_id == [0; 16] || !commit_ids.insert(link.commit_id))
        {
            return Err(format!("seq {seq} has a commit id that is zero or not new"));
        }
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use sha1::{Digest, Sha1};

    use super::*;
    use crate::format::PREAMBLE;
    use crate::parse::Hash;

    fn meta(kind: u8, epoch: u64, seq: u64, id: u8) -> Vec<u8> {
        let mut bytes = vec![0, 1, kind];
        for number in [epoch, seq, 1000 + seq] {
            bytes.extend(number.to_be_bytes());
        }
        bytes.extend([id; 16]);
        if kind == 1 {
            bytes.extend(1u64.to_be_bytes());
            bytes.extend(seq.to_be_bytes());
            bytes.extend([0; 20]);
        }
        bytes
    }

    fn append(file: &mut Vec<u8>, meta: &[u8], oids: &[u64]) {
        let before: Hash = match meta[2] {
            1 => Sha1::digest(&*file).into(),
            _ => *file.last_chunk().unwrap(),
        };
        let mut data = Vec::new();
        for oid in oids {
            data.extend(20u64.to_be_bytes());
            data.extend(oid.to_be_bytes());
            data.extend(oid.to_be_bytes());
            data.extend([0; 4]);
        }
        let record_len = PREAMBLE.len() + meta.len() + 20;
        data.extend((20 + record_len as u64).to_be_bytes());
        data.extend([0xff; 16]);
        data.extend((record_len as u32).to_be_bytes());
        data.extend(PREAMBLE);
        data.extend(meta);
        let chain = Sha1::new().chain_update(before).chain_update(&data).finalize();
        file.extend((data.len() as u64 + 20).to_be_bytes());
        file.extend(&data);
        file.extend(chain);
    }

    /// An adopted plain file, then the start of epoch 1 and a commit.
    fn sample() -> Vec<u8> {
        let mut file = b"SHELF-1\n".to_vec();
        file.extend(0u64.to_be_bytes());
        for number in [16u64, 1, 0] {
            file.extend(number.to_be_bytes());
        }
        file.extend(0u64.to_be_bytes());
        append(&mut file, &meta(1, 0, 0, 0), &[]);
        append(&mut file, &meta(3, 1, 1, 0), &[]);
        append(&mut file, &meta(2, 1, 2, 7), &[0, 5]);
        file
    }

    #[test]
    fn valid_file_passes() {
        let checked = check(&sample()).unwrap();
        assert_eq!(checked.generation(), 1);
        assert_eq!(checked.commits(), 1);
        assert_eq!(checked.tip().oids, [0, 5]);
        assert_eq!((checked.tip().epoch, checked.tip().seq), (1, 2));
    }

    /// FORMAT.md ends with a complete file in hexadecimal, which a checker written from that document must accept.
    #[test]
    fn example_file_of_format_md_passes() {
        let text = include_str!("../../../src/core/shelf/FORMAT.md");
        let example = text.split("## Example").nth(1).expect("an example");
        let mut bytes = Vec::new();
        for line in example.lines().filter_map(|line| line.strip_prefix("    ")) {
            let mut words = line.split_whitespace();
            let offset = words.next().expect("an offset");
            assert_eq!(usize::from_str_radix(offset, 16), Ok(bytes.len()), "{line}");
            let digits = words.next().expect("bytes");
            let pairs = (0..digits.len()).step_by(2).map(|at| &digits[at..at + 2]);
            bytes.extend(pairs.map(|pair| u8::from_str_radix(pair, 16).expect("hexadecimal")));
        }
        let checked = check(&bytes).unwrap();
        let seen: Vec<_> = checked.links.iter().map(|l| (l.seq, l.epoch, l.oids.len())).collect();
        assert_eq!(seen, [(0, 0, 0), (1, 7, 0), (2, 7, 1)]);
        assert_eq!(checked.generation(), 1);
    }

    #[test]
    fn single_bit_flips_are_refused() {
        let good = sample();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert!(check(&bad).is_err(), "a bit flipped at {at} passed");
        }
    }

    #[test]
    fn invalid_next_transactions_are_refused() {
        let refused = |meta: &[u8], why: &str| {
            let mut file = sample();
            append(&mut file, meta, &[]);
            let error = check(&file).unwrap_err();
            assert!(error.contains(why), "{error}");
        };
        refused(&meta(2, 1, 4, 8), "a gap in the seqs");
        refused(&meta(2, 2, 3, 8), "of epoch 2, after epoch 1");
        refused(&meta(3, 1, 3, 0), "of epoch 1, after epoch 1");
        refused(&meta(2, 1, 3, 7), "not new");
        refused(&meta(2, 1, 3, 0), "zero");
        let mut plain = sample();
        plain.extend(0u64.to_be_bytes());
        assert!(check(&plain).unwrap_err().contains("stock Durus has appended"));
        // The format lets a new seal cover it, but no node writes such a file.
        let mut seal = meta(1, 1, 2, 0);
        seal.truncate(43);
        seal.extend([2u64, 2].map(u64::to_be_bytes).concat());
        seal.extend(check(&sample()).unwrap().tip().chain);
        append(&mut plain, &seal, &[]);
        assert_eq!(format::whole(&plain).unwrap().generation(), 2);
        assert!(check(&plain).unwrap_err().contains("has no chain"));
    }
}
