//! Turns: while a session has one, the master delays the commits of others that would make its commit fail.
//!
//! A *commit turn* lasts from before the answer to `C` until the data arrives. Stock Durus serves nobody else in that
//! time, so its clients know all changes when they decide whether they have a conflict. Without the turn, the master
//! would have to refuse the data if the client merely has a changed object in its cache. An *attempt turn* covers a
//! whole transaction of a client that starves.
//!
//! The rules, with the properties of the simulator that check them:
//!
//! 1. **Only rivals wait** (`OnlyRivalsWait`). A commit waits for an attempt turn only if it changes an object that the
//!    turn protects. Up to 16 attempt turns run at once, unless their clients compete for an object.
//! 2. **A turn protects what was fought over** (`NoNeedlessWait`). It covers the client's cache or all objects only
//!    after a missed object has failed an attempt (`conflicts`).
//! 3. **Commit turns are exact** (`OnlyNodeIsExact`). One session has a commit turn at a time, and it begins at once
//!    beside attempt turns. Its commit can be refused only if an attempt turn holds it back, or the client is too slow.
//! 4. **A refused client gets a turn for its transfer** (`TransferHasItsTurn`): its next commit turn is extended while
//!    the data moves fast enough (`transfer`). So is the commit turn within an attempt turn.
//! 5. **Long turns have one share of the time** (`TurnsKeepTheirShare`), which goes first to whoever has starved
//!    longest (`share`). An attempt for which it does not suffice begins without a turn.
//! 6. **A turn ends with the work that needed it** (`TurnEndsWithWork`). A failure earns one turn, and an attempt that
//!    does not fail ends the streak of failures. A sync that follows another one at once continues its turn.
//! 7. **Nobody starves** (`NoneStarves`). A turn grows until it is long enough, and the oldest turn waits for no other.
//! 8. **A client waits only for another one's work** (`WaitsHaveCauses`). A turn ends with its node or proxy
//!    (`open::lost_senders`). If a turn's client waits for memory, no delayed commit keeps any (`open::held`).
//! 9. **Safety does not depend on turns.** Each one ends after its time, and every commit is checked.
//!
//! The master has the `queue`, and measures the `waits` in it. A session asks for turns in `taking`, and keeps them in
//! `stage`: `contention` decides on commit turns, `attempts` on attempt turns, and `retries` finds the sync at which
//! those begin. Clients of the Python module get a `waiting_notice`.

mod attempts;
mod conflicts;
mod contention;
pub(super) mod delayed_syncs;
mod queue;
mod request;
mod retries;
mod scope;
mod share;
mod stage;
mod taking;
mod transfer;
mod waiting_notice;
mod waits;

pub(super) use attempts::StarvationTracker;
pub(super) use contention::{Contention, LastCollision};
pub use delayed_syncs::LARGE_COMMIT_BYTES;
pub use queue::{TurnQueue, TurnStatus};
pub use request::{QueuedTurn, TurnKind, TurnRequest, allowed_turn_ms};
pub(super) use retries::{Failure, SYNCS_BETWEEN_ATTEMPTS_MAX};
pub use scope::TurnScope;
pub(super) use stage::{TurnEvent, TurnOwners, TurnStage};
pub(super) use taking::CommandAwaitingTurn;
pub use transfer::{TransferStep, TurnLimits};
pub use waiting_notice::ClientThread;
pub(super) use waiting_notice::is_thread_marker;
pub use waits::{TurnWait, TurnWaitMeter};
