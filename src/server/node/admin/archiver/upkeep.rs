//! Reads the archive back as often and as fast as a node reads its own file (`scrub.*`), and removes what `archive.keep` does not keep.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use packmaster_core::replica::{ReplicaError, SourceError};
use slog::{info, warn};

use super::Term;
use crate::archive::{self, Keys, Store, words};
use crate::system::{lock, wall_us};

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The archive is listed this often, and after each pack.
const LIST_EVERY: Duration = Duration::from_secs(3600);
/// After a fault or a failure, it is read again after this time.
const AGAIN_AFTER: Duration = Duration::from_secs(600);

pub(super) fn run(term: &Arc<Term>, store: Arc<dyn Store>) {
    let store: Arc<dyn Store> =
        Arc::new(Paced { store, term: term.clone(), due: Instant::now().into() });
    let (keep, every_us) =
        (Duration::from_micros(term.settings.archive_keep_us), term.settings.scrub_every_ms * 1000);
    let list_every = if keep.is_zero() { LIST_EVERY } else { LIST_EVERY.min(keep) };
    let again_after = AGAIN_AFTER.min(Duration::from_micros(every_us));
    let (mut listed, mut tried) = (None::<(Instant, u64)>, None::<Instant>);
    while term.rest_until(Instant::now() + LOOK_EVERY) {
        let report = lock(&term.report).clone();
        let is_old = wall_us().saturating_sub(report.verified_wall_us) >= every_us
            || !report.fault.is_empty();
        let reads_all =
            every_us > 0 && is_old && tried.is_none_or(|at| at.elapsed() >= again_after);
        if !reads_all
            && listed.is_some_and(|(at, generation)| {
                at.elapsed() < list_every && generation == report.generation
            })
        {
            continue;
        }
        if !keep.is_zero() {
            remove_old(term, &store, keep);
        }
        if let Err(error) = look(term, &store, reads_all)
            && !term.is_over.load(Ordering::Relaxed)
        {
            warn!(term.log, "the archive can't be read back"; "why" => %error);
        }
        listed = Some((Instant::now(), report.generation));
        tried = reads_all.then(Instant::now).or(tried);
    }
}

fn remove_old(term: &Term, store: &Arc<dyn Store>, keep: Duration) {
    match archive::prune(store, wall_us().saturating_sub(keep.as_micros() as u64)) {
        Ok(Some((folders, first))) => {
            info!(term.log, "removed old folders of the archive"; "folders" => folders, "begins_with" => words::point(first));
        }
        Ok(None) => {}
        Err(error) => {
            warn!(term.log, "old folders of the archive are not removed"; "why" => %error)
        }
    }
}

fn look(term: &Term, store: &Arc<dyn Store>, reads_all: bool) -> Result<(), ReplicaError> {
    let began_us = wall_us();
    let found = archive::inspect(store, reads_all)?;
    let fault = found
        .ranges
        .iter()
        .rev()
        .find_map(|range| range.fault.clone())
        .or(found.faults.first().cloned());
    let gap = found.ranges.windows(2).rev().find_map(|pair| archive::gap(&pair[0], &pair[1]));
    let first =
        found.ranges.iter().filter(|range| range.whole.is_some()).find_map(|range| range.first);
    let mut report = lock(&term.report);
    report.first_wall_us = first.map_or(0, |first| first.time_us);
    report.gap = gap
        .map(|(last, first)| format!("between {} and {}", words::point(last), words::point(first)))
        .unwrap_or_default();
    match fault {
        Some(fault) => {
            warn!(term.log, "the archive is not whole"; "why" => &fault);
            term.is_damaged.store(true, Ordering::Relaxed);
            report.fault = fault;
        }
        None if reads_all => (report.verified_wall_us, report.fault) = (began_us, String::new()),
        None => {}
    }
    Ok(())
}

/// A store that is read no faster than `scrub.rate`, and not used after the term.
struct Paced {
    store: Arc<dyn Store>,
    term: Arc<Term>,
    /// When the next read may begin.
    due: std::sync::Mutex<Instant>,
}

impl Paced {
    fn wait(&self, due: Instant) -> Result<(), SourceError> {
        self.term
            .rest_until(due)
            .then_some(())
            .ok_or_else(|| SourceError::Lost("this node is no longer the archiver".into()))
    }
}

impl Store for Paced {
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
        let (began, rate) = (Instant::now(), self.term.settings.scrub_rate);
        let bytes = self.store.get(folder, name)?;
        let micros = (bytes.as_ref().map_or(0, Bytes::len) as u64 * 1_000_000).checked_div(rate);
        *due = began + Duration::from_micros(micros.unwrap_or(0));
        Ok(bytes)
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        self.store.put(folder, name, bytes)
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        self.wait(Instant::now())?;
        self.store.remove(folder, name)
    }

    fn keys(&self) -> &Keys {
        self.store.keys()
    }

    fn is_read_ahead(&self) -> bool {
        false
    }
}
