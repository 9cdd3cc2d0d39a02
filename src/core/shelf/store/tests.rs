use std::assert_matches;

use super::*;
use crate::shelf::testing::{append, commit, get, plain_file, put, record};
use crate::shelf::{TransactionKind, adopt};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::types::Epoch;
use crate::work;

fn adopted(disk: &MemDisk) -> Shelf {
    let base = plain_file(&[(0, b"root", &[2]), (2, b"two", &[0]), (5, b"five", &[])], &[]);
    put(disk, "f", &base);
    adopt(disk, "f").unwrap();
    Shelf::open(disk, "f").unwrap().shelf
}

#[test]
fn a_new_file_is_empty_and_the_same_on_all_nodes() {
    let disk = MemDisk::new();
    let shelf = Shelf::create(&disk, "a").unwrap();
    assert!(shelf.is_blank());
    assert_eq!((shelf.generation(), shelf.tip().seq, shelf.cut()), (Generation(1), Seq(0), Seq(0)));
    assert_eq!(shelf.next_free(), Oid(0));
    assert_eq!(shelf.holes().unwrap(), []);
    assert_eq!(shelf.load(Oid::ROOT).unwrap(), None);
    assert_eq!(shelf.load(Oid::CHAIN).unwrap(), None);
    Shelf::create(&disk, "b").unwrap();
    assert_eq!(get(&disk, "a"), get(&disk, "b"));
    assert!(matches!(Shelf::create(&disk, "a"), Err(ShelfError::Exists { .. })));
    // An adopted empty file of stock Durus is the same file.
    put(&disk, "c", &plain_file(&[], &[]));
    adopt(&disk, "c").unwrap();
    assert_eq!(get(&disk, "c"), get(&disk, "a"));
}

#[test]
fn loads_see_only_indexed_transactions() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    assert_eq!(shelf.load(Oid(2)).unwrap().unwrap(), record(2, b"two", &[0]));
    let at = shelf.tip().offset;
    let bytes =
        append(&mut shelf, TransactionKind::Commit, &[(2, b"new", &[]), (7, b"seven", &[])]);
    append(&mut shelf, TransactionKind::Commit, &[(2, b"newer", &[])]);
    assert_eq!(shelf.load(Oid(2)).unwrap().unwrap(), record(2, b"two", &[0]));
    assert!(!shelf.contains(Oid(7)));
    // Used oids are known before they are visible.
    assert_eq!(shelf.next_free(), Oid(8));
    assert_eq!(shelf.holes().unwrap(), [Oid(4), Oid(3), Oid(1), Oid(6)]);
    let applied = shelf.index_to(Seq(1));
    assert_eq!(applied.len(), 1);
    assert_eq!((applied[0].seq, &applied[0].stored_oids[..]), (Seq(1), &[Oid(2), Oid(7)][..]));
    // Read from memory before it is written, and from the file after that.
    assert_eq!(shelf.load(Oid(2)).unwrap().unwrap(), record(2, b"new", &[]));
    shelf.file().write_at(at, &bytes).unwrap();
    shelf.written_to(at + bytes.len() as u64);
    assert_eq!(shelf.load(Oid(7)).unwrap().unwrap(), record(7, b"seven", &[]));
    assert_eq!(shelf.unwritten_appends.len(), 1);
    shelf.index_to(Seq(2));
    assert_eq!(shelf.load(Oid(2)).unwrap().unwrap(), record(2, b"newer", &[]));
    assert_eq!(shelf.index_to(Seq(2)), []);
}

#[test]
fn earlier_states_can_be_read_while_they_are_kept() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let read = |shelf: &Shelf, oid, seq| shelf.load_before(Oid(oid), Seq(seq)).unwrap();
    let (two, first) = (record(2, b"two", &[0]), record(2, b"first", &[]));
    assert_eq!(read(&shelf, 2, 0), Some(Some(two.clone())), "the newest state can always be read");
    shelf.keep_before(Some(Seq(0)));
    commit(&mut shelf, &[(2, b"first", &[]), (7, b"seven", &[])]);
    commit(&mut shelf, &[(2, b"second", &[])]);
    shelf.keep_before(Some(Seq(0)));
    assert_eq!(read(&shelf, 2, 0), Some(Some(two)), "from the base");
    assert_eq!((read(&shelf, 7, 0), read(&shelf, 5, 0).is_some()), (Some(None), true));
    assert_eq!(read(&shelf, 2, 1), Some(Some(first)));
    assert_eq!(read(&shelf, 7, 1), Some(Some(record(7, b"seven", &[]))));
    assert_eq!(read(&shelf, 2, 2), Some(Some(record(2, b"second", &[]))));
    shelf.keep_before(None);
    assert_eq!((read(&shelf, 2, 1), read(&shelf, 2, 2).is_some()), (None, true));
    shelf.keep_before(Some(Seq(0)));
    assert_eq!(read(&shelf, 2, 1), None, "it was not kept");
}

