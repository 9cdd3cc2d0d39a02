//! Opens a file although its base is damaged.
//!
//! After a pack, nearly all of a file is its base, which is verified by a single hash. If this hash is wrong at a
//! start, the saved block table (`storage::table_file`) tells which blocks are damaged. Then the file is opened, as if
//! the damage had been found while the node was running. Reads of these blocks fail. They are recorded as suspect, and
//! are repaired from other nodes with the agreed hashes. Until then, loads of objects in them wait.
//!
//! Everything else must be undamaged: the beginning of the file, the offset map and the seal (verified by the table),
//! and all transactions after the base (verified by their chains). The records of the base are not read; the offset map
//! says which objects exist.

use super::suspect_blocks::DamageReportingError;
use crate::shelf::ShelfError;
use crate::shelf::offset_map::OffsetMap;
use crate::shelf::open::ShelfLoader;
use crate::shelf::scan::FIRST_RECORD_OFFSET;
use crate::shelf::store::{OpenedShelf, Shelf};
use crate::shelf::transaction::read_be_u64_at;
use crate::storage::Disk;
use crate::storage::table_file::DataFileIdentity;

/// A file with more damaged blocks is fetched again instead.
const DAMAGED_BLOCKS_MAX: usize = 4096;

impl Shelf {
    /// Opens a file whose base does not match its hash. None if the damage cannot be located, or is in a part that must
    /// be undamaged. Then the file cannot be used.
    pub fn open_with_bad_base(disk: &dyn Disk, name: &str) -> Result<Option<Shelf>, ShelfError> {
        match open_skipping_damaged_base(disk, name) {
            Err(ShelfError::Io(error)) if error.doubted().is_none() => Err(error.into()),
            opened => Ok(opened.unwrap_or(None)),
        }
    }
}

