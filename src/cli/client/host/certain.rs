//! The stricter choice of the commands that discard data. They use a database only if something names it, or if no
//! other one runs on this host.

use anyhow::{Result, bail};
use packmaster_core::admin::model::Status;
use packmaster_server::system::is_same_file;

use super::choice::Choice::{Found, Several};
use super::choice::{Purpose, choose};
use super::inventory::{Distance, Entry, SYSTEM_SOCKET, inventory};
use super::{STATUS_TIMEOUT, ask, cluster_addresses, data_or_node_option, list};

/// Like `cluster_addresses` without a directory. `cluster_id` is the beginning of the id of the database that is meant.
pub(crate) fn addresses_without_guess(cluster_id: Option<&str>) -> Result<Vec<String>> {
    let all = inventory(&[]);
    let runs = |entry: &&Entry| entry.socket.is_some() && entry.distance != Distance::Foreign;
    let is_named_here = all.iter().any(|entry| entry.distance == Distance::Here);
    let candidates = match choose(&all, Purpose::Cluster) {
        Found(_) if !is_named_here => Vec::from_iter(all.iter().filter(runs).cloned()),
        Several(nodes) => nodes,
        _ => return cluster_addresses(&[]),
    };
    // A node that does not tell its id may have that one.
    let may_have_id = |entry: &&Entry| {
        cluster_id.is_none_or(|meant| {
            status_of(entry)
                .and_then(|status| status.cluster_id)
                .is_none_or(|own| own.starts_with(meant))
        })
    };
    let meant = Vec::from_iter(candidates.iter().filter(may_have_id));
    match meant.first() {
        Some(one) if meant.iter().all(|entry| entry.cluster == one.cluster) => {
            Ok(meant.into_iter().filter_map(Entry::address).collect())
        }
        _ => bail!(
            "this host has nodes of several clusters, and this command discards data. Run it in the directory of one \
             node, or add:{}",
            list(&candidates, data_or_node_option)
        ),
    }
}

/// Whether a command that names no database has chosen the node at `address` only because it runs.
pub(crate) fn is_guessed(address: &str) -> bool {
    let mut here = inventory(&[]);
    here.retain(|entry| {
        entry.distance == Distance::Here && entry.is_current() && !entry.is_spare()
    });
    match here.first() {
        Some(one) => here.iter().any(|other| other.cluster != one.cluster),
        None => address != SYSTEM_SOCKET,
    }
}

/// Refuses if the working directory holds another database than the one that PACKMASTER_NODES has `reached`.
pub(crate) fn refuse_other_database_here(reached: &Status, nodes: &str) -> Result<()> {
    let mut here = inventory(&[]);
    here.retain(|entry| entry.distance == Distance::Here && entry.is_node() && entry.is_current());
    let (own, mut others): (Vec<_>, Vec<_>) =
        here.into_iter().partition(|entry| is_member_of(entry, reached));
    // A spare copy beside the database that was reached is not a reason to refuse.
    others.retain(|entry| own.is_empty() || entry.socket.is_some());
    if others.is_empty() {
        return Ok(());
    }
    bail!(
        "PACKMASTER_NODES names one database, and this directory holds another. This command discards data, so add one \
         of these:\n  {nodes}  # the database of PACKMASTER_NODES{}",
        list(&others, data_or_node_option)
    )
}

fn status_of(entry: &Entry) -> Option<Status> {
    Some(ask(entry.socket.as_ref()?, STATUS_TIMEOUT)?.status)
}

/// A copy has the id of its original, and may have its path on another host. So a running node's address decides.
fn is_member_of(entry: &Entry, cluster: &Status) -> bool {
    if let Some(status) = status_of(entry) {
        let peer_in = |of: &Status| Some(of.node(&status.answered_by)?.addresses.peer.clone());
        return status.cluster_id == cluster.cluster_id && peer_in(&status) == peer_in(cluster);
    }
    let Some(home) = &entry.home else { return false };
    let is_its_directory = |path: &String| is_same_file(home.path(), path.as_ref());
    let mut members = cluster.nodes.iter().filter(|node| entry.socket.is_some() == node.answering);
    members.any(|node| node.data_dir.iter().any(is_its_directory))
}
