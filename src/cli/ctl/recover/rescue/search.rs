//! Finds what is left of a cluster: the given places, and every member that one of them knows.
//!
//! Whatever accepts a connection is running, whether or not it then answers: it may be the master. Only an address that
//! accepts none counts as a lost node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use packmaster_core::admin::model::Status;
use packmaster_core::datadir::survivor;
use packmaster_core::datadir::survivor::{RescueRefusal, Survivor, SurvivorRunState};
use packmaster_core::datadir::survivors::Survivors;
use packmaster_server::config::host_and_port;
use packmaster_server::disk::posix::{DirLock, PosixDisk};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::Standing;

use crate::client::StatusRequestError::{Absent, Running};
use crate::client::host::{self, Choice, Purpose};
use crate::client::{Client, Failure};

/// A node at whose address something accepts connections, but returns no status.
pub(super) struct SilentNode {
    /// The node's name, or its address if the name is not known.
    pub name: String,
    pub address: String,
    pub status_error: String,
}

pub(super) struct SearchResult {
    pub surviving_nodes: Survivors,
    /// Members at whose addresses nothing accepts a connection.
    pub unreachable_members: Vec<String>,
    /// Running nodes that cannot be asked. Empty unless a survivor has a master, since the search fails otherwise.
    pub running_without_status: Vec<SilentNode>,
    /// Directory locks that keep the stopped nodes from starting in the meantime.
    directory_locks: Vec<DirLock>,
}

impl From<RescueRefusal> for Failure {
    fn from(refusal: RescueRefusal) -> Failure {
        Failure::Refused(refusal.0)
    }
}

impl SearchResult {
    /// Searches for survivors, starting from `places`: data directories and peer addresses. Refuses if a running node
    /// cannot be asked, unless another node shows that the cluster works.
    pub fn find_survivors(client: &Client, places: &[String]) -> Result<SearchResult, Failure> {
        let mut search = SearchResult {
            surviving_nodes: Survivors::new(Vec::new()),
            unreachable_members: Vec::new(),
            running_without_status: Vec::new(),
            directory_locks: Vec::new(),
        };
        // Nodes on this host pass on requests without a certificate, so they must be of the right cluster.
        let named = Vec::from_iter(places.iter().map(PathBuf::from).filter(|place| place.is_dir()));
        let mut all = host::inventory(&named);
        // A spare copy must not be rescued while its original works.
        for entry in all.iter_mut().filter(|entry| entry.standing != Standing::Copy) {
            entry.cluster = entry.family;
        }
        let relays = match host::choose(&all, Purpose::Cluster) {
            Choice::Found(nodes) => nodes.iter().filter_map(|node| node.socket.clone()).collect(),
            _ => Vec::new(),
        };
        let client = &client.with_more_nodes(relays.iter().cloned());
        let mut absent = Vec::new();
        for place in places {
            if Path::new(place).is_dir() {
                search.add_stopped_node(place)?;
            } else if host_and_port(place).is_none() {
                return Err(Failure::Refused(format!(
                    "{place} is neither a data directory on this host nor the peer address HOST:PORT of a running node"
                )));
            } else {
                match client.only(place).status_of_node(place) {
                    Ok(status) => search.add_running_node(place, &status),
                    Err(Absent(why)) => absent.push((place.clone(), why)),
                    Err(Running(why)) => search.add_silent_node(place, place, why),
                }
            }
        }
        let mut tried_addresses: BTreeSet<String> = places.iter().cloned().collect();
        search.ask_untried_members(client, &mut tried_addresses);
        // These may have moved to addresses that no survivor knows.
        for socket in relays.iter().filter(|_| !named.is_empty()) {
            search.add_member_if_running(client, socket, socket);
            search.ask_untried_members(client, &mut tried_addresses);
        }
        let has_master = search.surviving_nodes.running_node_with_master().is_some();
        if !search.running_without_status.is_empty() && !has_master {
            return Err(silent_nodes_failure(&search.running_without_status));
        }
        if search.surviving_nodes.survivors.is_empty() {
            let troubles: Vec<_> = absent.iter().map(|(at, why)| format!("{at}: {why}")).collect();
            return Err(Failure::Unreachable(format!(
                "no node could be reached ({})\nGive the peer addresses of running nodes, or the data directories of \
                 stopped ones.",
                troubles.join("; ")
            )));
        }
        search.record_missing_members(absent.into_iter().map(|(place, _)| place));
        Ok(search)
    }

