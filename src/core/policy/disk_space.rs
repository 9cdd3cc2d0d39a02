//! How much disk space a node needs for a pack, and how much it has.
//!
//! The *capacity* of a node is what it can use for its current file and the next one: their lengths, the free space,
//! and the older files that it can release. Commits and packs do not change it. The *room* is the capacity less the
//! current file.

pub use crate::storage::disk_space::{FREE_BYTES_MIN, needed_for_extra_file};
use crate::types::bytes_text as bytes;
use packmaster_proto::control::{Beat, SpaceReport};

/// The part of `FREE_BYTES_MIN` that even a pack which is the last way to free space must leave.
const LAST_RESORT_FREE_BYTES_MIN: u64 = 4 << 20;

/// Free bytes that a node needs to build a new base beside its present file: the base, plus a quarter for new
/// transactions, plus the minimum that must always stay free.
pub fn needed_for_base(base_bytes: u64) -> u64 {
    needed_for_extra_file(base_bytes.saturating_add(base_bytes / 4))
}

/// Free bytes without which a node does not begin to write a new file of this length.
pub(crate) fn needed_to_write_file(bytes: u64) -> u64 {
    bytes.saturating_add(LAST_RESORT_FREE_BYTES_MIN)
}

/// The least room with which a pack may begin. Commits then wait for its end. The sixteenth is for the index, and
/// because the length of the base is an estimate.
pub(crate) fn least_needed_for_base(base_bytes: u64) -> u64 {
    needed_to_write_file(base_bytes.saturating_add(base_bytes / 16))
}

/// The node's report, once it has measured its disk.
pub(crate) fn reported_sizes(beat: &Beat) -> Option<SpaceReport> {
    beat.pack_space.filter(|space| space.capacity_bytes != 0)
}

pub(crate) fn capacity_bytes(beat: &Beat) -> u64 {
    let estimate = beat.free_bytes.saturating_add(beat.releasable_bytes);
    reported_sizes(beat).map_or(estimate.saturating_add(beat.file_bytes), |it| it.capacity_bytes)
}

pub(crate) fn room_bytes(beat: &Beat) -> u64 {
    capacity_bytes(beat).saturating_sub(beat.file_bytes)
}

/// The most that a pack would keep of the node's file.
pub(crate) fn live_bytes(beat: &Beat) -> u64 {
    let estimate = beat.file_bytes.saturating_sub(beat.garbage_bytes);
    reported_sizes(beat).map_or(estimate, |space| space.live_bytes)
}

/// Whether the node could store a file of this length, if it kept no other.
pub(crate) fn can_hold(beat: &Beat, file_bytes: u64) -> bool {
    capacity_bytes(beat) >= needed_to_write_file(file_bytes)
}

/// Whether the node is out of sync, and the master's file is too long for it. It then waits for a base.
pub(crate) fn is_waiting_for_base(beat: &Beat, master_file_bytes: u64) -> bool {
    !beat.in_step && reported_sizes(beat).is_some() && !can_hold(beat, master_file_bytes)
}

/// The room that this node needs for a pack. A node that is low on space gets its pack as long as that is possible at
/// all, since nothing else would free the space. Sizes that may be too high get no margin either.
pub(crate) fn needed_for_pack_on_node(beat: &Beat) -> u64 {
    let live = live_bytes(beat);
    let is_due =
        beat.pack.is_some() || beat.pack_space.is_some_and(|it| it.is_pack_due || it.is_measuring);
    if is_due { least_needed_for_base(live) } else { needed_for_base(live) }
}

/// Free bytes that commits may need until a node has noticed a shortage of space and removed older files.
pub fn reserve_bytes_for_commits(file_bytes: u64) -> u64 {
    FREE_BYTES_MIN + (file_bytes / 8).clamp(5 << 20, 256 << 20)
}

/// The share of a file that is garbage.
pub(crate) fn garbage_percent(file_bytes: u64, garbage_bytes: u64) -> u64 {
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
pub(crate) fn check_free_bytes(free_bytes: u64, needed_bytes: u64) -> Result<(), SpaceShortage> {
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
        let beat = |free_bytes, garbage_bytes| Beat {
            file_bytes: 400 << 20,
            free_bytes,
            garbage_bytes,
            ..Beat::default()
        };
        assert_eq!(check(&beat(300 << 20, 200 << 20)), Ok(()));
        assert_eq!(check(&beat(FREE_BYTES_MIN, 500 << 20)), Ok(()), "an estimate may be too high");
        let why = check(&beat(300 << 20, 0)).unwrap_err().to_string();
        assert_eq!(
            why,
            "has 300.0 MiB free and needs 516.0 MiB for a pack: free up space on its disk"
        );
    }
}
