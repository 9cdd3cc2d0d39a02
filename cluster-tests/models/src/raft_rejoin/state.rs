//! The state of the model.

use std::fmt;

pub const NODES_MAX: usize = 5;
pub const TERMS_MAX: usize = 4;

/// An entry of the Raft log. Its term and index identify the command, since a term has one leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Entry {
    pub term: u8,
    /// For a rejoin entry, the number of the loss. 0 for an ordinary command.
    pub loss: u8,
}

/// Up to seven entries of 8 bits, the first in the lowest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord)]
pub struct Log(u64);

const ENTRY_BITS: u32 = 8;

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
        let bits = (self.0 >> (ENTRY_BITS * (u32::from(index) - 1))) as u8;
        Entry { term: bits & 7, loss: bits >> 3 }
    }

    pub fn entries(self) -> impl DoubleEndedIterator<Item = (u8, Entry)> {
        (1..=self.len()).map(move |index| (index, self.at(index)))
    }

    /// The index of the rejoin entry for this loss.
    pub fn rejoin(self, loss: u8) -> Option<u8> {
        self.entries().find(|(_, entry)| entry.loss == loss).map(|(index, _)| index)
    }

    /// What the up-to-date check compares: the last entry's term, then the length. Never 0.
    pub fn position(self) -> u8 {
        let last = if self.is_empty() { 0 } else { self.at(self.len()).term };
        (last << 4 | self.len()) + 1
    }

    pub fn push(self, entry: Entry) -> Log {
        assert!(self.len() < Log::LEN_MAX, "{self:?} is full");
        let bits = u64::from(entry.loss << 3 | entry.term);
        Log(self.0 | bits << (ENTRY_BITS * u32::from(self.len())))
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
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord, Debug)]
pub enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord)]
pub struct Node {
    pub log: Log,
    pub term: u8,
    /// The node remembers that it has voted in this term.
    pub voted: bool,
    pub role: Role,
    /// The number of the loss after which this node has yet to rejoin, or 0.
    pub rejoining: u8,
    /// The numbers of all losses of this node, one bit each. Kept only where that makes a difference.
    pub lost: u8,
    /// By term: how much of its leader's log this node has ever acknowledged.
    pub acked: [u8; TERMS_MAX + 1],
    /// By term: the greatest log position with which this node has requested votes.
    pub asked: [u8; TERMS_MAX + 1],
    /// By term: who has ever voted for this node, a bit each.
    pub votes: [u8; TERMS_MAX + 1],
}

/// What the leader of a term has sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SentAppends {
    pub log: Log,
    pub commit: u8,
    pub led: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct World {
    pub nodes: [Node; NODES_MAX],
    pub sent: [SentAppends; TERMS_MAX + 1],
    pub losses: u8,
    /// The node whose old disk still runs, counted from 1, or 0; and the number of the loss when it was replaced.
    pub old_disk_of: u8,
    pub replaced: u8,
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
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Campaign {
        node: u8,
        term: u8,
    },
    /// A node votes. The candidate becomes leader with the last vote that it needs.
    Vote {
        voter: u8,
        candidate: u8,
        term: u8,
    },
    Propose {
        leader: u8,
        loss: u8,
    },
    /// A node takes and acknowledges that leader's log up to an index.
    Follow {
        node: u8,
        term: u8,
        upto: u8,
    },
    Lose(u8),
    /// The node gets a new disk, and the old one still runs.
    Replace(u8),
    /// A node takes a snapshot, from a sender in this term.
    Rejoin {
        node: u8,
        term: u8,
        snapshot: Log,
    },
    /// Only while a rule is off: the node crashes after removing its rejoin marker, before the snapshot is durable.
    Tear(u8),
}

fn name(node: u8) -> char {
    char::from(b'A' + node)
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Step::Campaign { node, term } => write!(f, "{} campaigns in {term}", name(node)),
            Step::Vote { voter, candidate, term } => {
                write!(f, "{} votes for {} in {term}", name(voter), name(candidate))
            }
            Step::Propose { leader, loss: 0 } => write!(f, "{} appends a command", name(leader)),
            Step::Propose { leader, loss } => write!(f, "{} appends Rejoin({loss})", name(leader)),
            Step::Follow { node, term, upto } => {
                write!(f, "{} acknowledges {upto} in {term}", name(node))
            }
            Step::Lose(node) => write!(f, "{} loses its memory", name(node)),
            Step::Replace(node) => write!(f, "{} gets a new disk", name(node)),
            Step::Rejoin { node, term, snapshot } => {
                write!(f, "{} takes {snapshot:?} of term {term}", name(node))
            }
            Step::Tear(node) => write!(f, "{} crashes without mark and snapshot", name(node)),
        }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.loss {
            0 => write!(f, "{}", self.term),
            loss => write!(f, "{}r{loss}", self.term),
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
        for (name, node) in ('A'..).zip(&self.nodes).filter(|(_, node)| **node != Node::default()) {
            let Node { log, term, role, rejoining, .. } = node;
            write!(f, "{name} {log:?} term {term}")?;
            match rejoining {
                0 => write!(f, " {role:?} | ")?,
                loss => write!(f, " rejoining after loss {loss} | ")?,
            }
        }
        for (term, sent) in self.sent.iter().enumerate().filter(|(_, sent)| sent.commit > 0) {
            write!(f, "committed in {term}: {:?} ", sent.log.prefix(sent.commit))?;
        }
        Ok(())
    }
}
