//! The files that other nodes and tools may read from this node, and the lists of their bases' block hashes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::node::core::context::Context;
use crate::pack::Blocks;
use crate::shelf::{Shelf, blocks_of};
use crate::types::{Chain, Generation};

/// A file that tools may copy.
pub struct Given {
    pub generation: Generation,
    pub name: String,
    /// Bytes that tools can see.
    pub len: u64,
}

/// Greatest number of bytes of a file in one answer, whatever is asked for.
pub const FETCH_BYTES_MAX: u32 = 1 << 20;

/// What this node has of the list of a base's block hashes.
#[derive(Serialize, Deserialize)]
pub enum Listed {
    Counting {
        job: u64,
    },
    Here(Arc<Blocks>),
    /// This node's own base does not have the agreed blocks.
    Damaged(Blocks),
}

impl Context {
    /// The file with this base, if it is here and this node may serve it.
    pub fn file_of(&self, generation: u64, base_hash: &[u8]) -> Option<&Shelf> {
        // A node that has lost data itself is no source for others.
        if self.voter.quarantined.is_some() || self.voter.recovering.is_some() {
            return None;
        }
        let is_it = |shelf: &&Shelf| {
            shelf.generation().0 == generation && shelf.base_hash().0[..] == *base_hash
        };
        Some(&self.file.shelf).filter(is_it).or_else(|| self.file.old.values().find(is_it))
    }

    /// Keeps the list of the blocks of a base that is here.
    pub fn keep_list(&mut self, generation: Generation, base: Chain, blocks: Arc<Blocks>) {
        self.file.lists.insert(generation, (base, Listed::Here(blocks)));
    }

    /// The list of a base's blocks, if it is here.
    pub fn list_here(&self, generation: Generation, base: Chain) -> Option<Arc<Blocks>> {
        match self.file.lists.get(&generation) {
            Some((of, Listed::Here(blocks))) if *of == base => Some(blocks.clone()),
            _ => None,
        }
    }

    /// The agreed list of a base has arrived, and this node's own list was another one. The blocks that differ are
    /// doubtful.
    pub fn doubt_by_list(&mut self, generation: Generation, base: Chain, agreed: &Blocks) {
        let Some((of, Listed::Damaged(ours))) = self.file.lists.get(&generation) else {
            return;
        };
        if *of != base {
            return;
        }
        let wrong = agreed.differing(ours);
        for (from, to) in wrong {
            blocks_of(from, to).for_each(|block| self.doubt(generation, block));
        }
    }

    /// Removes the lists of files that are gone.
    pub fn drop_lists_below(&mut self, generation: Generation) {
        self.file.lists.retain(|of, _| *of >= generation);
    }
}
