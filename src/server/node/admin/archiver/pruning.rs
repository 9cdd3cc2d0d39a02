//! Decides when the archiver removes the folders that `archive.keep` has expired.
//!
//! Pruning does not depend on successful uploads, because they fail when the store is full. It only requires that the
//! writer has recognised the archive as this cluster's. `archive::prune` decides what may be removed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use packmaster_core::replica::{ReplicaError, SourceError};
use slog::{info, warn};

use super::ArchiverAssignment;
use crate::archive::{
    self, ArchiveProof, BoundStore, FormerRetention, InspectedListing, Store, words,
};
use crate::system::lock;

/// Old folders are removed at most this often.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);
/// An attempt that has failed in an outage of the store is repeated after this time.
const INTERRUPTED_PRUNE_RETRY_PAUSE: Duration = Duration::from_secs(600);
/// An attempt reads a whole folder. So a refused one is repeated only after this time, as long as uploads succeed.
const FAILED_PRUNE_RETRY_PAUSE: Duration = Duration::from_secs(86_400);

/// What the threads of one term share about pruning.
#[derive(Default)]
pub(super) struct PruneState {
    is_running: AtomicBool,
    last_attempt: Mutex<Option<PruneAttempt>>,
}

#[derive(Clone, Copy)]
struct PruneAttempt {
    end_time: Instant,
    has_failed: bool,
    was_interrupted: bool,
}

impl PruneState {
    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    /// The state for this node's next term with the same settings. While uploads fail, the nodes take turns as the
    /// archiver, and a turn must not shorten the pause between two attempts.
    pub fn fresh_with_last_attempt(&self) -> PruneState {
        PruneState { last_attempt: Mutex::new(*lock(&self.last_attempt)), ..PruneState::default() }
    }
}

/// The part of the upkeep that prunes.
pub(super) struct Pruner<'a> {
    assignment: &'a ArchiverAssignment,
    bound_store: &'a BoundStore,
    has_listed_archive: bool,
    /// `InspectedListing::next_prunable_time_us` of the last review.
    next_prunable_time_us: Option<u64>,
    former_retention: Option<FormerRetention>,
    /// The log has said that expired folders stay until the clock is confirmed.
    has_logged_clock_wait: bool,
}

impl<'a> Pruner<'a> {
    pub fn new(assignment: &'a ArchiverAssignment, bound_store: &'a BoundStore) -> Pruner<'a> {
        Pruner {
            assignment,
            bound_store,
            has_listed_archive: false,
            next_prunable_time_us: None,
            former_retention: None,
            has_logged_clock_wait: false,
        }
    }

    pub fn on_archive_listed(&mut self, review: &InspectedListing) {
        self.has_listed_archive = true;
        self.next_prunable_time_us = review.next_prunable_time_us();
        let before = std::mem::replace(&mut self.former_retention, review.former_retention());
        if let Some(former) = self.former_retention.filter(|former| Some(*former) != before)
            && self.keep_us() != self.assignment.settings.archive_keep_us
        {
            warn!(self.assignment.log, "the former archive.keep still applies, since this node has changed its place";
                "until" => words::format_time(former.until_us));
        }
    }

    fn keep_us(&self) -> u64 {
        let own_us = self.assignment.settings.archive_keep_us;
        let now_us = self.assignment.cluster_time_now().ages_wall_us;
        self.former_retention.map_or(own_us, |former| former.keep_us_at(now_us, own_us))
    }

    /// Removes old folders if that is due. Returns whether it has tried.
    pub fn prune_if_due(&mut self, store: &Arc<dyn Store>, proof: &ArchiveProof) -> bool {
        let term = self.assignment;
        if !self.has_listed_archive {
            return false;
        }
        let time = term.cluster_time_now();
        if !self.has_expired_folder_at(time.wall_us) {
            term.health.set_prune_error(None);
            return false;
        }
        if self.is_last_attempt_too_recent() {
            return false;
        }
        if !self.has_expired_folder_at(time.ages_wall_us) {
            if !self.has_logged_clock_wait {
                info!(term.log, "old folders of the archive stay until the time of the clock is confirmed";
                    "confirmed_until" => words::format_time(time.ages_wall_us));
            }
            self.has_logged_clock_wait = true;
            return false;
        }
        self.has_logged_clock_wait = false;
        if proof.holds_in(store) != Ok(true) {
            // The next update finds out what is there, and reports it.
            lock(&term.proof).take_if(|newest| newest == proof);
            term.needs_store_check.store(true, Ordering::Relaxed);
            return false;
        }
        self.prune(store, time.ages_wall_us.saturating_sub(self.keep_us()));
        true
    }

    fn has_expired_folder_at(&self, now_us: u64) -> bool {
        let keep_us = self.keep_us();
        let since_us = now_us.saturating_sub(keep_us);
        keep_us > 0 && self.next_prunable_time_us.is_some_and(|removal_us| removal_us <= since_us)
    }

    fn is_last_attempt_too_recent(&self) -> bool {
        let term = self.assignment;
        let Some(attempt) = *lock(&term.prune_state.last_attempt) else { return false };
        let pause = if !attempt.has_failed {
            PRUNE_EVERY
        } else if attempt.was_interrupted {
            term.pause(INTERRUPTED_PRUNE_RETRY_PAUSE)
        } else if term.health.current_report().error.is_empty() {
            term.pause(FAILED_PRUNE_RETRY_PAUSE)
        } else {
            term.pause(PRUNE_EVERY)
        };
        attempt.end_time.elapsed() < pause.min(Duration::from_micros(term.settings.archive_keep_us))
    }

    fn prune(&self, store: &Arc<dyn Store>, since_us: u64) {
        let term = self.assignment;
        term.prune_state.is_running.store(true, Ordering::Relaxed);
        let pruned = archive::prune(store, since_us);
        term.prune_state.is_running.store(false, Ordering::Relaxed);
        match &pruned {
            Ok(Some((folders, first))) => {
                info!(term.log, "removed old folders of the archive";
                    "folders" => folders, "begins_with" => words::point(*first));
            }
            Ok(None) => {}
            // The next archiver continues, or this one when its archive is back.
            Err(_) if term.has_ended.load(Ordering::Relaxed) => return,
            Err(_) if self.bound_store.is_displaced() => return,
            Err(error) => {
                warn!(term.log, "old folders of the archive are not removed"; "why" => %error);
            }
        }
        let attempt = PruneAttempt {
            end_time: Instant::now(),
            has_failed: pruned.is_err(),
            was_interrupted: matches!(pruned, Err(ReplicaError::Source(SourceError::Lost(_)))),
        };
        *lock(&term.prune_state.last_attempt) = Some(attempt);
        term.health.set_prune_error(pruned.err().map(|error| error.to_string()));
    }
}
