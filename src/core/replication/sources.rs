//! Chooses the node from which each block of a base is fetched.
//!
//! Any other member may have the base. All are asked whether they do, and asked again if they do not answer or say no.
//! A block is requested from the node that has the base and the fewest open requests. The master is asked only if no
//! other node has the base, since it is busy with commits. Limits for the number of open requests and for bytes per
//! second bound memory and load.
//!
//! A block that a source does not have is requested from another. A source that does not answer in time loses its
//! requests and gets more time the next time, since a slow connection is not a dead one. A source that sends data that
//! does not match the list is *refused* for a while, which doubles each time.
//!
//! Nothing here knows what is in a block.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::delays::{
    RetryTimer, SOURCE_PATIENCE_MS, SOURCE_PATIENCE_MS_MAX, SOURCE_PROBE_AGAIN_MS,
    SOURCE_REFUSED_MS, SOURCE_REFUSED_MS_MAX,
};
use crate::types::{NodeId, Now};

/// Limits for blocks that are requested or being written: in total, and for each source.
const BLOCKS_IN_FLIGHT_MAX: usize = 6;
const REQUESTS_PER_SOURCE_MAX: usize = 3;
/// After this many questions without an answer, a node counts as not having the base.
const UNANSWERED_PROBES_MAX: u32 = 3;
/// A source that lacks this many blocks in succession does not have the base.
const ABSENT_BLOCKS_IN_A_ROW_MAX: u32 = 3;

/// The members that may have the base.
#[derive(Default, Serialize, Deserialize)]
pub struct BaseFetchSources {
    peers: BTreeMap<NodeId, FetchSourceHealth>,
    master: Option<NodeId>,
}

/// What is known about one member as a source of the base: whether it has the base, and how well it answers.
#[derive(Default, Serialize, Deserialize)]
struct FetchSourceHealth {
    /// Whether the source has the base; None if it has not answered.
    has_base: Option<bool>,
    probe_timer: RetryTimer,
    sent_probe_count: u32,
    last_reply_at: Option<Now>,
    reply_timeout_ms: u64,
    refused_until_us: u64,
    ban_count: u32,
    absent_block_streak: u32,
    /// When a part of a long answer has last arrived.
    last_part_at: Now,
}

impl FetchSourceHealth {
    fn new() -> FetchSourceHealth {
        FetchSourceHealth { reply_timeout_ms: SOURCE_PATIENCE_MS, ..Default::default() }
    }
}

impl BaseFetchSources {
    pub fn new(peers: impl IntoIterator<Item = NodeId>) -> BaseFetchSources {
        let peers = peers.into_iter().map(|id| (id, FetchSourceHealth::new())).collect();
        BaseFetchSources { peers, master: None }
    }

    /// Sets the node to ask last.
    pub fn set_master(&mut self, master: Option<NodeId>) {
        self.master = master;
    }

    /// Begins a new attempt: all members are asked again. Refusals stay in force.
    pub fn reset_for_new_attempt(&mut self) {
        for source in self.peers.values_mut() {
            let FetchSourceHealth { refused_until_us, ban_count, .. } = *source;
            *source = FetchSourceHealth { refused_until_us, ban_count, ..FetchSourceHealth::new() };
        }
    }

    pub fn take_peers_to_probe(&mut self, now: Now) -> Vec<NodeId> {
        let due = |source: &FetchSourceHealth| {
            source.has_base != Some(true) && source.probe_timer.is_due(SOURCE_PROBE_AGAIN_MS, now)
        };
        let mut probed = Vec::new();
        for (id, source) in self.peers.iter_mut().filter(|(_, source)| due(source)) {
            source.probe_timer = RetryTimer::since(now);
            source.sent_probe_count += 1;
            probed.push(*id);
        }
        probed
    }

    pub(crate) fn on_probe_reply(&mut self, from: NodeId, has: bool, now: Now) {
        if let Some(source) = self.peers.get_mut(&from) {
            source.has_base = Some(has);
            source.last_reply_at = Some(now);
        }
    }

    /// The connection to this peer was opened or closed. Requests may be lost, and it may be another process.
    pub fn on_connection_changed(&mut self, peer: NodeId, up: bool) {
        if let Some(source) = self.peers.get_mut(&peer) {
            source.has_base = source.has_base.filter(|has| *has && up);
            source.probe_timer.reset();
            source.sent_probe_count = 0;
        }
    }

