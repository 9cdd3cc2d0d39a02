//! Sends each slave the transactions that it is missing, and the committed position.

use std::ops::Range;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;

use super::Replicator;
use crate::node::state::{Context, local_file, memory};
use crate::replication::follower::{AppendPayload, FollowerProgress, NextAppend};
use crate::replication::wire;
use crate::shelf::{self, ShelfError};
use crate::types::{NodeId, Tip};

/// Bytes of transactions that are sent to one slave in one step. Its acknowledgements cause the next steps.
const SLAVE_BYTES_PER_STEP: u64 = 4 << 20;

impl Replicator {
    pub fn on_peer_up(&mut self, peer: NodeId, cx: &Context) {
        if let Some(follower) = self.followers.get_mut(&peer) {
            follower.on_reconnected(cx.now);
        }
    }

    /// When the master must next send something to a slave, in microseconds of the monotonic clock.
    pub fn next_send_to_slaves_us(&self, cx: &Context) -> Option<u64> {
        let due =
            self.followers.values().filter_map(|follower| follower.next_send_due_us()).min()?;
        // Data that must be repaired or fetched before it can be sent is tried again after 20 ms, not at once.
        let waits = local_file::first_suspect_offset(cx).is_some()
            || self.catch_up_prefetcher.has_pending_prefetch();
        let soonest = if waits { cx.now.mono_us + 20_000 } else { 0 };
        Some(due.max(soonest))
    }

    pub fn transferred_bytes(&self) -> u64 {
        self.followers.values().map(FollowerProgress::transferred_bytes).sum()
    }

    /// A slave acknowledges a long transaction only at its end. Until then, its heartbeats tell what its disk has done.
    pub fn note_stored_parts(&mut self, cx: &Context) {
        for (id, follower) in &mut self.followers {
            if let Some(beat) = cx.peers.health().heartbeat(*id)
                && beat.partly_stored_bytes > 0
                && beat.in_step
                && beat.promised == self.epoch.0
                && let Some(durable) =
                    beat.position.as_ref().and_then(|position| position.tip.as_ref())
                && !mutant!(PartsAreNoProgress)
            {
                follower.on_parts_stored(durable.offset, beat.partly_stored_bytes);
            }
        }
    }

    pub fn send_appends_to_slaves(&mut self, cx: &mut Context) {
        let slaves: Vec<NodeId> = self.followers.keys().copied().collect();
        for id in slaves {
            let mut sent_bytes = 0;
            while sent_bytes < SLAVE_BYTES_PER_STEP
                && let Some(plan) = self.plan_append(id, cx)
            {
                match self.send_append(id, plan, cx) {
                    0 => break,
                    bytes => sent_bytes += bytes,
                }
            }
        }
    }

    fn plan_append(&mut self, id: NodeId, cx: &mut Context) -> Option<NextAppend> {
        let shelf = cx.file.shelf();
        // A slave sends its clients' commits again when it has applied the epoch start.
        let awaited = cx.peers.awaited_seq_by_node().get(&id).copied();
        let awaited = awaited.unwrap_or_default().max(self.start_seq);
        let end_of = |seq| shelf.end_of(seq);
        let follower = self.followers.get_mut(&id)?;
        if follower.durable_tip().seq < cx.file.tip().seq {
            follower.set_window_limit(memory::window_bytes_max(id, cx));
        }
        follower.plan_next_append(cx.file.tip(), cx.file.committed(), awaited, end_of, cx.now)
    }

    /// Whether the slave must learn of a new committed position. This is sent even if transactions cannot be.
    fn must_announce_commit_to(&self, id: NodeId, cx: &Context) -> bool {
        self.followers.get(&id).is_some_and(|follower| {
            follower.is_streaming() && follower.is_commit_unannounced(cx.file.committed())
        })
    }

