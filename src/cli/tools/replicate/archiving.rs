//! Runs the archive's writer for a replica: once, or on a thread of its own beside a follower.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use indicatif::HumanBytes;
use packmaster_core::replica::{Provenance, Replica, ReplicaError, ReplicaFile};
use packmaster_server::disk::last::LastTransaction;
use packmaster_server::errln;
use packmaster_server::system::lock;

use super::Failure;
use super::lag::SharedLagMetrics;
use super::waiting::{ArchiveQueue, ArchiverWakeReason, NextUpload};
use crate::tools::archive::{
    self, ArchiveEncryptionKeys, ArchiveUpdateRequest, UpToDateAt, WriteError, WriteOutcome, Writer,
};
use crate::tools::command_with;

/// While nobody commits, the archive records at this interval that it is still current.
const IDLE_EVERY: Duration = Duration::from_secs(60);
const PRUNE_EVERY: Duration = Duration::from_secs(3600);
/// A failed update is repeated after this time at most.
const RETRY_WITHIN: Duration = Duration::from_secs(10);
/// Delay before an update is repeated after `WriteOutcome::Undecided`. By then, `--follow` has asked its source again.
const DECIDE_AFTER: Duration = Duration::from_millis(1500);

/// Writes a replica's files to the archive. `ArchiverHandle` is the replica's side.
pub struct Archiver {
    /// The archive's directory or URL, as the user has given it.
    place: String,
    writer: Writer,
    /// The user has given `--rebase`. It applies only once each time the replica is created or replaced. Otherwise two
    /// writers would take the archive from each other again and again.
    rebase: bool,
    /// The `copy` number (how often the replica was created or replaced) of the last file that the archive accepted.
    accepted: Option<u64>,
    handover: ArchiverHandle,
    added: u64,
    /// How far back restores must reach; None: nothing is removed.
    pub keep: Option<Duration>,
    pruned: Option<Instant>,
}

/// The replica's handle for passing files to the `Archiver`.
#[derive(Clone)]
pub struct ArchiverHandle {
    pub waiting: ArchiveQueue,
    /// The latest result of `Writer::archived`.
    archived: Arc<Mutex<Option<(u64, String)>>>,
}

impl ArchiverHandle {
    /// Offers the replica's file to the writer. `provenance` and `current` come from the last successful round.
    pub fn offer(
        &self,
        replica: &Replica,
        provenance: Option<&Provenance>,
        current: Option<UpToDateAt>,
    ) {
        let Some(held) = replica.held() else { return };
        let cluster = provenance.map(|source| source.cluster.clone());
        let confirmed = provenance.filter(|source| source.confirmed);
        let rollback = confirmed.and_then(|source| source.rollback);
        self.waiting.offer(ArchiveUpdateRequest {
            held,
            cluster,
            rollback,
            current,
            rebase: false,
            is_replaced: false,
        });
    }

    /// Records in the replica's metadata how far the replica is archived.
    pub fn inform(&self, replica: &mut Replica) {
        if let Some((copy, object)) = lock(&self.archived).take() {
            replica.note_archived(copy, object);
        }
    }
}

impl Archiver {
    /// Checks the name of the archive and its settings, and sends no request.
    pub fn new(
        place: &str,
        keys: ArchiveEncryptionKeys,
        replica: &Path,
        rebase: bool,
        verify_all: bool,
    ) -> anyhow::Result<Archiver> {
        let place = place.strip_prefix("archive:").unwrap_or(place);
        let mut writer = Writer::new(archive::open(place, true, keys)?);
        writer.verifies_all = verify_all;
        let waiting = ArchiveQueue::of_earlier_run(replica)?;
        Ok(Archiver {
            place: place.to_owned(),
            writer,
            rebase,
            accepted: None,
            handover: ArchiverHandle { waiting, archived: Arc::default() },
            added: 0,
            keep: None,
            pruned: None,
        })
    }

    pub fn handover(&self) -> ArchiverHandle {
        self.handover.clone()
    }

    /// Uploads all waiting files. Returns whether the archive has the current file, or `None` if none was offered.
    pub fn update(&mut self, idle: Duration) -> Result<Option<bool>, WriteError> {
        let updated = self.upload_waiting(idle);
        // The store may be full.
        if matches!(updated, Err(WriteError::Failed(_)))
            && self.writer.may_prune()
            && let Some(held) = self.handover.waiting.newest()
            && self.prune_if_due(&held)
        {
            return self.upload_waiting(idle);
        }
        updated
    }

    fn upload_waiting(&mut self, idle: Duration) -> Result<Option<bool>, WriteError> {
        loop {
            match self.handover.waiting.next() {
                None => return Ok(None),
                Some(NextUpload::Retired(number, update)) => {
                    match self.write(&update, Duration::MAX) {
                        Err(WriteError::Failed(ReplicaError::Shelf(error))) => {
                            let place = &self.place;
                            errln!("{place}: a file from before a pack was not archived: {error}");
                        }
                        written => _ = written?,
                    }
                    self.handover.waiting.done(number);
                }
                Some(NextUpload::Present(update)) => {
                    let copy = Some(update.held.copy);
                    let rebase = self.rebase && self.accepted != copy;
                    let held = update.held.clone();
                    let is_archived =
                        self.write(&ArchiveUpdateRequest { rebase, ..update }, idle)?;
                    if is_archived {
                        self.accepted = copy;
                        self.prune_if_due(&held);
                    }
                    return Ok(Some(is_archived));
                }
            }
        }
    }

