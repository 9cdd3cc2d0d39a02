//! Tail fetch: gets transactions that this node's file lacks from another node. (`base_fetch` fetches a whole base, and
//! `fetch_server` is the other side.)
//!
//! The fetch asks one peer after the other whether it has the file, and finds the common point with it. Then it fetches
//! what comes after that, in pieces that may end anywhere. Each transaction is verified by its chain before it is
//! appended to this node's file. An incomplete transaction is kept in `LocalFile::incoming`, even after the end of the
//! fetch and of its epoch.
//!
//! Only one request is outstanding at a time. It asks for about what the connection carries in a fraction of a second.
//! If a peer does not answer, the next one is asked. A peer that was restarted must first open the file of an older
//! generation, and is asked again in the meantime.

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::delays::{
    ASK_HOLDER_AGAIN_MS, ASK_OPENING_AGAIN_MS, FREE_SPACE_EVERY_MS, OPENING_PATIENCE_MS,
    TAIL_FETCH_PATIENCE_MS,
};
use crate::node::handlers::generations::GenerationHandler;
use crate::node::state::{Context, HandlerResult, bad, local_file};
use crate::replication::points;
use crate::replication::transfer::TransactionKey;
use crate::replication::wire::{self, Position};
use crate::shelf;
use crate::storage::task::SHORT_APPEND_BYTES;
use crate::types::{Chain, Generation, NodeId, Now, Seq, Tip};

/// A request asks for at least this many bytes. The first one asks for as many as the slowest permitted connection
/// carries in a second, so that a lost answer is noticed soon. The number is doubled after a quick answer, and halved
/// after a slow one.
const ASK_BYTES_MIN: u64 = 8 << 10;
const QUICK_MS: u64 = 150;
const SLOW_MS: u64 = 600;

/// The purpose of a fetch.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum TailFetchGoal {
    /// An elected master lacks the last transactions of the greatest reported position.
    Floor(Tip),
    /// A node with an older generation lacks transactions up to the cut, which has this chain. If its file has another
    /// history there, it is cut back first.
    OldTail { until: Seq, chain: Chain },
}

#[derive(Serialize, Deserialize)]
enum TailFetchStage {
    /// Asking for the common point, or whether the peer has the file.
    Probing {
        sent_at: Option<Now>,
        points: Vec<Tip>,
    },
    Fetching {
        sent_at: Option<Now>,
    },
    /// The disk is writing what was fetched. Then the next request follows.
    Writing,
    /// The last answer was useless, and the peer is asked again after `ms`. Until then all its answers are ignored.
    /// If every repeated answer caused another request, the number of requests would grow without limit.
    Resting {
        since: Now,
        ms: u64,
    },
}

#[derive(Serialize, Deserialize)]
pub struct TailFetch {
    id: u64,
    goal: TailFetchGoal,
    generation: Generation,
    base_hash: Chain,
    source: NodeId,
    failed: Vec<NodeId>,
    opening: Option<Now>,
    stage: TailFetchStage,
    /// The length of the source's file in bytes, according to the source.
    file_len: u64,
    next: Option<TransactionKey>,
    ask_bytes: u64,
    took_ms: Option<u64>,
}

/// A request that was still outstanding when its fetch ended. Its answer is still useful.
#[derive(Serialize, Deserialize)]
pub struct AbandonedFetchRequest {
    id: u64,
    source: NodeId,
    next: TransactionKey,
}

impl TailFetch {
    /// How long to wait for an answer. A late answer still arrives before the answer to the next request.
    fn patience_ms(&self, rate_min: u64) -> u64 {
        let TailFetchStage::Fetching { .. } = self.stage else { return TAIL_FETCH_PATIENCE_MS };
        let expected_ms = self.took_ms.map_or(self.ask_bytes * 1000 / rate_min.max(1), |ms| 4 * ms);
        TAIL_FETCH_PATIENCE_MS + expected_ms
    }

    fn answered(&mut self, after_ms: u64, ask_bytes_max: u64) {
        self.took_ms = Some(after_ms);
        if after_ms <= QUICK_MS {
            self.ask_bytes = (2 * self.ask_bytes).min(ask_bytes_max);
        } else if after_ms >= SLOW_MS {
            self.ask_bytes = (self.ask_bytes / 2).max(ASK_BYTES_MIN.min(ask_bytes_max));
        }
    }
}

