//! The state of the election model, and the steps that change it.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use super::super::log::Log;

pub const NODES_MAX: usize = 4;
/// Epochs from 1; 0 is before the first election.
pub const EPOCHS_MAX: usize = 4;

/// A node's name in traces. Nodes are interchangeable: a state is sorted by their contents and comparisons ignore
/// names, so only one of up to 24 permutations is searched.
#[derive(Clone, Copy, Default)]
pub struct Name(pub u8);

impl Hash for Name {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
impl PartialEq for Name {
    fn eq(&self, _: &Name) -> bool {
        true
    }
}
impl Eq for Name {}
impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Name {
    fn cmp(&self, _: &Name) -> Ordering {
        Ordering::Equal
    }
}
impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["A", "B", "C", "D", "E"][usize::from(self.0)])
    }
}

/// What a node has lost of its disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub enum DiskLossExtent {
    #[default]
    Nothing,
    /// A damaged tail was found at startup and truncated. The node is recovering.
    Tail,
    /// Everything: an empty disk under the old id, or an earlier image of its own.
    Disk,
}

/// One node: its file, its promise, its mastership, and what it has said that may still arrive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Node {
    /// The written transactions. Those up to `durable` survive a crash.
    pub log: Log,
    pub durable: u8,
    pub promise: u8,
    /// The promise as the disk has it.
    pub kept: u8,
    /// The epoch for which this process is the elected master, or 0.
    pub master: u8,
    /// The epochs in which this node is a data voter, one bit each.
    pub votes: u8,
    /// The epochs in whose election this node had the greatest position, one bit each.
    pub holds: u8,
    /// By epoch: the longest acknowledgement this node has sent to its master.
    pub acks: [u8; EPOCHS_MAX + 1],
    /// Position reported to the election under way, plus one.
    pub report: u8,
    /// Replaces `report` for a node that has lost part of its file: its bound, plus one.
    pub report_bound: u8,
    /// The report is of the process that was elected last, with a position of its own epoch.
    pub report_lives: bool,
    /// The epoch that this process was elected for, while it lives and nobody was elected after it; 0: none.
    pub lives: u8,
    pub lost: DiskLossExtent,
    /// Length of the file before its tail was lost. Kept only while the node's promise is unchanged.
    pub lost_len: u8,
    /// The end of the file before its tail was lost, plus one; 0 if unknown.
    pub bound: u8,
    /// Only while a rule is off. `early`: a position that was read before the promise. `late`: a requested truncation.
    /// Each is stored plus one.
    pub early: u8,
    pub late: u8,
    pub name: Name,
}

/// What the master of one epoch has sent: any part of it may arrive at any node at any time, any number of times, or
/// never. Its log only grows, so this is the whole set of its appends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SentAppends {
    pub log: Log,
    /// Newest commit position announced.
    pub commit: u8,
    /// The position that the winner must have before it starts.
    pub floor: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    /// Sorted; only the first `Scope::nodes` are used.
    pub nodes: [Node; NODES_MAX],
    pub sent: [SentAppends; EPOCHS_MAX + 1],
    /// The newest fenced epoch. `last` is the newest elected epoch, which differs only during an election, and `opened`
    /// says whether its master is known to serve. Nothing else of the Raft log matters here.
    pub epoch: u8,
    pub last: u8,
    pub opened: bool,
    pub written: u8,
    pub crashes: u8,
    pub losses: u8,
    pub changes: u8,
    /// Everything that was ever committed: what the properties are about. No node sees it.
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
    CommitNeedsOwnEpoch = 4,
    NoAckBelowPromise = 8,
    ReadIsCommittedPrefix = 16,
    FloorHeld = 32,
}

