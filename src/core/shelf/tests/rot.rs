//! An opened file has a checksum for each of its bytes.

use std::assert_matches;
use std::sync::Arc;

use crate::shelf::testing::{Objects, commit, get, plain_file, plain_transaction, put, record};
use crate::shelf::{Shelf, ShelfError, ShelfLoader, adopt};
use crate::storage::checked::CheckedDisk;
use crate::storage::mem::MemDisk;
use crate::storage::{CHECK_BLOCK, Disk, DiskError, DiskFile};
use crate::types::Oid;

const NAME: &str = "g00000001.durus";

/// A file with base, plain transactions, seal, chained and again plain transactions, a second seal, and chained
/// transactions. Some are larger than a block and some smaller, so that blocks contain parts of several.
fn twice_sealed() -> Vec<u8> {
    let disk = MemDisk::new();
    let large: Vec<u8> = (0..9000).map(|at| (at % 247) as u8).collect();
    let base: Objects<'_> = &[(0, b"root", &[2]), (2, &large, &[0]), (5, b"five", &[])];
    put(&disk, NAME, &plain_file(base, &[&[(7, b"seven", &[])]]));
    adopt(&disk, NAME).unwrap();
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    for nth in 0..30_u64 {
        commit(&mut shelf, &[(10 + nth, &large[..(nth as usize * 70)], &[])]);
    }
    let mut bytes = get(&disk, NAME);
    bytes.extend_from_slice(&plain_transaction(&[(3, &large[..5000], &[])]));
    put(&disk, NAME, &bytes);
    adopt(&disk, NAME).unwrap();
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    for nth in 0..30_u64 {
        commit(&mut shelf, &[(50 + nth, &large[..(nth as usize * 50)], &[])]);
    }
    get(&disk, NAME)
}

fn checked(bytes: &[u8]) -> (CheckedDisk, MemDisk) {
    let mem = MemDisk::new();
    put(&mem, NAME, bytes);
    (CheckedDisk::new(Arc::new(mem.clone())), mem)
}

fn flip(mem: &MemDisk, at: u64) {
    let file = mem.open(NAME).unwrap();
    let mut byte = [0];
    file.read_at(at, &mut byte).unwrap();
    file.write_at(at, &[byte[0] ^ 32]).unwrap();
}

fn is_rot(file: &Arc<dyn DiskFile>, at: u64) -> bool {
    let block = at / CHECK_BLOCK * CHECK_BLOCK;
    matches!(file.read_at(at, &mut [0]), Err(DiskError::Rot { offset, .. }) if offset == block)
}

/// The base is verified by its seal, and transactions by their chains. The steps of the reader and the limits of the
/// blocks must not matter.
#[test]
fn every_byte_of_an_opened_file_has_a_checksum() {
    let bytes = twice_sealed();
    for budget in [1, 5000, u64::MAX] {
        let (disk, mem) = checked(&bytes);
        let mut opening = ShelfLoader::new(&disk, NAME).unwrap();
        let opened = loop {
            if let Some(opened) = opening.step(budget).unwrap() {
                break opened;
            }
        };
        let file = opened.shelf.file();
        for at in (0..bytes.len() as u64).step_by(61).chain([bytes.len() as u64 - 1]) {
            flip(&mem, at);
            assert!(is_rot(&file, at), "byte {at}, steps of {budget}");
            flip(&mem, at);
        }
        assert_eq!(get(&mem, NAME), bytes);
        opened.shelf.load(Oid(2)).unwrap().unwrap();
    }
}

