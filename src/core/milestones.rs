//! Reports the progress of commands, commits and elections to the shell, for metrics, logs and traces.
//!
//! Time stands still during a step of the core, so the core cannot measure anything that begins and ends in one step.
//! It only lists what was reached. The shell takes the list after each step and adds the time (`telemetry::observer`).
//!
//! Like the counter of `work`, the list belongs to the thread, and the core never reads it. A thread that has not
//! called [`start_collecting`], such as the simulator's, keeps nothing.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use packmaster_proto::control::Reason;
use packmaster_proto::proxy::Measured;
use serde::{Deserialize, Serialize};

use crate::durus::TurnKind;
use crate::types::{CommitId, Epoch, Now, Seq};

/// Something that has happened in a step.
#[derive(Clone, Debug, PartialEq)]
pub enum Milestone {
    /// A client of this node has the whole answer to a command that began at that time.
    Answered(DurusCommandKind, Now),
    /// On the master: a commit has arrived, perhaps not for the first time.
    Arrived(CommitId),
    /// A transaction was appended to this node's file in memory.
    Appended(CommitId, Seq),
    /// This node's file has a commit of the client with this name, which should be UTF-8.
    Authored(CommitId, Bytes),
    /// This node's file is durable up to here.
    Durable(Seq),
    /// On the master: this transaction may be acknowledged to its client.
    Acknowledged(Seq),
    /// A client has to repeat its transaction. The id is `NONE` if it has sent no data.
    Conflict(CommitId, ConflictCause),
    /// This node has applied a decision. After its start, it also applies old ones again.
    Decided(Box<DecisionMilestone>),
    /// A proxy that follows this node has reported what its clients did.
    Proxied(Box<Measured>),
}

/// A command of a Durus client.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum DurusCommandKind {
    /// A load of this many objects.
    Load(usize),
    /// A sync.
    Sync,
    /// A commit, and the transaction that stores it; None after a conflict.
    Commit(CommitId, Option<Seq>),
}

/// Why a client has to repeat its transaction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ConflictCause {
    /// Another commit has changed an object that this one writes, or a turn protects it and memory is short.
    Write,
    /// Another commit has changed an object that the client may have read.
    Read,
    /// The commit uses objects that a pack removes.
    Packed,
    /// The changes since the commit's base are no longer known.
    TooOld,
    /// The client aborted its commit when it was told what has changed.
    Aborted,
    /// The client tried to load an object that has changed since its last sync.
    StaleLoad,
}

/// An entry of the history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DecisionMilestone {
    /// The number of the entry, as in `ctl history`.
    pub number: u64,
    /// When the decision was proposed, by the clock of the Raft leader.
    pub wall_us: u64,
    /// The epoch in which it was made, or that it began.
    pub epoch: Epoch,
    /// "fence", "elect", "opened", "pack start", ...
    pub what: String,
    /// The reason for the decision, for people.
    pub why: String,
    /// Who asked for the decision: a person, or "automatic".
    pub asked_by: String,
    /// The name of the member that it concerns.
    pub node: Option<String>,
    /// For "opened", how long clients have waited; otherwise 0.
    pub clients_waited_us: u64,
    /// The cause of the epoch's election; None once that election has ended.
    pub reason: Option<Reason>,
}

/// A pass over a whole data file, which can take minutes at a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WholeFilePassKind {
    /// An import copies the file.
    Copy,
    /// The file's chain is verified.
    Verify,
    /// What is not known to be synced is written again.
    WriteAgain,
}

/// On the master: how long clients have waited for the turns of others, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnWaitTotals {
    /// Waits for turns that cover a commit.
    pub for_commit_us: u64,
    /// Waits for turns that cover a transaction.
    pub for_transaction_us: u64,
}

impl TurnWaitTotals {
    /// Nobody has waited.
    pub const NONE: TurnWaitTotals = TurnWaitTotals { for_commit_us: 0, for_transaction_us: 0 };
}

type Watcher = fn(WholeFilePassKind, u64, u64);

thread_local! {
    static REACHED: RefCell<Option<Vec<Milestone>>> = const { RefCell::new(None) };
    static TURN_WAITS: Cell<TurnWaitTotals> = const { Cell::new(TurnWaitTotals::NONE) };
    static WATCHER: Cell<Option<Watcher>> = const { Cell::new(None) };
}

/// Keeps the milestones of this thread from now on. The caller must call [`drain_milestones`] after each step.
pub fn start_collecting() {
    REACHED.set(Some(Vec::new()));
}

/// Calls `each` with the milestones since the last call, in order.
pub fn drain_milestones(each: impl FnMut(Milestone)) {
    REACHED.with_borrow_mut(|reached| {
        if let Some(reached) = reached {
            reached.drain(..).for_each(each);
        }
    });
}

/// From now on, calls `watcher` with the bytes done and the total bytes of each pass of this thread.
pub fn set_file_pass_watcher(watcher: Option<fn(WholeFilePassKind, u64, u64)>) {
    WATCHER.set(watcher);
}

pub(crate) fn report_pass_progress(pass: WholeFilePassKind, done: u64, total: u64) {
    if let Some(watcher) = WATCHER.get() {
        watcher(pass, done, total);
    }
}

pub(crate) fn record_milestone(milestone: Milestone) {
    REACHED.with_borrow_mut(|reached| {
        if let Some(reached) = reached {
            reached.push(milestone);
        }
    });
}

pub(crate) fn record_conflict(id: CommitId, why: ConflictCause) {
    record_milestone(Milestone::Conflict(id, why));
}

/// The waits for turns since the last call.
pub fn take_turn_waits() -> TurnWaitTotals {
    TURN_WAITS.replace(TurnWaitTotals::NONE)
}

pub(crate) fn record_turn_wait(kind: TurnKind, us: u64) {
    let mut totals = TURN_WAITS.get();
    match kind {
        TurnKind::Commit => totals.for_commit_us += us,
        TurnKind::Attempt => totals.for_transaction_us += us,
    }
    TURN_WAITS.set(totals);
}
