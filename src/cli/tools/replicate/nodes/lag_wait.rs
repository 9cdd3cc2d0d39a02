//! The wait for nodes that must catch up before they can list their files.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use packmaster_proto::admin::ListLag;

use crate::client::is_unix_socket;

/// A node names no time left if it is nearly there, or stores nothing. After this long, it is the latter.
const UNESTIMATED_WAIT_MAX: Duration = Duration::from_secs(30);

/// The wait for one list. Tickets end with it, since a later list must have the later commits too.
#[derive(Default)]
pub(super) struct LagWait {
    /// By address.
    tickets: BTreeMap<String, u64>,
    /// The nodes that have reported a lag since the last call of `end_round`.
    lagging: Vec<LaggingNode>,
    unestimated_since: Option<Instant>,
}

struct LaggingNode {
    address: String,
    lag: ListLag,
    message: String,
}

impl LagWait {
    /// 0 if the node has given none.
    pub fn ticket_for(&self, address: &str) -> u64 {
        self.tickets.get(address).copied().unwrap_or(0)
    }

    pub fn note(&mut self, address: &str, lag: ListLag, message: String) {
        self.tickets.insert(address.to_owned(), lag.ticket);
        self.lagging.push(LaggingNode { address: address.to_owned(), lag, message });
    }

    /// Whether a node has said that it is not current.
    pub fn has_met_far_node(&self) -> bool {
        self.lagging.iter().any(|node| node.lag.is_far_behind)
    }

    /// Whether the node on this host lags because of its link. A copy from another node would have to bring the whole
    /// file over that link, and not only what the node lacks.
    pub fn is_own_link_slow(&self) -> bool {
        let mut on_this_host = self.lagging.iter().filter(|node| is_unix_socket(&node.address));
        on_this_host.any(|node| node.lag.is_own_link && node.lag.left_ms > 0)
    }

    /// All nodes were asked in vain. Returns the message of the one that is ready first; None if waiting is no use.
    pub fn end_round(&mut self) -> Option<String> {
        if self.lagging.iter().any(|node| node.lag.left_ms > 0) {
            self.unestimated_since = None;
        } else if self.unestimated_since.get_or_insert_with(Instant::now).elapsed()
            >= UNESTIMATED_WAIT_MAX
        {
            return None;
        }
        let rank = |node: &LaggingNode| (node.lag.left_ms == 0, node.lag.left_ms);
        self.lagging.drain(..).min_by_key(rank).map(|node| node.message)
    }
}
