//! Moves a node from an older generation to the current one.
//!
//! The node uses the cheapest method that works. If its file reaches the cut, it builds the next generation's base
//! itself, and receives no file data. Otherwise it first fetches the missing transactions of its own generation up to
//! the cut, and then builds. If that is impossible, it fetches the base (`base_fetch`). In any case its own
//! transactions after the cut are re-chained onto the new base, so that no acknowledged position is discarded. The
//! old file does not change until the new one is complete and durable. Bases are built for one generation after the
//! other. `outdated_file` makes room for that on a tight disk.

use packmaster_proto::control::{Beat, RebaseMethod};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::control::GenerationRecord;
use crate::delays::{REBASE_AGAIN_MS, REBASE_AGAIN_MS_MAX};
use crate::node::handlers::generations::new_base::{BaseStepOutcome, NewBaseStage};
use crate::node::handlers::generations::outdated_file::{EMPTIED, has_room_beside_base};
use crate::node::handlers::generations::tail_fetch::TailFetchGoal;
use crate::node::handlers::generations::{GenerationHandler, find_generation_file};
use crate::node::state::{
    Context, DiskTaskPurpose, Event, GenerationJob, NextGenerationFile, RebasedFile, jobs,
    local_file, members, rechain_onto,
};
use crate::pack::{Job, JobError, JobOutcome, JobResult};
use crate::policy::retry_pause::RetryPause;
use crate::shelf::Shelf;
use crate::storage::task::DiskTask;
use crate::types::{Generation, NodeId, Now, Seq, Tip};

/// What this node is doing to reach the current generation.
#[derive(Serialize, Deserialize)]
pub enum RebaseStage {
    /// Building the base from this node's own file, or verifying one that was fetched.
    Making {
        base_stage: NewBaseStage,
        record: GenerationRecord,
    },
    /// Fetching the missing transactions of this node's generation.
    FetchingTail,
    Fetching,
    Failed {
        why: String,
        at: Now,
    },
    /// Waiting for the repair of this node's own file.
    Damaged {
        since: Now,
    },
}

/// Whether this node's file is the one that the cluster had for this generation, as far as is known.
pub(super) fn is_own_base_the_agreed_one(ours: Generation, cx: &Context) -> bool {
    cx.control.generation_record(ours).is_none_or(|record| record.base_hash == cx.file.base_hash())
}

/// Whether `ctl rescue` has restarted the cluster from a generation older than this node's; nothing else makes
/// generations go back. This is certain only if this node knows the epoch of the open master.
fn has_rescue_rewound_cluster(cx: &Context) -> bool {
    let master = cx.control.master().and_then(|(id, _)| cx.peers.health().heartbeat(id));
    let is_present = |beat: &Beat| beat.open && beat.promised == cx.control.epoch().0;
    !cx.control.rescues().is_empty() && master.is_some_and(is_present)
}

/// The node to ask first: the master, which has everything, or any other node if there is no master yet.
fn preferred_fetch_source(cx: &Context) -> NodeId {
    let me = cx.setup.id;
    let elected = cx.control.mastership().map(|mastership| mastership.master);
    let any_other = || cx.control.data_members().map(|member| member.id).find(|id| *id != me);
    elected.filter(|id| *id != me).or_else(any_other).unwrap_or(me)
}

impl GenerationHandler {
    /// What the rebase is doing, for the status; None if there is none.
    pub fn rebase_status_text(&self, cx: &Context) -> Option<String> {
        let progress = self.rebase_stats.progress_text(cx.now);
        Some(match self.rebase.as_ref()? {
            RebaseStage::Making { base_stage: NewBaseStage::Building { .. }, record } => {
                format!("rebasing onto generation {}: building{progress}", record.number)
            }
            RebaseStage::FetchingTail => format!("rebasing: fetching the missing tail{progress}"),
            RebaseStage::Fetching => format!("rebasing: fetching the base{progress}"),
            RebaseStage::Making { .. } => format!("rebasing: verifying{progress}"),
            RebaseStage::Failed { why, .. } => format!("can't rebase: {why}"),
            RebaseStage::Damaged { .. } => {
                "rebasing: its own file is being repaired first".to_string()
            }
        })
    }

