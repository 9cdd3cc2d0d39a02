//! Confirms the files of a node of version 0.2.0, which lists what it knows to be committed and asks nobody.
//!
//! The tool asks on the node's behalf, and uses only what each node reports about itself. The master reports how far it
//! has acknowledged commits. A majority of the voters report that they know of no later epoch, so no other master has
//! acknowledged any. Once the node has committed that far, its next list includes all acknowledged commits.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::replica::{Origin, Provenance, Source, SourceError};

use super::{NodeListing, SourceNode, cluster_origin_of, peers_valid_from_here};
use crate::client::Client;
use crate::tools::replicate::remote::RemoteSource;

/// How long a node may take to commit what the master has acknowledged, and how often it is asked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Connections by the names of members. A follower asks many times a second.
pub(super) type MemberConnections = BTreeMap<String, RemoteSource>;

pub(super) fn list_majority_confirmed_files(
    node: &mut SourceNode,
    client: &Client,
) -> Result<NodeListing, SourceError> {
    let mut status = node.remote.fetch_cluster_status()?;
    let acknowledged = newest_acknowledged_seq(node, &status, client).map_err(|why| {
        node.remote.source_lost_error(format!(
            "runs version 0.2.0 or older, so this command must ask the master and a majority itself, and {why} (an \
             upgraded node asks them on its own)"
        ))
    })?;
    let until = Instant::now() + CATCH_UP_TIMEOUT;
    while status.own_node().is_none_or(|own| own.committed_seq.min(own.durable_seq) < acknowledged)
    {
        if Instant::now() >= until {
            return Err(node
                .remote
                .source_lost_error(format!("does not have seq {acknowledged} yet")));
        }
        sleep(STATUS_POLL_INTERVAL);
        status = node.remote.fetch_cluster_status()?;
    }
    let provenance = Provenance { confirmed: true, ..provenance_from_status(node, &status) };
    Ok(NodeListing { files: node.remote.files()?, provenance })
}

pub(super) fn list_unconfirmed_files(node: &mut SourceNode) -> Result<NodeListing, SourceError> {
    let status = node.remote.fetch_cluster_status()?;
    let files = node.remote.files()?;
    if let Some((own, newest)) = status.own_node().zip(files.first())
        && u64::from(newest.id) == own.generation
        && newest.len < own.offset
    {
        let file = format!("{}/current.durus", own.data_dir.as_deref().unwrap_or("DATA"));
        return Err(node.remote.source_lost_error(format!(
            "runs version 0.2.0 or older, which offers only {} of the {} bytes that it holds: upgrade it, or copy its \
             file on its host with `packmaster replicate -s {} -d copy.durus`",
            newest.len,
            own.offset,
            quoted(&file)
        )));
    }
    Ok(NodeListing { files, provenance: provenance_from_status(node, &status) })
}

/// The newest transaction that any client may know to be stored.
fn newest_acknowledged_seq(
    node: &mut SourceNode,
    status: &Status,
    client: &Client,
) -> Result<u64, String> {
    let master = status.master.as_ref().ok_or("it has no master")?;
    let of_master = fetch_member_status(node, status, master, client)?;
    let is_open =
        of_master.master.as_ref() == Some(master) && of_master.verdict != Verdict::Unavailable;
    let own = if is_open { of_master.own_node() } else { None };
    let own = own.ok_or_else(|| format!("{master} is not a master with a majority"))?;
    let mut voters: Vec<_> = of_master.nodes.iter().filter(|row| row.raft_voter).collect();
    // A dead host costs a timeout, so the voters that answer the master are asked first.
    voters.sort_by_key(|voter| (voter.name != *master, !voter.answering));
    let mut agreeing = 0;
    let mut causes = Vec::new();
    for voter in &voters {
        let name = &voter.name;
        let theirs = if name == master {
            Ok(of_master.clone())
        } else {
            fetch_member_status(node, status, name, client)
        };
        match theirs {
            Ok(theirs) if knows_no_later_epoch(&theirs, of_master.epoch) => agreeing += 1,
            Ok(_) => causes.push(format!("{name} is not in the epoch of {master}")),
            Err(why) => causes.push(why),
        }
        if agreeing > voters.len() / 2 {
            return Ok(own.committed_seq + of_master.durability_now.only_on_master);
        }
    }
    Err(format!("no majority answers: {}", causes.join(", ")))
}

/// Whether the answering node has neither seen nor promised a later epoch, and would remember if it had.
fn knows_no_later_epoch(status: &Status, epoch: u64) -> bool {
    status.epoch == epoch
        && status.own_node().is_some_and(|own| own.epoch <= epoch && !own.has_no_votes)
}

/// Asks a member for its own status. `status` is that of `node`, and was read after the request began.
fn fetch_member_status(
    node: &mut SourceNode,
    status: &Status,
    name: &str,
    client: &Client,
) -> Result<Status, String> {
    if name == status.answered_by {
        return Ok(status.clone());
    }
    let mut request_status =
        |mut remote: RemoteSource| Ok::<_, SourceError>((remote.fetch_cluster_status()?, remote));
    let (theirs, remote) = match node.others.remove(name).map(&mut request_status) {
        Some(Ok(answered)) => answered,
        _ => {
            let peer = status.node(name).map(|row| &row.addresses.peer);
            let address = peers_valid_from_here(&node.address, peer.into_iter()).pop();
            let address = address.ok_or_else(|| format!("{name} has no address for this host"))?;
            let answered = RemoteSource::connect_to_node(client, &address).and_then(request_status);
            answered.map_err(|error| format!("{name} does not answer at {error}"))?
        }
    };
    if theirs.answered_by != name || theirs.cluster_id != status.cluster_id {
        return Err(format!("another node answers at the address of {name}"));
    }
    node.others.insert(name.to_owned(), remote);
    Ok(theirs)
}

fn provenance_from_status(node: &SourceNode, status: &Status) -> Provenance {
    let with_data = status.nodes.iter().filter(|row| !row.is(NodeRole::Witness));
    // The id is the origin until a rescue, and after one the hello always has the origin.
    let by_id = || Origin::from_hex(status.cluster_id.as_ref()?);
    Provenance {
        cluster: status.cluster.clone(),
        origin: cluster_origin_of(&node.remote.received_hello).or_else(by_id),
        node: status.answered_by.clone(),
        peers: with_data.map(|row| row.addresses.peer.clone()).collect(),
        ..Provenance::default()
    }
}
