//! Keeps the saved index of a large data file up to date, and withdraws it if the file is damaged.
//!
//! A job indexes what is committed and durable (`shelf::index::indexing`). The next start then reads only what follows
//! (`start::by_index`), and the open file drops the indexed offsets from memory. If the file cannot read them from the
//! index later, loads wait while the same index is saved again. If that fails, the node restarts.
//!
//! **A node that has started from an index votes, acknowledges and serves before its whole file is verified.** It is in
//! the same situation as a node whose file is corrupted while it runs:
//!
//! * Its position is true. The chain at the end of the prefix was compared, and all that follows was verified.
//! * It serves and sends no damaged byte, since the index has the checksums of all blocks of the prefix.
//! * Damage is found by a read, or by the scrub, which begins as soon as the prefix is known to be committed. Until
//!   then the node can be elected. The damaged blocks are repaired from the other nodes, of which a majority had them.
//!
//! A start that verifies everything can do more than that repair: it fetches the file anew, or reconstructs it from the
//! damaged files of all nodes. So if a repair does not succeed, the index is removed. If the file was not verified
//! since the start, the node then restarts, as if there had been no index. A single node gains nothing from a restart,
//! and continues.

use packmaster_proto::control::{Chase, Outrun};
use serde::{Deserialize, Serialize};

use crate::delays::{INDEX_WITHDRAW_AGAIN_MS, INDEX_WITHDRAWN_AFTER_MS};
use crate::node::state::{Context, Event, JobDone, JobPurpose, jobs, local_file};
use crate::pack::{Job, JobOutcome};
use crate::policy::gain::{GainMeter, Tolerance};
use crate::shelf::{INDEX, IndexWriter, NewlySavedIndex, SavedIndexExtent, Shelf};
use crate::types::{Chain, Tip};

/// Indexes are written no faster than this on average, in bytes per millisecond: 4 MB/s.
const BYTES_PER_MS: u64 = 4000;

/// The handler that saves and removes the index of the current data file.
#[derive(Serialize, Deserialize)]
pub(in crate::node) struct Indexer {
    /// The base hash of the file to which the other fields refer.
    base_hash: Chain,
    saved_extent: Option<SavedIndexExtent>,
    running_job: Option<u64>,
    /// Measures whether the running job gains on the end of the file.
    job_gain: GainMeter,
    is_rebuilding_unreadable: bool,
    /// The result of the last job, until the open file can use it.
    unadopted_index: Option<Box<NewlySavedIndex>>,
    /// No job begins before this time, in microseconds of the monotonic clock.
    next_save_us: u64,
    /// No removal of the index begins before this time, in microseconds of the monotonic clock.
    next_removal_us: u64,
}

/// What the scrub knows of the file.
#[derive(Clone, Copy)]
pub(in crate::node) struct ScrubFindings<'a> {
    /// The start has skipped a prefix of the file, and no scrub pass has verified that prefix since.
    has_unverified_prefix: bool,
    /// Why this process must exit, so that the next start examines the whole file.
    exit_reason: Option<&'a str>,
}

impl ScrubFindings<'_> {
    pub(in crate::node) fn new(
        has_unverified_prefix: bool,
        exit_reason: Option<&str>,
    ) -> ScrubFindings<'_> {
        ScrubFindings { has_unverified_prefix, exit_reason }
    }
}

impl Indexer {
    pub(in crate::node) fn new(shelf: &Shelf) -> Indexer {
        Indexer {
            base_hash: shelf.base_hash(),
            saved_extent: shelf.opened_by(),
            running_job: None,
            job_gain: GainMeter::default(),
            is_rebuilding_unreadable: false,
            unadopted_index: None,
            next_save_us: 0,
            next_removal_us: 0,
        }
    }

    pub(in crate::node) fn poll_index(
        &mut self,
        scrub: ScrubFindings<'_>,
        is_moving: bool,
        cx: &mut Context,
    ) {
        let is_large = cx.file.tip().offset >= cx.setup.index_bytes_min;
        if self.base_hash != cx.file.base_hash() {
            // The old index of a large file need not be removed, because a new index soon replaces it.
            let may_exist = self.cancel_job_and_forget_index(cx);
            if may_exist && !is_large {
                local_file::remove_files(vec![INDEX.into()], cx);
            }
            *self = Indexer::new(cx.file.shelf());
        }
        let has_lasting_damage = || local_file::has_lasting_damage(INDEX_WITHDRAWN_AFTER_MS, cx);
        let is_withdrawn = scrub.exit_reason.is_some()
            || ((is_large || scrub.has_unverified_prefix) && has_lasting_damage());
        match cx.file.shelf().lost_index() {
            Some(until) if scrub.exit_reason.is_none() => self.rebuild_unreadable_index(until, cx),
            _ if is_withdrawn => self.remove_index_or_restart(scrub, cx),
            _ if self.running_job.is_some() => {}
            _ if self.unadopted_index.is_some() => self.use_saved_index_in_shelf(cx),
            _ if is_large && !is_moving && self.next_save_us <= cx.now.mono_us => {
                self.save_index_if_file_grew(cx)
            }
            _ => {}
        }
    }

    fn use_saved_index_in_shelf(&mut self, cx: &mut Context) {
        let shelf = cx.file.shelf();
        if let Some(written) = self.unadopted_index.take_if(|index| shelf.may_rely_on(index)) {
            let freed = cx.file.shelf_mut().rely_on(*written);
            cx.drop_on_other_thread(freed);
        }
    }

