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

use super::rebase_stats::RebaseStats;
use super::room::{has_room_beside_base, is_base_cheaper};
use super::stage::Stage;
use crate::delays::{
    ASK_HOLDER_AGAIN_MS, ASK_OPENING_AGAIN_MS, FREE_SPACE_EVERY_MS, OPENING_PATIENCE_MS,
    TAIL_FETCH_PATIENCE_MS,
};
use crate::node::state::{Context, HandlerResult, local_file, loss_signs, refuse};
use crate::replication::points;
use crate::replication::transfer::TransactionKey;
use crate::replication::wire;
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

/// A fetch goes round from `Probing` over `Fetching` to `Writing`, until it has reached its goal.
#[derive(Serialize, Deserialize)]
enum TailFetchStage {
    /// Asking for the common point, or whether the peer has the file.
    Probing { sent_at: Option<Now>, sample_tips: Vec<Tip> },
    Fetching {
        sent_at: Option<Now>,
        /// Where the last request has asked for data.
        asked_offset: Option<u64>,
    },
    /// The disk is writing what was fetched. Then the next request follows.
    Writing,
    /// The last answer was useless, and the peer is asked again after `ms`. Until then all its answers are ignored.
    /// If every repeated answer caused another request, the number of requests would grow without limit.
    Resting { since: Now, ms: u64 },
}

impl TailFetchStage {
    const NEW_PROBE: TailFetchStage =
        TailFetchStage::Probing { sent_at: None, sample_tips: Vec::new() };
}

impl Stage for TailFetchStage {
    fn may_become(&self, next: &TailFetchStage) -> bool {
        use TailFetchStage::{Fetching, Probing, Resting, Writing};
        matches!(
            (self, next),
            (Probing { .. }, _)
                | (Fetching { .. }, Probing { .. } | Writing | Resting { .. })
                | (Writing | Resting { .. }, Probing { .. })
        )
    }
}

/// How a fetch has ended. Its owner then drops it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TailFetchEnd {
    Reached,
    /// No peer has the transactions, they do not fit on the disk, or the base is cheaper. The fetch of a floor never
    /// ends in this way.
    GivenUp,
}

/// Something that has happened to a fetch.
pub enum TailFetchInput {
    /// Time has passed.
    Poll,
    /// The disk has written, cut back or repaired the file.
    FileChanged,
    ProbeReply(NodeId, Box<pb::ProbeReply>),
    FetchReply(NodeId, pb::FetchReply),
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

impl AbandonedFetchRequest {
    pub fn is_answered_by(&self, from: NodeId, reply: &pb::FetchReply) -> bool {
        self.id == reply.id && self.source_peer == from
    }

