//! Limits how many tests keep the machine busy at the same time.
//!
//! Most tests wait most of the time, so they run on more threads than there are cores (`.cargo/config.toml`). A test
//! whose clients work without pauses takes a permit first. `Fixture` and `Load` do that for their tests.

use std::num::NonZero;
use std::sync::{Condvar, Mutex};
use std::thread;

/// The number of permits that are taken.
static TAKEN: Mutex<usize> = Mutex::new(0);
static RETURNED: Condvar = Condvar::new();

/// Waits for a permit, unless this thread has one. It is returned when the thread ends, and so its test.
pub fn take() {
    thread_local! {
        static PERMIT: Permit = Permit::wait();
    }
    PERMIT.with(|_| ());
}

struct Permit;

impl Permit {
    fn wait() -> Permit {
        // One more than there are cores, since such a test also waits: for an election, or for the end of a fault.
        let permits = thread::available_parallelism().map_or(1, NonZero::get) + 1;
        let taken = TAKEN.lock().expect("no thread panics with this lock");
        let taken = RETURNED.wait_while(taken, |taken| *taken >= permits);
        *taken.expect("no thread panics with this lock") += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *TAKEN.lock().expect("no thread panics with this lock") -= 1;
        RETURNED.notify_one();
    }
}
