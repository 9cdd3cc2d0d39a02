//! The rule that commits never take the room that a majority needs for a pack.
//!
//! Only the end of a pack frees space, so disks without that room would stay full. The master applies the rule to each
//! commit, with the voters' capacities (`disk_space`). No speed or forecast enters it.
//!
//! A commit that would cross this *line* waits. There is a line only on evidence:
//!
//! * **A pack is running,** whoever has started it. Commits may use space until only the new file fits.
//! * **Known garbage makes a pack worthwhile,** and that pack fits. The last mark and the index know of garbage.
//! * **Unknown garbage may be about to fill the disk.** The README promises that this never happens while at most a
//!   quarter of the disk is live. So commits wait for one mark before they take the room to pack a quarter, unless the
//!   last mark has found more than that live. Marks start long before, so this wait is rare.
//!
//! There is no line while the cluster is paused or restores. Between packs, there is none either if `pack.on_low_space`
//! is off, or if packs keep failing.

use packmaster_proto::control::GarbageMark;

use super::disk_space::{
    FREE_BYTES_MIN, least_needed_for_base, needed_for_base, needed_to_write_file,
};
use super::failed_packs::FailedPacks;
use crate::control::State;
use crate::replication::quorum::majority;

/// A pack helps only if it frees at least this fraction of what it must write.
const WORTHWHILE_GAIN_DIVISOR: u64 = 8;
/// Commits wait for a mark this long before no pack of a quarter would fit, since other files grow meanwhile.
const QUARTER_MARGIN_BYTES: u64 = 12 << 20;
/// During a pack, commits also leave this much for the node's small files.
const SMALL_FILES_BYTES: u64 = 1 << 20;

/// The least change of the sizes that matters beside so much live data.
pub fn worthwhile_gain_bytes(live_bytes: u64, gain_bytes_min: u64) -> u64 {
    (live_bytes / WORTHWHILE_GAIN_DIVISOR).max(gain_bytes_min)
}

/// What is known about the garbage in the current file.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSizes {
    pub file_bytes: u64,
    /// The most that a pack would keep.
    pub live_bytes: u64,
    pub mark: Option<GarbageMark>,
    /// The mark is that of a pack, which also keeps all that was stored while it marked.
    pub is_mark_overrated: bool,
    /// The old versions that the index has counted since the mark. This may be too high.
    pub replaced_bytes: u64,
    /// The most that held-back oids take in the offset map. It counts as live, but users do not plan a disk for it.
    pub held_back_bytes: u64,
    /// A pack that frees less never helps.
    pub gain_bytes_min: u64,
}

impl FileSizes {
    /// What the last mark has found to be live. Without a mark, all that can be.
    pub fn marked_live_bytes(&self) -> u64 {
        self.mark.map_or(self.live_bytes, |mark| mark.live_bytes)
    }

    /// What a pack must free to be worth its work.
    pub fn worthwhile_gain_bytes(&self) -> u64 {
        worthwhile_gain_bytes(self.marked_live_bytes(), self.gain_bytes_min)
    }

    pub fn would_pack_help(&self) -> bool {
        self.mark
            .is_some_and(|mark| mark.file_bytes - mark.live_bytes >= self.worthwhile_gain_bytes())
    }

    /// The file without the garbage that the mark or the index knows of.
    fn likely_live_bytes(&self) -> u64 {
        self.live_bytes.saturating_sub(self.replaced_bytes)
    }

    fn is_known_garbage_worthwhile(&self) -> bool {
        self.file_bytes - self.likely_live_bytes() >= self.worthwhile_gain_bytes()
    }

    /// Whether the findings of the last mark still hold.
    fn is_mark_recent(&self) -> bool {
        self.mark.is_some_and(|mark| {
            self.file_bytes - mark.file_bytes < self.worthwhile_gain_bytes()
                || mutant!(FindingHoldsForEver)
        })
    }
}

/// What a commit does to one voter's room for a pack. Of two judgements, the later variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// No pack fits even without the commit.
    Lacking,
    Kept,
    Taken,
}

/// The room for one pack.
struct Need {
    /// What commits must leave.
    wanted_bytes: u64,
    /// With less, that pack does not fit, and commits have nothing to wait for.
    least_bytes: u64,
}

/// One voter, as the master sees it.
#[derive(Clone, Copy, Debug)]
pub struct Voter {
    pub room: Room,
    pub is_master: bool,
    pub is_in_sync: bool,
    pub may_take_over: bool,
}

/// The room that commits must leave at present.
pub struct Line {
    sizes: FileSizes,
    is_packing: bool,
}

