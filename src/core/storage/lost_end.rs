//! The record of what a single node knows of missing commits, and of the losses that were accepted.
//!
//! `node::state::missing_commits` has the rules. The file `lost-end` holds a `LostEnd`, and its CRC32C in 4 bytes.
//! Release 0.9.0 reports such a record for an hour, and takes commits. A loss that it has recorded stops nothing.

use packmaster_proto::control::{LossEvidence, LostEnd};
use prost::Message as _;

use super::{Disk, DiskError, crc, whole};

pub(super) const FILE_NAME: &str = "lost-end";
const FILE_BYTES_MAX: u64 = 64 << 10;
/// The name of an empty file that makes the next start accept the loss.
pub const ACCEPT_AT_START: &str = "accept-loss";

/// Stores the record durably.
pub(crate) fn write(disk: &dyn Disk, lost: &LostEnd) -> Result<(), DiskError> {
    whole::write(disk, FILE_NAME, &crc::with_checksum(lost.encode_to_vec()))
}

/// The record. A damaged one may have had evidence, so it reads as evidence that no file satisfies.
pub fn read(disk: &dyn Disk) -> Result<Option<LostEnd>, DiskError> {
    let damaged = || LostEnd {
        evidence: vec![LossEvidence { name: FILE_NAME.into(), ..LossEvidence::default() }],
        ..LostEnd::default()
    };
    let decode = |bytes: Vec<u8>| LostEnd::decode(crc::strip_checksum(&bytes)?).ok();
    let bytes = whole::read_if_exists(disk, FILE_NAME, FILE_BYTES_MAX)?;
    Ok(bytes.map(|bytes| decode(bytes).unwrap_or_else(damaged)))
}

/// The time up to which missing commits are given up, in microseconds since 1970.
pub fn given_up_wall_us(lost: &LostEnd) -> u64 {
    match lost.accepted {
        Some(accepted) => accepted.wall_us,
        None => lost.at_wall_us,
    }
}
