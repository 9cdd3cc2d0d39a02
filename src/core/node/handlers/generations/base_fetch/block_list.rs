//! The first stage of a base fetch: the download of the list of the base's block hashes.

use std::collections::BTreeMap;

use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::delays::{LIST_AGAIN_MS, LIST_PATIENCE_MS};
use crate::node::state::{HandlerResult, refuse};
use crate::pack::BaseBlockHashes;
use crate::pack::blocks::PartialHashList;
use crate::replication::sources::BaseFetchSources;
use crate::types::{NodeId, Now};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BlockListDownload {
    pending_request: Option<(NodeId, Now)>,
    partial_list: Option<(NodeId, PartialHashList)>,
    /// Peers that could not send the list, and when they were last asked.
    peers_to_retry_later: BTreeMap<NodeId, Now>,
}

/// What an answer has brought.
pub(super) enum ListProgress {
    /// The answer was not asked for, or is a repetition.
    Nothing,
    /// The next request is due.
    Incomplete,
    Complete(BaseBlockHashes),
}

impl BlockListDownload {
    /// The peer to ask now, if any, and the first hash to ask for.
    pub(super) fn take_due_request(
        &mut self,
        sources: &BaseFetchSources,
        now: Now,
    ) -> Option<(NodeId, u64)> {
        if let Some((peer, at)) = self.pending_request {
            if now.since_ms(sources.awaited_since(peer, at)) < LIST_PATIENCE_MS {
                return None;
            }
            self.peers_to_retry_later.insert(peer, now);
        }
        self.pending_request = None;
        let usable = sources.usable_sources(now);
        let may_retry = |peer: &&NodeId| {
            let last_try = self.peers_to_retry_later.get(peer);
            last_try.is_none_or(|at| now.since_ms(*at) >= LIST_AGAIN_MS)
        };
        let sender = self.partial_list.as_ref().map(|(peer, _)| *peer);
        let sender = usable.iter().filter(may_retry).find(|peer| Some(**peer) == sender);
        let peer = *sender.or_else(|| usable.iter().find(may_retry))?;
        self.partial_list.take_if(|(sender, _)| *sender != peer);
        self.pending_request = Some((peer, now));
        Some((peer, self.next_missing()))
    }

    pub(super) fn on_connection_changed(&mut self, peer: NodeId) {
        self.pending_request.take_if(|(source, _)| *source == peer);
    }

    /// Handles a part of the list from a peer, or its reply that it cannot send the list.
    pub(super) fn on_answer(
        &mut self,
        from: NodeId,
        answer: &pb::BlockList,
        block_bytes: u64,
        sources: &mut BaseFetchSources,
        now: Now,
    ) -> HandlerResult<ListProgress> {
        let is_asked = self.pending_request.is_some_and(|(peer, _)| peer == from);
        if !is_asked || answer.first != self.next_missing() {
            return Ok(ListProgress::Nothing);
        }
        self.pending_request = None;
        if answer.hashes.is_empty() {
            self.peers_to_retry_later.insert(from, now);
            if !answer.has_file {
                sources.mark_as_lacking_base(from);
            }
            return Ok(ListProgress::Incomplete);
        }
        self.add_part(from, answer, block_bytes).or_else(|why| {
            sources.ban_for_wrong_data(from, now);
            refuse(format!("block list: {}", why.reason()))
        })
    }

    fn next_missing(&self) -> u64 {
        self.partial_list.as_ref().map_or(0, |(_, parts)| parts.next_missing())
    }

    /// After an error, the earlier parts are dropped too.
    fn add_part(
        &mut self,
        from: NodeId,
        answer: &pb::BlockList,
        block_bytes: u64,
    ) -> HandlerResult<ListProgress> {
        let earlier = self.partial_list.take();
        if answer.block_bytes != block_bytes {
            return refuse(format!("blocks of {} bytes", answer.block_bytes));
        }
        let mut parts = match earlier {
            Some((_, parts)) => parts,
            None => PartialHashList::new(answer.base_len, block_bytes)?,
        };
        if parts.add_hashes(answer.base_len, answer.first, &answer.hashes)? {
            return Ok(ListProgress::Complete(parts.into_complete_list()));
        }
        self.partial_list = Some((from, parts));
        Ok(ListProgress::Incomplete)
    }
}
