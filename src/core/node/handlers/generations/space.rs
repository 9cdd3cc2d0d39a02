//! Measures this node's capacity and the garbage in its file, and reports both in heartbeats.
//!
//! When space may be low (`policy::low_space`), the node marks its own file. Such a mark changes nothing, and needs
//! neither the master nor disk space. All nodes have the same file, so they share the results.

use packmaster_proto::control::{Beat, GarbageMark, SpaceReport};
use serde::{Deserialize, Serialize};

use super::growth::{GrowthMeter, bytes_per_day};
use super::packing::settled_seq;
use super::{GenerationHandler, is_new_file};
use crate::control::PackMarkResult;
use crate::delays::{
    FREE_SPACE_EVERY_MS, GARBAGE_MARK_AGAIN_MS, LOW_SPACE_CHECK_EVERY_MS, RetryTimer,
    SPACE_FREED_AFTER_PACK_MS,
};
use crate::node::state::{
    Context, DiskCapacity, GenerationJob, JobDone, KnownMark, MarkOrigin, WaitingCommits, jobs,
    local_file, members, peers,
};
use crate::pack::{Job, JobOutcome, MarkJob, MarkResult};
use crate::policy::disk_space;
use crate::policy::low_space::{SpaceFacts, estimated_pack_ms};
use crate::policy::pack_room::FileSizes;
use crate::shelf::OffsetMapLayout;
use crate::types::{Generation, Now, Oid};

/// A file that grows little is marked again after this multiple of the last mark's duration.
const MARK_PAUSE_FACTOR: u64 = 20;
/// The same while commits wait, or no pack fits. Somebody may have deleted objects to change that.
const URGENT_MARK_PAUSE_FACTOR: u64 = 3;

/// What this node knows about its disk space.
#[derive(Default, Serialize, Deserialize)]
pub struct SpaceWatch {
    check_timer: RetryTimer,
    /// The length of the file at the last check.
    checked_file_bytes: u64,
    measure_timer: RetryTimer,
    growth: GrowthMeter,
    /// The job that marks, and what counts if it fails.
    running_mark: Option<(u64, KnownMark)>,
    /// When the last mark began or was adopted, and how long this node's last one took.
    marked_at: Now,
    mark_duration_ms: u64,
    /// When a pack or a rebase last had files on the disk that it removes or makes current at its end.
    last_pack_or_rebase: RetryTimer,
    /// The length of these files.
    pub(super) new_file_bytes: u64,
    last_report: Option<SpaceReport>,
}

/// The length of the base that a pack would build from this mark.
fn base_bytes_after_pack(marked: &MarkResult) -> u64 {
    let map = OffsetMapLayout::new(marked.kept_bytes, marked.kept.max().map(Oid));
    map.map_or(u64::MAX, |map| map.end())
}

fn known_mark(file_bytes: u64, live_bytes: u64, origin: MarkOrigin, cx: &Context) -> KnownMark {
    KnownMark {
        found: GarbageMark { file_bytes, live_bytes: live_bytes.min(file_bytes) },
        indexed_garbage_bytes: cx.file.shelf().garbage_bytes(),
        origin,
    }
}

/// The heartbeats of the other members that answer.
fn peer_heartbeats(cx: &Context) -> impl Iterator<Item = &Beat> {
    cx.control.data_members().filter_map(|member| peers::live_heartbeat(member.id, cx))
}

fn has_same_file(beat: &Beat, cx: &Context) -> bool {
    beat.position.as_ref().is_some_and(|it| it.base_hash[..] == cx.file.base_hash().0)
}

/// The length of the files that a pack or a rebase is writing. None if one was renamed or removed just now.
fn measure_new_files(cx: &Context) -> Option<u64> {
    let names = cx.setup.disk.list().ok()?;
    let new = names.iter().filter(|name| is_new_file(name, cx));
    new.map(|name| cx.setup.disk.open(name).and_then(|file| file.len()).ok()).sum()
}

impl SpaceWatch {
    pub fn report(&self) -> Option<SpaceReport> {
        self.last_report
    }

    pub fn mark_job(&self) -> Option<u64> {
        self.running_mark.map(|(job, _)| job)
    }

    /// Whether the master keeps commits waiting for a mark or a pack.
    pub fn are_commits_held(&self, cx: &Context) -> bool {
        let master = cx.control.master().and_then(|(id, _)| peers::live_heartbeat(id, cx));
        let report = master.map_or(self.last_report, |beat| beat.pack_space);
        report.is_some_and(|report| report.holds_commits)
    }

