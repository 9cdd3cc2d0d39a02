//! Builds large commits on the master in several steps. Copying and hashing a large commit takes long, and would block
//! this node if done in one step. Other commits wait meanwhile, because their chains depend on the large one. Loads,
//! heartbeats and Raft continue.
//!
//! The commit was checked before, and is checked again when it is appended, since a pack may have been sealed in
//! between. If the mastership ends meanwhile, the commit's node asks the next master, as for every unanswered commit.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::asker::RequestKey;
use crate::durus::ForwardedCommit;
use crate::node::state::Context;
use crate::shelf::TxBuilder;

/// The commit whose transaction is being built.
#[derive(Serialize, Deserialize)]
pub struct LargeCommit {
    asker: RequestKey,
    commit: Arc<ForwardedCommit>,
    tx_builder: TxBuilder,
}

/// Whether the commit is too long to be built in the step in which it is appended.
pub fn needs_several_steps(commit: &ForwardedCommit, cx: &Context) -> bool {
    commit.bytes() > cx.setup.pacing.piece_max
}

impl LargeCommit {
    pub fn new(asker: RequestKey, commit: Arc<ForwardedCommit>, cx: &Context) -> LargeCommit {
        let tx_builder = TxBuilder::new(&cx.file.tip().chain, &commit.records);
        LargeCommit { asker, commit, tx_builder }
    }

    pub fn asker(&self) -> RequestKey {
        self.asker
    }

    /// Returns whether this piece was the last.
    pub fn build_next_piece(&mut self, cx: &Context) -> bool {
        self.tx_builder.add_records(&self.commit.records, cx.setup.pacing.piece_max as usize)
    }

    pub fn into_parts(self) -> (Arc<ForwardedCommit>, TxBuilder) {
        (self.commit, self.tx_builder)
    }
}