#[test]
fn large_and_last_records_are_loaded_completely() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let large = vec![9; 5000];
    commit(&mut shelf, &[(8, &large, &[1]), (9, b"", &[])]);
    assert_eq!(shelf.load(Oid(8)).unwrap().unwrap(), record(8, &large, &[1]));
    assert_eq!(shelf.load(Oid(9)).unwrap().unwrap(), record(9, b"", &[]));
    append(&mut shelf, TransactionKind::Commit, &[(8, b"small", &[])]);
    shelf.index_to(Seq(2));
    assert_eq!(shelf.load(Oid(8)).unwrap().unwrap(), record(8, b"small", &[]));
    assert_eq!(shelf.load(Oid(9)).unwrap().unwrap(), record(9, b"", &[]));
}

#[test]
fn every_transaction_can_be_found_again() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let mut tips = vec![shelf.tip()];
    for n in 1..6 {
        match n {
            3 => drop(append(&mut shelf, TransactionKind::EpochStart, &[])),
            4.. => drop(append(&mut shelf, TransactionKind::Commit, &[(n, b"x", &[])])),
            _ => drop(commit(&mut shelf, &[(n, b"x", &[])])),
        }
        tips.push(shelf.tip());
    }
    for tip in &tips {
        assert_eq!(shelf.tip_at(tip.seq).unwrap(), Some(*tip));
        assert_eq!(shelf.meta_at(tip.seq).unwrap().unwrap().seq, tip.seq);
        assert!(shelf.has_tip(tip).unwrap());
        assert!(!shelf.has_tip(&Tip { epoch: Epoch(99), ..*tip }).unwrap());
        assert!(!shelf.has_tip(&Tip { chain: Chain::ZERO, ..*tip }).unwrap());
        assert!(!shelf.has_tip(&Tip { offset: tip.offset + 1, ..*tip }).unwrap());
        assert!(!shelf.has_tip(&Tip { seq: Seq(tip.seq.0 + 1), ..*tip }).unwrap());
    }
    assert_eq!(shelf.tip_at(Seq(6)).unwrap(), None);
    assert_eq!(shelf.meta_at(Seq(7)).unwrap(), None);
}

#[test]
fn ranges_are_whole_transactions_from_file_and_memory() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let start = shelf.tip().offset;
    for n in 1..4 {
        commit(&mut shelf, &[(n, b"x", &[])]);
    }
    (4..7).for_each(|n| drop(append(&mut shelf, TransactionKind::Commit, &[(n, b"x", &[])])));
    let all = shelf.read_range(start, u64::MAX).unwrap();
    let one = all.len() as u64 / 6;
    let seqs = |bytes: &[u8]| -> Vec<u64> {
        let parsed = transaction::split_transactions(bytes)
            .map(|tx| transaction::parse(tx.unwrap()).unwrap().meta.seq.0);
        parsed.collect()
    };
    assert_eq!(seqs(&all), [1, 2, 3, 4, 5, 6]);
    assert_eq!(seqs(&shelf.read_range(start, 0).unwrap()), [1]);
    assert_eq!(seqs(&shelf.read_range(start + one, 2 * one).unwrap()), [2, 3]);
    assert_eq!(seqs(&shelf.read_range(start + one, 4 * one - 1).unwrap()), [2, 3, 4]);
    assert_eq!(seqs(&shelf.read_range(start + 4 * one, 2 * one).unwrap()), [5, 6]);
    assert_eq!(shelf.read_range(shelf.tip().offset, 10).unwrap(), Bytes::new());
    assert_matches!(shelf.read_range(start + 1, 9), Err(ShelfError::NotBoundary { .. }));
}

