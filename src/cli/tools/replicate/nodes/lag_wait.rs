//! The wait for nodes that must catch up before they can list their files.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use packmaster_proto::admin::ListLag;

use crate::client::is_unix_socket;

/// The wait ends if no node that lags has stored anything for this long. One large commit can take a slow disk a while.
const STANDSTILL_MAX: Duration = Duration::from_secs(120);

/// The wait for one list. Tickets end with it, since a later list must have the later commits too.
#[derive(Default)]
pub(super) struct LagWait {
    /// The last report from each address.
    reports: BTreeMap<String, ListLag>,
    /// The nodes that have reported a lag since the last call of `end_round`.
    lagging: Vec<LaggingNode>,
    advanced_at: Option<Instant>,
}

struct LaggingNode {
    address: String,
    lag: ListLag,
    message: String,
}

impl LagWait {
    /// 0 if the node has given none.
    pub fn ticket_for(&self, address: &str) -> u64 {
        self.reports.get(address).map_or(0, |lag| lag.ticket)
    }

    pub fn note(&mut self, address: &str, lag: ListLag, message: String) {
        let before = self.reports.insert(address.to_owned(), lag);
        if before.is_none_or(|before| before.stored_bytes != lag.stored_bytes) {
            self.advanced_at = Some(Instant::now());
        }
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
        if self.advanced_at?.elapsed() >= STANDSTILL_MAX {
            return None;
        }
        let rank = |node: &LaggingNode| (node.lag.left_ms == 0, node.lag.left_ms);
        self.lagging.drain(..).min_by_key(rank).map(|node| node.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_lasts_while_a_node_stores_something() {
        let mut wait = LagWait::default();
        assert_eq!(wait.end_round(), None);
        let mut round_after_a_while = |stored_bytes| {
            wait.advanced_at = Instant::now().checked_sub(STANDSTILL_MAX);
            wait.note("n1", ListLag { stored_bytes, ..ListLag::default() }, "slow".into());
            wait.end_round()
        };
        assert_eq!(round_after_a_while(1).as_deref(), Some("slow"));
        assert_eq!(round_after_a_while(2).as_deref(), Some("slow"));
        assert_eq!(round_after_a_while(2), None);
    }
}
