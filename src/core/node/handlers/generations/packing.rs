//! This node's part in a pack.
//!
//! The master marks the objects that the root reaches at transaction P. If necessary, it extends the mark up to a later
//! transaction F, until nothing that was appended after F refers to a dead object. From then on it refuses commits that
//! do, and seals (P, F) through Raft. Each node builds the new base when the Raft leader tells it to, and compares the
//! hash with the agreed one. Then it writes new transactions to both files, until the new generation is elected. Any
//! other election ends the pack without a result.

mod mark;
mod progress;
mod restore;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{PackBase, PackReady, PackTurn};
use serde::{Deserialize, Serialize};

use self::mark::MarkState;
use self::progress::PackJobProgress;
use self::restore::RestoreRun;
use super::attempts::FailedAttempt;
use super::base_fetch::BaseFetch;
use super::new_base::{BaseEvent, NewBase};
use super::old_files::SpaceNeed;
use super::shared::{DISK_FILLED_UP, Shared};
use super::stage::Stage;
use crate::control::{BuiltBase, Pack, PackMarkResult};
use crate::delays::{PROPOSE_AGAIN_MS, RetryTimer};
use crate::node::state::local_file::settled_seq;
use crate::node::state::{
    Context, Event, HandlerResult, JobDone, MastershipInfo, NextGenerationFile, consensus, jobs,
    local_file, members,
};
use crate::pack::JobError;
use crate::policy::disk_space::{self, SpaceShortage};
use crate::replication::wire;
use crate::types::{Generation, NodeId, Now, PackId, Seq};

/// The stages of the build, which every node runs. Read `packing/mark.rs` first, then `poll_build`, `start_build`,
/// `on_build_job_done` and `propose_or_accept_base`. `packing/restore.rs` has what differs in a restore.
#[derive(Default, Serialize, Deserialize)]
enum BuildState {
    #[default]
    Waiting,
    /// `proposed`: when this node last proposed what it has built.
    Making {
        base: NewBase,
        proposed: RetryTimer,
    },
    /// `LocalFile::next_file` follows the current file. `proposed`: when this node last proposed that it is ready.
    Following {
        proposed: RetryTimer,
    },
    Failed(String),
}

impl Stage for BuildState {
    fn may_become(&self, next: &BuildState) -> bool {
        use BuildState::{Failed, Following, Making, Waiting};
        // The fetch of a restore's base runs beside `Waiting`, and goes on if that stage fails.
        matches!(
            (self, next),
            (Waiting, _)
                | (Making { .. }, Waiting | Following { .. } | Failed(_))
                | (Following { .. }, Waiting | Failed(_))
                | (Failed(_), Waiting | Following { .. } | Failed(_))
        )
    }
}

/// This node's part in the pack in progress. Empty if there is none.
#[derive(Default, Serialize, Deserialize)]
pub struct PackRun {
    pack_and_generation: Option<(PackId, Generation)>,
    /// The committed or acknowledged position when the pack began. The pack must include everything up to this
    /// position, since the client that requested the pack may have seen it.
    must_include_seq: Seq,
    mark_state: MarkState,
    build_state: BuildState,
    own_base: Option<BuiltBase>,
    /// The build has failed because the base differed from its source.
    is_base_wrong: bool,
    may_build: bool,
    /// The pack whose seal has shown how much of the file is garbage.
    garbage_recorded_pack: Option<PackId>,
    /// On the master: when it last tried to cancel the pack because the agreed seal is not its own.
    foreign_seal_cancel_timer: RetryTimer,
    job_progress: PackJobProgress,
    phase_started_at: Now,
    /// The length of the current file at that time.
    phase_started_file_bytes: u64,
    restore: RestoreRun,
}

fn propose_own_base_hash(pack: &Pack, built: BuiltBase, cx: &mut Context) {
    let base = PackBase {
        pack: pack.id.0,
        generation: pack.generation.0,
        base_hash: wire::put_chain(built.base_hash),
        node: cx.setup.id.0,
        base_len: built.base_len,
        block_root: wire::encode_block_root(built.block_root),
    };
    consensus::propose(CommandKind::PackBase(base), cx);
}