#[test]
fn visible_and_invisible_transactions_can_be_cut_off() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    commit(&mut shelf, &[(2, b"first", &[])]);
    let kept = shelf.tip();
    commit(&mut shelf, &[(2, b"second", &[]), (7, b"", &[])]);
    append(&mut shelf, TransactionKind::Commit, &[(2, b"third", &[])]);
    // It was not visible yet: nothing changes for loads.
    shelf.cut_to(Seq(2)).unwrap();
    assert_eq!(&shelf.load(Oid(2)).unwrap().unwrap()[12..], b"second");
    shelf.cut_to(Seq(1)).unwrap();
    assert_eq!((shelf.tip(), shelf.indexed()), (kept, Seq(1)));
    assert_eq!(&shelf.load(Oid(2)).unwrap().unwrap()[12..], b"first");
    assert!(!shelf.contains(Oid(7)));
    assert_eq!(shelf.last_time_us(), 1_000_001);
    // Another history continues from there.
    shelf.file().truncate(kept.offset).unwrap();
    commit(&mut shelf, &[(2, b"other", &[])]);
    let again = Shelf::open(&disk, "f").unwrap();
    assert_eq!((again.shelf.tip(), again.torn), (shelf.tip(), None));
    shelf.cut_to(Seq(0)).unwrap();
    assert_eq!(&shelf.load(Oid(2)).unwrap().unwrap()[12..15], b"two");
    assert_eq!(shelf.next_free(), Oid(7));
}

/// Cutting off a single transaction must not read all transactions after the base, in one step of the core.
#[test]
fn cutting_off_few_transactions_does_not_read_the_file() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let mut states = Vec::new();
    for n in 0..300_u64 {
        // Some objects are new, some are stored again, some twice in a transaction. Every tenth transaction is an epoch
        // start.
        let data = n.to_be_bytes();
        let objects = [(n % 7, &data[..], &[][..]), (n * n % 50, &data, &[]), (n % 7, &data, &[])];
        let mut distinct = objects[..(n % 3 + 1) as usize].to_vec();
        distinct.dedup_by_key(|object| object.0);
        let kind = if n % 10 == 9 { TransactionKind::EpochStart } else { TransactionKind::Commit };
        let at = shelf.tip().offset;
        let objects = if n % 10 == 9 { &[][..] } else { &distinct };
        let bytes = append(&mut shelf, kind, objects);
        shelf.file().write_at(at, &bytes).unwrap();
        shelf.written_to(shelf.tip().offset);
        shelf.index_to(shelf.tip().seq);
        let all: Vec<_> = (0..50).map(|oid| shelf.load(Oid(oid)).unwrap()).collect();
        states.push((shelf.tip(), shelf.garbage_bytes(), shelf.next_free(), shelf.oids(), all));
    }
    // After a start, everything is indexed, committed or not.
    let mut shelf = Shelf::open(&disk, "f").unwrap().shelf;
    for back in [1, 2, 30, 100] {
        let kept = states.len() - back;
        work::take_step_cost();
        shelf.cut_to(states[kept - 1].0.seq).unwrap();
        let work = work::take_step_cost();
        assert!(work.records <= 3 * back as u64, "{back}: {work:?}");
        states.truncate(kept);
        let all: Vec<_> = (0..50).map(|oid| shelf.load(Oid(oid)).unwrap()).collect();
        let state = (shelf.tip(), shelf.garbage_bytes(), shelf.next_free(), shelf.oids(), all);
        assert!(Some(&state) == states.last(), "{back} were cut off");
    }
}

/// Undo does not reach back far enough, so the file is read.
#[test]
fn cutting_off_many_transactions_builds_the_index_again() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    commit(&mut shelf, &[(2, b"first", &[])]);
    let many =
        |data: &'static [u8]| -> Vec<_> { (0..40_000).map(|oid| (oid, data, &[][..])).collect() };
    for data in [&b"one"[..], b"two", b"three"] {
        commit(&mut shelf, &many(data));
    }
    for (seq, data, is_noted) in [(3, &b"two"[..], true), (2, b"one", false)] {
        work::take_step_cost();
        shelf.cut_to(Seq(seq)).unwrap();
        assert_eq!(work::take_step_cost().records == 40_000, is_noted);
        assert_eq!(&shelf.load(Oid(2)).unwrap().unwrap()[12..], data);
    }
}

#[test]
fn a_torn_tail_is_kept_aside_and_cut_off() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    commit(&mut shelf, &[(2, b"first", &[])]);
    let good = get(&disk, "f");
    put(&disk, "f", &[&good[..], b"\0\0\0\0\0\0\x01\0some of it"].concat());
    let opened = Shelf::open(&disk, "f").unwrap();
    let torn = opened.torn.unwrap();
    assert_eq!(opened.shelf.tip(), shelf.tip());
    Shelf::cut_torn(&disk, "f", &torn, "f.torn").unwrap();
    assert_eq!(get(&disk, "f"), good);
    assert_eq!(get(&disk, "f.torn"), b"\0\0\0\0\0\0\x01\0some of it");
}

