//! When a node's disk space is low, and whether a pack would help.
//!
//! A pack needs space beside the present file, so it must begin while that space is still there. The *room* of a node
//! is its free space plus the older files, which it can release. Space is *low* when the room exceeds what a pack needs
//! by less than a margin, and by less than what clients are expected to write during the pack.
//!
//! Each node judges its own disk, with the result of its own mark. So the judgement does not depend on who leads Raft,
//! and a pack that would free little is never due, however many packs came before it.

use super::disk_space::{FREE_BYTES_MIN, needed_for_base, needed_to_write_file};
use crate::control::DecisionKind;

/// The margin is at least this fraction of the space that the node can use.
const SPACE_MARGIN_DIVISOR: u64 = 8;
/// A pack helps only if it frees at least this fraction of what it must write.
const WORTHWHILE_GAIN_DIVISOR: u64 = 8;
/// The assumed speed of a pack, in bytes read and written per second, unless `pack.rate` is lower.
const PACK_BYTES_PER_S: u64 = 16 << 20;
/// The assumed duration of a pack of an empty file, including the removal of the older file.
const PACK_DURATION_MS_MIN: u64 = 5000;

/// The sizes on one node's disk, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceFacts {
    /// The free space, plus the older files that are kept only by number or age.
    pub spare_bytes: u64,
    /// The older files that members, the archive or the undoing of a restore need.
    pub needed_old_file_bytes: u64,
    pub file_bytes: u64,
    /// The length of the base that a pack would build.
    pub live_bytes: u64,
    pub growth_during_pack_bytes: u64,
    /// A pack that frees less never helps.
    pub gain_bytes_min: u64,
}

impl SpaceFacts {
    fn room_bytes(&self) -> u64 {
        self.spare_bytes.saturating_add(self.needed_old_file_bytes)
    }

    pub fn has_room_for_pack(&self) -> bool {
        self.room_bytes() >= needed_for_base(self.live_bytes)
    }

    /// The length up to which the file may grow during a pack that begins now, without taking the space of that pack.
    /// None if the pack lacks that space already.
    pub fn file_limit_during_pack(&self) -> Option<u64> {
        // The seal's estimate of the base may be a little higher.
        let needed =
            needed_to_write_file(self.live_bytes + self.live_bytes / 16 + self.gain_bytes_min / 4);
        Some(self.file_bytes + self.room_bytes().checked_sub(needed)? / 2)
    }

    /// What a pack must free to be worth its work.
    pub fn worthwhile_gain_bytes(&self) -> u64 {
        (self.live_bytes / WORTHWHILE_GAIN_DIVISOR).max(self.gain_bytes_min)
    }

    /// The room that a pack needs, plus the margin. The margin holds enough garbage for a pack to help.
    fn needed_bytes_with_margin(&self) -> u64 {
        let usable =
            self.room_bytes().saturating_add(self.file_bytes).saturating_sub(FREE_BYTES_MIN);
        let for_garbage = self.live_bytes / 3 + self.gain_bytes_min * 3 / 2;
        needed_for_base(self.live_bytes)
            .saturating_add(for_garbage.max(usable / SPACE_MARGIN_DIVISOR))
    }

    /// Whether a pack should begin now, if it helps.
    pub fn is_space_low(&self) -> bool {
        // During a pack, commits are written to both files.
        let growth_bytes = self.growth_during_pack_bytes.saturating_mul(2);
        let wanted = self.needed_bytes_with_margin().saturating_add(growth_bytes);
        // A pack at this time can still spare the files that others need.
        let is_last_chance_for_held =
            (needed_for_base(self.live_bytes)..wanted).contains(&self.spare_bytes);
        self.room_bytes() < wanted || is_last_chance_for_held
    }

    /// Whether space would be low even right after a pack: the live data is too large for the disk.
    pub fn is_disk_too_small(&self) -> bool {
        let garbage = self.file_bytes.saturating_sub(self.live_bytes);
        self.room_bytes().saturating_add(garbage) < self.needed_bytes_with_margin()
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

/// How many packs were cancelled since the last one that succeeded. `history` is oldest first.
pub fn consecutive_failed_packs(history: impl DoubleEndedIterator<Item = DecisionKind>) -> usize {
    let since_success = history.rev().take_while(|kind| *kind != DecisionKind::Generation);
    since_success.filter(|kind| *kind == DecisionKind::PackCancel).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A disk without older files. All sizes are in MiB.
    fn disk(size: u64, file: u64, live: u64) -> SpaceFacts {
        SpaceFacts {
            spare_bytes: (size - file) * MIB,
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
                    assert!(size < 100 || 5 * live > size, "{live} of {size} MiB");
                    continue;
                }
                let helps = |file: &u64| {
                    let facts = disk(size, *file, live);
                    facts.is_space_low() && (file - live) * MIB >= facts.worthwhile_gain_bytes()
                };
                let due = disk(size, (live..size).find(helps).unwrap(), live);
                assert!(due.spare_bytes > needed_for_base(due.live_bytes), "{due:?}");
            }
        }
    }

    #[test]
    fn growing_live_data_outgrows_the_disk_while_a_pack_still_fits() {
        for size in [64, 100, 1000, 100_000] {
            let mut states = (1..size).map(|live| disk(size, live, live));
            let first = states.find(SpaceFacts::is_disk_too_small).unwrap();
            assert!(first.spare_bytes > needed_for_base(first.live_bytes) + 4 * MIB, "{first:?}");
        }
    }

    #[test]
    fn commits_during_a_pack_take_space_in_both_files() {
        assert_eq!(disk(100, 50, 16).file_limit_during_pack(), Some(64 * MIB));
        assert_eq!(disk(100, 80, 16).file_limit_during_pack(), None);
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

    #[test]
    fn files_that_others_need_make_a_pack_earlier_only_while_it_can_spare_them() {
        let with_held = |spare: u64, held: u64| SpaceFacts {
            spare_bytes: spare * MIB,
            needed_old_file_bytes: held * MIB,
            ..disk(200, 40, 20)
        };
        assert!(!with_held(100, 60).is_space_low());
        assert!(with_held(50, 110).is_space_low());
        assert!(!with_held(30, 130).is_space_low());
        assert!(with_held(30, 10).is_space_low());
    }
}