/// Keeps the data of a late answer, if it still continues this node's file.
fn keep_fetched(next: &TransactionKey, reply: &pb::FetchReply, cx: &mut Context) -> HandlerResult {
    let ours = (cx.file.generation(), cx.file.base_hash(), cx.file.tip());
    if ours != (next.generation, next.base_hash, next.prev) || !cx.file.incoming().is_free_for(next)
    {
        return Ok(());
    }
    let Some(offset) = reply.offset.checked_sub(next.prev.offset) else { return Ok(()) };
    let Some(len) = next.bytes() else { return Ok(()) };
    // Data after this transaction is not kept.
    let data_max = len.saturating_sub(offset).min(reply.data.len() as u64) as usize;
    Ok(cx.file.incoming_mut().take(next, offset.min(len), &reply.data[..data_max])?)
}

impl GenerationHandler {
    /// Begins a tail fetch, replacing any that is in progress. `source` is asked first.
    pub fn start_tail_fetch(
        &mut self,
        goal: TailFetchGoal,
        generation: Generation,
        base_hash: Chain,
        source: NodeId,
        cx: &mut Context,
    ) {
        let id = cx.jobs.next_job();
        self.tail_fetch = Some(TailFetch {
            id,
            goal,
            generation,
            base_hash,
            source,
            failed: Vec::new(),
            opening: None,
            stage: TailFetchStage::Probing { sent_at: None, points: Vec::new() },
            file_len: 0,
            next: None,
            ask_bytes: cx.setup.pacing.rate_min.min(u64::from(cx.setup.fetch_bytes)),
            took_ms: None,
        });
        cx.heartbeat_soon();
    }

    /// On the elected master: fetches the missing transactions up to the greatest reported position, from the node that
    /// has reported that position.
    pub fn fetch_floor(&mut self, floor: Position, holder: NodeId, cx: &mut Context) {
        if self.tail_fetch.is_none() {
            slog::info!(cx.log, "fetching what the election's greatest position has";
                "from" => holder.0, "to" => %floor.tip);
            let goal = TailFetchGoal::Floor(floor.tip);
            self.start_tail_fetch(goal, floor.generation, floor.base_hash, holder, cx);
        }
        self.poll_tail_fetch(cx);
    }

    /// Ends an elected master's fetch when its election ends. The next election has its own floor, and transactions
    /// that were only on a lost disk cannot be fetched from any node.
    pub fn drop_floor_fetch(&mut self) {
        let ended = self.tail_fetch.take_if(|fetch| matches!(fetch.goal, TailFetchGoal::Floor(_)));
        if let Some(TailFetch { id, source, next: Some(next), .. }) = ended {
            self.late_fetch = Some(AbandonedFetchRequest { id, source, next });
        }
        if mutant!(TransferForgotten) {
            self.late_fetch = None;
        }
    }

    /// Sends the next request if it is due. Ends the fetch when its goal is reached.
    pub fn poll_tail_fetch(&mut self, cx: &mut Context) {
        if self.tail_fetch_is_done(cx) {
            self.tail_fetch = None;
            cx.heartbeat_soon();
            return;
        }
        let now = cx.now;
        let Some(fetch) = &mut self.tail_fetch else { return };
        let sent_at = match &fetch.stage {
            TailFetchStage::Probing { sent_at, .. } | TailFetchStage::Fetching { sent_at } => {
                *sent_at
            }
            TailFetchStage::Writing => return,
            TailFetchStage::Resting { since, ms } if now.since_ms(*since) < *ms => return,
            TailFetchStage::Resting { .. } => {
                fetch.stage = TailFetchStage::Probing { sent_at: None, points: Vec::new() };
                None
            }
        };
        match sent_at {
            None => self.ask_source(cx),
            Some(at) if now.since_ms(at) >= fetch.patience_ms(cx.setup.pacing.rate_min) => {
                self.next_source(cx)
            }
            Some(_) => {}
        }
    }

    fn tail_fetch_is_done(&self, cx: &Context) -> bool {
        let Some(fetch) = &self.tail_fetch else { return false };
        match fetch.goal {
            TailFetchGoal::Floor(tip) => cx.file.durable().order() >= tip.order(),
            TailFetchGoal::OldTail { until, chain } => {
                let at_cut = cx.file.shelf().tip_at(until).ok().flatten();
                cx.file.durable().seq >= until && at_cut.is_some_and(|tip| tip.chain == chain)
            }
        }
    }

    pub fn continue_tail(&mut self, cx: &mut Context) {
        if let Some(fetch) = &mut self.tail_fetch
            && matches!(fetch.stage, TailFetchStage::Writing)
            && cx.file.durable().seq == cx.file.tip().seq
        {
            fetch.stage = TailFetchStage::Probing { sent_at: None, points: Vec::new() };
            self.poll_tail_fetch(cx);
        }
    }

