//! What a node sends to one proxy: the oids of each committed transaction, what packs have removed, and the records
//! that it asks for.
//!
//! All of it is one ordered stream. So the node knows the proxy's position at the moment when a record arrives, and can
//! say whether the record is still current there. Changes come from the memory of the commit checker, which every node
//! has. If that does not reach back to the proxy's position, or the position is not verified, the feed has a gap.

use std::collections::VecDeque;

use bytes::Bytes;
use packmaster_proto::control::TransactionEnd;
use packmaster_proto::proxy as pb;
use packmaster_proto::proxy::link_message::Kind;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::pieces::{LongRecord, LongRecordSender, NextRecordPart};
use crate::durus::{ClientPosition, OIDS_PER_WORK_SHARE, ReadError, removal_record};
use crate::node::state::local_file::chain_at;
use crate::node::state::{Action, Context, HandlerResult, LOADED_WINDOW_BYTES, LOADS_MAX, refuse};
use crate::replication::requests::encode_oid_set;
use crate::replication::wire::put_chain;
use crate::types::{ConnId, Generation, LinkId, Oid, Seq};

/// Disk reads and client connections use one range of ids. The ids of reads for proxies begin at this value.
pub const FIRST_PROXY_READ_ID: u64 = 1 << 63;
/// A message ends with the transaction or record that reaches one of these limits.
const CHANGES_PER_MESSAGE_MAX: usize = 1024;
const OIDS_PER_MESSAGE_MAX: usize = 64 << 10;
const LOAD_REPLY_BYTES_MAX: usize = 1 << 20;

/// The newest transaction that proxies may see. With durability `local`, the master shows more to its own clients.
pub fn newest_seq_for_proxies(cx: &Context) -> Seq {
    let visible = cx.file.shelf().indexed();
    if !mutant!(ProxyFedUncommitted) { visible.min(cx.file.committed()) } else { visible }
}

/// This node's last change of the generation.
#[derive(Serialize, Deserialize)]
pub struct LastGenerationFlip {
    previous_generation: Generation,
    /// The transaction at the flip. In earlier states, the removed objects may still be reachable.
    flip_seq: Seq,
    removed_oids: Bytes,
}

impl LastGenerationFlip {
    pub fn new(
        previous_generation: Generation,
        removed: &RoaringTreemap,
        cx: &Context,
    ) -> LastGenerationFlip {
        let removed = if !mutant!(ProxyNotToldOfPack) { removed } else { &RoaringTreemap::new() };
        let flip_seq = newest_seq_for_proxies(cx).max(cx.file.shelf().cut());
        LastGenerationFlip { previous_generation, flip_seq, removed_oids: encode_oid_set(removed) }
    }
}

/// The sending end of one proxy's feed: the proxy's position, and its unanswered loads.
#[derive(Serialize, Deserialize)]
pub struct ProxyFeedSender {
    link: LinkId,
    incarnation: u64,
    /// The proxy's position when everything that was sent has arrived.
    sent_seq: Seq,
    generation: Generation,
    oldest_seq_proxy_reads: Seq,
    /// Set if the proxy's position is unverified: the next message is then a gap with this value as `proved_from`.
    pending_gap_valid_from_seq: Option<Seq>,
    /// The proxy has connected without a chain, and is sent one even if nothing changes.
    proxy_needs_chain: bool,
    queued_loads: VecDeque<pb::Load>,
    /// Loads that wait for the disk, with the number of the read.
    loads_waiting_for_disk: Vec<(ConnId, pb::Load)>,
    long_records: LongRecordSender,
    /// Bytes of records that were sent to the proxy, and bytes whose arrival the proxy has confirmed.
    sent_bytes: u64,
    acknowledged_bytes: u64,
}

/// While commits are missing, the proxy keeps what it has seen before, since that may be the evidence.
fn transaction_to_remember(seq: Seq, cx: &Context) -> Option<TransactionEnd> {
    let meta =
        cx.file.shelf().meta_at(seq).ok()?.filter(|_| !cx.missing_commits.stops_commits())?;
    Some(TransactionEnd {
        epoch: meta.epoch.0,
        seq: seq.0,
        time_us: meta.time_us,
        ..Default::default()
    })
}

impl ProxyFeedSender {
    pub fn new(link: LinkId, incarnation: u64, follow: &pb::Follow) -> ProxyFeedSender {
        ProxyFeedSender {
            link,
            incarnation,
            sent_seq: Seq(follow.seq),
            generation: Generation(follow.generation),
            oldest_seq_proxy_reads: Seq(follow.seq),
            pending_gap_valid_from_seq: None,
            proxy_needs_chain: follow.chain.is_empty(),
            queued_loads: VecDeque::new(),
            loads_waiting_for_disk: Vec::new(),
            long_records: LongRecordSender::new(follow),
            sent_bytes: 0,
            acknowledged_bytes: 0,
        }
    }

