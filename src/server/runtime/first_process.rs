//! Signals for a node that is the first process of a container.
//!
//! Until its core is ready, a node has nothing to hand over, and relies on SIGTERM and SIGINT to end it. That time can
//! be long: it may verify a large file, or wait to be added. But the kernel drops a signal for process 1 that has no
//! handler.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;

/// Lets SIGINT and SIGTERM terminate a node that is process 1, until its core is ready.
#[derive(Clone)]
pub(crate) struct Pid1StartupSignals {
    are_fatal: Arc<AtomicBool>,
}

impl Pid1StartupSignals {
    /// Makes SIGINT and SIGTERM terminate process 1, with the exit status that a shell reports for these signals.
    pub(crate) fn install_exit_handlers() -> Pid1StartupSignals {
        let are_fatal = Arc::new(AtomicBool::new(true));
        if std::process::id() == 1 {
            for signal in [SIGINT, SIGTERM] {
                register_conditional_shutdown(signal, 128 + signal, are_fatal.clone())
                    .expect("it can be handled");
            }
        }
        Pid1StartupSignals { are_fatal }
    }

    /// Whether the node is still starting, and has nothing to hand over.
    pub(crate) fn are_fatal(&self) -> bool {
        self.are_fatal.load(Ordering::SeqCst)
    }

    /// Makes the signals non-fatal. Call after other handlers are installed, so that no signal is lost in between.
    pub(crate) fn stop_exiting_on_signals(&self) {
        self.are_fatal.store(false, Ordering::SeqCst);
    }
}