    /// Continues as soon as the file is repaired. If no node can repair it, the base is fetched.
    fn resume_rebase_after_repair(&mut self, since: Now, cx: &mut Context) {
        if local_file::first_suspect_offset(cx).is_none() {
            self.rebase = None;
        } else if local_file::nobody_repairs(cx) && cx.now.since_ms(since) >= REBASE_AGAIN_MS {
            let current = cx.control.generation().cloned();
            if let Some(current) = current.filter(|record| record.number > cx.file.generation()) {
                self.start_base_fetch(current, cx);
            }
        }
    }

    fn on_own_file_unreadable(&mut self, why: String, cx: &mut Context) {
        local_file::collect_suspects_from_reads(cx);
        match local_file::first_suspect_offset(cx) {
            Some(_) => {
                self.rebase_stats.record_rebase_abandoned();
                self.rebase = Some(RebaseStage::Damaged { since: cx.now });
            }
            None => self.fail_rebase_attempt(why, cx),
        }
    }

    /// No peer has the missing transactions. The next attempt fetches the base instead.
    pub fn on_tail_fetch_failed(&mut self, goal: TailFetchGoal, cx: &mut Context) {
        if let TailFetchGoal::OldTail { .. } = goal {
            self.tail_failed_generation = Some(cx.file.generation().next());
        }
    }

    // ---- rebasing onto a base ----

    pub(super) fn rebase_job(&self) -> Option<u64> {
        let Some(RebaseStage::Making { base_stage, .. }) = &self.rebase else { return None };
        base_stage.running_job()
    }

    pub fn is_rebase_job(&self, job: u64) -> bool {
        self.rebase_job() == Some(job)
    }

    pub fn on_rebase_progress(&mut self, job: u64, permille: u32, cx: &mut Context) {
        if self.is_rebase_job(job) || self.is_partial_check_job(job) {
            self.rebase_stats.set_progress_permille(permille, cx.now);
        }
    }

    /// The base could not be written. That says nothing about its source, but each further attempt is much work.
    pub(super) fn on_rebase_output_failed(&mut self) {
        self.restore_tried_generation = None;
        self.unwritten_base_count = self.unwritten_base_count.saturating_add(1);
    }

    fn rebase_pause_ms(&self) -> u64 {
        RetryPause { first_ms: REBASE_AGAIN_MS, max_ms: REBASE_AGAIN_MS_MAX }
            .after_ms(self.unwritten_base_count.max(1))
    }

    /// Ends this attempt. The next one begins after a pause.
    pub fn fail_rebase_attempt(&mut self, why: String, cx: &mut Context) {
        self.rebase_stats.record_rebase_abandoned();
        slog::error!(cx.log, "rebase failed; trying again"; "error" => &why);
        self.rebase = Some(RebaseStage::Failed { why, at: cx.now });
    }

    /// Records that this node has reached `generation`. `built`: the base was built locally, not fetched.
    pub fn note_rebased(&mut self, generation: Generation, built: bool, cx: &mut Context) {
        let bytes = self.rebase_stats.record_rebase_finished(cx.now);
        let how = if built {
            format!("built generation {generation} locally, {bytes} bytes fetched")
        } else {
            format!("fetched the base of generation {generation}, {bytes} bytes")
        };
        slog::info!(cx.log, "rebased"; "how" => &how);
        self.last_rebase_summary = Some(how);
    }

    // ---- serving older generations to other nodes ----

    /// Opens the file of an older generation that is still on the disk, for a node that will ask again. Returns false
    /// if asking again is useless: there is no such file, it could not be opened at the last attempt, or it is open and
    /// not what the node wants.
    pub fn open_old(&mut self, generation: Generation, base_hash: &[u8], cx: &mut Context) -> bool {
        if generation >= cx.file.generation() {
            return false;
        }
        let Some(name) = find_generation_file(generation, base_hash, cx) else { return false };
        if cx.file.old_shelves().get(&generation).is_some_and(|old| old.name() == name) {
            return false; // it has another base, or this node serves no files now
        }
        let may_open = self.old_file_failed_to_open.as_ref() != Some(&name);
        if self.old_file_open_job.is_none() {
            let job = jobs::start_job(GenerationJob::OpenOld, Job::Open(name.clone()), cx);
            self.old_file_open_job = Some((job, generation, name));
        }
        may_open
    }

