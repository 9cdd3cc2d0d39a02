//! The next generation's file, from the end of its build until it becomes the current file. It *follows* the current
//! file: it gets the same transactions, re-chained. A node whose next file is not complete at the switch continues, and
//! flips later.
//!
//! Nothing here is paced by a clock. While the file lacks more than `core_bytes_max`, a job re-chains it in passes
//! (`pack::rechain`). The core takes over for the rest, and hands back when it falls behind, as after a long
//! transaction. So a step never re-chains more than `core_bytes_max`, and no more waits for the disk ahead of a commit.
//!
//! The file gets only what is durable in the current one. So after a power failure the current file has all its
//! transactions, which is what makes it a leftover (`policy::leftovers`).

use packmaster_proto::control::Reason;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::rechain::{missing_bytes, rechain_onto};
use super::{LocalFile, settled_seq};
use crate::delays::{RECHAIN_SYNC_EVERY_US, SHORT_PASS_MS};
use crate::node::state::{Context, DiskTaskPurpose, Event, GenerationJob, JobDone, jobs};
use crate::pack::{BuildBaseJob, Chase, Job, JobError, JobOutcome, RECHAIN_IO_FACTOR, RechainPass};
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Chain, Generation, Now, Seq, Tip};

/// A node that waits for the switch collects this many bytes for one write to its next file.
pub const FOLLOW_BYTES: u64 = 64 << 10;
/// `core_bytes_max` is this many times `FOLLOW_BYTES`: 1 MiB.
const CORE_FOLLOW_FACTOR: u64 = 16;
/// A pass that is short may still take this many syncs.
const SHORT_PASS_SYNCS: u64 = 4;

/// The next generation's file, following the current one.
#[derive(Serialize, Deserialize)]
pub struct NextGenerationFile {
    name: String,
    generation: Generation,
    base_hash: Chain,
    cut_seq: Seq,
    holder: Holder,
    durable_tip: Tip,
    /// Objects that the pack has removed; None if the base was fetched, since a fetched base does not record them.
    removed_oids: Option<RoaringTreemap>,
    is_reported_ready: bool,
    chase: Chase,
    /// The file has not been complete since its base was opened, or since a pass that took long.
    is_behind: bool,
    last_rechain_time: Now,
    /// The core's last attempt has failed, because the current file cannot be read.
    is_stuck: bool,
}

/// Who has the file. `begin_pass` and `on_pass_done` change that.
#[derive(Serialize, Deserialize)]
enum Holder {
    Core(Box<Shelf>),
    /// `read_bytes`: how much of the current file the job has read, after the transaction `durable_tip`.
    Job {
        job: u64,
        read_bytes: u64,
    },
}

/// A next file that has all transactions, and becomes the current one.
pub struct CompleteNextFile {
    pub shelf: Shelf,
    pub durable_tip: Tip,
    pub removed_oids: Option<RoaringTreemap>,
}

impl NextGenerationFile {
    pub fn new(shelf: Shelf, removed_oids: Option<RoaringTreemap>, now: Now) -> NextGenerationFile {
        NextGenerationFile {
            name: shelf.name().to_owned(),
            generation: shelf.generation(),
            base_hash: shelf.base_hash(),
            cut_seq: shelf.cut(),
            durable_tip: shelf.tip(),
            holder: Holder::Core(Box::new(shelf)),
            removed_oids,
            is_reported_ready: false,
            chase: Chase::new(now),
            is_behind: true,
            last_rechain_time: now,
            is_stuck: false,
        }
    }

    getters!(copy generation: Generation, base_hash: Chain, is_reported_ready: bool, is_stuck: bool);

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn is_built_locally(&self) -> bool {
        self.removed_oids.is_some()
    }

    /// None while a job has it.
    pub fn shelf(&self) -> Option<&Shelf> {
        if let Holder::Core(shelf) = &self.holder { Some(shelf) } else { None }
    }

    pub fn running_job(&self) -> Option<u64> {
        if let Holder::Job { job, .. } = self.holder { Some(job) } else { None }
    }

