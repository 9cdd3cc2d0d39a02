//! Records how far the current data file is durable, and whether the last process exited cleanly.
//!
//! **Why it is needed.** After a failed write-back, Linux keeps the new bytes in the page cache and marks them as
//! clean. The next process reads and verifies them, its fsync writes nothing, and they are lost at the next power
//! failure. So verified bytes may not be durable. After an unclean stop, everything after the recorded offset is
//! therefore *written again* before it is synced and used (see `again`). Without a record, that is the whole file.
//!
//! **Holes.** A power failure can leave a hole in unsynced bytes: missing sectors, and a valid transaction after them.
//! Damage looks the same, so only the record tells the two apart. Bytes that were never synced were never acknowledged.
//! A single node gives them up at its start, and a cluster in an election (`failover::election::torn`). Damaged synced
//! bytes are never given up.
//!
//! **The record** is never ahead of the disk. After each sync of the current file, and before the core learns of that
//! sync, the new offset is *noted*: written, but not synced. So after a crash of the process the record covers every
//! acknowledged commit. A power failure may lose or tear the note. Then the last synced record counts. The record is
//! synced about once a second, when it is lowered before a cut, and at each start.
//!
//! The file `synced` has two slots, 4096 bytes apart, which are overwritten in place, so that it needs no space on a
//! full disk. Each slot holds five big-endian numbers: a count that grows with each record (8 bytes), generation (8),
//! offset (8), flags (8; 1: clean, 2: a note), and the CRC32C of these (4). The valid slot with the greater count is
//! the record. The slot with the last synced record is never the one that is overwritten. If the newer slot could be
//! lost and the older one would be wrong (after a cut or a start), both are written.
//!
//! Earlier versions wrote 20 bytes: generation, offset and their CRC32C.

use std::sync::Arc;

use super::{Disk, DiskError, DiskFile, crc, whole};
use crate::types::Generation;

/// Name of the record's file.
pub const SYNCED: &str = "synced";
/// Distance of the slots in bytes: different sectors on all known disks.
const SLOT_LEN: usize = 4096;
const SLOT_USED_BYTES: usize = 36;
const LEGACY_FILE_BYTES: usize = 20;
const CLEAN_EXIT_FLAG: u64 = 1;
const NOTE_FLAG: u64 = 2;

/// The contents of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncedPosition {
    /// The record says nothing about files of other generations.
    pub generation: Generation,
    /// The file of `generation` is durable up to this offset.
    pub offset: u64,
    /// The process exited with everything durable. Then the file is `offset` bytes long.
    pub clean: bool,
}

impl SyncedPosition {
    fn encode_slot(self, count: u64) -> Vec<u8> {
        let flags = if self.clean { CLEAN_EXIT_FLAG } else { 0 };
        let mut slot = encode_numbers([count, self.generation.0, self.offset, flags]);
        slot.resize(SLOT_LEN, 0);
        slot
    }
}

fn encode_numbers(numbers: [u64; 4]) -> Vec<u8> {
    crc::with_checksum(numbers.map(u64::to_be_bytes).concat())
}

/// The slots to overwrite.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotsToOverwrite {
    /// Only the slot that does not have the last synced record.
    One,
    Both,
}

/// The newest record and its place.
struct NewestSyncedRecord {
    slot: usize,
    write_count: u64,
    position: SyncedPosition,
    is_note: bool,
}

impl NewestSyncedRecord {
    /// The offset of the slot that may be overwritten.
    fn spare_slot_offset(&self) -> u64 {
        let slot = if self.is_note { self.slot } else { 1 - self.slot };
        (slot * SLOT_LEN) as u64
    }
}

/// Writes notes, each with one system call. It is valid until anything else writes or replaces the file.
pub(super) struct NoteWriter {
    file: Arc<dyn DiskFile>,
    slot_offset: u64,
    write_count: u64,
}

impl NoteWriter {
    /// None if another program has removed or spoilt the file. The next synced record repairs that.
    pub fn open(disk: &dyn Disk) -> Result<Option<NoteWriter>, DiskError> {
        let file = match disk.open(SYNCED) {
            Err(DiskError::Missing { .. }) => return Ok(None),
            opened => opened?,
        };
        let bytes = whole::read_prefix(&*file, 2 * SLOT_LEN as u64)?;
        let newest = decode_newest_record(&bytes).filter(|_| bytes.len() == 2 * SLOT_LEN);
        Ok(newest.map(|newest| NoteWriter {
            file,
            slot_offset: newest.spare_slot_offset(),
            write_count: newest.write_count + 1,
        }))
    }

    /// Notes that the file of `generation` is durable up to `offset`.
    pub fn note(&self, generation: Generation, offset: u64) -> Result<(), DiskError> {
        let note = encode_numbers([self.write_count, generation.0, offset, NOTE_FLAG]);
        match self.file.write_at(self.slot_offset, &note) {
            // A file system that copies on write is full. The reserve is kept for what cannot be left out.
            Err(error) if error.is_write_without_space() => Ok(()),
            written => written,
        }
    }
}