    fn ask_source(&mut self, cx: &mut Context) {
        let coarse = cx.file.coarse_points();
        let now = cx.now;
        let tip = cx.file.tip();
        let Some(fetch) = &mut self.tail_fetch else { return };
        let base_hash = wire::put_chain(fetch.base_hash);
        let TailFetch { id, source, .. } = *fetch;
        let generation = fetch.generation.0;
        let request = match &mut fetch.stage {
            TailFetchStage::Probing { sent_at, points } => {
                *sent_at = Some(now);
                if points.is_empty() {
                    *points = coarse;
                }
                let points = wire::put_tips(points);
                Kind::Probe(pb::Probe { id, generation, base_hash, points })
            }
            TailFetchStage::Fetching { sent_at } => {
                *sent_at = Some(now);
                let received = fetch.next.as_ref().map_or(0, |next| cx.file.incoming().has(next));
                let offset = tip.offset + received;
                let len = fetch.ask_bytes as u32;
                Kind::Fetch(pb::Fetch { id, generation, base_hash, offset, len })
            }
            TailFetchStage::Writing | TailFetchStage::Resting { .. } => return,
        };
        cx.send(source, request);
    }

    /// Tries the next source, because the present one does not have what is needed or does not answer.
    fn next_source(&mut self, cx: &mut Context) {
        let Some(fetch) = &mut self.tail_fetch else { return };
        if let TailFetchGoal::Floor(_) = fetch.goal {
            // Only the source is known to have the floor. If the source is dead, the election ends by its own timeout.
            fetch.stage = TailFetchStage::Resting { since: cx.now, ms: ASK_HOLDER_AGAIN_MS };
            return;
        }
        fetch.failed.push(fetch.source);
        let is_untried = |id: &NodeId| *id != cx.setup.id && !fetch.failed.contains(id);
        let untried = cx.control.data_members().map(|member| member.id).find(is_untried);
        match untried {
            Some(next) => {
                fetch.source = next;
                fetch.opening = None;
                fetch.stage = TailFetchStage::Probing { sent_at: None, points: Vec::new() };
                self.ask_source(cx);
            }
            None => {
                let goal = fetch.goal;
                self.tail_fetch = None;
                self.on_tail_fetch_failed(goal, cx);
            }
        }
    }

    /// The source does not have the file, or is still opening it.
    fn on_no_file(&mut self, opening: bool, cx: &mut Context) {
        let now = cx.now;
        let Some(fetch) = &mut self.tail_fetch else { return };
        if opening && now.since_ms(*fetch.opening.get_or_insert(now)) < OPENING_PATIENCE_MS {
            fetch.stage = TailFetchStage::Resting { since: now, ms: ASK_OPENING_AGAIN_MS };
        } else {
            self.next_source(cx);
        }
    }

    /// A peer has sent bytes, for a tail fetch or for a base fetch.
    pub fn on_fetch_reply(
        &mut self,
        from: NodeId,
        reply: pb::FetchReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.fetch_id() == Some(reply.id) {
            self.on_block(from, reply.offset, reply.data, cx);
            return Ok(());
        }
        if let Some(late) =
            self.late_fetch.take_if(|late| (late.id, late.source) == (reply.id, from))
        {
            return keep_fetched(&late.next, &reply, cx);
        }
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        let next = match fetch.next {
            Some(next) if (fetch.id, fetch.source) == (reply.id, from) => next,
            _ => return Ok(()),
        };
        let wanted = next.prev.offset + cx.file.incoming().has(&next);
        let TailFetchStage::Fetching { sent_at } = &mut fetch.stage else {
            // This node has stopped waiting for this answer.
            return keep_fetched(&next, &reply, cx);
        };
        if reply.offset != wanted {
            return Ok(());
        }
        let after_ms = sent_at.take().map_or(0, |at| cx.now.since_ms(at));
        if reply.data.is_empty() {
            self.next_source(cx);
            return Ok(());
        }
        fetch.answered(after_ms, u64::from(cx.setup.fetch_bytes));
        let bytes = reply.data.len() as u64;
        let goal = fetch.goal;
        cx.file.count_fetched(bytes);
        if let TailFetchGoal::OldTail { .. } = goal {
            self.rebase_stats.took(bytes);
            self.rebase_stats.at("fetch", wanted, fetch.file_len, cx.now);
        }
        let mut received = cx.file.incoming_mut().take_out(&next);
        received.extend_from_slice(&reply.data);
        if next.bytes().is_some_and(|len| (received.len() as u64) < len) {
            cx.file.incoming_mut().put_back(&next, received);
            self.poll_tail_fetch(cx);
            return Ok(());
        }
        let until = match goal {
            TailFetchGoal::Floor(tip) => tip.seq,
            TailFetchGoal::OldTail { until, .. } => until,
        };
        self.take_fetched(Bytes::from(received), until, cx)
    }