fn is_proposal_due(proposed: RetryTimer, cx: &Context) -> bool {
    proposed.is_due(PROPOSE_AGAIN_MS, cx.now)
}

impl PackRun {
    fn id(&self) -> Option<PackId> {
        self.pack_and_generation.map(|(id, _)| id)
    }

    pub fn has_job(&self, job: u64) -> bool {
        self.running_jobs().any(|mine| mine == job)
    }

    pub fn running_jobs(&self) -> impl Iterator<Item = u64> {
        let marking = match &self.mark_state {
            MarkState::Running { job, .. } => Some(*job),
            _ => None,
        };
        marking.into_iter().chain(self.new_base().and_then(NewBase::running_job))
    }

    fn new_base(&self) -> Option<&NewBase> {
        if let BuildState::Making { base, .. } = &self.build_state { Some(base) } else { None }
    }

    pub fn is_writing_new_file(&self) -> bool {
        matches!(self.build_state, BuildState::Making { .. } | BuildState::Following { .. })
    }

    /// The file on which the build works, until it follows the current one.
    pub fn name_in_work(&self) -> Option<String> {
        self.new_base().map(NewBase::name)
    }

    fn is_marking(&self) -> bool {
        use MarkState::{Extendable, Running, Watching};
        matches!(self.mark_state, Watching { .. } | Running { .. } | Extendable { .. })
    }

    fn start_phase(&mut self, cx: &Context) {
        self.job_progress = PackJobProgress::default();
        self.phase_started_at = cx.now;
        self.phase_started_file_bytes = cx.file.tip().offset;
    }

    pub fn check_invariants(&self, cx: &Context) {
        let pack = cx.control.pack().filter(|pack| self.id() == Some(pack.id));
        invariant!(
            self.id().is_none() || pack.is_some(),
            "a node's part in a pack ends with that pack"
        );
        let seal = pack.and_then(|pack| pack.mark_result.as_ref());
        let is_marked =
            matches!(self.mark_state, MarkState::Done { .. }) && cx.control.restoring().is_none();
        invariant!(
            is_marked == cx.file.dead_oids().is_some(),
            "dead objects are refused from the end of the mark to the end of the pack"
        );
        invariant!(
            !self.is_marking()
                || cx.control.restoring().is_some()
                || cx.file.touched_oids().is_some(),
            "the master notes what commits touch while it marks"
        );
        if let MarkState::Done { pack_seq, cut_seq, .. } = self.mark_state {
            invariant!(
                pack_seq <= cut_seq && cut_seq <= cx.file.committed(),
                "the cut {cut_seq} is committed, and not before P, {pack_seq}"
            );
        }
        if self.is_writing_new_file() {
            invariant!(self.may_build, "a node builds only in its turn");
            invariant!(
                seal.is_some_and(|seal| seal.cut_seq <= settled_seq(cx)),
                "a node builds only from a cut that is sealed, committed and durable"
            );
        }
        if let BuildState::Following { .. } = self.build_state {
            let next = cx.file.next_file().map(NextGenerationFile::base_hash);
            invariant!(
                next.is_some() && next == self.own_base.map(|base| base.base_hash),
                "the file that follows has this node's base"
            );
        }
    }

    // ---- beginning and end ----

    /// The seal of the pack in progress, once, if it shows how much of the current file is garbage.
    pub fn take_new_seal(&mut self, cx: &Context) -> Option<PackMarkResult> {
        let pack = cx.control.pack().filter(|pack| cx.file.generation() < pack.generation)?;
        let seal = pack.mark_result.as_ref().filter(|seal| seal.file_bytes != 0)?;
        (self.garbage_recorded_pack.replace(pack.id) != Some(pack.id)).then(|| seal.clone())
    }

