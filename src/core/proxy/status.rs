//! `packmaster proxy status --output json`. Fields may be added, but never changed.

use packmaster_proto::control::proxy_trouble::Cause;
use serde::{Deserialize, Serialize};

use super::{Proxy, ProxyLifecycle};
use crate::durus::LostSnapshots;

/// The `state` of a node whose master hears no majority of the voters.
pub(crate) const NO_MAJORITY: &str = "has no majority";
/// The `state` of a node that the proxy can follow.
pub(super) const READY_STATE: &str = "ready";
/// The `state` of a node that belongs to another cluster than the proxy.
pub(super) const OTHER_CLUSTER_STATE: &str = "in another cluster";
/// The `state` of a node with older voters than the proxy has served.
pub(super) const FORMER_VOTERS_STATE: &str = "has outdated members";

/// What a proxy knows about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The proxy's name, as `ctl status` shows it.
    pub name: String,
    /// Identifies its cluster, in hexadecimal; empty before the first contact.
    pub origin: String,
    /// The proxy accepts clients, is registered with a master that has a majority, and gets the data that it waits for.
    pub ready: bool,
    /// The proxy was asked to stop, and accepts no more clients.
    pub draining: bool,
    /// The proxy reaches only nodes of another cluster, and disconnects all clients.
    pub other_cluster: bool,
    /// Number of sessions.
    pub clients: u64,
    /// The newest transaction that the proxy knows; `null` before its first contact with a master.
    pub seq: Option<u64>,
    /// How often the proxy has chosen a node, including the first time.
    pub node_changes: u64,
    /// The cache of records.
    pub cache: CacheStatus,
    /// The configured nodes in their order, then the learned ones.
    pub nodes: Vec<NodeStatus>,
    /// How syncs were answered.
    pub syncs: SyncStatus,
    /// Conflicts in spite of `snapshot_reads`, since the process began or the cluster forgot the proxy.
    pub lost_snapshots: LostSnapshots,
    /// The only master that the proxy reaches has older voters than the proxy has served.
    pub refuses_rollback: bool,
}

/// How the proxy answers syncs. Syncs that arrive together are confirmed together, and count once.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SyncStatus {
    /// The key `max_staleness`; `null` if every sync is confirmed.
    pub max_staleness_us: Option<u64>,
    /// The key `snapshot_reads`; `null` if a load of a changed object is a conflict.
    #[serde(rename = "snapshot_reads_ms")]
    pub snapshot_age_ms_max: Option<u64>,
    /// Syncs that were answered without asking the cluster.
    pub local: u64,
    /// Syncs that the master and other voters have confirmed directly.
    pub direct: u64,
    /// Syncs that went through the followed node, which takes longer.
    pub forwarded: u64,
}

/// Size and use of the cache.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheStatus {
    /// Number of records.
    pub objects: u64,
    /// The memory that the records use, in bytes.
    pub bytes: u64,
    /// The limit for `bytes`.
    pub bytes_max: u64,
    /// Objects that clients have got from the cache.
    pub hits: u64,
    /// Objects that clients have got from a node.
    pub misses: u64,
}

/// A node as the proxy sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its peer address.
    pub address: String,
    /// The node is not in the proxy's configured list: the cluster has named it.
    pub learned: bool,
    /// The node's name; `null` if it has never answered.
    pub name: Option<String>,
    /// "ready", or why another node is preferred.
    pub state: String,
    /// The proxy uses this node.
    pub followed: bool,
    /// This node is the master.
    pub master: bool,
    /// About the shortest recent round trip; `null` without a link.
    pub round_trip_us: Option<u64>,
    /// Why there is no link.
    pub error: Option<String>,
}

impl NodeStatus {
    /// Whether the proxy can follow this node.
    pub fn is_ready(&self) -> bool {
        self.state == READY_STATE
    }

    /// Whether the node has a master, which has no majority of the voters.
    pub fn lacks_majority(&self) -> bool {
        self.state == NO_MAJORITY
    }

    /// Whether the node belongs to another cluster than the proxy.
    pub fn is_in_other_cluster(&self) -> bool {
        self.state == OTHER_CLUSTER_STATE
    }
}

impl Proxy {
    fn sync_status(&self) -> SyncStatus {
        SyncStatus {
            max_staleness_us: self.staleness_tracker.max_staleness_us(),
            snapshot_age_ms_max: self.snapshot_age_limit_ms,
            local: self.enrollment.sessions.local_sync_count(),
            direct: self.sync_confirmer.completed_round_count,
            forwarded: self.forwarded_sync_count,
        }
    }

    /// Why the proxy's clients would have to wait at present; `None` if it can serve them.
    pub fn why_clients_wait(&self) -> Option<Cause> {
        let own = &self.enrollment;
        let is_registered =
            self.nodes.epoch().is_some_and(|epoch| own.requests.is_registered(epoch));
        if self.nodes.reaches_only_former_voters(self.now) {
            Some(Cause::FormerVoters)
        } else if !self.nodes.is_followed_node_usable(self.now) {
            Some(Cause::NoMaster)
        } else if self.nodes.master_lacks_majority() {
            Some(Cause::NoMajority)
        } else if self.nodes.awaited_answers.is_data_overdue() {
            Some(Cause::NoData)
        } else if !is_registered || own.feed_position.is_none() {
            Some(Cause::NoMaster)
        } else {
            None
        }
    }

    /// The status as of the last step.
    pub fn status(&self) -> Status {
        let own = &self.enrollment;
        let draining = self.lifecycle != ProxyLifecycle::Serving;
        Status {
            name: self.setup.name.clone(),
            origin: format!("{:x}", self.nodes.cluster_id_and_epoch().0),
            ready: self.why_clients_wait().is_none() && !draining,
            draining,
            other_cluster: self.nodes.reaches_only_other_cluster(self.now),
            clients: own.sessions.len() as u64,
            seq: own.feed_position.map(|position| position.seq.0),
            node_changes: self.nodes.node_switch_count,
            cache: self.cache.status(),
            nodes: self.nodes.node_statuses(self.now),
            syncs: self.sync_status(),
            lost_snapshots: own.sessions.lost_snapshots(),
            refuses_rollback: self.nodes.reaches_only_former_voters(self.now),
        }
    }
}
