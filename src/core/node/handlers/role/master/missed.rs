//! Prefetches the transactions that a slave has missed into the page cache on another thread, so that the core does not
//! wait for the disk when it sends them.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::node::handlers::role::master::Master;
use crate::node::state::{Action, Context};
use crate::types::{ConnId, NodeId};

/// A read's number is this value plus the slave's id. The reads of clients have lower numbers, those of proxies higher.
const FIRST_READ: u64 = 1 << 62;
const READ_BYTES: u64 = 4 << 20;

/// The last read for each slave.
#[derive(Default, Serialize, Deserialize)]
pub struct CatchUpPrefetcher(BTreeMap<NodeId, SlavePrefetch>);

/// The last prefetch for one slave. `from` is its offset in the file.
#[derive(Serialize, Deserialize)]
struct SlavePrefetch {
    from: u64,
    is_done: bool,
}

impl CatchUpPrefetcher {
    /// Whether the core may read these bytes for the slave now. Otherwise they are being fetched.
    pub(super) fn is_ready(&mut self, id: NodeId, range: Range<u64>, cx: &mut Context) -> bool {
        // A file that is too short for a saved index is quick to read.
        if cx.file.tip().offset < cx.setup.index_bytes_min {
            return true;
        }
        match self.0.get(&id) {
            Some(SlavePrefetch { is_done: false, .. }) => return false,
            // Read the bytes even if they have left the cache again: the slave must make progress.
            Some(read) if read.from == range.start => return true,
            _ if cx.file.shelf().is_cached(range.clone()) => return true,
            _ => {}
        }
        let from = range.start;
        let read = cx.file.shelf().prefetch_range(from..from + READ_BYTES);
        cx.out.push(Action::Prefetch { conn: ConnId(FIRST_READ + id.0), read });
        self.0.insert(id, SlavePrefetch { from, is_done: false });
        false
    }

    pub fn is_reading(&self) -> bool {
        self.0.values().any(|read| !read.is_done)
    }
}

pub fn is_read_for_slave(read: ConnId) -> bool {
    read.0 >= FIRST_READ
}

impl Master {
    pub fn on_prefetched(&mut self, read: ConnId) {
        let slave = NodeId(read.0 - FIRST_READ);
        if let Some(read) = self.missed.0.get_mut(&slave) {
            read.is_done = true;
        }
    }
}
