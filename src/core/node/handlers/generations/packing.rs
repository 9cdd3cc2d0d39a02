//! This node's part in a pack.
//!
//! The master marks the objects that the root reaches at transaction P, and extends the mark up to a later transaction
//! F, until nothing that was appended after F refers to a dead object. From then on it refuses commits that do, and
//! seals (P, F) through Raft. Each node builds the new base when the Raft leader tells it to, and compares the hash
//! with the agreed one. Then it writes new transactions to both files, until the new generation is elected. Any other
//! election ends the pack without a result.

mod mark;
mod progress;
mod restore;

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{PackBase, PackReady, PackTurn};
use progress::PackJobProgress;
use serde::{Deserialize, Serialize};

use crate::control::{BuiltBase, Pack, PackMarkResult};
use crate::delays::{PROPOSE_AGAIN_MS, RetryTimer};
use crate::node::handlers::generations::GenerationHandler;
use crate::node::handlers::generations::new_base::{BaseStepOutcome, NewBaseStage};
use crate::node::handlers::generations::release::SpaceNeed;
use crate::node::state::{
    Context, Event, HandlerResult, MastershipInfo, NextGenerationFile, consensus, jobs, local_file,
    members,
};
use crate::pack::{FinishedBase, JobError};
use crate::policy::disk_space::{self, SpaceShortage};
use crate::replication::wire;
use crate::types::{Chain, Generation, NodeId, Now, PackId, Seq};

/// The state of the mark, which only the master runs.
#[derive(Default, Serialize, Deserialize)]
enum MarkState {
    #[default]
    No,
    Running {
        job: u64,
        extension_count: u32,
    },
    /// The pack is to be cancelled. If it still exists after a while, the mark is tried again.
    Failed {
        retry_timer: RetryTimer,
    },
    /// From now on commits that refer to dead objects are refused.
    Done {
        pack_seq: Seq,
        cut_seq: Seq,
        /// Length of the new base in bytes, approximately.
        kept_bytes: u64,
        proposed: RetryTimer,
    },
}

/// The state of the build, which every node runs.
#[derive(Default, Serialize, Deserialize)]
enum BuildState {
    #[default]
    Waiting,
    /// `proposed`: when this node last proposed what it has built.
    Making {
        base: NewBaseStage,
        proposal_timer: RetryTimer,
    },
    /// `LocalFile::next_file` follows the current file.
    Following {
        proposed: RetryTimer,
    },
    Failed(String),
}

impl BuildState {
    fn making(base: NewBaseStage) -> BuildState {
        BuildState::Making { base, proposal_timer: RetryTimer::default() }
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
    /// On the master of a restore: the value of `restore_reuses_oids` for its seal.
    restore_reuses_oids: bool,
    why_cannot_build_restore: Option<String>,
    /// The base of the restore that this node has begun to fetch instead of building it.
    fetched_restore: Option<(Generation, Chain)>,
}

impl PackRun {
    pub fn id(&self) -> Option<PackId> {
        self.pack_and_generation.map(|(id, _)| id)
    }

    /// Resets the build state, since the built file has become the current one.
    pub fn reset_build_state(&mut self) {
        self.build_state = BuildState::default();
    }

    pub fn on_next_file_removed(&mut self) {
        if let BuildState::Following { .. } = self.build_state {
            self.build_state = BuildState::Failed("the file was cut back meanwhile".into());
        }
    }

    pub fn on_job_progress(&mut self, job: u64, permille: u32, processed_bytes: u64) {
        if self.has_job(job) {
            self.job_progress = PackJobProgress { permille, processed_bytes };
        }
    }

    fn start_phase(&mut self, now: Now) {
        self.job_progress = PackJobProgress::default();
        self.phase_started_at = now;
    }

    pub fn has_job(&self, job: u64) -> bool {
        self.running_jobs().any(|mine| mine == job)
    }

