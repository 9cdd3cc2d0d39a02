//! Watches this node's disk space, and says in heartbeats whether a pack is due (`policy::low_space`).
//!
//! The index knows the replaced records, but not the unreachable objects. So when space may be low, the node marks its
//! own file. Such a mark changes nothing, and needs neither the master nor disk space.

use packmaster_proto::control::SpaceReport;
use serde::{Deserialize, Serialize};

use super::GenerationHandler;
use super::growth::{GrowthMeter, bytes_per_day};
use super::packing::settled_seq;
use crate::control::PackMarkResult;
use crate::delays::{
    GARBAGE_MARK_AGAIN_MS, LOW_SPACE_CHECK_EVERY_MS, RetryTimer, SPACE_FREED_AFTER_PACK_MS,
};
use crate::node::state::{Context, GenerationJob, JobDone, jobs, local_file, members};
use crate::pack::{Job, JobOutcome, MarkJob, MarkResult};
use crate::policy::low_space::{SpaceFacts, estimated_pack_ms};
use crate::shelf::OffsetMapLayout;
use crate::types::{Generation, Now, Oid, Seq};

/// A file that grows little is marked again after this multiple of the last mark's duration.
const MARK_PAUSE_FACTOR: u64 = 20;
/// The same while no pack fits. Somebody may have deleted objects to change that.
const URGENT_MARK_PAUSE_FACTOR: u64 = 3;

/// What this node knows about its disk space.
#[derive(Default, Serialize, Deserialize)]
pub struct SpaceWatch {
    check_timer: RetryTimer,
    growth: GrowthMeter,
    /// The job that marks, and the file as it was when the job began.
    running_mark: Option<(u64, MarkedFile)>,
    last_mark: Option<MarkedFile>,
    /// When a pack or a rebase last had files on the disk that it removes or makes current at its end.
    last_pack_or_rebase: RetryTimer,
    last_report: Option<SpaceReport>,
}

/// The current file as of one transaction, and what a pack would keep of it.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct MarkedFile {
    generation: Generation,
    seq: Seq,
    file_bytes: u64,
    live_bytes: u64,
    /// The garbage that the index had counted.
    indexed_garbage_bytes: u64,
    mark_started_at: Now,
    mark_duration_ms: u64,
}

impl MarkedFile {
    fn gain_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.live_bytes)
    }

    /// Whether another mark may have a different result. One small commit can make much of the file unreachable.
    fn is_stale(&self, facts: &SpaceFacts, cx: &Context) -> bool {
        let grown = facts.file_bytes.saturating_sub(self.file_bytes);
        let factor =
            if facts.has_room_for_pack() { MARK_PAUSE_FACTOR } else { URGENT_MARK_PAUSE_FACTOR };
        let pause_ms = GARBAGE_MARK_AGAIN_MS.max(self.mark_duration_ms.saturating_mul(factor));
        settled_seq(cx) > self.seq
            && (grown >= facts.worthwhile_gain_bytes() / 2
                || cx.now.since_ms(self.mark_started_at) >= pause_ms)
    }
}

/// The length of the base that a pack would build from this mark.
fn base_bytes_after_pack(marked: &MarkResult) -> u64 {
    let map = OffsetMapLayout::new(marked.kept_bytes, marked.kept.max().map(Oid));
    map.map_or(u64::MAX, |map| map.end())
}

impl SpaceWatch {
    pub fn report(&self) -> Option<SpaceReport> {
        self.last_report
    }

    pub fn is_own_mark_job(&self, job: u64) -> bool {
        self.running_mark.is_some_and(|(own, _)| own == job)
    }

    fn mark_of_current_file(&self, cx: &Context) -> Option<MarkedFile> {
        self.last_mark.filter(|marked| marked.generation == cx.file.generation())
    }

    /// The garbage that the last mark has found plus the records that were replaced since, and the bytes that were
    /// appended since. None if the current file was not marked.
    pub fn garbage_and_appended_bytes(&self, cx: &Context) -> Option<(u64, u64)> {
        let marked = self.mark_of_current_file(cx)?;
        let replaced = cx.file.shelf().garbage_bytes().saturating_sub(marked.indexed_garbage_bytes);
        let appended = cx.file.tip().offset.saturating_sub(marked.file_bytes);
        Some((marked.gain_bytes() + replaced, appended))
    }

