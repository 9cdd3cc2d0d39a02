//! The steps that differ when the pack is a restore (`control::restores`).
//!
//! The master seals at once, unless it must first find the *revived* oids: oids of the earlier state that packs have
//! freed since. If one now belongs to another object, clients cannot tell the two apart, and all are disconnected.
//! Otherwise the master prevents the reuse of these oids. A node without the earlier state's file fetches the base.

use packmaster_proto::control::RestoreSource;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::{MarkState, PackRun, propose_own_base_hash};
use crate::control::{GenerationRecord, Pack, PackMarkResult};
use crate::delays::RetryTimer;
use crate::node::handlers::generations::attempts::FailedAttempt;
use crate::node::handlers::generations::base_fetch::{BaseFetch, BaseFetchEnd, BaseFetchInput};
use crate::node::handlers::generations::names::partial_name;
use crate::node::handlers::generations::new_base::{NewBase, restore_source_file};
use crate::node::handlers::generations::shared::Shared;
use crate::node::handlers::generations::stage::Stage;
use crate::node::state::local_file::settled_seq;
use crate::node::state::{Context, GenerationJob, NextGenerationFile, jobs, local_file};
use crate::pack::{Job, MarkJob};
use crate::shelf::Shelf;
use crate::types::{Chain, Generation, Seq};

/// The stages of a node that fetches the base of a restore. Read `build_or_fetch_restore_base`, `step_restore_fetch`
/// and `RestoreRun::end`, in this order.
#[derive(Default, Serialize, Deserialize)]
enum FetchState {
    #[default]
    Idle,
    Fetching(Box<BaseFetch>),
    Failed(FailedAttempt),
}

impl Stage for FetchState {
    fn may_become(&self, next: &FetchState) -> bool {
        use FetchState::{Failed, Fetching, Idle};
        matches!(
            (self, next),
            (Idle, Fetching(_)) | (Fetching(_), Idle | Failed(_)) | (Failed(_), Idle)
        )
    }
}

/// What a restore adds to this node's part in a pack.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RestoreRun {
    /// On the master: what its seal says.
    reuses_oids: bool,
    why_cannot_build: Option<String>,
    /// The base that this node has begun to fetch, in any attempt.
    fetched_base: Option<(Generation, Chain)>,
    fetch_state: FetchState,
}

impl RestoreRun {
    pub(super) fn reuses_oids(&self) -> bool {
        self.reuses_oids
    }

    pub(super) fn why_cannot_build(&self) -> Option<&str> {
        self.why_cannot_build.as_deref()
    }

    pub(super) fn has_begun_to_fetch(&self) -> bool {
        self.fetched_base.is_some()
    }

    /// This node cannot build the base, and waits for another node's.
    pub(super) fn fetch_instead(&mut self, why: String) {
        self.why_cannot_build = Some(why);
    }

    /// The restore has ended. Returns the present attempt to fetch its base, if that base was elected.
    pub(super) fn end(
        self,
        shared: &mut Shared,
        cx: &mut Context,
    ) -> Option<Result<Box<BaseFetch>, FailedAttempt>> {
        let (generation, base_hash) = self.fetched_base?;
        let elected = cx.control.generation_record(generation);
        if elected.is_some_and(|record| record.base_hash == base_hash) {
            return match self.fetch_state {
                FetchState::Idle => None,
                FetchState::Fetching(fetch) => Some(Ok(fetch)),
                FetchState::Failed(attempt) => Some(Err(attempt)),
            };
        }
        if let FetchState::Fetching(fetch) = self.fetch_state {
            fetch.cancel(cx);
        }
        shared.stats.record_rebase_abandoned();
        local_file::remove_files(vec![partial_name(generation, base_hash)], cx);
        None
    }
}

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

