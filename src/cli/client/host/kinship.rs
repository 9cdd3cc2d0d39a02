//! Decides which entries of a host belong to one cluster.
//!
//! The CA and the cluster id get copied with a directory, so they only show a *family*. Two directories with the same
//! node's identity are *twins*, and each is a database of its own. At most one of them stays in the family's cluster.

use packmaster_core::datadir::identity;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::kind::Standing;

use super::inventory::{Entry, State};
use crate::client::greeting;

/// What a running node tells even users without a role, or else what the directory shows.
#[derive(Default)]
struct Identity {
    /// The first bytes of the cluster id.
    origin: Option<u64>,
    node: Option<u64>,
    /// A node that is configured by hand shows only the cluster's name until it answers.
    name_by_hand: Option<String>,
}

impl Identity {
    fn read(entry: &Entry) -> Identity {
        let hello =
            entry.socket.as_deref().and_then(greeting::fetch_local_hello).unwrap_or_default();
        let home = entry.home.as_ref();
        let invited = || u64::from_str_radix(&home?.metadata().ok()?.cluster_id, 16).ok();
        let (name, node) = home
            .and_then(|home| {
                identity::read_cluster_and_node(&PosixDisk::read_only(home.path())).ok()?
            })
            .unzip();
        Identity {
            origin: hello
                .origin
                .first_chunk()
                .map(|bytes| u64::from_be_bytes(*bytes))
                .or_else(invited),
            node: Some(hello.node).filter(|id| *id > 0).or(node.map(|id| id.0)),
            name_by_hand: name.filter(|_| entry.state == State::ByHand),
        }
    }
}

/// Fills in `family`, `node_id` and `cluster`. Two clusters may have the same name, so the CA or the id decides.
pub(super) fn number_clusters(all: &mut [Entry]) {
    if all.len() < 2 {
        return;
    }
    let ids = Vec::from_iter(all.iter().map(Identity::read));
    for (new, id) in ids.iter().enumerate() {
        let is_relative = |old: &usize| match (&all[*old].home, &all[new].home) {
            (Some(one), Some(other)) if one.shares_authority(other) => true,
            _ if ids[*old].origin.and(id.origin).is_some() => ids[*old].origin == id.origin,
            _ => id.name_by_hand.is_some() && id.name_by_hand == ids[*old].name_by_hand,
        };
        let merged = Vec::from_iter((0..new).filter(is_relative).map(|old| all[old].family));
        let relatives = all[..new].iter_mut().filter(|entry| merged.contains(&entry.family));
        relatives.for_each(|entry| entry.family = new);
        all[new].family = new;
        all[new].node_id = id.node;
    }
    separate_twins(all);
}

fn separate_twins(all: &mut [Entry]) {
    for index in 0..all.len() {
        let entry = &all[index];
        let is_rival = |other: &Entry| {
            other.is_twin_of(entry)
                && other.is_current()
                && other.standing == Standing::Settled
                && !other.is_spare()
        };
        let is_apart = entry.standing != Standing::Settled || all.iter().any(is_rival);
        all[index].cluster = if is_apart { all.len() + index } else { entry.family };
    }
}
