//! Measures the garbage in this node's file with marks, and decides when the next one is due.
//!
//! Such a mark changes nothing, runs beside commits, and needs neither the master nor disk space. All nodes have the
//! same file, so they share the results.

use packmaster_proto::control::GarbageMark;
use serde::{Deserialize, Serialize};

use super::{has_same_file, peer_heartbeats};
use crate::delays::{FRUITLESS_MARK_PAUSE_MS, FRUITLESS_MARK_PAUSE_MS_MAX, GARBAGE_MARK_AGAIN_MS};
use crate::node::state::{
    Context, GenerationJob, JobDone, KnownMark, MarkOrigin, jobs, local_file,
};
use crate::pack::{Job, JobOutcome, MarkJob, MarkResult};
use crate::policy::pack_room::FileSizes;
use crate::policy::retry_pause::RetryPause;
use crate::shelf::OffsetMapLayout;
use crate::types::{Now, Oid};

/// A pause is at least this multiple of the last mark's duration.
const MARK_PAUSE_FACTOR: u64 = 20;
/// Replaces the pause while commits wait.
const URGENT_MARK_PAUSE_FACTOR: u64 = 3;

/// Who wants a mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MarkCause {
    LowSpace,
    WaitingCommits,
    Administrator,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct GarbageMarks {
    /// The job that marks, and what counts if it fails.
    running: Option<(u64, KnownMark)>,
    started_at: Now,
    /// How long this node's last mark took.
    duration_ms: u64,
    /// When the last mark ended or was adopted, and the capacity at that time.
    marked_at: Now,
    marked_capacity_bytes: u64,
    /// How many marks in a row have looked at nearly the same file.
    fruitless_count: u32,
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

impl GarbageMarks {
    pub(super) fn job(&self) -> Option<u64> {
        self.running.map(|(job, _)| job)
    }

    /// After this time, even a file that has grown little is marked again.
    pub(super) fn pause_ms(&self) -> u64 {
        let least_ms =
            self.duration_ms.saturating_mul(MARK_PAUSE_FACTOR).max(GARBAGE_MARK_AGAIN_MS);
        let pause = RetryPause {
            first_ms: FRUITLESS_MARK_PAUSE_MS.max(least_ms),
            max_ms: FRUITLESS_MARK_PAUSE_MS_MAX,
        };
        let count = if !mutant!(MarkPauseNeverGrows) { self.fruitless_count } else { 0 };
        pause.after_ms(count).max(least_ms)
    }

    /// The base of a pack counts as the result of a mark.
    pub(super) fn adopt_base(&mut self, cx: &mut Context) {
        let base_bytes = cx.file.shelf().base_end();
        let base = known_mark(base_bytes, base_bytes, MarkOrigin::Pack, cx);
        self.adopt(KnownMark { indexed_garbage_bytes: 0, ..base }, cx);
    }

    pub(super) fn adopt_mark_of_pack(
        &mut self,
        file_bytes: u64,
        kept_bytes: u64,
        cx: &mut Context,
    ) {
        self.adopt(known_mark(file_bytes, kept_bytes, MarkOrigin::Pack, cx), cx);
    }

    pub(super) fn adopt_marks_of_peers(&mut self, cx: &mut Context) {
        let reports = peer_heartbeats(cx).filter(|beat| has_same_file(beat, cx));
        let marks = reports.filter_map(|beat| beat.pack_space?.mark);
        if let Some(newest) = marks.max_by_key(|mark| mark.file_bytes) {
            self.adopt(
                known_mark(newest.file_bytes, newest.live_bytes, MarkOrigin::Measurement, cx),
                cx,
            );
        }
    }

    fn adopt(&mut self, mark: KnownMark, cx: &mut Context) {
        let Some(before) = local_file::file_sizes(cx) else { return };
        if !cx.file.adopt_mark(mark) {
            return;
        }
        let is_other_file = before.mark.is_none_or(|last| {
            mark.found.file_bytes - last.file_bytes >= before.worthwhile_gain_bytes() / 2
        });
        // The marks that several nodes begin after one pause count once.
        let has_paused = cx.now.since_ms(self.marked_at) >= self.pause_ms() / 2;
        self.fruitless_count = match mark.origin {
            MarkOrigin::Pack => 0,
            _ if is_other_file => 1,
            _ => self.fruitless_count.saturating_add(u32::from(has_paused)),
        };
        self.marked_at = cx.now;
        self.marked_capacity_bytes = cx.file.capacity().map_or(0, |capacity| capacity.bytes);
        if self.running.is_some_and(|(_, own)| own.found.file_bytes <= mark.found.file_bytes) {
            self.cancel(cx);
        }
    }

    pub(super) fn cancel(&mut self, cx: &mut Context) {
        if let Some((job, _)) = self.running.take() {
            jobs::cancel_job(job, cx);
        }
    }

    /// Cancels a mark that would not show the file up to this length.
    pub(super) fn cancel_unless_it_covers(&mut self, file_bytes: u64, cx: &mut Context) {
        if self.running.is_some_and(|(_, mark)| mark.found.file_bytes < file_bytes) {
            self.cancel(cx);
        }
    }

    /// Whether to mark the first `file_bytes` of the file. The pause ends when commits or other programs have taken so
    /// much room that a pack may have become worthwhile.
    fn is_due(&self, sizes: &FileSizes, file_bytes: u64, cause: MarkCause, cx: &Context) -> bool {
        let Some(mark) = sizes.mark else { return true };
        let grown_bytes = file_bytes.saturating_sub(mark.file_bytes);
        let capacity_bytes = cx.file.capacity().map_or(u64::MAX, |capacity| capacity.bytes);
        let taken_bytes = grown_bytes + self.marked_capacity_bytes.saturating_sub(capacity_bytes);
        let gain_bytes = sizes.worthwhile_gain_bytes();
        let missing_bytes =
            gain_bytes.saturating_sub(mark.file_bytes - mark.live_bytes).max(gain_bytes / 2);
        // After a large deletion, the last mark overrates the live data, and that much growth may fill the disk.
        let room_bytes = capacity_bytes.saturating_sub(file_bytes);
        let little_room_bytes = (room_bytes / 4).max(gain_bytes / 8).max(sizes.gain_bytes_min / 2);
        let missing_bytes = if !mutant!(LastRoomTakenUnmarked) {
            missing_bytes.min(little_room_bytes)
        } else {
            missing_bytes
        };
        let pause_ms = match cause {
            MarkCause::LowSpace => self.pause_ms(),
            MarkCause::WaitingCommits if sizes.would_pack_help() => {
                self.duration_ms.saturating_mul(URGENT_MARK_PAUSE_FACTOR)
            }
            MarkCause::WaitingCommits | MarkCause::Administrator => 0,
        };
        let have_facts_changed = taken_bytes.max(sizes.replaced_bytes) >= missing_bytes;
        grown_bytes > 0 && (have_facts_changed || cx.now.since_ms(self.marked_at) >= pause_ms)
    }

    pub(super) fn mark_if_due(&mut self, sizes: &FileSizes, cause: MarkCause, cx: &mut Context) {
        let seq = local_file::settled_seq(cx);
        let Some(file_bytes) = cx.file.shelf().end_of(seq) else { return };
        if self.running.is_some()
            || !cx.control.is_open()
            || !self.is_due(sizes, file_bytes, cause, cx)
        {
            return;
        }
        let unreplaced_bytes = file_bytes.saturating_sub(cx.file.shelf().garbage_bytes());
        let estimate =
            known_mark(file_bytes, sizes.live_bytes.min(unreplaced_bytes), MarkOrigin::Index, cx);
        // No pack of a small file helps, and a damaged file is for the repair.
        if file_bytes < sizes.gain_bytes_min || local_file::first_suspect_offset(cx).is_some() {
            return self.adopt(estimate, cx);
        }
        self.started_at = cx.now;
        let mark = MarkJob::new(cx.file.shelf().name().to_owned(), seq);
        self.running = Some((jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx), estimate));
    }

    /// The mark has ended. If it has failed, the estimate counts until the next one.
    pub(super) fn on_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let Some((_, mut mark)) = self.running.take() else { return };
        self.duration_ms = cx.now.since_ms(self.started_at);
        match done.result {
            Ok(JobOutcome::Marked(marked)) => {
                mark.found.live_bytes = base_bytes_after_pack(&marked).min(mark.found.file_bytes);
                mark.origin = MarkOrigin::Measurement;
                slog::debug!(cx.log, "disk space is low: measured the garbage"; "file_bytes" => mark.found.file_bytes,
                    "live_bytes" => mark.found.live_bytes, "took_ms" => self.duration_ms);
                cx.drop_on_other_thread(marked);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "disk space is low, and the garbage cannot be measured"; "why" => %error);
            }
        }
        self.adopt(mark, cx);
    }
}
