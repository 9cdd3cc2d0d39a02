//! A node tells an unfinished write from damage, wherever the transaction lies in the sectors of the disk.

use std::ops::Range;
use std::sync::Arc;

use super::open_current_file;
use crate::shelf::Shelf;
use crate::shelf::testing::{commit, get, put};
use crate::storage::loss::LossBound;
use crate::storage::mem::MemDisk;
use crate::storage::task::{CURRENT, FIRST};
use crate::storage::{Disk, loss, synced};
use crate::types::{Epoch, Generation, Now};

const SECTOR: usize = 512;

/// A file, and the place in it of the first transaction that is not recorded as synced.
struct Unrecorded {
    bytes: Vec<u8>,
    tx: Range<usize>,
}

impl Unrecorded {
    /// The transaction follows one with an object of `before` bytes, and has this `object`.
    fn new(before: usize, object: &[u8], is_last: bool) -> Unrecorded {
        let disk = MemDisk::default();
        let mut shelf = Shelf::create(&disk, FIRST).unwrap();
        commit(&mut shelf, &[(0, &vec![7; before], &[])]);
        let start = shelf.tip().offset as usize;
        commit(&mut shelf, &[(1, object, &[])]);
        let tx = start..shelf.tip().offset as usize;
        if !is_last {
            commit(&mut shelf, &[(2, b"later", &[])]);
        }
        Unrecorded { bytes: get(&disk, FIRST), tx }
    }

    /// Exactly `count` bytes of the transaction are in its first sector.
    fn beginning_with(count: usize, object: &[u8], is_last: bool) -> Unrecorded {
        let start = Unrecorded::new(0, object, is_last).tx.start;
        Unrecorded::new((start + count).next_multiple_of(SECTOR) - start - count, object, is_last)
    }

    /// Only the last byte of the transaction is in its last sector, and `is_wanted` accepts that byte.
    fn ending_with(is_wanted: impl Fn(u8) -> bool, is_last: bool) -> Unrecorded {
        let end = Unrecorded::new(0, &[1; 4], is_last).tx.end;
        let before = (end - 1).next_multiple_of(SECTOR) + 1 - end;
        let mut files = (1_u32..).map(|n| Unrecorded::new(before, &n.to_be_bytes(), is_last));
        files.find(|file| is_wanted(file.bytes[file.tx.end - 1])).unwrap()
    }

    /// Whether a single node that starts with the changed file records a loss, instead of cutting off a torn end.
    fn is_damage(&self, change: impl FnOnce(&mut [u8])) -> bool {
        self.loss_at_start(false, change).is_some()
    }

    /// The loss that a node records when it starts with the changed file. With `others`, it is a member of a cluster.
    fn loss_at_start(&self, others: bool, change: impl FnOnce(&mut [u8])) -> Option<LossBound> {
        let mut bytes = self.bytes.clone();
        change(&mut bytes);
        let memory = Arc::new(MemDisk::default());
        put(&memory, FIRST, &bytes);
        let disk: Arc<dyn Disk> = memory;
        disk.set_link(CURRENT, FIRST).unwrap();
        synced::write(&*disk, Generation(1), self.tx.start as u64).unwrap();
        let log = slog::Logger::root(slog::Discard, slog::o!());
        let now = Now { mono_us: 1, wall_us: 1 };
        let hashing = Box::new(sha1::Sha1::default());
        open_current_file(&disk, Epoch(1), &log, now, others, true, hashing).unwrap();
        loss::read(&*disk, Epoch(1)).unwrap()
    }

    /// The damaged bytes of the transaction, counted from its start, that the node takes for an unfinished write.
    fn damage_taken_as_torn(&self) -> Vec<usize> {
        let is_cut = |at: &usize| !self.is_damage(|bytes| bytes[self.tx.start + at] ^= 0x55);
        (0..self.tx.len()).filter(is_cut).collect()
    }
}

#[test]
fn the_zeros_at_the_start_of_a_length_do_not_make_damage_a_torn_end() {
    for (object, is_last) in [(&[7; 20][..], true), (&[7; 20], false), (&[7; 200], false)] {
        for count in 1..=9 {
            let cut = Unrecorded::beginning_with(count, object, is_last).damage_taken_as_torn();
            assert_eq!(cut, [0; 0], "{count} bytes in the first sector, object {}", object.len());
        }
    }
}

#[test]
fn a_zero_at_the_end_of_a_chain_does_not_make_damage_a_torn_end() {
    for is_last in [true, false] {
        let file = Unrecorded::ending_with(|byte| byte == 0, is_last);
        assert_eq!(file.damage_taken_as_torn(), [0; 0], "is last: {is_last}");
    }
}

#[test]
fn every_unwritten_sector_is_a_torn_end() {
    let mut files = Vec::new();
    for is_last in [true, false] {
        files.push(Unrecorded::ending_with(|byte| byte != 0, is_last));
        for (size, count) in [20, 700].into_iter().flat_map(|size| (1..=17).map(move |n| (size, n)))
        {
            files.push(Unrecorded::beginning_with(count, &vec![7; size], is_last));
        }
    }
    for Unrecorded { tx, .. } in &files {
        assert!(tx.start / SECTOR < (tx.end - 1) / SECTOR, "{tx:?} is in several sectors");
    }
    for file in &files {
        let first = file.tx.start / SECTOR;
        let sectors = file.tx.end.div_ceil(SECTOR) - first;
        for missing in 1..1_u32 << sectors {
            let is_missing = |at: &usize| missing >> (at / SECTOR - first) & 1 == 1;
            let lose =
                |bytes: &mut [u8]| file.tx.clone().filter(is_missing).for_each(|at| bytes[at] = 0);
            assert!(!file.is_damage(lose), "{:?} without the sectors {missing:b}", file.tx);
        }
    }
}

#[test]
fn a_member_takes_unwritten_sectors_for_a_torn_end_wherever_they_begin() {
    let mut mistaken = Vec::new();
    for (count, is_last) in (1..=SECTOR).flat_map(|count| [(count, true), (count, false)]) {
        let file = Unrecorded::beginning_with(count, &[7; 500], is_last);
        let unsynced = file.tx.start..file.bytes.len();
        let first = unsynced.start / SECTOR;
        for missing in 1..1_u32 << (unsynced.end.div_ceil(SECTOR) - first) {
            let is_missing = |at: &usize| missing >> (at / SECTOR - first) & 1 == 1;
            let lose =
                |bytes: &mut [u8]| unsynced.clone().filter(is_missing).for_each(|at| bytes[at] = 0);
            if file.loss_at_start(true, lose).is_some_and(|loss| !loss.is_torn) {
                mistaken.push((count, is_last, missing));
            }
        }
    }
    assert_eq!(mistaken, [], "bytes in the first sector, whether it is last, missing sectors");
}

#[test]
fn a_member_takes_other_bytes_than_zeros_for_damage() {
    let file = Unrecorded::new(0, &[7; 1500], true);
    let loss = file.loss_at_start(true, |bytes| bytes[file.tx.start + 100..][..1024].fill(1));
    assert!(loss.is_some_and(|loss| !loss.is_torn));
}