    /// The sources that have the base and are not refused, with the master last.
    pub fn usable_sources(&self, now: Now) -> Vec<NodeId> {
        let usable = |source: &FetchSourceHealth| {
            source.has_base == Some(true) && source.refused_until_us <= now.mono_us
        };
        let all = self.peers.iter().filter(|(_, source)| usable(source)).map(|(id, _)| *id);
        let (mut others, spared): (Vec<_>, Vec<_>) = all.partition(|id| Some(*id) != self.master);
        others.extend(spared);
        others
    }

    /// Whether no member has the base, as far as they answer. A refused source may be usable again later.
    pub fn all_lack_base_or_are_silent(&self) -> bool {
        self.peers.values().all(|source| match source.has_base {
            Some(has) => !has,
            None => source.sent_probe_count >= UNANSWERED_PROBES_MAX,
        })
    }

    /// Whether every member has said that it does not have the base. A missing answer does not count.
    pub fn all_report_lacking_base(&self) -> bool {
        self.peers.values().all(|source| source.has_base == Some(false))
    }

    pub fn mark_as_lacking_base(&mut self, peer: NodeId) {
        if let Some(source) = self.peers.get_mut(&peer) {
            source.has_base = Some(false);
        }
    }

    /// The peer sent wrong data. Returns for how many milliseconds it is not asked.
    pub fn ban_for_wrong_data(&mut self, peer: NodeId, now: Now) -> u64 {
        let Some(source) = self.peers.get_mut(&peer) else { return 0 };
        let ms = (SOURCE_REFUSED_MS << source.ban_count.min(10)).min(SOURCE_REFUSED_MS_MAX);
        source.ban_count += 1;
        source.refused_until_us = now.mono_us + 1000 * ms;
        ms
    }

    fn mark_heard_from(&mut self, peer: NodeId, now: Now) {
        if let Some(source) = self.peers.get_mut(&peer) {
            source.last_reply_at = Some(now);
            source.reply_timeout_ms = SOURCE_PATIENCE_MS;
        }
    }

    /// `last_part_at` says when a part of a long answer has last arrived from a peer.
    pub(crate) fn note_parts(&mut self, last_part_at: impl Fn(NodeId) -> Now) {
        self.peers.iter_mut().for_each(|(id, source)| source.last_part_at = last_part_at(*id));
    }

    /// From when the wait for an answer of this peer counts.
    pub(crate) fn awaited_since(&self, peer: NodeId, requested_at: Now) -> Now {
        self.peers.get(&peer).map_or(requested_at, |source| source.last_part_at.max(requested_at))
    }

    /// Whether the peer has been silent for too long since it was asked at `requested_at`.
    pub fn has_timed_out(&self, peer: NodeId, requested_at: Now, now: Now) -> bool {
        let requested_at = self.awaited_since(peer, requested_at);
        self.peers.get(&peer).is_none_or(|source| {
            let since = source.last_reply_at.map_or(requested_at, |heard| heard.max(requested_at));
            now.since_ms(since) >= source.reply_timeout_ms
        })
    }

