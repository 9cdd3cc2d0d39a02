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

/// The progress of the check whether damaged blocks hold only garbage. Its result is in `DamagedBlockTable`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct DamageExaminationProgress {
    /// The number of the running mark job, and the transaction as of which it marks.
    running: Option<(u64, Seq)>,
    /// When the last attempt was made, and how many in a row have failed.
    retry_timer: RetryTimer,
    failures: u32,
    /// An object was lost as of this transaction. The result cannot change before there is a newer transaction.
    object_lost_at_seq: Option<Seq>,
}

impl BlockRepair {
    pub(super) fn poll_examination(&mut self, cx: &mut Context) {
        if local_file::examination(cx).is_none()
            && let Some(outdated) = cx.damage.replace_assessment(None)
        {
            if let Some((job, _)) = std::mem::take(&mut self.garbage_check).running {
                jobs::cancel_job(job, cx);
            }
            cx.drop_on_other_thread(outdated);
            cx.request_heartbeat();
        }
        let examining = &mut self.garbage_check;
        let settled = cx.file.committed().min(cx.file.durable().seq);
        if !cx.damage.has_assessment() {
            let is_due = local_file::is_all_damage_unrepairable(cx)
                && local_file::has_elected_file(cx)
                && !cx.file.is_cutting();
            if !is_due || !examining.retry_timer.take_if_due(REPAIR_AGAIN_MS, cx.now) {
                return;
            }
            let blocks = cx.damage.suspect_offset_set(cx.file.generation());
            let Some(damage_map) = cx.file.shelf().damage_map(blocks, settled) else { return };
            let damage_map = Arc::new(damage_map);
            let relevance = DamageRelevance::Pending;
            cx.damage.replace_assessment(Some(DamageAssessment { damage_map, relevance }));
            examining.start_mark_job(settled, cx);
            cx.request_heartbeat();
        } else if examining.is_retry_due(settled, cx) {
            examining.start_mark_job(settled, cx);
        }
    }

    /// The job that finds out whether the damage is garbage. Until then there is no backup.
    pub fn examination_job(&self) -> Option<u64> {
        self.garbage_check.running.map(|(job, _)| job)
    }

    pub fn on_examination_done(&mut self, done: JobDone, cx: &mut Context) {
        let examining = &mut self.garbage_check;
        let Some((_, seq)) = examining.running.take_if(|(job, _)| *job == done.job_id) else {
            return;
        };
        examining.retry_timer = RetryTimer::since(cx.now);
        match done.result {
            Ok(outcome) => {
                if let JobOutcome::Marked(marked) = outcome {
                    cx.drop_on_other_thread(marked);
                }
                examining.failures = 0;
                local_file::record_damage_relevance(DamageRelevance::Garbage, cx);
            }
            Err(error) => {
                examining.failures += 1;
                examining.object_lost_at_seq =
                    matches!(error, JobError::Lost { .. }).then_some(seq);
                // If the job has failed on further damage, there is no result yet: that damage may still be repaired.
                if !done.has_hit_damaged_block {
                    let relevance = DamageRelevance::Needed(error.to_string());
                    local_file::record_damage_relevance(relevance, cx);
                }
            }
        }
        cx.emit(Event::Repaired);
    }
}

impl DamageExaminationProgress {
    fn is_retry_due(&self, settled: Seq, cx: &Context) -> bool {
        let pause_ms = (EXAMINE_AGAIN_MS << self.failures.min(16)).min(EXAMINE_AGAIN_MS_MAX);
        self.running.is_none()
            && !local_file::is_damage_only_garbage(cx)
            && self.object_lost_at_seq != Some(settled)
            && self.retry_timer.is_due(pause_ms, cx.now)
    }

    fn start_mark_job(&mut self, settled: Seq, cx: &mut Context) {
        let Some(damage_map) = local_file::damage_map_at(settled, cx) else { return };
        let mark = MarkJob::new(cx.file.shelf().name().to_owned(), settled)
            .skipping_damage(Some(damage_map));
        self.running = Some((jobs::start_job(JobPurpose::Examine, Job::Mark(mark), cx), settled));
    }
}