#[test]
fn adoption_refuses_a_wrong_offset_map() {
    let disk = MemDisk::new();
    let good = plain_file(&[(0, b"root", &[2]), (2, b"two", &[0])], &[&[(1, b"", &[])]]);
    let map = 16 + 28 + 12 + 28 + 11;
    assert_eq!(good[map + 24..map + 28], [16, map as u8 + 3, 56, map as u8 + 1]);
    for slot in 0..4 {
        let mut bad = good.clone();
        bad[map + 24 + slot] ^= 1;
        put(&disk, "f", &bad);
        assert_matches!(adopt(&disk, "f"), Err(ShelfError::Corrupt { .. }), "slot {slot}");
        assert_eq!(get(&disk, "f"), bad, "nothing is written");
    }
    put(&disk, "f", &good);
    adopt(&disk, "f").unwrap();
}

#[test]
fn the_verified_part_of_a_damaged_file_can_be_opened() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    let mut tips = vec![shelf.tip()];
    for n in 1..5 {
        commit(&mut shelf, &[(2, &[n], &[])]);
        tips.push(shelf.tip());
    }
    let good = get(&disk, "f");
    for at in tips[0].offset..tips[4].offset {
        let mut bad = good.clone();
        bad[at as usize] ^= 0x40;
        put(&disk, "f", &bad);
        let (opened, damage) = Shelf::open_proved(&disk, "f").unwrap();
        assert_matches!(damage, Some(ShelfError::Corrupt { .. }));
        let before = tips.iter().rfind(|tip| tip.offset <= at).unwrap();
        assert_eq!(opened.shelf.tip(), *before);
        assert_eq!(
            opened.torn,
            Some(TornTail { offset: before.offset, len: good.len() as u64 - before.offset })
        );
        if at == tips[2].offset + 40 {
            assert_eq!(opened.shelf.load(Oid(2)).unwrap().unwrap(), record(2, &[2], &[]));
            Shelf::cut_torn(&disk, "f", &opened.torn.unwrap(), "kept").unwrap();
            assert_eq!(Shelf::open(&disk, "f").unwrap().shelf.tip(), *before);
            assert_eq!(get(&disk, "kept"), bad[before.offset as usize..]);
        }
    }
    put(&disk, "f", &good);
    assert!(Shelf::open_proved(&disk, "f").unwrap().1.is_none());
    let mut bad = good.clone();
    bad[30] ^= 1;
    put(&disk, "f", &bad);
    assert!(matches!(Shelf::open_proved(&disk, "f"), Err(ShelfError::Corrupt { .. })));
}

/// Regression: a disk returned the data of another place, and a client got it as an object.
#[test]
fn an_inconsistent_record_is_not_loaded() {
    let disk = MemDisk::new();
    let shelf = adopted(&disk);
    let whole = shelf.load(Oid(2)).unwrap().unwrap();
    let bytes = get(&disk, shelf.name());
    let at = bytes.windows(whole.len()).position(|part| part == &whole[..]).unwrap();
    let file = disk.open(shelf.name()).unwrap();
    // The inner oid, and the length of the data.
    for byte in [at + 7, at + 11] {
        file.write_at(byte as u64, &[bytes[byte] ^ 1]).unwrap();
        assert!(shelf.load(Oid(2)).is_err(), "byte {byte}");
        file.write_at(byte as u64, &[bytes[byte]]).unwrap();
    }
    assert_eq!(shelf.load(Oid(2)).unwrap().unwrap(), whole);
}

#[test]
fn a_cached_record_needs_no_read_and_is_always_the_visible_one() {
    let disk = MemDisk::new();
    let mut shelf = adopted(&disk);
    shelf.cache_records(1 << 20);
    let two = |shelf: &Shelf| shelf.load_cached(Oid(2)).unwrap().unwrap();
    assert_eq!(two(&shelf), record(2, b"two", &[0]));
    let file = get(&disk, "f");
    shelf.file().write_at(0, &vec![0; file.len()]).unwrap();
    assert_eq!(two(&shelf), record(2, b"two", &[0]));
    shelf.file().write_at(0, &file).unwrap();

    append(&mut shelf, TransactionKind::Commit, &[(2, b"new", &[])]);
    assert_eq!(two(&shelf), record(2, b"two", &[0]), "not visible yet");
    shelf.index_to(Seq(1));
    assert_eq!(two(&shelf), record(2, b"new", &[]));
    shelf.cut_to(Seq(0)).unwrap();
    assert_eq!(two(&shelf), record(2, b"two", &[0]));
}
