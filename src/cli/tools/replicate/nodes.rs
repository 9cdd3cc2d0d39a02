//! A cluster as a source: the first of its nodes that can offer current files.
//!
//! Files are current if a majority has confirmed their end. A node that is unreachable, silent, a witness, without a
//! majority or far behind is passed over. The nodes name the other members, so one address is enough to find them all.
//! Such a learned address counts only if the node there has the same origin, since it may mean another host from here.
//! If no node is left but one that lags, the copy waits for it (`lag_wait`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::problems::DIRECTORY_COPIED_CODE;
use packmaster_core::control::Role;
use packmaster_core::next_step::printable;
use packmaster_core::replica::{FileOffer, Origin, Provenance, Source, SourceError};
use packmaster_core::types::Chain;
use packmaster_proto::control::Hello;
use packmaster_server::config::host_and_port;
use packmaster_server::errln;

use self::lag_wait::LagWait;
use super::remote::RemoteSource;
use crate::client::{Client, is_unix_socket};
use crate::tools::last::LastTransaction;

type Result<T, E = SourceError> = std::result::Result<T, E>;

mod lag_wait;
#[cfg(test)]
mod tests;

/// How often a wait for a node that lags is reported.
const ANNOUNCE_WAIT_INTERVAL: Duration = Duration::from_secs(30);

/// A cluster as a source. Each list of files may come from another node; reads go to the node of the last list.
pub struct ClusterSource {
    /// Has the addresses that the user has named, and makes the connections.
    client: Client,
    /// Peer addresses of the members with data, as a node of this cluster has named them.
    discovered_addresses: Vec<String>,
    cluster_origin_id: Option<Origin>,
    /// Addresses that have failed, the most recent last. They are tried after the others.
    failed_addresses: Vec<String>,
    allow_stale: bool,
    /// For this long after a given node has listed its files, no other address is tried.
    given_nodes_only_period: Duration,
    given_node_listed_at: Option<Instant>,
    wait_announced_at: Option<Instant>,
    connected_node: Option<SourceNode>,
    last_listing_provenance: Option<Provenance>,
}

/// Why no node has offered its files.
#[derive(Debug, Default, thiserror::Error)]
#[error("{}", .failure_messages.join("; "))]
pub(crate) struct NoSourceNodeError {
    /// For each node, its address and the cause.
    failure_messages: Vec<String>,
    /// A node has accepted the connection, and has not refused the user's role.
    pub was_any_node_reached: bool,
    /// A node accepts no requests from here.
    pub was_access_refused: bool,
}

/// The node that currently acts as the source, and the connection to it.
struct SourceNode {
    address: String,
    remote: RemoteSource,
}

struct NodeListing {
    files: Vec<FileOffer>,
    provenance: Provenance,
}

type ListedNode = (SourceNode, NodeListing);

impl ClusterSource {
    /// With `allow_stale`, the node with the most data is used if no node can confirm its files with a majority.
    pub fn new(client: Client, allow_stale: bool) -> Self {
        ClusterSource {
            client,
            discovered_addresses: Vec::new(),
            cluster_origin_id: None,
            failed_addresses: Vec::new(),
            allow_stale,
            given_nodes_only_period: Duration::ZERO,
            given_node_listed_at: None,
            wait_announced_at: None,
            connected_node: None,
            last_listing_provenance: None,
        }
    }

    /// Tries learned addresses only when the given nodes lag, or have offered nothing for this long. They were chosen
    /// for a reason, such as proximity, and a follower never switches back, so a restart should not make it switch.
    pub fn with_wait_for_given_nodes(self, given_nodes_only_period: Duration) -> ClusterSource {
        ClusterSource { given_nodes_only_period, ..self }
    }