    /// Begins to fetch the source's transaction `next`, which follows `point`, this node's tip.
    fn fetch_after(
        &mut self,
        from: NodeId,
        point: Tip,
        next: Option<&pb::Tip>,
        cx: &mut Context,
    ) -> HandlerResult {
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        if next.is_none() || point != cx.file.tip() {
            // The next transaction is not on the source's disk yet.
            self.next_source(cx);
            return Ok(());
        }
        let end = wire::tip("next", next)?;
        let TailFetch { generation, base_hash, .. } = *fetch;
        let next = TransactionKey { generation, base_hash, prev: point, end };
        let len = if end.offset <= fetch.file_len { next.bytes() } else { None };
        let len = len.ok_or_else(|| format!("node {from} has {end} after {point}"))?;
        fetch.next = Some(next);
        fetch.stage = TailFetchStage::Fetching { sent_at: None };
        // The whole transaction may already be here, from appends or from an earlier fetch.
        if cx.file.incoming().has(&next) == len {
            let whole = cx.file.incoming_mut().take_out(&next);
            self.take_fetched(Bytes::from(whole), end.seq, cx)
        } else {
            self.poll_tail_fetch(cx);
            Ok(())
        }
    }

    /// Verifies the fetched transactions, and appends those up to `until` to this node's file.
    fn take_fetched(&mut self, data: Bytes, until: Seq, cx: &mut Context) -> HandlerResult {
        if data.len() > SHORT_APPEND_BYTES && !local_file::has_space_for_copy(data.len() as u64, cx)
        {
            if let Some(fetch) = &mut self.tail_fetch {
                fetch.stage = TailFetchStage::Resting { since: cx.now, ms: FREE_SPACE_EVERY_MS };
            }
            return Ok(());
        }
        let offset = cx.file.tip().offset;
        let mut len = 0;
        for tx in shelf::split_transactions(&data) {
            let tip = cx.file.tip();
            if tip.seq >= until {
                break;
            }
            // The rest of an incomplete transaction is fetched after the disk has written the complete ones.
            let Ok(tx) = tx else { break };
            let bytes = data.slice_ref(tx);
            match shelf::verify(&tip.chain, &bytes) {
                Ok(parsed) => {
                    if let Err(why) = cx.file.shelf().check_next(&parsed) {
                        slog::warn!(cx.log, "fetched a transaction that does not follow"; "why" => %why);
                        break;
                    }
                    len += bytes.len();
                    cx.file.extend(&parsed, bytes);
                }
                Err(error) => {
                    slog::warn!(cx.log, "fetched a transaction that does not verify"; "error" => %error);
                    break;
                }
            }
        }
        if len == 0 {
            self.next_source(cx);
            return Ok(());
        }
        if let Some(fetch) = &mut self.tail_fetch {
            fetch.stage = TailFetchStage::Writing;
        }
        local_file::write_appended(offset, data.slice(..len), cx);
        Ok(())
    }

    /// A peer has said whether it has the file, for a tail fetch or for a base fetch.
    pub fn on_probe_reply(
        &mut self,
        from: NodeId,
        reply: pb::ProbeReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.fetch_id() == Some(reply.id) {
            self.on_source_found(from, &reply, cx);
            return Ok(());
        }
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        if fetch.id != reply.id
            || fetch.source != from
            || !matches!(fetch.stage, TailFetchStage::Probing { .. })
        {
            return Ok(());
        }
        fetch.file_len = reply.file_len;
        if !reply.has_file {
            self.on_no_file(reply.opening, cx);
            return Ok(());
        }
        fetch.opening = None;
        let Some(point) = &reply.r#match else {
            return bad(format!(
                "node {from} has this generation, but no common point with this node"
            ));
        };
        let point = wire::tip("match", Some(point))?;
        if !cx.file.shelf().find(&point)? {
            return bad(format!(
                "node {from} names a common point that this node does not have: {point}"
            ));
        }
        let mismatch = match reply.newer_mismatch.as_ref() {
            None => Seq(0),
            reported => {
                let mismatch = wire::tip("newer mismatch", reported)?;
                if !cx.file.shelf().find(&mismatch)? {
                    return Ok(()); // the answer is about an earlier state of this file
                }
                mismatch.seq
            }
        };
        if mismatch == Seq(0) || point == cx.file.tip() {
            self.fetch_after(from, point, reply.next.as_ref(), cx)?;
        } else if mismatch > point.seq.next() {
            let points = cx.file.tips_at(&points::fine(point.seq, mismatch));
            fetch.stage = TailFetchStage::Probing { sent_at: None, points };
            self.poll_tail_fetch(cx);
        } else if !cx.file.cutting() {
            fetch.stage = TailFetchStage::Writing;
            local_file::cut_back(
                point,
                &format!("what node {from} has, at {}", cx.now.wall_us),
                cx,
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