/// A step of the model. Nodes are indices into `World::nodes`, but in `Scope::seeds` they are node names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Raft agrees on the next epoch.
    Fence,
    /// A voter learns of the fence, promises durably and reports its position.
    Promise(u8),
    /// Raft agrees on a master, which learns of it. `floor` is the greatest position, `voters` a bit mask of nodes.
    Elect {
        winner: u8,
        holder: u8,
        floor: u8,
        voters: u8,
    },
    /// The winner fetches the data from the holder of the greatest position.
    Pull(u8),
    /// The winner writes its epoch start.
    Start(u8),
    /// The open master writes a client's transaction.
    Write(u8),
    /// A slave takes the next transaction of that epoch's master.
    Take {
        node: u8,
        epoch: u8,
    },
    /// The node syncs its file. A slave then acknowledges.
    Sync(u8),
    /// A slave truncates the part of its file that it does not share with that epoch's master.
    Cut {
        node: u8,
        epoch: u8,
    },
    /// The master commits what a majority has.
    Commit(u8),
    /// The process dies and starts again; what was not durable is gone.
    Crash(u8),
    /// A crash after which the durable file ends at `upto`. With `bound`, its former end is known.
    Damage {
        node: u8,
        upto: u8,
        bound: bool,
    },
    /// A crash after which the file is gone, and not even its length is known.
    LoseFile(u8),
    /// A damaged node has regained all the data that it lost.
    Recover(u8),
    /// A restart with an empty disk.
    Wipe(u8),
    /// A restart with an earlier image of the disk, which has the file and the promise of that time.
    RollBack {
        node: u8,
        upto: u8,
    },
    /// This step and the following ones occur only while a rule is off.
    AskPosition(u8),
    CutLate(u8),
    CutToWatermark {
        node: u8,
        upto: u8,
    },
    Adopt {
        node: u8,
        epoch: u8,
    },
    Expose(u8),
    AnnounceAlone(u8),
}

impl World {
    /// The index of the node with this name, for a seed's steps and for traces.
    pub fn place_of(&self, name: u8, nodes: usize) -> u8 {
        let place = self.nodes[..nodes].iter().position(|node| node.name.0 == name);
        place.expect("a name of the scope") as u8
    }
}

impl Step {
    /// The same step with each node number replaced.
    pub fn map(self, place: impl Fn(u8) -> u8) -> Step {
        let mask = |voters: u8| {
            (0..NODES_MAX as u8)
                .filter(|node| voters & 1 << node != 0)
                .fold(0, |mask, node| mask | 1 << place(node))
        };
        match self {
            Step::Fence => Step::Fence,
            Step::Promise(node) => Step::Promise(place(node)),
            Step::Elect { winner, holder, floor, voters } => Step::Elect {
                winner: place(winner),
                holder: place(holder),
                floor,
                voters: mask(voters),
            },
            Step::Pull(node) => Step::Pull(place(node)),
            Step::Start(node) => Step::Start(place(node)),
            Step::Write(node) => Step::Write(place(node)),
            Step::Take { node, epoch } => Step::Take { node: place(node), epoch },
            Step::Sync(node) => Step::Sync(place(node)),
            Step::Cut { node, epoch } => Step::Cut { node: place(node), epoch },
            Step::Commit(node) => Step::Commit(place(node)),
            Step::Crash(node) => Step::Crash(place(node)),
            Step::Damage { node, upto, bound } => Step::Damage { node: place(node), upto, bound },
            Step::LoseFile(node) => Step::LoseFile(place(node)),
            Step::Recover(node) => Step::Recover(place(node)),
            Step::Wipe(node) => Step::Wipe(place(node)),
            Step::RollBack { node, upto } => Step::RollBack { node: place(node), upto },
            Step::AskPosition(node) => Step::AskPosition(place(node)),
            Step::CutLate(node) => Step::CutLate(place(node)),
            Step::CutToWatermark { node, upto } => Step::CutToWatermark { node: place(node), upto },
            Step::Adopt { node, epoch } => Step::Adopt { node: place(node), epoch },
            Step::Expose(node) => Step::Expose(place(node)),
            Step::AnnounceAlone(node) => Step::AnnounceAlone(place(node)),
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Node { name, log, durable, promise, master, lost, .. } = self;
        write!(f, "{name:?} {log:?} durable {durable} promise {promise}")?;
        if *master != 0 {
            write!(f, " master of {master}")?;
        }
        if *lost != DiskLossExtent::Nothing {
            write!(f, " lost {lost:?}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = if self.last == self.epoch { "elected" } else { "fenced" };
        write!(f, "epoch {} {phase}, committed {:?}", self.epoch, self.committed)?;
        for node in &self.nodes {
            if *node != Node::default() {
                write!(f, " | {node:?}")?;
            }
        }
        Ok(())
    }
}
