//! Short forms of calls to the standard library that all parts of the shell make.

use std::fmt::Display;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

/// Locks a mutex whose value stays valid if a thread panics. The log, for one, must still work after a panic.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The present time, in microseconds since 1970-01-01 UTC.
pub fn wall_us() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
}

/// Reports why a command has failed, and returns its exit status.
pub fn fail(command: &str, error: impl Display) -> ExitCode {
    eprintln!("{command}: {error}");
    ExitCode::FAILURE
}
