//! Builds large commits on the master in several steps. Copying and hashing a large commit takes long, and would block
//! this node if done in one step. Other commits wait meanwhile, because their chains depend on the large one. Loads,
//! heartbeats and Raft continue.
//!
//! The commit was checked before, and is checked again when it is appended, since a pack may have been sealed in
//! between. If the mastership ends meanwhile, the commit's node asks the next master, as for every unanswered commit.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::asker::RequestKey;
use crate::durus::waits::ClientName;
use crate::durus::{CommitForm, ForwardedCommit};
use crate::node::handlers::role::master::replicator::PreparedTx;
use crate::node::state::Context;
use crate::shelf::{DraftHasher, TxBuilder};

/// The commit whose transaction is being built.
#[derive(Serialize, Deserialize)]
pub struct LargeCommit {
    asker: RequestKey,
    commit: Arc<ForwardedCommit>,
    tx_builder: PreparedTx,
}

/// Whether the commit is too long to be built in the step in which it is appended.
pub fn needs_several_steps(commit: &ForwardedCommit, cx: &Context) -> bool {
    commit.bytes() > cx.setup.pacing.piece_max
}

impl LargeCommit {
    pub fn new(asker: RequestKey, commit: Arc<ForwardedCommit>, cx: &Context) -> LargeCommit {
        let prev = &cx.file.tip().chain;
        let tx_builder = match &commit.form {
            CommitForm::Draft(draft) => PreparedTx::InPlace(DraftHasher::new(prev, draft.clone())),
            CommitForm::Records | CommitForm::ToBeDrafted => {
                PreparedTx::Copied(TxBuilder::new(prev, &commit.records))
            }
        };
        LargeCommit { asker, commit, tx_builder }
    }

    pub fn asker(&self) -> RequestKey {
        self.asker
    }

    pub fn client_name(&self) -> &ClientName {
        &self.commit.client_name
    }

    /// Returns whether this piece was the last.
    pub fn build_next_piece(&mut self, cx: &Context) -> bool {
        let bytes_max = cx.setup.pacing.piece_max as usize;
        match &mut self.tx_builder {
            PreparedTx::Copied(builder) => builder.add_records(&self.commit.records, bytes_max),
            PreparedTx::InPlace(hasher) => hasher.hash_more(bytes_max),
        }
    }

    pub fn into_parts(self) -> (Arc<ForwardedCommit>, PreparedTx) {
        (self.commit, self.tx_builder)
    }
}
