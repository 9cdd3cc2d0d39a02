//! Tail fetch: gets transactions that this node's file lacks from another node. (`base_fetch` fetches a whole base, and
//! `fetch_server` is the other side.)
//!
//! The fetch asks one peer after the other whether it has the file, and finds the common point with it. Then it fetches
//! what comes after that, in pieces that may end anywhere. Each transaction is verified by its chain before it is
//! appended to this node's file. An incomplete transaction is kept in `LocalFile::incoming_pieces`, even after the end
//! of the fetch and of its epoch.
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
use crate::node::handlers::generations::outdated_file::has_room_beside_base;
use crate::node::state::{Context, HandlerResult, local_file, loss_signs, refuse};
use crate::replication::points;
use crate::replication::transfer::TransactionKey;
use crate::replication::wire::{self, Position};
use crate::shelf;
use crate::storage::task::SHORT_APPEND_BYTES;
use crate::types::{Chain, Generation, NodeId, Now, Seq, Tip};

/// A request asks for at least this many bytes. The first one asks for as many as the slowest permitted connection
/// carries in a second, so that a lost answer is noticed soon. The number is doubled after a quick answer, and halved
/// after a slow one.
const REQUEST_BYTES_MIN: u64 = 8 << 10;
const FAST_REPLY_MS: u64 = 150;
const SLOW_REPLY_MS: u64 = 600;

/// The purpose of a fetch.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum TailFetchGoal {
    /// An elected master lacks the last transactions of the greatest reported position.
    Floor(Tip),
    /// A node with an older generation lacks transactions up to the cut, which has this chain. If its file has another
    /// history there, it is cut back first.
    OldTail { cut_seq: Seq, cut_chain: Chain },
}

#[derive(Serialize, Deserialize)]
enum TailFetchStage {
    /// Asking for the common point, or whether the peer has the file.
    Probing {
        sent_at: Option<Now>,
        sample_tips: Vec<Tip>,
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
    source_peer: NodeId,
    failed_peers: Vec<NodeId>,
    /// Since when the source has answered that it is still opening the file.
    opening: Option<Now>,
    stage: TailFetchStage,
    /// The length of the source's file in bytes, according to the source.
    source_file_bytes: u64,
    next_transaction: Option<TransactionKey>,
    request_bytes: u64,
    /// How long the last answer took.
    last_reply_ms: Option<u64>,
}

/// A request that was still outstanding when its fetch ended. Its answer is still useful.
#[derive(Serialize, Deserialize)]
pub struct AbandonedFetchRequest {
    id: u64,
    source_peer: NodeId,
    next_transaction: TransactionKey,
}

impl TailFetch {
    /// How long to wait for an answer. A late answer still arrives before the answer to the next request.
    fn reply_timeout_ms(&self, rate_min: u64) -> u64 {
        let TailFetchStage::Fetching { .. } = self.stage else { return TAIL_FETCH_PATIENCE_MS };
        let expected_ms =
            self.last_reply_ms.map_or(self.request_bytes * 1000 / rate_min.max(1), |ms| 4 * ms);
        TAIL_FETCH_PATIENCE_MS + expected_ms
    }

