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
    running: Option<ScrubRun>,
    /// When the file was last verified, or when that was last tried.
    last: Option<Now>,
    failed: bool,
    /// An administrator waits for a pass: it begins now, at the rate of jobs instead of the rate of scrubs.
    asked: bool,
    found: Option<String>,
    /// The last pass has found a damaged block, with this error. The next pass begins when the block is repaired.
    waits: Option<String>,
    rates: Option<JobRateLimits>,
    /// This process has not verified the file up to this transaction.
    owed: Option<Seq>,
    /// Why this process exits as soon as the saved index is removed.
    fatal: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct ScrubRun {
    job: u64,
    generation: Generation,
    until: Tip,
    /// A regular pass, at the rate of scrubs.
    paced: bool,
    permille: u32,
    /// This pass verifies the whole prefix that the start took from the saved index.
    is_owed: bool,
}

impl ScrubScheduler {
    /// The state after a start that has read and verified the whole file.
    pub(in crate::node) fn verified_at(now: Now) -> ScrubScheduler {
        ScrubScheduler { last: Some(now), ..ScrubScheduler::default() }
    }

    /// The state after a start that has not read the file up to `seq`: a pass is owed.
    pub(in crate::node) fn owing(seq: Seq) -> ScrubScheduler {
        ScrubScheduler { owed: Some(seq), ..ScrubScheduler::default() }
    }

    pub(in crate::node) fn is_owed(&self) -> bool {
        self.owed.is_some()
    }

    pub(in crate::node) fn fatal(&self) -> Option<&str> {
        self.fatal.as_deref()
    }

    /// Whether a pass is owed, and would cover the unread prefix if it began now. The prefix is shorter if the file was
    /// cut back.
    fn can_begin_owed(&self, cx: &Context) -> bool {
        let until = cx.file.committed().min(cx.file.durable().seq);
        self.owed.is_some_and(|owed| until >= owed.min(cx.file.tip().seq))
    }

    /// The state after a start that has found damaged blocks. A pass begins when they are repaired.
    pub(in crate::node) fn waiting() -> ScrubScheduler {
        let waits = "blocks of the base were damaged at the start".to_string();
        ScrubScheduler { waits: Some(waits), ..ScrubScheduler::default() }
    }

    /// Notes that another file has become current. That file was verified when it was opened.
    pub(in crate::node) fn scrubbed(&mut self, cx: &mut Context) {
        cx.file.note_verified(cx.file.durable().seq, cx.now);
        self.last = Some(cx.now);
        self.found = None;
        self.owed = None;
    }

    /// Sends the rates to the shell, which does not know the cluster's settings.
    fn tell_rates(&mut self, cx: &mut Context) {
        let rates = JobRateLimits { jobs: cx.settings.rate, scrub: cx.settings.scrub_rate };
        if self.rates != Some(rates) {
            self.rates = Some(rates);
            cx.out.push(Action::JobRates(rates));
        }
    }

    fn scrub_due_us(&self, cx: &Context) -> Option<u64> {
        let every_ms = Some(cx.settings.scrub_every_ms).filter(|every| *every > 0)?;
        let wait_ms = if self.failed { every_ms.max(SCRUB_AGAIN_MS) } else { every_ms };
        self.last.map(|last| last.mono_us.saturating_add(wait_ms.saturating_mul(1000)))
    }

    pub(in crate::node) fn on_scrub_progress(&mut self, job: u64, permille: u32) {
        if let Some(running) = self.running.as_mut().filter(|running| running.job == job) {
            running.permille = permille;
        }
    }

    pub(in crate::node) fn on_job(&mut self, done: JobDone, cx: &mut Context) {
        let JobDone { job, result, damaged } = done;
        let Some(running) = self.running.take_if(|run| run.job == job) else { return };
        self.last = Some(cx.now);
        cx.heartbeat_soon();
        match result {
            Ok(JobOutcome::Verified(VerifySummary { generation, tip })) => {
                self.failed = false;
                if generation == cx.file.generation() {
                    self.found = None;
                    if running.is_owed {
                        self.owed = None;
                    }
                    cx.file.note_verified(tip.seq, cx.now);
                }
                slog::info!(cx.log, "scrub: the file is undamaged"; "generation" => generation.0,
                    "seq" => tip.seq.0, "bytes" => tip.offset);
            }
            Ok(_) => {}
            Err(JobError::Disk(error) | JobError::Shelf(ShelfError::Io(error))) if damaged => {
                self.asked |= !running.paced;
                self.waits = Some(error.to_string());
            }
            Err(error) => self.on_scrub_failed(&running, &error, cx),
        }
    }

