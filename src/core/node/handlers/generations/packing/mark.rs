//! The master's part of a pack: it marks what the root reaches, and proposes the seal.
//!
//! From P on, the master notes the oids that each transaction stores or refers to. So it checks a mark against all
//! later transactions without reading them, and begins to refuse the dead objects in the same step.

use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::{PackCancel, PackSeal, RestoreSeal};
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::{PackRun, is_proposal_due, restore};
use crate::control::{AUTOMATIC, Pack, PackMarkResult};
use crate::delays::{PROPOSE_AGAIN_MS, RetryTimer};
use crate::node::handlers::generations::stage::Stage;
use crate::node::state::local_file::settled_seq;
use crate::node::state::{
    Context, GenerationJob, JobDone, MastershipInfo, consensus, jobs, local_file,
};
use crate::pack::{Chase, Job, JobError, JobOutcome, MarkJob, MarkResult};
use crate::replication::wire;
use crate::shelf::{MAP_SLOTS_MAX, OffsetMapLayout};
use crate::types::{Generation, Oid, Seq};

/// The stages of the mark. Read `poll_mark`, `seal_or_extend_mark` and `propose_seal`, in this order.
#[derive(Default, Serialize, Deserialize)]
pub(super) enum MarkState {
    #[default]
    No,
    /// The master notes what is stored or referred to after `pack_seq`, and waits until that is committed.
    Watching { pack_seq: Seq },
    /// `file_bytes`, `garbage_bytes`: the length of the file, and the garbage in its index, when the job began.
    Running { job: u64, file_bytes: u64, garbage_bytes: u64, extension: Option<Extension> },
    /// The mark is to be extended once the transaction `awaited` is committed. Before that, an extension could not get
    /// past the commits that have called for it.
    Extendable { marked: Box<MarkResult>, awaited: Seq, last: Option<Extension> },
    /// The pack is to be cancelled. If it still exists after a while, the mark is tried again.
    Failed { retry_timer: RetryTimer },
    /// From now on commits that refer to dead objects are refused.
    Done {
        pack_seq: Seq,
        cut_seq: Seq,
        /// Length of the new base in bytes, approximately.
        kept_bytes: u64,
        proposed: RetryTimer,
    },
}

impl Stage for MarkState {
    fn may_become(&self, next: &MarkState) -> bool {
        use MarkState::{Done, Extendable, Failed, No, Running, Watching};
        matches!(
            (self, next),
            (No, Watching { .. } | Running { .. } | Done { .. })
                | (Watching { .. }, No | Running { .. })
                | (Running { .. }, No | Extendable { .. } | Failed { .. } | Done { .. })
                | (Extendable { .. }, No)
                | (Failed { .. }, No)
        )
    }
}

/// A round of the mark after the first, which reads the file between these two offsets.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Extension {
    count: u32,
    /// What the earlier rounds have read.
    pub(super) earlier_bytes: u64,
    from_offset: u64,
    to_offset: u64,
    chase: Chase,
}

impl Extension {
    pub(super) fn tail_bytes(&self) -> u64 {
        self.to_offset - self.from_offset
    }
}

/// After this many extensions of the mark the pack is cancelled: clients relink objects faster than it can follow.
const MARK_EXTENSIONS_MAX: u32 = 50;

/// A mark that needs no extension still gets one if that keeps this much garbage out of the new file, and at least a
/// quarter of the new base.
const EXTENSION_GAIN_BYTES_MIN: u64 = 4 << 20;

/// The greatest number of bytes that the offset map uses for each object.
const OFFSET_MAP_SLOT_BYTES: u64 = 8;

/// An upper estimate. Unused oids below the greatest one have slots too, and may be far more than the objects.
fn offset_map_bytes(marked: &MarkResult) -> u64 {
    let layout = OffsetMapLayout::new(marked.kept_bytes, marked.kept.max().map(Oid));
    // The build refuses a larger map, and says why.
    let layout = layout.filter(|layout| layout.slots <= MAP_SLOTS_MAX);
    let exact_bytes = layout.map_or(0, |layout| layout.end() - marked.kept_bytes);
    exact_bytes.max(OFFSET_MAP_SLOT_BYTES * marked.kept.len())
}

