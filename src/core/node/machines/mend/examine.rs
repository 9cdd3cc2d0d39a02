//! Finds out whether damage that no node can repair holds only garbage.
//!
//! A job marks what the root reaches, as a pack does, and goes around the damaged blocks (`pack::detour`). If it needs
//! none of their bytes, a pack will not either. Otherwise it is repeated after increasing pauses, since clients may
//! replace or unlink the object. The repair is still tried meanwhile.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Mending, after_repair};
use crate::delays::{EXAMINE_AGAIN_MS, EXAMINE_AGAIN_MS_MAX, REPAIR_AGAIN_MS, Retry};
use crate::node::ground::context::Context;
use crate::node::ground::jobs::{JobDone, JobPurpose};
use crate::node::ground::local_file::garbage::{Examination, Finding};
use crate::pack::{Job, JobError, JobOutcome, Mark};
use crate::types::Seq;

/// The progress of the examination. Its result is in `Damage`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Examining {
    /// The job, and the transaction as of which it marks.
    running: Option<(u64, Seq)>,
    /// When the last attempt was made, and how many in a row have failed.
    tried: Retry,
    failures: u32,
    /// An object was lost as of this transaction. Nothing else can be found before there is another one.
    lost_at: Option<Seq>,
}

impl Mending {
    pub(super) fn poll_examination(&mut self, cx: &mut Context) {
        if cx.examination().is_none()
            && let Some(outdated) = cx.damage.examination.take()
        {
            if let Some((job, _)) = std::mem::take(&mut self.examining).running {
                cx.cancel_job(job);
            }
            cx.free(outdated);
            cx.beat_soon();
        }
        let examining = &mut self.examining;
        let settled = cx.file.committed.min(cx.file.durable.seq);
        if cx.damage.examination.is_none() {
            let is_due = cx.is_beyond_repair() && cx.is_current_file() && !cx.file.cutting;
            if !is_due || !examining.tried.take(REPAIR_AGAIN_MS, cx.now) {
                return;
            }
            let blocks = cx.damage.of(cx.file.shelf.generation());
            let Some(detour) = cx.file.shelf.detour(blocks, settled) else { return };
            let (detour, finding) = (Arc::new(detour), Finding::Pending);
            cx.damage.examination = Some(Examination { detour, finding });
            examining.begin(settled, cx);
            cx.beat_soon();
        } else if examining.is_due_again(settled, cx) {
            examining.begin(settled, cx);
        }
    }

    /// The job that examines the damage has ended.
    pub fn on_examined(&mut self, done: JobDone, cx: &mut Context) {
        let examining = &mut self.examining;
        let Some((_, seq)) = examining.running.take_if(|(job, _)| *job == done.job) else { return };
        examining.tried = Retry::since(cx.now);
        match done.result {
            Ok(outcome) => {
                if let JobOutcome::Marked(marked) = outcome {
                    cx.free(marked);
                }
                examining.failures = 0;
                cx.note_finding(Finding::Garbage);
            }
            Err(error) => {
                examining.failures += 1;
                examining.lost_at = matches!(error, JobError::Lost { .. }).then_some(seq);
                // Further damage may still be repaired.
                if !done.damaged {
                    cx.note_finding(Finding::Needed(error.to_string()));
                }
            }
        }
        after_repair(cx);
    }
}

impl Examining {
    fn is_due_again(&self, settled: Seq, cx: &Context) -> bool {
        let pause_ms = (EXAMINE_AGAIN_MS << self.failures.min(16)).min(EXAMINE_AGAIN_MS_MAX);
        self.running.is_none()
            && !cx.holds_only_garbage()
            && self.lost_at != Some(settled)
            && self.tried.is_due(pause_ms, cx.now)
    }

    fn begin(&mut self, settled: Seq, cx: &mut Context) {
        let Some(detour) = cx.detour_at(settled) else { return };
        let mark = Mark::new(cx.file.shelf.name().to_owned(), settled).around(Some(detour));
        self.running = Some((cx.start_job(JobPurpose::Examine, Job::Mark(mark)), settled));
    }
}
