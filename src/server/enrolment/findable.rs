//! Lets commands find the nodes on their host. A node from `serve` or `join` can have its directory anywhere, so it
//! also listens for `ctl` on an abstract Unix socket, which commands look up in /proc.

use std::collections::BTreeSet;

const PREFIX: &str = "packmaster-node/";
/// Longest cluster or node name within a socket's name, so that the whole name fits into a socket address.
const NAME_PART_CHARS_MAX: usize = 38;

/// A node that runs on this host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LocalNode {
    pub cluster: String,
    /// The address of the node's socket, in the form that `--node` takes.
    pub address: String,
}

/// The abstract socket name for this process, without the leading @.
pub(crate) fn abstract_socket_name(cluster: &str, node: &str) -> String {
    let pid = std::process::id();
    format!("{PREFIX}{cluster:.NAME_PART_CHARS_MAX$}/{node:.NAME_PART_CHARS_MAX$}/{pid}")
}

pub fn list_nodes() -> BTreeSet<LocalNode> {
    let table = std::fs::read("/proc/self/net/unix").unwrap_or_default();
    let found = |line: &str| {
        let address = line.rsplit(' ').next()?;
        let (cluster, _) = address.strip_prefix('@')?.strip_prefix(PREFIX)?.split_once('/')?;
        Some(LocalNode { cluster: cluster.to_owned(), address: address.to_owned() })
    };
    String::from_utf8_lossy(&table).lines().filter_map(found).collect()
}
