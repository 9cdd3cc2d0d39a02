//! Lists the archive, reads it back (`scrub.*`), and starts the `pruning`.
//!
//! All of that happens only in the archive that the writer has last proved to be this cluster's.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use packmaster_core::replica::{ReplicaError, SourceError};
use slog::warn;

use super::pruning::Pruner;
use super::{ArchiverAssignment, IDLE_S3_CHECK_INTERVAL};
use crate::archive::{ArchiveEncryptionKeys, ArchiveProof, BoundStore, Cursor, Page, Piece, Store};
use crate::system::lock;

const MAINTENANCE_STEP_INTERVAL: Duration = Duration::from_millis(500);
/// The archive is listed at least this often, and after as many updates as its listing has pages.
const LISTING_INTERVAL: Duration = Duration::from_secs(86_400);
const LISTING_INTERVAL_AFTER_FAULT: Duration = Duration::from_secs(600);

/// The state of the thread that lists, verifies and prunes the archive.
struct ArchiveMaintenance<'a> {
    assignment: &'a ArchiverAssignment,
    store: Arc<dyn Store>,
    /// The store below `store`.
    bound_store: &'a BoundStore,
    pruner: Pruner<'a>,
    oldest_object_path: Option<(String, String)>,
    last_listing_time: Instant,
    /// As in `Audit`.
    page_count: u64,
    last_probe_time: Instant,
    /// The earliest time for the next verification, after one has failed.
    verify_not_before: Instant,
    /// Why the last verification has failed. A successful listing does not clear this.
    verification_error: Option<String>,
}

pub(super) fn run_maintenance_loop(term: &Arc<ArchiverAssignment>, store: Arc<dyn Store>) {
    let now = Instant::now();
    let bound_store = BoundStore::new(store);
    let store = bound_store.clone();
    let mut upkeep = ArchiveMaintenance {
        assignment: term,
        store: Arc::new(PacedStore { store, assignment: term.clone(), next_read_time: now.into() }),
        bound_store: &bound_store,
        pruner: Pruner::new(term, &bound_store),
        oldest_object_path: None,
        last_listing_time: now,
        page_count: u64::MAX,
        last_probe_time: now,
        verify_not_before: now,
        verification_error: None,
    };
    while term.sleep_unless_ended(Instant::now() + MAINTENANCE_STEP_INTERVAL) {
        let Some(proof) = lock(&term.proof).clone() else { continue };
        proof.bind(&bound_store);
        if bound_store.is_displaced() {
            term.needs_relisting.store(true, Ordering::Relaxed);
            term.needs_immediate_upload.store(true, Ordering::Relaxed);
        } else {
            upkeep.run_due_maintenance(&proof);
        }
    }
}

