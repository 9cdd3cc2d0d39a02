//! A signal during a reload must neither be lost with the old program, nor end the new one before it has handlers.
//!
//! So only the core's thread receives signals, and it blocks them before `exec`, across which they stay pending.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::SigSet;
use nix::sys::signal::Signal::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};

/// The signals that a proxy handles, and whether one of them has asked it to stop.
pub struct ReloadSafeSignals {
    handled_signals: SigSet,
    stop_signal_arrived: Arc<AtomicBool>,
}

impl ReloadSafeSignals {
    /// Blocks the signals. Must be called before other threads start, so that they inherit the signal mask.
    pub fn block_signals() -> ReloadSafeSignals {
        let handled_signals = SigSet::from_iter([SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2]);
        handled_signals.thread_block().expect("they can be blocked");
        let stop_signal_arrived = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register(signal as i32, stop_signal_arrived.clone())
                .expect("it can be handled");
        }
        ReloadSafeSignals { handled_signals, stop_signal_arrived }
    }

    pub fn run_with_signals_unblocked<T>(&self, work: impl FnOnce() -> T) -> T {
        self.handled_signals.thread_unblock().expect("they can be unblocked");
        let result = work();
        self.handled_signals.thread_block().expect("they can be blocked");
        result
    }

    /// Whether SIGINT or SIGTERM has arrived. The core may not know that yet.
    pub fn stop_signal_arrived(&self) -> bool {
        self.stop_signal_arrived.load(Ordering::SeqCst)
    }
}
