//! The master's part of a pack: it marks what the root reaches, and proposes the seal.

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
use crate::pack::{Job, JobError, JobOutcome, MarkJob, MarkResult};
use crate::replication::wire;
use crate::shelf;
use crate::types::{Generation, Seq};

/// The stages of the mark. Read `poll_mark`, `seal_or_extend_mark` and `propose_seal`, in this order.
#[derive(Default, Serialize, Deserialize)]
pub(super) enum MarkState {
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

impl Stage for MarkState {
    fn may_become(&self, next: &MarkState) -> bool {
        use MarkState::{Done, Failed, No, Running};
        matches!(
            (self, next),
            (No, Running { .. } | Done { .. }) | (Running { .. }, _) | (Failed { .. }, No)
        )
    }
}

/// After this many extensions of the mark the pack is cancelled: clients relink objects faster than it can follow.
const MARK_EXTENSIONS_MAX: u32 = 50;

/// If more transactions or bytes than this were appended after the mark, the mark is extended again before they are
/// checked.
const UNMARKED_TRANSACTIONS_MAX: u64 = 2000;
const UNMARKED_BYTES_MAX: u64 = 4 << 20;

/// The greatest number of bytes that the offset map uses for each object.
const OFFSET_MAP_SLOT_BYTES: u64 = 8;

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
            MarkState::No if local_file::is_damage_unassessed(cx) => {}
            MarkState::No
                if local_file::first_suspect_offset(cx).is_some()
                    && local_file::damage_map_at(settled_seq(cx), cx).is_none() => {}
            MarkState::No => {
                let mark = MarkJob::new(cx.file.shelf().name().to_string(), settled_seq(cx));
                let mark = mark.skipping_damage(local_file::damage_map_at(settled_seq(cx), cx));
                let job = jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx);
                slog::info!(cx.log, "pack: marking"; "generation" => pack.generation.0, "at" => settled_seq(cx).0);
                self.start_phase(cx.now);
                self.mark_state.enter(MarkState::Running { job, extension_count: 0 });
                cx.request_heartbeat();
            }
            MarkState::Failed { retry_timer: proposed } if is_proposal_due(*proposed, cx) => {
                self.mark_state.enter(MarkState::No);
            }
            MarkState::Done { proposed, .. } if is_proposal_due(*proposed, cx) => {
                self.propose_seal(cx)
            }
            _ => {}
        }
    }

    pub fn on_mark_job_done(&mut self, done: JobDone, cx: &mut Context) {
        let MarkState::Running { extension_count, .. } = self.mark_state else { return };
        cx.request_heartbeat();
        if let Some(source) = restore::current_restore_source(cx) {
            let marked =
                if let Ok(JobOutcome::Marked(marked)) = done.result { Some(marked) } else { None };
            self.on_restore_marked(&source, marked.as_ref().map(|marked| &marked.kept), cx);
            return cx.drop_on_other_thread(marked);
        }
        match done.result {
            Ok(JobOutcome::Marked(marked)) => self.seal_or_extend_mark(marked, extension_count, cx),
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

    fn seal_or_extend_mark(&mut self, mut marked: MarkResult, extensions: u32, cx: &mut Context) {
        if is_mark_near_tip(&marked, cx)
            && (tail_avoids_dead_objects(&marked, cx) || mutant!(MarkNotRechecked))
        {
            slog::info!(cx.log, "pack: marked"; "p" => marked.p.0, "f" => marked.f.0, "kept" => marked.kept.len(),
                "dead" => marked.dead.len(), "took_ms" => cx.now.since_ms(self.phase_started_at));
            cx.file.set_dead_oids(Some(std::mem::take(&mut marked.dead)));
            let proposed = RetryTimer::since(cx.now);
            let kept_bytes = marked.kept_bytes + OFFSET_MAP_SLOT_BYTES * marked.kept.len();
            self.mark_state.enter(MarkState::Done {
                pack_seq: marked.p,
                cut_seq: marked.f,
                kept_bytes,
                proposed,
            });
            cx.drop_on_other_thread(marked);
            self.propose_seal(cx);
        } else if extensions >= MARK_EXTENSIONS_MAX {
            self.mark_state.enter(MarkState::No);
            cx.drop_on_other_thread(marked);
            self.propose_pack_cancel("clients change objects faster than the mark can follow", cx);
        } else {
            let mark = MarkJob::extend(cx.file.shelf().name().to_string(), marked, settled_seq(cx));
            let job = jobs::start_job(GenerationJob::Mark, Job::Mark(mark), cx);
            self.mark_state.enter(MarkState::Running { job, extension_count: extensions + 1 });
        }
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

/// Whether so little was appended after F that it can be read in one step.
fn is_mark_near_tip(marked: &MarkResult, cx: &Context) -> bool {
    let tip = cx.file.tip();
    let f = marked.f;
    let bytes = cx.file.shelf().end_of(f).map_or(u64::MAX, |end| tip.offset - end);
    // A single transaction may have any length. Otherwise a mark could never catch up with a series of long ones.
    let is_little = tip.seq.0 - f.0 <= UNMARKED_TRANSACTIONS_MAX && bytes <= UNMARKED_BYTES_MAX;
    is_little || tip.seq <= f.next()
}

/// Whether nothing that was appended after F, committed or not, stores a dead object or refers to one.
fn tail_avoids_dead_objects(marked: &MarkResult, cx: &Context) -> bool {
    let Ok(Some(mut at)) = cx.file.shelf().tip_at(marked.f) else { return false };
    let end = cx.file.tip().offset;
    while at.offset < end {
        let Ok(data) = cx.file.shelf().read_range(at.offset, 1 << 20) else { return false };
        for tx in shelf::split_transactions(&data) {
            let Some(tx) = tx.ok().filter(|tx| avoids_dead_objects(tx, &marked.dead)) else {
                return false;
            };
            at.offset += tx.len() as u64;
        }
    }
    true
}

fn avoids_dead_objects(tx: &[u8], dead: &RoaringTreemap) -> bool {
    let Ok(parsed) = shelf::parse(tx) else { return false };
    parsed.records.iter().all(|record| {
        !dead.contains(record.oid.0)
            && shelf::refs(record.record(tx))
                .is_ok_and(|mut refs| refs.all(|oid| !dead.contains(oid.0)))
    })
}