/// Records that the file of `generation` is durable up to `offset`. The directory is not synced, so a power failure may
/// lose a newly created `synced` file. Then no part of the data file is known to be durable.
pub fn write(disk: &dyn Disk, generation: Generation, offset: u64) -> Result<(), DiskError> {
    let is_further =
        |before: SyncedPosition| before.generation == generation && before.offset > offset;
    // An earlier record with a greater offset belongs to another file of this generation, and must not survive.
    let was_further = read(disk)?.is_some_and(is_further);
    let slots = if was_further { SlotsToOverwrite::Both } else { SlotsToOverwrite::One };
    write_record(disk, SyncedPosition { generation, offset, clean: false }, slots)
}

/// Like `write`, but keeps a greater offset, which later appends have noted.
pub(super) fn raise(disk: &dyn Disk, generation: Generation, offset: u64) -> Result<(), DiskError> {
    let noted = if !mutant!(NoteLowered) { recorded_offset(disk, generation)? } else { 0 };
    let position = SyncedPosition { generation, offset: offset.max(noted), clean: false };
    write_record(disk, position, SlotsToOverwrite::One)
}

/// Like `write`, for a start or a cut: overwrites both slots, so that earlier records no longer count.
pub fn begin(disk: &dyn Disk, generation: Generation, offset: u64) -> Result<(), DiskError> {
    write_record(disk, SyncedPosition { generation, offset, clean: false }, SlotsToOverwrite::Both)
}

/// Lowers the record to `offset` before the current file is cut there and other bytes are written after the cut.
pub(crate) fn lower_offset_to(disk: &dyn Disk, offset: u64) -> Result<(), DiskError> {
    match read(disk)? {
        _ if mutant!(NoteOutlivesCut) => Ok(()),
        Some(note) if note.offset > offset => begin(disk, note.generation, offset),
        Some(_) => Ok(()),
        // The record is unreadable now, but may be readable later.
        None if disk.exists(SYNCED)? => reset_to_zero(disk),
        None => Ok(()),
    }
}

/// Records a clean exit: all `len` bytes of the current file are durable, and this process writes nothing more.
pub fn record_clean_exit(
    disk: &dyn Disk,
    generation: Generation,
    len: u64,
) -> Result<(), DiskError> {
    let position = SyncedPosition { generation, offset: len, clean: true };
    write_record(disk, position, SlotsToOverwrite::One)
}

/// Clears the previous process's record of a clean exit, because this process is about to write.
pub(crate) fn clear_clean_exit(disk: &dyn Disk) -> Result<(), DiskError> {
    match read(disk)? {
        Some(note) if note.clean => begin(disk, note.generation, note.offset),
        _ => Ok(()),
    }
}

/// Resets the record, because another file becomes the current one and nothing is known about that file.
pub(crate) fn reset_to_zero(disk: &dyn Disk) -> Result<(), DiskError> {
    begin(disk, Generation(0), 0)
}

/// The newest record.
pub fn read(disk: &dyn Disk) -> Result<Option<SyncedPosition>, DiskError> {
    Ok(read_newest_record(disk)?.map(|newest| newest.position))
}

/// The recorded durable offset of the file of `generation`; 0 if there is none.
pub fn recorded_offset(disk: &dyn Disk, generation: Generation) -> Result<u64, DiskError> {
    let note = read(disk)?.filter(|note| note.generation == generation);
    Ok(note.map_or(0, |note| note.offset))
}

fn read_newest_record(disk: &dyn Disk) -> Result<Option<NewestSyncedRecord>, DiskError> {
    let bytes = whole::read_if_exists(disk, SYNCED, 2 * SLOT_LEN as u64)?;
    Ok(bytes.and_then(|bytes| decode_newest_record(&bytes)))
}

fn decode_newest_record(bytes: &[u8]) -> Option<NewestSyncedRecord> {
    if bytes.len() <= LEGACY_FILE_BYTES {
        let position = decode_legacy_record(bytes)?;
        return Some(NewestSyncedRecord { slot: 0, write_count: 0, position, is_note: false });
    }
    let slots = bytes.chunks(SLOT_LEN).enumerate();
    let whole = slots.filter_map(|(slot, bytes)| decode_slot(slot, bytes));
    whole.max_by_key(|newest| newest.write_count)
}

fn write_record(
    disk: &dyn Disk,
    note: SyncedPosition,
    slots: SlotsToOverwrite,
) -> Result<(), DiskError> {
    let newest = read_newest_record(disk)?;
    let count = newest.as_ref().map_or(0, |newest| newest.write_count) + 1;
    let has_both_slots = disk.exists(SYNCED)? && disk.open(SYNCED)?.len()? == 2 * SLOT_LEN as u64;
    let both = || [note.encode_slot(count), note.encode_slot(count + 1)].concat();
    if !has_both_slots {
        return whole::write_without_dir_sync(disk, SYNCED, &both());
    }
    let file = disk.open(SYNCED)?;
    match (slots, newest) {
        (SlotsToOverwrite::One, Some(newest)) => {
            super::reserve::overwrite(
                disk,
                &*file,
                newest.spare_slot_offset(),
                &note.encode_slot(count),
            )?;
        }
        _ => super::reserve::overwrite(disk, &*file, 0, &both())?,
    }
    file.sync()
}

