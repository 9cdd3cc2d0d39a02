//! Measures this node's capacity, judges it, and reports that in heartbeats.
//!
//! When space may be low (`policy::low_space`), the node also measures the garbage in its file (`garbage_marks`).

mod full_disk;
mod garbage_marks;
mod growth;
mod mark_request;

use packmaster_proto::control::{Beat, SpaceReport};
use serde::{Deserialize, Serialize};

pub use self::full_disk::has_job_lacked_space;
use self::garbage_marks::{GarbageMarks, MarkCause};
use self::growth::{GrowthMeter, bytes_per_day};
use self::mark_request::MarkRequest;
use super::names::is_new_file;
use super::old_files::{OldFiles, SpaceNeed};
use crate::control::PackMarkResult;
use crate::delays::{
    FREE_SPACE_EVERY_MS, LOW_SPACE_CHECK_EVERY_MS, RetryTimer, SPACE_FREED_AFTER_PACK_MS,
};
use crate::node::state::{
    Context, DiskCapacity, JobDone, MarkOrigin, WaitingCommits, local_file, members, peers,
};
use crate::policy::disk_space;
use crate::policy::low_space::{SpaceFacts, estimated_pack_ms};
use crate::policy::pack_room::FileSizes;
use crate::types::{Generation, Now};

/// What this node knows about its disk space.
#[derive(Default, Serialize, Deserialize)]
pub struct DiskSpace {
    check_timer: RetryTimer,
    /// The length of the file at the last check.
    checked_file_bytes: u64,
    measure_timer: RetryTimer,
    growth: GrowthMeter,
    marks: GarbageMarks,
    mark_request: MarkRequest,
    /// When a pack or a rebase last had files on the disk that it removes or makes current at its end.
    last_pack_or_rebase: RetryTimer,
    /// The length of these files.
    new_file_bytes: u64,
    last_report: Option<SpaceReport>,
    /// When an append last found no space, unless the disk has been told to repeat it.
    append_failed_at: Option<Now>,
}

/// The heartbeats of the other members that answer.
fn peer_heartbeats(cx: &Context) -> impl Iterator<Item = &Beat> {
    cx.control.data_members().filter_map(|member| peers::live_heartbeat(member.id, cx))
}

fn has_same_file(beat: &Beat, cx: &Context) -> bool {
    beat.position.as_ref().is_some_and(|it| it.base_hash[..] == cx.file.base_hash().0)
}

/// The length of the files that a pack or a rebase is writing. None if one was renamed or removed just now.
fn measure_new_files(old_files: &OldFiles, cx: &Context) -> Option<u64> {
    let names = cx.setup.disk.list().ok()?;
    let new = names.iter().filter(|name| is_new_file(name, cx) && !old_files.is_in_the_way(name));
    new.map(|name| cx.setup.disk.open(name).and_then(|file| file.len()).ok()).sum()
}

impl DiskSpace {
    pub fn report(&self) -> Option<SpaceReport> {
        self.last_report
    }

    /// The length of the files that a pack or a rebase is writing, as last measured.
    pub fn new_file_bytes(&self) -> u64 {
        self.new_file_bytes
    }

    pub fn mark_job(&self) -> Option<u64> {
        self.marks.job()
    }

    /// Whether the master keeps commits waiting for a mark or a pack.
    pub fn are_commits_held(&self, cx: &Context) -> bool {
        let master = cx.control.master().and_then(|(id, _)| peers::live_heartbeat(id, cx));
        let report = master.map_or(self.last_report, |beat| beat.pack_space);
        report.is_some_and(|report| report.holds_commits)
    }

    /// Another file has become the current one.
    pub fn on_generation_switched(&mut self, cx: &mut Context) {
        self.marks.cancel(cx);
        self.mark_request = MarkRequest::None;
        self.check_timer.reset();
        self.last_pack_or_rebase = RetryTimer::since(cx.now);
        if self.last_report.is_some() && cx.file.generation() > Generation(1) {
            self.marks.adopt_base(cx);
        }
    }

    /// The mark of a pack counts like this node's own, also if the pack is cancelled.
    pub fn adopt_mark_of_pack(&mut self, seal: &PackMarkResult, cx: &mut Context) {
        if self.last_report.is_some() {
            self.marks.adopt_mark_of_pack(seal.file_bytes, seal.kept_bytes, cx);
        }
    }

    pub fn on_mark_job_done(&mut self, done: JobDone, cx: &mut Context) {
        self.marks.on_job_done(done, cx);
        self.check_timer.reset();
    }

