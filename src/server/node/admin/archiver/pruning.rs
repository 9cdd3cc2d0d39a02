//! Decides when the archiver removes the folders that `archive.keep` has expired.
//!
//! Pruning does not depend on successful uploads, because they fail when the store is full. It only requires that the
//! writer has recognised the archive as this cluster's. `archive::prune` decides what may be removed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use slog::{info, warn};

use super::ArchiverAssignment;
use crate::archive::{self, InspectedListing, Store, words};
use crate::system::lock;

/// Old folders are removed at most this often.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);
/// An attempt reads a whole folder. So a failed one is repeated only after this time, as long as uploads succeed.
const RETRY_AFTER: Duration = Duration::from_secs(86_400);

/// What the threads of one term share about pruning.
#[derive(Default)]
pub(super) struct PruneState {
    /// `Writer::may_prune` after the last update.
    is_allowed: AtomicBool,
    is_running: AtomicBool,
    last_attempt: Mutex<Option<PruneAttempt>>,
}

#[derive(Clone, Copy)]
struct PruneAttempt {
    ended: Instant,
    has_failed: bool,
}

impl PruneState {
    pub fn allow(&self, is_allowed: bool) {
        self.is_allowed.store(is_allowed, Ordering::Relaxed);
    }

    pub fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Relaxed)
    }

    /// The state for this node's next term with the same settings. While uploads fail, the nodes take turns as the
    /// archiver, and a turn must not shorten the pause between two attempts.
    pub fn for_next_term(&self) -> PruneState {
        PruneState { last_attempt: Mutex::new(*lock(&self.last_attempt)), ..PruneState::default() }
    }
}

/// The part of the upkeep that prunes.
pub(super) struct Pruner<'a> {
    term: &'a ArchiverAssignment,
    is_reviewed: bool,
    /// `InspectedListing::next_removal_us` of the last review.
    next_removal_us: Option<u64>,
    /// The log has said that expired folders stay until the clock is confirmed.
    waits_for_clock: bool,
}

impl<'a> Pruner<'a> {
    pub fn new(term: &'a ArchiverAssignment) -> Pruner<'a> {
        Pruner { term, is_reviewed: false, next_removal_us: None, waits_for_clock: false }
    }

    pub fn on_review(&mut self, review: &InspectedListing) {
        self.is_reviewed = true;
        self.next_removal_us = review.next_removal_us();
    }

    /// Removes old folders if that is due. Returns whether it has tried.
    pub fn prune_if_due(&mut self, store: &Arc<dyn Store>) -> bool {
        let term = self.term;
        if !self.is_reviewed || !term.pruning.is_allowed.load(Ordering::Relaxed) {
            return false;
        }
        let time = term.time();
        if !self.has_expired_folder_at(time.wall_us) {
            term.health.note_prune_error(None);
            return false;
        }
        if self.is_pausing() {
            return false;
        }
        if !self.has_expired_folder_at(time.ages_wall_us) {
            if !self.waits_for_clock {
                info!(term.log, "old folders of the archive stay until the time of the clock is confirmed";
                    "confirmed_until" => words::time(time.ages_wall_us));
            }
            self.waits_for_clock = true;
            return false;
        }
        self.waits_for_clock = false;
        self.prune(store, time.ages_wall_us.saturating_sub(term.settings.archive_keep_us));
        true
    }

    fn has_expired_folder_at(&self, now_us: u64) -> bool {
        let keep_us = self.term.settings.archive_keep_us;
        let since_us = now_us.saturating_sub(keep_us);
        keep_us > 0 && self.next_removal_us.is_some_and(|removal_us| removal_us <= since_us)
    }

    fn is_pausing(&self) -> bool {
        let term = self.term;
        let Some(attempt) = *lock(&term.pruning.last_attempt) else { return false };
        let pause = if !attempt.has_failed {
            PRUNE_EVERY
        } else if term.health.report().error.is_empty() {
            term.pause(RETRY_AFTER)
        } else {
            term.pause(PRUNE_EVERY)
        };
        attempt.ended.elapsed() < pause.min(Duration::from_micros(term.settings.archive_keep_us))
    }

    fn prune(&self, store: &Arc<dyn Store>, since_us: u64) {
        let term = self.term;
        term.pruning.is_running.store(true, Ordering::Relaxed);
        let pruned = archive::prune(store, since_us);
        term.pruning.is_running.store(false, Ordering::Relaxed);
        match &pruned {
            Ok(Some((folders, first))) => {
                info!(term.log, "removed old folders of the archive";
                    "folders" => folders, "begins_with" => words::point(*first));
            }
            Ok(None) => {}
            // The next archiver continues.
            Err(_) if term.is_over.load(Ordering::Relaxed) => return,
            Err(error) => {
                warn!(term.log, "old folders of the archive are not removed"; "why" => %error);
            }
        }
        let attempt = PruneAttempt { ended: Instant::now(), has_failed: pruned.is_err() };
        *lock(&term.pruning.last_attempt) = Some(attempt);
        term.health.note_prune_error(pruned.err().map(|error| error.to_string()));
    }
}
