//! What a node sends to one proxy: the oids of each committed transaction, what packs have removed, and the records
//! that it asks for.
//!
//! All of it is one ordered stream. So the node knows the proxy's position at the moment when a record arrives, and can
//! say whether the record is still current there. Changes come from the memory of the commit checker, which every node
//! has. If that does not reach back to the proxy's position, or the position is not verified, the feed has a gap.

use std::collections::VecDeque;

use bytes::Bytes;
use packmaster_proto::proxy as pb;
use packmaster_proto::proxy::link_message::Kind;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::pieces::{LongRecord, LongRecordSender, NextRecordPart};
use super::proof::chain_at;
use crate::durus::{OIDS_AT_ONCE, ReadError};
use crate::node::state::{Action, Context, HandlerResult, LOADED_WINDOW_BYTES, LOADS_MAX, bad};
use crate::replication::requests::put_oid_set;
use crate::replication::wire::put_chain;
use crate::types::{ConnId, Generation, LinkId, Oid, Seq};

/// Disk reads and client connections use one range of ids. The ids of reads for proxies begin at this value.
pub const FIRST_READ: u64 = 1 << 63;
/// A message ends with the transaction or record that reaches one of these limits.
const CHANGES_MAX: usize = 1024;
const CHANGED_OIDS_MAX: usize = 64 << 10;
const LOADED_BYTES_MAX: usize = 1 << 20;

/// The newest transaction that proxies may see. With durability `local`, the master shows more to its own clients.
pub fn newest(cx: &Context) -> Seq {
    let visible = cx.file.shelf().indexed();
    if !mutant!(ProxyFedUncommitted) { visible.min(cx.file.committed()) } else { visible }
}

/// This node's last change of the generation.
#[derive(Serialize, Deserialize)]
pub struct LastGenerationFlip {
    from: Generation,
    /// The transaction at the flip. In earlier states, the removed objects may still be reachable.
    at: Seq,
    removed: Bytes,
}

impl LastGenerationFlip {
    pub fn new(from: Generation, removed: &RoaringTreemap, cx: &Context) -> LastGenerationFlip {
        let removed = if !mutant!(ProxyNotToldOfPack) { removed } else { &RoaringTreemap::new() };
        let at = newest(cx).max(cx.file.shelf().cut());
        LastGenerationFlip { from, at, removed: put_oid_set(removed) }
    }
}

/// The sending end of one proxy's feed: the proxy's position, and its unanswered loads.
#[derive(Serialize, Deserialize)]
pub struct ProxyFeedSender {
    link: LinkId,
    incarnation: u64,
    /// The proxy's position when everything that was sent has arrived.
    seq: Seq,
    generation: Generation,
    oldest: Seq,
    /// Set if the proxy's position is unverified: the next message is then a gap with this value as `proved_from`.
    unproved: Option<Seq>,
    /// The proxy has connected without a chain, and is sent one even if nothing changes.
    lacks_chain: bool,
    loads: VecDeque<pb::Load>,
    /// Loads that wait for the disk, with the number of the read.
    reading: Vec<(ConnId, pb::Load)>,
    pieces: LongRecordSender,
    /// Bytes of records that were sent to the proxy, and bytes whose arrival the proxy has confirmed.
    sent_bytes: u64,
    arrived_bytes: u64,
}

impl ProxyFeedSender {
    pub fn new(link: LinkId, incarnation: u64, follow: &pb::Follow) -> ProxyFeedSender {
        ProxyFeedSender {
            link,
            incarnation,
            seq: Seq(follow.seq),
            generation: Generation(follow.generation),
            oldest: Seq(follow.seq),
            unproved: None,
            lacks_chain: follow.chain.is_empty(),
            loads: VecDeque::new(),
            reading: Vec::new(),
            pieces: LongRecordSender::new(follow),
            sent_bytes: 0,
            arrived_bytes: 0,
        }
    }

