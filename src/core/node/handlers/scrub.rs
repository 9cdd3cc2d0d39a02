//! The scrub verifies this node's whole file by its chain, regularly and when an administrator asks (`ctl verify`).
//!
//! A job reads what was committed and durable when it began, at a limited rate, so that clients are not slowed down.
//! The status shows the last result, with seq and time. If a block is damaged, it is repaired (`repair`), and then the
//! pass begins again. If every block has the right checksum, but the chain is wrong, this process has nothing to check
//! its own reads with, and exits. The next start examines the file and repairs it from the other nodes. A single node
//! has no others, so it continues, and reports what it has found.
//!
//! A pass also begins again when the next generation's file becomes the current one.
//!
//! After a start from the saved index, a pass is *owed*. It begins as soon as it can cover the prefix that the start
//! has not read, whatever `scrub.every` says. Until it ends, the status shows no verification.

use packmaster_proto::control::Scrubbing;
use serde::{Deserialize, Serialize};

use crate::control::Refusal;
use crate::delays::SCRUB_AGAIN_MS;
use crate::node::state::{Action, Context, JobDone, JobPurpose, jobs, local_file, members};
use crate::pack::{Job, JobError, JobOutcome, JobRateLimits};
use crate::shelf::{FileChainVerifier, INDEX, ShelfError, VerifySummary};
use crate::types::{Generation, Now, Seq, Tip};

/// The handler that schedules scrub passes, and keeps their results.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct ScrubScheduler {
    running_pass: Option<ScrubRun>,
    /// When the file was last verified, or when that was last tried.
    last_pass_time: Option<Now>,
    has_last_pass_failed: bool,
    /// An administrator waits for a pass: it begins now, at the rate of jobs instead of the rate of scrubs.
    is_pass_requested: bool,
    found_damage: Option<String>,
    /// The last pass has found a damaged block, with this error. The next pass begins when the block is repaired.
    error_awaiting_repair: Option<String>,
    last_sent_rates: Option<JobRateLimits>,
    /// This process has not verified the file up to this transaction.
    unverified_prefix_end: Option<Seq>,
    /// Why this process exits as soon as the saved index is removed.
    exit_reason: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct ScrubRun {
    job: u64,
    generation: Generation,
    end_tip: Tip,
    /// A regular pass, at the rate of scrubs.
    is_at_scrub_rate: bool,
    progress_permille: u32,
    /// This pass verifies the whole prefix that the start took from the saved index.
    covers_skipped_prefix: bool,
}

impl ScrubScheduler {
    /// The state after a start that has read and verified the whole file.
    pub(in crate::node) fn new_after_verified_start(now: Now) -> ScrubScheduler {
        ScrubScheduler { last_pass_time: Some(now), ..ScrubScheduler::default() }
    }

    /// The state after a start that has not read the file up to `seq`: a pass is owed.
    pub(in crate::node) fn new_after_unverified_start(seq: Seq) -> ScrubScheduler {
        ScrubScheduler { unverified_prefix_end: Some(seq), ..ScrubScheduler::default() }
    }

    pub(in crate::node) fn has_unverified_prefix(&self) -> bool {
        self.unverified_prefix_end.is_some()
    }

    pub(in crate::node) fn exit_reason(&self) -> Option<&str> {
        self.exit_reason.as_deref()
    }

    /// Whether a pass is owed, and would cover the unread prefix if it began now. The prefix is shorter if the file was
    /// cut back.
    fn can_verify_skipped_prefix(&self, cx: &Context) -> bool {
        let until = cx.file.committed().min(cx.file.durable().seq);
        self.unverified_prefix_end.is_some_and(|owed| until >= owed.min(cx.file.tip().seq))
    }

    /// The state after a start that has found damaged blocks. A pass begins when they are repaired.
    pub(in crate::node) fn new_after_damaged_start() -> ScrubScheduler {
        let waits = "blocks of the base were damaged at the start".to_string();
        ScrubScheduler { error_awaiting_repair: Some(waits), ..ScrubScheduler::default() }
    }

