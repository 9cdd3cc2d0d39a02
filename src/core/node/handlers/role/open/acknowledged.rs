//! The answers to commits. When a stored commit is acknowledged and shown depends on the setting `durability`
//! (`local_file::acknowledged`).

use std::collections::BTreeMap;

use packmaster_proto::control::NodeReport;
use serde::{Deserialize, Serialize};

use super::asker::{RequestKey, send_answer};
use crate::durus::MasterAnswer;
use crate::milestones::{self, Milestone};
use crate::node::state::Context;
use crate::replication::quorum::{Durability, QuorumAckTracker};
use crate::types::Seq;

/// If commits wait longer than this for a voter, the status names that voter.
const REPORT_WAIT_AFTER_MS: u64 = 500;
/// Greatest number of refused commits that are remembered. Beyond it, old ones are forgotten.
const REMEMBERED_REFUSALS_MAX: usize = 10_000;

#[derive(Default, Serialize, Deserialize)]
pub struct CommitAnswers {
    /// Appended commits whose clients wait.
    unacknowledged: BTreeMap<Seq, RequestKey>,
    /// Commits that were refused or in conflict, with the answers. A repeated commit gets the same answer. It must not
    /// be checked again: if it was in conflict with a pack, that pack may have been cancelled since.
    refused: BTreeMap<RequestKey, MasterAnswer>,
}

impl CommitAnswers {
    /// The request gets its answer when `seq` is acknowledged.
    pub fn await_transaction(&mut self, seq: Seq, asker: RequestKey) {
        self.unacknowledged.insert(seq, asker);
    }

    /// Like `await_transaction`, for the commit that is about to be appended.
    pub fn await_next_transaction(&mut self, asker: RequestKey, cx: &mut Context) {
        if self.unacknowledged.is_empty() {
            cx.acknowledged_position.restart_wait_clock(cx.now);
        }
        self.await_transaction(cx.file.tip().seq.next(), asker);
    }

    /// The appended commits whose clients wait, oldest first.
    pub fn unacknowledged(&self) -> impl Iterator<Item = (Seq, RequestKey)> {
        self.unacknowledged.iter().map(|(seq, asker)| (*seq, *asker))
    }

    pub fn answer_acknowledged_commits(&mut self, cx: &mut Context) {
        let done = |(seq, asker): &(&Seq, &RequestKey)| **seq <= ack_limit_for_requester(asker, cx);
        let done = self.unacknowledged.range(..=seq_visible_on_master(cx)).filter(done);
        let done: Vec<(Seq, RequestKey)> = done.map(|(seq, asker)| (*seq, *asker)).collect();
        for (seq, asker) in done {
            milestones::record_milestone(Milestone::Acknowledged(seq));
            self.unacknowledged.remove(&seq);
            send_answer(asker, MasterAnswer::Committed(seq), cx);
        }
    }

    /// Sends the answer to a commit. A refusal is remembered for repeated requests.
    pub fn answer_commit(&mut self, asker: RequestKey, answer: MasterAnswer, cx: &mut Context) {
        use MasterAnswer::{Conflict, NoSpace, Refused};
        if matches!(answer, Conflict { .. } | NoSpace | Refused(_)) {
            self.refused.insert(asker, answer.clone());
            while self.refused.len() > REMEMBERED_REFUSALS_MAX {
                self.refused.pop_first();
            }
        }
        send_answer(asker, answer, cx);
    }

    /// Repeats the answer if the commit was refused before, and returns whether it was.
    pub fn repeat_earlier_refusal(&self, asker: &RequestKey, cx: &mut Context) -> bool {
        match self.refused.get(asker) {
            Some(answer) if !mutant!(ConflictForgotten) => {
                send_answer(*asker, answer.clone(), cx);
                true
            }
            _ => false,
        }
    }

    /// Reports how long transactions have existed only on this master, and which voters commits are waiting for.
    pub fn report_durability_waits(
        &self,
        report: &mut NodeReport,
        acks: &QuorumAckTracker,
        cx: &Context,
    ) {
        if cx.acknowledged_position.seq() > cx.file.committed() {
            let oldest = cx.acknowledged_position.uncommitted_ack_times().front();
            report.alone_ms = oldest.map_or(0, |(_, at)| cx.now.since_ms(*at));
        }
        let waited_ms = cx.now.since_ms(cx.acknowledged_position.waiting_since());
        if let Some((seq, _)) = self.unacknowledged.first_key_value()
            && cx.settings.durability == Durability::All
            && *seq <= cx.file.committed()
            && waited_ms >= REPORT_WAIT_AFTER_MS
        {
            report.waits_for = acks.voters_lacking(*seq).map(|voter| voter.0).collect();
            report.waits_ms = waited_ms;
        }
    }
}

/// With durability `local`, the master shows its own clients more than is committed.
pub fn seq_visible_on_master(cx: &Context) -> Seq {
    cx.file.committed().max(cx.acknowledged_position.seq())
}

/// The newest transaction that may be acknowledged to the client behind this request.
pub fn ack_limit_for_requester(asker: &RequestKey, cx: &Context) -> Seq {
    let acknowledged = cx.acknowledged_position.seq();
    let is_remote = !asker.is_from_client_of(cx.setup.id) && !mutant!(LocalToldElsewhere);
    if is_remote { acknowledged.min(cx.file.committed()) } else { acknowledged }
}
