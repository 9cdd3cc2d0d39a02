//! What Ctrl-C does to `ctl restore`.
//!
//! Until the restore is requested, the command may be blocked anywhere: in a download, or at the prompt. So a thread
//! cleans up and exits the process. After the request, the command itself cancels the restore. Only one of the two
//! reports the outcome.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use packmaster_proto::admin::Upload;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;
use packmaster_server::system::lock;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::client::{Client, Failure, refused};
use crate::ctl::POLL_INTERVAL;

/// What must be cleaned up when the command ends.
#[derive(Default)]
pub(super) struct PendingRestoreCleanup {
    pub temp_directory: Option<PathBuf>,
    /// A node, and the id of the file that it was sent.
    pub uploaded_file: Option<(Client, u64)>,
    /// The command itself reports the outcome: it has asked the cluster to restore, or has ended.
    pub command_prints_outcome: bool,
}

impl PendingRestoreCleanup {
    fn remove_temporary_files(&mut self) {
        // Errors are ignored, since nothing can be done. The node also removes the file at its next start or upload.
        if let Some(scratch) = self.temp_directory.take() {
            let _ = std::fs::remove_dir_all(scratch);
        }
        if let Some((node, id)) = self.uploaded_file.take() {
            let _ = node.look(Verb::Upload(Upload { id, ..Upload::default() }));
        }
    }
}

/// Watches for signals during a restore, and removes the leftovers when it is dropped.
pub(super) struct InterruptGuard {
    is_signalled: Arc<AtomicBool>,
    pending_cleanup: Arc<Mutex<PendingRestoreCleanup>>,
}

impl InterruptGuard {
    /// Installs the handlers. A second signal exits at once. SIGHUP counts only if `has_terminal`, so `nohup` works.
    pub fn install_signal_handlers(has_terminal: bool) -> Result<InterruptGuard, Failure> {
        let is_signalled = Arc::new(AtomicBool::new(false));
        let leftovers = Arc::<Mutex<PendingRestoreCleanup>>::default();
        for signal in [SIGINT, SIGTERM].into_iter().chain(has_terminal.then_some(SIGHUP)) {
            signal_hook::flag::register_conditional_default(signal, is_signalled.clone())
                .map_err(refused)?;
            signal_hook::flag::register(signal, is_signalled.clone()).map_err(refused)?;
        }
        let interrupt = InterruptGuard {
            is_signalled: is_signalled.clone(),
            pending_cleanup: leftovers.clone(),
        };
        let watch = move || {
            while !is_signalled.load(Ordering::Relaxed) {
                std::thread::sleep(POLL_INTERVAL / 5);
            }
            let mut leftovers = lock(&leftovers);
            if !leftovers.command_prints_outcome {
                leftovers.remove_temporary_files();
                errln!(
                    "packmaster ctl: interrupted; the restore is cancelled, and nothing was restored"
                );
                std::process::exit(1);
            }
        };
        std::thread::Builder::new().name("interrupt".into()).spawn(watch).map_err(refused)?;
        Ok(interrupt)
    }

    pub fn is_signalled(&self) -> bool {
        self.is_signalled.load(Ordering::Relaxed)
    }

    /// Locks the leftovers, which delays the exit after a signal. If such an exit is already due, waits for it instead.
    pub fn lock_pending_cleanup(&self) -> MutexGuard<'_, PendingRestoreCleanup> {
        loop {
            let leftovers = lock(&self.pending_cleanup);
            if leftovers.command_prints_outcome || !self.is_signalled() {
                return leftovers;
            }
            drop(leftovers);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for InterruptGuard {
    fn drop(&mut self) {
        let mut leftovers = self.lock_pending_cleanup();
        leftovers.command_prints_outcome = true;
        leftovers.remove_temporary_files();
    }
}
