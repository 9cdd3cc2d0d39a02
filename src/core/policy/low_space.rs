//! The forecast: when a node's disk space is low, so that it marks its file and asks for a pack.
//!
//! Space is *low* when the room exceeds what a pack needs by less than a margin, and by less than what clients are
//! expected to write during the pack. The forecast only spares clients the wait at the line (`pack_room`). If it is
//! wrong, the disks are still safe.

use super::disk_space::{FREE_BYTES_MIN, needed_for_base};

/// The margin is at least this fraction of the space that the node can use.
const SPACE_MARGIN_DIVISOR: u64 = 8;
/// The assumed speed of a pack, in bytes read and written per second, unless `pack.rate` is lower.
const PACK_BYTES_PER_S: u64 = 16 << 20;
/// The assumed duration of a pack of an empty file, including the removal of the older file.
const PACK_DURATION_MS_MIN: u64 = 5000;

/// The sizes on one node's disk, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceFacts {
    pub capacity_bytes: u64,
    pub file_bytes: u64,
    /// The length of the base that a pack would build.
    pub live_bytes: u64,
    pub growth_during_pack_bytes: u64,
    /// A pack that frees less never helps.
    pub gain_bytes_min: u64,
}

impl SpaceFacts {
    #[cfg(test)]
    fn has_room_for_pack(&self) -> bool {
        self.capacity_bytes >= self.file_bytes + needed_for_base(self.live_bytes)
    }

    /// The room that a pack needs, plus the margin. The margin holds enough garbage for a pack to help.
    fn needed_bytes_with_margin(&self) -> u64 {
        let usable = self.capacity_bytes.saturating_sub(FREE_BYTES_MIN);
        let for_garbage = self.live_bytes / 3 + self.gain_bytes_min * 3 / 2;
        needed_for_base(self.live_bytes) + for_garbage.max(usable / SPACE_MARGIN_DIVISOR)
    }

    /// Whether a pack should begin now, if it helps.
    pub fn is_space_low(&self) -> bool {
        // During a pack, commits are written to both files.
        let growth_bytes = self.growth_during_pack_bytes.saturating_mul(2);
        let room_bytes = self.capacity_bytes.saturating_sub(self.file_bytes);
        room_bytes < self.needed_bytes_with_margin().saturating_add(growth_bytes)
    }

    /// Whether space would be low even right after a pack: the live data is too large for the disk.
    pub fn is_disk_too_small(&self) -> bool {
        self.capacity_bytes < self.live_bytes + self.needed_bytes_with_margin()
    }
}

/// About how long it takes from the finding that space is low to the end of the pack. `rate` is the setting
/// `pack.rate`.
pub fn estimated_pack_ms(file_bytes: u64, live_bytes: u64, voters: u64, rate: u64) -> u64 {
    let marks = 2 * (file_bytes + live_bytes);
    let builds = voters * (file_bytes + 4 * live_bytes);
    let speed = if rate == 0 { PACK_BYTES_PER_S } else { rate.min(PACK_BYTES_PER_S) };
    PACK_DURATION_MS_MIN.saturating_add((marks + builds).saturating_mul(1000) / speed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// All sizes are in MiB.
    fn disk(size: u64, file: u64, live: u64) -> SpaceFacts {
        SpaceFacts {
            capacity_bytes: size * MIB,
            file_bytes: file * MIB,
            live_bytes: live * MIB,
            gain_bytes_min: 4 * MIB,
            ..SpaceFacts::default()
        }
    }

    #[test]
    fn unless_the_disk_is_outgrown_a_pack_helps_and_fits_when_space_becomes_low() {
        for size in [48, 64, 100, 1000, 100_000] {
            for live in (1..size / 2).step_by(1 + size as usize / 100) {
                if disk(size, live, live).is_disk_too_small() {
                    assert!(size < 4 * live + 32, "{live} of {size} MiB");
                    continue;
                }
                let helps = |file: &u64| {
                    disk(size, *file, live).is_space_low() && file - live >= (live / 8).max(4)
                };
                let due = disk(size, (live..size).find(helps).unwrap(), live);
                assert!(due.has_room_for_pack(), "{due:?}");
            }
        }
    }

    #[test]
    fn growing_live_data_outgrows_the_disk_while_a_pack_still_fits() {
        for size in [64, 100, 1000, 100_000] {
            let live = (1..size).find(|live| disk(size, *live, *live).is_disk_too_small()).unwrap();
            assert!(disk(size, live + 4, live).has_room_for_pack(), "{live} of {size} MiB");
        }
    }

    #[test]
    fn fast_writers_make_space_low_earlier() {
        let quiet = disk(100, 30, 20);
        let busy = SpaceFacts { growth_during_pack_bytes: 10 * MIB, ..quiet };
        assert!(!quiet.is_space_low() && busy.is_space_low() && !busy.is_disk_too_small());
        assert!(
            estimated_pack_ms(MIB << 10, MIB, 3, MIB) > estimated_pack_ms(MIB << 10, MIB, 3, 0)
        );
    }
}