    pub fn on_old_file_opened(&mut self, result: JobResult, cx: &mut Context) {
        let Some((_, generation, name)) = self.old_file_open_job.take() else { return };
        self.old_file_failed_to_open.take_if(|unopened| *unopened == name);
        match result {
            Ok(JobOutcome::Opened(opened)) => cx.file.add_old_shelf(generation, opened.shelf),
            Ok(_) => {}
            Err(error) => {
                slog::warn!(cx.log, "an older generation can't be served";
                    "generation" => generation.0, "error" => %error);
                self.old_file_failed_to_open = Some(name);
            }
        }
    }

    /// Begins or continues a rebase if this node's file is not the current one.
    pub fn poll_rebase(&mut self, cx: &mut Context) {
        if members::is_witness(cx) {
            return;
        }
        self.poll_tail_fetch(cx);
        self.poll_base_fetch(cx);
        match &self.rebase {
            Some(RebaseStage::FetchingTail) if self.tail_fetch.is_none() => self.rebase = None,
            Some(RebaseStage::Failed { at, .. })
                if cx.now.since_ms(*at) >= self.rebase_pause_ms() =>
            {
                self.rebase = None
            }
            Some(RebaseStage::Damaged { since }) => {
                return self.resume_rebase_after_repair(*since, cx);
            }
            Some(_) => return,
            None => {}
        }
        let Some(current) = cx.control.generation().cloned() else { return };
        let ours = cx.file.generation();
        let is_file_busy = cx.file.is_cutting()
            || self.tail_fetch.is_some()
            || cx.file.durable().seq != cx.file.tip().seq;
        if local_file::has_elected_file(cx) {
            return self.remove_partial_bases_once(cx);
        }
        if is_file_busy || cx.voter.quarantine().is_some() {
            return;
        }
        if ours > current.number && !has_rescue_rewound_cluster(cx) {
            // After a restart, this node has not yet reapplied the whole Raft log.
            return;
        }
        if local_file::next_is_elected(cx) {
            return self.continue_late_rechain(cx);
        }
        self.remove_next_generation_file(cx);
        if !self.make_room_for_rebase(cx) {
            return;
        }
        let next = cx.control.generation_record(ours.next()).cloned();
        // After a rescue without a Raft log, it is not known at which transaction the pack marked.
        let next = next.filter(|record| record.pack_seq.0 > 0 || cx.control.rescues().is_empty());
        // The base of a generation in between may be as long as this node's file.
        let has_room =
            ours.next() == current.number || has_room_beside_base(cx.file.tip().offset, cx);
        let can_build = ours < current.number
            && is_own_base_the_agreed_one(ours, cx)
            && has_room
            && cx.file.shelf().name() != EMPTIED;
        match next {
            Some(record) if can_build && !mutant!(NeedlessCopy) => self.start_rebase_to(record, cx),
            _ => self.start_base_fetch(current, cx),
        }
    }