    /// Sends the planned append to a slave. Returns how many bytes of transactions were sent.
    fn send_append(&mut self, id: NodeId, plan: NextAppend, cx: &mut Context) -> u64 {
        // A slave is never ahead of this node. But a guessed position may belong to a file that this node has replaced.
        let Ok(Some(prev)) = cx.file.shelf().tip_at(plan.prev.seq.min(cx.file.tip().seq)) else {
            return 0;
        };
        let sound = undamaged_bytes_from(prev.offset, cx);
        let needed = match plan.payload {
            AppendPayload::Nothing | AppendPayload::Piece { byte_count: 0, .. } => 0,
            _ => cx.file.shelf().end_of(prev.seq.next()).map_or(0, |end| end - prev.offset),
        };
        let range = file_range_of(plan.payload, &prev);
        let must_wait = needed > sound
            || (needed > 0 && !self.catch_up_prefetcher.check_cached_or_prefetch(id, range, cx));
        let payload = if must_wait { AppendPayload::Nothing } else { plan.payload };
        if must_wait && !self.must_announce_commit_to(id, cx) {
            return 0;
        }
        let (data, piece) = match read_payload(&prev, payload, sound, cx) {
            Ok(read) => read,
            Err(error) if local_file::record_damage_from_error(&error, cx) => return 0,
            Err(error) => {
                cx.fail(&format!("can't read transactions that the slaves lack: {error}"));
                return 0;
            }
        };
        let upto = if data.is_empty() { prev } else { last_transaction_end(prev.offset, &data) };
        let mut commit = cx.file.committed();
        if mutant!(LocalAnnounced) {
            commit = commit.max(cx.acknowledged_position.seq());
        }
        let commit = cx.file.shelf().tip_at(commit).ok().flatten().unwrap_or_default();
        let Some(follower) = self.followers.get_mut(&id) else { return 0 };
        let bytes = piece.as_ref().map_or(data.len(), |(_, piece)| piece.data.len()) as u64;
        match &piece {
            Some((end, piece)) => {
                follower.on_piece_sent(*end, piece.offset, bytes, commit.seq, cx.now)
            }
            None => follower.on_append_sent(upto, bytes, commit.seq, cx.now),
        }
        let append = pb::Append {
            epoch: self.epoch.0,
            boot: cx.setup.boot.0,
            generation: cx.file.generation().0,
            base_hash: wire::put_chain(cx.file.base_hash()),
            prev: Some(wire::encode_tip(&prev)),
            transactions: data,
            want_reply: plan.want_reply,
            commit: Some(wire::encode_tip(&commit)),
            acknowledged_seq: cx.acknowledged_position.seq().0,
            number: plan.append_number,
            authors: self
                .authors
                .between(prev.seq, piece.as_ref().map_or(upto, |(end, _)| *end).seq),
            piece: piece.map(|(_, piece)| Box::new(piece)),
        };
        cx.send(id, Kind::Append(append));
        bytes
    }
}

/// The bytes of the file that are read, at most, for a payload after `prev`.
fn file_range_of(payload: AppendPayload, prev: &Tip) -> Range<u64> {
    let (from, bytes) = match payload {
        AppendPayload::Nothing => (prev.offset, 0),
        AppendPayload::Whole { bytes_max, .. } => (prev.offset, bytes_max),
        AppendPayload::Piece { offset, byte_count: bytes } => (prev.offset + offset, bytes),
    };
    from..from.saturating_add(bytes)
}

/// A piece of a long transaction, with the end of that transaction.
type PieceWithEnd = (Tip, pb::Piece);

/// Reads whole transactions, within the `sound` bytes after `prev`, or else a piece of one.
fn read_payload(
    prev: &Tip,
    payload: AppendPayload,
    sound: u64,
    cx: &Context,
) -> Result<(Bytes, Option<PieceWithEnd>), ShelfError> {
    Ok(match payload {
        AppendPayload::Whole { bytes_max, one_at_least }
            if (one_at_least || cx.file.shelf().has_short(prev.offset, bytes_max))
                && prev.offset < cx.file.tip().offset =>
        {
            (read_back(prev.offset, bytes_max.min(sound), cx)?, None)
        }
        AppendPayload::Piece { offset, byte_count } => {
            (Bytes::new(), Some(cx.file.read_transaction_piece(prev, offset, byte_count)?))
        }
        AppendPayload::Whole { .. } | AppendPayload::Nothing => (Bytes::new(), None),
    })
}

/// How many bytes of the file can be read from `from` on, as far as is known. Damaged blocks cannot be sent before
/// they are repaired.
fn undamaged_bytes_from(from: u64, cx: &Context) -> u64 {
    match cx.damage.first_suspect_between(cx.file.generation(), from, u64::MAX) {
        // What is not on the disk yet is in memory.
        Some(block) if from < cx.file.durable().offset => block.saturating_sub(from),
        _ => u64::MAX,
    }
}

/// Reads complete transactions from this node's file. Their format is checked again, since a disk can return other
/// bytes than were written.
fn read_back(offset: u64, bytes_max: u64, cx: &Context) -> Result<Bytes, ShelfError> {
    let data = cx.file.shelf().read_range(offset, bytes_max)?;
    for tx in shelf::split_transactions(&data) {
        let parsed = tx.and_then(shelf::parse);
        parsed.map_err(|error| ShelfError::Corrupt {
            name: cx.file.shelf().name().to_string(),
            offset,
            seq: cx.file.tip().seq,
            why: error.to_string(),
        })?;
    }
    Ok(data)
}

/// The end of the last transaction in `data`, which contains complete transactions and begins at `offset`.
fn last_transaction_end(offset: u64, data: &[u8]) -> Tip {
    let last = shelf::split_transactions(data).last().expect("not empty").expect("our own file");
    let begins = offset + (data.len() - last.len()) as u64;
    shelf::parse(last).expect("our own file").tip(begins)
}