    /// As `Source::files`, with the details of a failure. If only nodes that lag can be reached, it waits for them.
    pub fn list_files_of_usable_node(&mut self) -> Result<Vec<FileOffer>, NoSourceNodeError> {
        if let Some(node) = &mut self.connected_node {
            match node.list_files(false) {
                Ok(listing) => return Ok(self.adopt_listing(listing)),
                // This node may still be the one with the most data, or the one to wait for.
                Err(_) if self.allow_stale || node.remote.reported_lag.is_some() => {
                    self.connected_node = None;
                }
                Err(_) => self.drop_node_as_failed(),
            }
        }
        let mut wait = LagWait::default();
        let (node, listing) = loop {
            match self.find_usable_node(&mut wait) {
                Ok(found) => break found,
                Err(no_node) if self.allow_stale => return Err(no_node),
                Err(no_node) => self.announce_wait(&wait.end_round().ok_or(no_node)?),
            }
        };
        self.failed_addresses.retain(|address| *address != node.address);
        self.connected_node = Some(node);
        Ok(self.adopt_listing(listing))
    }

    fn announce_wait(&mut self, cause: &str) {
        if self.wait_announced_at.is_none_or(|at| at.elapsed() >= ANNOUNCE_WAIT_INTERVAL) {
            self.wait_announced_at = Some(Instant::now());
            errln!("waiting for a node to catch up ({})", printable(cause));
        }
    }

    /// Disconnects from the node of the last list. It is used again only if no other node can list its files.
    pub fn drop_node_as_failed(&mut self) {
        if let Some(node) = self.connected_node.take() {
            self.failed_addresses.push(node.address);
        }
    }

    pub fn known_node_count(&self) -> usize {
        self.client.nodes().len().max(self.discovered_addresses.len())
    }

    fn adopt_listing(&mut self, listing: NodeListing) -> Vec<FileOffer> {
        let NodeListing { files, provenance } = listing;
        if let (Some(origin), Some(node)) = (provenance.origin, &self.connected_node) {
            let peers = peers_valid_from_here(&node.address, provenance.peers.iter());
            // Keep the loopback addresses learned from another node if this one, reached by its public address, adds
            // none.
            if self.cluster_origin_id != Some(origin) || !peers.is_empty() {
                self.cluster_origin_id = Some(origin);
                self.discovered_addresses = peers;
            }
        }
        let node = self.connected_node.as_ref();
        if node.is_some_and(|node| self.client.nodes().contains(&node.address)) {
            self.given_node_listed_at = Some(Instant::now());
        }
        self.last_listing_provenance = Some(provenance);
        files
    }

    /// Asks one node after the other, until one lists usable files.
    fn find_usable_node(&mut self, wait: &mut LagWait) -> Result<ListedNode, NoSourceNodeError> {
        let mut no_node = NoSourceNodeError::default();
        let mut tried = Vec::new();
        let mut met = BTreeSet::new();
        let mut unconfirmed = Vec::new();
        let mut other_database = None;
        let mut has_met_own = false;
        while let Some(address) = self.next_untried_address(&tried, wait) {
            tried.push(address.clone());
            let mut node = match SourceNode::connect(&address, &self.client) {
                Ok(node) => node,
                Err(error) => {
                    no_node.was_access_refused |= self.client.nodes().contains(&address)
                        && matches!(error, SourceError::Refused(_));
                    no_node.failure_messages.push(error.to_string());
                    continue;
                }
            };
            let hello = &node.remote.received_hello;
            // One node may have several addresses. A relayed connection has the hello of the relay.
            if hello.relay_to.is_empty() && !met.insert((hello.node, hello.boot)) {
                continue;
            }
            self.learn_members_from_hello(&address, hello);
            has_met_own |= self.cluster_origin_id.is_some()
                && cluster_origin_of(hello) == self.cluster_origin_id;
            node.remote.ticket = wait.ticket_for(&address);
            let listed = node.list_files(false);
            no_node.was_any_node_reached |= !node.remote.was_refused_for_role;
            match listed {
                Ok(listing) if self.is_from_same_cluster(&listing) => return Ok((node, listing)),
                Ok(listing) => {
                    no_node.failure_messages.push(format!("{address}: belongs to another cluster"));
                    if self.client.nodes().contains(&address) {
                        other_database.get_or_insert((node, listing));
                    }
                }
                Err(error) if node.remote.was_refused_for_role => {
                    no_node.was_access_refused = true;
                    no_node.failure_messages.push(error.to_string());
                    // All nodes refuse a certificate with the same sentence.
                    no_node.failure_messages.dedup();
                }
                Err(error) => {
                    no_node.failure_messages.push(error.to_string());
                    let lag = node.remote.reported_lag;
                    if let Some(lag) = lag {
                        wait.note(&address, lag, error.to_string());
                    }
                    // Who allows a stale copy on a node that is cut off means that node's data.
                    if lag.is_some() || !self.allow_stale {
                        self.learn_members_from_status(&mut node);
                    }
                    unconfirmed.push(address);
                }
            }
        }
        match other_database {
            // The cluster was replaced, as by a restore. The caller compares its copy with the new one.
            Some(found) if !has_met_own => Ok(found),
            _ if self.allow_stale && !unconfirmed.is_empty() => {
                self.find_most_recent_node(&unconfirmed)
            }
            _ => Err(no_node),
        }
    }

