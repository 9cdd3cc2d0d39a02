//! Signals for a node that is about to replace its process by a new one.
//!
//! The core has ended by then, so nothing would act on SIGTERM or SIGINT, and the new process would keep running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

/// Records SIGINT and SIGTERM, so that a node that was asked to stop does not replace its process.
#[derive(Default)]
pub(crate) struct StopSignalsBeforeExec {
    have_arrived: Arc<AtomicBool>,
    are_fatal: Arc<AtomicBool>,
}

impl StopSignalsBeforeExec {
    /// Starts recording the signals. Call only once other handlers are installed: this removes the default action.
    pub(crate) fn start_recording(&self) {
        for signal in [SIGINT, SIGTERM] {
            flag::register(signal, self.have_arrived.clone()).expect("it can be handled");
            flag::register_conditional_shutdown(signal, 0, self.are_fatal.clone())
                .expect("it can be handled");
        }
    }

    /// Returns whether a signal has asked the node to stop. At any later signal the process exits at once.
    pub(crate) fn make_fatal_and_check_arrived(&self) -> bool {
        self.are_fatal.store(true, Ordering::SeqCst);
        self.have_arrived.load(Ordering::SeqCst)
    }
}