fn decode_slot(slot: usize, bytes: &[u8]) -> Option<NewestSyncedRecord> {
    let numbers = crc::strip_checksum(bytes.get(..SLOT_USED_BYTES)?)?;
    let number = |at: usize| Some(u64::from_be_bytes(numbers[at..at + 8].try_into().ok()?));
    let (generation, flags) = (Generation(number(8)?), number(24)?);
    let position =
        SyncedPosition { generation, offset: number(16)?, clean: flags == CLEAN_EXIT_FLAG };
    Some(NewestSyncedRecord {
        slot,
        write_count: number(0)?,
        position,
        is_note: flags == NOTE_FLAG,
    })
}

fn decode_legacy_record(bytes: &[u8]) -> Option<SyncedPosition> {
    let numbers = crc::strip_checksum(bytes.get(..LEGACY_FILE_BYTES)?)?;
    let number = |at: usize| Some(u64::from_be_bytes(numbers[at..at + 8].try_into().ok()?));
    Some(SyncedPosition { generation: Generation(number(0)?), offset: number(8)?, clean: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;

    const FIRST: Generation = Generation(1);

    fn spoil_newest(disk: &MemDisk) {
        let at = read_newest_record(disk).unwrap().unwrap().slot * SLOT_LEN;
        disk.open(SYNCED).unwrap().write_at(at as u64, &[9; 40]).unwrap();
    }

    #[test]
    fn a_record_counts_for_one_generation_and_not_if_unreadable() {
        let disk = MemDisk::default();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 0);
        for offset in [500, 700, 900] {
            write(&disk, FIRST, offset).unwrap();
            assert_eq!(recorded_offset(&disk, FIRST).unwrap(), offset);
        }
        assert_eq!(recorded_offset(&disk, Generation(2)).unwrap(), 0);
        for bytes in [vec![], vec![7; LEGACY_FILE_BYTES], vec![7; 3], vec![7; 2 * SLOT_LEN]] {
            let file = disk.create(SYNCED).unwrap();
            file.write_at(0, &bytes).unwrap();
            assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 0, "{} bytes", bytes.len());
        }
        write(&disk, FIRST, 800).unwrap();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 800);
    }

    #[test]
    fn the_newer_valid_slot_counts() {
        let disk = MemDisk::default();
        (1..=5).for_each(|n| write(&disk, FIRST, n * 100).unwrap());
        spoil_newest(&disk);
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 400);
        // After a cut, neither slot may contain a greater offset.
        write(&disk, FIRST, 600).unwrap();
        lower_offset_to(&disk, 300).unwrap();
        spoil_newest(&disk);
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 300);
        lower_offset_to(&disk, 350).unwrap();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 300, "a cut never increases it");
    }

    #[test]
    fn the_last_synced_record_outlives_all_notes_and_the_write_after_them() {
        let disk = MemDisk::default();
        assert!(NoteWriter::open(&disk).unwrap().is_none());
        begin(&disk, FIRST, 100).unwrap();
        for offset in [200, 300] {
            NoteWriter::open(&disk).unwrap().unwrap().note(FIRST, offset).unwrap();
            assert_eq!(recorded_offset(&disk, FIRST).unwrap(), offset);
        }
        raise(&disk, FIRST, 200).unwrap();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 300);
        spoil_newest(&disk);
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 100);
    }

    #[test]
    fn a_clean_end_does_not_count_after_the_next_start() {
        let disk = MemDisk::default();
        assert_eq!(read(&disk).unwrap(), None);
        record_clean_exit(&disk, FIRST, 700).unwrap();
        assert_eq!(
            read(&disk).unwrap(),
            Some(SyncedPosition { generation: FIRST, offset: 700, clean: true })
        );
        clear_clean_exit(&disk).unwrap();
        assert_eq!(
            read(&disk).unwrap(),
            Some(SyncedPosition { generation: FIRST, offset: 700, clean: false })
        );
        spoil_newest(&disk);
        assert!(!read(&disk).unwrap().unwrap().clean, "neither slot is marked clean any more");
    }

    #[test]
    fn a_record_of_an_earlier_version_is_read_and_replaced() {
        let disk = MemDisk::default();
        let mut bytes = [1u64.to_be_bytes(), 900u64.to_be_bytes()].concat();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_be_bytes());
        disk.create(SYNCED).unwrap().write_at(0, &bytes).unwrap();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 900);
        write(&disk, FIRST, 1000).unwrap();
        assert_eq!(recorded_offset(&disk, FIRST).unwrap(), 1000);
    }
}
