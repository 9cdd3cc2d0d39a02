//! A node without a known place for its files also has its socket for `ctl` under an abstract name, which commands on
//! its host find in /proc.

use std::collections::BTreeSet;

const PREFIX: &str = "packmaster-node/";
/// Of the names of the cluster and of the node, so that all fits into the address of a socket.
const NAME_MAX: usize = 38;

/// A node that runs on this host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalNode {
    pub cluster: String,
    /// As `--node` takes it.
    pub address: String,
}

/// Without the @.
pub(crate) fn name(cluster: &str, node: &str) -> String {
    format!("{PREFIX}{cluster:.NAME_MAX$}/{node:.NAME_MAX$}/{}", std::process::id())
}

pub fn all() -> BTreeSet<LocalNode> {
    let table = std::fs::read("/proc/self/net/unix").unwrap_or_default();
    let found = |line: &str| {
        let address = line.rsplit(' ').next()?;
        let (cluster, _) = address.strip_prefix('@')?.strip_prefix(PREFIX)?.split_once('/')?;
        Some(LocalNode { cluster: cluster.to_owned(), address: address.to_owned() })
    };
    String::from_utf8_lossy(&table).lines().filter_map(found).collect()
}

// The name under which 0.3.0 exported it.
#[doc(hidden)]
pub use self::LocalNode as Found;