impl PackRun {
    pub(super) fn poll_mark(
        &mut self,
        pack: &Pack,
        master: Option<MastershipInfo>,
        cx: &mut Context,
    ) {
        if !master.is_some_and(|master| master.is_open && master.epoch == pack.started_epoch) {
            return;
        }
        match &self.mark_state {
            // Other nodes may have synced these transactions before this one.
            MarkState::No if settled_seq(cx) < self.must_include_seq => {}
            MarkState::No if cx.control.restoring().is_some() => {
                let source = restore::current_restore_source(cx).unwrap_or_default();
                self.begin_restore_mark(&source, cx);
            }
            MarkState::No if can_mark_at(cx.file.tip().seq, cx) => {
                let pack_seq =
                    if !mutant!(MarkedBeforeWatch) { cx.file.tip().seq } else { settled_seq(cx) };
                cx.file.watch_touched_oids();
                self.mark_state.enter(MarkState::Watching { pack_seq });
                self.start_mark_if_settled(pack, pack_seq, cx);
            }
            MarkState::Watching { pack_seq } => self.start_mark_if_settled(pack, *pack_seq, cx),
            MarkState::Running { extension: Some(_), .. } => self.note_gap_of_extension(cx),
            MarkState::Extendable { .. } => self.extend_mark_if_settled(cx),
            MarkState::Failed { retry_timer: proposed } if is_proposal_due(*proposed, cx) => {
                self.mark_state.enter(MarkState::No);
            }
            MarkState::Done { proposed, .. } if is_proposal_due(*proposed, cx) => {
                self.propose_seal(cx)
            }
            _ => {}
        }
    }

    fn start_mark_if_settled(&mut self, pack: &Pack, pack_seq: Seq, cx: &mut Context) {
        if !can_mark_at(pack_seq, cx) {
            self.mark_state.enter(MarkState::No);
        } else if settled_seq(cx) >= pack_seq {
            let mark = MarkJob::new(cx.file.shelf().name().to_string(), pack_seq);
            self.start_mark_job(
                mark.skipping_damage(local_file::damage_map_at(pack_seq, cx)),
                None,
                cx,
            );
            slog::info!(cx.log, "pack: marking"; "generation" => pack.generation.0, "at" => pack_seq.0);
            self.start_phase(cx);
            cx.request_heartbeat();
        }
    }

