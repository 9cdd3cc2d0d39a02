//! Moves a node from an older generation to the current one.
//!
//! The node uses the cheapest method that works. A base that it has finished before a restart only needs to be opened.
//! If its file reaches the cut, it builds the next generation's base itself, and receives no file data. Otherwise it
//! first fetches the missing transactions of its own generation up to the cut, and then builds. If that is impossible,
//! or would transfer more than the current base has, it fetches that base (`base_fetch`).
//!
//! In any case its own
//! transactions after the cut are re-chained onto the new base, so that no acknowledged position is discarded. The
//! old file does not change until the new one is complete and durable. Bases are built for one generation after the
//! other. `outdated_file` makes room for that on a tight disk.

pub mod outdated_file;

use packmaster_proto::control::{Beat, RebaseMethod};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::outdated_file::{EMPTIED, RoomWait, last_shared_tip};
use super::attempts::FailedAttempt;
use super::base_fetch::{BaseFetch, BaseFetchEnd, BaseFetchInput};
use super::new_base::{BaseEvent, NewBase};
use super::past_fetches::remove_partials_except;
use super::rebase_stats::RebaseStats;
use super::room::{has_room_beside_base, is_base_cheaper};
use super::shared::Shared;
use super::stage::Stage;
use super::tail_fetch::{TailFetch, TailFetchEnd, TailFetchGoal, TailFetchInput};
use crate::control::GenerationRecord;
use crate::delays::REBASE_AGAIN_MS;
use crate::node::state::{Context, Event, HandlerResult, JobDone, NextGenerationFile, local_file};
use crate::pack::JobError;
use crate::shelf::Shelf;
use crate::types::{Generation, NodeId, Now, Seq};

/// What this node is doing to reach the current generation. Read `begin_if_outdated` first, which chooses the method,
/// then the three methods in the order of this enum, and last `adopt_base`.
#[derive(Default, Serialize, Deserialize)]
enum RebaseStage {
    #[default]
    Idle,
    /// Fetching the missing transactions of this node's generation.
    FetchingTail(Box<TailFetch>),
    /// Building the base from this node's own file, or opening one that an earlier process has finished.
    Building {
        base: NewBase,
        record: GenerationRecord,
    },
    FetchingBase(Box<BaseFetch>),
    Failed(FailedAttempt),
    /// Waiting for the repair of this node's own file.
    Damaged {
        since: Now,
    },
}

