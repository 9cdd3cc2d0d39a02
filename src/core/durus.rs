//! The Durus protocol: sessions, invalidations, commits and oids, as stock Durus clients expect them.
//!
//! On every node, `Sessions` holds the client connections. It parses their commands (`wire`), keeps what each client
//! has not been told of (`invalidations`, `invalidating`), answers loads from the node's committed state, and asks the
//! master for everything else. On the master, `OidPool` knows which session holds which oid, and `CommitChecker`
//! decides whether a commit may be stored.
//!
//! Clients get the same guarantee as from stock Durus: between two syncs a client sees one state, or a conflict. To
//! keep it, a session remembers the seq up to which its client was told of changes, and answers "invalid" for objects
//! that have changed since. A commit carries this seq. The master compares all later changes with the objects that the
//! client writes and with all that it may have read, which includes objects that it uses without a load (`stateless`).
//!
//! That check refuses a commit even if the client has only had the changed object in its cache. So the client is told
//! as much as possible before it sends its data, and decides itself:
//!
//! * The answer to `C` also names the changes of transactions that are appended, but not committed yet.
//! * A *turn* keeps further commits away (`turns`). It covers the commit of a session whose cache others change, or the
//!   whole transaction of a client that starves.
//!
//! Only one client creates the first root of an empty database (`first_root`).
//!
//! Nothing here waits, reads a clock, opens a file or a socket, or draws a random number. Nothing iterates in an order
//! that could differ between runs.

pub(crate) mod activity;
mod caches;
mod commit;
mod commit_times;
mod first_root;
mod limits;
pub(crate) mod memory;
mod names;
mod oids;
pub(crate) mod progress;
pub(crate) mod reads;
mod requests;
mod sessions;
mod turns;
pub mod waits;
pub mod wire;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use caches::invalidating::INVALIDATIONS_AT_ONCE;
pub(crate) use caches::positions::{ClientPosition, REMOVAL_MARKER_OID, TxStamp, removal_record};
pub(crate) use commit::{CommitChecker, CommitContext, CommitRequest, CommitVerdict, FinalRefusal};
pub(crate) use first_root::RootCreationArbiter;
pub(crate) use limits::WAIT_MAX;
pub use limits::{COMMAND_MAX, LimitUnit, Limits, ListenerPolicy, TRANSACTION_BYTES_MOST};
pub use memory::COMMITS_IN_MEMORY;
pub use oids::BLOCK_OIDS_MAX;
pub use oids::removals::HELD_BACK_OIDS_MAX;
pub(crate) use oids::removals::Removals;
pub(crate) use oids::{
    BLOCK_SESSION_ID, FileOidBounds, OidAllocationOutcome, OidOwnership, OidPool, SessionHost,
    SessionKey,
};
pub(crate) use reads::snapshots::LostSnapshots;
pub(crate) use requests::{
    Announcement, CommitForm, ForwardedCommit, MasterAnswer, RequestToMaster, TurnGrant,
};
pub(crate) use sessions::Sessions;
pub use sessions::close::CloseReason;
pub(crate) use sessions::node::{CommittedStateView, ReadError, SessionAction, UncommittedTail};
pub(crate) use sessions::saved::{SavedPositions, SavedReferences, SavedSessions, SavedThreads};
pub(crate) use sessions::saved_waits::SavedWaitingCommands;
pub(crate) use sessions::session::OIDS_PER_WORK_SHARE;
pub use turns::LARGE_COMMIT_BYTES;
pub(crate) use turns::{
    ClientThread, QueuedTurn, TransferStep, TurnKind, TurnLimits, TurnQueue, TurnRequest,
    TurnScope, TurnStatus, TurnWait, TurnWaitMeter, allowed_turn_ms,
};
