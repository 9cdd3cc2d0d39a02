use std::sync::Arc;

use super::*;
use crate::shelf::testing::{commit, get, plain_file, plain_transaction, put};
use crate::shelf::{Doubtful, INDEX, adopt};
use crate::storage::checked::CheckedDisk;
use crate::storage::mem::MemDisk;
use crate::types::{Oid, Seq};

const NAME: &str = "g00000001.durus";

fn checked(mem: &MemDisk) -> CheckedDisk {
    CheckedDisk::new(Arc::new(mem.clone()))
}

/// A base with holes, a transaction of stock Durus, the seal, and these many commits.
fn file(commits: u64, salt: u8) -> (MemDisk, Shelf) {
    let mem = MemDisk::new();
    let base = [(0, &[1; 5000][..], &[][..]), (3, &[2; 5000], &[]), (7, b"seven", &[])];
    put(&mem, NAME, &plain_file(&base, &[&[(3, b"plain", &[])]]));
    adopt(&mem, NAME).unwrap();
    let mut shelf = Shelf::open(&mem, NAME).unwrap().shelf;
    for nth in 0..commits {
        commit(
            &mut shelf,
            &[(10 + nth % 40, &[salt; 300], &[]), (1000 << (nth % 30), b"far", &[])],
        );
    }
    (mem, shelf)
}

/// Returns the number of scanned bytes.
fn save(mem: &MemDisk, shelf: &Shelf, seq: u64) -> u64 {
    let until = shelf.tip_at(Seq(seq)).unwrap().unwrap();
    let mut indexing = Indexing::new(NAME.into(), until);
    loop {
        if let Some(saved) = indexing.step(mem, 1000).unwrap() {
            assert_eq!(saved, SavedIndex { tip: until, bytes: get(mem, INDEX).len() as u64 });
            return indexing.moved();
        }
    }
}

fn by_index(mem: &MemDisk) -> Option<Shelf> {
    Shelf::open_by_index(&checked(mem), NAME).unwrap().map(|opened| opened.shelf)
}

fn assert_same(ours: &Shelf, theirs: &Shelf) {
    let facts = |shelf: &Shelf| {
        let base = (shelf.seal(), shelf.base_hash(), shelf.base_unused().cloned());
        let oids = (shelf.oids(), shelf.holes().unwrap(), shelf.next_free(), shelf.base_records());
        (base, oids, shelf.tip(), shelf.last_time_us(), shelf.garbage_bytes())
    };
    assert_eq!(facts(ours), facts(theirs));
    for oid in ours.oids().iter().map(Oid) {
        assert_eq!(ours.load(oid).unwrap(), theirs.load(oid).unwrap());
    }
    for seq in (ours.cut().0..=ours.tip().seq.0).map(Seq) {
        assert_eq!(ours.tip_at(seq).unwrap(), theirs.tip_at(seq).unwrap());
        assert_eq!(ours.meta_at(seq).unwrap(), theirs.meta_at(seq).unwrap());
    }
}

#[test]
fn an_index_that_is_brought_forward_equals_a_new_one_and_opens_the_same_file() {
    let (mem, whole) = file(1100, 1);
    let mut before = 0;
    for seq in [0, 1, 60, 1090, 1100] {
        let end = whole.end_of(Seq(seq)).unwrap();
        assert_eq!(save(&mem, &whole, seq), end - before, "only the new part is scanned");
        let forward = get(&mem, INDEX);
        mem.remove(INDEX).unwrap();
        assert_eq!(save(&mem, &whole, seq), end);
        assert!(get(&mem, INDEX) == forward);
        assert_same(&by_index(&mem).unwrap(), &whole);
        before = end;
    }
}

#[test]
fn a_file_is_cut_back_above_and_below_the_end_of_its_index() {
    for seq in [8, 6, 5, 0] {
        let (mem, mut whole) = file(10, 1);
        save(&mem, &whole, 6);
        let mut shelf = by_index(&mem).unwrap();
        shelf.cut_to(Seq(seq)).unwrap();
        whole.cut_to(Seq(seq)).unwrap();
        assert_same(&shelf, &whole);
    }
}

#[test]
fn a_damaged_or_incomplete_index_is_not_used() {
    let (mem, whole) = file(3, 1);
    save(&mem, &whole, 2);
    let good = get(&mem, INDEX);
    for at in 0..good.len() {
        for bit in [0, 7] {
            let mut bad = good.clone();
            bad[at] ^= 1 << bit;
            put(&mem, INDEX, &bad);
            assert!(by_index(&mem).is_none(), "bit {bit} of byte {at}");
        }
        put(&mem, INDEX, &good[..at]);
        assert!(by_index(&mem).is_none(), "{at} bytes");
    }
}

#[test]
fn the_index_of_another_history_or_a_longer_file_is_not_used() {
    let (mem, whole) = file(5, 1);
    save(&mem, &whole, 4);
    assert!(Shelf::open_by_index(&mem, NAME).unwrap().is_none(), "reads are not checked");
    let bytes = get(&mem, NAME);
    put(&mem, NAME, &bytes[..whole.end_of(Seq(4)).unwrap() as usize - 1]);
    assert!(by_index(&mem).is_none());
    let (other, theirs) = file(5, 2);
    put(&mem, NAME, &get(&other, NAME));
    assert!(by_index(&mem).is_none());
    assert_eq!(save(&mem, &theirs, 5), theirs.tip().offset);
    assert_same(&by_index(&mem).unwrap(), &theirs);
}

#[test]
fn what_stock_durus_appends_is_noticed() {
    let (mem, whole) = file(5, 1);
    save(&mem, &whole, 5);
    put(&mem, NAME, &[get(&mem, NAME), plain_transaction(&[(0, b"stock", &[])])].concat());
    let opened = Shelf::open_by_index(&checked(&mem), NAME);
    assert!(matches!(opened, Err(ShelfError::ForeignTail { .. })));
    adopt(&mem, NAME).unwrap();
    assert_same(&by_index(&mem).unwrap(), &Shelf::open(&mem, NAME).unwrap().shelf);
}

#[test]
fn damage_in_the_prefix_is_found_by_the_first_read() {
    let (mem, whole) = file(30, 1);
    save(&mem, &whole, 30);
    let mut bytes = get(&mem, NAME);
    bytes[100] ^= 1;
    put(&mem, NAME, &bytes);
    let shelf = by_index(&mem).unwrap();
    assert_eq!(shelf.load(Oid(0)).unwrap_err().blocks(), [0]);
    assert_eq!(shelf.load(Oid(20)).unwrap(), whole.load(Oid(20)).unwrap());
}