    fn adapt_request_size(&mut self, after_ms: u64, ask_bytes_max: u64) {
        self.last_reply_ms = Some(after_ms);
        if after_ms <= FAST_REPLY_MS {
            self.request_bytes = (2 * self.request_bytes).min(ask_bytes_max);
        } else if after_ms >= SLOW_REPLY_MS {
            self.request_bytes = (self.request_bytes / 2).max(REQUEST_BYTES_MIN.min(ask_bytes_max));
        }
    }
}

/// Keeps the data of a late answer, if it still continues this node's file.
fn keep_late_reply_data(
    next: &TransactionKey,
    reply: &pb::FetchReply,
    cx: &mut Context,
) -> HandlerResult {
    let ours = (cx.file.generation(), cx.file.base_hash(), cx.file.tip());
    if ours != (next.generation, next.base_hash, next.prev)
        || !cx.file.incoming_pieces().holds_no_other_than(next)
    {
        return Ok(());
    }
    let Some(offset) = reply.offset.checked_sub(next.prev.offset) else { return Ok(()) };
    let Some(len) = next.total_bytes() else { return Ok(()) };
    // Data after this transaction is not kept.
    let data_max = len.saturating_sub(offset).min(reply.data.len() as u64) as usize;
    Ok(cx.file.incoming_pieces_mut().add_piece(next, offset.min(len), &reply.data[..data_max])?)
}

impl GenerationHandler {
    /// Begins a tail fetch, replacing any that is in progress. `source_peer` is asked first.
    pub fn start_tail_fetch(
        &mut self,
        goal: TailFetchGoal,
        generation: Generation,
        base_hash: Chain,
        source_peer: NodeId,
        cx: &mut Context,
    ) {
        let id = cx.jobs.allocate_job_id();
        self.tail_fetch = Some(TailFetch {
            id,
            goal,
            generation,
            base_hash,
            source_peer,
            failed_peers: Vec::new(),
            opening: None,
            stage: TailFetchStage::Probing { sent_at: None, sample_tips: Vec::new() },
            source_file_bytes: 0,
            next_transaction: None,
            request_bytes: cx.setup.pacing.rate_min.min(u64::from(cx.setup.fetch_bytes)),
            last_reply_ms: None,
        });
        cx.request_heartbeat();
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
    pub fn cancel_floor_fetch(&mut self) {
        let ended = self.tail_fetch.take_if(|fetch| matches!(fetch.goal, TailFetchGoal::Floor(_)));
        if let Some(TailFetch { id, source_peer, next_transaction, .. }) = ended
            && let Some(next_transaction) = next_transaction
        {
            self.abandoned_tail_request =
                Some(AbandonedFetchRequest { id, source_peer, next_transaction });
        }
        if mutant!(TransferForgotten) {
            self.abandoned_tail_request = None;
        }
    }

    /// Sends the next request if it is due. Ends the fetch when its goal is reached.
    pub fn poll_tail_fetch(&mut self, cx: &mut Context) {
        if self.is_tail_fetch_done(cx) {
            self.tail_fetch = None;
            cx.request_heartbeat();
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
                fetch.stage = TailFetchStage::Probing { sent_at: None, sample_tips: Vec::new() };
                None
            }
        };
        match sent_at {
            None => self.send_tail_request(cx),
            Some(at) if now.since_ms(at) >= fetch.reply_timeout_ms(cx.setup.pacing.rate_min) => {
                self.try_next_tail_source(cx)
            }
            Some(_) => {}
        }
    }

    fn is_tail_fetch_done(&self, cx: &Context) -> bool {
        let Some(fetch) = &self.tail_fetch else { return false };
        match fetch.goal {
            TailFetchGoal::Floor(tip) => cx.file.durable().order() >= tip.order(),
            TailFetchGoal::OldTail { cut_seq, cut_chain } => {
                let at_cut = cx.file.shelf().tip_at(cut_seq).ok().flatten();
                cx.file.durable().seq >= cut_seq && at_cut.is_some_and(|tip| tip.chain == cut_chain)
            }
        }
    }

    pub fn resume_tail_fetch_after_write(&mut self, cx: &mut Context) {
        if let Some(fetch) = &mut self.tail_fetch
            && matches!(fetch.stage, TailFetchStage::Writing)
            && cx.file.durable().seq == cx.file.tip().seq
        {
            fetch.stage = TailFetchStage::Probing { sent_at: None, sample_tips: Vec::new() };
            self.poll_tail_fetch(cx);
        }
    }

    fn send_tail_request(&mut self, cx: &mut Context) {
        let coarse = cx.file.coarse_sample_tips();
        let now = cx.now;
        let tip = cx.file.tip();
        let Some(fetch) = &mut self.tail_fetch else { return };
        let base_hash = wire::put_chain(fetch.base_hash);
        let TailFetch { id, source_peer, .. } = *fetch;
        let generation = fetch.generation.0;
        let request = match &mut fetch.stage {
            TailFetchStage::Probing { sent_at, sample_tips: points } => {
                *sent_at = Some(now);
                if points.is_empty() {
                    *points = coarse;
                }
                let points = wire::encode_tips(points);
                Kind::Probe(pb::Probe { id, generation, base_hash, points })
            }
            TailFetchStage::Fetching { sent_at } => {
                *sent_at = Some(now);
                let pieces = cx.file.incoming_pieces();
                let received =
                    fetch.next_transaction.map_or(0, |next| pieces.received_byte_count(&next));
                let offset = tip.offset + received;
                let len = fetch.request_bytes as u32;
                Kind::Fetch(pb::Fetch { id, generation, base_hash, offset, len })
            }
            TailFetchStage::Writing | TailFetchStage::Resting { .. } => return,
        };
        cx.send(source_peer, request);
    }

