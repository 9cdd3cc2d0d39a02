//! The client log records what each transaction of the clients has read (by tags), what each session has loaded, and
//! when it has synced. At the end the history is checked against it.

use std::collections::BTreeMap;

use super::parse::{Hash, Object};
use crate::history::{self, Event, LocalReads, Session, SessionEventKind, Time};

pub type Tag = [u8; 16];

const TICKS_PER_US: Time = 1 << 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Open,
    /// The client got the answer O.
    Acked,
    /// The client got the answer I, so the transaction was not committed.
    Refused,
    /// The connection ended before an answer came.
    Unknown,
}

/// A transaction whose data was sent.
pub struct SentCommit {
    pub session: usize,
    pub reads: Vec<(u64, Tag)>,
    pub writes: Vec<u64>,
    pub outcome: Outcome,
    pub asked: Time,
    /// The transaction's seq on the disks when it was acknowledged, or 0.
    pub seq: u64,
    /// The time of its acknowledgement on the checker's clock.
    pub answered: Time,
    /// Durability may have been `local`, so clients of other nodes need not see it yet.
    pub local: bool,
    /// Only the disk of the client's own node had the transaction when it was acknowledged, so it may be lost.
    pub alone: bool,
}

impl SentCommit {
    /// The event for the checker. A transaction that a node has acknowledged counts as acknowledged even if its client
    /// was gone before the answer arrived.
    pub fn event(&self, tag: Tag) -> Event {
        let (outcome, answered) = match self.outcome {
            _ if self.local => (history::Outcome::Alone, history::NEVER),
            _ if self.seq > 0 => (history::Outcome::Acknowledged, self.answered),
            Outcome::Refused => (history::Outcome::Conflict, history::NEVER),
            _ => (history::Outcome::Unknown, history::NEVER),
        };
        let (reads, writes) = (self.reads.clone(), self.writes.clone());
        let what = SessionEventKind::Commit(history::Commit { tag, reads, writes, outcome });
        Event { asked: self.asked, answered, what }
    }
}

pub(super) struct SessionInfo {
    pub(super) node: usize,
    pub(super) conn: u64,
    pub(super) tip: Option<Hash>,
    pub(super) is_served: bool,
    pub(super) got_root_oid: bool,
}

#[derive(Default)]
pub struct ClientLog {
    /// The oids under which each transaction has created new objects.
    pub made: BTreeMap<Tag, Vec<u64>>,
    /// By the tag and the oid of a record: the transaction that has created its object.
    pub(super) creators: BTreeMap<(Tag, u64), Tag>,
    /// The oid of the last new object whose commit a client has seen acknowledged.
    pub newest_object: Option<u64>,
    pub sent: BTreeMap<Tag, SentCommit>,
    /// Every record that a client has sent, by tag and oid.
    pub(super) records: BTreeMap<(Tag, u64), Object>,
    pub sessions: Vec<Session>,
    /// The connection and node of each session.
    pub(super) homes: Vec<SessionInfo>,
    /// Number of acknowledgements so far.
    answers: u64,
    /// The simulated time.
    pub now_us: u64,
    pub acked: u64,
    pub refused: u64,
    pub unknown: u64,
    pub aborted: u64,
    pub closed: u64,
    pub invalid_loads: u64,
    pub missing_loads: u64,
}

impl ClientLog {
    /// The checker's clock. Its upper bits are the simulated time. The simulation has one thread, so the number of
    /// acknowledgements orders the events of one microsecond. An acknowledgement has an even number. Everything that is
    /// asked between two acknowledgements has an odd number between them.
    pub fn clock(&self) -> Time {
        self.now_us * TICKS_PER_US + 2 * self.answers + 1
    }

    /// Records that the newest session is at a proxy with `max_staleness`.
    pub fn allow_local_reads(&mut self, proxy: usize, max_staleness_us: u64) {
        let local_reads = LocalReads { proxy, max_staleness: max_staleness_us * TICKS_PER_US };
        self.sessions.last_mut().expect("a session was opened").local_reads = Some(local_reads);
    }

    /// Notes that a node has acknowledged a transaction.
    pub fn acknowledged(&mut self, tag: &Tag, seq: u64, local: bool, alone: bool) {
        self.answers += 1;
        let answered = self.clock() - 1;
        let sent = self.sent.get_mut(tag).expect("the transaction was sent");
        assert_eq!(sent.outcome, Outcome::Open, "a commit was answered twice");
        (sent.seq, sent.answered) = (seq, answered);
        (sent.local, sent.alone) = (local, alone);
    }

    /// Notes that the node's disk has dropped the history that ends in `tip`. Sessions that had already ended on this
    /// node saw that history.
    pub fn left(&mut self, node: usize, tip: Hash, is_open: impl Fn(u64) -> bool) {
        for home in self.homes.iter_mut().filter(|home| home.node == node && home.tip.is_none()) {
            if !is_open(home.conn) {
                home.tip = Some(tip);
            }
        }
    }

    /// Records that commits after seq `kept` may be lost and that all sessions so far saw the history ending in `tip`.
    /// Returns how many of those commits were acknowledged. `revived` tests whether the remaining file has a commit
    /// that the lost history had cut off.
    pub fn give_up_after(&mut self, kept: u64, tip: Hash, revived: impl Fn(&Tag) -> bool) -> u64 {
        // A client that still waits for its first answer from a proxy has seen nothing.
        self.homes.iter_mut().filter(|home| home.is_served).for_each(|home| home.tip = Some(tip));
        for (tag, sent) in &mut self.sent {
            if sent.outcome == Outcome::Refused && revived(tag) {
                sent.outcome = Outcome::Unknown;
            }
        }
        let mut lost = 0;
        for sent in self.sent.values_mut().filter(|sent| sent.seq > kept) {
            (sent.local, sent.alone) = (true, true);
            lost += 1;
        }
        for event in self.sessions.iter_mut().flat_map(|session| &mut session.events) {
            if let SessionEventKind::Commit(commit) = &event.what {
                *event = self.sent[&commit.tag].event(commit.tag);
            }
        }
        lost
    }

    /// Marks the sessions that saw a dropped history as checked. Later checks count only their commits.
    pub fn close_judged(&mut self) {
        for (home, session) in self.homes.iter_mut().zip(&mut self.sessions) {
            session.elsewhere |= home.tip.take().is_some();
        }
    }

    /// For each session, the end of the dropped history that it saw, if any.
    pub fn tips(&self) -> impl Iterator<Item = Option<Hash>> {
        self.homes.iter().map(|home| home.tip)
    }

    pub(super) fn note(&mut self, session: usize, asked: Time, what: SessionEventKind) {
        let event = Event { asked, answered: self.clock(), what };
        self.sessions[session].events.push(event);
    }
}
