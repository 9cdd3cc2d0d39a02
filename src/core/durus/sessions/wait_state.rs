//! What the current command of a session can wait for. `stage` keeps that state.

use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::turns::CommandAwaitingTurn;
use crate::types::{Epoch, Generation, Oid, Seq};

/// The command that a session executes once the seq that it waits for is visible on this node.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::durus) enum CommandAwaitingSeq {
    Load(Oid),
    /// Load the root, for a client that has waited until there is one.
    FirstRoot,
    Bulk(Vec<Oid>),
    /// Continue a load whose next object seemed to be missing.
    RestOfLoad(Box<BulkLoadProgress>),
    Sync,
    Commit,
}

/// A commit that was sent to the master.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::durus) struct CommitInFlight {
    pub request_id: u64,
    pub base_seq: Seq,
    pub uncommitted_tip_seen: Option<(Epoch, Seq)>,
    pub records: Arc<Vec<(Oid, Bytes)>>,
    /// Length of the data, as counted in `commits_waiting_bytes_max`.
    pub data_bytes: u64,
    /// The transaction that stores the commit, if known.
    pub seq: Option<Seq>,
    /// The session continues as soon as `seq` is visible: the master has answered, or the client is gone.
    pub is_settled: bool,
}

/// What a session's current command waits for.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::durus) enum WaitState {
    /// The answer to a sync request: the committed position.
    Sync(CommandAwaitingSeq),
    /// `seq` must become visible on this node. If that transaction may never be committed, `fallback_seq` is what the
    /// command really needs.
    Visible {
        seq: Seq,
        fallback_seq: Option<Seq>,
        then: CommandAwaitingSeq,
    },
    /// The turn that the session has asked for. After `wait_ms` it continues without.
    Turn {
        then: CommandAwaitingTurn,
        wait_ms: u64,
    },
    /// The master's answer to whether another client creates the first root.
    FirstRoot {
        request_id: u64,
    },
    /// The next share of work, to continue a load.
    Bulk(BulkLoadProgress),
    /// The next share of work, to send the remaining invalid oids.
    Invalidations(RoaringTreemap),
    /// A read of the disk, to continue a load.
    Prefetch(BulkLoadProgress),
    /// The next share of work, to continue with the input buffer.
    Commands,
    /// Memory for a commit. Its length has arrived, and its data is not read yet (`admission`).
    Room,
    /// The repair of damaged data.
    Repair(CommandToRepeat),
    NewOids {
        request_id: u64,
        count: u32,
    },
    Commit(CommitInFlight),
}

impl WaitState {
    pub fn until_visible(seq: Seq, then: CommandAwaitingSeq) -> WaitState {
        WaitState::Visible { seq, fallback_seq: None, then }
    }

    /// The load that has begun, and continues after this wait.
    pub fn unfinished_load(&self) -> Option<&BulkLoadProgress> {
        match self {
            WaitState::Bulk(load)
            | WaitState::Prefetch(load)
            | WaitState::Repair(CommandToRepeat::Rest(load)) => Some(load),
            WaitState::Sync(CommandAwaitingSeq::RestOfLoad(load))
            | WaitState::Visible { then: CommandAwaitingSeq::RestOfLoad(load), .. } => Some(load),
            _ => None,
        }
    }
}

/// What to repeat after a repair.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::durus) enum CommandToRepeat {
    /// The whole command; nothing of it was answered.
    All(CommandAwaitingSeq),
    /// The rest of a load.
    Rest(BulkLoadProgress),
}

/// A load that takes more than one share of work or waits for the disk. It is answered as of one state: no commit
/// changes the result in between.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::durus) struct BulkLoadProgress {
    pub oids: Vec<Oid>,
    /// How many of `oids` are answered.
    pub answered_count: usize,
    /// Seq and generation that were visible on this node when the load began.
    pub as_of_seq: Seq,
    pub generation: Generation,
    /// Those of `oids` that were invalid for the client at that time.
    pub invalid_oids: RoaringTreemap,
    /// If the load has a limit marker: how many bytes the remaining optional records may have (`read_ahead`).
    pub read_ahead_bytes_left: Option<usize>,
}
