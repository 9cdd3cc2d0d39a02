//! On an elected master: fetches the missing transactions up to the greatest reported position, its *floor*.

use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use super::rebase_stats::RebaseStats;
use super::tail_fetch::{AbandonedFetchRequest, TailFetch, TailFetchGoal, TailFetchInput};
use crate::node::state::{Context, HandlerResult};
use crate::replication::wire::Position;
use crate::types::NodeId;

#[derive(Default, Serialize, Deserialize)]
pub struct FloorFetch {
    fetch: Option<TailFetch>,
    /// Of a fetch whose election has ended. Its answer may still arrive.
    abandoned_request: Option<AbandonedFetchRequest>,
}

impl FloorFetch {
    pub fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    /// `holder` has reported the floor.
    pub fn start(&mut self, floor: Position, holder: NodeId, cx: &mut Context) {
        slog::info!(cx.log, "fetching what the election's greatest position has";
            "from" => holder.0, "to" => %floor.tip);
        let goal = TailFetchGoal::Floor(floor.tip);
        self.fetch = Some(TailFetch::start(goal, floor.generation, floor.base_hash, holder, cx));
    }

    pub fn step(
        &mut self,
        input: TailFetchInput,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) -> HandlerResult {
        if let Some(fetch) = &mut self.fetch
            && fetch.step(input, stats, cx)?.is_some()
        {
            self.fetch = None;
        }
        Ok(())
    }

    /// Ends the fetch when its election ends. The next election has its own floor, and transactions that were only on a
    /// lost disk cannot be fetched from any node.
    pub fn cancel(&mut self) {
        if let Some(request) = self.fetch.take().and_then(TailFetch::abandon) {
            self.abandoned_request = Some(request);
        }
        if mutant!(TransferForgotten) {
            self.abandoned_request = None;
        }
    }

    /// The request of a cancelled fetch that this reply answers.
    pub fn take_abandoned_request(
        &mut self,
        from: NodeId,
        reply: &pb::FetchReply,
    ) -> Option<AbandonedFetchRequest> {
        self.abandoned_request.take_if(|request| request.is_answered_by(from, reply))
    }
}