    /// The replicated state has changed. Notices if a pack has begun or ended. Returns the attempt to fetch the base of
    /// a restore whose generation was elected meanwhile: a rebase continues it.
    pub fn on_pack_changed(
        &mut self,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<Result<Box<BaseFetch>, FailedAttempt>> {
        let pack_and_generation = cx.control.pack().map(|pack| (pack.id, pack.generation));
        if pack_and_generation == self.pack_and_generation {
            return None;
        }
        let must_include_seq = cx.file.committed().max(cx.acknowledged_position.seq());
        let ended = std::mem::replace(
            self,
            PackRun { pack_and_generation, must_include_seq, ..PackRun::default() },
        );
        if let Some(base) = ended.new_base() {
            base.cancel(cx);
        }
        match ended.mark_state {
            MarkState::Running { job, .. } => jobs::cancel_job(job, cx),
            MarkState::Extendable { marked, .. } => cx.drop_on_other_thread(marked),
            _ => {}
        }
        if !local_file::next_is_elected(cx) {
            local_file::remove_next_file(cx);
        }
        let attempt = ended.restore.end(shared, cx);
        shared.old_files.rescan_directory_soon();
        cx.file.set_revived_oids(None);
        cx.file.set_dead_oids(None);
        cx.emit(Event::EndHold);
        attempt
    }

    /// The next file has become the current one.
    pub fn on_next_file_taken(&mut self) {
        self.build_state.enter(BuildState::Waiting);
    }

    /// The current file was cut back, and the next file is gone.
    pub fn on_next_file_removed(&mut self) {
        if let BuildState::Following { .. } = self.build_state {
            self.build_state.enter(BuildState::Failed("the file was cut back meanwhile".into()));
        }
    }

    /// The Raft leader lets this node build, or lets this master hold its commits for the node that takes over.
    pub fn on_build_or_hold_order(&mut self, turn: PackTurn, cx: &mut Context) -> HandlerResult {
        // A late message may belong to an earlier pack that was to make the same generation.
        if turn.pack != 0 && self.id() == Some(PackId(turn.pack)) {
            match turn.hold_for {
                0 => self.may_build = true,
                _ if self.foreign_seal_cancel_timer.was_done() => {}
                transfer_target => cx.emit(Event::HoldCommits(NodeId(transfer_target))),
            }
        }
        Ok(())
    }

    /// Does the next step of the pack in progress, if any. `master`: this node's mastership. `may_fetch`: no
    /// fetch or rebase is under way.
    pub fn poll(
        &mut self,
        master: Option<MastershipInfo>,
        may_fetch: bool,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let Some(pack) = cx.control.pack().cloned() else { return };
        if self.id() != Some(pack.id) || members::is_witness(cx) {
            return;
        }
        match &pack.mark_result {
            None => self.poll_mark(&pack, master, cx),
            Some(seal) if self.is_seal_from_other_master(&pack, seal, master) => {
                self.cancel_pack_for_foreign_seal(seal, cx)
            }
            Some(seal) => self.poll_build(&pack, seal, may_fetch, shared, cx),
        }
    }

    // ---- the build ----

    fn poll_build(
        &mut self,
        pack: &Pack,
        seal: &PackMarkResult,
        may_fetch: bool,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        if self.own_base.is_some() && pack.agreed_base() != self.own_base {
            self.drop_own_base_if_outvoted(pack, cx);
        }
        let next = cx.file.next_file();
        let is_stuck = next.is_some_and(|next| next.is_stuck() && !next.is_reported_ready());
        if is_stuck && local_file::examination(cx).is_some() && !local_file::next_is_elected(cx) {
            return self.fail_build_for_damage(cx);
        }
        match &self.build_state {
            // The others must not wait for this node's turn.
            BuildState::Waiting if cx.file.is_behind_for_lack_of_space() => {
                let why = "it is out of sync for lack of disk space";
                self.build_state.enter(BuildState::Failed(why.to_owned()));
                cx.request_heartbeat();
            }
            BuildState::Waiting => {
                let has_cut = settled_seq(cx) >= seal.cut_seq || mutant!(BuiltBeforeCut);
                if !self.may_build || !has_cut || local_file::is_damage_unassessed(cx) {
                    return;
                }
                if shared.old_files.is_leftover_undecided()
                    || self.reopen_own_base(pack, shared, cx)
                {
                    return;
                }
                let needed = least_space_to_build(pack, seal, shared, cx);
                let is_freeing_space =
                    shared.old_files.remove_files_for_space(needed, SpaceNeed::Whole, cx);
                if !is_freeing_space {
                    self.start_build(pack, seal, may_fetch, shared, cx);
                }
            }
            BuildState::Making { .. } => self.propose_or_accept_base(pack, shared, cx),
            BuildState::Following { .. } => self.propose_ready_if_keeping_up(pack, cx),
            BuildState::Failed(_) => {}
        }
    }

    /// Begins to open the agreed base, if an earlier process has built it. Returns whether there is one.
    fn reopen_own_base(&mut self, pack: &Pack, shared: &mut Shared, cx: &mut Context) -> bool {
        let Some(base) = pack.agreed_base_of(cx.setup.id) else { return false };
        let finished = shared.old_files.take_finished_file(pack.generation, base.base_hash, cx);
        let Some(finished) = finished else { return false };
        self.own_base = Some(base);
        self.begin_making(NewBase::start_reopen(finished, cx), cx);
        true
    }

    fn start_build(
        &mut self,
        pack: &Pack,
        seal: &PackMarkResult,
        may_fetch: bool,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let mine = cx.file.shelf().tip_at(seal.cut_seq).ok().flatten().map(|tip| tip.chain);
        if mine != Some(seal.chain_at_base_end) {
            // This cannot happen below the committed position. But a wrong base must never be built.
            let why = format!("no chain {} at seq {}", seal.chain_at_base_end, seal.cut_seq);
            self.build_state.enter(BuildState::Failed(why));
            return;
        }
        let space = check_disk_space(pack, seal, shared, cx);
        if let Some(source) = restore::current_restore_source(cx)
            && space.is_ok()
        {
            return self.build_or_fetch_restore_base(pack, seal, &source, may_fetch, shared, cx);
        }
        if local_file::first_suspect_offset(cx).is_some()
            && local_file::damage_map_at(seal.mark_start_seq, cx).is_none()
        {
            return self.fail_build_for_damage(cx);
        }
        if let Err(why) = space {
            slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => %why);
            self.build_state.enter(BuildState::Failed(why.to_string()));
            return cx.request_heartbeat();
        }
        slog::info!(cx.log, "pack: building"; "generation" => pack.generation.0);
        let base = NewBase::start_build(pack.generation, seal.mark_start_seq, seal.cut_seq, cx);
        self.begin_making(base, cx);
    }

