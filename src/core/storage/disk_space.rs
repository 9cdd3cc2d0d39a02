//! Records how much space a node needs after it has stopped because the disk was full.
//!
//! A write that finds no space even with the reserve (`reserve`) ends the process. After an immediate restart, the same
//! write would fail again. So the file `room` says how many bytes must be free before the next start. It is created at
//! the first start, while there is space, and overwritten in place. It holds this number (8 bytes) and its CRC32C (4
//! bytes), both big-endian; 0 means that nothing is needed. The file is only a hint: if it is lost or damaged, the node
//! starts, and may stop again.

use super::{Disk, DiskError, crc, whole};

const FILE_NAME: &str = "room";
const FILE_BYTES: usize = 12;
/// Bytes needed in addition to the failed write: for the start and the first seconds after it.
pub const START_BYTES: u64 = 4 << 20;

/// Bytes that must stay free on a disk, whatever a node fetches, builds or keeps. With less, a node hands over its
/// mastership, while there is still space for commits in progress.
pub const FREE_BYTES_MIN: u64 = 16 << 20;

/// The one rule for a file that commits do not need, such as an upload or an index: the free bytes without which a
/// node does not write it.
pub fn needed_for_extra_file(bytes: u64) -> u64 {
    bytes.saturating_add(FREE_BYTES_MIN)
}

/// Time after which the space of a removed file of this length can be written to. Another thread closes a large file.
pub fn removal_ms(bytes: u64) -> u64 {
    1000 + 2 * (bytes >> 20)
}

/// Creates the file, or records that nothing is needed any more.
pub fn create_or_clear_record(disk: &dyn Disk) -> Result<(), DiskError> {
    if !disk.exists(FILE_NAME)? {
        return whole::write_without_dir_sync(disk, FILE_NAME, &encode(0));
    }
    clear_record(disk)
}

pub(super) fn clear_record(disk: &dyn Disk) -> Result<(), DiskError> {
    if free_bytes_needed_to_start(disk) == 0 { Ok(()) } else { overwrite_needed_bytes(disk, 0) }
}

fn overwrite_needed_bytes(disk: &dyn Disk, needed: u64) -> Result<(), DiskError> {
    let file = disk.open(FILE_NAME)?;
    file.write_at(0, &encode(needed))?;
    file.sync()
}

/// Bytes that must be free before this node starts.
pub fn free_bytes_needed_to_start(disk: &dyn Disk) -> u64 {
    let mut bytes = vec![0; FILE_BYTES];
    let read = disk.open(FILE_NAME).and_then(|file| file.read_at(0, &mut bytes));
    read.ok().and_then(|()| decode(&bytes)).unwrap_or(0)
}

/// If `error` is an I/O error for a full disk, records how much space is needed for `bytes` more bytes, and returns an
/// error that says so. Returns any other error unchanged.
pub fn note_if_full(disk: &dyn Disk, error: DiskError, bytes: u64) -> DiskError {
    if !(matches!(error, DiskError::Io { .. }) && error.is_no_space()) {
        return error;
    }
    let needed = bytes.saturating_add(START_BYTES);
    let free = disk.free_bytes().unwrap_or(0);
    // If this fails as well, the process still exits with the first error.
    let what = match overwrite_needed_bytes(disk, needed) {
        Ok(()) => error.to_string(),
        Err(second) => format!("{error} (and this cannot be recorded: {second})"),
    };
    DiskError::NoSpace { what, needed, free }
}

fn encode(needed: u64) -> Vec<u8> {
    crc::with_checksum(needed.to_be_bytes().to_vec())
}

fn decode(bytes: &[u8]) -> Option<u64> {
    crc::strip_checksum(bytes)?.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::mem::MemDisk;

    fn io(kind: std::io::ErrorKind) -> DiskError {
        DiskError::Io { verb: "write".into(), name: "g".into(), source: kind.into() }
    }

    #[test]
    fn the_needed_space_is_recorded_for_the_next_start() {
        let disk = MemDisk::new();
        assert_eq!(free_bytes_needed_to_start(&disk), 0);
        create_or_clear_record(&disk).unwrap();
        let other = note_if_full(&disk, io(std::io::ErrorKind::InvalidInput), 100);
        assert!(!other.is_no_space());
        assert_eq!(free_bytes_needed_to_start(&disk), 0);
        for kind in [std::io::ErrorKind::StorageFull, std::io::ErrorKind::QuotaExceeded] {
            let error = note_if_full(&disk, io(kind), 100);
            assert!(error.is_no_space(), "{error}");
            assert_eq!(free_bytes_needed_to_start(&disk), START_BYTES + 100);
            create_or_clear_record(&disk).unwrap();
            assert_eq!(free_bytes_needed_to_start(&disk), 0);
        }
        disk.open(FILE_NAME).unwrap().write_at(3, &[1]).unwrap();
        assert_eq!(free_bytes_needed_to_start(&disk), 0, "a damaged file is ignored");
    }
}
