//! The state of the model, and the steps that change it.

use std::fmt;

pub const NODES_MAX: usize = 5;
/// Terms count from 1. The leader of term 1 is already elected when the search begins.
pub const TERMS_MAX: usize = 4;

/// What an entry of the Raft log does. Nodes are numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Kind {
    /// Nothing of interest: a command, or the entry that a leader begins with.
    #[default]
    Command,
    Add(u8),
    Remove(u8),
    /// An `Add` that the state machine refuses.
    Refused(u8),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Entry {
    pub term: u8,
    pub kind: Kind,
    /// The leader's commit index when it proposed the entry: the least commit index that arrives with it.
    pub known: u8,
}

impl Entry {
    /// Three bits each for term, commit index and node, and two for the kind; never 0.
    fn pack(self) -> u128 {
        let (kind, node) = match self.kind {
            Kind::Command => (0, 0),
            Kind::Add(node) => (1, node),
            Kind::Remove(node) => (2, node),
            Kind::Refused(node) => (3, node),
        };
        let fields = [(self.term, 0), (self.known, 3), (node, 6), (kind, 9)];
        fields.iter().fold(0, |bits, (value, shift)| bits | u128::from(*value) << shift)
    }

    fn unpack(bits: u128) -> Entry {
        let field = |shift: u32| (bits >> shift) as u8 & 7;
        let kind = match field(9) {
            0 => Kind::Command,
            1 => Kind::Add(field(6)),
            2 => Kind::Remove(field(6)),
            _ => Kind::Refused(field(6)),
        };
        Entry { term: field(0), known: field(3), kind }
    }
}

/// Up to seven entries of 16 bits, the first in the lowest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Log(u128);

const ENTRY_BITS: u32 = 16;

impl Log {
    pub const LEN_MAX: u8 = 7;

    pub fn len(self) -> u8 {
        self.0.bit_width().div_ceil(ENTRY_BITS) as u8
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The entry at `index`, from 1.
    pub fn at(self, index: u8) -> Entry {
        Entry::unpack(self.0 >> (ENTRY_BITS * (u32::from(index) - 1)) & 0xffff)
    }

    pub fn entries(self) -> impl DoubleEndedIterator<Item = (u8, Entry)> {
        (1..=self.len()).map(move |index| (index, self.at(index)))
    }

    pub fn last(self) -> Entry {
        if self.is_empty() { Entry::default() } else { self.at(self.len()) }
    }

    pub fn push(self, entry: Entry) -> Log {
        assert!(self.len() < Log::LEN_MAX, "{self:?} is full");
        Log(self.0 | entry.pack() << (ENTRY_BITS * u32::from(self.len())))
    }

    pub fn prefix(self, len: u8) -> Log {
        Log(self.0 & ((1 << (ENTRY_BITS * u32::from(len))) - 1))
    }

    /// The length of the common prefix of the two logs.
    pub fn common(self, other: Log) -> u8 {
        let same = (self.0 ^ other.0).trailing_zeros() / ENTRY_BITS;
        (same as u8).min(self.len()).min(other.len())
    }

    pub fn begins(self, other: Log) -> bool {
        self.common(other) == self.len()
    }

    /// The voters after the first `applied` entries. A node that has reloaded its voters from the state machine as of
    /// `image` entries does not see the refused changes up to that index.
    pub fn voters(self, first: u8, applied: u8, image: u8) -> u8 {
        self.prefix(applied).entries().fold(first, |voters, (index, entry)| match entry.kind {
            Kind::Add(node) => voters | 1 << node,
            Kind::Remove(node) => voters & !(1 << node),
            Kind::Refused(node) if index > image => voters | 1 << node,
            Kind::Command | Kind::Refused(_) => voters,
        })
    }

    /// The index of the last voter change among the first `upto` entries. No other commit matters to a follower.
    pub fn last_change(self, upto: u8) -> u8 {
        let mut entries = self.prefix(upto).entries().rev();
        entries.find(|(_, entry)| entry.kind != Kind::Command).map_or(0, |(index, _)| index)
    }

    /// Changes of the voters after the first `upto` entries.
    pub fn changes_after(self, upto: u8) -> usize {
        let changes = self.entries().filter(|(_, entry)| entry.kind != Kind::Command);
        changes.filter(|(index, _)| *index > upto).count()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Role {
    #[default]
    Follower,
    /// A candidate, with the votes that it has, one bit each.
    Candidate(u8),
    Leader,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Node {
    pub log: Log,
    pub term: u8,
    /// The node has voted in this term.
    pub voted: bool,
    pub role: Role,
    pub commit: u8,
    /// The applied index, which determines a leader's voters. Other nodes apply committed entries at once.
    pub applied: u8,
    /// By term: how much of its leader's log this node has acknowledged.
    pub acked: [u8; TERMS_MAX + 1],
    /// Only while a rule is off: the index as of which the node has reloaded its voters from the state machine.
    pub image: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    pub nodes: [Node; NODES_MAX],
    /// What the leader of each term has sent, and its commit index.
    pub sent: [(Log, u8); TERMS_MAX + 1],
    pub changes: u8,
    pub commands: u8,
    pub crashes: u8,
    /// Everything that was ever committed. No node sees it.
    pub committed: Log,
    /// Properties that a step broke, a bit each (`ViolatedProperty`).
    pub broken: u8,
}

/// Properties whose violation shows only in a step, not in a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ViolatedProperty {
    OneLeaderATerm = 1,
    LeaderCompleteness = 2,
    CommittedNeverDiffers = 4,
    OnlyVotersLead = 8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Campaign(u8),
    /// A node votes. The candidate becomes leader with the last vote that it needs.
    Vote {
        voter: u8,
        candidate: u8,
    },
    /// A node applies the next part of an append from that term's leader: a truncation, or one more entry.
    Follow {
        node: u8,
        term: u8,
    },
    /// A node hears how much is committed.
    Learn(u8),
    Propose {
        leader: u8,
        kind: Kind,
    },
    /// A leader applies what it has committed, up to the next change of voters.
    Apply(u8),
    Crash(u8),
}

fn name(node: u8) -> char {
    char::from(b'A' + node)
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Step::Campaign(node) => write!(f, "{} campaigns", name(node)),
            Step::Vote { voter, candidate } => {
                write!(f, "{} votes for {}", name(voter), name(candidate))
            }
            Step::Follow { node, term } => write!(f, "{} follows {term}", name(node)),
            Step::Learn(node) => write!(f, "{} hears what is committed", name(node)),
            Step::Propose { leader, kind } => write!(f, "{} proposes {kind:?}", name(leader)),
            Step::Apply(node) => write!(f, "{} applies", name(node)),
            Step::Crash(node) => write!(f, "{} crashes", name(node)),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.term)?;
        match self.kind {
            Kind::Command => Ok(()),
            Kind::Add(node) => write!(f, "+{}", name(node)),
            Kind::Remove(node) => write!(f, "-{}", name(node)),
            Kind::Refused(node) => write!(f, "(+{})", name(node)),
        }
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries().map(|(_, entry)| entry)).finish()
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "committed {:?}", self.committed)?;
        for (name, node) in ('A'..).zip(&self.nodes).filter(|(_, node)| **node != Node::default()) {
            let Node { log, term, role, commit, applied, .. } = node;
            write!(f, " | {name} {log:?} term {term} commit {commit} applied {applied}")?;
            if *role != Role::Follower {
                write!(f, " {role:?}")?;
            }
        }
        Ok(())
    }
}