    pub fn keep_data(&self, reply: &pb::FetchReply, cx: &mut Context) -> HandlerResult {
        keep_late_reply_data(&self.next_transaction, reply, cx)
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

impl TailFetch {
    /// Begins a fetch into the current file. The first poll asks `source_peer`.
    pub fn start(
        goal: TailFetchGoal,
        generation: Generation,
        base_hash: Chain,
        source_peer: NodeId,
        cx: &mut Context,
    ) -> TailFetch {
        cx.request_heartbeat();
        TailFetch {
            id: cx.jobs.allocate_job_id(),
            goal,
            generation,
            base_hash,
            source_peer,
            failed_peers: Vec::new(),
            opening: None,
            stage: TailFetchStage::NEW_PROBE,
            source_file_bytes: 0,
            next_transaction: None,
            request_bytes: cx.setup.pacing.rate_min.min(u64::from(cx.setup.fetch_bytes)),
            last_reply_ms: None,
        }
    }

    /// Ends the fetch before its goal. Returns the request whose answer may still arrive.
    pub fn abandon(self) -> Option<AbandonedFetchRequest> {
        let TailFetch { id, source_peer, .. } = self;
        Some(AbandonedFetchRequest { id, source_peer, next_transaction: self.next_transaction? })
    }

    pub fn step(
        &mut self,
        input: TailFetchInput,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) -> HandlerResult<Option<TailFetchEnd>> {
        match input {
            TailFetchInput::Poll => Ok(self.poll(cx)),
            TailFetchInput::FileChanged => Ok(self.resume_after_write(cx)),
            TailFetchInput::ProbeReply(from, reply) => self.on_probe_reply(from, &reply, cx),
            TailFetchInput::FetchReply(from, reply) => self.on_fetch_reply(from, &reply, stats, cx),
        }
    }

    /// Sends the next request if it is due.
    fn poll(&mut self, cx: &mut Context) -> Option<TailFetchEnd> {
        if self.has_reached_goal(cx) {
            cx.request_heartbeat();
            return Some(TailFetchEnd::Reached);
        }
        let sent_at = match self.stage {
            TailFetchStage::Probing { sent_at, .. } | TailFetchStage::Fetching { sent_at, .. } => {
                sent_at
            }
            TailFetchStage::Writing => return None,
            TailFetchStage::Resting { since, ms } if cx.now.since_ms(since) < ms => return None,
            TailFetchStage::Resting { .. } => {
                self.stage.enter(TailFetchStage::NEW_PROBE);
                None
            }
        };
        match sent_at.map(|at| cx.peers.bulk_answer_awaited_since(self.source_peer, at)) {
            None => self.send_request(cx),
            Some(at) if cx.now.since_ms(at) >= self.reply_timeout_ms(cx.setup.pacing.rate_min) => {
                return self.try_next_source(cx);
            }
            Some(_) => {}
        }
        None
    }

    fn has_reached_goal(&self, cx: &Context) -> bool {
        match self.goal {
            TailFetchGoal::Floor(tip) => cx.file.durable().order() >= tip.order(),
            TailFetchGoal::OldTail { cut_seq, cut_chain } => {
                let at_cut = cx.file.shelf().tip_at(cut_seq).ok().flatten();
                cx.file.durable().seq >= cut_seq && at_cut.is_some_and(|tip| tip.chain == cut_chain)
            }
        }
    }

    fn resume_after_write(&mut self, cx: &mut Context) -> Option<TailFetchEnd> {
        if !matches!(self.stage, TailFetchStage::Writing)
            || cx.file.durable().seq != cx.file.tip().seq
        {
            return None;
        }
        self.stage.enter(TailFetchStage::NEW_PROBE);
        self.poll(cx)
    }

    fn send_request(&mut self, cx: &mut Context) {
        let coarse = cx.file.coarse_sample_tips();
        let (id, generation, base_hash) =
            (self.id, self.generation.0, wire::put_chain(self.base_hash));
        let request = match &mut self.stage {
            TailFetchStage::Probing { sent_at, sample_tips: points } => {
                *sent_at = Some(cx.now);
                if points.is_empty() {
                    *points = coarse;
                }
                let points = wire::encode_tips(points);
                Kind::Probe(pb::Probe { id, generation, base_hash, points })
            }
            TailFetchStage::Fetching { sent_at, asked_offset } => {
                *sent_at = Some(cx.now);
                let pieces = cx.file.incoming_pieces();
                let received =
                    self.next_transaction.map_or(0, |next| pieces.received_byte_count(&next));
                let offset = cx.file.tip().offset + received;
                *asked_offset = Some(offset);
                let len = self.request_bytes as u32;
                Kind::Fetch(pb::Fetch { id, generation, base_hash, offset, len })
            }
            TailFetchStage::Writing | TailFetchStage::Resting { .. } => return,
        };
        cx.send(self.source_peer, request);
    }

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

    /// Tries the next source, because the present one does not have what is needed or does not answer.
    fn try_next_source(&mut self, cx: &mut Context) -> Option<TailFetchEnd> {
        if let TailFetchGoal::Floor(_) = self.goal {
            // Only the source is known to have the floor. If the source is dead, the election ends by its own timeout.
            self.stage.enter(TailFetchStage::Resting { since: cx.now, ms: ASK_HOLDER_AGAIN_MS });
            return None;
        }
        self.failed_peers.push(self.source_peer);
        let is_untried = |id: &NodeId| *id != cx.setup.id && !self.failed_peers.contains(id);
        let untried = cx.control.data_members().map(|member| member.id).find(is_untried);
        let Some(next) = untried else { return Some(TailFetchEnd::GivenUp) };
        self.source_peer = next;
        self.opening = None;
        self.stage.enter(TailFetchStage::NEW_PROBE);
        self.send_request(cx);
        None
    }

    // ---- the common point ----

    /// A peer has said whether it has the file.
    fn on_probe_reply(
        &mut self,
        from: NodeId,
        reply: &pb::ProbeReply,
        cx: &mut Context,
    ) -> HandlerResult<Option<TailFetchEnd>> {
        let is_probing = matches!(self.stage, TailFetchStage::Probing { .. });
        if self.id != reply.id || self.source_peer != from || !is_probing {
            return Ok(None);
        }
        self.source_file_bytes = reply.file_len;
        if !reply.has_file {
            return Ok(self.on_source_lacks_file(reply.opening, cx));
        }
        self.opening = None;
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
                    return Ok(None); // the answer is about an earlier state of this file
                }
                mismatch.seq
            }
        };
        let has_no_fork = mismatch == Seq(0) || point == cx.file.tip();
        if has_no_fork {
            let missing_bytes = reply.file_len.saturating_sub(point.offset);
            let end_offset = if reply.cut_offset == 0 { reply.file_len } else { reply.cut_offset };
            if matches!(self.goal, TailFetchGoal::OldTail { .. })
                && (!has_room_beside_base(missing_bytes, cx)
                    || is_base_cheaper(end_offset.saturating_sub(point.offset), cx))
            {
                // Most of the tail may be garbage, so the base is fetched instead.
                return Ok(Some(TailFetchEnd::GivenUp));
            }
            return self.fetch_transaction_after(point, reply.next.as_ref(), cx);
        }
        if mismatch > point.seq.next() {
            let sample_tips = cx.file.tips_at(&points::sample_seqs_between(point.seq, mismatch));
            self.stage.enter(TailFetchStage::Probing { sent_at: None, sample_tips });
            return Ok(self.poll(cx));
        }
        if !cx.file.is_cutting() {
            self.stage.enter(TailFetchStage::Writing);
            let why = format!("what node {from} has, at {}", cx.now.wall_us);
            loss_signs::note_cut_of_other_history(point, cx);
            local_file::cut_file_back(point, &why, cx);
        }
        Ok(None)
    }