    /// The oldest state that the proxy may still read. None if it has no position.
    pub fn oldest_seq_proxy_may_read(&self) -> Option<Seq> {
        (self.generation > Generation(0)).then_some(self.oldest_seq_proxy_reads)
    }

    pub fn begin_with_gap(&mut self, proved_from: Seq) {
        self.pending_gap_valid_from_seq = Some(proved_from);
    }

    /// Whether the proxy knows all that this node has committed.
    pub fn is_proxy_caught_up(&self, cx: &Context) -> bool {
        (self.sent_seq, self.generation) == (newest_seq_for_proxies(cx), cx.file.generation())
    }

    pub fn on_ping(&mut self, ping: &pb::Ping) {
        self.oldest_seq_proxy_reads = Seq(ping.oldest_seq).min(self.sent_seq);
        self.acknowledged_bytes = ping.loaded_bytes.min(self.sent_bytes);
    }

    pub fn queue_load(&mut self, load: pb::Load) -> HandlerResult {
        let waiting = self.loads_waiting_for_disk.len() + self.long_records.pending_load_count();
        let is_full = self.queued_loads.len() + waiting >= LOADS_MAX;
        if is_full || load.oids.len() > OIDS_PER_WORK_SHARE || load.seq > self.sent_seq.0 {
            return refuse("it asks for too many objects, or for a state that it was not told of");
        }
        self.queued_loads.push_back(load);
        Ok(())
    }

    /// A disk read has finished. Its data is in memory during this step only, so its load is answered first.
    pub fn on_disk_read_done(&mut self, number: ConnId) {
        if let Some(at) = self.loads_waiting_for_disk.iter().position(|(of, _)| *of == number) {
            self.queued_loads.push_front(self.loads_waiting_for_disk.swap_remove(at).1);
        }
    }

    /// Sends at most one message with changes, and one piece, and answers at most one load. Returns whether more can be
    /// done at once.
    pub fn send_changes_and_loads(
        &mut self,
        flip: Option<&LastGenerationFlip>,
        reads: &mut u64,
        cx: &mut Context,
    ) -> bool {
        let end = (newest_seq_for_proxies(cx), cx.file.generation());
        // The proxy may be ahead of this node, if it has followed another node before.
        if self.sent_seq > end.0 || self.generation > end.1 || end.0 < cx.file.shelf().cut() {
            return false;
        }
        let lacks_chain = std::mem::take(&mut self.proxy_needs_chain);
        let has_gap = self.pending_gap_valid_from_seq.is_some();
        if (self.sent_seq, self.generation) != end || has_gap || lacks_chain {
            let next = if has_gap { None } else { self.take_next_changes(flip, cx) };
            let feed = next.unwrap_or_else(|| self.skip_to_newest_with_gap(cx));
            let acknowledged_seq = cx.acknowledged_position.seq().min(self.sent_seq).0;
            let chain = chain_at(self.generation, self.sent_seq, cx).map_or_default(put_chain);
            let last = transaction_to_remember(self.sent_seq, cx);
            self.send(Kind::Feed(pb::Feed { acknowledged_seq, chain, last, ..feed }), cx);
        }
        if (self.sent_seq, self.generation) != end {
            return true;
        }
        let is_window_full = self.sent_bytes - self.acknowledged_bytes >= LOADED_WINDOW_BYTES;
        if is_window_full || !cx.file.shelf().knows_state(self.sent_seq) {
            return false;
        }
        if let Some(load) = self.queued_loads.pop_front() {
            self.answer_load(load, reads, cx);
        }
        let has_sent = self.send_long_record_piece(cx);
        self.queued_loads.extend(self.long_records.take_postponed_load());
        has_sent || !self.queued_loads.is_empty()
    }

    /// Sends the next piece of a long record. Returns whether a piece was due.
    fn send_long_record_piece(&mut self, cx: &mut Context) -> bool {
        let shelf = cx.file.shelf();
        match self.long_records.next_part(self.sent_bytes - self.acknowledged_bytes) {
            None => return false,
            Some(NextRecordPart::Piece(piece)) => {
                self.sent_bytes += piece.data.len() as u64;
                self.send(Kind::Piece(piece), cx);
            }
            Some(NextRecordPart::End(long))
                if long.generation == shelf.generation() && shelf.knows_state(long.as_of_seq) =>
            {
                let LongRecord { load, as_of_seq: at, unsent_data, sent_bytes: offset, .. } = long;
                self.sent_bytes += unsent_data.len() as u64;
                let current = shelf.is_unchanged(Oid(load.oids[0]), at, self.sent_seq);
                let objects = vec![pb::Version { record: unsent_data, current }];
                let loaded =
                    pb::Loaded { id: load.id, seq: at.0, objects, offset, ..Default::default() };
                self.send(Kind::Loaded(loaded), cx);
            }
            // It is no longer known whether the record is current, so the load is answered again from the beginning.
            Some(NextRecordPart::End(long)) => self.queued_loads.push_front(long.load),
        }
        true
    }