    fn start_mark_job(&mut self, mark: MarkJob, extension: Option<Extension>, cx: &mut Context) {
        let job = jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx);
        let (file_bytes, garbage_bytes) = (cx.file.tip().offset, cx.file.shelf().garbage_bytes());
        self.job_progress = Default::default();
        self.mark_state.enter(MarkState::Running { job, file_bytes, garbage_bytes, extension });
    }

    fn note_gap_of_extension(&mut self, cx: &Context) {
        if let MarkState::Running { extension: Some(extension), .. } = &mut self.mark_state {
            let read_offset = (extension.from_offset + self.job_progress.processed_bytes)
                .min(extension.to_offset);
            let file_bytes = cx.file.tip().offset;
            extension.chase.note_gap(file_bytes.saturating_sub(read_offset), file_bytes, cx.now);
        }
    }

    /// The job of an extension that has failed to catch up with the clients.
    pub fn losing_mark_job(&self) -> Option<u64> {
        let MarkState::Running { job, extension, .. } = self.mark_state else { return None };
        extension?.chase.is_losing().then_some(job)
    }

    pub fn on_mark_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let MarkState::Running { garbage_bytes, extension, .. } = self.mark_state else { return };
        cx.request_heartbeat();
        if let Some(source) = restore::current_restore_source(cx) {
            let marked =
                if let Ok(JobOutcome::Marked(marked)) = done.result { Some(marked) } else { None };
            self.on_restore_marked(&source, marked.as_ref().map(|marked| &marked.kept), cx);
            return cx.drop_on_other_thread(marked);
        }
        match done.result {
            Ok(JobOutcome::Marked(marked)) => {
                self.seal_or_extend_mark(marked, garbage_bytes, extension, cx)
            }
            Err(error) if !done.has_hit_damaged_block => {
                self.mark_state.enter(MarkState::Failed { retry_timer: RetryTimer::since(cx.now) });
                let advice = match error {
                    JobError::Lost { .. } | JobError::TooDamaged { .. } => {
                        "; if no node and no backup can repair that, see `packmaster ctl salvage`"
                    }
                    _ => "",
                };
                self.propose_pack_cancel(&format!("{error}{advice}"), cx);
            }
            // The mark starts again when the file is repaired.
            _ => {
                self.mark_state.enter(MarkState::No);
            }
        }
    }

    /// `garbage_bytes` and `last` are those of the round that has ended.
    fn seal_or_extend_mark(
        &mut self,
        mut marked: MarkResult,
        garbage_bytes: u64,
        last: Option<Extension>,
        cx: &mut Context,
    ) {
        let avoids_dead =
            cx.file.touched_oids().is_some_and(|touched| touched.is_disjoint(&marked.dead));
        let has_rounds_left = last.is_none_or(|last| last.count < MARK_EXTENSIONS_MAX);
        let is_extended_anyway =
            has_rounds_left && does_extension_pay(&marked, garbage_bytes, last, cx);
        if (avoids_dead || mutant!(MarkNotRechecked)) && !is_extended_anyway {
            slog::info!(cx.log, "pack: marked"; "p" => marked.p.0, "f" => marked.f.0, "kept" => marked.kept.len(),
                "dead" => marked.dead.len(), "took_ms" => cx.now.since_ms(self.phase_started_at));
            cx.file.set_dead_oids(Some(std::mem::take(&mut marked.dead)));
            let proposed = RetryTimer::since(cx.now);
            let kept_bytes = marked.kept_bytes + offset_map_bytes(&marked);
            self.mark_state.enter(MarkState::Done {
                pack_seq: marked.p,
                cut_seq: marked.f,
                kept_bytes,
                proposed,
            });
            cx.drop_on_other_thread(marked);
            self.propose_seal(cx);
        } else if has_rounds_left {
            let awaited = if !mutant!(MarkRepeatsInVain) { cx.file.tip().seq } else { marked.f };
            self.mark_state.enter(MarkState::Extendable {
                marked: Box::new(marked),
                awaited,
                last,
            });
            self.extend_mark_if_settled(cx);
        } else {
            self.mark_state.enter(MarkState::No);
            cx.drop_on_other_thread(marked);
            self.propose_pack_cancel(
                "clients link garbage again faster than the mark can follow",
                cx,
            );
        }
    }

    fn extend_mark_if_settled(&mut self, cx: &mut Context) {
        if !self.does_mark_await_commit(cx)
            && let MarkState::Extendable { marked, last, .. } = self.mark_state.enter(MarkState::No)
        {
            self.extend_mark(*marked, last, cx);
        }
    }

    /// Whether the mark can continue only when transactions that the master has written are committed and durable.
    pub(super) fn does_mark_await_commit(&self, cx: &Context) -> bool {
        match self.mark_state {
            MarkState::Watching { pack_seq: awaited } | MarkState::Extendable { awaited, .. } => {
                settled_seq(cx) < awaited
            }
            _ => false,
        }
    }

    fn extend_mark(&mut self, marked: MarkResult, last: Option<Extension>, cx: &mut Context) {
        let cut_seq = settled_seq(cx);
        let end_of = |seq| cx.file.shelf().end_of(seq).unwrap_or(0);
        let (from_offset, to_offset) = (end_of(marked.f), end_of(cut_seq));
        let mut chase = last.map_or(Chase::new(cx.now), |last| last.chase);
        if last.is_some() {
            chase.end_pass(cx.settings.rate, cx.now);
        }
        let gap =
            chase.begin_pass(cx.file.shelf().file(), from_offset, cx.file.tip().offset, cx.now);
        let mark =
            MarkJob::extend(cx.file.shelf().name().to_string(), marked, cut_seq).chasing(gap);
        let count = last.map_or(1, |last| last.count + 1);
        let earlier_bytes =
            last.map_or(0, |last| last.earlier_bytes) + self.job_progress.processed_bytes;
        let extension = Extension { count, earlier_bytes, from_offset, to_offset, chase };
        self.start_mark_job(mark, Some(extension), cx);
    }

    /// Whether the agreed seal was not made by this master. From the F of its own mark on, a master refuses commits
    /// that refer to dead objects. Another seal would drop objects that newer commits may refer to. So nothing may be
    /// built from it, however it came to be agreed.
    pub(super) fn is_seal_from_other_master(
        &self,
        pack: &Pack,
        seal: &PackMarkResult,
        master: Option<MastershipInfo>,
    ) -> bool {
        let is_master_of_pack = master.is_some_and(|master| master.epoch == pack.started_epoch);
        if !is_master_of_pack || mutant!(LateSealBuilt) {
            return false;
        }
        !matches!(&self.mark_state, MarkState::Done { pack_seq, cut_seq, .. }
            if *pack_seq == seal.mark_start_seq && *cut_seq == seal.cut_seq)
    }

    pub(super) fn cancel_pack_for_foreign_seal(&mut self, seal: &PackMarkResult, cx: &mut Context) {
        if !self.foreign_seal_cancel_timer.take_if_due(PROPOSE_AGAIN_MS, cx.now) {
            return;
        }
        cx.request_heartbeat();
        let why = format!(
            "the agreed seal (seq {} to {}) was not made by this master: objects that it would drop may be in use",
            seal.mark_start_seq, seal.cut_seq
        );
        self.propose_pack_cancel(&why, cx);
    }

    pub(super) fn propose_seal(&mut self, cx: &mut Context) {
        let Some((id, generation)) = self.pack_and_generation else { return };
        let MarkState::Done { pack_seq, cut_seq, kept_bytes, ref mut proposed } = self.mark_state
        else {
            return;
        };
        *proposed = RetryTimer::since(cx.now);
        let dead_count = cx.file.dead_oids().map_or(0, RoaringTreemap::len);
        let Ok(Some(cut)) = cx.file.shelf().tip_at(cut_seq) else { return };
        let seal = PackSeal {
            pack: id.0,
            generation: generation.0,
            pack_seq: pack_seq.0,
            cut_seq: cut_seq.0,
            cut_chain: wire::put_chain(cut.chain),
            dead_count,
            file_bytes: cut.offset,
            kept_bytes,
            replaced_bytes: cx.file.shelf().garbage_bytes(),
            tail_bytes: match cx.file.generation() {
                // It is not known how much of an imported base is garbage, so all of it counts as tail.
                Generation(1) => cut.offset,
                _ => cut.offset.saturating_sub(cx.file.shelf().base_end()),
            },
        };
        if cx.control.restoring().is_some() {
            // The sizes of a restore say nothing about garbage.
            let seal = Some(PackSeal { file_bytes: 0, tail_bytes: 0, ..seal });
            let sealed = RestoreSeal { seal, reuses_oids: self.restore.reuses_oids() };
            return consensus::propose(CommandKind::RestoreSeal(sealed), cx);
        }
        consensus::propose(CommandKind::PackSeal(seal), cx);
    }

    fn propose_pack_cancel(&mut self, why: &str, cx: &mut Context) {
        slog::warn!(cx.log, "pack: cancelled"; "why" => why);
        let Some((id, generation)) = self.pack_and_generation else { return };
        let why = why.to_string();
        let asked_by = AUTOMATIC.into();
        let cancel = PackCancel { pack: id.0, generation: generation.0, why, asked_by };
        consensus::propose(CommandKind::PackCancel(cancel), cx);
    }
}

/// Whether a mark at this transaction can get past all damage that is known.
fn can_mark_at(pack_seq: Seq, cx: &Context) -> bool {
    local_file::first_suspect_offset(cx).is_none()
        || (!local_file::is_damage_unassessed(cx)
            && local_file::damage_map_at(pack_seq, cx).is_some())
}

/// Whether clients have replaced so much during the last round that the new file should not get all of it. The rounds
/// must shrink quickly, since an extension costs every node a second walk.
fn does_extension_pay(
    marked: &MarkResult,
    garbage_bytes_before: u64,
    last: Option<Extension>,
    cx: &Context,
) -> bool {
    let shelf = cx.file.shelf();
    let tail_bytes = shelf.tip().offset - shelf.end_of(marked.f).unwrap_or(0);
    let replaced_bytes = shelf.garbage_bytes().saturating_sub(garbage_bytes_before);
    replaced_bytes >= EXTENSION_GAIN_BYTES_MIN.max(marked.kept_bytes / 4)
        && last.is_none_or(|last| tail_bytes <= last.tail_bytes() / 2)
}
