use std::assert_matches;

use super::*;
use crate::shelf::adopt;
use crate::shelf::testing::{commit, get, plain_file, put};
use crate::storage::mem::MemDisk;

const NAME: &str = "site.durus";

/// A file with a base of three blocks and some transactions. Also returns the end of the seal.
fn file(text: &str) -> (MemDisk, Vec<u8>, u64) {
    let disk = MemDisk::new();
    let data: Vec<Vec<u8>> = (0..3).map(|nth| text.repeat(3000 + nth).into_bytes()).collect();
    let all = [(0, &data[0][..], &[][..]), (1, &data[1][..], &[]), (2, &data[2][..], &[])];
    put(&disk, NAME, &plain_file(&all, &[]));
    adopt(&disk, NAME).unwrap();
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    let base = shelf.base_end();
    for nth in 0..4 {
        commit(&mut shelf, &[(nth, text.as_bytes(), &[])]);
    }
    drop(shelf);
    let bytes = get(&disk, NAME);
    (disk, bytes, base)
}

fn copy_of(bytes: &[u8]) -> Arc<dyn DiskFile> {
    let disk = MemDisk::new();
    put(&disk, "copy", bytes);
    disk.open("copy").unwrap()
}

#[test]
fn a_single_flipped_bit_of_a_transaction_is_repaired() {
    let (disk, right, base) = file("x");
    let second = {
        let shelf = Shelf::open(&disk, NAME).unwrap().shelf;
        shelf.end_of(crate::types::Seq(1)).unwrap() as usize
            ..shelf.end_of(crate::types::Seq(2)).unwrap() as usize
    };
    assert!(second.start > base as usize);
    for at in second {
        let mut bad = right.clone();
        bad[at] ^= 1 << (at % 8);
        put(&disk, NAME, &bad);
        let repaired = repair(&disk, NAME, None).unwrap_or_else(|error| panic!("{at}: {error}"));
        assert!(get(&disk, NAME) == right, "{at}: {repaired:?}");
        let kept = get(&disk, &repaired.kept[0]);
        let block = at / 4096 * 4096;
        let was = &bad[block..bad.len().min(block + 4096)];
        assert!(kept.ends_with(was), "the old bytes are saved");
        disk.remove(&repaired.kept[0]).unwrap();
    }
}

#[test]
fn any_damage_is_repaired_from_a_copy_with_other_damage() {
    let (disk, right, base) = file("abc");
    let flipped = |places: &[usize]| {
        let mut bytes = right.clone();
        places.iter().for_each(|at| bytes[*at] ^= 255);
        bytes
    };
    let end = right.len();
    for (ours, theirs) in [
        (vec![3], vec![]),
        (vec![12], vec![]),
        (vec![100, 5000], vec![]),
        (vec![100], vec![5000]),
        (vec![100, end - 9], vec![9000, end - 300]),
        (vec![base as usize - 5], vec![]),
        (vec![base as usize + 9, end - 50], vec![]),
    ] {
        put(&disk, NAME, &flipped(&ours));
        let repaired = repair(&disk, NAME, Some(&copy_of(&flipped(&theirs))));
        let repaired = repaired.unwrap_or_else(|error| panic!("{ours:?}: {error}"));
        assert!(get(&disk, NAME) == right, "{ours:?} {theirs:?}: {repaired:?}");
    }
}

#[test]
fn the_zeros_that_appends_leave_after_a_truncation_are_filled_only_from_this_database() {
    let (disk, right, base) = file("abc");
    let (_, other, _) = file("xyz");
    let shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    let former_end = shelf.end_of(crate::types::Seq(2)).unwrap() as usize;
    drop(shelf);
    for from in [0, 10, 5000].into_iter().chain(base as usize - 200..base as usize - 20) {
        let mut bad = right.clone();
        bad[from..former_end].fill(0);
        put(&disk, NAME, &bad);
        assert!(repair(&disk, NAME, Some(&copy_of(&other))).is_err(), "{from}");
        assert!(get(&disk, NAME) == bad, "{from}");
        let repaired = repair(&disk, NAME, Some(&copy_of(&right[..former_end]))).unwrap();
        assert_eq!(repaired.kept.len(), 2, "one file for the base, and one for the transactions");
        assert!(get(&disk, NAME) == right, "{from}");
    }
}

#[test]
fn no_bytes_are_copied_from_another_database() {
    let (disk, right, _) = file("abc");
    let (_, other, _) = file("xyz");
    let mut bad = right.clone();
    bad[5000] ^= 1;
    put(&disk, NAME, &bad);
    for copy in [None, Some(copy_of(&other))] {
        let refused = repair(&disk, NAME, copy.as_ref());
        assert_matches!(refused, Err(ShelfError::Corrupt { .. }));
        assert!(get(&disk, NAME) == bad);
    }
}

#[test]
fn a_truncated_base_is_completed_from_a_copy() {
    let (disk, right, base) = file("abc");
    for len in [20, 5000, 8192, base as usize - 1] {
        put(&disk, NAME, &right[..len]);
        repair(&disk, NAME, Some(&copy_of(&right))).unwrap();
        assert!(get(&disk, NAME) == right[..base as usize], "{len}");
    }
}

#[test]
fn a_torn_end_is_completed_from_a_copy_or_cut_off() {
    let (disk, right, _) = file("abc");
    let torn = &right[..right.len() - 7];
    put(&disk, NAME, torn);
    repair(&disk, NAME, Some(&copy_of(&right))).unwrap();
    assert!(get(&disk, NAME) == right);
    put(&disk, NAME, torn);
    let repaired = repair(&disk, NAME, None).unwrap();
    let TornTail { offset, len } = repaired.cut.unwrap();
    assert_eq!(offset + len, torn.len() as u64);
    assert!(get(&disk, NAME) == right[..offset as usize]);
    assert!(get(&disk, &repaired.kept[0]) == torn[offset as usize..]);
    assert_eq!(repair(&disk, NAME, None).unwrap(), Repaired::default());
}