    /// The most that a pack can keep: everything that is not known to be garbage.
    fn live_bytes_upper_bound(&self, cx: &Context) -> u64 {
        let garbage = self.garbage_and_appended_bytes(cx).map(|(garbage, _)| garbage);
        let garbage = garbage.unwrap_or_else(|| cx.file.shelf().garbage_bytes());
        cx.file.tip().offset.saturating_sub(garbage)
    }

    /// Another file has become the current one. The base of a pack counts as the result of a mark.
    pub fn on_generation_switched(&mut self, cx: &mut Context) {
        self.cancel_mark(cx);
        self.check_timer.reset();
        self.last_mark = None;
        let Some(report) = &mut self.last_report else { return };
        report.is_pack_due = false;
        report.file_bytes_max = 0;
        cx.file.set_file_bytes_max_for_pack(0);
        let shelf = cx.file.shelf();
        if shelf.generation() > Generation(1) {
            self.last_mark = Some(MarkedFile {
                generation: shelf.generation(),
                seq: shelf.cut(),
                file_bytes: shelf.base_end(),
                live_bytes: shelf.base_end(),
                indexed_garbage_bytes: 0,
                mark_started_at: cx.now,
                mark_duration_ms: 0,
            });
        }
    }

    /// The mark of a pack counts like this node's own, also if the pack is cancelled.
    pub fn adopt_mark_of_pack(&mut self, seal: &PackMarkResult, cx: &Context) {
        let Some(marked) = &mut self.last_mark else { return };
        if marked.generation == cx.file.generation() && marked.seq < seal.cut_seq {
            marked.seq = seal.cut_seq;
            marked.file_bytes = seal.file_bytes;
            marked.live_bytes = seal.kept_bytes.min(seal.file_bytes);
            marked.indexed_garbage_bytes = cx.file.shelf().garbage_bytes();
        }
    }

    fn cancel_mark(&mut self, cx: &mut Context) {
        if let Some((job, _)) = self.running_mark.take() {
            jobs::cancel_job(job, cx);
        }
    }

    fn begin_mark(&mut self, facts: &SpaceFacts, cx: &mut Context) {
        let seq = settled_seq(cx);
        let Ok(Some(tip)) = cx.file.shelf().tip_at(seq) else { return };
        let estimate = MarkedFile {
            generation: cx.file.generation(),
            seq,
            file_bytes: tip.offset,
            live_bytes: facts.live_bytes.min(tip.offset),
            indexed_garbage_bytes: cx.file.shelf().garbage_bytes(),
            mark_started_at: cx.now,
            mark_duration_ms: 0,
        };
        // No pack of a small file helps, and a damaged file is for the repair.
        if tip.offset < facts.gain_bytes_min || local_file::first_suspect_offset(cx).is_some() {
            self.last_mark = Some(estimate);
            return;
        }
        let mark = MarkJob::new(cx.file.shelf().name().to_owned(), seq);
        self.running_mark =
            Some((jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx), estimate));
    }

    /// The mark has ended. If it has failed, the estimate counts until the next one.
    pub fn on_mark_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let Some((_, mut file)) = self.running_mark.take() else { return };
        file.mark_duration_ms = cx.now.since_ms(file.mark_started_at);
        match done.result {
            Ok(JobOutcome::Marked(marked)) => {
                file.live_bytes = base_bytes_after_pack(&marked).min(file.file_bytes);
                slog::debug!(cx.log, "disk space is low: measured the garbage"; "file_bytes" => file.file_bytes,
                    "live_bytes" => file.live_bytes, "took_ms" => file.mark_duration_ms);
                cx.drop_on_other_thread(marked);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "disk space is low, and the garbage cannot be measured"; "why" => %error);
            }
        }
        self.last_mark = Some(file);
        self.check_timer.reset();
    }

    /// Judges the disk, and marks the file if the judgement depends on that. `facts` has the most that can be live.
    fn assess_disk_space(&mut self, facts: SpaceFacts, cx: &mut Context) -> SpaceReport {
        let may_be_low = facts.is_space_low();
        let is_stale =
            self.mark_of_current_file(cx).is_none_or(|marked| marked.is_stale(&facts, cx));
        if may_be_low && is_stale && self.running_mark.is_none() && cx.control.is_open() {
            self.begin_mark(&facts, cx);
        }
        let Some(marked) = self.mark_of_current_file(cx) else {
            return SpaceReport { is_measuring: may_be_low, ..SpaceReport::default() };
        };
        let facts = SpaceFacts { live_bytes: marked.live_bytes, ..facts };
        let is_worthwhile =
            marked.gain_bytes() >= facts.worthwhile_gain_bytes() || mutant!(UselessPackRepeated);
        let has_settled = self.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now);
        let was_outgrown = self.last_report.is_some_and(|report| report.is_outgrown);
        SpaceReport {
            is_pack_due: facts.is_space_low() && is_worthwhile,
            is_outgrown: facts.is_disk_too_small() && (has_settled || was_outgrown),
            is_measuring: !has_settled,
            growth_bytes_per_day: 0,
            file_bytes_max: facts.file_limit_during_pack().unwrap_or(0),
        }
    }

    fn growth_bytes_per_day(&mut self, facts: &SpaceFacts, cx: &Context) -> u64 {
        let usable =
            facts.spare_bytes.saturating_add(facts.needed_old_file_bytes + facts.file_bytes);
        let since_pack = || {
            let current = cx.control.generation().filter(|record| record.number > Generation(1))?;
            let passed_us = cx.now.wall_us.saturating_sub(current.since_wall_us);
            bytes_per_day(cx.file.bytes_after_base(), passed_us)
        };
        self.growth.update_bytes_per_day(usable, cx.now.wall_us).or_else(since_pack).unwrap_or(0)
    }

    fn store_report(&mut self, report: SpaceReport, facts: &SpaceFacts, cx: &mut Context) {
        let before = self.last_report.replace(report).unwrap_or_default();
        cx.file.set_file_bytes_max_for_pack(report.file_bytes_max);
        if report.is_outgrown && !before.is_outgrown {
            slog::warn!(cx.log, "disk space is low, and a pack would not free enough: enlarge the disk or delete data";
                "room_bytes" => facts.spare_bytes.saturating_add(facts.needed_old_file_bytes),
                "growth_bytes_per_day" => report.growth_bytes_per_day);
        }
        if report.is_pack_due != before.is_pack_due {
            cx.request_heartbeat();
        }
    }
}