    fn begin_making(&mut self, base: NewBase, cx: &mut Context) {
        self.start_phase(cx);
        self.build_state.enter(BuildState::Making { base, proposed: RetryTimer::default() });
        cx.request_heartbeat();
    }

    pub fn on_build_job_done(&mut self, done: JobDone, shared: &mut Shared, cx: &mut Context) {
        cx.request_heartbeat();
        let BuildState::Making { base, .. } = &mut self.build_state else { return };
        let is_restore = cx.control.restoring().is_some();
        let was_building = base.is_building();
        let next = match base.on_job_done(done, None) {
            BaseEvent::Built => {
                if let Some((built, _)) = base.built() {
                    slog::info!(cx.log, "pack: built"; "base_hash" => %built.base_hash, "bytes" => built.base_len,
                        "took_ms" => cx.now.since_ms(self.phase_started_at));
                }
                return;
            }
            BaseEvent::Open { shelf, removed_oids } => {
                return self
                    .begin_following(NextGenerationFile::new(*shelf, removed_oids, cx.now), cx);
            }
            BaseEvent::Unusable(name) => {
                shared.old_files.remove_leftovers(vec![name], cx);
                BuildState::Waiting
            }
            BaseEvent::Wrong { .. } => {
                shared.discarded_bases.on_wrong_base(cx.file.generation().next(), cx);
                let why = JobError::BuildsDiffer.to_string();
                if is_restore {
                    self.restore.fetch_instead(why);
                    BuildState::Waiting
                } else {
                    self.is_base_wrong = true;
                    BuildState::Failed(why)
                }
            }
            BaseEvent::Damaged(error) if is_restore => {
                self.restore.fetch_instead(error.to_string());
                BuildState::Waiting
            }
            BaseEvent::Failed(why)
                if is_restore && was_building && why.output_file_error().is_none() =>
            {
                slog::warn!(cx.log, "restore: this node can't build the base"; "why" => why.text_for_operator());
                self.restore.fetch_instead(why.text_for_operator());
                BuildState::Waiting
            }
            BaseEvent::Damaged(_) => BuildState::Waiting,
            BaseEvent::Failed(why) => {
                let why = why.text_for_operator();
                slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => &why);
                BuildState::Failed(why)
            }
        };
        self.build_state.enter(next);
    }

    /// Once this node's base is built: proposes it, and continues with it when it is the agreed one. As long as it is
    /// not known whose base is right, the file is kept, since another node may still build the same base.
    fn propose_or_accept_base(&mut self, pack: &Pack, shared: &mut Shared, cx: &mut Context) {
        let BuildState::Making { base, proposed } = &mut self.build_state else { return };
        let Some((built, _)) = base.built() else { return };
        let mine = BuiltBase {
            base_hash: built.base_hash,
            block_root: built.blocks.as_ref().map(|blocks| blocks.root()),
            base_len: built.base_len,
        };
        self.own_base = Some(mine);
        if pack.built_bases.get(&cx.setup.id) != Some(&mine) {
            if proposed.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
                propose_own_base_hash(pack, mine, cx);
            }
        } else if pack.agreed_base() == Some(mine) {
            shared.discarded_bases.forget_wrong_bases(cx);
            base.accept(cx);
        } else if proposed.was_done() {
            proposed.reset();
            slog::crit!(cx.log, "pack: this node built another base than the others"; "ours" => %mine.base_hash,
                "agreed" => %pack.base_hash.unwrap_or_default());
            cx.request_heartbeat();
        }
    }

    pub fn on_base_renamed(&mut self, task: u64, cx: &mut Context) {
        if let BuildState::Making { base, .. } = &mut self.build_state
            && base.on_renamed(task, cx)
        {
            self.start_phase(cx);
        }
    }

    fn begin_following(&mut self, next: NextGenerationFile, cx: &mut Context) {
        cx.file.set_next_file(next);
        local_file::rechain_if_due(cx);
        self.start_phase(cx);
        self.build_state.enter(BuildState::Following { proposed: RetryTimer::default() });
    }

    fn propose_ready_if_keeping_up(&mut self, pack: &Pack, cx: &mut Context) {
        let BuildState::Following { proposed } = &mut self.build_state else { return };
        if !local_file::next_keeps_up(cx) {
            return;
        }
        // After a restart, the state says so already.
        cx.file.mark_next_file_reported_ready();
        if pack.ready.contains(&cx.setup.id) || !proposed.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
            return;
        }
        self.propose_fetched_base(pack, cx);
        let ready = PackReady {
            generation: pack.generation.0,
            node: cx.setup.id.0,
            pack: pack.id.0,
            base_hash: wire::put_chain(pack.base_hash.unwrap_or_default()),
        };
        consensus::propose(CommandKind::PackReady(ready), cx);
        cx.request_heartbeat();
    }

    // ---- failures ----

    /// The job that re-chained has failed, and its file is gone. After damage, the build begins again.
    pub fn on_rechain_failed(&mut self, error: &JobError, is_damage: bool, cx: &mut Context) {
        let why = format!("cannot copy the newest commits into the packed file: {error}");
        slog::error!(cx.log, "pack: this node has lost its new file"; "why" => &why);
        self.build_state.enter(if is_damage {
            BuildState::Waiting
        } else {
            BuildState::Failed(why)
        });
        cx.request_heartbeat();
    }

    /// Fails the build because the damage is too recent for this pack: it is in transactions that the pack needs whole,
    /// or was found after the index had forgotten the state at which the pack marked (P).
    fn fail_build_for_damage(&mut self, cx: &mut Context) {
        let why = "its file is damaged, and no node can repair it: only a pack that starts later can skip the damage";
        slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => why);
        self.fail_build(why.to_owned(), cx);
    }

    /// Fails the build, unless this node has said in Raft or in an election that it has the new file. Returns whether
    /// that frees space.
    pub fn give_up_base(&mut self, cx: &mut Context) -> bool {
        let has_promised =
            cx.control.pending_election().is_some() || cx.voter.promised() > cx.control.epoch();
        let is_reported =
            cx.file.next_file().is_some_and(|next| next.is_reported_ready() || has_promised);
        if !self.is_writing_new_file() || is_reported {
            return false;
        }
        slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => DISK_FILLED_UP);
        self.fail_build(DISK_FILLED_UP.to_owned(), cx);
        true
    }

    /// Ends this node's part in the pack, and removes its new file.
    fn fail_build(&mut self, why: String, cx: &mut Context) {
        if let BuildState::Making { base, .. } = self.build_state.enter(BuildState::Failed(why)) {
            base.cancel(cx);
        }
        local_file::remove_next_file(cx);
        cx.request_heartbeat();
    }

    /// Handles an agreed base that differs from this node's. Drops this node's base if it was outvoted, or if the node
    /// has already continued with it. Otherwise keeps it, since it may still become the agreed one.
    fn drop_own_base_if_outvoted(&mut self, pack: &Pack, cx: &mut Context) {
        let keeps_base = match &self.build_state {
            BuildState::Making { base, .. } if base.is_building() => true,
            BuildState::Making { base, .. } if base.built().is_some() => {
                !pack.is_outvoted(cx.setup.id)
            }
            BuildState::Making { .. } | BuildState::Following { .. } => false,
            BuildState::Waiting | BuildState::Failed(_) => true,
        };
        if keeps_base {
            return;
        }
        let ours = self.own_base.map_or_default(|mine| mine.base_hash);
        let agreed = pack.base_hash.unwrap_or_default();
        let why = format!(
            "this node has built the base {ours}, but {} nodes have built {agreed}: this node's disk or memory \
             returned wrong bytes. Check or replace the hardware; the node fetches the agreed base",
            pack.agreed_base().map_or(0, |base| pack.count_builders_of(&base))
        );
        slog::crit!(cx.log, "pack: this node's base was outvoted; it will fetch the agreed one"; "why" => &why);
        self.fail_build(why, cx);
    }
}