    /// The oldest state that the proxy may still read. None if it has no position.
    pub fn oldest(&self) -> Option<Seq> {
        (self.generation > Generation(0)).then_some(self.oldest)
    }

    pub fn begin_with_gap(&mut self, proved_from: Seq) {
        self.unproved = Some(proved_from);
    }

    /// Whether the proxy knows all that this node has committed.
    pub fn is_at_end(&self, cx: &Context) -> bool {
        (self.seq, self.generation) == (newest(cx), cx.file.generation())
    }

    pub fn on_ping(&mut self, ping: &pb::Ping) {
        self.oldest = Seq(ping.oldest_seq).min(self.seq);
        self.arrived_bytes = ping.loaded_bytes.min(self.sent_bytes);
    }

    pub fn on_load(&mut self, load: pb::Load) -> HandlerResult {
        let is_full = self.loads.len() + self.reading.len() + self.pieces.loads() >= LOADS_MAX;
        if is_full || load.oids.len() > OIDS_AT_ONCE || load.seq > self.seq.0 {
            return bad("it asks for too many objects, or for a state that it was not told of");
        }
        self.loads.push_back(load);
        Ok(())
    }

    /// A disk read has finished. Its data is in memory during this step only, so its load is answered first.
    pub fn on_read(&mut self, number: ConnId) {
        if let Some(at) = self.reading.iter().position(|(of, _)| *of == number) {
            self.loads.push_front(self.reading.swap_remove(at).1);
        }
    }

    /// Sends at most one message with changes, and one piece, and answers at most one load. Returns whether more can be
    /// done at once.
    pub fn serve(
        &mut self,
        flip: Option<&LastGenerationFlip>,
        reads: &mut u64,
        cx: &mut Context,
    ) -> bool {
        let end = (newest(cx), cx.file.generation());
        // The proxy may be ahead of this node, if it has followed another node before.
        if self.seq > end.0 || self.generation > end.1 || end.0 < cx.file.shelf().cut() {
            return false;
        }
        let lacks_chain = std::mem::take(&mut self.lacks_chain);
        if (self.seq, self.generation) != end || self.unproved.is_some() || lacks_chain {
            let next = if self.unproved.is_some() { None } else { self.next(flip, cx) };
            let feed = next.unwrap_or_else(|| self.gap(cx));
            let acknowledged_seq = cx.acknowledged.upto().min(self.seq).0;
            let chain = chain_at(self.generation, self.seq, cx).map(put_chain).unwrap_or_default();
            self.send(Kind::Feed(pb::Feed { acknowledged_seq, chain, ..feed }), cx);
        }
        if (self.seq, self.generation) != end {
            return true;
        }
        if self.sent_bytes - self.arrived_bytes >= LOADED_WINDOW_BYTES
            || !cx.file.shelf().knows_state(self.seq)
        {
            return false;
        }
        if let Some(load) = self.loads.pop_front() {
            self.answer(load, reads, cx);
        }
        let has_sent = self.send_piece(cx);
        self.loads.extend(self.pieces.take_put_off());
        has_sent || !self.loads.is_empty()
    }

    /// Sends the next piece of a long record. Returns whether a piece was due.
    fn send_piece(&mut self, cx: &mut Context) -> bool {
        let shelf = cx.file.shelf();
        match self.pieces.next(self.sent_bytes - self.arrived_bytes) {
            None => return false,
            Some(NextRecordPart::Piece(piece)) => {
                self.sent_bytes += piece.data.len() as u64;
                self.send(Kind::Piece(piece), cx);
            }
            Some(NextRecordPart::End(LongRecord { load, generation, at, rest, offset }))
                if generation == shelf.generation() && shelf.knows_state(at) =>
            {
                self.sent_bytes += rest.len() as u64;
                let current = shelf.is_unchanged(Oid(load.oids[0]), at, self.seq);
                let objects = vec![pb::Version { record: rest, current }];
                let loaded =
                    pb::Loaded { id: load.id, seq: at.0, objects, offset, ..Default::default() };
                self.send(Kind::Loaded(loaded), cx);
            }
            // It is no longer known whether the record is current, so the load is answered again from the beginning.
            Some(NextRecordPart::End(long)) => self.loads.push_front(long.load),
        }
        true
    }

