//! The steps that differ when the pack is a restore (`control::restores`).
//!
//! The master seals at once, unless it must first find the *revived* oids: oids of the earlier state that packs have
//! freed since. If one now belongs to another object, clients cannot tell the two apart, and all are disconnected.
//! Otherwise the master prevents the reuse of these oids. A node without the earlier state's file fetches the base.

use packmaster_proto::control::RestoreSource;
use roaring::RoaringTreemap;

use super::{BuildState, MarkState, propose_own_base_hash, settled_seq};
use crate::control::{GenerationRecord, Pack, PackMarkResult};
use crate::delays::RetryTimer;
use crate::node::handlers::generations::GenerationHandler;
use crate::node::handlers::generations::base_fetch::partial_name;
use crate::node::handlers::generations::new_base::{NewBaseStage, restore_source_file};
use crate::node::handlers::generations::rebase::RebaseStage;
use crate::node::state::{Context, GenerationJob, NextGenerationFile, jobs, local_file};
use crate::pack::{Job, MarkJob};
use crate::shelf::Shelf;
use crate::types::{Generation, Seq};

pub(super) fn current_restore_source(cx: &Context) -> Option<RestoreSource> {
    cx.control.restoring()?.source.clone()
}

/// The oids in `kept` that are missing from a base after `generation`. None if one of these bases is not open.
fn revived_oids(
    kept: &RoaringTreemap,
    generation: Generation,
    cx: &Context,
) -> Option<RoaringTreemap> {
    let mut revived = RoaringTreemap::new();
    for later in (generation.0 + 1..=cx.file.generation().0).map(Generation) {
        let is_current = later == cx.file.generation();
        let shelf = if is_current { cx.file.shelf() } else { cx.file.old_shelves().get(&later)? };
        let mut beyond = kept.clone();
        beyond.remove_range(..shelf.map_end().0);
        revived |= beyond | (kept & shelf.base_unused()?);
    }
    Some(revived)
}

impl GenerationHandler {
    /// On the master: starts to mark the earlier state, or seals at once if a mark is not needed or not possible.
    pub(super) fn begin_restore_mark(&mut self, source: &RestoreSource, cx: &mut Context) {
        let generation = Generation(source.generation);
        if generation == cx.file.generation() {
            return self.propose_restore_seal(Some(RoaringTreemap::new()), cx);
        }
        let is_comparable = source.generation != 0 && !cx.control.has_reused_oids_since(generation);
        let file = match restore_source_file(source, cx) {
            Some(file) if is_comparable => file,
            _ => return self.propose_restore_seal(None, cx),
        };
        let mark = MarkJob::new(file, Seq(source.seq));
        let job = jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx);
        self.pack.start_phase(cx.now);
        self.pack.mark_state = MarkState::Running { job, extension_count: 0 };
    }

    /// Seals the restore after its mark. `kept`: the objects of the earlier state; None if this node could not read it.
    pub(super) fn on_restore_marked(
        &mut self,
        source: &RestoreSource,
        kept: Option<&RoaringTreemap>,
        cx: &mut Context,
    ) {
        let revived = kept.and_then(|kept| revived_oids(kept, Generation(source.generation), cx));
        self.propose_restore_seal(revived, cx);
    }

    /// Proposes the seal of the restore. `revived` is None if any oid may be a revived one.
    fn propose_restore_seal(&mut self, revived: Option<RoaringTreemap>, cx: &mut Context) {
        let unused = revived
            .filter(|revived| revived.is_empty() || revived.is_disjoint(&cx.file.shelf().oids()));
        self.pack.restore_reuses_oids = unused.is_none();
        cx.file.set_revived_oids(unused);
        let cut = settled_seq(cx);
        let proposed = RetryTimer::since(cx.now);
        self.pack.mark_state =
            MarkState::Done { pack_seq: cut, cut_seq: cut, kept_bytes: 0, proposed };
        self.propose_seal(cx);
    }

    /// Builds the base, or fetches it as soon as another node has it.
    pub(super) fn build_or_fetch_restore_base(
        &mut self,
        pack: &Pack,
        seal: &PackMarkResult,
        source: &RestoreSource,
        cx: &mut Context,
    ) {
        if self.pack.why_cannot_build_restore.is_none() {
            match NewBaseStage::start_restore_build(source, pack.generation, seal.cut_seq, cx) {
                Some(base) => {
                    slog::info!(cx.log, "restore: building"; "generation" => pack.generation.0);
                    self.pack.start_phase(cx.now);
                    self.pack.build_state = BuildState::making(base);
                }
                None => {
                    self.pack.why_cannot_build_restore =
                        Some("it has no file that contains the requested state".into())
                }
            }
            return cx.request_heartbeat();
        }
        if let Some(base_hash) = pack.base_hash
            && !pack.ready.is_empty()
            && !self.is_rebasing_or_fetching()
        {
            let record = GenerationRecord {
                number: pack.generation,
                base_hash,
                pack_seq: seal.mark_start_seq,
                cut_seq: seal.cut_seq,
                cut_chain: seal.chain_at_base_end,
                since_wall_us: 0,
                block_root: pack.block_root,
            };
            self.pack.fetched_restore = Some((record.number, base_hash));
            self.start_base_fetch(record, cx);
        }
    }

    /// Continues the pack with an open base that was fetched before its generation was elected.
    pub fn on_restore_base_fetched(&mut self, shelf: Shelf, cx: &mut Context) {
        let is_its_pack = |pack: &&Pack| {
            pack.base_hash == Some(shelf.base_hash()) && self.pack.id() == Some(pack.id)
        };
        let Some(pack) = cx.control.pack().filter(is_its_pack).cloned() else {
            self.rebase_stats.record_rebase_abandoned();
            return local_file::remove_files(vec![shelf.name().to_owned()], cx);
        };
        self.note_rebased(pack.generation, false, cx);
        self.pack.own_base = pack.agreed_base();
        cx.file.set_next_file(NextGenerationFile::new(shelf, None, cx.now));
        self.pack.start_phase(cx.now);
        self.pack.build_state = BuildState::Following { proposed: RetryTimer::default() };
    }

    /// Reports a fetched base through Raft, since a node counts as ready only with a base that it has reported.
    pub(super) fn propose_fetched_base(&self, pack: &Pack, cx: &mut Context) {
        let is_unreported =
            self.pack.fetched_restore.is_some() && !pack.built_bases.contains_key(&cx.setup.id);
        if is_unreported && let Some(own_base) = self.pack.own_base {
            propose_own_base_hash(pack, own_base, cx);
        }
    }

    /// Ends the base fetch of a restore that has ended. If the generation was elected, the fetch continues as a rebase.
    pub(super) fn end_restore_base_fetch(&mut self, cx: &mut Context) {
        let Some((generation, base_hash)) = self.pack.fetched_restore else { return };
        let elected = cx.control.generation_record(generation);
        if elected.is_some_and(|record| record.base_hash == base_hash) {
            return;
        }
        self.base_fetch = None;
        if let Some(RebaseStage::Making { base_stage, .. }) = self.rebase.take() {
            base_stage.cancel(cx);
        }
        self.rebase_stats.record_rebase_abandoned();
        local_file::remove_files(vec![partial_name(generation, base_hash)], cx);
    }
}
