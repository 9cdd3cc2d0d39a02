//! Appends the transactions of an epoch, and decides which answers of the slaves count as acknowledgements. It commits
//! nothing itself: `Master` does.

mod authors;
pub mod missed;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::durus::ForwardedCommit;
use crate::milestones::{self, Milestone};
use crate::node::state::{Context, HandlerResult, local_file, members, refuse};
use crate::replication::follower::{AppendAck, FollowerProgress};
use crate::replication::points::find_newest_common_point;
use crate::replication::quorum::QuorumAckTracker;
use crate::replication::{self, MasterPositions, wire};
use crate::shelf::{self, DraftHasher, TransactionKind, TxBuilder, TxMeta};
use crate::types::{CommitId, Epoch, NodeId, Seq, Tip};

/// The replication of an epoch that has started.
#[derive(Serialize, Deserialize)]
pub struct Replicator {
    epoch: Epoch,
    /// The seq of the epoch start.
    start_seq: Seq,
    acks: QuorumAckTracker,
    /// Members that are not voters follow, too, but their acknowledgements do not count.
    followers: BTreeMap<NodeId, FollowerProgress>,
    catch_up_prefetcher: missed::CatchUpPrefetcher,
    authors: authors::UnsentAuthors,
}

/// A long transaction that is built and hashed, except for its chain record.
#[derive(Serialize, Deserialize)]
pub enum PreparedTx {
    Copied(TxBuilder),
    InPlace(DraftHasher),
}

/// The positions in a slave's answer, after the check of their format.
struct ParsedAck {
    durable_tip: Tip,
    written_tip: Tip,
    last_append_number: u64,
    /// The end of the transaction after `written_tip`, and how many bytes of it have arrived.
    partial_transaction: Option<(Tip, u64)>,
    is_recovering: bool,
}