    fn start_rebase_to(&mut self, record: GenerationRecord, cx: &mut Context) {
        let at_cut = match cx.file.shelf().tip_at(record.cut_seq) {
            Ok(at_cut) => at_cut,
            Err(error) => return self.on_own_file_unreadable(error.to_string(), cx),
        };
        if at_cut.is_some_and(|tip| tip.chain == record.cut_chain) {
            // Everything in the agreed generation is committed. A damaged block of it can only be repaired once this is
            // known.
            cx.file.raise_committed_seq(record.cut_seq);
            cx.emit(Event::Committed);
            slog::info!(cx.log, "rebasing: building the generation from our own file"; "generation" => record.number.0);
            let Some(base_stage) = self.start_building_elected_base(&record, cx) else {
                let current = cx.control.generation().expect("checked by the caller").clone();
                return self.start_base_fetch(current, cx);
            };
            self.rebase_stats.record_rebase_start(RebaseMethod::Local, record.number, cx.now);
            self.rebase_stats.set_progress("build", 0, cx.file.tip().offset, cx.now);
            self.rebase = Some(RebaseStage::Making { base_stage, record });
        } else if self.tail_failed_generation == Some(record.number) {
            self.tail_failed_generation = None;
            let current = cx.control.generation().expect("checked by the caller").clone();
            self.start_base_fetch(current, cx);
        } else {
            slog::info!(cx.log, "rebasing: fetching what our generation lacks up to the cut";
                "from_seq" => cx.file.tip().seq.0, "cut" => record.cut_seq.0);
            let generation = cx.file.generation();
            let base_hash = cx.file.base_hash();
            let goal =
                TailFetchGoal::OldTail { cut_seq: record.cut_seq, cut_chain: record.cut_chain };
            self.start_tail_fetch(goal, generation, base_hash, preferred_fetch_source(cx), cx);
            self.rebase_stats.record_rebase_start(RebaseMethod::Tail, record.number, cx.now);
            self.rebase = Some(RebaseStage::FetchingTail);
        }
        cx.request_heartbeat();
    }

    /// Starts to build the base of an elected generation. None if a restore has made the generation, and this node
    /// cannot read the earlier state.
    fn start_building_elected_base(
        &mut self,
        record: &GenerationRecord,
        cx: &mut Context,
    ) -> Option<NewBaseStage> {
        let GenerationRecord { number, pack_seq, cut_seq, .. } = *record;
        let restore = cx.control.restore_of(number);
        let Some(source) = restore.and_then(|restore| restore.source.clone()) else {
            return Some(NewBaseStage::start_build(number, pack_seq, cut_seq, cx));
        };
        let is_first_try = self.restore_tried_generation.replace(number) != Some(number);
        is_first_try.then(|| NewBaseStage::start_restore_build(&source, number, cut_seq, cx))?
    }

    /// Applies `step` to the rebase's new base, if there is one, and acts on the result.
    pub fn advance_rebase_base(
        &mut self,
        step: impl FnOnce(NewBaseStage, &GenerationRecord, &mut Context) -> BaseStepOutcome,
        cx: &mut Context,
    ) {
        let making = self.rebase.take_if(|rebase| matches!(rebase, RebaseStage::Making { .. }));
        let Some(RebaseStage::Making { base_stage, record }) = making else { return };
        let is_early =
            cx.control.generation().is_some_and(|current| current.number < record.number);
        match step(base_stage, &record, cx) {
            BaseStepOutcome::Pending(NewBaseStage::Built { file, built }) => {
                if built.base_hash != record.base_hash {
                    slog::crit!(cx.log, "rebase: our build differs from the agreed base, which is fetched. The memory \
                        or disk of this node or of its builder is faulty: see `packmaster status`";
                        "ours" => %built.base_hash, "agreed" => %record.base_hash);
                    self.discarded_bases.on_differs_from_elected(file, record.number, cx);
                    return self.start_base_fetch(record, cx);
                }
                self.discarded_bases.on_right_rebase(record.number, cx);
                let base_stage = NewBaseStage::rename_agreed_base(file, built, record.number, cx);
                self.rebase = Some(RebaseStage::Making { base_stage, record });
            }
            BaseStepOutcome::Pending(base_stage) => {
                self.rebase = Some(RebaseStage::Making { base_stage, record })
            }
            BaseStepOutcome::Open { shelf, .. } if is_early => {
                self.on_restore_base_fetched(*shelf, cx)
            }
            BaseStepOutcome::Open { shelf, removed_oids } => {
                self.rechain_tail_onto_base(*shelf, record, removed_oids, cx)
            }
            BaseStepOutcome::Wrong { is_fault_of_disk } => {
                self.discarded_bases.on_wrong_base(record.number, cx);
                if is_fault_of_disk {
                    self.on_rebase_output_failed();
                    self.fail_rebase_attempt(JobError::BuildsDiffer.to_string(), cx);
                } else {
                    self.start_base_fetch(record, cx);
                }
            }
            BaseStepOutcome::Damaged(error) => self.on_own_file_unreadable(error.to_string(), cx),
            BaseStepOutcome::Failed { why, lister } => {
                if let Some(lister) = lister {
                    self.on_fetched_base_hash_wrong(&record, lister, cx);
                }
                if why.output_file_error().is_some() {
                    self.on_rebase_output_failed();
                }
                self.fail_rebase_attempt(why.to_string(), cx);
            }
        }
    }

