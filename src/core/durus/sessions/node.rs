//! What the sessions know of their node, and what they ask it to do.

use bytes::Bytes;
use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::close::CloseReason;
use crate::durus::caches::positions::ClientPosition;
use crate::durus::requests::RequestToMaster;
use crate::types::{ConnId, Epoch, Oid, Seq};

/// Why a record cannot be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadError {
    /// The bytes on the disk are damaged and are being repaired:
    /// [`Sessions::resume_after_repair`](crate::durus::Sessions::resume_after_repair).
    Damaged,
    /// The record is not in memory.
    NotCached,
    /// A permanent error.
    Failed(String),
}

/// The node's committed state, as loads see it. It does not change during a call.
pub trait CommittedStateView {
    /// The record of an object, as sent to clients; None if there is no such object.
    fn load(&self, oid: Oid) -> Result<Option<Bytes>, ReadError>;
    /// Calls `take` with the object's record if that is available without any work. Otherwise the caller uses `load`.
    fn with_cached_record(&self, _oid: Oid, _take: &mut dyn FnMut(&[u8])) {}
    /// The record as of transaction `seq`, which was once the newest visible transaction. The outer `Option` is None if
    /// that state is no longer known.
    fn load_as_of_seq(&self, oid: Oid, seq: Seq) -> Result<Option<Option<Bytes>>, ReadError>;
    /// The record that answers a question about this position (`positions`). None if a proxy's node has none.
    fn load_removals_since(&self, position: ClientPosition) -> Result<Option<Bytes>, ReadError>;
    /// Seq of the newest visible transaction.
    fn visible_seq(&self) -> Seq;
    /// The seq up to which visible transactions may be acknowledged to clients.
    fn acknowledgeable_seq(&self) -> Seq;
    /// Whether the root object exists; without one, the file is empty.
    fn has_root(&self) -> bool;
    /// What this node's file contains after the visible transactions; None if there is nothing, or too much to tell a
    /// client.
    fn uncommitted_tail(&self) -> Option<UncommittedTail>;
    /// Whether a sync may be answered from this state without asking the master (`proxy::local_reads`).
    fn allows_local_sync(&self) -> bool {
        false
    }
    /// Whether this is the only node of its cluster, so that a turn costs no round trip.
    fn is_only_node(&self) -> bool {
        false
    }
}

/// Transactions that are in the file, but not known to be committed. Most will be, and they precede any commit that
/// begins now. A client that is told of them can find conflicts with them itself.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UncommittedTail {
    /// Epoch and seq of the newest uncommitted transaction. All files that contain it are equal up to that point.
    pub epoch: Epoch,
    pub seq: Seq,
    /// The objects that these transactions store.
    pub oids: RoaringTreemap,
}

/// What the sessions ask the shell and the node to do.
#[derive(Clone, Debug, PartialEq)]
pub enum SessionAction {
    Send {
        conn: ConnId,
        bytes: Bytes,
    },
    /// Close the connection after sending all output. The session is gone already.
    Close {
        conn: ConnId,
        reason: CloseReason,
    },
    /// Stop or continue reading from the client. Reading stops while the session waits for its next share of work and
    /// has enough input.
    Read {
        conn: ConnId,
        is_enabled: bool,
    },
    /// Call [`Sessions::on_output_drained`](crate::durus::Sessions::on_output_drained) when the client has received
    /// all that was sent so far.
    Drain {
        conn: ConnId,
    },
    /// Read what loads of these objects need as of that seq, and then call
    /// [`Sessions::on_prefetched`](crate::durus::Sessions::on_prefetched).
    Prefetch {
        conn: ConnId,
        oids: Vec<Oid>,
        as_of_seq: Seq,
        /// The client only reads these objects ahead, so the load can do without them.
        are_optional: bool,
    },
    /// A client asked the server to stop, and the configuration allows it.
    Quit {
        conn: ConnId,
    },
    /// Send this to the master, repeatedly until it is answered. The answer goes to
    /// [`Sessions::on_master_answer`](crate::durus::Sessions::on_master_answer), unless the request needs none.
    Ask {
        id: u64,
        ask: RequestToMaster,
    },
    /// The session does not need its turn any more, whether or not it was granted. There is no answer.
    Release {
        id: u64,
        session: u64,
        /// The id of the request for the turn.
        asked: u64,
    },
}
