//! Records that a single node has continued with a file that was shorter than it had synced.
//!
//! Such a node has no other source for the missing commits, and an administrator may have put an older copy there on
//! purpose. So it starts, and the status reports the loss. The record is durable before `synced` forgets the former
//! length, so no restart hides the loss. The file `lost-end` holds the newest `LostEnd`, and its CRC32C in 4 bytes.

use packmaster_proto::control::LostEnd;
use prost::Message as _;

use super::{Disk, DiskError, crc, whole};

const FILE_NAME: &str = "lost-end";
const FILE_BYTES_MAX: u64 = 4096;

/// Records a loss durably.
pub fn write(disk: &dyn Disk, lost: &LostEnd) -> Result<(), DiskError> {
    whole::write(disk, FILE_NAME, &crc::with_checksum(lost.encode_to_vec()))
}

/// The newest loss. A damaged record counts as none, since it only serves to inform people.
pub fn read(disk: &dyn Disk) -> Result<Option<LostEnd>, DiskError> {
    let bytes = whole::read_if_exists(disk, FILE_NAME, FILE_BYTES_MAX)?;
    Ok(bytes.and_then(|bytes| LostEnd::decode(crc::strip_checksum(&bytes)?).ok()))
}