    /// Re-chains this node's own transactions after the cut onto the new base. Then the flip follows.
    fn rechain_tail_onto_base(
        &mut self,
        mut base: Shelf,
        record: GenerationRecord,
        removed: Option<RoaringTreemap>,
        cx: &mut Context,
    ) {
        let durable_tip: Tip = base.tip();
        let is_built_locally = removed.is_some();
        // A failed read does not mean that the file lacks the cut.
        let at_cut = match cx.file.shelf().tip_at(record.cut_seq) {
            Ok(at_cut) => at_cut,
            Err(error) => return self.on_own_file_unreadable(error.to_string(), cx),
        };
        let continues_old_file =
            record.cut_seq > Seq(0) && at_cut.is_some_and(|tip| tip.chain == record.cut_chain);
        if continues_old_file {
            cx.file.raise_committed_seq(record.cut_seq);
            let lacking = cx.file.tip().offset - at_cut.map_or(0, |tip| tip.offset);
            let current = cx.control.generation();
            let is_elected = current.is_some_and(|current| current.base_hash == record.base_hash);
            let at_once = lacking <= local_file::rechain_at_once_bytes(cx) || mutant!(TailLeftOut);
            if !at_once && is_elected && cx.file.next_file().is_none() {
                // This takes several steps, as if the generation was built during the pack and was not ready at the
                // switch.
                cx.file.set_next_file(NextGenerationFile::new(base, removed, cx.now));
                // The sessions must learn what is committed before the new file shows it.
                return cx.emit(Event::Committed);
            }
            let tail = rechain_onto(cx.file.shelf(), &mut base, &mut None, u64::MAX, u64::MAX);
            if base.tip().seq < cx.file.tip().seq {
                // What was acknowledged must not be lost, so the old file stays current until all of it was read.
                let why = format!("can't read our own file after seq {}", base.tip().seq);
                return self.on_own_file_unreadable(why, cx);
            }
            if let Some((tip, offset, blob)) = tail
                && !mutant!(TailLeftOut)
            {
                let work = DiskTask::Append { file: base.file(), offset, bytes: blob };
                let purpose = DiskTaskPurpose::AppendNext { generation: base.generation(), tip };
                cx.queue_task(purpose, work);
            }
        } else {
            // This node's data was never part of the cluster's history: its file is blank, or has another history
            // before the cut.
            let kept = cx.file.shelf().name().to_string();
            // After a start, the committed position is unknown, and so is the amount that is lost.
            if cx.file.committed() > cx.file.shelf().cut() {
                local_file::record_lost_commits(cx.file.committed(), &kept, cx);
            }
        }
        let rebased = RebasedFile {
            shelf: base,
            durable_tip,
            removed_oids: removed,
            is_built_locally,
            continues_old_file,
        };
        cx.emit(Event::Rebased(Box::new(rebased)));
    }

    /// Continues to re-chain into a generation that was elected before this node was ready. If the current file cannot
    /// be read, re-chaining makes no progress, and a normal rebase begins instead.
    pub fn continue_late_rechain(&mut self, cx: &mut Context) {
        let before = cx.file.next_file_progress();
        let is_due = local_file::rechain_due_us(cx).is_some_and(|due| due <= cx.now.mono_us);
        local_file::poll_rechain(cx);
        if is_due && cx.file.next_file_progress() == before {
            return self.remove_next_generation_file(cx);
        }
        if cx.file.next_complete().is_some() {
            cx.emit(Event::NextComplete);
        }
    }
}

#[cfg(test)]
mod tests;
