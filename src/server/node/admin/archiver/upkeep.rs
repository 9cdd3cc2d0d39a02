//! Lists the archive, reads it back (`scrub.*`), and starts the `pruning`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use packmaster_core::replica::{ReplicaError, SourceError};
use slog::warn;

use super::pruning::Pruner;
use super::{ArchiverAssignment, IDLE_S3_EVERY};
use crate::archive::{ArchiveEncryptionKeys, Store};
use crate::system::lock;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The archive is listed this often, and whenever the writer has seen a change.
const REVIEW_EVERY: Duration = Duration::from_secs(86_400);
const REVIEW_IN_TROUBLE_EVERY: Duration = Duration::from_secs(600);

/// The state of the thread that lists, verifies and prunes the archive.
struct ArchiveMaintenance<'a> {
    term: &'a ArchiverAssignment,
    store: Arc<dyn Store>,
    pruner: Pruner<'a>,
    oldest_piece: Option<(String, String)>,
    reviewed: Instant,
    probed: Instant,
    /// The earliest time for the next verification, after one has failed.
    verification_due: Instant,
    /// Why the last verification has failed. A successful listing does not clear this.
    verification_error: Option<String>,
}

pub(super) fn run(term: &Arc<ArchiverAssignment>, store: Arc<dyn Store>) {
    let now = Instant::now();
    let mut upkeep = ArchiveMaintenance {
        term,
        store: Arc::new(PacedStore { store, term: term.clone(), due: now.into() }),
        pruner: Pruner::new(term),
        oldest_piece: None,
        reviewed: now,
        probed: now,
        verification_due: now,
        verification_error: None,
    };
    while term.rest_until(Instant::now() + LOOK_EVERY) {
        // While the archive is missing, whatever is in its place is left alone.
        if term.health.report().missing.is_empty() {
            upkeep.step();
        }
    }
}

impl ArchiveMaintenance<'_> {
    fn has_trouble(&self) -> bool {
        let report = self.term.health.report();
        let has_damage = report.verification.is_some_and(|pass| !pass.fault.is_empty());
        has_damage || !report.incomplete.is_empty() || !report.read_error.is_empty()
    }

    fn step(&mut self) {
        let term = self.term;
        let every_us = self.term.settings.scrub_every_ms * 1000;
        let has_pruned = self.pruner.prune_if_due(&self.store);
        let has_changed = term.needs_review.swap(false, Ordering::Relaxed) || has_pruned;
        // A verification may take hours, and must not delay the pruning of a store that is full.
        let may_verify =
            term.has_uploaded.load(Ordering::Relaxed) && Instant::now() >= self.verification_due;
        let verifies = may_verify && term.health.is_verification_due(every_us, term.time().wall_us);
        let pause =
            if self.has_trouble() { term.pause(REVIEW_IN_TROUBLE_EVERY) } else { REVIEW_EVERY };
        let mut is_due = verifies || self.reviewed.elapsed() >= pause;
        if !is_due {
            is_due = !self.probe();
        }
        if !has_changed && !is_due {
            return;
        }
        let failure = self.review(verifies).err().map(|error| error.to_string());
        if term.is_over.load(Ordering::Relaxed) {
            return;
        }
        let failure = failure.or(self.verification_error.clone());
        term.health.note_read_error(failure.clone());
        self.reviewed = Instant::now();
        if !self.has_trouble() {
            self.verification_due = self.reviewed;
            return;
        }
        let report = term.health.report();
        warn!(term.log, "the archive is incomplete or damaged, or can't be read back";
            "why" => failure.unwrap_or(report.fault));
        if may_verify {
            self.verification_due = self.reviewed + self.term.pause(REVIEW_IN_TROUBLE_EVERY);
        }
        // The writer can only repair the newest folder. The review that the writer requests after a repair must not
        // trigger another repair.
        let damaged = report.verification.map(|pass| pass.fault_folder).unwrap_or_default();
        term.is_damaged.fetch_or(is_due && damaged == report.folder, Ordering::Relaxed);
        term.is_doubted.fetch_or(is_due, Ordering::Relaxed);
    }

    fn review(&mut self, verifies: bool) -> Result<(), ReplicaError> {
        let term = self.term;
        let now_us = self.term.time().wall_us;
        let keep_us = term.settings.archive_keep_us;
        let since_us = if keep_us > 0 { now_us.saturating_sub(keep_us) } else { 0 };
        let review = term.health.review(&self.store, since_us)?;
        self.pruner.on_review(&review);
        self.oldest_piece = review.oldest_piece();
        if verifies {
            let every_us = term.settings.scrub_every_ms * 1000;
            let verified = term.health.verify(&*self.store, &review, every_us, now_us);
            self.verification_error = verified.err().map(|error| error.to_string());
        }
        Ok(())
    }

    /// Probes the store if that is due and no fault is known. Returns false if the probe of the oldest piece fails for
    /// any reason, or finds that a lost folder is back. Returns true otherwise, also if nothing was probed.
    fn probe(&mut self) -> bool {
        let every = if self.term.is_s3() {
            IDLE_S3_EVERY
        } else {
            Duration::from_millis(self.term.settings.archive_every_ms)
        };
        if self.probed.elapsed() < self.term.pause(every) || self.has_trouble() {
            return true;
        }
        self.probed = Instant::now();
        let is_back = self.term.health.is_lost_folder_back(&self.store) == Ok(true);
        let is_there = |piece| self.term.health.probe(&*self.store, piece) == Ok(true);
        !is_back && self.oldest_piece.as_ref().is_none_or(is_there)
    }
}

/// A store that is read no faster than `scrub.rate`, and is not used after this node's term as the archiver.
struct PacedStore {
    store: Arc<dyn Store>,
    term: Arc<ArchiverAssignment>,
    due: std::sync::Mutex<Instant>,
}

impl PacedStore {
    fn wait(&self, due: Instant) -> Result<(), SourceError> {
        let ended = || SourceError::Lost("this node is no longer the archiver".into());
        if self.term.rest_until(due) { Ok(()) } else { Err(ended()) }
    }
}

impl Store for PacedStore {
    fn list(
        &self,
        folder: Option<&str>,
        found: &mut dyn FnMut(&str, &str),
    ) -> Result<(), SourceError> {
        self.store.list(folder, found)
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError> {
        let mut due = lock(&self.due);
        self.wait(*due)?;
        let began = Instant::now();
        let rate = self.term.settings.scrub_rate;
        let bytes = self.store.get(folder, name)?;
        let micros = (bytes.as_ref().map_or(0, Bytes::len) as u64 * 1_000_000).checked_div(rate);
        *due = began + Duration::from_micros(micros.unwrap_or(0));
        Ok(bytes)
    }

    fn probe(&self, folder: &str, name: &str) -> Result<bool, SourceError> {
        self.store.probe(folder, name)
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        self.store.put(folder, name, bytes)
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        self.wait(Instant::now())?;
        self.store.remove(folder, name)
    }

    fn keys(&self) -> &ArchiveEncryptionKeys {
        self.store.keys()
    }

    fn is_read_ahead(&self) -> bool {
        false
    }
}
