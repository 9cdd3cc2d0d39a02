//! One node as a pure state machine: inputs and the time go in, actions come out.
//!
//! Nothing here reads a clock, opens a socket, starts a thread or draws a random number. The core uses the disk only
//! through the trait of `storage`, and after its start it only reads. So the simulator runs this same code.
//!
//! `Core` (`router`) delivers each input to the `handlers` that it concerns. The handlers share the `state`. `start`
//! creates a core from a data directory.

mod handlers;
mod router;
mod start;
mod state;
#[cfg(test)]
mod testing;

pub use state::io::{self, Action, Input, PollTiming, lane};

pub(crate) use handlers::clients::startup_queue::StartupQueue;
pub use handlers::generations::full_start::least_needed_file;
pub use handlers::generations::names::file_name;
pub use router::Core;
pub use start::{StartError, start, start_with, take_file_if_untouched};
pub use state::local_file::FETCH_BYTES_MAX;
pub use state::local_file::FOLLOW_BYTES;
pub use state::setup::Setup;

pub use self::state::io::ExitCause;
pub use self::state::members::REMOVED;
pub use crate::failover::controller::Timing;
pub use crate::storage::task::FIRST;
