//! Runs Raft for the control plane, and keeps its log through crashes.
//!
//! The consensus algorithm is tikv's raft-rs. This module adds a disk, a message format, and the order in which results
//! may be used:
//!
//! * `log`: the durable log, two mirrored files on a [`crate::storage::Disk`]. Nothing else here touches a disk.
//! * `mem`: the log as raft-rs reads it: the same entries in memory, including those that are still being written.
//! * `driver`: raft-rs's `RawNode` in its asynchronous mode. It returns messages, one durable record at a time, and
//!   committed commands, each at the moment when it may be used.
//! * `convert`: converts between our messages and raft-rs's.
//!
//! Invariants:
//!
//! * Nothing leaves this node that depends on a record which is not durable. A leader's messages do not depend on one:
//!   raft-rs counts the leader itself only when its own entries are durable (Raft thesis, 10.2.1).
//! * An applied command is committed, and its entry is durable on this node. The commit index may not be durable yet;
//!   then a restart applies the command again when the leader repeats the commit index. Nothing has to wait for that,
//!   since a committed command stays committed. Whatever a node does on its disk because of a command (a promise, a
//!   flip, the removal of an old generation) is checked again after a restart, by what is on the disk.
//! * Bytes from a peer or a disk are decoded by prost into our own messages and checked. They never reach raft-rs's
//!   protobuf 2 decoder. Messages that would make raft-rs panic are refused first.
//! * A damaged log is reported, and never taken for an empty or a shorter one. A missing log counts as lost if other
//!   files show that it existed (`node::start`). With a new log in its place, the node takes no part before the
//!   leader has sent it the state (`node::state::voter::rejoin`).
//! * A number that is too far ahead is not believed (`crate::plausible`), so it never gets into the log.
//!
//! Nothing here reads the clock, draws random numbers, starts a thread or knows what a command means.

pub mod convert;
mod driver;
mod format;
mod image;
mod log;
mod mem;

#[cfg(test)]
pub(crate) mod test_disk;

pub(crate) use driver::is_heartbeat_or_its_answer;
pub use driver::{Driver, asks_for_vote};
pub(crate) use driver::{DriverError, HEARTBEAT_MESSAGE_TYPE, RaftOutput};
pub(crate) use log::SYNCS_PER_RECORD;
pub use log::{OpenedLogContent, RaftLog, RaftLogError};