    /// Another file has become the current one. The base of a pack counts as the result of a mark.
    pub fn on_generation_switched(&mut self, cx: &mut Context) {
        self.cancel_mark(cx);
        self.check_timer.reset();
        self.last_pack_or_rebase = RetryTimer::since(cx.now);
        if self.last_report.is_some() && cx.file.generation() > Generation(1) {
            let base_bytes = cx.file.shelf().base_end();
            let base = known_mark(base_bytes, base_bytes, MarkOrigin::Pack, cx);
            self.adopt_mark(KnownMark { indexed_garbage_bytes: 0, ..base }, cx);
        }
    }

    /// The mark of a pack counts like this node's own, also if the pack is cancelled.
    pub fn adopt_mark_of_pack(&mut self, seal: &PackMarkResult, cx: &mut Context) {
        if self.last_report.is_some() {
            self.adopt_mark(known_mark(seal.file_bytes, seal.kept_bytes, MarkOrigin::Pack, cx), cx);
        }
    }

    fn adopt_marks_of_peers(&mut self, cx: &mut Context) {
        let reports = peer_heartbeats(cx).filter(|beat| has_same_file(beat, cx));
        let marks = reports.filter_map(|beat| beat.pack_space?.mark);
        if let Some(newest) = marks.max_by_key(|mark| mark.file_bytes) {
            self.adopt_mark(
                known_mark(newest.file_bytes, newest.live_bytes, MarkOrigin::Measurement, cx),
                cx,
            );
        }
    }

    fn adopt_mark(&mut self, mark: KnownMark, cx: &mut Context) {
        if cx.file.adopt_mark(mark) {
            self.marked_at = cx.now;
            if self
                .running_mark
                .is_some_and(|(_, own)| own.found.file_bytes <= mark.found.file_bytes)
            {
                self.cancel_mark(cx);
            }
        }
    }

    fn cancel_mark(&mut self, cx: &mut Context) {
        if let Some((job, _)) = self.running_mark.take() {
            jobs::cancel_job(job, cx);
        }
    }

    /// Marks the file if another mark may have a different result. That is after half of the growth for which the last
    /// one holds, so that commits need not wait. And it is after some time, since one small commit can make much of the
    /// file unreachable.
    fn mark_if_stale(
        &mut self,
        sizes: &FileSizes,
        has_room: bool,
        holds_commits: bool,
        cx: &mut Context,
    ) {
        let seq = settled_seq(cx);
        let Some(file_bytes) = cx.file.shelf().end_of(seq) else { return };
        let factor =
            if has_room && !holds_commits { MARK_PAUSE_FACTOR } else { URGENT_MARK_PAUSE_FACTOR };
        let pause_ms_min = if holds_commits { 0 } else { GARBAGE_MARK_AGAIN_MS };
        let pause_ms = pause_ms_min.max(self.mark_duration_ms.saturating_mul(factor));
        let is_stale = sizes.mark.is_none_or(|mark| {
            let grown_bytes = file_bytes.saturating_sub(mark.file_bytes);
            grown_bytes >= sizes.worthwhile_gain_bytes() / 2
                || (grown_bytes > 0 && cx.now.since_ms(self.marked_at) >= pause_ms)
        });
        if !is_stale || self.running_mark.is_some() || !cx.control.is_open() {
            return;
        }
        self.marked_at = cx.now;
        let unreplaced_bytes = file_bytes.saturating_sub(cx.file.shelf().garbage_bytes());
        let estimate =
            known_mark(file_bytes, sizes.live_bytes.min(unreplaced_bytes), MarkOrigin::Index, cx);
        // No pack of a small file helps, and a damaged file is for the repair.
        if file_bytes < sizes.gain_bytes_min || local_file::first_suspect_offset(cx).is_some() {
            cx.file.adopt_mark(estimate);
            return;
        }
        let mark = MarkJob::new(cx.file.shelf().name().to_owned(), seq);
        self.running_mark =
            Some((jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx), estimate));
    }

    /// The mark has ended. If it has failed, the estimate counts until the next one.
    pub fn on_mark_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let Some((_, mut mark)) = self.running_mark.take() else { return };
        self.mark_duration_ms = cx.now.since_ms(self.marked_at);
        match done.result {
            Ok(JobOutcome::Marked(marked)) => {
                mark.found.live_bytes = base_bytes_after_pack(&marked).min(mark.found.file_bytes);
                mark.origin = MarkOrigin::Measurement;
                slog::debug!(cx.log, "disk space is low: measured the garbage"; "file_bytes" => mark.found.file_bytes,
                    "live_bytes" => mark.found.live_bytes, "took_ms" => self.mark_duration_ms);
                cx.drop_on_other_thread(marked);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "disk space is low, and the garbage cannot be measured"; "why" => %error);
            }
        }
        cx.file.adopt_mark(mark);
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
            self.cancel_mark(cx);
        } else if may_be_low || holds_commits || is_base_awaited {
            self.mark_if_stale(&sizes, facts.has_room_for_pack(), holds_commits, cx);
        }
        let would_pack_help = sizes.would_pack_help() || mutant!(UselessPackRepeated);
        let before = self.last_report.unwrap_or_default();
        let mark = cx.file.last_mark();
        // After a burst, much of what a pack has kept is garbage. The next mark follows if that matters.
        let is_overrated = mark.is_some_and(|mark| mark.origin == MarkOrigin::Pack);
        let report = SpaceReport {
            is_pack_due: would_pack_help && (facts.is_space_low() || holds_commits),
            is_outgrown: facts.is_disk_too_small() && (before.is_outgrown || !is_overrated),
            growth_bytes_per_day: self.growth_bytes_per_day(capacity_bytes, cx),
            capacity_bytes,
            live_bytes: sizes.live_bytes,
            mark: mark.filter(|mark| mark.origin == MarkOrigin::Measurement).map(|mark| mark.found),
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
}