    /// Tries the next source, because the present one does not have what is needed or does not answer.
    fn try_next_tail_source(&mut self, cx: &mut Context) {
        let Some(fetch) = &mut self.tail_fetch else { return };
        if let TailFetchGoal::Floor(_) = fetch.goal {
            // Only the source is known to have the floor. If the source is dead, the election ends by its own timeout.
            fetch.stage = TailFetchStage::Resting { since: cx.now, ms: ASK_HOLDER_AGAIN_MS };
            return;
        }
        fetch.failed_peers.push(fetch.source_peer);
        let is_untried = |id: &NodeId| *id != cx.setup.id && !fetch.failed_peers.contains(id);
        let untried = cx.control.data_members().map(|member| member.id).find(is_untried);
        let Some(next) = untried else {
            let goal = fetch.goal;
            self.tail_fetch = None;
            return self.on_tail_fetch_failed(goal, cx);
        };
        fetch.source_peer = next;
        fetch.opening = None;
        fetch.stage = TailFetchStage::Probing { sent_at: None, sample_tips: Vec::new() };
        self.send_tail_request(cx);
    }

    /// The source does not have the file, or is still opening it.
    fn on_source_lacks_file(&mut self, opening: bool, cx: &mut Context) {
        let now = cx.now;
        let Some(fetch) = &mut self.tail_fetch else { return };
        if opening && now.since_ms(*fetch.opening.get_or_insert(now)) < OPENING_PATIENCE_MS {
            fetch.stage = TailFetchStage::Resting { since: now, ms: ASK_OPENING_AGAIN_MS };
        } else {
            self.try_next_tail_source(cx);
        }
    }

    /// A peer has sent bytes, for a tail fetch or for a base fetch.
    pub fn on_fetch_reply(
        &mut self,
        from: NodeId,
        reply: pb::FetchReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if self.base_fetch_id() == Some(reply.id) {
            self.on_block_received(from, reply.offset, reply.data, cx);
            return Ok(());
        }
        let abandoned = &mut self.abandoned_tail_request;
        if let Some(late) =
            abandoned.take_if(|late| late.id == reply.id && late.source_peer == from)
        {
            return keep_late_reply_data(&late.next_transaction, &reply, cx);
        }
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        let next = match fetch.next_transaction {
            Some(next) if (fetch.id, fetch.source_peer) == (reply.id, from) => next,
            _ => return Ok(()),
        };
        let wanted = next.prev.offset + cx.file.incoming_pieces().received_byte_count(&next);
        let TailFetchStage::Fetching { sent_at } = &mut fetch.stage else {
            // This node has stopped waiting for this answer.
            return keep_late_reply_data(&next, &reply, cx);
        };
        if reply.offset != wanted {
            return Ok(());
        }
        let after_ms = sent_at.take().map_or(0, |at| cx.now.since_ms(at));
        if reply.data.is_empty() {
            self.try_next_tail_source(cx);
            return Ok(());
        }
        fetch.adapt_request_size(after_ms, u64::from(cx.setup.fetch_bytes));
        let bytes = reply.data.len() as u64;
        let goal = fetch.goal;
        cx.file.add_fetched_bytes(bytes);
        if let TailFetchGoal::OldTail { .. } = goal {
            self.rebase_stats.count_received_bytes(bytes);
            self.rebase_stats.set_progress("fetch", wanted, fetch.source_file_bytes, cx.now);
        }
        let mut received = cx.file.incoming_pieces_mut().take_received_bytes(&next);
        received.extend_from_slice(&reply.data);
        if next.total_bytes().is_some_and(|len| (received.len() as u64) < len) {
            cx.file.incoming_pieces_mut().restore_received_bytes(&next, received);
            self.poll_tail_fetch(cx);
            return Ok(());
        }
        let until = match goal {
            TailFetchGoal::Floor(tip) => tip.seq,
            TailFetchGoal::OldTail { cut_seq: until, .. } => until,
        };
        self.verify_and_append_fetched(Bytes::from(received), until, cx)
    }