    fn next_untried_address(&self, tried: &[String], wait: &LagWait) -> Option<String> {
        let last_listing = self.given_node_listed_at;
        let is_patient =
            last_listing.is_some_and(|listed| listed.elapsed() < self.given_nodes_only_period);
        let waits = (is_patient && !wait.has_met_far_node())
            || (wait.is_own_link_slow() && !self.allow_stale);
        let learned = if waits { &[][..] } else { &self.discovered_addresses };
        let untried = self.client.nodes().iter().chain(learned).filter(|at| !tried.contains(at));
        let failure_rank =
            |at: &&String| self.failed_addresses.iter().position(|failed| failed == *at);
        untried.min_by_key(failure_rank).cloned()
    }

    /// Learns the members from the first hello with an origin. A node that cannot list its files still knows its peers.
    fn learn_members_from_hello(&mut self, address: &str, hello: &Hello) {
        let origin = cluster_origin_of(hello);
        if self.cluster_origin_id.is_none() && origin.is_some() {
            let with_data =
                hello.members.iter().filter(|member| Role::of(member) != Some(Role::Witness));
            self.discovered_addresses =
                peers_valid_from_here(address, with_data.map(|member| &member.peer));
            self.cluster_origin_id = origin;
        }
    }

    /// The hello on a node's Unix socket names no members, so a node that lists no files there is asked for them.
    fn learn_members_from_status(&mut self, node: &mut SourceNode) {
        if !is_unix_socket(&node.address) || !self.discovered_addresses.is_empty() {
            return;
        }
        let Ok(status) = node.remote.fetch_cluster_status() else { return };
        // The members of a copied directory are those of its original, which is another database.
        let is_copy = status.problems.iter().any(|problem| problem.code == DIRECTORY_COPIED_CODE);
        if self.cluster_origin_id.is_some() && !is_copy {
            let others = status.nodes.iter().filter(|row| row.name != status.answered_by);
            let with_data = others.filter(|row| !row.is(NodeRole::Witness));
            self.discovered_addresses =
                peers_valid_from_here(&node.address, with_data.map(|row| &row.addresses.peer));
        }
    }

    fn is_from_same_cluster(&self, listing: &NodeListing) -> bool {
        self.cluster_origin_id.is_none() || listing.provenance.origin == self.cluster_origin_id
    }

