//! Compares what clients saw with the nodes' files, for the simulator and for real processes.
//!
//! A [`History`] has two independent halves. The **sessions** list what each connection asked and was answered, with
//! the times of both on one clock. The **order** has the committed transactions as a separate parser found them in the
//! files, with the packs in between. Each client transaction has a unique tag, which it writes into every object that
//! it stores. So a load shows whose transaction it saw, and the order shows where that transaction is. The checker need
//! not search for an order that would explain the answers: the files have the order, and every answer must agree with
//! it. So the check is exact, and takes linear time.
//!
//! The rules are what stock Durus promises to its clients. A violation names its rule. Packmaster deliberately promises
//! less in one case: a load may return an object as it was at the session's last sync although it has changed since,
//! where stock Durus would report a conflict.

mod files;
mod order;
mod record;
mod sessions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

pub use files::Files;
pub use record::{ClientRecords, LostConnection, mark, tag_text};

use crate::parse::Object;

pub type Oid = u64;
/// Identifies one transaction of one client, and no other.
pub type Tag = [u8; 16];
/// A time on the clock that all sessions share. Only the order of times matters.
pub type Time = u64;

/// What a client's transaction writes into the data of every object that it stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ObjectVersionStamp {
    pub tag: Tag,
    /// Increases by one with each change of the object; 0 if changes of this object are not counted.
    pub count: u64,
}

/// The input of the check: the committed order and the sessions.
pub struct History<'a> {
    /// The objects that existed before any client.
    pub initial: BTreeMap<Oid, Object>,
    pub order: Vec<Step<'a>>,
    pub sessions: Vec<Session>,
    /// Finds the mark in an object's data.
    pub mark: fn(&[u8]) -> Option<ObjectVersionStamp>,
    /// Set if an election has dropped this history. Then only what sessions saw is checked, not whether transactions
    /// survived.
    pub abandoned: bool,
}

/// A change of the committed state, in the order of the files.
#[derive(Clone, Copy)]
pub enum Step<'a> {
    Transaction {
        seq: u64,
        objects: &'a [(Oid, Object)],
    },
    /// From here on exactly these objects exist, with this content.
    Pack {
        generation: u64,
        base: &'a BTreeMap<Oid, Object>,
        /// The first seq that the previous generation does not have, if known. A session that sees it sees the pack.
        switch: Option<u64>,
    },
    /// From the next transaction on, exactly these objects exist: what the root reached after the transaction `of`.
    Restore {
        base: &'a BTreeMap<Oid, Object>,
        of: u64,
    },
}

/// What one connection saw, in order.
#[derive(Clone, Debug, Default)]
pub struct Session {
    pub name: String,
    pub events: Vec<Event>,
    /// The session saw another history. The transactions that it sent count, but what it saw is not checked here.
    pub elsewhere: bool,
    pub local_reads: Option<LocalReads>,
}

/// The session is at a proxy with `max_staleness`. Its syncs may miss what other servers have acknowledged within that
/// time, except for its first sync, and those that can begin the transaction after a conflict.
#[derive(Clone, Copy, Debug)]
pub struct LocalReads {
    /// The same for all sessions of one proxy.
    pub proxy: usize,
    pub max_staleness: Time,
}

/// A request and its answer. If no answer came, `answered` is [`NEVER`].
#[derive(Clone, Debug)]
pub struct Event {
    pub asked: Time,
    pub answered: Time,
    pub what: SessionEventKind,
}

pub const NEVER: Time = Time::MAX;

#[derive(Clone, Debug)]
pub enum SessionEventKind {
    /// The answer to a sync (the Durus command S).
    Synced {
        invalid: Vec<Oid>,
    },
    /// The answer to the Durus command C, which begins a commit. The commit's data may follow.
    Begun {
        invalid: Vec<Oid>,
    },
    /// An object was loaded. `tag` is `None` if it has no mark.
    Loaded {
        oid: Oid,
        tag: Option<Tag>,
    },
    /// The client has begun to use a stateless object without a load. Its value belongs to the version with this tag.
    Computed {
        oid: Oid,
        tag: Tag,
    },
    /// The answer I to a load: the object has changed since the session's last sync.
    Invalid {
        oid: Oid,
    },
    /// The answer K to a load: there is no such object.
    Missing {
        oid: Oid,
    },
    Commit(Commit),
}