    /// Begins to fetch the source's transaction `next`, which follows `point`, this node's tip.
    fn fetch_transaction_after(
        &mut self,
        from: NodeId,
        point: Tip,
        next: Option<&pb::Tip>,
        cx: &mut Context,
    ) -> HandlerResult {
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        if next.is_none() || point != cx.file.tip() {
            // The next transaction is not on the source's disk yet.
            self.try_next_tail_source(cx);
            return Ok(());
        }
        let end = wire::decode_tip("next", next)?;
        let TailFetch { generation, base_hash, .. } = *fetch;
        let next = TransactionKey { generation, base_hash, prev: point, end };
        let len = if end.offset <= fetch.source_file_bytes { next.total_bytes() } else { None };
        let len = len.ok_or_else(|| format!("node {from} has {end} after {point}"))?;
        fetch.next_transaction = Some(next);
        fetch.stage = TailFetchStage::Fetching { sent_at: None };
        // The whole transaction may already be here, from appends or from an earlier fetch.
        if cx.file.incoming_pieces().received_byte_count(&next) == len {
            let whole = cx.file.incoming_pieces_mut().take_received_bytes(&next);
            self.verify_and_append_fetched(Bytes::from(whole), end.seq, cx)
        } else {
            self.poll_tail_fetch(cx);
            Ok(())
        }
    }

    /// Verifies the fetched transactions, and appends those up to `until` to this node's file.
    fn verify_and_append_fetched(
        &mut self,
        data: Bytes,
        until: Seq,
        cx: &mut Context,
    ) -> HandlerResult {
        let is_long = data.len() > SHORT_APPEND_BYTES;
        if is_long && !local_file::has_space_to_replicate(data.len() as u64, cx) {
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
                    cx.file.append_in_memory(&parsed, bytes);
                }
                Err(error) => {
                    slog::warn!(cx.log, "fetched a transaction that does not verify"; "error" => %error);
                    break;
                }
            }
        }
        if len == 0 {
            self.try_next_tail_source(cx);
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
        if self.base_fetch_id() == Some(reply.id) {
            self.on_base_probe_reply(from, &reply, cx);
            return Ok(());
        }
        let Some(fetch) = &mut self.tail_fetch else { return Ok(()) };
        let is_probing = matches!(fetch.stage, TailFetchStage::Probing { .. });
        if fetch.id != reply.id || fetch.source_peer != from || !is_probing {
            return Ok(());
        }
        fetch.source_file_bytes = reply.file_len;
        if !reply.has_file {
            self.on_source_lacks_file(reply.opening, cx);
            return Ok(());
        }
        fetch.opening = None;
        let Some(point) = &reply.r#match else {
            let why =
                format!("node {from} has this generation, but no common point with this node");
            return refuse(why);
        };
        let point = wire::decode_tip("match", Some(point))?;
        if !cx.file.shelf().has_tip(&point)? {
            let why =
                format!("node {from} names a common point that this node does not have: {point}");
            return refuse(why);
        }
        let mismatch = match reply.newer_mismatch.as_ref() {
            None => Seq(0),
            reported => {
                let mismatch = wire::decode_tip("newer mismatch", reported)?;
                if !cx.file.shelf().has_tip(&mismatch)? {
                    return Ok(()); // the answer is about an earlier state of this file
                }
                mismatch.seq
            }
        };
        let has_no_fork = mismatch == Seq(0) || point == cx.file.tip();
        let goal = fetch.goal;
        if has_no_fork
            && matches!(goal, TailFetchGoal::OldTail { .. })
            && !has_room_beside_base(reply.file_len.saturating_sub(point.offset), cx)
        {
            // Most of the tail may be garbage, so the base is fetched instead.
            self.tail_fetch = None;
            self.on_tail_fetch_failed(goal, cx);
        } else if has_no_fork {
            self.fetch_transaction_after(from, point, reply.next.as_ref(), cx)?;
        } else if mismatch > point.seq.next() {
            let sample_tips = cx.file.tips_at(&points::sample_seqs_between(point.seq, mismatch));
            fetch.stage = TailFetchStage::Probing { sent_at: None, sample_tips };
            self.poll_tail_fetch(cx);
        } else if !cx.file.is_cutting() {
            fetch.stage = TailFetchStage::Writing;
            let why = format!("what node {from} has, at {}", cx.now.wall_us);
            loss_signs::note_cut_of_other_history(point, cx);
            local_file::cut_file_back(point, &why, cx);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