    /// The node with the most data, and all its files. A node whose file could not be read ranks last.
    fn find_most_recent_node(&self, addresses: &[String]) -> Result<ListedNode, NoSourceNodeError> {
        let mut no_node = NoSourceNodeError { was_any_node_reached: true, ..Default::default() };
        let mut found = Vec::new();
        for address in addresses {
            let connected = SourceNode::connect(address, &self.client);
            let listed = connected.and_then(|mut node| {
                let listing = node.list_files(true)?;
                let newest = &listing.files[0];
                let last = LastTransaction::read_from_source(&mut node.remote, newest, newest.len)?;
                let is_readable = !self.failed_addresses.contains(address);
                Ok(((is_readable, last.map(|last| (last.epoch, last.seq))), node, listing))
            });
            match listed {
                // A node that has lost its Raft log knows no origin, and may have the only data that is left.
                Ok((.., listing))
                    if !self.is_from_same_cluster(&listing)
                        && (listing.provenance.origin.is_some()
                            || !self.client.nodes().contains(address)) =>
                {
                    no_node.failure_messages.push(format!("{address}: belongs to another cluster"));
                }
                Ok(listed) => found.push(listed),
                Err(error) => no_node.failure_messages.push(error.to_string()),
            }
        }
        // On a tie the first node should win. `max_by_key` takes the last one, so the order is reversed.
        let fullest = found.into_iter().rev().max_by_key(|(holds, ..)| *holds);
        fullest.map(|(_, node, listing)| (node, listing)).ok_or(no_node)
    }

    /// Runs a request on the node of the last list. After a failure the connection may be out of step, so it is closed.
    fn request_from_connected_node<T>(
        &mut self,
        request: impl FnOnce(&mut RemoteSource) -> Result<T>,
    ) -> Result<T> {
        let node = self.connected_node.as_mut();
        let node = node.ok_or_else(|| SourceError::Lost("no node is connected".to_owned()))?;
        request(&mut node.remote).inspect_err(|_| self.drop_node_as_failed())
    }
}

impl SourceNode {
    fn connect(address: &str, client: &Client) -> Result<SourceNode> {
        let remote = RemoteSource::connect_to_node(client, address)?;
        Ok(SourceNode { address: address.to_owned(), remote })
    }

    /// Lists the node's files, at least one. A majority has confirmed the list, unless `allow_stale` is set.
    fn list_files(&mut self, allow_stale: bool) -> Result<NodeListing> {
        self.remote.allow_stale = allow_stale;
        let files = self.remote.files()?;
        let provenance = self.remote.provenance();
        let provenance = provenance.ok_or_else(|| self.remote.source_lost_error("is no node"))?;
        let listing = NodeListing { files, provenance };
        if listing.files.is_empty() {
            return Err(self.remote.source_lost_error("has no file"));
        }
        if !listing.provenance.confirmed && !allow_stale {
            let why = "no majority has confirmed that its file is current";
            return Err(self.remote.source_lost_error(why));
        }
        Ok(listing)
    }
}

fn cluster_origin_of(hello: &Hello) -> Option<Origin> {
    hello.origin[..].try_into().ok().map(Origin)
}

/// Those `peers`, as named by the node at `informant`, whose addresses mean the same host when used from this machine.
fn peers_valid_from_here<'a>(
    informant: &str,
    peers: impl Iterator<Item = &'a String>,
) -> Vec<String> {
    let is_informant_local = is_unix_socket(informant) || is_loopback(informant);
    let peers = peers.filter(|peer| host_and_port(peer).is_some());
    peers.filter(|peer| is_informant_local || !is_loopback(peer)).cloned().collect()
}

fn is_loopback(address: &str) -> bool {
    host_and_port(address).is_some_and(|(host, _)| {
        let ip = host.parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    })
}

impl From<NoSourceNodeError> for SourceError {
    fn from(no_node: NoSourceNodeError) -> SourceError {
        if no_node.was_access_refused && !no_node.was_any_node_reached {
            SourceError::Refused(no_node.to_string())
        } else {
            SourceError::Lost(no_node.to_string())
        }
    }
}

impl Source for ClusterSource {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        Ok(self.list_files_of_usable_node()?)
    }

    fn provenance(&self) -> Option<Provenance> {
        self.last_listing_provenance.clone()
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], upto: u64) -> Result<()> {
        self.request_from_connected_node(|node| node.read(file, offset, buf, upto))
    }

    fn hashes(&mut self, file: u32, range: Range<u64>, piece: u64) -> Result<Option<Vec<Chain>>> {
        self.request_from_connected_node(|node| node.hashes(file, range, piece))
    }

    fn wait(&mut self, within: Duration) -> Result<()> {
        self.request_from_connected_node(|node| node.wait(within))
    }
}