    fn write(&mut self, update: &ArchiveUpdateRequest, idle: Duration) -> Result<bool, WriteError> {
        let written = self.writer.update(update, idle.as_micros().try_into().unwrap_or(u64::MAX));
        self.print_remarks();
        *lock(&self.handover.archived) = self.writer.archived();
        let WriteOutcome::Added(bytes) = written? else { return Ok(false) };
        self.added += bytes;
        Ok(true)
    }

    /// Removes old folders from the archive when that is due. A failure costs only space, so it is only reported.
    /// Returns whether the pruning was due and has succeeded.
    fn prune_if_due(&mut self, held: &ReplicaFile) -> bool {
        let is_due =
            |keep: &Duration| self.pruned.is_none_or(|at| at.elapsed() >= PRUNE_EVERY.min(*keep));
        let Some(keep) = self.keep.filter(is_due) else { return false };
        self.pruned = Some(Instant::now());
        let last = LastTransaction::read(held.end, |offset, buf| held.file.read_at(offset, buf));
        let last_us = last.ok().flatten().map_or(0, |last| last.time_us);
        let pruned = self.writer.prune(keep.as_micros() as u64, last_us);
        if let Err(error) = &pruned {
            errln!("{}: old folders are not removed: {error}", self.place);
        }
        self.print_remarks();
        pruned.is_ok()
    }

    fn print_remarks(&mut self) {
        for remark in self.writer.take_remarks() {
            errln!("{}: {remark}", self.place);
        }
    }

    /// Reports the bytes that were added since the last report.
    pub fn tell_added(&mut self) {
        errln!("{}: {} added", self.place, HumanBytes(std::mem::take(&mut self.added)));
    }

    /// Prints the cause of an error, and returns the failure with advice for the user.
    pub(super) fn failure(&self, error: &WriteError) -> Failure {
        let why = format!("{}: {error}", self.place);
        errln!("packmaster replicate: {why}");
        let advice = match error {
            WriteError::NeedsRebase(_) => format!(
                "The replica was not archived. If the source was rolled back on purpose, start a new timeline in the \
                 archive; the old timeline is kept:\nnext: {}",
                command_with("--rebase")
            ),
            WriteError::OtherDatabase(_) => "The replica was not archived.".to_owned(),
            WriteError::Missing(_) | WriteError::Failed(_) => {
                "The archive lacks the newest commits; the next update adds them.".to_owned()
            }
        };
        Failure::Advised { why, advice }
    }

    /// Starts a thread that updates the archive at this interval, until it is woken with `ArchiverWakeReason::Last`.
    /// The thread's result is that of the last update.
    pub(super) fn spawn(
        mut self,
        every: Duration,
        lag: SharedLagMetrics,
    ) -> JoinHandle<Result<(), Failure>> {
        lag.with_archive(every);
        std::thread::spawn(move || {
            let mut due = Instant::now() + every;
            let mut was_undecided = false;
            let mut has_reported = false;
            let mut last_error_kind: Option<String> = None;
            loop {
                let call = self.handover.waiting.wait(due);
                let is_last = call == Some(ArchiverWakeReason::Last);
                let began = Instant::now();
                let records_time = call >= Some(ArchiverWakeReason::SourceLost);
                let updated = self.update(if records_time { Duration::ZERO } else { IDLE_EVERY });
                due = began + every;
                match &updated {
                    Ok(None) => {}
                    Ok(Some(true)) => {
                        lag.archived(began, self.added);
                        if last_error_kind.is_some() || !has_reported {
                            self.tell_added();
                        }
                        self.added = 0;
                        has_reported = true;
                        last_error_kind = None;
                    }
                    Ok(Some(false)) if was_undecided => {}
                    Ok(Some(false)) => due = due.min(Instant::now() + DECIDE_AFTER),
                    Err(error) if is_last => return Err(self.failure(error)),
                    Err(error) => {
                        lag.archive_failed();
                        due = due.min(Instant::now() + RETRY_WITHIN);
                        self.tell_once(error, &mut last_error_kind);
                    }
                }
                if is_last {
                    return Ok(());
                }
                was_undecided = matches!(updated, Ok(Some(false)));
            }
        })
    }

    /// Reports an error unless it is of the same kind as the last one.
    fn tell_once(&self, error: &WriteError, last: &mut Option<String>) {
        let text = error.to_string();
        // The rest of the text differs from one request to the next.
        let kind = text.split(['(', ',', '/']).next().unwrap_or_default().to_owned();
        let previous = last.replace(kind.clone());
        if previous != Some(kind)
            && let Failure::Advised { advice, .. } = self.failure(error)
        {
            errln!("{advice}");
        }
    }
}