    /// The source does not have the file, or is still opening it.
    fn on_source_lacks_file(&mut self, opening: bool, cx: &mut Context) -> Option<TailFetchEnd> {
        let now = cx.now;
        if opening && now.since_ms(*self.opening.get_or_insert(now)) < OPENING_PATIENCE_MS {
            self.stage.enter(TailFetchStage::Resting { since: now, ms: ASK_OPENING_AGAIN_MS });
            return None;
        }
        self.try_next_source(cx)
    }

    // ---- the transactions ----

    /// Begins to fetch the source's transaction `next`, which follows `point`, this node's tip.
    fn fetch_transaction_after(
        &mut self,
        point: Tip,
        next: Option<&pb::Tip>,
        cx: &mut Context,
    ) -> HandlerResult<Option<TailFetchEnd>> {
        if next.is_none() || point != cx.file.tip() {
            // The next transaction is not on the source's disk yet.
            return Ok(self.try_next_source(cx));
        }
        let end = wire::decode_tip("next", next)?;
        let TailFetch { generation, base_hash, source_peer, .. } = *self;
        let next = TransactionKey { generation, base_hash, prev: point, end };
        let len = if end.offset <= self.source_file_bytes { next.total_bytes() } else { None };
        let len = len.ok_or_else(|| format!("node {source_peer} has {end} after {point}"))?;
        self.next_transaction = Some(next);
        self.stage.enter(TailFetchStage::Fetching { sent_at: None, asked_offset: None });
        // The whole transaction may already be here, from appends or from an earlier fetch.
        if cx.file.incoming_pieces().received_byte_count(&next) != len {
            return Ok(self.poll(cx));
        }
        let whole = cx.file.incoming_pieces_mut().take_received_bytes(&next);
        Ok(self.verify_and_append(Bytes::from(whole), end.seq, cx))
    }

    fn on_fetch_reply(
        &mut self,
        from: NodeId,
        reply: &pb::FetchReply,
        stats: &mut RebaseStats,
        cx: &mut Context,
    ) -> HandlerResult<Option<TailFetchEnd>> {
        let next = match self.next_transaction {
            Some(next) if (self.id, self.source_peer) == (reply.id, from) => next,
            _ => return Ok(None),
        };
        let wanted = next.prev.offset + cx.file.incoming_pieces().received_byte_count(&next);
        let TailFetchStage::Fetching { sent_at, asked_offset } = &mut self.stage else {
            // This node has stopped waiting for this answer.
            keep_late_reply_data(&next, reply, cx)?;
            return Ok(None);
        };
        if reply.offset != wanted {
            if *asked_offset != Some(reply.offset) {
                return Ok(None);
            }
            // Late appends of the last epoch have brought these bytes first, and perhaps all the others.
            self.stage.enter(TailFetchStage::NEW_PROBE);
            return Ok(self.poll(cx));
        }
        let after_ms = sent_at.take().map_or(0, |at| cx.now.since_ms(at));
        if reply.data.is_empty() {
            return Ok(self.try_next_source(cx));
        }
        self.adapt_request_size(after_ms, u64::from(cx.setup.fetch_bytes));
        let bytes = reply.data.len() as u64;
        cx.file.add_fetched_bytes(bytes);
        if let TailFetchGoal::OldTail { .. } = self.goal {
            stats.count_received_bytes(bytes);
            stats.set_progress("fetch", wanted, self.source_file_bytes, cx.now);
        }
        let mut received = cx.file.incoming_pieces_mut().take_received_bytes(&next);
        received.extend_from_slice(&reply.data);
        if next.total_bytes().is_some_and(|len| (received.len() as u64) < len) {
            cx.file.incoming_pieces_mut().restore_received_bytes(&next, received);
            return Ok(self.poll(cx));
        }
        let until = match self.goal {
            TailFetchGoal::Floor(tip) => tip.seq,
            TailFetchGoal::OldTail { cut_seq, .. } => cut_seq,
        };
        Ok(self.verify_and_append(Bytes::from(received), until, cx))
    }

    /// Verifies the fetched transactions, and appends those up to `until` to this node's file.
    fn verify_and_append(
        &mut self,
        data: Bytes,
        until: Seq,
        cx: &mut Context,
    ) -> Option<TailFetchEnd> {
        let is_long = data.len() > SHORT_APPEND_BYTES;
        if is_long && !local_file::has_space_to_replicate(data.len() as u64, cx) {
            self.stage.enter(TailFetchStage::Resting { since: cx.now, ms: FREE_SPACE_EVERY_MS });
            return None;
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
            return self.try_next_source(cx);
        }
        self.stage.enter(TailFetchStage::Writing);
        local_file::write_appended(offset, data.slice(..len), cx);
        None
    }
}

#[cfg(test)]
mod tests;
