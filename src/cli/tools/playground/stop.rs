//! The signals that end a playground or a drill.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::signal::unix::{SignalKind, signal};

/// How often a signal has asked this program to stop.
#[derive(Clone)]
pub struct StopSignalCount(Arc<AtomicU32>);

impl StopSignalCount {
    /// Catches SIGINT and SIGTERM from here on, but not SIGHUP, so that `nohup` works.
    pub fn install_signal_handlers() -> anyhow::Result<StopSignalCount> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let stop = StopSignalCount(Arc::default());
        let guard = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        drop(guard);
        let count = stop.clone();
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
            runtime.block_on(async {
                loop {
                    tokio::select! {
                        _ = interrupt.recv() => {}
                        _ = terminate.recv() => {}
                    }
                    count.0.fetch_add(1, Ordering::Relaxed);
                }
            })
        })?;
        Ok(stop)
    }

    pub fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn is_stop_requested(&self) -> bool {
        self.count() > 0
    }
}
