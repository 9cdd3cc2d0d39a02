//! Which transactions the master shows and acknowledges. It depends on the setting `durability`
//! (`local_file::acknowledged`).

use packmaster_proto::control::NodeReport;

use crate::durus::MasterAnswer;
use crate::milestones::{self, Milestone};
use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::open::{RequestKey, send_answer};
use crate::node::state::{Context, Event, local_file};
use crate::replication::quorum::Durability;
use crate::types::Seq;

/// If commits wait longer than this for a voter, the status names that voter.
const REPORT_WAIT_AFTER_MS: u64 = 500;

impl Role {
    /// The last transaction that loads on this node can see. It never decreases, except when the file is cut back.
    pub fn visible_seq(&self, cx: &Context) -> Seq {
        self.as_master().map_or(cx.file.committed(), |master| master.visible_seq(cx))
    }
}

impl Master {
    /// With durability `local`, the master shows its own clients more than is committed.
    pub fn visible_seq(&self, cx: &Context) -> Seq {
        cx.file.committed().max(cx.acknowledged_position.seq())
    }

    fn answer_acknowledged_commits(&mut self, cx: &mut Context) {
        let done = |(seq, asker): &(&Seq, &RequestKey)| **seq <= ack_limit_for_requester(asker, cx);
        let done = self.unacknowledged_commits.range(..=self.visible_seq(cx)).filter(done);
        let done: Vec<(Seq, RequestKey)> = done.map(|(seq, asker)| (*seq, *asker)).collect();
        for (seq, asker) in done {
            milestones::record_milestone(Milestone::Acknowledged(seq));
            self.unacknowledged_commits.remove(&seq);
            send_answer(asker, MasterAnswer::Committed(seq), cx);
        }
    }

    /// Reports how long transactions have existed only on this master, and which voters commits are waiting for.
    pub fn report_durability_waits(&self, report: &mut NodeReport, cx: &Context) {
        if !self.is_open {
            return;
        }
        if cx.acknowledged_position.seq() > cx.file.committed() {
            let oldest = cx.acknowledged_position.uncommitted_ack_times().front();
            report.alone_ms = oldest.map_or(0, |(_, at)| cx.now.since_ms(*at));
        }
        let waited_ms = cx.now.since_ms(cx.acknowledged_position.waiting_since());
        if let Some((seq, _)) = self.unacknowledged_commits.first_key_value()
            && cx.settings.durability == Durability::All
            && *seq <= cx.file.committed()
            && waited_ms >= REPORT_WAIT_AFTER_MS
        {
            report.waits_for = self.ack_tracker.voters_lacking(*seq).map(|voter| voter.0).collect();
            report.waits_ms = waited_ms;
        }
    }

    /// Advances the acknowledged position, and answers the commits that waited for it. Called when more is committed or
    /// locally durable, or when the setting `durability` has changed.
    pub fn advance_acknowledged(&mut self, cx: &mut Context) {
        if self.has_unsettled_voters {
            return;
        }
        let seq = self.ack_tracker.client_ack_seq(cx.settings.durability, cx.setup.id);
        cx.acknowledged_position.advance_to(seq.unwrap_or_default(), cx.now);
        local_file::update_uncommitted_ack_times(cx);
        cx.emit(Event::Committed);
        self.answer_acknowledged_commits(cx);
    }
}

/// The newest transaction that may be acknowledged to the client behind this request.
pub fn ack_limit_for_requester(asker: &RequestKey, cx: &Context) -> Seq {
    let acknowledged = cx.acknowledged_position.seq();
    let is_remote = !asker.is_from_client_of(cx.setup.id) && !mutant!(LocalToldElsewhere);
    if is_remote { acknowledged.min(cx.file.committed()) } else { acknowledged }
}
