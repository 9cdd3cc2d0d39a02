//! The files that other nodes and tools may read from this node, and the lists of their bases' block hashes.

use std::sync::Arc;

use packmaster_proto::admin::STALE_FILE;
use serde::{Deserialize, Serialize};

use super::{LocalFile, NextGenerationFile};
use crate::control::Refusal;
use crate::node::state::{Context, local_file, members};
use crate::pack::BaseBlockHashes;
use crate::shelf::{Shelf, blocks_covering};
use crate::types::{Chain, Generation, Seq};

/// A file that tools may copy.
pub struct ServedFile {
    pub generation: Generation,
    pub name: String,
    pub visible_bytes: u64,
}

impl ServedFile {
    /// The number by which tools refer to the file.
    pub fn id(&self) -> u32 {
        self.generation.0 as u32 & !STALE_FILE
    }
}

/// How much of the current file tools can see.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VisibleExtent {
    /// What this node knows to be committed.
    Committed,
    /// All transactions on this node's disk. An election may cut off the last ones.
    Held,
}

/// Greatest number of bytes of a file in one answer, whatever is asked for.
pub const FETCH_BYTES_MAX: u32 = 1 << 20;

/// What this node has of the list of a base's block hashes.
#[derive(Serialize, Deserialize)]
pub enum BlockListState {
    /// This job computes the list.
    Counting { job: u64 },
    /// The agreed list.
    Here(Arc<BaseBlockHashes>),
    /// This node's own base does not have the agreed blocks.
    Damaged(BaseBlockHashes),
    /// The job has met a damaged block. Another one would too, until that is repaired.
    Unreadable,
}

impl LocalFile {
    /// The last transaction that is committed and on this node's disk, and the offset of its end.
    pub fn durable_committed_end(&self) -> (Seq, u64) {
        let seq = self.committed.min(self.durable.seq);
        let shelf = &self.shelf;
        (seq, shelf.end_of(seq).unwrap_or(shelf.base_end()))
    }

    pub fn store_block_hashes(
        &mut self,
        generation: Generation,
        base: Chain,
        blocks: Arc<BaseBlockHashes>,
    ) {
        self.set_block_list_state(generation, base, BlockListState::Here(blocks));
    }

    pub fn block_hashes_of_base(
        &self,
        generation: Generation,
        base: Chain,
    ) -> Option<Arc<BaseBlockHashes>> {
        match self.block_hash_lists.get(&generation) {
            Some((of, BlockListState::Here(blocks))) if *of == base => Some(blocks.clone()),
            _ => None,
        }
    }

    /// Removes the lists of files that are gone.
    pub fn drop_block_lists_below(&mut self, generation: Generation) {
        self.block_hash_lists.retain(|of, _| *of >= generation);
    }

    pub fn set_block_list_state(
        &mut self,
        generation: Generation,
        base: Chain,
        state: BlockListState,
    ) {
        self.block_hash_lists.insert(generation, (base, state));
    }

    pub fn drop_block_list(&mut self, generation: Generation) {
        self.block_hash_lists.remove(&generation);
    }

    /// Blocks of this generation were repaired, so its list may be computed now.
    pub fn allow_block_listing(&mut self, generation: Generation) {
        if let Some((_, BlockListState::Unreadable)) = self.block_hash_lists.get(&generation)
            && !mutant!(RepairedBaseUnlisted)
        {
            self.drop_block_list(generation);
        }
    }

    pub fn add_old_shelf(&mut self, generation: Generation, shelf: Shelf) {
        self.old_shelves.insert(generation, shelf);
    }

    /// Where the committed part of an older file ends, if more may follow it. A node can flip to the next generation
    /// before the last transactions of the file are committed.
    pub fn committed_end_of_old(&self, generation: Generation) -> Option<u64> {
        self.old_shelves.get(&generation)?.end_of(self.committed)
    }

    pub fn take_old(&mut self, generation: Generation) -> Option<Shelf> {
        self.old_shelves.remove(&generation)
    }

    pub fn close_old_shelves_if(&mut self, should_close: impl Fn(&str) -> bool) {
        self.old_shelves.retain(|_, shelf| !should_close(shelf.name()));
    }
}

pub fn check_tools_may_copy(extent: VisibleExtent, cx: &Context) -> Result<(), Refusal> {
    let shelf = &cx.file.shelf;
    let recovers = cx.voter.unrecovered_loss().is_some();
    // A new disk, and one that has lost its file, begin with a blank file that is not the database.
    let is_placeholder = || (recovers || shelf.tip().seq == Seq(0)) && shelf.is_blank();
    let why = match extent {
        _ if members::is_witness(cx) => "is a witness, and has no data".to_owned(),
        VisibleExtent::Held if is_placeholder() => "has no data yet".to_owned(),
        VisibleExtent::Committed if cx.voter.quarantine().is_some() => {
            format!("is quarantined ({})", cx.voter.quarantine_reason())
        }
        VisibleExtent::Committed if recovers => {
            "has lost data, and is fetching it again".to_owned()
        }
        VisibleExtent::Held | VisibleExtent::Committed => return Ok(()),
    };
    Err(format!("{} {why}: ask another node", cx.setup.me.name).into())
}

pub fn servable_file_with_base<'a>(
    generation: u64,
    base_hash: &[u8],
    cx: &'a Context,
) -> Option<&'a Shelf> {
    // A node that has lost data itself is no source for others. But a torn file may have the floor of an election.
    let has_lost_data = cx.voter.unrecovered_loss().is_some_and(|loss| !loss.is_torn);
    if cx.voter.quarantine().is_some() || has_lost_data {
        return None;
    }
    let should_close = |shelf: &&Shelf| {
        shelf.generation().0 == generation && shelf.base_hash().0[..] == *base_hash
    };
    // Nodes that do not have the state of a restore fetch its base before the election.
    let next = cx
        .file
        .next_file
        .as_ref()
        .and_then(NextGenerationFile::shelf)
        .filter(|next| next.is_restored());
    [&cx.file.shelf].into_iter().chain(cx.file.old_shelves.values()).chain(next).find(should_close)
}

/// Marks as suspect the blocks in which this node's own list of a base differs from the agreed list, which has just
/// arrived.
pub fn mark_differing_blocks(
    generation: Generation,
    base: Chain,
    agreed: &BaseBlockHashes,
    cx: &mut Context,
) {
    let wrong = match cx.file.block_hash_lists.get(&generation) {
        Some((of, BlockListState::Damaged(ours))) if *of == base => agreed.differing(ours),
        _ => return,
    };
    for (from, to) in wrong {
        blocks_covering(from, to)
            .for_each(|block| local_file::mark_block_suspect(generation, block, cx));
    }
}