impl GenerationHandler {
    /// Checks the disk space at short intervals, and whenever the file has grown noticeably.
    pub(super) fn poll_disk_space(&mut self, cx: &mut Context) {
        let Some(gain_bytes_min) = cx.setup.timing.pack_gain_bytes_min else { return };
        let generation = cx.file.generation();
        let file_bytes = cx.file.tip().offset;
        let grown_bytes = self.space.growth.growth_since_update_bytes(generation, file_bytes);
        let is_due = self.space.check_timer.is_due(LOW_SPACE_CHECK_EVERY_MS, cx.now);
        if (grown_bytes < gain_bytes_min / 8 && !is_due) || members::is_witness(cx) {
            return;
        }
        self.space.check_timer = RetryTimer::since(cx.now);
        let live_bytes = self.space.live_bytes_upper_bound(cx);
        let voters = cx.control.voters().len() as u64;
        let window_ms = estimated_pack_ms(file_bytes, live_bytes, voters, cx.settings.rate);
        self.space.growth.record_file_length(generation, file_bytes, window_ms, cx.now);
        let is_busy = cx.control.pack().is_some() || !local_file::has_elected_file(cx);
        let is_changing =
            is_busy || !self.space.last_pack_or_rebase.is_due(SPACE_FREED_AFTER_PACK_MS, cx.now);
        let grows_fast = self.space.growth.recent_growth_bytes() >= gain_bytes_min / 8;
        if grows_fast || is_changing || self.old_files.is_freeing_space() {
            cx.file.set_free_disk_bytes(cx.setup.disk.free_bytes().ok());
        }
        self.free_space_for_next_base(cx);
        let Some(free_bytes) = cx.file.free_disk_bytes() else { return };
        if is_busy {
            self.space.last_pack_or_rebase = RetryTimer::since(cx.now);
            self.space.last_report.get_or_insert_default().is_measuring = true;
            return self.space.cancel_mark(cx);
        }
        let needed_old_file_bytes = self.old_files.bytes_others_need();
        let facts = SpaceFacts {
            spare_bytes: free_bytes
                .saturating_add(self.old_files.releasable_bytes() - needed_old_file_bytes),
            needed_old_file_bytes,
            file_bytes,
            live_bytes,
            growth_during_pack_bytes: self.space.growth.recent_growth_bytes(),
            gain_bytes_min,
        };
        let growth_bytes_per_day = self.space.growth_bytes_per_day(&facts, cx);
        let report =
            SpaceReport { growth_bytes_per_day, ..self.space.assess_disk_space(facts, cx) };
        self.space.store_report(report, &facts, cx);
    }
}
