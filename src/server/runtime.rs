//! Runs a state machine as a process. `run_loop` drives it on one thread, which reads the sockets too (`reactor`).
//! `threads` does the blocking work (data disk, Raft log, jobs), and `readers` reads objects that are not in
//! memory. `systemd` reports to the supervisor.

pub mod allocator;
pub mod backoff;
pub(crate) mod first_process;
pub(crate) mod last_signals;
pub mod process_info;
pub(crate) mod pulse_clock;
mod quantum;
pub(crate) mod reactor;
pub(crate) mod readers;
pub(crate) mod run_loop;
mod second_thread;
mod share;
pub(crate) mod startup;
pub mod systemd;
pub(crate) mod threads;

use std::time::Duration;

/// Time limit for sending messages, and again for completing writes. A disk that hangs does not keep the process alive.
pub(crate) const STOP_WITHIN: Duration = Duration::from_secs(2);
