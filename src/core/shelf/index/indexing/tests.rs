use std::sync::Arc;

use super::*;
use crate::shelf::testing::{commit, get, plain_file, plain_transaction, put};
use crate::shelf::{DamageReportingError, INDEX, SavedIndexExtent, adopt};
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
    run(mem, shelf, seq).1
}

fn run(mem: &MemDisk, shelf: &Shelf, seq: u64) -> (NewlySavedIndex, u64) {
    let until = shelf.tip_at(Seq(seq)).unwrap().unwrap();
    let mut indexing = IndexWriter::new(NAME.into(), until);
    loop {
        if let Some(written) = indexing.step(mem, 1000).unwrap() {
            assert_eq!(
                written.saved,
                SavedIndexExtent { tip: until, bytes: get(mem, INDEX).len() as u64 }
            );
            return (written, indexing.moved());
        }
    }
}

fn by_index(mem: &MemDisk) -> Option<Shelf> {
    Shelf::open_by_index(&checked(mem), NAME).unwrap().map(|opened| opened.shelf)
}

fn assert_same(ours: &Shelf, theirs: &Shelf) {
    let facts = |shelf: &Shelf| {
        let base = (shelf.seal(), shelf.base_hash(), shelf.base_unused().cloned());
        let oids =
            (shelf.oids(), shelf.holes().unwrap(), shelf.next_free(), shelf.records_in_base());
        (base, oids, shelf.tip(), shelf.last_time_us(), shelf.is_blank())
    };
    assert_eq!(facts(ours), facts(theirs));
    let garbage = theirs.garbage_bytes();
    assert!(ours.garbage_bytes().abs_diff(garbage) <= garbage / 100);
    for oid in ours.oids().iter().map(Oid) {
        assert_eq!(ours.load(oid).unwrap(), theirs.load(oid).unwrap());
    }
    for seq in (ours.cut().0..=ours.tip().seq.0).map(Seq) {
        assert_eq!(ours.tip_at(seq).unwrap(), theirs.tip_at(seq).unwrap());
        assert_eq!(ours.meta_at(seq).unwrap(), theirs.meta_at(seq).unwrap());
    }
}

#[test]
fn an_index_that_is_brought_forward_opens_the_same_file_as_a_new_one() {
    let (mem, whole) = file(1100, 1);
    let mut before = 0;
    for seq in [0, 1, 60, 1090, 1100] {
        let end = whole.end_of(Seq(seq)).unwrap();
        assert_eq!(save(&mem, &whole, seq), end - before, "only the new part is scanned");
        assert_same(&by_index(&mem).unwrap(), &whole);
        mem.remove(INDEX).unwrap();
        assert_eq!(save(&mem, &whole, seq), end);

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

/// Stores every `step`th of these objects.
fn store(shelf: &mut Shelf, oids: std::ops::Range<u64>, step: usize, byte: u8) {
    let data = [byte; 9];
    commit(shelf, &Vec::from_iter(oids.step_by(step).map(|oid| (oid, &data[..], &[][..]))));
}

/// Its places fill several pages, with long and short runs.
fn large() -> (MemDisk, Shelf) {
    let (mem, mut shelf) = file(0, 1);
    store(&mut shelf, 5..1000, 1, 1);
    store(&mut shelf, 900..3000, 7, 2);
    store(&mut shelf, 1 << 40..(1 << 40) + 300, 1, 3);
    (mem, shelf)
}

fn whole(mem: &MemDisk) -> Shelf {
    Shelf::open(mem, NAME).unwrap().shelf
}

#[test]
fn an_open_file_keeps_only_the_places_that_its_saved_index_lacks() {
    let (mem, mut shelf) = large();
    for round in 0..3 {
        let until = shelf.tip();
        store(&mut shelf, round..round + 10, 1, 4);
        assert!(shelf.expect_index(&until));
        let (written, _) = run(&mem, &shelf, until.seq.0);
        store(&mut shelf, 2990..3010, 1, 5 + round as u8);
        assert!(shelf.may_rely_on(&written) && shelf.rely_on(written).is_some());
        assert_eq!(shelf.index().in_memory_entry_count(), 30);
        assert_same(&shelf, &whole(&mem));
        assert_eq!(by_index(&mem).unwrap().index().in_memory_entry_count(), 30);
    }
    let everywhere = [0..u64::MAX / 2, u64::MAX / 2..u64::MAX];
    let places = shelf.index().records_in_ranges(&everywhere).unwrap();
    whole(&mem)
        .index()
        .for_each_object_offset(|oid, at| {
            assert!(places.contains(&(oid, at)));
            Ok(())
        })
        .unwrap();
    for seq in (0..shelf.tip().seq.0).rev().map(Seq) {
        let mut theirs = whole(&mem);
        theirs.cut_to(seq).unwrap();
        shelf.cut_to(seq).unwrap();
        assert_same(&shelf, &theirs);
    }
}

#[test]
fn an_index_is_not_relied_on_after_a_cut_or_while_an_earlier_state_is_read() {
    let (mem, mut shelf) = large();
    shelf.keep_before(Some(Seq(3)));
    store(&mut shelf, 0..10, 1, 4);
    assert!(shelf.expect_index(&shelf.tip()));
    let (written, _) = run(&mem, &shelf, 4);
    assert!(!shelf.may_rely_on(&written));
    shelf.keep_before(Some(Seq(4)));
    assert!(shelf.may_rely_on(&written));
    shelf.cut_to(Seq(3)).unwrap();
    store(&mut shelf, 10..20, 1, 4);
    assert!(shelf.rely_on(written).is_none());
    assert_same(&shelf, &whole(&mem));
}

#[test]
fn a_place_that_was_fetched_from_an_earlier_index_is_not_used() {
    let (mem, first) = large();
    save(&mem, &first, 3);
    let mut shelf = by_index(&mem).unwrap();
    mem.evict(true);
    assert!(shelf.load_cached(Oid(500)).is_err());
    let fetch = |shelf: &Shelf| shelf.prefetch(&[Oid(500)], shelf.indexed()).run(|| 1);
    let early = fetch(&shelf);
    store(&mut shelf, 500..501, 1, 9);
    assert!(shelf.expect_index(&shelf.tip()));
    assert!(shelf.rely_on(run(&mem, &shelf, 4).0).is_some());
    shelf.keep_reads(true);
    shelf.add_prefetched(early);
    assert!(shelf.load_cached(Oid(500)).is_err());
    shelf.add_prefetched(fetch(&shelf));
    assert_eq!(shelf.load_cached(Oid(500)).unwrap(), whole(&mem).load(Oid(500)).unwrap());
}

#[test]
fn a_page_that_is_damaged_later_is_no_damage_of_the_file_and_is_made_again() {
    let (mem, first) = large();
    save(&mem, &first, 3);
    let mut shelf = by_index(&mem).unwrap();
    let (index, last) = (mem.open(INDEX).unwrap(), Oid((1 << 40) + 299));
    index.write_at(index.len().unwrap() - 100, b"rot").unwrap();
    assert!(shelf.load(Oid(5)).is_ok() && shelf.lost_index().is_none());
    assert!(shelf.load(last).is_err() && !shelf.has_doubts());
    assert_eq!(shelf.lost_index(), Some(first.tip()));
    assert!(shelf.rely_on(run(&mem, &shelf, 3).0).is_some() && shelf.lost_index().is_none());
    assert_same(&shelf, &first);
}
