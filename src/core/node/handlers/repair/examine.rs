//! Finds out whether damage that no node can repair holds only garbage.
//!
//! A job marks what the root reaches, as a pack does, and skips the damaged blocks (`pack::skip_damage`). If the job
//! needs none of their bytes, a pack will not either. Otherwise the job is repeated after increasing pauses, since
//! clients may replace or unlink the damaged object. The repair is still tried meanwhile.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::BlockRepair;
use crate::delays::{EXAMINE_AGAIN_MS, EXAMINE_AGAIN_MS_MAX, REPAIR_AGAIN_MS, RetryTimer};
use crate::node::state::{
    Context, DamageAssessment, DamageRelevance, Event, JobDone, JobPurpose, jobs, local_file,
};
use crate::pack::{Job, JobError, JobOutcome, MarkJob};
use crate::types::Seq;

/// The progress of the check whether damaged blocks hold only garbage. Its result is in `Damage`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DamageExaminationProgress {
    /// The number of the running mark job, and the transaction as of which it marks.
    running: Option<(u64, Seq)>,
    /// When the last attempt was made, and how many in a row have failed.
    tried: RetryTimer,
    failures: u32,
    /// An object was lost as of this transaction. The result cannot change before there is a newer transaction.
    lost_at: Option<Seq>,
}

impl BlockRepair {
    pub(super) fn poll_examination(&mut self, cx: &mut Context) {
        if local_file::examination(cx).is_none()
            && let Some(outdated) = cx.damage.replace_examination(None)
        {
            if let Some((job, _)) = std::mem::take(&mut self.examining).running {
                jobs::cancel_job(job, cx);
            }
            cx.free(outdated);
            cx.heartbeat_soon();
        }
        let examining = &mut self.examining;
        let settled = cx.file.committed().min(cx.file.durable().seq);
        if !cx.damage.has_examination() {
            let is_due = local_file::is_beyond_repair(cx)
                && local_file::is_current_file(cx)
                && !cx.file.cutting();
            if !is_due || !examining.tried.take(REPAIR_AGAIN_MS, cx.now) {
                return;
            }
            let blocks = cx.damage.of(cx.file.generation());
            let Some(damage_map) = cx.file.shelf().damage_map(blocks, settled) else { return };
            let damage_map = Arc::new(damage_map);
            let finding = DamageRelevance::Pending;
            cx.damage.replace_examination(Some(DamageAssessment { damage_map, finding }));
            examining.begin(settled, cx);
            cx.heartbeat_soon();
        } else if examining.is_due_again(settled, cx) {
            examining.begin(settled, cx);
        }
    }

    pub fn on_examined(&mut self, done: JobDone, cx: &mut Context) {
        let examining = &mut self.examining;
        let Some((_, seq)) = examining.running.take_if(|(job, _)| *job == done.job) else { return };
        examining.tried = RetryTimer::since(cx.now);
        match done.result {
            Ok(outcome) => {
                if let JobOutcome::Marked(marked) = outcome {
                    cx.free(marked);
                }
                examining.failures = 0;
                local_file::note_finding(DamageRelevance::Garbage, cx);
            }
            Err(error) => {
                examining.failures += 1;
                examining.lost_at = matches!(error, JobError::Lost { .. }).then_some(seq);
                // If the job has failed on further damage, there is no result yet: that damage may still be repaired.
                if !done.damaged {
                    local_file::note_finding(DamageRelevance::Needed(error.to_string()), cx);
                }
            }
        }
        cx.emit(Event::Repaired);
    }
}

impl DamageExaminationProgress {
    fn is_due_again(&self, settled: Seq, cx: &Context) -> bool {
        let pause_ms = (EXAMINE_AGAIN_MS << self.failures.min(16)).min(EXAMINE_AGAIN_MS_MAX);
        self.running.is_none()
            && !local_file::holds_only_garbage(cx)
            && self.lost_at != Some(settled)
            && self.tried.is_due(pause_ms, cx.now)
    }

    fn begin(&mut self, settled: Seq, cx: &mut Context) {
        let Some(damage_map) = local_file::damage_map_at(settled, cx) else { return };
        let mark = MarkJob::new(cx.file.shelf().name().to_owned(), settled)
            .skipping_damage(Some(damage_map));
        self.running = Some((jobs::start_job(JobPurpose::Examine, Job::Mark(mark), cx), settled));
    }
}