    fn on_scrub_failed(&mut self, running: &ScrubRun, error: &JobError, cx: &mut Context) {
        self.failed = true;
        if running.generation != cx.file.generation() {
            return;
        }
        self.found = Some(error.to_string());
        slog::error!(cx.log, "scrub: the file is damaged"; "generation" => running.generation.0,
            "until_seq" => running.until.seq.0, "error" => %error);
        let damaged = matches!(error, JobError::Shelf(ShelfError::Corrupt { .. }));
        if damaged && cx.control.voters().len() > 1 {
            let reason = format!("{error}: the next start repairs it from the other nodes");
            if matches!(cx.setup.disk.exists(INDEX), Ok(true)) {
                self.fatal = Some(reason);
            } else {
                cx.exit(&reason, true);
            }
        }
    }

    /// Requests a pass after the file was put back under its name, to verify that it has not changed.
    pub(in crate::node) fn verify_again(&mut self) {
        self.found = None;
        self.asked = true;
    }

    /// The state of the scrub, for this node's report.
    pub(in crate::node) fn scrubbing(&self, cx: &Context) -> Scrubbing {
        let running = self.running.as_ref();
        let unrepaired = if local_file::nobody_repairs(cx) { self.waits.as_ref() } else { None };
        Scrubbing {
            running: running.is_some() || self.asked || self.waits.is_some(),
            permille: running.map_or(0, |running| running.permille),
            until_seq: running.map_or(0, |running| running.until.seq.0),
            found: unrepaired.or(self.found.as_ref()).cloned().unwrap_or_default(),
        }
    }

    pub(in crate::node) fn scrub_deadline_us(&self, cx: &Context) -> Option<u64> {
        match self.running {
            None => self.scrub_due_us(cx),
            Some(_) => None,
        }
    }

    pub(in crate::node) fn poll_scrub(&mut self, is_moving: bool, cx: &mut Context) {
        self.tell_rates(cx);
        let current = cx.file.generation();
        if let Some(running) = &self.running {
            let is_superseded = self.asked && running.paced;
            if running.generation == current && !is_superseded {
                return;
            }
            jobs::cancel_job(running.job, cx);
            self.running = None;
        }
        if !self.scrub_is_due(is_moving, cx) {
            return;
        }
        let seq = cx.file.committed().min(cx.file.durable().seq);
        let Ok(Some(until)) = cx.file.shelf().tip_at(seq) else { return };
        let paced = !std::mem::take(&mut self.asked);
        self.waits = None;
        let verify = Box::new(FileChainVerifier::new(cx.file.shelf().name().to_owned(), until));
        let job = jobs::start_job(JobPurpose::Scrub, Job::Verify { verify, paced }, cx);
        let is_owed = self.can_begin_owed(cx);
        self.running =
            Some(ScrubRun { job, generation: current, until, paced, permille: 0, is_owed });
        self.last = Some(cx.now);
        cx.heartbeat_soon();
    }

    fn scrub_is_due(&self, is_moving: bool, cx: &Context) -> bool {
        let settled = local_file::is_current_file(cx)
            && cx.voter.quarantined().is_none()
            && cx.voter.recovering().is_none()
            && !is_moving
            && !cx.file.cutting()
            && !cx.stopping.is_leaving()
            && local_file::bad_from(cx).is_none();
        // A scrub waits until the file's cut is committed and durable. Just after a flip, that may not be so yet.
        settled
            && cx.file.committed().min(cx.file.durable().seq) >= cx.file.shelf().cut()
            && (self.asked
                || self.waits.is_some()
                || (!self.failed && self.can_begin_owed(cx))
                || self.scrub_due_us(cx).is_some_and(|due| due <= cx.now.mono_us))
    }

    /// An administrator wants the file to be verified now. Returns the answer.
    pub(in crate::node) fn ask_scrub(
        &mut self,
        is_rebasing: bool,
        cx: &mut Context,
    ) -> Result<String, Refusal> {
        if cx.voter.quarantined().is_some() {
            return Err(format!("this node is quarantined: {}", cx.voter.why_quarantined()).into());
        }
        if members::is_witness(cx) {
            return Err("this node is a witness, and has no data to verify".into());
        }
        if cx.voter.recovering().is_some() || is_rebasing {
            return Err("this node is fetching what its file lacks, which also verifies it: \
                `packmaster ctl status` shows when that is done"
                .into());
        }
        if self.running.as_ref().is_none_or(|running| running.paced) {
            self.asked = true;
        }
        let generation = cx.file.generation();
        let len = cx.file.tip().offset;
        Ok(format!("verifying generation {generation}, {len} bytes"))
    }
}

#[cfg(test)]
mod tests;
