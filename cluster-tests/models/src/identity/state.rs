//! The state of the model, and the steps that change it.

use std::fmt;

/// Members, each with a host of its own.
pub const HOSTS: usize = 3;
pub const CLUSTERS_MAX: usize = 5;
/// Stands for the uuid of a disk that no longer exists.
pub const GONE: u8 = 9;

/// What a disk still knows of what its node has voted, promised and acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum VoterStateIntegrity {
    #[default]
    Whole,
    /// The disk was rolled back, which only other nodes can detect.
    Old,
    /// The disk has an identity but no Raft log, which the node detects itself.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Disk {
    /// A disk that is wiped or gives up its identity gets a new uuid. References to the old one become `GONE`.
    pub uuid: u8,
    /// The number of the disk's cluster, or 0 if it is blank.
    pub cluster: u8,
    pub memory: VoterStateIntegrity,
    /// The marker says that this node has given up its identity, and waits for another.
    pub marker: bool,
    /// Other nodes were informed that this disk has forgotten something.
    pub told: bool,
}

/// What a cluster's Raft log says of a member. Its node number stands for the disk that it was given to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Member {
    /// The uuid of the member's disk, or 0 if there is no member.
    pub uuid: u8,
    /// The member votes: since the founding, or since it has taken its identity.
    pub votes: bool,
    /// A disk has taken this identity.
    pub taken: bool,
    /// An earlier incarnation had the same node number: what it has sent may still arrive.
    pub reused: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Cluster {
    /// The id by which its nodes know the cluster, or 0 if it does not exist.
    pub id: u8,
    pub members: [Member; HOSTS],
    /// It was founded on blank disks, and not made by a rescue.
    pub founded: bool,
    /// It has had a majority, and so may have served clients.
    pub served: bool,
    /// Another cluster has replaced this one, by a rescue or by an operator's decision.
    pub superseded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    /// The disks in the hosts, and one spare.
    pub disks: [Disk; HOSTS + 1],
    /// The clusters by number, counted from 1.
    pub clusters: [Cluster; CLUSTERS_MAX],
    /// The disks that have told the first host that they are blank, while it is blank itself; 0: none.
    pub asked: [u8; HOSTS],
    pub faults: u8,
    /// Properties that a step broke, a bit each (`ViolatedProperty`).
    pub broken: u8,
}

/// Properties whose violation shows only in a step, not in a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ViolatedProperty {
    OneCluster = 1,
    OneIncarnation = 2,
}

/// A step of the model. Hosts are identified by number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The first host learns that this host is blank.
    Ask(u8),
    /// The first host founds a cluster of those that it has asked.
    Found,
    /// A disk takes the identity that a cluster has for it.
    Take {
        host: u8,
        cluster: u8,
    },
    /// A node gives up its identity, durably.
    Relinquish(u8),
    /// A cluster grants a new identity to the disk of that host.
    Grant {
        host: u8,
        cluster: u8,
    },
    /// No cluster has a majority, so an operator creates a new cluster from this host's disk.
    Rescue(u8),
    /// Two rescues have left two clusters, and an operator shuts this one down.
    End(u8),
    // ---- what goes wrong ----
    Wipe(u8),
    LoseLog(u8),
    RollBack(u8),
    /// The host's disk is swapped with the spare.
    Swap(u8),
    /// A mistaken rescue: the old cluster still has a majority elsewhere.
    Misjudge(u8),
}

impl Step {
    pub fn is_fault(&self) -> bool {
        use Step::*;
        matches!(self, Wipe(_) | LoseLog(_) | RollBack(_) | Swap(_) | Misjudge(_))
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, disk) in ["A", "B", "C", "shelf"].iter().zip(&self.disks) {
            let Disk { uuid, cluster, memory, marker, .. } = disk;
            write!(f, "{name}: disk {uuid}")?;
            if *cluster != 0 {
                write!(f, " of cluster {cluster} {memory:?}")?;
            }
            write!(f, "{} | ", if *marker { " gives up" } else { "" })?;
        }
        for (number, cluster) in (1..).zip(&self.clusters).filter(|(_, cluster)| cluster.id != 0) {
            let disks = cluster.members.map(|member| member.uuid);
            write!(f, "cluster {number} with id {} has disks {disks:?} ", cluster.id)?;
        }
        Ok(())
    }
}
