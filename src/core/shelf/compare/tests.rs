use super::*;
use crate::pack::{BuildBaseJob, Job};
use crate::shelf::testing::{commit, get, put};
use crate::shelf::{adopt, rechain, split_transactions};
use crate::storage::Disk;
use crate::storage::mem::MemDisk;
use crate::types::Generation;

/// A file with five transactions, and the bytes of the next generation's file, which was cut after the first one.
fn own_and_next(disk: &MemDisk) -> (Shelf, Vec<u8>) {
    let mut own = Shelf::create(disk, "own").unwrap();
    let cut = commit(&mut own, &[(0, b"root", &[])]);
    for len in [10, 900, 10, 300] {
        commit(&mut own, &[(0, &vec![7; len], &[])]);
    }
    let build = BuildBaseJob::new("own".into(), Generation(2), cut, cut, "next".into());
    Job::Build(build).run(disk).unwrap();
    let mut next = get(disk, "next");
    let mut chain = Shelf::open(disk, "next").unwrap().shelf.base_hash();
    for tx in split_transactions(&own.read_range(own.end_of(cut).unwrap(), u64::MAX).unwrap()) {
        let built = rechain(&chain, tx.unwrap());
        next.extend_from_slice(&built.bytes);
        chain = built.chain;
    }
    (own, next)
}

fn is_contained(own: &Shelf, bytes: &[u8]) -> bool {
    let disk = MemDisk::new();
    put(&disk, "other", bytes);
    has_all_transactions(own, &*disk.open("other").unwrap())
}

#[test]
fn a_copy_is_contained_wherever_a_crash_has_ended_it_or_left_zeros() {
    let disk = MemDisk::new();
    let (own, next) = own_and_next(&disk);
    let base_len = get(&disk, "next").len();
    for len in 0..=next.len() {
        assert_eq!(is_contained(&own, &next[..len]), len >= base_len, "{len} bytes");
    }
    for from in base_len..next.len() {
        let mut with_hole = next.clone();
        with_hole[from..next.len().min(from + 512)].fill(0);
        assert!(is_contained(&own, &with_hole), "zeros from {from}");
    }
}

#[test]
fn a_file_with_a_further_transaction_is_not_contained() {
    let (mut own, next) = own_and_next(&MemDisk::new());
    own.cut_to(Seq(4)).unwrap();
    assert!(!is_contained(&own, &next));
}

#[test]
fn other_transactions_with_the_same_seqs_and_lengths_prove_nothing() {
    let (own, next) = own_and_next(&MemDisk::new());
    let mut other = next.clone();
    let commit_id = next.len() - Chain::LEN - 1;
    other[commit_id] ^= 1;
    assert!(!is_contained(&own, &other));

    let mut damaged = next;
    damaged[commit_id - 60] ^= 1;
    assert!(!is_contained(&own, &damaged));
}

#[test]
fn a_base_of_another_history_is_not_contained() {
    let disk = MemDisk::new();
    own_and_next(&disk);
    let mut stranger = Shelf::create(&disk, "stranger").unwrap();
    commit(&mut stranger, &[(0, b"toor", &[])]);
    assert!(!is_contained(&stranger, &get(&disk, "next")));
}

#[test]
fn a_file_with_the_same_base_is_compared_too() {
    let disk = MemDisk::new();
    let (_, next) = own_and_next(&disk);
    let base = Shelf::open(&disk, "next").unwrap().shelf;
    assert!(!is_contained(&base, &next));
    put(&disk, "whole", &next);
    assert!(is_contained(&Shelf::open(&disk, "whole").unwrap().shelf, &get(&disk, "next")));
}

#[test]
fn an_imported_file_is_compared_although_its_seal_does_not_follow_the_offset_map() {
    let disk = MemDisk::new();
    let mut packed = Shelf::create(&disk, "own").unwrap();
    commit(&mut packed, &[(0, b"root", &[])]);
    let record =
        [&0u64.to_be_bytes()[..], &0u64.to_be_bytes(), &4u32.to_be_bytes(), b"more"].concat();
    let lengths = [record.len() as u64 + 8, record.len() as u64].map(u64::to_be_bytes).concat();
    put(&disk, "own", &[get(&disk, "own"), lengths, record].concat());
    adopt(&disk, "own").unwrap();
    let base = get(&disk, "own");
    let mut own = Shelf::open(&disk, "own").unwrap().shelf;
    assert_eq!(seal_in(&*own.file()).map(|seal| seal.base_hash), Some(own.base_hash()));

    let shared = commit(&mut own, &[(0, b"shared", &[])]);
    let copy = get(&disk, "own");
    commit(&mut own, &[(0, b"last", &[])]);
    assert!(is_contained(&own, &base) && is_contained(&own, &copy));
    let longer = get(&disk, "own");
    own.cut_to(shared).unwrap();
    assert!(!is_contained(&own, &longer));
}
