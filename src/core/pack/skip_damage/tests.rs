//! A pack around damage either writes the bytes that a pack of the undamaged file writes, or names a lost object.

use std::assert_matches;
use std::collections::BTreeSet;

use super::*;
use crate::pack::{BuildBaseJob, Job, JobOutcome};
use crate::shelf::testing::{Objects, append, commit, get, plain_file, put};
use crate::shelf::{Shelf, TransactionKind, adopt};
use crate::storage::Disk;
use crate::storage::checked::CheckedDisk;
use crate::storage::mem::MemDisk;
use crate::types::{Generation, Seq};

const NAME: &str = "g00000001.durus";

/// An open file, and the disk below its checksums.
struct File {
    mem: MemDisk,
    disk: CheckedDisk,
    shelf: Shelf,
}

impl File {
    fn new(base: Objects<'_>, plain: &[Objects<'_>]) -> File {
        let mem = MemDisk::new();
        put(&mem, NAME, &plain_file(base, plain));
        adopt(&mem, NAME).unwrap();
        let disk = CheckedDisk::new(Arc::new(mem.clone()));
        let shelf = Shelf::open(&disk, NAME).unwrap().shelf;
        File { mem, disk, shelf }
    }

    fn commit(&mut self, objects: Objects<'_>) -> Seq {
        commit(&mut self.shelf, objects)
    }

    fn begin_epoch(&mut self) {
        let at = self.shelf.tip().offset;
        let bytes = append(&mut self.shelf, TransactionKind::EpochStart, &[]);
        self.shelf.file().write_at(at, &bytes).unwrap();
        self.shelf.written_to(self.shelf.tip().offset);
        self.shelf.index_to(self.shelf.tip().seq);
    }

    /// The offset of the first eight bytes that have this value.
    fn find(&self, fill: u8) -> u64 {
        get(&self.mem, NAME).windows(8).position(|bytes| bytes == [fill; 8]).unwrap() as u64
    }

    fn flip(&self, places: &[u64]) {
        let file = self.mem.open(NAME).unwrap();
        for at in places {
            file.write_at(*at, &[read_unchecked(&*file, *at, 1).unwrap()[0] ^ 0x11]).unwrap();
        }
    }

    fn pack(&self, p: Seq, damaged: &[u64]) -> Result<Chain, JobError> {
        let tip = self.shelf.tip().seq;
        let blocks: BTreeSet<u64> = damaged.iter().map(|at| at - at % CHECK_BLOCK).collect();
        let damage_map = (!blocks.is_empty()).then(|| self.shelf.damage_map(blocks, tip).unwrap());
        let build = BuildBaseJob::new(NAME.into(), Generation(2), p, tip, "new".into());
        match Job::Build(build.skipping_damage(damage_map.map(Arc::new))).run(&self.disk)? {
            JobOutcome::Built(built) => Ok(built.base_hash),
            _ => panic!("a build had another result"),
        }
    }

    /// Packs at `p` with these bytes damaged. Returns the object that is lost, if there is one.
    #[track_caller]
    fn lost_at(&self, p: Seq, damaged: &[u64]) -> Option<u64> {
        let right = self.pack(p, &[]).unwrap();
        self.flip(damaged);
        let packed = self.pack(p, damaged);
        self.flip(damaged);
        match packed {
            Ok(base_hash) => {
                assert_eq!(base_hash, right, "damage at {damaged:?}");
                None
            }
            Err(JobError::Lost { oid, .. }) => Some(oid.0),
            Err(other) => panic!("damage at {damaged:?}: {other}"),
        }
    }

    #[track_caller]
    fn lost(&self, damaged: &[u64]) -> Option<u64> {
        self.lost_at(self.shelf.tip().seq, damaged)
    }
}