impl PackRun {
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
        self.start_phase(cx);
        let file_bytes = cx.file.tip().offset;
        self.mark_state.enter(MarkState::Running {
            job,
            file_bytes,
            garbage_bytes: 0,
            extension: None,
        });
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
        self.restore.reuses_oids = unused.is_none();
        cx.file.set_revived_oids(unused);
        let cut = settled_seq(cx);
        let proposed = RetryTimer::since(cx.now);
        self.mark_state.enter(MarkState::Done {
            pack_seq: cut,
            cut_seq: cut,
            kept_bytes: 0,
            proposed,
        });
        self.propose_seal(cx);
    }

    /// Builds the base, or fetches it as soon as another node has it.
    pub(super) fn build_or_fetch_restore_base(
        &mut self,
        pack: &Pack,
        seal: &PackMarkResult,
        source: &RestoreSource,
        may_fetch: bool,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        if self.restore.why_cannot_build.is_none() {
            match NewBase::start_restore_build(source, pack.generation, seal.cut_seq, cx) {
                Some(base) => {
                    slog::info!(cx.log, "restore: building"; "generation" => pack.generation.0);
                    self.begin_making(base, cx);
                }
                None => self
                    .restore
                    .fetch_instead("it has no file that contains the requested state".into()),
            }
            return cx.request_heartbeat();
        }
        if let Some(base_hash) = pack.base_hash
            && !pack.ready.is_empty()
            && may_fetch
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
            self.restore.fetched_base = Some((record.number, base_hash));
            let fetch = BaseFetch::start(record, shared, cx);
            self.restore.fetch_state.enter(FetchState::Fetching(Box::new(fetch)));
            self.step_restore_fetch(BaseFetchInput::Poll, shared, cx);
        }
    }

    /// Whether this node fetches the base of a restore, or pauses between two attempts.
    pub fn is_getting_restore_base(&self) -> bool {
        !matches!(self.restore.fetch_state, FetchState::Idle)
    }

    pub fn restore_fetch(&self) -> Option<&BaseFetch> {
        if let FetchState::Fetching(fetch) = &self.restore.fetch_state { Some(fetch) } else { None }
    }

    pub fn restore_fetch_status_text(&self, progress: &str) -> Option<String> {
        match &self.restore.fetch_state {
            FetchState::Idle => None,
            FetchState::Fetching(fetch) => Some(fetch.status_text(progress)),
            FetchState::Failed(attempt) => Some(attempt.status_text()),
        }
    }

    pub fn step_restore_fetch(
        &mut self,
        input: BaseFetchInput,
        shared: &mut Shared,
        cx: &mut Context,
    ) {
        let FetchState::Fetching(fetch) = &mut self.restore.fetch_state else { return };
        let next = match fetch.step(input, shared, cx) {
            None => return,
            Some(BaseFetchEnd::Fetched(shelf)) => {
                self.on_restore_base_fetched(*shelf, shared, cx);
                FetchState::Idle
            }
            Some(BaseFetchEnd::Failed(attempt)) => FetchState::Failed(attempt),
            Some(BaseFetchEnd::NeedsList) => FetchState::Idle,
        };
        self.restore.fetch_state.enter(next);
    }

    pub fn end_restore_pause_if_over(&mut self, shared: &Shared, cx: &Context) {
        if let FetchState::Failed(attempt) = &self.restore.fetch_state
            && shared.unwritten_bases.is_pause_over(attempt, cx.now)
        {
            self.restore.fetch_state.enter(FetchState::Idle);
        }
    }

    /// Removes the unfinished base, because the current file needs its space. Returns whether there was one.
    pub fn give_up_restore_fetch(&mut self, shared: &mut Shared, cx: &mut Context) -> bool {
        let Some(fetch) = self.restore_fetch() else { return false };
        fetch.cancel(cx);
        self.restore.fetch_state.enter(FetchState::Failed(shared.fail_attempt_for_space(cx)));
        true
    }

    /// Continues the pack with the fetched base, unless another one was agreed meanwhile.
    fn on_restore_base_fetched(&mut self, shelf: Shelf, shared: &mut Shared, cx: &mut Context) {
        let Some(pack) = cx.control.pack().filter(|pack| pack.base_hash == Some(shelf.base_hash()))
        else {
            shared.stats.record_rebase_abandoned();
            return local_file::remove_files(vec![shelf.name().to_owned()], cx);
        };
        shared.stats.note_rebased(pack.generation, false, cx);
        self.own_base = pack.agreed_base();
        self.begin_following(NextGenerationFile::new(shelf, None, cx.now), cx);
    }

    /// Reports a fetched base through Raft, since a node counts as ready only with a base that it has reported.
    pub(super) fn propose_fetched_base(&self, pack: &Pack, cx: &mut Context) {
        let is_unreported =
            self.restore.has_begun_to_fetch() && !pack.built_bases.contains_key(&cx.setup.id);
        if is_unreported && let Some(own_base) = self.own_base {
            propose_own_base_hash(pack, own_base, cx);
        }
    }
}