    /// Reads a data directory, and keeps its node from starting meanwhile.
    fn add_stopped_node(&mut self, place: &str) -> Result<(), Failure> {
        let dir = Path::new(place);
        // A lock that is created here would belong to the wrong user. Without one, no node has ever run in the
        // directory.
        if dir.join("lock").exists() {
            let advice =
                "Stop that node, or give its peer address HOST:PORT instead of the directory";
            let in_use = |error| Failure::Refused(format!("{place}: {error}. {advice}"));
            self.directory_locks.push(PosixDisk::new(dir).lock().map_err(in_use)?);
        }
        let mut survivor = Survivor::read_from_disk(place, &PosixDisk::read_only(dir))?;
        // A node that was down during its removal learns of it from another node, and not through its Raft log.
        if let SurvivorRunState::Stopped(files) = &mut survivor.run_state {
            files.was_member_removed |=
                EnrolmentDirectory::new(dir).is_ok_and(|home| home.removal_notice().is_some());
        }
        self.surviving_nodes.survivors.push(survivor);
        Ok(())
    }

    fn has_survivor(&self, name: &str) -> bool {
        self.surviving_nodes.survivors.iter().any(|node| node.name == name)
    }

    /// The name and address of a member that was not yet asked at that address. The member lists of all survivors
    /// count, since a stopped node may not know the members that have joined or moved since.
    fn next_untried_member(&self, tried_addresses: &BTreeSet<String>) -> Option<(String, String)> {
        let lists = self.surviving_nodes.survivors.iter().flat_map(|node| &node.cluster_knowledge);
        let mut missing =
            lists.flat_map(|known| &known.members).filter(|(name, _)| !self.has_survivor(name));
        missing.find(|(_, peer)| !tried_addresses.contains(peer)).cloned()
    }

    fn ask_untried_members(&mut self, client: &Client, tried_addresses: &mut BTreeSet<String>) {
        while let Some((name, peer)) = self.next_untried_member(tried_addresses) {
            self.add_member_if_running(client, &name, &peer);
            tried_addresses.insert(peer);
        }
    }

    fn add_member_if_running(&mut self, client: &Client, name: &str, peer: &str) {
        match client.only(peer).status_of_node(peer) {
            Ok(status) => {
                // The member may have another name by now, and its address may belong to another cluster.
                let is_ours = |node: &Survivor| {
                    node.cluster_name.as_ref().is_none_or(|cluster| *cluster == status.cluster)
                };
                let is_read = |node: &Survivor| {
                    node.name == status.answered_by && node.files_if_stopped().is_none()
                };
                let survivors = &self.surviving_nodes.survivors;
                if survivors.iter().any(is_ours) && !survivors.iter().any(is_read) {
                    self.add_running_node(peer, &status);
                }
            }
            Err(Absent(_)) => {}
            Err(Running(why)) => self.add_silent_node(name, peer, why),
        }
    }

    fn add_running_node(&mut self, address: &str, status: &Status) {
        self.surviving_nodes.survivors.push(survivor::survivor_from_status(address, status));
    }

    fn add_silent_node(&mut self, name: &str, address: &str, status_error: String) {
        let node = SilentNode { name: name.to_owned(), address: address.to_owned(), status_error };
        self.running_without_status.push(node);
    }

    /// Records which members are missing. `absent` are the given addresses at which nothing runs.
    fn record_missing_members(&mut self, absent: impl Iterator<Item = String>) {
        let members = self.surviving_nodes.newest_cluster_knowledge().members;
        let runs = |peer: &str| self.running_without_status.iter().any(|node| node.address == peer);
        let gone = members.iter().filter(|(name, peer)| !self.has_survivor(name) && !runs(peer));
        let others = absent.filter(|place| members.iter().all(|(_, peer)| peer != place));
        self.unreachable_members = gone.map(|(name, _)| name.clone()).chain(others).collect();
    }
}

fn silent_nodes_failure(silent_nodes: &[SilentNode]) -> Failure {
    let mut text =
        "these nodes accept connections, so they are running, but they cannot be asked:".to_owned();
    for SilentNode { name, address, status_error: why } in silent_nodes {
        let at = if name == address { String::new() } else { format!(" at {address}") };
        text += &format!("\n  {name}{at}: {why}");
    }
    text += "\nThey may have a master, and a rescue would create a second cluster. Fix the cause, and repeat \
        this command:\n  nodes with TLS need a user's valid certificate (--tls DIR or PACKMASTER_TLS); for nodes \
        without TLS, give none;\n  if you have no certificate, and `packmaster status` on their hosts shows no \
        master, stop them;\n  a node of another version needs the ctl of that version, and a node that is \
        starting needs time;\n  a process that hangs, or is no longer a node of this cluster, must be stopped on its \
        host.";
    Failure::Refused(text)
}