    /// The job, if it has failed to catch up with the clients, or must keep the file ready for the switch.
    pub fn urgent_job(&self) -> Option<u64> {
        self.running_job().filter(|_| self.chase.is_losing() || self.is_reported_ready)
    }

    pub(super) fn on_append_durable(&mut self, tip: Tip) {
        if let Holder::Core(shelf) = &mut self.holder {
            shelf.written_to(tip.offset);
            self.durable_tip = tip;
        }
    }

    /// The offset in the current file up to which it is re-chained.
    fn source_offset(&self, current: &Shelf) -> u64 {
        let (seq, read_bytes) = match &self.holder {
            Holder::Core(shelf) => (shelf.tip().seq, 0),
            Holder::Job { read_bytes, .. } => (self.durable_tip.seq, *read_bytes),
        };
        current.end_of(seq).unwrap_or(0) + read_bytes
    }

    fn gap_bytes(&self, current: &Shelf) -> u64 {
        current.tip().offset.saturating_sub(self.source_offset(current))
    }
}

impl LocalFile {
    /// Generation and base hash of the next file, if it has everything that the current file has.
    pub fn next_complete(&self) -> Option<(Generation, Chain)> {
        let next = self.next_file.as_ref()?;
        (next.shelf()?.tip().seq == self.shelf.tip().seq)
            .then_some((next.generation, next.base_hash))
    }

    /// How many bytes of the current file after the cut are re-chained, and how many there are.
    pub fn rechained_and_total_bytes(&self) -> Option<(u64, u64)> {
        let next = self.next_file.as_ref()?;
        let cut_offset = self.shelf.end_of(next.cut_seq)?;
        let done = next.source_offset(&self.shelf).saturating_sub(cut_offset);
        Some((done, done + next.gap_bytes(&self.shelf)))
    }

    pub fn set_next_file(&mut self, next: NextGenerationFile) {
        self.next_file = Some(next);
    }

    pub fn take_complete_next_file(&mut self) -> Option<CompleteNextFile> {
        self.next_complete()?;
        let NextGenerationFile { holder, durable_tip, removed_oids, .. } = self.next_file.take()?;
        let Holder::Core(shelf) = holder else { return None };
        Some(CompleteNextFile { shelf: *shelf, durable_tip, removed_oids })
    }

    pub fn mark_next_file_reported_ready(&mut self) {
        self.next_file.as_mut().expect("it keeps up").is_reported_ready = true;
    }

    /// `moved`: the bytes that the job has read and written.
    pub fn on_pass_progress(&mut self, of_job: u64, moved: u64) {
        if let Some(NextGenerationFile { holder: Holder::Job { job, read_bytes }, .. }) =
            &mut self.next_file
            && *job == of_job
        {
            *read_bytes = moved / RECHAIN_IO_FACTOR;
        }
    }
}

fn core_bytes_max(cx: &Context) -> u64 {
    if !mutant!(CoreRechainsAll) { CORE_FOLLOW_FACTOR * cx.setup.follow_bytes } else { u64::MAX }
}

/// Whether this node appends nothing more to its current file, until an election has ended or the node has flipped.
fn is_file_frozen(cx: &Context) -> bool {
    next_is_elected(cx)
        || cx.control.pending_election().is_some()
        || cx.voter.promised() > cx.control.epoch()
}

/// Whether this node's report to an election waits until its next file is complete again. Only a switch needs that
/// file, but a node can be asked before it knows the reason.
pub fn does_report_wait_for_next_file(cx: &Context) -> bool {
    let is_moving =
        cx.file.next_file().is_some_and(|next| next.is_reported_ready && !next.is_stuck);
    let may_be_switch = match cx.control.pending_election() {
        Some(fence) => fence.reason == Reason::GenerationSwitch,
        None => is_file_frozen(cx),
    };
    is_moving && may_be_switch && cx.file.next_complete().is_none() && !mutant!(ReadyReportsEarly)
}