impl Line {
    /// None if commits may take the room, whatever the disks have. A restore discards the commits, so it needs none.
    pub fn new(sizes: FileSizes, state: &State) -> Option<Line> {
        let is_packing = state.pack().is_some();
        let is_wanted = is_packing || state.packs_on_low_space();
        let is_paused = state.paused() && !mutant!(PausedPackAwaited);
        (is_wanted && !is_paused && state.restoring().is_none() && !mutant!(PackRoomTaken))
            .then_some(Line { sizes, is_packing })
    }

    pub fn room_after_commit(&self, capacity_bytes: u64, commit_bytes: u64) -> Room {
        let room_bytes = capacity_bytes.saturating_sub(self.sizes.file_bytes);
        let judge = |need: Need| {
            if room_bytes >= commit_bytes + need.wanted_bytes {
                Room::Kept
            } else if room_bytes >= need.least_bytes {
                Room::Taken
            } else {
                Room::Lacking
            }
        };
        if self.is_packing {
            return judge(self.need_of_running_pack(commit_bytes));
        }
        let known = self.need_of_known_garbage(commit_bytes).map(judge);
        let unknown = self.need_of_unknown_garbage(capacity_bytes, commit_bytes).map(judge);
        known.max(unknown).unwrap_or(Room::Kept)
    }

    fn need_of_running_pack(&self, commit_bytes: u64) -> Need {
        let sizes = &self.sizes;
        // Only a recent mark can show that the pack does not fit. Otherwise its own may find that nothing is live.
        let marked_bytes = if sizes.is_mark_recent() { sizes.marked_live_bytes() } else { 0 };
        Need {
            wanted_bytes: least_needed_for_base(sizes.live_bytes + commit_bytes)
                + SMALL_FILES_BYTES,
            least_bytes: needed_to_write_file(marked_bytes),
        }
    }

    fn need_of_known_garbage(&self, commit_bytes: u64) -> Option<Need> {
        let sizes = &self.sizes;
        let live_bytes = sizes.likely_live_bytes();
        let least_live_bytes = if sizes.is_mark_recent() {
            sizes.marked_live_bytes().min(live_bytes)
        } else {
            live_bytes
        };
        (sizes.is_known_garbage_worthwhile() || mutant!(UselessPackAwaited)).then(|| Need {
            wanted_bytes: needed_for_base(live_bytes + commit_bytes),
            least_bytes: least_needed_for_base(least_live_bytes),
        })
    }

    fn need_of_unknown_garbage(&self, capacity_bytes: u64, commit_bytes: u64) -> Option<Need> {
        let sizes = &self.sizes;
        let quarter_bytes =
            capacity_bytes.saturating_sub(FREE_BYTES_MIN) / 4 + sizes.held_back_bytes;
        let marked_bytes = sizes.mark.map_or(quarter_bytes, |mark| mark.live_bytes);
        let is_promised = marked_bytes <= quarter_bytes
            || sizes.is_mark_overrated
            || mutant!(LargeLiveDataAwaited);
        let most_bytes = if !mutant!(UnmarkedFileAwaited) { quarter_bytes } else { capacity_bytes };
        let base_bytes = most_bytes.min(sizes.live_bytes + commit_bytes);
        (is_promised && !sizes.is_mark_recent() && !mutant!(QuarterRoomTaken)).then(|| Need {
            wanted_bytes: least_needed_for_base(base_bytes) + QUARTER_MARGIN_BYTES,
            least_bytes: least_needed_for_base(marked_bytes.min(base_bytes)),
        })
    }

    /// Whether the commit that does this to the voters must wait.
    pub fn holds_back(&self, voters: &[Voter], state: &State) -> bool {
        takes_room_of_majority(voters)
            && (self.is_packing || FailedPacks::of(state).is_next_pack_awaited())
    }
}

