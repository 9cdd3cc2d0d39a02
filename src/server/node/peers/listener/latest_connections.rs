//! Tracks which connection of each peer and lane is the newest.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use packmaster_core::types::NodeId;
use packmaster_proto::control::Lane;
use tokio::sync::Notify;

use crate::system::lock;

/// The newest connection of each peer and lane. A new connection replaces the previous one, whose other end is gone.
#[derive(Default)]
pub(crate) struct LatestConnections {
    next_connection_number: AtomicU64,
    newest_by_peer_and_lane: Mutex<ConnectionTable>,
}

/// By node and lane: the connection's number, and the signal that it was replaced.
type ConnectionTable = HashMap<(NodeId, i32), (u64, Arc<Notify>)>;

impl LatestConnections {
    /// Registers a connection. Returns its number, and the signal that a newer one has replaced it.
    pub(super) fn register_replacing_older(&self, node: NodeId, lane: Lane) -> (u64, Arc<Notify>) {
        let number = self.next_connection_number.fetch_add(1, Ordering::Relaxed);
        let replaced = Arc::new(Notify::new());
        let older = lock(&self.newest_by_peer_and_lane)
            .insert((node, lane.into()), (number, replaced.clone()));
        if let Some((_, older)) = older {
            older.notify_one();
        }
        (number, replaced)
    }

    /// Unregisters a connection. Returns false, and changes nothing, unless it is the newest one of its peer and lane.
    pub(super) fn unregister_if_newest(&self, node: NodeId, lane: Lane, number: u64) -> bool {
        let mut of = lock(&self.newest_by_peer_and_lane);
        let key = (node, lane.into());
        let newest = of.get(&key).is_some_and(|(newest, _)| *newest == number);
        if newest {
            of.remove(&key);
        }
        newest
    }
}