fn is_pass_short(next: &NextGenerationFile, cx: &Context) -> bool {
    next.chase.pass_ms(cx.now)
        <= SHORT_PASS_MS + SHORT_PASS_SYNCS * cx.tasks.recent_fsync_ms(cx.now)
}

/// Whether the next file lacks only what was committed a moment ago. Under a steady load it may never be complete.
pub fn next_keeps_up(cx: &Context) -> bool {
    let Some(next) = &cx.file.next_file else { return false };
    let is_on_time = !next.is_behind && (next.running_job().is_none() || is_pass_short(next, cx));
    cx.file.next_complete().is_some() || (is_on_time && !next.is_stuck)
}

/// When the next batch is due, in microseconds of the monotonic clock. None if no batch is being collected.
///
/// A node that only waits for the others to build collects short transactions, so that not every commit waits for the
/// syncs of two files.
pub fn rechain_due_us(cx: &Context) -> Option<u64> {
    let next =
        cx.file.next_file.as_ref().filter(|next| next.is_reported_ready && !next.is_stuck)?;
    let bytes = missing_bytes(&cx.file.shelf, next.shelf()?, cx.file.durable.seq);
    let is_ready = cx.control.pack().is_some_and(|pack| pack.ready.contains(&cx.setup.id));
    let collects = (1..cx.setup.follow_bytes).contains(&bytes) && is_ready && !is_file_frozen(cx);
    collects.then_some(next.last_rechain_time.mono_us + RECHAIN_SYNC_EVERY_US)
}

/// Re-chains what the next file lacks, or starts a job for it. Emits `NextComplete` if an election or a flip has waited
/// for that.
pub fn poll_rechain(cx: &mut Context) {
    let was_complete = cx.file.next_complete().is_some();
    rechain_if_due(cx);
    if !was_complete {
        emit_if_complete_and_awaited(cx);
    }
}

/// Like `poll_rechain`, for a caller that looks at the result itself.
pub fn rechain_if_due(cx: &mut Context) {
    let Some(next) = &mut cx.file.next_file else { return };
    next.chase.note_gap(next.gap_bytes(&cx.file.shelf), cx.file.shelf.tip().offset, cx.now);
    if rechain_due_us(cx).is_some_and(|due_us| due_us > cx.now.mono_us) {
        return;
    }
    let Some(next) = &cx.file.next_file else { return };
    let Some(shelf) = next.shelf() else { return };
    // A job reads the file itself, so it gets only what cannot change under it.
    let job_end = if is_file_frozen(cx) { cx.file.durable.seq } else { settled_seq(cx) };
    let unwritten_bytes = shelf.tip().offset - next.durable_tip.offset;
    if missing_bytes(&cx.file.shelf, shelf, job_end) <= core_bytes_max(cx) {
        rechain_on_core(core_bytes_max(cx).saturating_sub(unwritten_bytes), cx);
    } else if unwritten_bytes == 0 {
        begin_pass(job_end, cx);
    }
}

fn emit_if_complete_and_awaited(cx: &mut Context) {
    if cx.file.next_complete().is_some() && is_file_frozen(cx) {
        cx.emit(Event::NextComplete);
    }
}

fn rechain_on_core(bytes_max: u64, cx: &mut Context) {
    let Some(next) = &mut cx.file.next_file else { return };
    let Holder::Core(shelf) = &mut next.holder else { return };
    let offset = shelf.tip().offset;
    let durable = cx.file.durable.seq;
    let bytes_max = bytes_max.min(missing_bytes(&cx.file.shelf, shelf, durable));
    let rechained = rechain_onto(&cx.file.shelf, shelf, bytes_max);
    let tip = shelf.tip();
    next.is_stuck = rechained.is_stuck;
    next.is_behind &= tip.seq < durable;
    // Indexes the file step by step, so that little is left to do at the flip.
    shelf.index_to(cx.file.committed.min(tip.seq));
    if rechained.bytes.is_empty() {
        return;
    }
    next.last_rechain_time = cx.now;
    let purpose = DiskTaskPurpose::AppendNext { generation: next.generation, tip };
    let work =
        DiskTask::Append { file: shelf.file(), offset, bytes: rechained.bytes, note_for: None };
    cx.queue_task(purpose, work);
}

