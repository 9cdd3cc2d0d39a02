//! What all machines share. The `Context` holds it: the time, the current file (`local_file`), Raft and the replicated
//! state (`consensus`), this node's promises (`voter`), what is known of the other nodes (`peers`, `members`), running
//! `jobs`, and the actions of this step. Nothing here knows a machine.

pub(super) mod consensus;
pub(super) mod context;
pub(super) mod events;
pub mod io;
pub(super) mod jobs;
pub(super) mod local_file;
pub(super) mod members;
pub(super) mod peers;
pub(super) mod setup;
pub(super) mod stop;
pub(super) mod voter;