    /// Notes how fast the master's file grows. This node's own also grows when it catches up.
    fn record_growth(&mut self, sizes: &FileSizes, cx: &Context) {
        let file_bytes = match cx.control.master() {
            Some((master, _)) if master == cx.setup.id => Some(sizes.file_bytes),
            master => {
                let beat = master.and_then(|(master, _)| peers::live_heartbeat(master, cx));
                beat.filter(|beat| has_same_file(beat, cx)).map(|beat| beat.file_bytes)
            }
        };
        let voters = cx.control.voters().len() as u64;
        let window_ms =
            estimated_pack_ms(sizes.file_bytes, sizes.live_bytes, voters, cx.settings.rate);
        let file = file_bytes.map(|bytes| (cx.file.generation(), bytes));
        self.growth.record_file_length(file, window_ms, cx.now);
    }

    fn growth_bytes_per_day(&mut self, capacity_bytes: u64, cx: &Context) -> u64 {
        let since_pack = || {
            let current = cx.control.generation().filter(|record| record.number > Generation(1))?;
            let passed_us = cx.now.wall_us.saturating_sub(current.since_wall_us);
            bytes_per_day(cx.file.bytes_after_base(), passed_us)
        };
        let measured = self.growth.update_bytes_per_day(capacity_bytes, cx.now.wall_us);
        measured.or_else(since_pack).unwrap_or(0)
    }