/// Gives the file to a job, which re-chains up to the transaction `end`.
fn begin_pass(end: Seq, cx: &mut Context) {
    let Some(next) = &mut cx.file.next_file else { return };
    let current = &cx.file.shelf;
    let tip_at = |seq| current.tip_at(seq).ok().flatten();
    let tips = tip_at(next.durable_tip.seq).zip(tip_at(end));
    next.is_stuck = tips.is_none();
    let Some(tips) = tips else { return };
    let offset = next.source_offset(current);
    let gap = next.chase.begin_pass(current.file(), offset, current.tip().offset, cx.now);
    let job = cx.jobs.allocate_job_id();
    if let Holder::Core(shelf) =
        std::mem::replace(&mut next.holder, Holder::Job { job, read_bytes: 0 })
    {
        let pass = RechainPass::new(current, *shelf, tips, cx.file.committed, gap);
        jobs::start_job_with_id(
            job,
            GenerationJob::Rechain,
            Job::Build(BuildBaseJob::rechain(pass)),
            cx,
        );
    }
}

/// Takes the file back from its job. If the job has failed, the file is removed, and the error is returned.
pub fn on_pass_done(done: JobDone, cx: &mut Context) -> Result<(), JobError> {
    let is_short = cx.file.next_file.as_ref().is_some_and(|next| is_pass_short(next, cx));
    let next = cx.file.next_file.as_mut().filter(|next| next.running_job() == Some(done.job_id));
    let Some(next) = next else { return Ok(()) };
    let opened = match done.result {
        Ok(JobOutcome::Opened(opened)) => opened,
        Ok(_) => unreachable!("a pass returns its file"),
        Err(error) => {
            remove_next_file(cx);
            return Err(error);
        }
    };
    next.chase.end_pass(cx.settings.rate.div_ceil(RECHAIN_IO_FACTOR), cx.now);
    next.is_behind = !is_short;
    next.durable_tip = opened.shelf.tip();
    next.holder = Holder::Core(Box::new(opened.shelf));
    rechain_if_due(cx);
    emit_if_complete_and_awaited(cx);
    Ok(())
}

pub fn remove_next_file(cx: &mut Context) {
    let Some(next) = cx.file.next_file.take() else { return };
    if let Some(job) = next.running_job() {
        jobs::cancel_job(job, cx);
    }
    super::remove_files(vec![next.name.clone()], cx);
    cx.drop_on_other_thread(next);
}

/// Whether the generation of the next file was elected. Later ones may have been elected since.
pub fn next_is_elected(cx: &Context) -> bool {
    let Some(next) = &cx.file.next_file else { return false };
    cx.control
        .generation_record(next.generation)
        .is_some_and(|record| record.base_hash == next.base_hash)
}

pub fn check_next_file_invariants(cx: &Context) {
    let Some(next) = &cx.file.next_file else { return };
    let current = cx.file.tip();
    invariant!(
        next.generation == cx.file.generation().next(),
        "a next file is of the generation after the current one"
    );
    let Some(shelf) = next.shelf() else {
        invariant!(
            next.running_job().is_some_and(|job| cx.jobs.is_running(job)),
            "the job that has the next file is running"
        );
        return invariant!(
            next.durable_tip.seq < cx.file.durable.seq,
            "a job re-chains only what is durable"
        );
    };
    let own = shelf.tip();
    invariant!(
        own.seq <= current.seq,
        "a next file never has more transactions than the current file: {own} and {current}"
    );
    invariant!(
        own.seq < current.seq || own.epoch == current.epoch,
        "a complete next file ends in the epoch of the current file: {own} and {current}"
    );
    invariant!(next.durable_tip.seq <= own.seq, "only what was appended to a next file is durable");
    invariant!(shelf.indexed() <= cx.file.committed, "a next file shows only what is committed");
}
