//! The state of the model, and the steps that change it.

use std::fmt;

use super::super::election::Name;
use super::super::log::Log;

pub const NODES_MAX: usize = 5;
/// Epochs count from 1. The master of epoch 1 is already elected when the search begins.
pub const EPOCHS_MAX: usize = 5;

/// What has become of a node's disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum Disk {
    #[default]
    Whole,
    /// The data is damaged and was cut at the last transaction that verifies.
    Damaged {
        /// The node's promise at that time.
        since: u8,
        /// The end that the file had, plus one; 0: it is not known.
        bound: u8,
    },
    /// The Raft log is lost: this incarnation is retired.
    Retired,
}

/// One incarnation of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Node {
    pub log: Log,
    pub promise: u8,
    /// The epoch for which this process is the elected master, or 0.
    pub master: u8,
    /// The epochs in which this node is a data voter, one bit each.
    pub votes: u8,
    /// By epoch: how much of that master's log this node has acknowledged. For the master itself, how much of its log
    /// is durable.
    pub acks: [u8; EPOCHS_MAX + 1],
    pub disk: Disk,
    /// Position reported to the election under way, plus one; 0: none.
    pub report: u8,
    /// The report comes from the newest master.
    pub report_newest: bool,
    /// Only while a rule is off: the epoch that an earlier process of this node was elected for.
    pub was_master: u8,
    pub name: Name,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    /// Sorted; only the first `Scope::nodes` are used.
    pub nodes: [Node; NODES_MAX],
    /// What the master of each epoch has sent.
    pub sent: [Log; EPOCHS_MAX + 1],
    /// The newest election.
    pub epoch: u8,
    /// The next election is under way.
    pub fenced: bool,
    /// The epoch whose voters are the settled ones.
    pub settled: u8,
    /// The epochs whose epoch start is on a write quorum of their voters, so that `Opened` is proposed. A bit each.
    pub ready: u8,
    /// Epochs whose masters may acknowledge, a bit each.
    pub opened: u8,
    pub written: u8,
    pub changes: u8,
    pub crashes: u8,
    pub losses: u8,
    /// Everything that was ever acknowledged: what the properties are about. No node sees it.
    pub committed: Log,
    /// Properties that a step broke, a bit each (`ViolatedProperty`).
    pub broken: u8,
}

/// Properties whose violation shows only in a step, not in a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ViolatedProperty {
    LeaderCompleteness = 1,
    CommittedNeverTruncated = 2,
    NothingBeforeOpened = 4,
}

/// A step of the model. Nodes are indices into `World::nodes`; sets of nodes are bit masks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Raft agrees on the next epoch.
    Fence,
    /// A node promises the fenced epoch, stops being master, and reports its position.
    Report(u8),
    /// Raft agrees on a master and its voters, by the reports of these nodes. The master fetches what it lacks and
    /// writes its epoch start.
    Elect { winner: u8, reports: u8, voters: u8 },
    /// Raft agrees that the mastership of this epoch has opened.
    Open(u8),
    /// The master writes a client's transaction.
    Write(u8),
    /// The master syncs its file.
    Sync(u8),
    /// A node applies the next part of an append from that epoch's master: a truncation, or one more transaction.
    Follow { node: u8, epoch: u8 },
    /// The master's process dies, and its unsynced data is lost.
    Crash(u8),
    /// The data file is damaged and now ends at `upto`. With `bound`, its former end is known.
    Damage { node: u8, upto: u8, bound: bool },
    /// The promise is lost, and replaced.
    LosePromise(u8),
    /// A dropped voter becomes the only settled one, and the next epoch is fenced.
    AcceptLoss(u8),
    /// The node loses its Raft log and is retired. `successor`, its next incarnation, starts with its data file.
    Retire { node: u8, successor: Option<u8> },
}

impl World {
    /// Describes the step, using node names.
    pub fn describe(&self, step: &Step) -> String {
        let name = |place: u8| format!("{:?}", self.nodes[usize::from(place)].name);
        let set = |mask: u8| {
            let mut names: Vec<String> =
                (0..NODES_MAX as u8).filter(|node| mask & 1 << node != 0).map(name).collect();
            names.sort_unstable();
            names.concat()
        };
        match *step {
            Step::Elect { winner, reports, voters } => {
                format!("{} reports, {} is elected by {}", set(reports), name(winner), set(voters))
            }
            Step::Fence => "fence".into(),
            Step::Report(node) => format!("{} reports", name(node)),
            Step::Open(epoch) => format!("{epoch} has opened"),
            Step::Write(node) => format!("{} writes", name(node)),
            Step::Sync(node) => format!("{} syncs", name(node)),
            Step::Follow { node, epoch } => format!("{} follows {epoch}", name(node)),
            Step::Crash(node) => format!("{} crashes", name(node)),
            Step::Damage { node, upto, bound } => {
                let end = if bound { "known" } else { "unknown" };
                format!("{} is damaged after {upto}, its end {end}", name(node))
            }
            Step::AcceptLoss(node) => format!("what {} lacks is given up", name(node)),
            Step::LosePromise(node) => format!("{} loses its promise", name(node)),
            Step::Retire { node, successor } => {
                format!("{} is retired, next: {:?}", name(node), successor.map(name))
            }
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Node { name, log, promise, master, disk, .. } = self;
        write!(f, "{name:?} {log:?} promise {promise}")?;
        if *master != 0 {
            write!(f, " master of {master}")?;
        }
        if *disk != Disk::Whole {
            write!(f, " {disk:?}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "epoch {}, settled {}, committed {:?}",
            self.epoch, self.settled, self.committed
        )?;
        let mut nodes: Vec<&Node> = self.nodes.iter().collect();
        nodes.sort_by_key(|node| node.name.0);
        for node in nodes.into_iter().filter(|node| **node != Node::default()) {
            write!(f, " | {node:?}")?;
        }
        Ok(())
    }
}
