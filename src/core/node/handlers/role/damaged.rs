//! How damage in the current file affects the role of this node.

use crate::delays::DAMAGED_MASTER_PATIENCE_MS;
use crate::node::handlers::role::master::Master;
use crate::node::state::{Context, local_file};
use crate::storage::CHECK_BLOCK;

impl Master {
    /// Whether transactions that perhaps no other node has are damaged. They can be neither sent nor committed.
    pub fn has_uncommitted_damage(&self, cx: &Context) -> bool {
        let committed_end = cx.file.shelf().end_of(cx.file.committed()).unwrap_or(0);
        let from = committed_end - committed_end % CHECK_BLOCK;
        local_file::first_uncommitted_bad_block(from, DAMAGED_MASTER_PATIENCE_MS, cx).is_some()
    }
}