/// Checks that the disk has enough space for the build. A node whose disk is full cannot continue.
fn check_disk_space(
    pack: &Pack,
    seal: &PackMarkResult,
    shared: &Shared,
    cx: &Context,
) -> Result<(), SpaceShortage> {
    let needed = least_space_to_build(pack, seal, shared, cx);
    cx.file.free_disk_bytes().map_or(Ok(()), |free| disk_space::check_free_bytes(free, needed))
}

/// A pack that has begun is not given up because commits have used some of its space: only its end frees any.
fn least_space_to_build(pack: &Pack, seal: &PackMarkResult, shared: &Shared, cx: &Context) -> u64 {
    let restored_bytes = cx.control.restoring().and_then(|it| it.source.as_ref()?.file_bytes);
    let live_bytes = cx.file.tip().offset.saturating_sub(shared.garbage.bytes(cx));
    let base_bytes = match pack.base_len.max(seal.kept_bytes) {
        0 => live_bytes.min(restored_bytes.unwrap_or(u64::MAX)),
        known => known,
    };
    if cx.control.restoring().is_some() {
        disk_space::needed_for_base(base_bytes)
    } else {
        let cut = cx.file.shelf().end_of(seal.cut_seq).unwrap_or(u64::MAX);
        disk_space::needed_to_write_file(base_bytes + cx.file.tip().offset.saturating_sub(cut))
    }
}

#[cfg(test)]
mod tests;