    pub fn is_writing_new_file(&self) -> bool {
        matches!(self.build_state, BuildState::Making { .. } | BuildState::Following { .. })
    }

    pub fn running_jobs(&self) -> impl Iterator<Item = u64> {
        let marking = match &self.mark_state {
            MarkState::Running { job, .. } => Some(*job),
            _ => None,
        };
        let building = match &self.build_state {
            BuildState::Making { base, .. } => base.running_job(),
            _ => None,
        };
        marking.into_iter().chain(building)
    }
}

/// The newest transaction that a job may read: it is committed, and durable on this node.
pub(super) fn settled_seq(cx: &Context) -> Seq {
    let durable = cx.file.durable().seq;
    if !mutant!(UncommittedPacked) { cx.file.committed().min(durable) } else { durable }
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

impl GenerationHandler {
    /// Applies `step` to the pack's new base, if there is one, and acts on the result.
    pub fn advance_pack_base(
        &mut self,
        step: impl FnOnce(NewBaseStage, &mut Context) -> BaseStepOutcome,
        cx: &mut Context,
    ) {
        let (base, proposal_timer) = match std::mem::take(&mut self.pack.build_state) {
            BuildState::Making { base, proposal_timer } => (base, proposal_timer),
            other => return self.pack.build_state = other,
        };
        let was_building = matches!(base, NewBaseStage::Building { .. });
        let is_restore = cx.control.restoring().is_some();
        self.pack.build_state = match step(base, cx) {
            BaseStepOutcome::Pending(base) => {
                match &base {
                    NewBaseStage::Built { built, .. } if was_building => {
                        slog::info!(cx.log, "pack: built"; "base_hash" => %built.base_hash, "bytes" => built.base_len,
                            "took_ms" => cx.now.since_ms(self.pack.phase_started_at));
                    }
                    NewBaseStage::Opening { .. } => self.pack.start_phase(cx.now),
                    _ => {}
                }
                BuildState::Making { base, proposal_timer }
            }
            BaseStepOutcome::Open { shelf, removed_oids } => {
                cx.file.set_next_file(NextGenerationFile::new(*shelf, removed_oids, cx.now));
                self.pack.start_phase(cx.now);
                BuildState::Following { proposed: RetryTimer::default() }
            }
            BaseStepOutcome::Wrong { .. } => {
                self.discarded_bases.on_wrong_base(cx.file.generation().next(), cx);
                let why = JobError::BuildsDiffer.to_string();
                if is_restore {
                    self.pack.why_cannot_build_restore = Some(why);
                    BuildState::Waiting
                } else {
                    self.pack.is_base_wrong = true;
                    BuildState::Failed(why)
                }
            }
            BaseStepOutcome::Damaged(error) if is_restore => {
                self.pack.why_cannot_build_restore = Some(error.to_string());
                BuildState::Waiting
            }
            BaseStepOutcome::Failed { why, .. }
                if is_restore && was_building && why.output_file_error().is_none() =>
            {
                slog::warn!(cx.log, "restore: this node can't build the base"; "why" => why.text_for_operator());
                self.pack.why_cannot_build_restore = Some(why.text_for_operator());
                BuildState::Waiting
            }
            BaseStepOutcome::Damaged(_) => BuildState::Waiting,
            BaseStepOutcome::Failed { why, .. } => {
                let why = why.text_for_operator();
                slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => &why);
                BuildState::Failed(why)
            }
        };
    }

    pub fn remove_next_generation_file(&mut self, cx: &mut Context) {
        if let Some(next) = cx.file.take_next_file() {
            local_file::remove_files(vec![next.shelf.name().to_string()], cx);
            cx.drop_on_other_thread(next);
            self.pack.on_next_file_removed();
        }
    }

    fn start_build(&mut self, pack: &Pack, seal: &PackMarkResult, cx: &mut Context) {
        let mine = cx.file.shelf().tip_at(seal.cut_seq).ok().flatten().map(|tip| tip.chain);
        if mine != Some(seal.chain_at_base_end) {
            // This cannot happen below the committed position. But a wrong base must never be built.
            self.pack.build_state = BuildState::Failed(format!(
                "no chain {} at seq {}",
                seal.chain_at_base_end, seal.cut_seq
            ));
            return;
        }
        if let Some(source) = restore::current_restore_source(cx)
            && self.check_disk_space(pack, seal, cx).is_ok()
        {
            return self.build_or_fetch_restore_base(pack, seal, &source, cx);
        }
        if local_file::first_suspect_offset(cx).is_some()
            && local_file::damage_map_at(seal.mark_start_seq, cx).is_none()
        {
            return self.fail_build_for_damage(cx);
        }
        if let Err(why) = self.check_disk_space(pack, seal, cx) {
            slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => %why);
            self.pack.build_state = BuildState::Failed(why.to_string());
            return cx.request_heartbeat();
        }
        slog::info!(cx.log, "pack: building"; "generation" => pack.generation.0);
        let base =
            NewBaseStage::start_build(pack.generation, seal.mark_start_seq, seal.cut_seq, cx);
        self.pack.start_phase(cx.now);
        self.pack.build_state = BuildState::making(base);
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
    pub(super) fn give_up_base_of_pack(&mut self, why: &str, cx: &mut Context) -> bool {
        let has_promised =
            cx.control.pending_election().is_some() || cx.voter.promised() > cx.control.epoch();
        let is_reported =
            cx.file.next_file().is_some_and(|next| next.is_reported_ready || has_promised);
        if !self.pack.is_writing_new_file() || is_reported {
            return false;
        }
        slog::error!(cx.log, "pack: this node can't build the new generation"; "why" => why);
        self.fail_build(why.to_owned(), cx);
        true
    }

    /// Ends this node's part in the pack, and removes its new file.
    fn fail_build(&mut self, why: String, cx: &mut Context) {
        if let BuildState::Making { base, .. } =
            std::mem::replace(&mut self.pack.build_state, BuildState::Failed(why))
        {
            base.cancel(cx);
        }
        self.remove_next_generation_file(cx);
        cx.request_heartbeat();
    }

    /// Checks that the disk has enough space for the build. A node whose disk is full cannot continue.
    fn check_disk_space(
        &self,
        pack: &Pack,
        seal: &PackMarkResult,
        cx: &Context,
    ) -> Result<(), SpaceShortage> {
        let needed = self.least_space_to_build(pack, seal, cx);
        cx.file.free_disk_bytes().map_or(Ok(()), |free| disk_space::check_free_bytes(free, needed))
    }

    fn estimated_base_bytes(&self, pack: &Pack, seal: &PackMarkResult, cx: &Context) -> u64 {
        match pack.base_len.max(seal.kept_bytes) {
            0 => cx.file.tip().offset.saturating_sub(self.estimated_garbage_bytes(cx)),
            base => base,
        }
    }

    /// A pack that has begun is not given up because commits have used some of its space: only its end frees any.
    fn least_space_to_build(&self, pack: &Pack, seal: &PackMarkResult, cx: &Context) -> u64 {
        let base_bytes = self.estimated_base_bytes(pack, seal, cx);
        if cx.control.restoring().is_some() {
            disk_space::needed_for_base(base_bytes)
        } else {
            let cut = cx.file.shelf().end_of(seal.cut_seq).unwrap_or(u64::MAX);
            disk_space::needed_to_write_file(base_bytes + cx.file.tip().offset.saturating_sub(cut))
        }
    }

    /// Handles an agreed base that differs from this node's. Drops this node's base if it was outvoted, or if the node
    /// has already continued with it. Otherwise keeps it, since it may still become the agreed one.
    fn drop_own_base_if_outvoted(&mut self, pack: &Pack, cx: &mut Context) {
        let keeps_base = match &self.pack.build_state {
            BuildState::Making { base: NewBaseStage::Building { .. }, .. } => true,
            BuildState::Making { base: NewBaseStage::Built { .. }, .. } => {
                !pack.is_outvoted(cx.setup.id)
            }
            BuildState::Making { .. } | BuildState::Following { .. } => false,
            BuildState::Waiting | BuildState::Failed(_) => true,
        };
        if keeps_base {
            return;
        }
        let ours = self.pack.own_base.map(|mine| mine.base_hash).unwrap_or_default();
        let agreed = pack.base_hash.unwrap_or_default();
        let why = format!(
            "this node has built the base {ours}, but {} nodes have built {agreed}: this node's disk or memory \
             returned wrong bytes. Check or replace the hardware; the node fetches the agreed base",
            pack.agreed_base().map_or(0, |base| pack.count_builders_of(&base))
        );
        slog::crit!(cx.log, "pack: this node's base was outvoted; it will fetch the agreed one"; "why" => &why);
        self.fail_build(why, cx);
    }

    /// The replicated state has changed. Notices if a pack has begun or ended.
    pub fn on_pack_changed(&mut self, cx: &mut Context) {
        self.record_garbage_from_seal(cx);
        let of = cx.control.pack().map(|pack| (pack.id, pack.generation));
        if of == self.pack.pack_and_generation {
            return;
        }
        self.clean_up_ended_pack(cx);
        self.pack.pack_and_generation = of;
        self.pack.must_include_seq = cx.file.committed().max(cx.acknowledged_position.seq());
    }

    fn clean_up_ended_pack(&mut self, cx: &mut Context) {
        if let MarkState::Running { job, .. } = self.pack.mark_state {
            jobs::cancel_job(job, cx);
        }
        if let BuildState::Making { base, .. } = std::mem::take(&mut self.pack.build_state) {
            base.cancel(cx);
        }
        if !local_file::next_is_elected(cx) {
            self.remove_next_generation_file(cx);
        }
        self.end_restore_base_fetch(cx);
        self.old_files.rescan_directory_soon();
        self.pack = PackRun::default();
        cx.file.set_revived_oids(None);
        cx.file.set_dead_oids(None);
        cx.emit(Event::EndHold);
    }

    /// The Raft leader lets this node build, or lets this master hold its commits for the node that takes over.
    pub fn on_build_or_hold_order(&mut self, turn: PackTurn, cx: &mut Context) -> HandlerResult {
        // A late message may belong to an earlier pack that was to make the same generation.
        if turn.pack != 0 && self.pack.id() == Some(PackId(turn.pack)) {
            match turn.hold_for {
                0 => self.pack.may_build = true,
                _ if self.pack.foreign_seal_cancel_timer.was_done() => {}
                transfer_target => cx.emit(Event::HoldCommits(NodeId(transfer_target))),
            }
        }
        Ok(())
    }

    /// Does the next step of the pack in progress, if any. `master`: this node's mastership.
    pub fn poll_pack(&mut self, master: Option<MastershipInfo>, cx: &mut Context) {
        let Some(pack) = cx.control.pack().cloned() else { return };
        if self.pack.id() != Some(pack.id) || members::is_witness(cx) {
            return;
        }
        match &pack.mark_result {
            None => self.poll_mark(&pack, master, cx),
            Some(seal) if self.is_seal_from_other_master(&pack, seal, master) => {
                self.cancel_pack_for_foreign_seal(seal, cx)
            }
            Some(seal) => self.poll_build(&pack, seal, cx),
        }
        local_file::poll_rechain(cx);
    }

    fn poll_build(&mut self, pack: &Pack, seal: &PackMarkResult, cx: &mut Context) {
        if self.pack.own_base.is_some() && pack.agreed_base() != self.pack.own_base {
            self.drop_own_base_if_outvoted(pack, cx);
        }
        let next = cx.file.next_file();
        let is_stuck = next.is_some_and(|next| next.is_rechain_stuck && !next.is_reported_ready);
        if is_stuck && local_file::examination(cx).is_some() && !local_file::next_is_elected(cx) {
            return self.fail_build_for_damage(cx);
        }
        let due = match &self.pack.build_state {
            // The others must not wait for this node's turn.
            BuildState::Waiting if cx.file.is_behind_for_lack_of_space() => {
                let why = "it is out of sync for lack of disk space";
                self.pack.build_state = BuildState::Failed(why.to_owned());
                return cx.request_heartbeat();
            }
            BuildState::Waiting => {
                let has_cut = settled_seq(cx) >= seal.cut_seq || mutant!(BuiltBeforeCut);
                if !self.pack.may_build || !has_cut || local_file::is_damage_unassessed(cx) {
                    return;
                }
                let needed = self.least_space_to_build(pack, seal, cx);
                let is_freeing_space =
                    self.old_files.remove_files_for_space(needed, SpaceNeed::Whole, cx);
                !is_freeing_space
            }
            // The other nodes may have agreed on this base by now.
            BuildState::Making { base: NewBaseStage::Built { .. }, .. } => true,
            BuildState::Following { proposed, .. } => is_proposal_due(*proposed, cx),
            _ => false,
        };
        if !due {
            return;
        }
        match std::mem::take(&mut self.pack.build_state) {
            BuildState::Waiting => self.start_build(pack, seal, cx),
            BuildState::Making {
                base: NewBaseStage::Built { file, built },
                proposal_timer: proposed,
            } => {
                self.propose_or_adopt_built_base(pack, file, built, proposed, cx);
            }
            BuildState::Following { proposed } => {
                let complete = cx.file.next_complete().is_some();
                if complete && !pack.ready.contains(&cx.setup.id) {
                    self.propose_fetched_base(pack, cx);
                    let ready = PackReady {
                        generation: pack.generation.0,
                        node: cx.setup.id.0,
                        pack: pack.id.0,
                        base_hash: wire::put_chain(pack.base_hash.unwrap_or_default()),
                    };
                    consensus::propose(CommandKind::PackReady(ready), cx);
                    cx.file.mark_next_file_reported_ready();
                }
                let proposed = if complete { RetryTimer::since(cx.now) } else { proposed };
                self.pack.build_state = BuildState::Following { proposed };
            }
            other => self.pack.build_state = other,
        }
    }

    /// This node's base is built: proposes it, and continues with it once it is the agreed one. As long as it is not
    /// known whose base is right, the file is kept, since another node may still build the same base.
    fn propose_or_adopt_built_base(
        &mut self,
        pack: &Pack,
        file: String,
        built: FinishedBase,
        mut proposed: RetryTimer,
        cx: &mut Context,
    ) {
        let mine = BuiltBase {
            base_hash: built.base_hash,
            block_root: built.blocks.as_ref().map(|blocks| blocks.root()),
            base_len: built.base_len,
        };
        self.pack.own_base = Some(mine);
        if pack.built_bases.get(&cx.setup.id) == Some(&mine) {
            if pack.agreed_base() == Some(mine) {
                self.discarded_bases.forget_wrong_bases(cx);
                let base = NewBaseStage::rename_agreed_base(file, built, pack.generation, cx);
                self.pack.build_state = BuildState::making(base);
                return;
            }
            if proposed.was_done() {
                slog::crit!(cx.log, "pack: this node built another base than the others"; "ours" => %mine.base_hash,
                    "agreed" => %pack.base_hash.unwrap_or_default());
                cx.request_heartbeat();
            }
            self.pack.build_state = BuildState::making(NewBaseStage::Built { file, built });
            return;
        }
        if proposed.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
            propose_own_base_hash(pack, mine, cx);
        }
        self.pack.build_state = BuildState::Making {
            base: NewBaseStage::Built { file, built },
            proposal_timer: proposed,
        };
    }
}

#[cfg(test)]
mod tests;
