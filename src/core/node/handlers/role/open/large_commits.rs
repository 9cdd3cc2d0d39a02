//! Builds large commits on the master in several steps. Copying and hashing a large commit takes long, and would block
//! this node if done in one step. Other commits wait meanwhile, because their chains depend on the large one. Loads,
//! heartbeats and Raft continue.
//!
//! The commit was checked before, and is checked again when it is appended, since a pack may have been sealed in
//! between. If the mastership ends meanwhile, the commit's node asks the next master, as for every unanswered commit.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::durus::ForwardedCommit;
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::open::RequestKey;
use crate::node::handlers::role::open::full_disks::WithoutSpace;
use crate::node::state::Context;
use crate::shelf::TxBuilder;

/// The commit whose transaction is being built.
#[derive(Serialize, Deserialize)]
pub struct LargeCommit {
    pub(super) request_key: RequestKey,
    commit: Arc<ForwardedCommit>,
    tx_builder: TxBuilder,
}

/// Whether the commit is too long to be built in the step in which it is appended.
pub fn needs_several_steps(commit: &ForwardedCommit, cx: &Context) -> bool {
    commit.bytes() > cx.setup.pacing.piece_max
}

impl Master {
    pub fn begin_large_commit(
        &mut self,
        request_key: RequestKey,
        commit: Arc<ForwardedCommit>,
        cx: &mut Context,
    ) {
        let tx_builder = TxBuilder::new(&cx.file.tip().chain, &commit.records);
        assert!(self.large_commit_in_progress.is_none(), "other commits are held meanwhile");
        self.large_commit_in_progress = Some(LargeCommit { request_key, commit, tx_builder });
    }

    pub fn is_building_large_commit(&self) -> bool {
        self.large_commit_in_progress.is_some()
    }

    /// Builds the next piece. After the last one the commit is appended.
    pub fn continue_large_commit(&mut self, cx: &mut Context) {
        let bytes_max = cx.setup.pacing.piece_max as usize;
        let Some(mut large) = self.large_commit_in_progress.take() else { return };
        if !large.tx_builder.add_records(&large.commit.records, bytes_max) {
            self.large_commit_in_progress = Some(large);
            return;
        }
        let LargeCommit { request_key: asker, commit, tx_builder } = large;
        // The next process of the node may have given the same oids to other sessions.
        if !self.is_sender_registered(&asker) {
            return;
        }
        let Some(commit) = self.hold_or_return_commit(asker, commit, cx) else { return };
        let done = self.check_and_append(asker, commit, Some(tx_builder), WithoutSpace::Wait, cx);
        if let Err(why) = done {
            slog::warn!(cx.log, "can't check a large commit"; "why" => why.reason());
        }
    }
}