impl GenerationHandler {
    /// Checks the disk space at short intervals, and whenever the file has grown noticeably.
    pub(super) fn poll_disk_space(&mut self, waiting: WaitingCommits, cx: &mut Context) {
        let Some(gain_bytes_min) = cx.setup.timing.pack_gain_bytes_min else { return };
        let space = &mut self.space;
        let has_grown =
            cx.file.tip().offset.abs_diff(space.checked_file_bytes) >= gain_bytes_min / 8;
        let held_before = space.last_report.is_some_and(|report| report.holds_commits);
        let is_due = has_grown
            || waiting.are_held_for_pack != held_before
            || space.check_timer.is_due(LOW_SPACE_CHECK_EVERY_MS, cx.now);
        if !is_due || members::is_witness(cx) {
            return;
        }
        space.check_timer = RetryTimer::since(cx.now);
        space.checked_file_bytes = cx.file.tip().offset;
        let is_busy = cx.control.pack().is_some() || !local_file::has_elected_file(cx);
        if is_busy {
            space.last_pack_or_rebase = RetryTimer::since(cx.now);
        }
        space.adopt_marks_of_peers(cx);
        let Some(sizes) = local_file::file_sizes(cx) else { return };
        space.record_growth(&sizes, cx);
        let is_changing = has_grown
            || space.growth.recent_growth_bytes() >= gain_bytes_min / 8
            || !space.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now)
            || self.old_files.space_being_freed.bytes() > 0;
        if is_changing
            || waiting.bytes > 0
            || space.measure_timer.is_due(FREE_SPACE_EVERY_MS, cx.now)
        {
            self.measure_capacity(is_busy, cx);
        }
        if let Some(capacity) = cx.file.capacity() {
            self.space.judge(capacity.bytes, waiting.are_held_for_pack, is_busy, cx);
        }
    }

    fn measure_capacity(&mut self, is_busy: bool, cx: &mut Context) {
        self.space.measure_timer = RetryTimer::since(cx.now);
        // The lengths are read first, so that bytes which are written meanwhile do not count twice.
        let Some(new_file_bytes) = (if is_busy { measure_new_files(cx) } else { Some(0) }) else {
            return;
        };
        let Ok(file_bytes) = cx.file.shelf().file().len() else { return };
        cx.file.set_free_disk_bytes(cx.setup.disk.free_bytes().ok());
        let Some(free_bytes) = cx.file.free_disk_bytes() else { return };
        self.space.new_file_bytes = new_file_bytes;
        let own_bytes = file_bytes + new_file_bytes;
        self.old_files.space_being_freed.on_measured(free_bytes, own_bytes, cx.now);
        let releasable_bytes = self.old_files.releasable_bytes(cx);
        let mut bytes = free_bytes.saturating_add(own_bytes + releasable_bytes);
        let has_settled = self.space.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now);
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
}