    fn rebuild_unreadable_index(&mut self, until: Tip, cx: &mut Context) {
        if !self.is_rebuilding_unreadable {
            slog::warn!(
                cx.log,
                "the saved index cannot be read: it is being rebuilt, and loads that need it wait"
            );
            self.cancel_job_and_forget_index(cx);
            self.start_index_job(until, cx);
            self.is_rebuilding_unreadable = true;
        }
    }

    /// Cancels the job and forgets the saved index. Returns whether there may be an index on the disk.
    fn cancel_job_and_forget_index(&mut self, cx: &mut Context) -> bool {
        let job = self.running_job.take();
        let saved = self.saved_extent.take();
        self.is_rebuilding_unreadable = false;
        self.unadopted_index = None;
        cx.file.shelf_mut().expect_no_index();
        if let Some(job) = job {
            jobs::cancel_job(job, cx);
        }
        job.is_some() || saved.is_some()
    }

    /// Removes the index. The removal is repeated, since a cancelled job may still rename its file to the index's name.
    fn remove_index_or_restart(&mut self, scrub: ScrubFindings<'_>, cx: &mut Context) {
        if cx.now.mono_us < self.next_removal_us {
            return;
        }
        self.next_removal_us = cx.now.mono_us + 1000 * INDEX_WITHDRAW_AGAIN_MS;
        self.cancel_job_and_forget_index(cx);
        if matches!(cx.setup.disk.exists(INDEX), Ok(true)) {
            local_file::remove_files(vec![INDEX.into()], cx);
        } else if let Some(reason) = scrub.exit_reason {
            cx.fail(reason);
        } else if scrub.has_unverified_prefix && cx.control.data_members().count() > 1 {
            let why = "damage in its file is not repaired, so the next start verifies all of it";
            cx.exit_and_restart(why);
        }
    }

    fn save_index_if_file_grew(&mut self, cx: &mut Context) {
        let shelf = cx.file.shelf();
        let bytes_min = cx.setup.index_bytes_min;
        let seq = cx.file.committed().min(cx.file.durable().seq);
        // After commits were discarded, the file may have been truncated below the end of the index.
        let saved =
            self.saved_extent.filter(|saved| shelf.end_of(saved.tip.seq) == Some(saved.tip.offset));
        // A new index is worthwhile only when the unindexed part is at least as long as the index: a start scans a
        // shorter part about as fast as it reads the index.
        let end_min =
            saved.map_or(bytes_min, |saved| saved.tip.offset + saved.bytes.max(bytes_min / 4));
        let is_due = shelf.end_of(seq).is_some_and(|end| end >= end_min)
            && local_file::has_elected_file(cx)
            && cx.voter.unrecovered_loss().is_none()
            && !cx.file.is_cutting()
            && !cx.shutdown.is_stop_requested()
            && local_file::first_suspect_offset(cx).is_none();
        if !is_due {
            return;
        }
        let Ok(Some(until)) = shelf.tip_at(seq) else { return };
        if cx.file.shelf_mut().expect_index(&until) {
            self.start_index_job(until, cx);
        }
    }

    fn start_index_job(&mut self, until: Tip, cx: &mut Context) {
        let indexing = Box::new(IndexWriter::new(cx.file.shelf().name().to_owned(), until));
        self.running_job = Some(jobs::start_job(JobPurpose::Index, Job::Index(indexing), cx));
        self.job_gain = GainMeter::default();
    }

    /// `read_bytes` counts from the end of the previous index.
    pub(in crate::node) fn on_job_progress(&mut self, job: u64, read_bytes: u64, cx: &Context) {
        if self.running_job == Some(job) {
            let done_bytes = self.saved_extent.map_or(0, |saved| saved.tip.offset) + read_bytes;
            self.job_gain.observe(cx.file.tip().offset, done_bytes, Tolerance::default(), cx.now);
        }
    }

    /// None unless the file grows faster than it is indexed.
    pub(in crate::node) fn outrun(&self) -> Option<Outrun> {
        let shortfall = self.running_job.and(self.job_gain.shortfall())?;
        Some(shortfall.to_protobuf(Chase::SavedIndex))
    }

    pub(in crate::node) fn on_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let is_own = self.running_job.take_if(|job| *job == done.job_id).is_some();
        if !is_own || self.base_hash != cx.file.base_hash() {
            return;
        }
        match done.result {
            Ok(JobOutcome::Indexed(written)) => {
                let saved = written.saved;
                slog::debug!(cx.log, "the index is saved"; "until" => %saved.tip, "bytes" => saved.bytes);
                self.saved_extent = Some(saved);
                self.unadopted_index = Some(written);
            }
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "cannot save the index of the data file: the next start takes longer";
                    "why" => %error);
                cx.file.shelf_mut().expect_no_index();
            }
        }
        if std::mem::take(&mut self.is_rebuilding_unreadable) {
            self.use_saved_index_in_shelf(cx);
            match cx.file.shelf().lost_index() {
                None => cx.emit(Event::Repaired),
                Some(_) => cx.exit_and_restart("its saved index can neither be read nor rebuilt"),
            }
        }
        let bytes = self.saved_extent.map_or(0, |saved| saved.bytes);
        self.next_save_us =
            cx.now.mono_us + 1000 * cx.setup.index_every_ms.max(bytes / BYTES_PER_MS);
    }
}
