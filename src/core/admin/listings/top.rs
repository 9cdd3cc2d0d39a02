//! What the clients of one node did in some seconds: the JSON of `ctl top`. Fields may be added, never changed.

use serde::{Deserialize, Serialize};

use crate::durus::waits::WaitCause;

/// The longest sampling period, in milliseconds.
pub const COUNT_MS_MAX: u32 = 30_000;
/// A node lists at most this many clients, and this many objects for each of their three counts.
pub const ROWS_MAX: usize = 100;

/// The activity of one node's clients during the sampling period. `ctl` takes the lists of waits out, and joins them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeActivityReport {
    /// The member's name.
    pub node: String,
    /// The length of the sampling period.
    pub seconds: f64,
    /// Open connections at the end of that time.
    pub connected: u64,
    /// The counts of all the node's clients, including those that are not listed.
    pub total: ActivityCounts,
    /// The clients, the busiest first.
    pub clients: Vec<TopClient>,
    /// The objects with most conflicts, loads or commits. Counts are lower bounds if thousands of objects were used.
    pub objects: Vec<TopObject>,
    /// On the master: the clients of all nodes and proxies for whose turns others have waited, the longest waits first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited_clients: Vec<AwaitedClient>,
    /// The clients that this node or one of its proxies has kept waiting, the longest waits first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_clients: Vec<WaitingClient>,
    /// Those that have waited for the master's disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients_waiting_for_disk: Vec<WaitingClient>,
}

/// A client that has waited for one thing in the sampling period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WaitingClient {
    /// Where the client comes from, and its node or proxy.
    pub client: String,
    /// `turn`, `memory`, `large_commit`, `disk_space`, `handover` or `master_disk`.
    pub waits_for: WaitCause,
    /// The client that has the turn, the memory or the large commit; otherwise `null`.
    pub awaited_client: Option<String>,
    /// The sum of these waits, in microseconds.
    pub total_wait_us: u64,
}

/// A client for whose turns others have waited in the sampling period.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AwaitedClient {
    /// Where the client comes from, and its node or proxy.
    pub client: String,
    /// The sum of all these waits, in microseconds.
    pub total_wait_us: u64,
    /// The longest time for which one turn has kept others waiting, in microseconds.
    pub longest_wait_us: u64,
}

/// The numbers of commits, conflicts and loads in the sampling period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ActivityCounts {
    /// Commits that were stored.
    pub commits: u64,
    /// Commits that were refused or abandoned, and loads of objects that had changed.
    pub conflicts: u64,
    /// Objects that were asked for.
    pub loads: u64,
}

impl std::ops::AddAssign for ActivityCounts {
    fn add_assign(&mut self, other: ActivityCounts) {
        self.commits += other.commits;
        self.conflicts += other.conflicts;
        self.loads += other.loads;
    }
}

impl ActivityCounts {
    /// The sum of commits, conflicts and loads.
    pub fn sum(&self) -> u64 {
        self.commits + self.conflicts + self.loads
    }
}

/// The activity of one client connection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopClient {
    /// The connection's number in the log of its node or proxy; 0 for the sum of the clients that are not listed.
    pub connection: u64,
    /// The client's label, address, process, user, host and program, as far as they are known.
    pub from: Option<String>,
    /// The proxy to which the client is connected; `null` if it is connected to the node.
    #[serde(default)]
    pub proxy: Option<String>,
    /// The client's commits, conflicts and loads.
    pub counts: ActivityCounts,
    /// Bytes of data in the client's stored commits.
    pub written_bytes: u64,
}

/// The activity on one object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopObject {
    /// The object's id, as `shelf show` takes it.
    pub oid: u64,
    /// Its Python class; `null` if the node did not read it.
    pub class: Option<String>,
    /// The commits, conflicts and loads that involved the object.
    pub counts: ActivityCounts,
}

/// The class in a record's first pickle, such as "durus.persistent_dict.PersistentDict".
pub fn class_of(record: &[u8]) -> Option<String> {
    const NAMES_BYTES_MAX: usize = 1024;
    let names = record.get(12..record.len().min(NAMES_BYTES_MAX))?.strip_prefix(b"\x80\x02c")?;
    let mut names = names.split(|byte| *byte == b'\n').map(String::from_utf8_lossy);
    Some(format!("{}.{}", names.next()?, names.next().filter(|name| !name.is_empty())?))
}