impl Replicator {
    pub(super) fn new(epoch: Epoch, voters: &[NodeId], start_seq: Seq) -> Replicator {
        Replicator {
            epoch,
            start_seq,
            acks: QuorumAckTracker::new(voters.iter().copied(), start_seq),
            followers: BTreeMap::new(),
            catch_up_prefetcher: missed::CatchUpPrefetcher::default(),
            authors: authors::UnsentAuthors::default(),
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn start_seq(&self) -> Seq {
        self.start_seq
    }

    pub fn acks(&self) -> &QuorumAckTracker {
        &self.acks
    }

    pub fn followers(&self) -> &BTreeMap<NodeId, FollowerProgress> {
        &self.followers
    }

    pub fn check_invariants(&self, cx: &Context) {
        let positions = MasterPositions {
            master: cx.setup.id,
            epoch_start: self.start_seq,
            tip: cx.file.tip(),
            durable: cx.file.durable().seq,
            committed: cx.file.committed(),
        };
        invariant!(
            positions.tip.epoch == self.epoch,
            "only the master's epoch appends to its file"
        );
        replication::check_invariants(&self.acks, &self.followers, &positions);
    }

    /// Makes every other data member a slave. A new slave's stream begins at the end of this node's file.
    pub fn match_followers_to_members(&mut self, cx: &Context) {
        let slaves = members::other_data_members(cx);
        self.followers.retain(|id, _| slaves.contains(id));
        for id in slaves {
            let new = || FollowerProgress::new(cx.file.tip(), cx.setup.pacing, cx.now);
            self.followers.entry(id).or_insert_with(new);
        }
    }

    /// Appends a transaction of this epoch in memory and gives it to the disk. `stream` sends it to the slaves at the
    /// same time. Without a commit, it is the epoch start.
    pub fn append_own(
        &mut self,
        commit: Option<Arc<ForwardedCommit>>,
        prepared: Option<PreparedTx>,
        cx: &mut Context,
    ) {
        let (kind, commit_id, records) = match &commit {
            Some(commit) => (TransactionKind::Commit, commit.commit_id, &commit.records[..]),
            None => (TransactionKind::EpochStart, CommitId::NONE, &[][..]),
        };
        let tip = cx.file.tip();
        // The time of a transaction is never before that of the previous one.
        let time_us = if !mutant!(TimeGoesBack) {
            cx.clock.next_transaction_us(cx.file.shelf().last_time_us())
        } else {
            cx.now.wall_us
        };
        let meta = &TxMeta { kind, epoch: self.epoch, seq: tip.seq.next(), time_us, commit_id };
        let author =
            commit.as_ref().map_or_default(|it| Bytes::copy_from_slice(it.client_name.as_bytes()));
        milestones::record_milestone(Milestone::Authored(commit_id, author.clone()));
        let stored_seq = self.followers.values().map(|slave| slave.durable_tip().seq).min();
        self.authors.add(meta.seq, author, stored_seq.unwrap_or(meta.seq));
        let built = match prepared {
            Some(PreparedTx::Copied(builder)) if builder.follows(&tip.chain) => {
                builder.finish(meta)
            }
            Some(PreparedTx::InPlace(hasher)) if hasher.follows(&tip.chain) => {
                // Its records share the draft's memory.
                drop(commit);
                hasher.finish(meta)
            }
            _ => shelf::build(&tip.chain, meta, records),
        };
        let tx = shelf::parse(&built.bytes).expect("a transaction that was just built");
        assert!(meta.epoch >= tip.epoch, "ChainEpochMonotone: {} after {tip}", meta.epoch);
        cx.file.append_in_memory(&tx, built.bytes.clone());
        local_file::write_appended(tip.offset, built.bytes, cx);
        if mutant!(OwnUnsyncedCounts) {
            self.acks.record_ack(cx.setup.id, meta.seq);
        }
    }

    /// Counts the durable part of this node's file, once it includes the epoch start. Returns whether that is news.
    pub(super) fn record_own_ack(&mut self, cx: &Context) -> bool {
        let seq = cx.file.durable().seq;
        seq >= self.start_seq && self.acks.record_ack(cx.setup.id, seq)
    }

    /// A slave reports its position, or that an append did not match its file. Returns whether a voter has
    /// acknowledged more than before.
    pub(super) fn record_reply(
        &mut self,
        from: NodeId,
        reply: pb::AppendReply,
        cx: &mut Context,
    ) -> HandlerResult<bool> {
        // An acknowledgement names the epoch, the boot, the generation and the base hash. If one of them differs, it is
        // not for this mastership.
        let of_this_epoch = reply.epoch == self.epoch.0 || mutant!(OldEpochReply);
        if !of_this_epoch
            || reply.boot != cx.setup.boot.0
            || reply.generation != cx.file.generation().0
            || reply.base_hash[..] != cx.file.base_hash().0
            || !self.followers.contains_key(&from)
        {
            return Ok(false);
        }
        let text = |error: wire::WireError| format!("append reply: {error}");
        if let Some(bad_after) = &reply.bad_after {
            let bad_after = wire::decode_tip("bad after", Some(&**bad_after)).map_err(text)?;
            slog::warn!(cx.log, "a slave has twice received bytes with a wrong chain: this node checks its own file \
                there"; "node" => from.0, "after" => %bad_after);
            local_file::mark_block_after_tip_suspect(&bad_after, cx);
        }
        let durable_tip = wire::decode_tip("durable", reply.durable.as_ref()).map_err(text)?;
        if !reply.matched {
            let points = wire::decode_tips("points", &reply.points).map_err(text)?;
            self.on_mismatch(from, &points, (!reply.hello).then_some(reply.number), cx)?;
            return Ok(false);
        }
        let written = reply.written.as_ref().map(|tip| wire::decode_tip("written", Some(tip)));
        let incoming = reply.incoming.as_deref().map(wire::decode_piece_progress);
        let ack = ParsedAck {
            durable_tip,
            written_tip: written.transpose().map_err(text)?.unwrap_or(durable_tip),
            last_append_number: reply.number,
            partial_transaction: incoming.transpose().map_err(text)?,
            is_recovering: reply.recovering,
        };
        self.record_slave_ack(from, &ack, cx)
    }

    fn record_slave_ack(
        &mut self,
        from: NodeId,
        ack: &ParsedAck,
        cx: &mut Context,
    ) -> HandlerResult<bool> {
        let ParsedAck { durable_tip, last_append_number, .. } = *ack;
        let find = |tip| cx.file.shelf().has_tip(tip).map_err(|error| error.to_string());
        if !find(&durable_tip)? && !mutant!(AckBySeqOnly) {
            // The slave has transactions of an earlier epoch that this node lacks. The next append will show it the
            // difference.
            return Ok(false);
        }
        // In a continuous stream of complete transactions, this node knows what the slave has written. Otherwise it
        // takes that position from the slave's answer.
        let follower = self.followers.get(&from);
        let needs_position = follower
            .is_some_and(|follower| !follower.is_streaming() || follower.is_sending_pieces());
        let written_tip =
            if needs_position && find(&ack.written_tip)? { ack.written_tip } else { durable_tip };
        let partial_bytes = match ack.partial_transaction {
            Some((end, bytes)) if end.seq == written_tip.seq.next() && find(&end)? => {
                bytes.min(end.offset - written_tip.offset)
            }
            _ => 0,
        };
        if let Some(follower) = self.followers.get_mut(&from) {
            let ack = AppendAck { durable_tip, written_tip, last_append_number, partial_bytes };
            follower.on_ack(ack, cx.now);
        }
        let counts = !ack.is_recovering || mutant!(RecoveringCounts);
        let is_news = counts && self.acks.record_ack(from, durable_tip.seq);
        if is_news {
            cx.peers.health_mut().on_acked(from, self.epoch.0, durable_tip.seq.0);
        }
        Ok(is_news)
    }

    fn on_mismatch(
        &mut self,
        from: NodeId,
        points: &[Tip],
        // The number of the refused append; None if the slave has sent a hello.
        number: Option<u64>,
        cx: &mut Context,
    ) -> HandlerResult {
        let found = find_newest_common_point(points, |tip| cx.file.shelf().has_tip(tip))?;
        let Some(found) = found else {
            let why = format!("node {from} has no common point with this node, not even the seal");
            return refuse(why);
        };
        let Some(newer_mismatch) = found.oldest_mismatch else {
            if let Some(follower) = self.followers.get_mut(&from) {
                follower.on_append_refused(found.point, number.unwrap_or(0));
                if number.is_none() {
                    follower.probe_at_once_from(found.point);
                }
            }
            return Ok(());
        };
        let common = pb::CommonPoint {
            epoch: self.epoch.0,
            boot: cx.setup.boot.0,
            generation: cx.file.generation().0,
            base_hash: wire::put_chain(cx.file.base_hash()),
            point: Some(wire::encode_tip(&found.point)),
            newer_mismatch: Some(wire::encode_tip(&newer_mismatch)),
        };
        cx.send(from, Kind::CommonPoint(common));
        Ok(())
    }
}