#[test]
fn damaged_objects_of_an_open_file_are_not_loaded() {
    let (disk, mem) = checked(&twice_sealed());
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    let at = shelf.tip().offset;
    commit(&mut shelf, &[(99, b"appended", &[])]);
    // In the data of an object in the base, of one after it, and of one that was appended since.
    for (oid, at) in [(2, 200), (79, at - 300), (99, shelf.tip().offset - 5)] {
        let before = shelf.load(Oid(oid)).unwrap().unwrap();
        flip(&mem, at);
        let error = shelf.load(Oid(oid)).unwrap_err();
        assert_matches!(error, ShelfError::Io(DiskError::Rot { .. }), "{error}");
        flip(&mem, at);
        assert_eq!(shelf.load(Oid(oid)).unwrap().unwrap(), before);
    }
    assert_eq!(shelf.load(Oid(99)).unwrap().unwrap(), record(99, b"appended", &[]));
}

/// In a damaged file, only the part that the chain verifies gets checksums. The saved table says which blocks are
/// damaged.
#[test]
fn the_verified_part_of_a_damaged_file_has_checksums() {
    let bytes = twice_sealed();
    let (disk, mem) = checked(&bytes);
    let shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    shelf.file().sync().unwrap();
    assert_eq!(disk.save_tables(true).unwrap(), 1);
    let rotten = bytes.len() as u64 - 9000;
    flip(&mem, rotten);

    let disk = CheckedDisk::new(Arc::new(mem.clone()));
    let (opened, damage) = Shelf::open_proved(&disk, NAME).unwrap();
    assert_matches!(damage, Some(ShelfError::Corrupt { .. }));
    let (file, torn) = (opened.shelf.file(), opened.torn.unwrap());
    let bad = file.bad_blocks().unwrap().unwrap();
    assert_eq!(bad.offsets, [rotten / CHECK_BLOCK * CHECK_BLOCK]);
    assert_eq!(bad.of.base_hash, opened.shelf.base_hash());
    assert!(file.read_at(torn.offset, &mut [0]).is_ok(), "not verified, so there is no checksum");
    for at in [0, 5000, torn.offset - 1] {
        flip(&mem, at);
        assert!(is_rot(&file, at));
        flip(&mem, at);
    }
    Shelf::cut_torn(&disk, NAME, &torn, "orphans/cut").unwrap();
    assert_eq!(get(&mem, "orphans/cut").len() as u64, torn.len);
    let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
    commit(&mut shelf, &[(99, b"appended", &[])]);
    for at in [torn.offset - 1, torn.offset, torn.offset + 10] {
        flip(&mem, at);
        assert!(is_rot(&file, at));
        flip(&mem, at);
    }

    // If the base cannot be verified, no block gets a checksum.
    flip(&mem, 100);
    let disk = CheckedDisk::new(Arc::new(mem.clone()));
    assert!(Shelf::open_proved(&disk, NAME).is_err());
    let file = disk.open(NAME).unwrap();
    file.read_at(0, &mut vec![0; 10_000]).unwrap();
    assert_eq!(file.bad_blocks().unwrap().unwrap().offsets.first(), Some(&0));
}

#[test]
fn a_scan_that_relies_on_checksums_finds_every_flipped_bit() {
    let bytes = twice_sealed();
    let load =
        |disk: &CheckedDisk| ShelfLoader::new(disk, NAME)?.relying_on_checksums().load_to_end();
    let (disk, mem) = checked(&bytes);
    let file = disk.open(NAME).unwrap();
    assert_eq!(file.checked_base(), None);
    let shelf = load(&disk).unwrap().shelf;
    assert_eq!(file.checked_base(), Some((shelf.base_hash(), shelf.base_end())));
    assert_eq!(load(&disk).unwrap().shelf.tip(), shelf.tip());
    for has_checksums in [true, false] {
        for at in (0..shelf.base_end()).step_by(1999) {
            if !has_checksums {
                file.forget_sums();
            }
            flip(&mem, at);
            assert!(!load(&disk).is_ok_and(|opened| opened.torn.is_none()), "offset {at}");
            flip(&mem, at);
        }
    }
    // The identity alone vouches for nothing.
    load(&disk).unwrap();
    file.truncate(shelf.base_end() - 1).unwrap();
    assert_eq!(file.checked_base(), None);
}
