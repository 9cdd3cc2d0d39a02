//! How much disk space a node needs for a pack, and how much a pack would free.
//!
//! The check before a pack, the node that is about to build, and the status all use these functions, so they agree
//! about what is enough.

use crate::types::bytes_text as bytes;
use packmaster_proto::control::Beat;

/// Bytes that must stay free on a disk, whatever a node fetches, builds or keeps. With less, a node hands over its
/// mastership, while there is still space for commits in progress.
pub const FREE_BYTES_MIN: u64 = 16 << 20;

/// The part of `FREE_BYTES_MIN` that even a pack which is the last way to free space must leave.
const LAST_RESORT_FREE_BYTES_MIN: u64 = 4 << 20;

/// Free bytes that a node needs to build a new base beside its present file: the part that is not garbage, plus a
/// quarter for new transactions (and because the garbage is an estimate), plus the minimum that must always stay free.
pub fn needed_for_pack(file_bytes: u64, garbage_bytes: u64) -> u64 {
    let live = file_bytes.saturating_sub(garbage_bytes);
    live.saturating_add(live / 4).saturating_add(FREE_BYTES_MIN)
}

/// Like `needed_for_pack`, for a base whose length is known.
pub fn needed_for_base(base_bytes: u64) -> u64 {
    needed_for_pack(base_bytes, 0)
}

/// Free bytes without which a node does not begin to write a new file of this length.
pub(crate) fn needed_to_write_file(bytes: u64) -> u64 {
    bytes.saturating_add(LAST_RESORT_FREE_BYTES_MIN)
}

/// The least free space with which a pack may begin. The disk may then be nearly full until the pack has ended.
pub(crate) fn least_needed_for_base(base_bytes: u64) -> u64 {
    needed_to_write_file(base_bytes.saturating_add(base_bytes / 4))
}

/// Free bytes that this node needs before a pack may begin. A node that is low on space gets its pack as long as that
/// is possible at all, since nothing else would free the space.
pub(crate) fn needed_for_pack_on_node(beat: &Beat) -> u64 {
    let live = beat.file_bytes.saturating_sub(beat.garbage_bytes);
    let is_due = beat.pack_space.is_some_and(|space| space.is_pack_due);
    if is_due { least_needed_for_base(live) } else { needed_for_base(live) }
}

/// The node's free space, plus the older files that it would remove for a pack.
pub(crate) fn room_bytes(beat: &Beat) -> u64 {
    beat.free_bytes.saturating_add(beat.releasable_bytes)
}

/// Free bytes that commits may need until a node has noticed a shortage of space and removed older files.
pub fn reserve_bytes_for_commits(file_bytes: u64) -> u64 {
    FREE_BYTES_MIN + (file_bytes / 8).clamp(5 << 20, 256 << 20)
}

/// The share of a file that is garbage.
pub fn garbage_percent(file_bytes: u64, garbage_bytes: u64) -> u64 {
    garbage_bytes.min(file_bytes).saturating_mul(100) / file_bytes.max(1)
}

/// There is not enough space for a pack. The text is the end of a sentence that begins with the node's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "has {} free and needs {} for a pack: free up space on its disk",
    bytes(*free_bytes),
    bytes(*needed_bytes)
)]
pub struct SpaceShortage {
    free_bytes: u64,
    needed_bytes: u64,
}

/// Checks that the node has enough space for a pack, or can free it.
pub fn check(beat: &Beat) -> Result<(), SpaceShortage> {
    check_free_bytes(room_bytes(beat), needed_for_pack_on_node(beat))
}

/// Checks that `needed_bytes` are free.
pub fn check_free_bytes(free_bytes: u64, needed_bytes: u64) -> Result<(), SpaceShortage> {
    if free_bytes >= needed_bytes {
        Ok(())
    } else {
        Err(SpaceShortage { free_bytes, needed_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_needs_no_space() {
        assert_eq!(needed_for_pack(400 << 20, 200 << 20), (250 << 20) + FREE_BYTES_MIN);
        assert_eq!(needed_for_pack(100, 200), FREE_BYTES_MIN, "an estimate may be too high");
        let beat = |free_bytes, garbage_bytes| Beat {
            file_bytes: 400 << 20,
            free_bytes,
            garbage_bytes,
            ..Beat::default()
        };
        assert_eq!(check(&beat(300 << 20, 200 << 20)), Ok(()));
        let why = check(&beat(300 << 20, 0)).unwrap_err().to_string();
        assert_eq!(
            why,
            "has 300.0 MiB free and needs 516.0 MiB for a pack: free up space on its disk"
        );
    }
}