impl ArchiveMaintenance<'_> {
    fn has_known_fault(&self) -> bool {
        let report = self.assignment.health.current_report();
        let has_damage = report.verification.is_some_and(|pass| !pass.fault.is_empty());
        has_damage || !report.incomplete.is_empty() || !report.read_error.is_empty()
    }

    fn is_listing_outdated(&self) -> bool {
        self.assignment.updates_since_listing.load(Ordering::Relaxed) >= self.page_count
    }

    fn run_due_maintenance(&mut self, proof: &ArchiveProof) {
        let term = self.assignment;
        let every_us = term.settings.scrub_every_ms * 1000;
        let has_pruned = self.pruner.prune_if_due(&self.store, proof);
        let has_changed = term.needs_relisting.swap(false, Ordering::Relaxed)
            || has_pruned
            || self.is_listing_outdated();
        // A verification may take hours, and must not delay the pruning of a store that is full.
        let may_verify =
            term.has_uploaded.load(Ordering::Relaxed) && Instant::now() >= self.verify_not_before;
        let verifies = may_verify
            && term.health.is_verification_due(every_us, term.cluster_time_now().wall_us);
        let pause_after_fault = term.pause(LISTING_INTERVAL_AFTER_FAULT);
        let pause = if self.has_known_fault() { pause_after_fault } else { LISTING_INTERVAL };
        let is_listing_due = verifies || self.last_listing_time.elapsed() >= pause;
        let is_due = is_listing_due || !self.probe_store_if_due();
        if !has_changed && !is_due {
            return;
        }
        let known_fault = self.has_known_fault().then(|| term.health.current_report().fault);
        let failure = self.list_and_verify(verifies).err().map(|error| error.to_string());
        if term.has_ended.load(Ordering::Relaxed) {
            return;
        }
        // A failure then says nothing about the archive, which is listed again when it is back.
        if self.bound_store.is_displaced() {
            self.verification_error = None;
            return;
        }
        let failure = failure.or(self.verification_error.clone());
        term.health.set_read_error(failure.clone());
        if !self.has_known_fault() {
            self.last_listing_time = Instant::now();
            self.verify_not_before = self.last_listing_time;
            return;
        }
        let report = term.health.current_report();
        if !is_due && known_fault.as_ref() == Some(&report.fault) {
            return;
        }
        self.last_listing_time = Instant::now();
        warn!(term.log, "the archive is incomplete or damaged, or can't be read back";
            "why" => failure.unwrap_or(report.fault));
        if may_verify {
            self.verify_not_before = self.last_listing_time + pause_after_fault;
        }
        // The review that the writer then requests must not trigger another check.
        term.needs_store_check.fetch_or(is_due, Ordering::Relaxed);
    }

    fn list_and_verify(&mut self, verifies: bool) -> Result<(), ReplicaError> {
        let term = self.assignment;
        let now_us = term.cluster_time_now().wall_us;
        let keep_us = term.settings.archive_keep_us;
        let since_us = if keep_us > 0 { now_us.saturating_sub(keep_us) } else { 0 };
        let review = term.health.inspect_and_update_report(&self.store, since_us);
        term.updates_since_listing.store(0, Ordering::Relaxed);
        let mut review = review?;
        self.pruner.on_archive_listed(&review);
        self.oldest_object_path = review.oldest_piece_location();
        self.page_count = review.audit().page_count;
        *lock(&term.audit) = Some(review.audit());
        if verifies {
            let every_us = term.settings.scrub_every_ms * 1000;
            // A pass may take days, and the listings must go on.
            let pauses =
                || self.is_listing_outdated() || term.needs_relisting.load(Ordering::Relaxed);
            let verified = term.health.continue_verification(
                &*self.store,
                &mut review,
                every_us,
                now_us,
                &pauses,
            );
            self.verification_error = verified.err().map(|error| error.to_string());
            *lock(&term.audit) = Some(review.audit());
        }
        Ok(())
    }

    /// Probes the store if that is due and no fault is known. Returns false if the probe of the oldest piece fails for
    /// any reason, or finds that a lost folder is back. Returns true otherwise, also if nothing was probed.
    fn probe_store_if_due(&mut self) -> bool {
        let archive_every = Duration::from_millis(self.assignment.settings.archive_every_ms);
        let every = if self.assignment.is_s3() { IDLE_S3_CHECK_INTERVAL } else { archive_every };
        if self.last_probe_time.elapsed() < self.assignment.pause(every) || self.has_known_fault() {
            return true;
        }
        self.last_probe_time = Instant::now();
        let is_back = self.assignment.health.is_lost_folder_back(&self.store) == Ok(true);
        let is_there = |piece| self.assignment.health.probe(&*self.store, piece) == Ok(true);
        !is_back && self.oldest_object_path.as_ref().is_none_or(is_there)
    }
}

/// A store that is read no faster than `scrub.rate`, and is not used after this node's term as the archiver.
struct PacedStore {
    store: Arc<dyn Store>,
    assignment: Arc<ArchiverAssignment>,
    next_read_time: std::sync::Mutex<Instant>,
}

impl PacedStore {
    fn sleep_or_fail_if_ended(&self, due: Instant) -> Result<(), SourceError> {
        let ended = || SourceError::Lost("this node is no longer the archiver".into());
        if self.assignment.sleep_unless_ended(due) { Ok(()) } else { Err(ended()) }
    }
}

impl Store for PacedStore {
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>, SourceError> {
        self.store.list_folders(prefix, cursor)
    }

    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>, SourceError> {
        self.sleep_or_fail_if_ended(Instant::now())?;
        self.store.list_pieces(folder, cursor)
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError> {
        let mut due = lock(&self.next_read_time);
        self.sleep_or_fail_if_ended(*due)?;
        let began = Instant::now();
        let rate = self.assignment.settings.scrub_rate;
        let bytes = self.store.get(folder, name)?;
        let micros = (bytes.as_ref().map_or(0, Bytes::len) as u64 * 1_000_000).checked_div(rate);
        *due = began + Duration::from_micros(micros.unwrap_or(0));
        Ok(bytes)
    }

    fn is_readable(&self, folder: &str, name: &str) -> Result<bool, SourceError> {
        self.store.is_readable(folder, name)
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        self.store.put(folder, name, bytes)
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        self.sleep_or_fail_if_ended(Instant::now())?;
        self.store.remove(folder, name)
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        self.store.encryption_keys()
    }

    fn should_prefetch(&self) -> bool {
        false
    }
}