/// A transaction whose data was sent, or that the client aborted after C.
#[derive(Clone, Debug)]
pub struct Commit {
    pub tag: Tag,
    /// The objects that it had read, from the cache, by loads or by computing them, with the tags that they had.
    pub reads: Vec<(Oid, Tag)>,
    pub writes: Vec<Oid>,
    pub outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Acknowledged,
    /// Refused, and certainly not stored.
    Conflict,
    /// The connection ended before the answer.
    Unknown,
    /// Acknowledged while only the master had it (durability `local`). It may be lost if mastership has moved.
    Alone,
    /// The client aborted after C, and sent no data.
    GivenUp,
}

/// The rules that every history must follow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rule {
    /// Each seq is greater than the one before.
    OneOrder,
    /// A transaction is stored at most once.
    ExactlyOnce,
    /// Every stored transaction was sent by a client, and stores exactly the objects that were sent.
    AsSent,
    /// An acknowledged transaction is stored.
    AckedIsDurable,
    /// A transaction that was refused or aborted is not stored.
    RefusedIsAbsent,
    /// If a transaction was acknowledged before another was sent, it comes first.
    RealTime,
    /// When a transaction was stored, nothing that it had read had changed. Otherwise it must be refused as a conflict.
    StaleRead,
    /// The counter in an object increases by one with each transaction.
    LostUpdate,
    /// A pack keeps everything that the root reaches, unchanged, and adds nothing.
    GenerationEquivalent,
    /// A restore has exactly what the root reached in the state that was asked for.
    RestoredAsAsked,
    /// Everything that the root reaches exists.
    ReferencesClosed,
    /// A loaded object belongs to a committed transaction that has stored it.
    ReadIsCommittedPrefix,
    /// No session sees a transaction before it was sent.
    ReadFromFuture,
    /// A session never sees an older state of an object after a newer one. After a sync, or when it is new, it sees
    /// every commit that was acknowledged to any client before it asked. [`LocalReads`] has the exception.
    SessionMonotone,
    /// All valid objects in a client's cache, and all that it loads, belong to one state between two syncs.
    Snapshot,
    /// A sync names every changed object that the client may have in its cache.
    ToldOfChanges,
    /// A sync after a pack names every removed object that the client may have in its cache.
    ToldOfTaken,
    /// An object is missing only if a pack removed it, or no commit of it was acknowledged before the load.
    NotMissing,
}

/// A rule that does not hold, and where.
#[derive(Clone, Debug)]
pub struct Violation {
    pub rule: Rule,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "violated {:?}: {}", self.rule, self.what)
    }
}

fn broken<T>(rule: Rule, what: String) -> Result<T, Violation> {
    Err(Violation { rule, what })
}

/// Figures about a valid history.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct HistoryStats {
    pub transactions: u64,
    pub packs: u64,
    pub acknowledged: u64,
    pub conflicts: u64,
    /// Conflicts that stock Durus would not report, since nothing that the transaction had read or written had changed.
    /// They are allowed but undesirable.
    pub needless_conflicts: u64,
    pub given_up: u64,
    pub unknown_found: u64,
    pub unknown_absent: u64,
    pub loads: u64,
    pub invalid_loads: u64,
    pub missing_loads: u64,
    pub syncs: u64,
    /// Transactions that only the master had when it acknowledged them, and that are lost.
    pub lost: u64,
}

/// Checks a history against all rules.
pub fn check(history: &History<'_>) -> Result<HistoryStats, Violation> {
    let mut judged = HistoryStats::default();
    let sent = order::SentCommits::collect(&history.sessions)?;
    let past = order::walk(history, &sent, &mut judged)?;
    if !history.abandoned {
        order::outcomes(&sent, &past, &mut judged)?;
    }
    let acknowledged = sessions::Acknowledgements::new(&history.sessions, &past);
    for session in history.sessions.iter().filter(|session| !session.elsewhere) {
        sessions::check(session, &sent, &past, &acknowledged, &mut judged)?;
    }
    Ok(judged)
}