    /// Notes that another file has become current. That file was verified when it was opened.
    pub(in crate::node) fn on_verified_file_adopted(&mut self, cx: &mut Context) {
        cx.file.set_verified_up_to(cx.file.durable().seq, cx.now);
        self.last_pass_time = Some(cx.now);
        self.found_damage = None;
        self.unverified_prefix_end = None;
    }

    /// Sends the rates to the shell, which does not know the cluster's settings.
    pub(in crate::node) fn send_rate_limits_to_shell(&mut self, job_rate: u64, cx: &mut Context) {
        let rates = JobRateLimits { jobs: job_rate, scrub: cx.settings.scrub_rate };
        if self.last_sent_rates != Some(rates) {
            self.last_sent_rates = Some(rates);
            cx.actions.push(Action::JobRates(rates));
        }
    }

    fn next_regular_pass_us(&self, cx: &Context) -> Option<u64> {
        let every_ms = Some(cx.settings.scrub_every_ms).filter(|every| *every > 0)?;
        let wait_ms =
            if self.has_last_pass_failed { every_ms.max(SCRUB_AGAIN_MS) } else { every_ms };
        self.last_pass_time.map(|last| last.mono_us.saturating_add(wait_ms.saturating_mul(1000)))
    }

    pub(in crate::node) fn on_scrub_progress(&mut self, job: u64, permille: u32) {
        if let Some(running) = self.running_pass.as_mut().filter(|running| running.job == job) {
            running.progress_permille = permille;
        }
    }