fn open_skipping_damaged_base(disk: &dyn Disk, name: &str) -> Result<Option<Shelf>, ShelfError> {
    let file = disk.open(name)?;
    let mut head = [0; FIRST_RECORD_OFFSET as usize];
    file.read_at(0, &mut head)?;
    let base_end = FIRST_RECORD_OFFSET.saturating_add(read_be_u64_at(&head, 8).unwrap_or_default());
    let Some(map) = OffsetMap::open(&file, base_end)? else { return Ok(None) };
    let mut loader = ShelfLoader::skipping_base(disk, name, &map)?;
    let OpenedShelf { shelf, torn: None } = loader.load_to_end()? else { return Ok(None) };
    let of = DataFileIdentity { generation: shelf.generation(), base_hash: shelf.base_hash() };
    let end = shelf.base_end();
    let Some(bad) = file.believe_saved(of, end, &[0..FIRST_RECORD_OFFSET, base_end..end])? else {
        return Ok(None);
    };
    // If no block is damaged, the table was made from a file that was damaged already.
    if bad.is_empty() || bad.len() > DAMAGED_BLOCKS_MAX {
        return Ok(None);
    }
    if !mutant!(BadBaseServed) {
        shelf.add_suspect_blocks(bad);
    }
    Ok(Some(shelf))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::shelf::adopt;
    use crate::shelf::testing::{commit, get, plain_file, put, record};
    use crate::storage::CHECK_BLOCK;
    use crate::storage::checked::CheckedDisk;
    use crate::storage::mem::MemDisk;
    use crate::types::Oid;

    const NAME: &str = "g00000001.durus";
    const LARGE: usize = 3000;

    fn data(oid: u64) -> Vec<u8> {
        (0..LARGE as u64).map(|at| (at * (oid + 1) % 251) as u8).collect()
    }

    fn checked(mem: &MemDisk) -> CheckedDisk {
        CheckedDisk::new(Arc::new(mem.clone()))
    }

    /// A file with ten objects in the base and some after it, and its saved table. Also returns the offsets of the
    /// base, the offset map, the end of the base and the end of the file.
    fn saved() -> (MemDisk, [u64; 4]) {
        let mem = MemDisk::new();
        let all: Vec<(u64, Vec<u8>)> = (0..10).map(|oid| (oid, data(oid))).collect();
        let base: Vec<(u64, &[u8], &[u64])> =
            all.iter().map(|(oid, data)| (*oid, &data[..], &[][..])).collect();
        put(&mem, NAME, &plain_file(&base, &[]));
        adopt(&mem, NAME).unwrap();
        let disk = checked(&mem);
        let mut shelf = Shelf::open(&disk, NAME).unwrap().shelf;
        for nth in 0..4 {
            commit(&mut shelf, &[(nth, &data(100 + nth), &[])]);
        }
        shelf.file().sync().unwrap();
        assert_eq!(disk.save_tables(true).unwrap(), 1);
        let places = [FIRST_RECORD_OFFSET, 0, shelf.base_end(), shelf.tip().offset];
        let mut head = [0; 16];
        shelf.file().read_at(0, &mut head).unwrap();
        let map_at = FIRST_RECORD_OFFSET + read_be_u64_at(&head, 8).unwrap();
        (mem, [places[0], map_at, places[2], places[3]])
    }

    fn flip(mem: &MemDisk, at: u64) {
        let file = mem.open(NAME).unwrap();
        let mut byte = [0];
        file.read_at(at, &mut byte).unwrap();
        file.write_at(at, &[byte[0] ^ 32]).unwrap();
    }

    #[test]
    fn only_the_damaged_block_of_the_base_cannot_be_read() {
        let (mem, [base, map_at, base_end, _]) = saved();
        let right = get(&mem, NAME);
        let sound = Shelf::open(&mem, NAME).unwrap().shelf;
        // Damage at many places in the records.
        let last = (map_at / CHECK_BLOCK - 1) * CHECK_BLOCK;
        for at in (base.max(CHECK_BLOCK)..last + CHECK_BLOCK).step_by(97) {
            flip(&mem, at);
            let disk = checked(&mem);
            assert!(Shelf::open_proved(&disk, NAME).is_err());
            let shelf = Shelf::open_with_bad_base(&disk, NAME)
                .unwrap()
                .expect("the table locates the damage");
            let block = at / CHECK_BLOCK * CHECK_BLOCK;
            assert_eq!(shelf.take_doubts().into_iter().collect::<Vec<_>>(), [block]);
            assert_eq!((shelf.tip(), shelf.base_end()), (sound.tip(), base_end));
            assert_eq!(
                (shelf.oids(), shelf.garbage_bytes()),
                (sound.oids(), sound.garbage_bytes())
            );
            for oid in 0..10 {
                match shelf.load(Oid(oid)) {
                    Ok(found) => assert_eq!(found, sound.load(Oid(oid)).unwrap(), "{oid}"),
                    Err(error) => assert_eq!(error.blocks(), [block]),
                }
            }
            assert_eq!(shelf.load(Oid(0)).unwrap().unwrap(), record(0, &data(100), &[]));
            let file = shelf.file();
            file.mend(block, &right[block as usize..][..CHECK_BLOCK as usize]).unwrap();
            assert!(
                (0..10).all(|oid| shelf.load(Oid(oid)).unwrap() == sound.load(Oid(oid)).unwrap())
            );
            assert_eq!(get(&mem, NAME), right);
        }
    }

    #[test]
    fn everything_but_the_records_of_the_base_must_be_undamaged() {
        let (mem, [_, map_at, base_end, end]) = saved();
        let opens =
            |mem: &MemDisk| Shelf::open_with_bad_base(&checked(mem), NAME).unwrap().is_some();
        assert!(!opens(&mem), "no damage, so the table belongs to a damaged file");
        flip(&mem, 5000);
        assert!(opens(&mem));
        for at in (0..CHECK_BLOCK).step_by(5).chain((map_at..end).step_by(3)) {
            flip(&mem, at);
            assert!(!opens(&mem), "byte {at} of {end}, map at {map_at}, base up to {base_end}");
            flip(&mem, at);
        }
        let torn = &get(&mem, NAME)[..end as usize - 1];
        let other = MemDisk::new();
        put(&other, NAME, torn);
        assert!(!opens(&other), "torn, without a table");
        let table = "g00000001.durus.crc";
        put(&other, table, &get(&mem, table));
        assert!(!opens(&other), "torn");
        put(&other, NAME, &get(&mem, NAME));
        assert!(opens(&other));
        // A table that belongs to another base.
        mem.open(table).unwrap().write_at(20, &[0; 8]).unwrap();
        assert!(!opens(&mem));
        mem.remove(table).unwrap();
        assert!(!opens(&mem));
    }
}
