//! The state of the switch model, and the steps that change it.

use std::fmt;

use super::super::election::Name;
use super::super::log::Log;

pub const NODES: usize = 3;
pub const EPOCHS_MAX: usize = 4;

/// Flags a transaction that refers to the one object that may be dead. It lies above the epoch in a `Log`'s byte.
pub const RELINKS: u8 = 1 << 4;

/// A base. Its content is determined by its cut, by whether the object that may be dead was left out, and by whether
/// its builder has a broken disk. Equal values stand for equal hashes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Base(pub u8);

const CUT: u8 = 7;
const DROPS: u8 = 8;
const BROKEN: u8 = 16;
const THERE: u8 = 32;

impl Base {
    pub fn new(cut: u8, drops: bool, broken: bool) -> Base {
        Base(THERE | cut | if drops { DROPS } else { 0 } | if broken { BROKEN } else { 0 })
    }

    pub fn is_there(self) -> bool {
        self.0 != 0
    }

    pub fn cut(self) -> u8 {
        self.0 & CUT
    }

    pub fn drops(self) -> bool {
        self.0 & DROPS != 0
    }

    pub fn is_broken(self) -> bool {
        self.0 & BROKEN != 0
    }
}

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let drops = if self.drops() { " drops" } else { "" };
        let broken = if self.is_broken() { " broken" } else { "" };
        write!(f, "base(F {}{drops}{broken})", self.cut())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Node {
    /// The whole history of the current file, including the part that its base stands for. `base` is the base of its
    /// generation; the first generation has none.
    pub log: Log,
    pub base: Base,
    pub durable: u8,
    pub promise: u8,
    /// The epoch for which this process is the elected master, or 0.
    pub master: u8,
    /// The file of the next generation. It follows the current one.
    pub next: Base,
    /// The flip is not durable yet: a crash brings back the old file, which ends here.
    pub old_len: u8,
    /// For a marking master: the cut F at which it began. `knows_dead` is set once the mark is complete.
    pub mark: u8,
    pub knows_dead: bool,
    pub acks: [u8; EPOCHS_MAX + 1],
    /// Position reported to the election under way, plus one. `reported_next` is the next file in that report.
    pub report: u8,
    pub reported_next: Base,
    pub holds: u8,
    pub name: Name,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SentAppends {
    pub log: Log,
    pub base: Base,
    pub commit: u8,
    pub floor: u8,
}

/// The pack that Raft knows of.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Pack {
    /// Epoch it was started in; 0: there is no pack.
    pub started: u8,
    /// The base that the seal demands: the cut F, and whether the object is dead. Absent until the pack is sealed.
    pub seal: Base,
    /// The agreed base: the first one that was built.
    pub agreed: Base,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    pub nodes: [Node; NODES],
    pub sent: [SentAppends; EPOCHS_MAX + 1],
    pub epoch: u8,
    pub last: u8,
    /// The fence under way is for a generation switch.
    pub to_switch: bool,
    /// The current generation's base, absent in the first generation. `switched` is the epoch that elected the
    /// generation, and `cut` the old history up to its cut.
    pub base: Base,
    pub switched: u8,
    pub cut: Log,
    pub pack: Pack,
    /// A seal on its way to Raft, and the epoch it was decided in.
    pub proposed: Base,
    pub proposed_in: u8,
    pub written: u8,
    pub crashes: u8,
    pub packs: u8,
    pub broken_disks: u8,
    pub committed: Log,
    pub broken: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ViolatedProperty {
    LeaderCompleteness = 1,
    CommittedNeverTruncated = 2,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Raft agrees on the next epoch; `switch`: to elect the generation that is packed.
    Fence {
        switch: bool,
    },
    Promise(u8),
    /// Raft agrees on a master, and with `switch` on the new generation.
    Elect {
        winner: u8,
        holder: u8,
        floor: u8,
        switch: bool,
    },
    Pull(u8),
    Start(u8),
    Write {
        node: u8,
        relinks: bool,
    },
    Take {
        node: u8,
        epoch: u8,
    },
    Sync(u8),
    Cut {
        node: u8,
        epoch: u8,
    },
    Commit(u8),
    Crash(u8),
    PackStart,
    /// The master begins to mark. At `Marked` it starts to refuse dead objects, and at `Seal` the seal reaches Raft.
    Mark(u8),
    Marked(u8),
    Seal,
    /// A node builds the base, compares it with the agreed base if there is one, and then appends to both files.
    Build {
        node: u8,
        broken: bool,
    },
    /// A node makes the next file current, after building it or fetching what is missing if necessary.
    Flip(u8),
}

impl Step {
    pub fn map(self, place: impl Fn(u8) -> u8) -> Step {
        match self {
            Step::Fence { .. } | Step::PackStart | Step::Seal => self,
            Step::Promise(node) => Step::Promise(place(node)),
            Step::Elect { winner, holder, floor, switch } => {
                Step::Elect { winner: place(winner), holder: place(holder), floor, switch }
            }
            Step::Pull(node) => Step::Pull(place(node)),
            Step::Start(node) => Step::Start(place(node)),
            Step::Write { node, relinks } => Step::Write { node: place(node), relinks },
            Step::Take { node, epoch } => Step::Take { node: place(node), epoch },
            Step::Sync(node) => Step::Sync(place(node)),
            Step::Cut { node, epoch } => Step::Cut { node: place(node), epoch },
            Step::Commit(node) => Step::Commit(place(node)),
            Step::Crash(node) => Step::Crash(place(node)),
            Step::Mark(node) => Step::Mark(place(node)),
            Step::Marked(node) => Step::Marked(place(node)),
            Step::Build { node, broken } => Step::Build { node: place(node), broken },
            Step::Flip(node) => Step::Flip(place(node)),
        }
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Node { name, log, durable, promise, .. } = self;
        write!(f, "{name:?} {log:?} durable {durable} promise {promise}")?;
        if self.base.is_there() {
            write!(f, " in {:?}", self.base)?;
        }
        if self.next.is_there() {
            write!(f, " next {:?}", self.next)?;
        }
        if self.master != 0 {
            write!(f, " master of {}", self.master)?;
        }
        Ok(())
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = if self.last == self.epoch { "elected" } else { "fenced" };
        write!(f, "epoch {} {phase}, committed {:?}, {:?}", self.epoch, self.committed, self.pack)?;
        for node in &self.nodes {
            write!(f, " | {node:?}")?;
        }
        Ok(())
    }
}