    /// Judges the disk, and marks the file if the judgement depends on that.
    fn judge(&mut self, capacity_bytes: u64, holds_commits: bool, is_busy: bool, cx: &mut Context) {
        let Some(sizes) = local_file::file_sizes(cx) else { return };
        let facts = SpaceFacts {
            capacity_bytes,
            file_bytes: sizes.file_bytes,
            live_bytes: sizes.marked_live_bytes(),
            growth_during_pack_bytes: self.growth.recent_growth_bytes(),
            gain_bytes_min: sizes.gain_bytes_min,
        };
        // The first mark comes early, since the warnings take the whole file for live without it.
        let live_bytes = sizes.mark.map_or(sizes.file_bytes / 4 * 5, |_| sizes.live_bytes);
        let is_master = cx.control.master().is_some_and(|(master, _)| master == cx.setup.id);
        let is_base_awaited = is_master
            && peer_heartbeats(cx).any(|it| disk_space::is_waiting_for_base(it, sizes.file_bytes));
        let may_be_low = SpaceFacts { live_bytes, ..facts }.is_space_low();
        if is_busy {
            self.marks.cancel(cx);
        } else if let Some(file_bytes) = self.mark_request.poll_unmarked_bytes(cx) {
            self.marks.cancel_unless_it_covers(file_bytes, cx);
            self.marks.mark_if_due(&sizes, MarkCause::Administrator, cx);
        } else if holds_commits {
            self.marks.mark_if_due(&sizes, MarkCause::WaitingCommits, cx);
        } else if may_be_low || is_base_awaited {
            self.marks.mark_if_due(&sizes, MarkCause::LowSpace, cx);
        }
        let would_pack_help = sizes.would_pack_help() || mutant!(UselessPackRepeated);
        let before = self.last_report.unwrap_or_default();
        let mark = cx.file.last_mark();
        // After a burst, much of what a pack has kept is garbage. The next mark follows if that matters.
        let is_overrated = mark.is_some_and(|mark| mark.origin == MarkOrigin::Pack);
        let mark =
            mark.filter(|mark| mark.origin == MarkOrigin::Measurement).map(|mark| mark.found);
        let is_mark_paused = facts.is_disk_too_small()
            && mark.is_some()
            && !would_pack_help
            && !is_busy
            && self.marks.job().is_none();
        let report = SpaceReport {
            is_pack_due: would_pack_help && (facts.is_space_low() || holds_commits),
            is_outgrown: facts.is_disk_too_small() && (before.is_outgrown || !is_overrated),
            growth_bytes_per_day: self.growth_bytes_per_day(capacity_bytes, cx),
            capacity_bytes,
            live_bytes: sizes.live_bytes,
            mark,
            mark_pause_ms: if is_mark_paused { self.marks.pause_ms() } else { 0 },
            would_pack_help,
            holds_commits,
            is_measuring: (is_overrated && may_be_low)
                || !self.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now),
            ..SpaceReport::default()
        };
        self.last_report = Some(report);
        if report.is_outgrown && !before.is_outgrown && sizes.mark.is_some() {
            slog::warn!(cx.log, "disk space is low, and a pack would not free enough: enlarge the disk or delete data";
                "room_bytes" => capacity_bytes.saturating_sub(sizes.file_bytes),
                "growth_bytes_per_day" => report.growth_bytes_per_day);
        }
        if (report.is_pack_due, holds_commits) != (before.is_pack_due, before.holds_commits) {
            cx.request_heartbeat();
        }
    }

    /// Measures and judges the space, and releases what is needed of it. `is_packing`: a pack writes its new file.
    pub fn poll(
        &mut self,
        waiting: WaitingCommits,
        is_packing: bool,
        old_files: &mut OldFiles,
        cx: &mut Context,
    ) {
        self.poll_disk_space(waiting, old_files, cx);
        self.release_files_for_commits(waiting, is_packing, old_files, cx);
        self.repeat_failed_append_if_due(cx);
    }

    /// Checks the disk space at short intervals, and whenever the file has grown noticeably.
    fn poll_disk_space(
        &mut self,
        waiting: WaitingCommits,
        old_files: &mut OldFiles,
        cx: &mut Context,
    ) {
        let Some(gain_bytes_min) = cx.setup.timing.pack_gain_bytes_min else { return };
        let has_grown =
            cx.file.tip().offset.abs_diff(self.checked_file_bytes) >= gain_bytes_min / 8;
        let held_before = self.last_report.is_some_and(|report| report.holds_commits);
        let is_due = has_grown
            || waiting.are_held_for_pack != held_before
            || self.check_timer.is_due(LOW_SPACE_CHECK_EVERY_MS, cx.now);
        if !is_due || members::is_witness(cx) {
            return;
        }
        self.check_timer = RetryTimer::since(cx.now);
        self.checked_file_bytes = cx.file.tip().offset;
        let is_busy = cx.control.pack().is_some() || !local_file::has_elected_file(cx);
        if is_busy {
            self.last_pack_or_rebase = RetryTimer::since(cx.now);
        }
        self.marks.adopt_marks_of_peers(cx);
        let Some(sizes) = local_file::file_sizes(cx) else { return };
        self.record_growth(&sizes, cx);
        let is_changing = has_grown
            || self.growth.recent_growth_bytes() >= gain_bytes_min / 8
            || !self.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now)
            || old_files.is_space_being_freed();
        if is_changing
            || waiting.bytes > 0
            || self.measure_timer.is_due(FREE_SPACE_EVERY_MS, cx.now)
        {
            self.measure_capacity(is_busy, old_files, cx);
        }
        if let Some(capacity) = cx.file.capacity() {
            self.judge(capacity.bytes, waiting.are_held_for_pack, is_busy, cx);
        }
    }

    fn measure_capacity(&mut self, is_busy: bool, old_files: &mut OldFiles, cx: &mut Context) {
        self.measure_timer = RetryTimer::since(cx.now);
        // The lengths are read first, so that bytes which are written meanwhile do not count twice.
        let Some(new_file_bytes) =
            (if is_busy { measure_new_files(old_files, cx) } else { Some(0) })
        else {
            return;
        };
        let Ok(file_bytes) = cx.file.shelf().file().len() else { return };
        cx.file.set_free_disk_bytes(cx.setup.disk.free_bytes().ok());
        let Some(free_bytes) = cx.file.free_disk_bytes() else { return };
        self.new_file_bytes = new_file_bytes;
        let own_bytes = file_bytes + new_file_bytes;
        old_files.on_space_measured(free_bytes, own_bytes, cx.now);
        let releasable_bytes = old_files.releasable_bytes(cx);
        let mut bytes = free_bytes.saturating_add(own_bytes + releasable_bytes);
        let has_settled = self.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now);
        if let Some(before) = cx.file.capacity() {
            // The files of a pack that has just ended take a moment to go, or to count as older files.
            if !is_busy && !has_settled {
                bytes = bytes.max(before.bytes);
            }
            if cx.control.pack().is_some() && mutant!(LimitFixedDuringPack) {
                bytes = bytes.min(before.bytes);
            }
        }
        cx.file.set_capacity(DiskCapacity { bytes, releasable_bytes });
    }

    /// Releases what the next commits need beside the file of a pack, and what a transaction waits for.
    fn release_files_for_commits(
        &self,
        waiting: WaitingCommits,
        is_packing: bool,
        old_files: &mut OldFiles,
        cx: &mut Context,
    ) {
        let file_bytes = cx.file.tip().offset;
        let sizes = local_file::file_sizes(cx).filter(|_| is_packing);
        let unwritten_bytes =
            sizes.map_or(0, |sizes| sizes.live_bytes.saturating_sub(self.new_file_bytes));
        let ahead_bytes = if !mutant!(OldFileReleasedEarly) { unwritten_bytes } else { file_bytes };
        let needed = disk_space::reserve_bytes_for_commits(file_bytes) + ahead_bytes;
        old_files.remove_files_for_space(needed, SpaceNeed::AnyPart, cx);
        let own_commit = (waiting.bytes > 0 && !waiting.are_held_for_pack).then_some(waiting.bytes);
        if let Some(bytes) = own_commit.or(cx.file.awaited_space_bytes()) {
            let needed = disk_space::needed_to_write_file(bytes);
            old_files.remove_files_for_space(needed, SpaceNeed::Whole, cx);
        }
    }
}
