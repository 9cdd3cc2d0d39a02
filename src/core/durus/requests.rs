//! The requests of a node's sessions to the master, and its answers. `replication::requests` encodes them.

use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::replication::Arrival;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::sessions::node::UncommittedTail;
use super::turns::{ClientThread, TurnRequest};
use super::waits::ClientName;
use crate::shelf::TxDraft;
use crate::types::{CommitId, Epoch, Generation, Oid, Seq};

/// A request to the master. `session` is the connection's number on the asking node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RequestToMaster {
    /// Asks up to which seq everything is committed. Answer: `Synced`.
    Sync,
    /// A `Sync` that also confirms the master's epoch, so the master need not ask this node for a confirmation.
    ConfirmedSync,
    /// Asks to store a commit. Answer: `Committed`, `Conflict`, `NoSpace`, `SendTouched` or `Refused`. After
    /// `SendTouched`, the same commit is sent again with `read_set`.
    Commit(Arc<ForwardedCommit>),
    /// Asks for the outcome of a large commit without sending its records again. Answer: as for `Commit`, or
    /// `SendRecords`. `full_send_count` grows with each copy. Under a memory limit, this also precedes the first copy.
    CommitAgain { commit_id: CommitId, full_send_count: u32, announced: Announcement },
    /// Asks for `count` unused oids. Answer: `Oids` or `Refused`.
    NewOids { session: u64, count: u32 },
    /// Asks for a turn. Answer: `Turn`.
    Turn(Box<TurnRequest>),
    /// The session does not need its turn any more.
    Release { session: u64 },
    /// The session has a turn, and cannot read its commit while other commits hold the memory of its node or proxy.
    AwaitsRoom { session: u64 },
    /// So much of a commit with a turn for its transfer has arrived: from the session's client, or else from the proxy
    /// in whose name its node sends this.
    Arriving { session: Option<u64>, arrival: Arrival },
    /// The client has found no root and may create one. Answer: `Root`.
    FirstRoot { session: u64 },
    /// The session has ended: its unused oids are free.
    FreeSession { session: u64 },
    /// A client requests a pack.
    Pack,
    /// Every connection of this node or proxy began in this generation or later, and so will all future ones.
    OldestConnection(Generation),
}

/// A client's commit, as its node sends it to the master.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ForwardedCommit {
    pub commit_id: CommitId,
    pub session: u64,
    /// The client was told of all changes up to this seq.
    pub client_synced_seq: Seq,
    /// The newest uncommitted transaction that the client was also told of. It counts if the master's file contains it.
    pub uncommitted_tip_seen: Option<(Epoch, Seq)>,
    pub records: Arc<Vec<(Oid, Bytes)>>,
    /// All objects that the client may have read, if the set is small or the master has asked for it.
    pub read_set: Option<RoaringTreemap>,
    /// Oids that a proxy has given to the session from its own block.
    pub claimed: Vec<Oid>,
    pub client_thread: Option<ClientThread>,
    pub client_name: ClientName,
    /// Other long commits may have to wait for this one's memory at its node or proxy.
    pub holds_room: bool,
    pub form: CommitForm,
}

/// How the records of a commit travel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum CommitForm {
    #[default]
    Records,
    ToBeDrafted,
    /// The records are parts of this draft.
    Draft(TxDraft),
}

/// What the master must know of a commit to make room for it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Announcement {
    pub session: u64,
    pub bytes: u64,
    pub client_name: ClientName,
}

impl ForwardedCommit {
    /// Length of all records.
    pub fn bytes(&self) -> u64 {
        self.records.iter().map(|(_, record)| record.len() as u64).sum()
    }
}

/// A session has its turn, or must continue without one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TurnGrant {
    /// The master's newest transaction. The client must be told of all changes up to it before it sends its data.
    pub seq: Seq,
    /// The changes that the request has asked for. None if there are none or too many. The session then
    /// waits until `seq` is visible.
    pub tail: Option<UncommittedTail>,
    /// The share of the time does not suffice, so the attempt has no turn.
    pub is_declined: bool,
    /// The master wants to be told how the data arrives.
    pub is_for_transfer: bool,
}

/// The master's answer to a `RequestToMaster`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MasterAnswer {
    /// Everything that was committed at the time of the request is in the file up to this seq.
    Synced(Seq),
    /// The commit is stored as this transaction, and may be acknowledged to the client.
    Committed(Seq),
    /// The commit is not stored and never will be. `packed_away_oids`: the objects it uses that a pack drops.
    /// `conflicting_seq`: a transaction that it conflicts with, committed or not; 0 if there is none.
    Conflict {
        why: String,
        packed_away_oids: Vec<Oid>,
        conflicting_seq: Seq,
    },
    /// The commit is not stored and never will be, because too few voters have disk space for it.
    NoSpace,
    /// Other commits follow the base: send the commit again with all that its client may have read.
    SendTouched,
    /// The master does not have the commit: send it with its records. `copy` is repeated from the request.
    SendRecords {
        copy: u32,
    },
    Oids(Vec<Oid>),
    Turn(TurnGrant),
    /// The commit or the request for a turn waits for the turn of another session. The real answer follows. Only a
    /// request that names a `ClientThread` gets this.
    StillWaiting,
    /// The receiver's commits make progress, except those of the requests up to `stalled_id`. This answers no request,
    /// and has the id 0.
    Progress {
        stalled_id: u64,
    },
    /// A root exists, and is committed at this seq or before. 0: no root exists, and no other client is creating one.
    Root(Seq),
    /// The client broke a rule, or the outcome cannot be known: close the connection.
    Refused(String),
    /// The node must first register its sessions with this master.
    RegisterFirst,
    Done,
}