#[test]
fn damage_anywhere_gives_the_same_base_or_an_error() {
    let base: Objects<'_> =
        &[(0, b"root", &[1, 2, 3]), (1, &[1; 9000], &[]), (2, &[2; 3000], &[]), (3, b"old", &[])];
    let mut file = File::new(base, &[&[(3, &[3; 2000], &[4]), (4, &[4; 100], &[])]]);
    for round in 0..12 {
        file.commit(&[(1, &vec![10 + round; 200 * usize::from(round)], &[5]), (5, &[round], &[])]);
        file.commit(&[(10 + u64::from(round % 3), &[50; 300], &[])]);
        if round % 5 == 0 {
            file.begin_epoch();
        }
    }
    let len = file.shelf.tip().offset;
    for knows_chains in [true, false] {
        if !knows_chains {
            file.shelf = Shelf::open(&file.disk, NAME).unwrap().shelf;
            file.shelf.clear_recent_chain_records();
        }
        let places = (0..len).step_by(211);
        let one = places.clone().filter(|at| file.lost(&[*at]).is_none()).count();
        let two =
            places.clone().filter(|at| file.lost(&[*at, (at + 5000) % len]).is_none()).count();
        assert!(0 < two && two < one && one < places.count(), "{one}, {two}");
    }
}

#[test]
fn an_older_version_does_not_pass_for_a_damaged_one() {
    let mut file = File::new(&[(0, b"root", &[1]), (1, b"older", &[])], &[]);
    file.commit(&[(1, &[0xa1; 20_000], &[])]);
    let before = file.commit(&[(0, &[0xa2; 9000], &[1])]);
    let damage = [file.find(0xa1) + 10_000];
    assert_eq!(file.lost(&damage), Some(1));
    file.commit(&[(1, b"newer", &[])]);
    assert_eq!(file.lost(&damage), None);
    assert_eq!(file.lost_at(before, &damage), Some(1), "its references count as of P");
}

#[test]
fn the_newest_version_of_an_unreachable_object_is_garbage() {
    let mut file = File::new(&[(0, b"root", &[1]), (1, &[0xa1; 20_000], &[])], &[]);
    file.commit(&[(2, &[0xa2; 20_000], &[]), (3, b"in the same transaction", &[])]);
    let damage = [file.find(0xa1) + 10_000, file.find(0xa2) + 10_000];
    assert_eq!(file.lost(&damage), Some(1));
    file.commit(&[(0, b"root", &[3])]);
    assert_eq!(file.lost(&damage), None);
}

#[test]
fn a_live_record_in_a_damaged_block_is_used_only_if_a_hash_proves_it() {
    let mut file = File::new(&[(0, b"root", &[1, 2, 3, 4])], &[]);
    file.commit(&[(1, b"before", &[])]);
    file.commit(&[(2, &[0xa2; 100], &[])]);
    file.commit(&[(3, b"after", &[])]);
    file.commit(&[(2, &[0xa3; 100], &[]), (4, b"beside", &[])]);
    file.commit(&[(2, &[0xa4; 9000], &[])]);
    file.shelf.clear_recent_chain_records();
    assert_eq!(file.lost(&[file.find(0xa2)]), None);
    assert_eq!(file.lost(&[file.find(0xa3)]), Some(4));
}

#[test]
fn a_transaction_that_was_cut_off_does_not_pass_for_the_one_in_its_place() {
    let mut file = File::new(&[(0, b"root", &[1]), (1, &[1; 5000], &[])], &[]);
    let (fork, at) = (file.shelf.tip().seq, file.shelf.tip().offset);
    file.commit(&[]);
    file.commit(&[(1, b"cut off", &[])]);
    let stale = get(&file.mem, NAME).split_off(at as usize);
    file.shelf.cut_to(fork).unwrap();
    file.shelf.file().truncate(at).unwrap();
    file.begin_epoch();
    file.commit(&[(1, b"current", &[])]);
    let tip = file.commit(&[(0, &[2; 9000], &[1]), (0, b"root", &[1])]);
    file.shelf.clear_recent_chain_records();
    file.mem.open(NAME).unwrap().write_at(at, &stale).unwrap();
    assert_matches!(file.pack(tip, &[at]), Err(JobError::Lost { oid: Oid(1), .. }));
}

#[test]
fn a_damaged_offset_map_is_not_needed() {
    let oids: Vec<u64> = (1..6000).collect();
    let mut base: Vec<(u64, &[u8], &[u64])> = vec![(0, b"root", &oids)];
    base.extend(oids.iter().map(|oid| (*oid, &b"x"[..], &[][..])));
    base.push((6000, &[0xa1; 20_000], &[]));
    let file = File::new(&base, &[]);
    let in_map = file.shelf.base_end() - 9000;
    assert_eq!(file.lost(&[in_map]), None);
    assert!(file.lost(&[in_map, file.find(0xa1) + 10_000]).is_some(), "nothing locates them");
}
