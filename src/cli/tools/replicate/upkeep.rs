//! Lists and prunes the archive of a replica, on a thread of its own. Both may take hours, and no upload waits for
//! that.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use packmaster_core::replica::ReplicaFile;
use packmaster_server::archive::{Audit, Store, Writer};
use packmaster_server::disk::last::LastTransaction;
use packmaster_server::errln;

const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// After so many updates, a listing that has failed is repeated.
const UPDATES_AFTER_FAILED_AUDIT: u64 = 60;

pub(super) struct ArchiveUpkeep {
    /// The archive's directory or URL, as the user has given it.
    location: String,
    store: Arc<dyn Store>,
    /// How far back restores must reach; None: nothing is removed.
    retention_period: Option<Duration>,
    last_prune_time: Option<Instant>,
    updates_until_audit: u64,
    running: Option<JoinHandle<UpkeepResult>>,
}

#[derive(Default)]
pub(super) struct UpkeepResult {
    pub has_pruned: bool,
    audit: Option<Audit>,
    /// Why the archive could not be listed.
    pub audit_error: Option<String>,
    /// The next update has something to repair or to refuse.
    pub needs_update: bool,
}

impl ArchiveUpkeep {
    pub fn new(location: &str, store: Arc<dyn Store>, retention_period: Option<Duration>) -> Self {
        ArchiveUpkeep {
            location: location.to_owned(),
            store,
            retention_period,
            last_prune_time: None,
            updates_until_audit: 0,
            running: None,
        }
    }

    /// Call this after each update of the archive from `held`. Starts what is due, unless something runs.
    pub fn start_if_due(&mut self, writer: &mut Writer, held: &ReplicaFile, has_succeeded: bool) {
        self.updates_until_audit = self.updates_until_audit.saturating_sub(1);
        let audits = has_succeeded && writer.needs_audits() && self.updates_until_audit == 0;
        let is_due = |keep: &Duration| {
            self.last_prune_time.is_none_or(|at| at.elapsed() >= PRUNE_INTERVAL.min(*keep))
        };
        let keep = self.retention_period.filter(is_due);
        if self.running.is_some() || !audits && keep.is_none() {
            return;
        }
        let Some(store) = writer.confine_to_own_archive(self.store.clone()) else { return };
        let pruning = keep.map(|keep| {
            self.last_prune_time = Some(Instant::now());
            let last =
                LastTransaction::read(held.end, |offset, buf| held.file.read_at(offset, buf));
            let last_us = last.ok().flatten().map_or(0, |last| last.time_us);
            writer.plan_pruning(keep.as_micros() as u64, last_us)
        });
        let location = self.location.clone();
        self.running = Some(std::thread::spawn(move || {
            let mut result = UpkeepResult::default();
            // A failure costs only space, so it is only reported.
            match pruning.map(|pruning| pruning.run(&store)) {
                Some(Ok(messages)) => {
                    messages.iter().for_each(|message| errln!("{location}: {message}"));
                    result.has_pruned = true;
                }
                Some(Err(error)) => errln!("{location}: old folders are not removed: {error}"),
                None => {}
            }
            match audits.then(|| Audit::of_newest_folder(&store)).transpose() {
                Ok(audit) => result.audit = audit,
                Err(error) => result.audit_error = Some(format!("cannot list it: {error}")),
            }
            result
        }));
    }

    /// Gives the writer what has been found. Does nothing while the thread runs, unless it `waits`.
    pub fn finish(&mut self, writer: &mut Writer, waits: bool) -> UpkeepResult {
        let Some(thread) = self.running.take_if(|thread| waits || thread.is_finished()) else {
            return UpkeepResult::default();
        };
        let mut result = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if let Some(audit) = result.audit.take() {
            self.updates_until_audit = audit.page_count;
            result.needs_update = writer.accept_audit(audit);
        } else if result.audit_error.is_some() {
            self.updates_until_audit = UPDATES_AFTER_FAILED_AUDIT;
        }
        result
    }
}