    /// The next message with changes. None if this node does not know what follows the proxy's position.
    fn take_next_changes(
        &mut self,
        flip: Option<&LastGenerationFlip>,
        cx: &Context,
    ) -> Option<pb::Feed> {
        let mut feed = pb::Feed::default();
        let mut end = newest_seq_for_proxies(cx);
        if self.generation < cx.file.generation() {
            let flip = flip.filter(|flip| flip.previous_generation == self.generation)?;
            end = end.min(flip.flip_seq);
            if self.sent_seq >= end {
                self.generation = cx.file.generation();
                let removed = flip.removed_oids.clone();
                feed.packed = Some(pb::Packed { generation: self.generation.0, removed });
            }
        }
        let mut count = 0;
        while self.sent_seq < end
            && feed.changes.len() < CHANGES_PER_MESSAGE_MAX
            && count < OIDS_PER_MESSAGE_MAX
        {
            let (commit_id, oids) =
                cx.file.commit_checker().commit_id_and_oids_at(self.sent_seq.next())?;
            self.sent_seq = self.sent_seq.next();
            count += oids.len();
            let commit_id = commit_id.0.to_vec().into();
            let oids = oids.iter().map(|oid| oid.0).collect();
            feed.changes.push(pb::Change { seq: self.sent_seq.0, commit_id, oids });
        }
        Some(feed)
    }

    fn skip_to_newest_with_gap(&mut self, cx: &Context) -> pb::Feed {
        self.sent_seq = newest_seq_for_proxies(cx);
        self.generation = cx.file.generation();
        let has_root = cx.file.shelf().contains(Oid::ROOT);
        let proved_from = self.pending_gap_valid_from_seq.take().unwrap_or_default().0;
        let gap =
            pb::Gap { seq: self.sent_seq.0, generation: self.generation.0, has_root, proved_from };
        pb::Feed { gap: Some(gap), ..pb::Feed::default() }
    }

    fn answer_load(&mut self, load: pb::Load, reads: &mut u64, cx: &mut Context) {
        let shelf = cx.file.shelf();
        let at = Some(Seq(load.seq)).filter(|at| shelf.knows_state(*at)).unwrap_or(self.sent_seq);
        let oids = Vec::from_iter(load.oids.iter().copied().map(Oid));
        let question = ClientPosition::asked_about(&oids);
        let mut loaded = pb::Loaded { id: load.id, seq: at.0, ..Default::default() };
        let mut bytes = 0;
        for &oid in &oids {
            let found = match question {
                Some(position) => {
                    let removed = cx.pack_history.removed_since(position, self.sent_seq, shelf);
                    Ok(Some(Some(removal_record(removed))))
                }
                None => shelf.load_before(oid, at),
            };
            match found.map_err(|error| cx.damage.classify_read_error(shelf.generation(), &error)) {
                Ok(Some(Some(unsent_data))) if self.long_records.needs_splitting(&unsent_data) => {
                    if loaded.objects.is_empty() {
                        let generation = shelf.generation();
                        let long = LongRecord {
                            load,
                            generation,
                            as_of_seq: at,
                            unsent_data,
                            sent_bytes: 0,
                        };
                        return self
                            .long_records
                            .enqueue_record(long, cx.setup.process.memory.as_deref());
                    }
                }
                Ok(record) => {
                    let record = record.expect("the state is known").unwrap_or_default();
                    bytes += record.len();
                    let current = shelf.is_unchanged(oid, at, self.sent_seq);
                    loaded.objects.push(pb::Version { record, current });
                    if bytes < LOAD_REPLY_BYTES_MAX && question.is_none() {
                        continue;
                    }
                }
                Err(_) if !loaded.objects.is_empty() => {}
                Err(ReadError::Damaged) => {}
                Err(ReadError::Failed(why)) => loaded.failed = why,
                Err(ReadError::NotCached) => {
                    *reads += 1;
                    let conn = ConnId(FIRST_PROXY_READ_ID + *reads);
                    let read = shelf.prefetch(&oids, at);
                    cx.actions.push(Action::Prefetch { conn, read });
                    return self.loads_waiting_for_disk.push((conn, load));
                }
            }
            break;
        }
        self.sent_bytes += bytes as u64;
        self.send(Kind::Loaded(loaded), cx);
    }

    fn send(&self, kind: Kind, cx: &mut Context) {
        cx.actions.push(Action::link_send(self.link, self.incarnation, kind));
    }
}