    pub fn double_reply_timeout(&mut self, peer: NodeId) {
        if let Some(source) = self.peers.get_mut(&peer) {
            source.reply_timeout_ms = (2 * source.reply_timeout_ms).min(SOURCE_PATIENCE_MS_MAX);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum BlockState {
    Missing,
    Requested {
        source: NodeId,
        requested_at: Now,
    },
    /// Verified and being written.
    Writing,
    Have,
}

impl BlockState {
    fn is_requested_from(self, peer: NodeId) -> bool {
        matches!(self, BlockState::Requested { source, .. } if source == peer)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockFetchRequest {
    pub source: NodeId,
    pub block_index: u64,
    pub has_failed_elsewhere: bool,
}

/// Which blocks are here, and which are requested.
#[derive(Default, Serialize, Deserialize)]
pub struct BlockFetchScheduler {
    blocks: Vec<BlockState>,
    next_new_block: usize,
    /// Blocks that must be requested again. They go before the one at `next_new_block`.
    blocks_to_retry: BTreeSet<usize>,
    /// By block: the sources that could not provide it.
    failed_sources_by_block: BTreeMap<usize, BTreeSet<NodeId>>,
    under_way: BTreeSet<usize>,
    stored_block_count: usize,
    bytes_per_s_max: Option<u64>,
    throttled_until_us: u64,
}

impl BlockFetchScheduler {
    /// `have`: for each block, whether it is already here.
    pub fn new(have: Vec<bool>, bytes_per_s_max: Option<u64>) -> BlockFetchScheduler {
        let count = have.iter().filter(|have| **have).count();
        let block = |have| if have { BlockState::Have } else { BlockState::Missing };
        let blocks = have.into_iter().map(block).collect();
        BlockFetchScheduler {
            blocks,
            stored_block_count: count,
            bytes_per_s_max,
            ..Default::default()
        }
    }

    pub fn check_invariants(&self) {
        let count = |is_counted: fn(&BlockState) -> bool| {
            self.blocks.iter().filter(|block| is_counted(block)).count()
        };
        invariant!(
            self.stored_block_count == count(|block| *block == BlockState::Have),
            "the stored blocks are counted"
        );
        let under_way =
            count(|block| matches!(block, BlockState::Requested { .. } | BlockState::Writing));
        invariant!(
            self.under_way.len() == under_way,
            "a block is under way while it is requested or written"
        );
        let is_forgotten = |block: usize| {
            self.blocks[block] == BlockState::Missing && !self.blocks_to_retry.contains(&block)
        };
        invariant!(
            !(0..self.next_new_block).any(is_forgotten),
            "a missing block will be requested"
        );
    }

    pub fn is_complete(&self) -> bool {
        self.stored_block_count == self.blocks.len()
    }

    /// The next block to request, and from which source. `len` returns the length of a block.
    pub fn next(
        &mut self,
        sources: &BaseFetchSources,
        now: Now,
        len: impl Fn(u64) -> u64,
    ) -> Option<BlockFetchRequest> {
        if self.under_way.len() >= BLOCKS_IN_FLIGHT_MAX || now.mono_us < self.throttled_until_us {
            return None;
        }
        let block = self.first_missing_block()?;
        let source = self.choose_source(block, sources, now)?;
        self.blocks_to_retry.remove(&block);
        self.under_way.insert(block);
        self.blocks[block] = BlockState::Requested { source, requested_at: now };
        if let Some(max) = self.bytes_per_s_max {
            let from = self.throttled_until_us.max(now.mono_us.saturating_sub(100_000));
            self.throttled_until_us = from + len(block as u64) * 1_000_000 / max.max(1);
        }
        let has_failed_elsewhere = self.failed_sources_by_block.contains_key(&block);
        Some(BlockFetchRequest { source, block_index: block as u64, has_failed_elsewhere })
    }

    pub(crate) fn set_bytes_per_s_max(&mut self, bytes_per_s_max: Option<u64>) {
        if self.bytes_per_s_max != bytes_per_s_max {
            (self.bytes_per_s_max, self.throttled_until_us) = (bytes_per_s_max, 0);
        }
    }

    /// The time at which the rate limit allows `next` to request another block. None if there is no rate limit, no
    /// block is left to request, or the greatest number of requests is under way.
    pub fn next_request_due_us(&self) -> Option<u64> {
        let waits = self.under_way.len() < BLOCKS_IN_FLIGHT_MAX
            && self.stored_block_count + self.under_way.len() < self.blocks.len();
        (waits && self.bytes_per_s_max.is_some()).then_some(self.throttled_until_us)
    }

    fn first_missing_block(&mut self) -> Option<usize> {
        if let Some(block) = self.blocks_to_retry.first() {
            return Some(*block);
        }
        while self
            .blocks
            .get(self.next_new_block)
            .is_some_and(|block| *block != BlockState::Missing)
        {
            self.next_new_block += 1;
        }
        Some(self.next_new_block).filter(|block| *block < self.blocks.len())
    }

    /// The source with the fewest open requests that has not failed to provide this block, the master only if there is
    /// no other. If all have failed, all are tried again.
    fn choose_source(&mut self, block: usize, from: &BaseFetchSources, now: Now) -> Option<NodeId> {
        let usable = from.usable_sources(now);
        if let Some(failed) = self.failed_sources_by_block.get(&block)
            && usable.iter().all(|id| failed.contains(id))
        {
            self.failed_sources_by_block.remove(&block);
        }
        let failed = self.failed_sources_by_block.get(&block);
        let able = |id: &NodeId| failed.is_none_or(|peers| !peers.contains(id));
        let able: Vec<NodeId> = usable.into_iter().filter(able).collect();
        let free = able.iter().filter(|id| able.len() == 1 || Some(**id) != from.master);
        let (busy, of) = free.map(|id| (self.open_request_count(*id), *id)).min()?;
        (busy < REQUESTS_PER_SOURCE_MAX).then_some(of)
    }

    fn open_request_count(&self, peer: NodeId) -> usize {
        self.under_way.iter().filter(|block| self.blocks[**block].is_requested_from(peer)).count()
    }

    /// A source has sent this block. Returns whether it is still needed. A late answer is as good as any other.
    pub fn note_reply_is_needed(
        &mut self,
        sources: &mut BaseFetchSources,
        from: NodeId,
        block: u64,
        now: Now,
    ) -> bool {
        sources.mark_heard_from(from, now);
        let block = self.blocks.get(block as usize);
        matches!(block, Some(BlockState::Missing | BlockState::Requested { .. }))
    }

    pub fn on_block_verified(&mut self, sources: &mut BaseFetchSources, from: NodeId, block: u64) {
        if let Some(source) = sources.peers.get_mut(&from) {
            source.absent_block_streak = 0;
        }
        let block = block as usize;
        self.blocks_to_retry.remove(&block);
        self.under_way.insert(block);
        self.blocks[block] = BlockState::Writing;
    }

    pub fn on_block_written(&mut self, block: u64) {
        let block = block as usize;
        if self.under_way.remove(&block) {
            self.blocks[block] = BlockState::Have;
            self.failed_sources_by_block.remove(&block);
            self.stored_block_count += 1;
        }
    }

    /// The data that `from` sent does not match this block's hash. All its requests go to other sources.
    pub fn on_corrupt_block(&mut self, from: NodeId, block: u64) {
        self.record_failed_source(from, block);
        self.requeue_requests_to(from, true);
    }

    pub fn on_block_absent(&mut self, sources: &mut BaseFetchSources, from: NodeId, block: u64) {
        self.record_failed_source(from, block);
        let Some(source) = sources.peers.get_mut(&from) else { return };
        source.absent_block_streak += 1;
        if source.absent_block_streak >= ABSENT_BLOCKS_IN_A_ROW_MAX {
            source.absent_block_streak = 0;
            source.has_base = Some(false);
            self.requeue_requests_to(from, true);
        }
    }

    fn record_failed_source(&mut self, from: NodeId, block: u64) {
        let block = block as usize;
        self.failed_sources_by_block.entry(block).or_default().insert(from);
        if self.blocks[block].is_requested_from(from) {
            self.requeue_block(block);
        }
    }

    fn requeue_block(&mut self, block: usize) {
        self.blocks[block] = BlockState::Missing;
        self.under_way.remove(&block);
        self.blocks_to_retry.insert(block);
    }

    /// Frees the requests to this peer for other sources. `failed` says that it could not provide the blocks.
    pub fn requeue_requests_to(&mut self, peer: NodeId, failed: bool) {
        let is_requested = |block: &usize| self.blocks[*block].is_requested_from(peer);
        let requested: Vec<usize> = self.under_way.iter().copied().filter(is_requested).collect();
        for block in requested {
            self.requeue_block(block);
            if failed {
                self.failed_sources_by_block.entry(block).or_default().insert(peer);
            }
        }
    }

    /// Frees the requests to sources that were silent for too long. Returns these sources.
    pub fn requeue_timed_out_requests(
        &mut self,
        sources: &mut BaseFetchSources,
        now: Now,
    ) -> Vec<NodeId> {
        let mut silent_peers = BTreeSet::new();
        for block in self.under_way.clone() {
            let BlockState::Requested { source: of, requested_at } = self.blocks[block] else {
                continue;
            };
            if sources.has_timed_out(of, requested_at, now) {
                self.record_failed_source(of, block as u64);
                silent_peers.insert(of);
            }
        }
        silent_peers.iter().for_each(|peer| sources.double_reply_timeout(*peer));
        silent_peers.into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
