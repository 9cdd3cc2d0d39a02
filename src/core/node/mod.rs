//! One node as a pure state machine: inputs and the time go in, actions come out.
//!
//! Nothing here reads a clock, opens a socket, starts a thread or draws a random number. The core uses the disk only
//! through the trait of `storage`, and after its start it only reads. So the simulator runs this same code.
//!
//! `Core` (`router`) delivers each input to those of the `machines` that handle it. They share the `ground`. `start`
//! creates a core from a data directory.

mod ground;
mod machines;
mod router;
mod start;
#[cfg(test)]
mod testing;

pub use ground::io::{self, Action, Input, Poll, lane};

pub use ground::local_file::FETCH_BYTES_MAX;
pub use ground::local_file::FOLLOW_BYTES;
pub use ground::members::REMOVED;
pub use ground::setup::Setup;
pub(crate) use machines::clients::startup_queue::StartupQueue;
pub use machines::generations::base_fetch::partial_name;
pub use machines::generations::file_name;
pub use router::Core;
pub use start::{StartError, start, start_with, untouched_file};

pub use crate::failover::controller::Timing;
pub use crate::storage::task::FIRST;
