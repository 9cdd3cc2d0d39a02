//! The rule that commits never take the room that a majority needs for a pack.
//!
//! Only the end of a pack frees space, so disks without that room would stay full. The master applies the rule to each
//! commit, with the voters' capacities (`disk_space`) and the last mark of the file. No speed or forecast enters it:
//! everything that was appended since the mark counts as live.
//!
//! A commit that would cross this *line* waits. The master then marks its file, which either moves the line, starts a
//! pack, or shows that no pack helps. Commits may cross the line only in these cases:
//!
//! * No pack fits on a majority anyway.
//! * The mark has shown that a pack would not help. That holds until the file has grown by a worthwhile gain.
//! * No pack is coming: the cluster is paused or restores, `pack.on_low_space` is off, or packs keep failing.
//!
//! During a pack, whoever has started it, commits may use the margin that the line has kept, until only the new file
//! fits. Then only a pause lets them cross.

use packmaster_proto::control::GarbageMark;

use super::disk_space::{least_needed_for_base, needed_for_base, needed_to_write_file};
use crate::control::{DecisionKind, State};
use crate::replication::quorum::majority;

/// A pack helps only if it frees at least this fraction of what it must write.
const WORTHWHILE_GAIN_DIVISOR: u64 = 8;
/// After this many failed packs in a row, commits no longer wait for the next one.
const FAILED_PACKS_MAX: usize = 3;
/// During a pack, commits also leave this much for the node's small files.
const SMALL_FILES_BYTES: u64 = 1 << 20;

/// What is known about the garbage in the current file.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileSizes {
    pub file_bytes: u64,
    /// The most that a pack would keep.
    pub live_bytes: u64,
    pub mark: Option<GarbageMark>,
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
        (self.marked_live_bytes() / WORTHWHILE_GAIN_DIVISOR).max(self.gain_bytes_min)
    }

    pub fn would_pack_help(&self) -> bool {
        self.mark
            .is_some_and(|mark| mark.file_bytes - mark.live_bytes >= self.worthwhile_gain_bytes())
    }

    /// Whether the findings of the last mark still hold.
    fn is_mark_recent(&self) -> bool {
        self.mark.is_some_and(|mark| {
            self.file_bytes - mark.file_bytes < self.worthwhile_gain_bytes()
                || mutant!(FindingHoldsForEver)
        })
    }
}

/// What a commit does to one voter's room for a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Kept,
    Taken,
    /// No pack fits even without the commit.
    Lacking,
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
        let is_useless =
            sizes.is_mark_recent() && !sizes.would_pack_help() && !mutant!(UselessPackAwaited);
        let is_wanted = is_packing || (state.packs_on_low_space() && !is_useless);
        let is_paused = state.paused() && !mutant!(PausedPackAwaited);
        (is_wanted && !is_paused && state.restoring().is_none() && !mutant!(PackRoomTaken))
            .then_some(Line { sizes, is_packing })
    }

    pub fn room_after_commit(&self, capacity_bytes: u64, commit_bytes: u64) -> Room {
        let FileSizes { file_bytes, live_bytes, .. } = self.sizes;
        let room_bytes = capacity_bytes.saturating_sub(file_bytes);
        let base_bytes = live_bytes + commit_bytes;
        // Only a recent mark can show that no pack fits. Otherwise the next one may find that nothing is live.
        let marked_bytes =
            if self.sizes.is_mark_recent() { self.sizes.marked_live_bytes() } else { 0 };
        let (wanted, least) = if self.is_packing {
            (
                least_needed_for_base(base_bytes) + SMALL_FILES_BYTES,
                needed_to_write_file(marked_bytes),
            )
        } else {
            (needed_for_base(base_bytes), least_needed_for_base(marked_bytes))
        };
        if room_bytes >= commit_bytes + wanted {
            Room::Kept
        } else if room_bytes >= least {
            Room::Taken
        } else {
            Room::Lacking
        }
    }

    /// Whether the commit that does this to the voters must wait. `has_old_leader`: a node of 0.5.0 leads Raft, and
    /// starts no pack unless every voter has room.
    pub fn holds_back(&self, voters: &[Voter], has_old_leader: bool, state: &State) -> bool {
        let is_pack_coming = || {
            consecutive_failed_packs(state.history().map(|entry| entry.kind())) < FAILED_PACKS_MAX
                && !(has_old_leader && voters.iter().any(|voter| voter.room == Room::Lacking))
        };
        takes_room_of_majority(voters) && (self.is_packing || is_pack_coming())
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

/// How many packs were cancelled since the last one that succeeded. `history` is oldest first.
pub fn consecutive_failed_packs(history: impl DoubleEndedIterator<Item = DecisionKind>) -> usize {
    let since_success = history.rev().take_while(|kind| *kind != DecisionKind::Generation);
    since_success.filter(|kind| *kind == DecisionKind::PackCancel).count()
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::PackCancel;
    use packmaster_proto::control::command::Kind;

    use super::Room::{Kept, Lacking, Taken};
    use super::*;
    use crate::failover::fixture::ControllerFixture;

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
        assert!(!line.holds_back(&one_short, true, &fixture.state));
        assert!(line.holds_back(&voters(&[Taken, Kept, Kept], 0), true, &fixture.state));
        for _ in 0..FAILED_PACKS_MAX {
            assert!(line.holds_back(&one_short, false, &fixture.state));
            fixture.start_pack();
            fixture.ok(Kind::PackCancel(PackCancel { generation: 2, ..PackCancel::default() }));
        }
        assert!(!line.holds_back(&one_short, false, &fixture.state));
    }

    #[test]
    fn only_a_recent_mark_shows_that_no_pack_fits() {
        let mark = GarbageMark { file_bytes: 100 * MIB, live_bytes: 80 * MIB };
        let room = |grown_mib: u64, room_mib: u64, is_packing| {
            let sizes = FileSizes {
                file_bytes: (100 + grown_mib) * MIB,
                live_bytes: (80 + grown_mib) * MIB,
                mark: Some(mark),
                gain_bytes_min: 4 * MIB,
            };
            Line { sizes, is_packing }.room_after_commit(sizes.file_bytes + room_mib * MIB, MIB)
        };
        assert_eq!(
            [119, 118, 89, 88].map(|mib| room(0, mib, false)),
            [Kept, Taken, Taken, Lacking]
        );
        assert_eq!([93, 92, 84, 83].map(|mib| room(0, mib, true)), [Kept, Taken, Taken, Lacking]);
        for is_packing in [false, true] {
            assert_eq!([9, 10].map(|grown_mib| room(grown_mib, 50, is_packing)), [Lacking, Taken]);
        }
    }
}
