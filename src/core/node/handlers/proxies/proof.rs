//! Decides whether a proxy's position belongs to this node's history.
//!
//! If all disks are restored from snapshots, the cluster uses the same seqs, epochs and oids again, and cannot know
//! that. Only a proxy that kept running remembers the lost history. So a proxy names the chain at its position,
//! and the node compares it with its own.
//!
//! That is impossible if packs have removed the file with that chain. Then it is enough that this process has seen the
//! proxy in its history before, since no process outlives the reset of its disk.

use packmaster_proto::proxy::Follow;
use serde::{Deserialize, Serialize};

use super::feed::newest_seq_for_proxies;
use crate::node::state::Context;
use crate::node::state::local_file::chain_at;
use crate::shelf::Shelf;
use crate::types::{Chain, CommitId, Generation, Seq};

/// A proxy's position when it began to follow this node.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ProxyClaimedPosition {
    pub(super) seq: Seq,
    pub(super) generation: Generation,
    chain: Option<Chain>,
    commit_id: Option<CommitId>,
}

/// Whether a proxy's position belongs to this node's history.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PositionVerdict {
    /// This node has not reached the position yet. If the master has not either, the position is lost.
    Pending,
    Proved,
    /// The proxy must drop its cache, and no commit may be stored that is based on its position.
    Unproved,
    /// This node's history has a different transaction at the position. The proxy's sessions must end.
    Lost,
}

impl ProxyClaimedPosition {
    /// None if the proxy has no position.
    pub fn from_follow_message(follow: &Follow) -> Option<ProxyClaimedPosition> {
        (follow.generation > 0).then(|| ProxyClaimedPosition {
            seq: Seq(follow.seq),
            generation: Generation(follow.generation),
            chain: Chain::from_slice(&follow.chain),
            commit_id: follow.commit_id[..].try_into().ok().map(CommitId),
        })
    }

    /// Checks the position against this node's history. `is_known`: this process has seen the proxy in that history.
    pub fn verify(&self, is_known: bool, cx: &Context) -> PositionVerdict {
        let shelf = cx.file.shelf();
        let newest = newest_seq_for_proxies(cx);
        // A generation begins with an election, whose epoch start comes after every position of an earlier generation.
        let lacks_start = self.generation < shelf.generation() && self.seq == newest;
        if self.seq > newest || self.generation > shelf.generation() || lacks_start {
            return PositionVerdict::Pending;
        }
        if mutant!(PositionNotProved) {
            return PositionVerdict::Proved;
        }
        match self.chain.zip(chain_at(self.generation, self.seq, cx)) {
            Some((theirs, ours)) if theirs == ours => PositionVerdict::Proved,
            Some(_) => PositionVerdict::Lost,
            None if self.has_different_commit_id(shelf) => PositionVerdict::Lost,
            None if is_known => PositionVerdict::Proved,
            None => PositionVerdict::Unproved,
        }
    }

    /// Whether this node has another commit id at the position. A pack changes chains after its cut, but not ids.
    fn has_different_commit_id(&self, shelf: &Shelf) -> bool {
        let Some(theirs) = self.commit_id else { return false };
        self.seq > shelf.cut()
            && matches!(shelf.meta_at(self.seq), Ok(Some(ours)) if ours.commit_id != theirs)
    }
}
