//! Starts servers in sessions of their own, as systemd starts services.
//!
//! Linux makes each session a scheduling group (`sched_autogroup_enabled`), and shares the processors between groups
//! first. That changes which process runs next, and so the figures of a benchmark.

use std::ffi::OsStr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

static ARE_SEPARATE: AtomicBool = AtomicBool::new(false);

/// Gives each server that starts from now on its own session. Ctrl-C in the terminal does not reach those servers.
pub fn separate() {
    ARE_SEPARATE.store(true, Ordering::Relaxed);
}

/// The command that starts a server. Its process is that server's, since `setsid` replaces itself.
pub fn server_command(program: impl AsRef<OsStr>) -> Command {
    if !ARE_SEPARATE.load(Ordering::Relaxed) {
        return Command::new(program);
    }
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}
