//! Prefetches the transactions that a slave has missed into the page cache on another thread, so that the core does not
//! wait for the disk when it sends them.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Replicator;
use crate::node::state::{Action, Context};
use crate::types::{ConnId, NodeId};

/// A read's number is this value plus the slave's id. The reads of clients have lower numbers, those of proxies higher.
const SLAVE_READ_ID_BASE: u64 = 1 << 62;
const PREFETCH_BYTES: u64 = 4 << 20;

/// The last read for each slave.
#[derive(Default, Serialize, Deserialize)]
pub struct CatchUpPrefetcher(BTreeMap<NodeId, SlavePrefetch>);

#[derive(Serialize, Deserialize)]
struct SlavePrefetch {
    start_offset: u64,
    is_done: bool,
}

impl CatchUpPrefetcher {
    /// Whether the core may read these bytes for the slave now. Otherwise they are being fetched.
    pub(super) fn check_cached_or_prefetch(
        &mut self,
        id: NodeId,
        range: Range<u64>,
        cx: &mut Context,
    ) -> bool {
        // A file that is too short for a saved index is quick to read.
        if cx.file.tip().offset < cx.setup.index_bytes_min {
            return true;
        }
        match self.0.get(&id) {
            Some(SlavePrefetch { is_done: false, .. }) => return false,
            // Read the bytes even if they have left the cache again: the slave must make progress.
            Some(read) if read.start_offset == range.start => return true,
            _ if cx.file.shelf().is_cached(range.clone()) => return true,
            _ => {}
        }
        let from = range.start;
        let read = cx.file.shelf().prefetch_range(from..from + PREFETCH_BYTES);
        cx.actions.push(Action::Prefetch { conn: ConnId(SLAVE_READ_ID_BASE + id.0), read });
        self.0.insert(id, SlavePrefetch { start_offset: from, is_done: false });
        false
    }

    pub fn has_pending_prefetch(&self) -> bool {
        self.0.values().any(|read| !read.is_done)
    }
}

pub fn is_prefetch_for_slave(read: ConnId) -> bool {
    read.0 >= SLAVE_READ_ID_BASE
}

impl Replicator {
    pub fn on_prefetched(&mut self, read: ConnId) {
        let slave = NodeId(read.0 - SLAVE_READ_ID_BASE);
        if let Some(read) = self.catch_up_prefetcher.0.get_mut(&slave) {
            read.is_done = true;
        }
    }
}
