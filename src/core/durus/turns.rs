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
//! 2. **A turn protects what was fought over** (`NoNeedlessWait`, `WideTurnsAreRare`). It is *wide*, and covers the
//!    client's cache or all objects, only for a large commit, or after a missed object has failed an attempt
//!    (`conflicts`). Wide turns delay others for at most a fifth of the time (`wide_share`).
//! 3. **Commit turns are exact** (`OnlyNodeIsExact`). One session has a commit turn at a time, and it begins at once
//!    beside attempt turns. Its commit can be refused only if an attempt turn holds it back, or the client is too slow.
//! 4. **A turn ends with the work that needed it** (`TurnEndsWithWork`). A failure earns one turn, and an attempt that
//!    does not fail ends the streak of failures. A sync that follows another one at once continues its turn.
//! 5. **Nobody starves** (`NoneStarves`). A turn grows until it is long enough, and the oldest turn waits for no other.
//! 6. **A client waits only for another one's work** (`WaitsHaveCauses`). If wide turns have used up their share, an
//!    attempt begins without one. If a turn's client waits for memory, no delayed commit keeps any (`open::held`).
//! 7. **Safety does not depend on turns.** Each one ends after its time, and every commit is checked.
//!
//! The master has the `queue`, and measures the `waits` in it. A session asks for turns in `taking`: `contention`
//! decides on commit turns, `attempts` on attempt turns, and `retries` finds the sync at which those begin. Clients of
//! the Python module get a `waiting_notice`.

mod attempts;
mod conflicts;
mod contention;
pub(super) mod delayed_syncs;
mod queue;
mod retries;
mod scope;
mod stage;
mod taking;
mod waiting_notice;
mod waits;
mod wide_share;

pub use attempts::LARGE_COMMIT_BYTES;
pub(super) use attempts::StarvationTracker;
pub(super) use contention::{Contention, LastCollision};
pub use queue::{QueuedTurn, TurnKind, TurnQueue, TurnRequest, TurnStatus, allowed_turn_ms};
pub(super) use retries::{Failure, SYNCS_BETWEEN_ATTEMPTS_MAX};
pub use scope::TurnScope;
pub(super) use stage::{TurnOwners, TurnStage};
pub(super) use taking::CommandAwaitingTurn;
pub use waiting_notice::ClientThread;
pub(super) use waiting_notice::is_thread_marker;
pub use waits::{TurnWait, TurnWaitMeter};
