//! Turns: while a session has one, the master delays the commits of others that would make its commit fail.

mod attempts;
mod contention;
mod queue;
mod taking;
mod waiting_notice;

pub use attempts::LARGE_COMMIT_BYTES;
pub(super) use attempts::{SYNCS_BETWEEN_ATTEMPTS_MAX, StarvationTracker};
pub(super) use contention::{Contention, LastCollision};
pub use queue::{QueuedTurn, TurnKind, TurnQueue, TurnRequest, TurnStatus, allowed_turn_ms};
pub(super) use taking::{CommandAwaitingTurn, RequestedTurn};
pub use waiting_notice::ClientThread;
pub(super) use waiting_notice::is_thread_marker;