    pub(in crate::node) fn on_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let JobDone { job_id, result, has_hit_damaged_block } = done;
        let Some(running) = self.running_pass.take_if(|run| run.job == job_id) else { return };
        self.last_pass_time = Some(cx.now);
        cx.request_heartbeat();
        match result {
            Ok(JobOutcome::Verified(VerifySummary { generation, verified_tip: tip })) => {
                self.has_last_pass_failed = false;
                if generation == cx.file.generation() {
                    self.found_damage = None;
                    if running.covers_skipped_prefix {
                        self.unverified_prefix_end = None;
                    }
                    cx.file.set_verified_up_to(tip.seq, cx.now);
                }
                slog::info!(cx.log, "scrub: the file is undamaged"; "generation" => generation.0,
                    "seq" => tip.seq.0, "bytes" => tip.offset);
            }
            Ok(_) => {}
            Err(JobError::Disk(error) | JobError::Shelf(ShelfError::Io(error)))
                if has_hit_damaged_block =>
            {
                self.is_pass_requested |= !running.is_at_scrub_rate;
                self.error_awaiting_repair = Some(error.to_string());
            }
            Err(error) => self.on_scrub_failed(&running, &error, cx),
        }
    }

    fn on_scrub_failed(&mut self, running: &ScrubRun, error: &JobError, cx: &mut Context) {
        self.has_last_pass_failed = true;
        if running.generation != cx.file.generation() {
            return;
        }
        self.found_damage = Some(error.to_string());
        slog::error!(cx.log, "scrub: the file is damaged"; "generation" => running.generation.0,
            "until_seq" => running.end_tip.seq.0, "error" => %error);
        let damaged = matches!(error, JobError::Shelf(ShelfError::Corrupt { .. }));
        if damaged && cx.control.voters().len() > 1 {
            let reason = format!("{error}: the next start repairs it from the other nodes");
            if matches!(cx.setup.disk.exists(INDEX), Ok(true)) {
                self.exit_reason = Some(reason);
            } else {
                cx.fail(&reason);
            }
        }
    }

    /// Requests a pass after the file was put back under its name, to verify that it has not changed.
    pub(in crate::node) fn request_new_pass(&mut self) {
        self.found_damage = None;
        self.is_pass_requested = true;
    }

    /// The state of the scrub, for this node's report.
    pub(in crate::node) fn status_report(&self, cx: &Context) -> Scrubbing {
        let running = self.running_pass.as_ref();
        let awaiting_repair = self.error_awaiting_repair.as_ref();
        let unrepaired = if local_file::nobody_repairs(cx) { awaiting_repair } else { None };
        Scrubbing {
            running: running.is_some() || self.is_pass_requested || awaiting_repair.is_some(),
            permille: running.map_or(0, |running| running.progress_permille),
            until_seq: running.map_or(0, |running| running.end_tip.seq.0),
            found: unrepaired.or(self.found_damage.as_ref()).cloned().unwrap_or_default(),
        }
    }

    pub(in crate::node) fn scrub_deadline_us(&self, cx: &Context) -> Option<u64> {
        match self.running_pass {
            None => self.next_regular_pass_us(cx),
            Some(_) => None,
        }
    }

    pub(in crate::node) fn poll_scrub(&mut self, is_moving: bool, cx: &mut Context) {
        let current = cx.file.generation();
        if let Some(running) = &self.running_pass {
            let is_superseded = self.is_pass_requested && running.is_at_scrub_rate;
            if running.generation == current && !is_superseded {
                return;
            }
            jobs::cancel_job(running.job, cx);
            self.running_pass = None;
        }
        if !self.is_pass_due(is_moving, cx) {
            return;
        }
        let seq = cx.file.committed().min(cx.file.durable().seq);
        let Ok(Some(end_tip)) = cx.file.shelf().tip_at(seq) else { return };
        let paced = !std::mem::take(&mut self.is_pass_requested);
        self.error_awaiting_repair = None;
        let verify = Box::new(FileChainVerifier::new(cx.file.shelf().name().to_owned(), end_tip));
        let job = jobs::start_job(JobPurpose::Scrub, Job::Verify { verify, paced }, cx);
        let covers_skipped_prefix = self.can_verify_skipped_prefix(cx);
        self.running_pass = Some(ScrubRun {
            job,
            generation: current,
            end_tip,
            is_at_scrub_rate: paced,
            progress_permille: 0,
            covers_skipped_prefix,
        });
        self.last_pass_time = Some(cx.now);
        cx.request_heartbeat();
    }

    fn is_pass_due(&self, is_moving: bool, cx: &Context) -> bool {
        let settled = local_file::has_elected_file(cx)
            && cx.voter.quarantine().is_none()
            && cx.voter.unrecovered_loss().is_none()
            && !is_moving
            && !cx.file.is_cutting()
            && !cx.shutdown.is_stop_requested()
            && local_file::first_suspect_offset(cx).is_none();
        // A scrub waits until the file's cut is committed and durable. Just after a flip, that may not be so yet.
        settled
            && cx.file.committed().min(cx.file.durable().seq) >= cx.file.shelf().cut()
            && (self.is_pass_requested
                || self.error_awaiting_repair.is_some()
                || (!self.has_last_pass_failed && self.can_verify_skipped_prefix(cx))
                || self.next_regular_pass_us(cx).is_some_and(|due| due <= cx.now.mono_us))
    }

    /// An administrator wants the file to be verified now. Returns the answer.
    pub(in crate::node) fn on_verify_request(
        &mut self,
        is_rebasing: bool,
        cx: &mut Context,
    ) -> Result<String, Refusal> {
        if cx.voter.quarantine().is_some() {
            let why = cx.voter.quarantine_reason();
            return Err(format!("this node is quarantined: {why}").into());
        }
        if cx.voter.is_awaiting_raft_log() {
            return Err(
                "this node takes no part yet: `packmaster status` says what it waits for".into()
            );
        }
        if members::is_witness(cx) {
            return Err("this node is a witness, and has no data to verify".into());
        }
        if cx.voter.unrecovered_loss().is_some() || is_rebasing {
            return Err("this node is fetching what its file lacks, which also verifies it: \
                `packmaster status` shows when that is done"
                .into());
        }
        if self.running_pass.as_ref().is_none_or(|running| running.is_at_scrub_rate) {
            self.is_pass_requested = true;
        }
        let generation = cx.file.generation();
        let len = cx.file.tip().offset;
        Ok(format!("verifying generation {generation}, {len} bytes"))
    }
}

#[cfg(test)]
mod tests;