    /// The next message with changes. None if this node does not know what follows the proxy's position.
    fn next(&mut self, flip: Option<&LastGenerationFlip>, cx: &Context) -> Option<pb::Feed> {
        let mut feed = pb::Feed::default();
        let mut end = newest(cx);
        if self.generation < cx.file.generation() {
            let flip = flip.filter(|flip| flip.from == self.generation)?;
            end = end.min(flip.at);
            if self.seq >= end {
                self.generation = cx.file.generation();
                let removed = flip.removed.clone();
                feed.packed = Some(pb::Packed { generation: self.generation.0, removed });
            }
        }
        let mut count = 0;
        while self.seq < end && feed.changes.len() < CHANGES_MAX && count < CHANGED_OIDS_MAX {
            let (commit_id, oids) = cx.file.checker().transaction(self.seq.next())?;
            self.seq = self.seq.next();
            count += oids.len();
            let commit_id = commit_id.0.to_vec().into();
            let oids = oids.iter().map(|oid| oid.0).collect();
            feed.changes.push(pb::Change { seq: self.seq.0, commit_id, oids });
        }
        Some(feed)
    }

    fn gap(&mut self, cx: &Context) -> pb::Feed {
        self.seq = newest(cx);
        self.generation = cx.file.generation();
        let has_root = cx.file.shelf().contains(Oid::ROOT);
        let proved_from = self.unproved.take().unwrap_or_default().0;
        let gap = pb::Gap { seq: self.seq.0, generation: self.generation.0, has_root, proved_from };
        pb::Feed { gap: Some(gap), ..pb::Feed::default() }
    }

    fn answer(&mut self, load: pb::Load, reads: &mut u64, cx: &mut Context) {
        let shelf = cx.file.shelf();
        let at = Some(Seq(load.seq)).filter(|at| shelf.knows_state(*at)).unwrap_or(self.seq);
        let oids = load.oids.iter().copied().map(Oid);
        let mut loaded = pb::Loaded { id: load.id, seq: at.0, ..Default::default() };
        let mut bytes = 0;
        for oid in oids.clone() {
            let found = shelf.load_before(oid, at);
            match found.map_err(|error| cx.damage.unread(shelf.generation(), &error)) {
                Ok(Some(Some(rest))) if self.pieces.is_long(&rest) => {
                    if loaded.objects.is_empty() {
                        let generation = shelf.generation();
                        let long = LongRecord { load, generation, at, rest, offset: 0 };
                        return self.pieces.add(long);
                    }
                }
                Ok(record) => {
                    let record = record.expect("the state is known").unwrap_or_default();
                    bytes += record.len();
                    let current = shelf.is_unchanged(oid, at, self.seq);
                    loaded.objects.push(pb::Version { record, current });
                    if bytes < LOADED_BYTES_MAX {
                        continue;
                    }
                }
                Err(_) if !loaded.objects.is_empty() => {}
                Err(ReadError::Damaged) => {}
                Err(ReadError::Failed(why)) => loaded.failed = why,
                Err(ReadError::NotCached) => {
                    *reads += 1;
                    let conn = ConnId(FIRST_READ + *reads);
                    let read = shelf.prefetch(&Vec::from_iter(oids), at);
                    cx.out.push(Action::Prefetch { conn, read });
                    return self.reading.push((conn, load));
                }
            }
            break;
        }
        self.sent_bytes += bytes as u64;
        self.send(Kind::Loaded(loaded), cx);
    }

    fn send(&self, kind: Kind, cx: &mut Context) {
        cx.out.push(Action::on_link(self.link, self.incarnation, kind));
    }
}
