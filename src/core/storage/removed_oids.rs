//! The file in which a node remembers what packs have removed. `node::state::pack_history` has the rules.
//!
//! It holds a `StoredPackHistory`, and its CRC32C in 4 bytes. A node can do without it, so it is not synced, uses no
//! reserve, and no error counts: a switch to the next generation does not wait for it.

use packmaster_proto::control::StoredPackHistory;
use prost::Message as _;

use super::{Disk, crc, whole};

pub const FILE_NAME: &str = "removed-oids";
/// Two bits for each oid that a packed file can have, and the sets of the recent packs.
const FILE_BYTES_MAX: u64 = 2 << 30;

pub(crate) fn write(disk: &dyn Disk, history: &StoredPackHistory) {
    let bytes = crc::with_checksum(history.encode_to_vec());
    if disk.create(FILE_NAME).and_then(|file| file.write_at(0, &bytes)).is_err() {
        let _ = disk.remove(FILE_NAME);
    }
}

/// None if the file is missing, damaged or unreadable.
pub(crate) fn read(disk: &dyn Disk) -> Option<StoredPackHistory> {
    let bytes = whole::read_if_exists(disk, FILE_NAME, FILE_BYTES_MAX).ok()??;
    StoredPackHistory::decode(crc::strip_checksum(&bytes)?).ok()
}
