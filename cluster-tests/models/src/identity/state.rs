//! What the model's world consists of, and the steps that change it.

use std::fmt;

/// Members, each with a host of its own.
pub const HOSTS: usize = 3;
pub const CLUSTERS_MAX: usize = 5;
/// In place of a disk's identity: of one that is no more.
pub const GONE: u8 = 9;

/// What a disk still knows of what its node has voted, promised and acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Memory {
    #[default]
    Whole,
    /// The disk went back in time: only others can tell.
    Old,
    /// The Raft log is gone beside an identity: the node sees that itself.
    Lost,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Disk {
    /// A disk that is wiped or gives up its identity gets another one: then whatever named it before names `GONE`.
    pub uuid: u8,
    /// Of which cluster it is; 0: it is blank.
    pub cluster: u8,
    pub memory: Memory,
    /// The marker says that this node has given up its identity, and waits for another.
    pub marker: bool,
    /// Others were told that its memory is not whole.
    pub told: bool,
}

/// What a cluster's Raft log says of a member. Its node number stands for the disk that it was given to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Member {
    /// 0: no member.
    pub uuid: u8,
    /// It votes: since the founding, or since it has taken its identity.
    pub votes: bool,
    /// A disk has taken this identity.
    pub taken: bool,
    /// An earlier incarnation had the same node number: what it has sent may still arrive.
    pub reused: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Cluster {
    /// What its nodes call it; 0: it does not exist.
    pub id: u8,
    pub members: [Member; HOSTS],
    /// It was founded on blank disks, and not made by a rescue.
    pub founded: bool,
    /// It has had a majority, and so may have served clients.
    pub served: bool,
    /// Another has taken its place: by a rescue, or because a person said so.
    pub superseded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    /// Those in the hosts, and one on the shelf.
    pub disks: [Disk; HOSTS + 1],
    /// By number, from 1.
    pub clusters: [Cluster; CLUSTERS_MAX],
    /// The disks that have told the first host that they are blank, while it is blank itself; 0: none.
    pub asked: [u8; HOSTS],
    pub faults: u8,
    /// Properties that a step broke, a bit each (`Broken`).
    pub broken: u8,
}

/// Properties that can only be seen at the moment they break.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Broken {
    OneCluster = 1,
    OneIncarnation = 2,
}

/// Hosts are numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The first host hears of another that it is blank.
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
    /// A cluster has a new identity for the disk of that host.
    Grant {
        host: u8,
        cluster: u8,
    },
    /// No cluster has a majority: a person makes a new one of what this host has.
    Rescue(u8),
    /// Two rescues have left two clusters: a person ends this one.
    End(u8),
    // ---- what goes wrong ----
    Wipe(u8),
    LoseLog(u8),
    RollBack(u8),
    /// The host's disk is replaced by the one on the shelf.
    Swap(u8),
    /// A rescue while the old majority lives elsewhere.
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