impl Stage for RebaseStage {
    fn may_become(&self, next: &RebaseStage) -> bool {
        use RebaseStage::{Building, Damaged, Failed, FetchingBase, FetchingTail, Idle};
        matches!(
            (self, next),
            (
                Idle,
                FetchingTail(_) | Building { .. } | FetchingBase(_) | Failed(_) | Damaged { .. }
            ) | (FetchingTail(_) | Failed(_), Idle)
                | (Building { .. }, Idle | FetchingBase(_) | Failed(_) | Damaged { .. })
                | (FetchingBase(_), Idle | Failed(_))
                | (Damaged { .. }, Idle | FetchingBase(_))
        )
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct Rebase {
    stage: RebaseStage,
    /// Why the last attempt to rebase has not begun.
    room_wait: Option<RoomWait>,
    /// The fetch of the transactions up to the cut of this generation was given up.
    tail_failed_generation: Option<Generation>,
    /// The restore generation whose base this node has tried to build. If the build fails, the base is fetched.
    restore_tried_generation: Option<Generation>,
}

/// Whether this node's file is the one that the cluster had for this generation, as far as is known.
fn is_own_base_the_agreed_one(ours: Generation, cx: &Context) -> bool {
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

impl Rebase {
    pub fn is_idle(&self) -> bool {
        matches!(self.stage, RebaseStage::Idle)
    }

    pub fn is_fetching_tail(&self) -> bool {
        matches!(self.stage, RebaseStage::FetchingTail(_))
    }

    pub fn base_fetch(&self) -> Option<&BaseFetch> {
        if let RebaseStage::FetchingBase(fetch) = &self.stage { Some(fetch) } else { None }
    }

    /// The job that builds or opens a base from this node's own file.
    pub fn build_job(&self) -> Option<u64> {
        if let RebaseStage::Building { base, .. } = &self.stage { base.running_job() } else { None }
    }

    /// The file on which the build works, until it follows the current one.
    pub fn name_in_work(&self) -> Option<String> {
        if let RebaseStage::Building { base, .. } = &self.stage { Some(base.name()) } else { None }
    }

    pub fn keeps_outdated_file(&self) -> bool {
        self.room_wait == Some(RoomWait::Orphans)
    }

    /// What the rebase is doing, for the status; None if there is none.
    pub fn status_text(&self, progress: &str) -> Option<String> {
        Some(match &self.stage {
            RebaseStage::Idle => return None,
            RebaseStage::FetchingTail(_) => {
                format!("rebasing: fetching the missing tail{progress}")
            }
            RebaseStage::Building { base, record } if base.is_building() => {
                format!("rebasing onto generation {}: building{progress}", record.number)
            }
            RebaseStage::Building { .. } => format!("rebasing: verifying{progress}"),
            RebaseStage::FetchingBase(fetch) => fetch.status_text(progress),
            RebaseStage::Failed(attempt) => attempt.status_text(),
            RebaseStage::Damaged { .. } => {
                "rebasing: its own file is being repaired first".to_string()
            }
        })
    }

    /// Whether the rebase neither fetches nor builds.
    pub fn is_at_rest(&self) -> bool {
        matches!(
            self.stage,
            RebaseStage::Idle | RebaseStage::Failed(_) | RebaseStage::Damaged { .. }
        )
    }

    pub fn check_invariants(&self, cx: &Context) {
        invariant!(
            self.is_at_rest() || cx.file.next_file().is_none(),
            "a rebase gets no base while another one follows the file"
        );
        if let RebaseStage::Building { base, record } = &self.stage
            && base.is_building()
        {
            invariant!(
                record.number == cx.file.generation().next(),
                "a rebase builds the generation after that of its file"
            );
            invariant!(
                record.cut_seq <= cx.file.committed(),
                "a rebase builds only from what is committed"
            );
        }
    }

    pub fn on_generation_switched(&mut self) {
        self.room_wait = None;
    }

    /// Ends a pause that is over. Returns whether a new attempt may begin.
    pub fn poll_pause(&mut self, shared: &mut Shared, cx: &mut Context) -> bool {
        match &self.stage {
            RebaseStage::Failed(attempt)
                if shared.unwritten_bases.is_pause_over(attempt, cx.now) =>
            {
                self.stage.enter(RebaseStage::Idle);
                true
            }
            RebaseStage::Damaged { since } => {
                self.resume_after_repair(*since, shared, cx);
                false
            }
            _ => self.is_idle(),
        }
    }

    /// Begins a rebase if this node's file is not the current one. `written_bytes`: how much of a new file is on the
    /// disk already.
    pub fn begin_if_outdated(
        &mut self,
        is_fetching_floor: bool,
        written_bytes: u64,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let Some(current) = cx.control.generation().cloned() else { return };
        let ours = cx.file.generation();
        let is_file_busy =
            cx.file.is_cutting() || is_fetching_floor || cx.file.durable().seq != cx.file.tip().seq;
        if local_file::has_elected_file(cx) || is_file_busy || cx.voter.quarantine().is_some() {
            return;
        }
        if ours > current.number && !has_rescue_rewound_cluster(cx) {
            // After a restart, this node has not yet reapplied the whole Raft log.
            return;
        }
        if local_file::next_is_elected(cx) {
            return self.flip_or_give_up_next_file(shared, cx);
        }
        local_file::remove_next_file(cx);
        if self.reopen_finished_base(&current, shared, cx)
            || !self.make_room_for_rebase(written_bytes, &mut shared.old_files, cx)
        {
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
            Some(record) if can_build && !mutant!(NeedlessCopy) => {
                self.begin_from_own_file(record, current, shared, cx)
            }
            _ => self.start_base_fetch(current, shared, cx),
        }
    }

    /// Begins to open the newest elected base that is on this node's disk. Returns whether there is one.
    fn reopen_finished_base(
        &mut self,
        current: &GenerationRecord,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> bool {
        let later = cx.control.generations().rev();
        let later =
            later.filter(|it| it.number > cx.file.generation() || it.number == current.number);
        let found = later.into_iter().find_map(|record| {
            let finished =
                shared.old_files.take_finished_file(record.number, record.base_hash, cx)?;
            Some((record.clone(), finished))
        });
        let Some((record, finished)) = found else { return false };
        shared.stats.record_rebase_start(RebaseMethod::Local, record.number, cx.now);
        shared.stats.set_progress("verify", 0, finished.base_end(), cx.now);
        self.stage
            .enter(RebaseStage::Building { base: NewBase::start_reopen(finished, cx), record });
        cx.request_heartbeat();
        true
    }

    /// Goes on to `record`, the generation after this node's. If that is impossible, fetches the `current` base.
    fn begin_from_own_file(
        &mut self,
        record: GenerationRecord,
        current: GenerationRecord,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let at_cut = match cx.file.shelf().tip_at(record.cut_seq) {
            Ok(at_cut) => at_cut,
            Err(error) => return self.on_own_file_unreadable(error.to_string(), shared, cx),
        };
        let has_cut = at_cut.is_some_and(|tip| tip.chain == record.cut_chain);
        // Transactions that the cluster lacks become orphans only on the way over the tails.
        if has_cut && is_base_cheaper(0, cx) && last_shared_tip(cx) == Some(cx.file.tip()) {
            self.start_base_fetch(current, shared, cx);
        } else if has_cut {
            // Everything in the agreed generation is committed. A damaged block of it can only be repaired once this is
            // known.
            cx.file.raise_committed_seq(record.cut_seq);
            cx.emit(Event::Committed);
            slog::info!(cx.log, "rebasing: building the generation from our own file"; "generation" => record.number.0);
            let Some(base) = self.start_build(&record, cx) else {
                return self.start_base_fetch(current, shared, cx);
            };
            remove_partials_except(None, cx);
            shared.stats.record_rebase_start(RebaseMethod::Local, record.number, cx.now);
            shared.stats.set_progress("build", 0, cx.file.tip().offset, cx.now);
            self.stage.enter(RebaseStage::Building { base, record });
        } else if self.tail_failed_generation == Some(record.number) {
            self.tail_failed_generation = None;
            self.start_base_fetch(current, shared, cx);
        } else {
            self.start_tail_fetch(&record, &mut shared.stats, cx);
        }
        cx.request_heartbeat();
    }

    // ---- fetching the tail ----

    fn start_tail_fetch(
        &mut self,
        record: &GenerationRecord,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) {
        slog::info!(cx.log, "rebasing: fetching what our generation lacks up to the cut";
            "from_seq" => cx.file.tip().seq.0, "cut" => record.cut_seq.0);
        let (generation, base_hash) = (cx.file.generation(), cx.file.base_hash());
        let goal = TailFetchGoal::OldTail { cut_seq: record.cut_seq, cut_chain: record.cut_chain };
        let fetch = TailFetch::start(goal, generation, base_hash, preferred_fetch_source(cx), cx);
        stats.record_rebase_start(RebaseMethod::Tail, record.number, cx.now);
        self.stage.enter(RebaseStage::FetchingTail(Box::new(fetch)));
    }

    /// After the fetch, the next attempt builds the base. If the fetch was given up, it fetches the base.
    pub fn step_tail_fetch(
        &mut self,
        input: TailFetchInput,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) -> HandlerResult {
        let RebaseStage::FetchingTail(fetch) = &mut self.stage else { return Ok(()) };
        let Some(end) = fetch.step(input, stats, cx)? else { return Ok(()) };
        if end == TailFetchEnd::GivenUp {
            self.tail_failed_generation = Some(cx.file.generation().next());
        }
        self.stage.enter(RebaseStage::Idle);
        Ok(())
    }

    // ---- building the base ----

    /// None if a restore has made the generation, and this node cannot read the earlier state.
    fn start_build(&mut self, record: &GenerationRecord, cx: &mut Context) -> Option<NewBase> {
        let GenerationRecord { number, pack_seq, cut_seq, .. } = *record;
        let restore = cx.control.restore_of(number);
        let Some(source) = restore.and_then(|restore| restore.source.clone()) else {
            return Some(NewBase::start_build(number, pack_seq, cut_seq, cx));
        };
        let is_first_try = self.restore_tried_generation.replace(number) != Some(number);
        is_first_try.then(|| NewBase::start_restore_build(&source, number, cut_seq, cx))?
    }

    pub fn on_build_job_done(&mut self, done: JobDone, shared: &mut Shared, cx: &mut Context) {
        let RebaseStage::Building { base, record } = &mut self.stage else { return };
        let record = record.clone();
        match base.on_job_done(done, Some(&record)) {
            BaseEvent::Built => self.compare_with_elected_base(record, shared, cx),
            BaseEvent::Open { shelf, removed_oids } => {
                self.stage.enter(RebaseStage::Idle);
                self.adopt_base(*shelf, record, removed_oids, shared, cx);
            }
            BaseEvent::Unusable(name) => {
                shared.old_files.remove_leftovers(vec![name], cx);
                shared.stats.record_rebase_abandoned();
                self.stage.enter(RebaseStage::Idle);
            }
            BaseEvent::Wrong { is_fault_of_disk } => {
                shared.discarded_bases.on_wrong_base(record.number, cx);
                if is_fault_of_disk {
                    self.fail_for_unwritten_base(JobError::BuildsDiffer.to_string(), shared, cx);
                } else {
                    self.start_base_fetch(record, shared, cx);
                }
            }
            BaseEvent::Damaged(error) => self.on_own_file_unreadable(error.to_string(), shared, cx),
            BaseEvent::Failed(why) if why.output_file_error().is_some() => {
                self.fail_for_unwritten_base(why.to_string(), shared, cx)
            }
            BaseEvent::Failed(why) => self.fail(why.to_string(), shared, cx),
        }
    }

    fn compare_with_elected_base(
        &mut self,
        record: GenerationRecord,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let RebaseStage::Building { base, .. } = &mut self.stage else { return };
        let Some((built, file)) = base.built() else { return };
        if built.base_hash == record.base_hash {
            shared.discarded_bases.on_right_rebase(record.number, cx);
            return base.accept(cx);
        }
        slog::crit!(cx.log, "rebase: our build differs from the agreed base, which is fetched. The memory \
            or disk of this node or of its builder is faulty: see `packmaster status`";
            "ours" => %built.base_hash, "agreed" => %record.base_hash);
        shared.discarded_bases.on_differs_from_elected(file.to_owned(), record.number, cx);
        self.start_base_fetch(record, shared, cx);
    }

    pub fn on_base_renamed(&mut self, task: u64, cx: &mut Context) {
        if let RebaseStage::Building { base, .. } = &mut self.stage {
            base.on_renamed(task, cx);
        }
    }

    // ---- fetching the base ----

    fn start_base_fetch(
        &mut self,
        record: GenerationRecord,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let fetch = BaseFetch::start(record, shared, cx);
        self.stage.enter(RebaseStage::FetchingBase(Box::new(fetch)));
        self.step_base_fetch(BaseFetchInput::Poll, shared, cx);
    }

    /// Continues the attempt of a restore, whose generation was elected before this node had the base.
    pub fn take_over(&mut self, attempt: Result<Box<BaseFetch>, FailedAttempt>) {
        self.stage.enter(attempt.map_or_else(RebaseStage::Failed, RebaseStage::FetchingBase));
    }

    pub fn step_base_fetch(
        &mut self,
        input: BaseFetchInput,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let RebaseStage::FetchingBase(fetch) = &mut self.stage else { return };
        let Some(end) = fetch.step(input, shared, cx) else { return };
        let record = fetch.record().clone();
        match end {
            BaseFetchEnd::Fetched(shelf) => {
                self.stage.enter(RebaseStage::Idle);
                self.adopt_base(*shelf, record, None, shared, cx);
            }
            BaseFetchEnd::Failed(attempt) => {
                self.stage.enter(RebaseStage::Failed(attempt));
            }
            BaseFetchEnd::NeedsList => {
                self.stage.enter(RebaseStage::Idle);
            }
        }
    }

    // ---- the transactions after the cut ----

    /// Lets the open base follow this node's file, so that it gets the transactions after the cut. Then the flip
    /// follows.
    fn adopt_base(
        &mut self,
        base: Shelf,
        record: GenerationRecord,
        removed: Option<RoaringTreemap>,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        // A failed read does not mean that the file lacks the cut.
        let at_cut = match cx.file.shelf().tip_at(record.cut_seq) {
            Ok(at_cut) => at_cut,
            Err(error) => return self.on_own_file_unreadable(error.to_string(), shared, cx),
        };
        let has_cut =
            record.cut_seq > Seq(0) && at_cut.is_some_and(|tip| tip.chain == record.cut_chain);
        if has_cut && !mutant!(TailLeftOut) {
            cx.file.raise_committed_seq(record.cut_seq);
            cx.file.set_next_file(NextGenerationFile::new(base, removed, cx.now));
            // The sessions must learn what is committed before the new file shows it.
            cx.emit(Event::Committed);
            local_file::rechain_if_due(cx);
            return self.flip_or_give_up_next_file(shared, cx);
        }
        // This node's file is blank, ends before the cut, or has another history there.
        let kept = cx.file.shelf().name().to_string();
        // After a start, the committed position is unknown, and only the ends of the epochs tell what is lost.
        let committed = Some(cx.file.committed()).filter(|seq| *seq > cx.file.shelf().cut());
        let is_end_known = cx.control.epoch_ends().contains_key(&cx.file.tip().epoch)
            && is_own_base_the_agreed_one(cx.file.generation(), cx);
        let shared = last_shared_tip(cx).filter(|_| is_end_known).map(|tip| tip.seq);
        if let Some(point) = shared.or(committed) {
            local_file::record_lost_commits(point, &kept, cx);
        }
        cx.emit(Event::Rebased(Box::new(base)));
    }

    /// What was acknowledged must not be lost, so the old file stays current until all of it was read.
    fn flip_or_give_up_next_file(&mut self, shared: &mut Shared, cx: &mut Context) {
        if cx.file.next_complete().is_some() {
            cx.emit(Event::NextComplete);
        } else if cx.file.next_file().is_some_and(NextGenerationFile::is_stuck) {
            local_file::remove_next_file(cx);
            self.on_own_file_unreadable(
                "can't read our own file after the cut".to_owned(),
                shared,
                cx,
            );
        }
    }

    /// The job that re-chained into an elected generation has failed, and its file is gone.
    pub fn on_rechain_failed(&mut self, why: String, shared: &mut Shared, cx: &mut Context) {
        if self.is_idle() {
            self.on_own_file_unreadable(why, shared, cx);
        }
    }

    // ---- failures ----

    fn fail(&mut self, why: String, shared: &mut Shared, cx: &Context) {
        self.stage.enter(RebaseStage::Failed(shared.fail_attempt(why, cx)));
    }

    fn fail_for_unwritten_base(&mut self, why: String, shared: &mut Shared, cx: &Context) {
        self.restore_tried_generation = None;
        shared.unwritten_bases.count_one();
        self.fail(why, shared, cx);
    }

    /// Removes the unfinished base, because the current file needs its space. Returns whether there was one.
    pub fn give_up_base(&mut self, shared: &mut Shared, cx: &mut Context) -> bool {
        match &self.stage {
            RebaseStage::Building { base, .. } => base.cancel(cx),
            RebaseStage::FetchingBase(fetch) => fetch.cancel(cx),
            _ => return false,
        }
        self.restore_tried_generation = None;
        self.stage.enter(RebaseStage::Failed(shared.fail_attempt_for_space(cx)));
        true
    }

    fn on_own_file_unreadable(&mut self, why: String, shared: &mut Shared, cx: &mut Context) {
        local_file::collect_suspects_from_reads(cx);
        if local_file::first_suspect_offset(cx).is_none() {
            return self.fail(why, shared, cx);
        }
        shared.stats.record_rebase_abandoned();
        self.stage.enter(RebaseStage::Damaged { since: cx.now });
    }

    /// Continues as soon as the file is repaired. If no node can repair it, the base is fetched.
    fn resume_after_repair(&mut self, since: Now, shared: &mut Shared, cx: &mut Context) {
        if local_file::first_suspect_offset(cx).is_none() {
            self.stage.enter(RebaseStage::Idle);
        } else if local_file::nobody_repairs(cx) && cx.now.since_ms(since) >= REBASE_AGAIN_MS {
            let current = cx.control.generation().cloned();
            if let Some(current) = current.filter(|record| record.number > cx.file.generation()) {
                self.start_base_fetch(current, shared, cx);
            }
        }
    }
}

#[cfg(test)]
mod tests;