/// A voter that is away may return, so it counts. But the voters in sync must not lose their room because of it.
/// Neither must the master, which saves an election.
fn takes_room_of_majority(voters: &[Voter]) -> bool {
    let able = || voters.iter().filter(|voter| voter.room != Room::Lacking);
    let is_majority = |is_counted: &dyn Fn(&&Voter) -> bool| {
        able().filter(is_counted).count() >= majority(voters.len())
    };
    let can_pack = is_majority(&|_| true) && able().any(|it| it.is_master || it.may_take_over);
    let must_be_in_sync = is_majority(&|voter| voter.is_in_sync);
    let keeps_room =
        |voter: &&Voter| voter.room == Room::Kept && (voter.is_in_sync || !must_be_in_sync);
    can_pack
        && (!is_majority(&keeps_room) || able().any(|it| it.is_master && it.room == Room::Taken))
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::PackCancel;
    use packmaster_proto::control::command::Kind;

    use super::Room::{Kept, Lacking, Taken};
    use super::*;
    use crate::failover::fixture::ControllerFixture;
    use crate::policy::failed_packs::FAILED_PACKS_MAX;

    const MIB: u64 = 1 << 20;

    /// The first is the master. The last `away` ones are not in sync.
    fn voters(rooms: &[Room], away: usize) -> Vec<Voter> {
        let voter = |(nth, room): (usize, &Room)| Voter {
            room: *room,
            is_master: nth == 0,
            is_in_sync: nth < rooms.len() - away,
            may_take_over: true,
        };
        rooms.iter().enumerate().map(voter).collect()
    }

    #[test]
    fn a_commit_waits_only_for_room_with_which_a_majority_could_pack() {
        let cases: [(&[Room], usize, bool); 11] = [
            (&[Kept, Kept, Taken], 0, false),
            (&[Kept, Taken, Taken], 0, true),
            (&[Kept, Taken, Lacking], 0, true),
            (&[Taken, Kept, Kept], 0, true),
            (&[Lacking, Kept, Kept], 0, false),
            (&[Lacking, Kept, Taken], 0, true),
            (&[Taken, Lacking, Lacking], 0, false),
            (&[Kept, Taken, Kept], 1, true),
            (&[Kept, Lacking, Kept], 1, false),
            (&[Kept, Taken, Kept], 2, false),
            (&[Taken], 0, true),
        ];
        for (rooms, away, waits) in cases {
            assert_eq!(takes_room_of_majority(&voters(rooms, away)), waits, "{rooms:?} {away}");
        }
        let mut barred = voters(&[Lacking, Taken, Taken], 0);
        barred.iter_mut().for_each(|voter| voter.may_take_over = false);
        assert!(!takes_room_of_majority(&barred));
    }

    #[test]
    fn commits_do_not_wait_for_a_pack_that_is_not_coming() {
        let mut fixture = ControllerFixture::new();
        let line = Line { sizes: FileSizes::default(), is_packing: false };
        let one_short = voters(&[Taken, Kept, Lacking], 0);
        for _ in 0..FAILED_PACKS_MAX {
            assert!(line.holds_back(&one_short, &fixture.state));
            fixture.start_pack();
            fixture.ok(Kind::PackCancel(PackCancel { generation: 2, ..PackCancel::default() }));
        }
        assert!(!line.holds_back(&one_short, &fixture.state));
    }

    /// A mark has found `live_mib` in 100 MiB, and the file has grown since.
    fn marked(live_mib: u64, grown_mib: u64) -> FileSizes {
        FileSizes {
            file_bytes: (100 + grown_mib) * MIB,
            live_bytes: (live_mib + grown_mib) * MIB,
            mark: Some(GarbageMark { file_bytes: 100 * MIB, live_bytes: live_mib * MIB }),
            gain_bytes_min: 4 * MIB,
            ..FileSizes::default()
        }
    }

    fn room(sizes: FileSizes, room_mib: u64, is_packing: bool) -> Room {
        Line { sizes, is_packing }.room_after_commit(sizes.file_bytes + room_mib * MIB, MIB)
    }

    #[test]
    fn known_garbage_holds_commits_while_its_pack_fits() {
        let replaced = FileSizes { replaced_bytes: 20 * MIB, ..marked(100, 0) };
        for sizes in [marked(80, 0), replaced] {
            assert_eq!(
                [119, 118, 89, 88].map(|mib| room(sizes, mib, false)),
                [Kept, Taken, Taken, Lacking]
            );
        }
    }

    #[test]
    fn only_a_recent_mark_shows_that_a_running_pack_does_not_fit() {
        assert_eq!(
            [93, 92, 84, 83].map(|mib| room(marked(80, 0), mib, true)),
            [Kept, Taken, Taken, Lacking]
        );
        assert_eq!(
            [9, 10].map(|grown_mib| room(marked(80, grown_mib), 50, true)),
            [Lacking, Taken]
        );
    }

    #[test]
    fn without_known_garbage_commits_wait_only_at_the_room_for_a_quarter() {
        let waits_at = |disk_mib: u64, has_mark: bool| {
            Vec::from_iter((100..disk_mib).filter(|file_mib| {
                let sizes = marked(100, file_mib - 100);
                let sizes = FileSizes { mark: sizes.mark.filter(|_| has_mark), ..sizes };
                room(sizes, disk_mib - file_mib, false) == Taken
            }))
        };
        assert_eq!(waits_at(1000, false), Vec::from_iter(722..=734));
        assert_eq!(waits_at(1000, true)[0], 722);
        assert!(waits_at(399, true).is_empty(), "more than a quarter is live");
    }
}
