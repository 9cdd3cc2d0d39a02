//! The first members of a cluster, on which all later changes of the members build.

use crate::raft::{RaftLog, RaftLogError};
use crate::storage::task::{AMNESIAC, REJOINING};
use crate::storage::{Disk, DiskError, whole};
use crate::types::NodeId;

/// This file holds the ids of the first members as numbers separated by spaces, and their CRC32C as 8 hex digits.
pub const MEMBERS: &str = "members";
const MEMBERS_BYTES_MAX: u64 = 4096;

/// Stores the ids of the first members durably.
pub fn write_founders(disk: &dyn Disk, ids: &[NodeId]) -> Result<(), DiskError> {
    let text = ids.iter().map(|id| id.to_string()).collect::<Vec<_>>().join(" ");
    let sum = crc32c::crc32c(text.as_bytes());
    whole::write(disk, MEMBERS, format!("{text} {sum:08x}\n").as_bytes())
}

/// Whether the directory has a Raft log that the next start will use.
pub fn has_usable_raft_log(disk: &dyn Disk) -> Result<bool, DiskError> {
    let log = match RaftLog::look(disk, "") {
        Ok(Some(log)) => log,
        Err(RaftLogError::Disk(error)) => return Err(error),
        Ok(None) | Err(_) => return Ok(false),
    };
    Ok(!(disk.exists(REJOINING)? && (log.is_empty() || disk.exists(AMNESIAC)?)))
}

/// Reads the ids of the first members from the file `name`; None if it is missing or damaged.
pub fn read_founders(disk: &dyn Disk, name: &str) -> Result<Option<Vec<NodeId>>, DiskError> {
    Ok(whole::read_if_exists(disk, name, MEMBERS_BYTES_MAX)?
        .and_then(|bytes| parse_checksummed_ids(&bytes)))
}

fn parse_checksummed_ids(bytes: &[u8]) -> Option<Vec<NodeId>> {
    let (ids, sum) = str::from_utf8(bytes).ok()?.trim_end().rsplit_once(' ')?;
    let is_intact = u32::from_str_radix(sum, 16).ok()? == crc32c::crc32c(ids.as_bytes());
    if is_intact { ids.split(' ').map(|id| id.parse().ok().map(NodeId)).collect() } else { None }
}
