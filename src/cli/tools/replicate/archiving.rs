//! Runs the archive's writer for a replica: once, or on a thread of its own beside a follower.

use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use indicatif::HumanBytes;
use packmaster_core::replica::{Provenance, Replica, ReplicaError, ReplicaFile, SourceError};
use packmaster_server::archive::WriterPlace;
use packmaster_server::errln;
use packmaster_server::system::{lock, parent};

use super::gain::{Advance, falling_behind_text};
use super::lag::SharedLagMetrics;
use super::upkeep::ArchiveUpkeep;
use super::waiting::{ArchiveQueue, ArchiverWakeReason, NextUpload};
use super::{Args, Failure};
use crate::tools::archive::{
    self, ArchiveEncryptionKeys, ArchiveUpdateRequest, Patience, UpToDateAt, WriteError,
    WriteOutcome, Writer,
};

/// While nobody commits, the archive records at this interval that it is still current.
const IDLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// A failed update is repeated after this time at most.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// Delay before an update is repeated after `WriteOutcome::Undecided`. By then, `--follow` has asked its source again.
const UNDECIDED_RETRY_DELAY: Duration = Duration::from_millis(1500);

/// Writes a replica's files to the archive. `ArchiverHandle` is the replica's side.
pub struct Archiver {
    /// The archive's directory or URL, as the user has given it.
    archive_location: String,
    writer: Writer,
    /// The user has given `--rebase`. It applies only once each time the replica is created or replaced. Otherwise two
    /// writers would take the archive from each other again and again.
    may_start_new_timeline: bool,
    /// The `copy` number (how often the replica was created or replaced) of the last file that the archive accepted.
    archived_replica_copy: Option<u64>,
    shared_handle: ArchiverHandle,
    unreported_added_bytes: u64,
    upkeep: ArchiveUpkeep,
    /// The command ends after this update, so the upkeep is a part of it.
    waits_for_upkeep: bool,
}

/// The replica's handle for passing files to the `Archiver`.
#[derive(Clone)]
pub struct ArchiverHandle {
    pub upload_queue: ArchiveQueue,
    /// The latest result of `Writer::last_archived_object`.
    last_copy_and_object: Arc<Mutex<Option<(u64, String)>>>,
}

impl ArchiverHandle {
    /// Offers the replica's file to the writer. The other arguments come from the last successful round.
    pub fn queue_replica_file(
        &self,
        replica: &Replica,
        provenance: Option<&Provenance>,
        up_to_date_at: Option<UpToDateAt>,
    ) {
        let Some(held) = replica.undamaged_file() else { return };
        let cluster = provenance.map(|source| source.cluster.clone());
        let confirmed = provenance.filter(|source| source.confirmed);
        let rollback_epoch = confirmed.and_then(|source| source.rollback);
        self.upload_queue.set_current_file(ArchiveUpdateRequest {
            replica: held,
            cluster,
            rollback_epoch,
            up_to_date_at,
            allows_new_timeline: false,
            is_file_replaced: false,
        });
    }

    /// Records in the replica's metadata how far the replica is archived.
    pub fn note_progress_in_replica(&self, replica: &mut Replica) {
        if let Some((copy, object)) = lock(&self.last_copy_and_object).take() {
            replica.note_archived(copy, object);
        }
    }
}

impl Archiver {
    /// Checks the name of the archive and its settings, and sends no request.
    pub fn new(place: &str, args: &Args) -> anyhow::Result<Archiver> {
        let place = place.trim_prefix("archive:");
        let open = |patience| -> anyhow::Result<_> {
            let keys = ArchiveEncryptionKeys::for_recipients(&args.archive_recipient.join(","));
            let keys = keys.map_err(|why| anyhow!("--archive-recipient: {why}"))?;
            ensure!(
                keys.has_recipients() || args.archive_recipient.is_empty(),
                "--archive-recipient is empty: give a public key as age-keygen prints it"
            );
            Ok(archive::open(place, true, keys, patience)?)
        };
        let mut writer = Writer::new(open(args.patience())?);
        writer.must_verify_all_pieces = args.verify_all;
        writer.place = Some(WriterPlace::on_this_host(parent(&args.dest), None));
        let upload_queue = ArchiveQueue::with_leftover_files(&args.dest)?;
        Ok(Archiver {
            archive_location: place.to_owned(),
            writer,
            may_start_new_timeline: args.rebase,
            archived_replica_copy: None,
            shared_handle: ArchiverHandle { upload_queue, last_copy_and_object: Arc::default() },
            unreported_added_bytes: 0,
            upkeep: ArchiveUpkeep::new(place, open(Patience::OF_COMMAND)?, args.archive_keep),
            waits_for_upkeep: !args.follow,
        })
    }

    pub fn handle_for_replica(&self) -> ArchiverHandle {
        self.shared_handle.clone()
    }

    /// Uploads all waiting files. Returns whether the archive has the current file, or `None` if none was offered.
    pub fn upload_or_prune_and_retry(
        &mut self,
        idle: Duration,
    ) -> Result<Option<bool>, WriteError> {
        if let Some(why) = self.upkeep.finish(&mut self.writer, false).audit_error {
            errln!("{}: {why}", self.archive_location);
        }
        let updated = self.upload_queued_files(idle);
        // After a failure, the store may be full.
        if matches!(updated, Ok(Some(true)) | Err(WriteError::Failed(_)))
            && let Some(held) = self.shared_handle.upload_queue.newest_queued_file()
        {
            self.upkeep.start_if_due(&mut self.writer, &held, updated.is_ok());
        }
        if !self.waits_for_upkeep {
            return updated;
        }
        let done = self.upkeep.finish(&mut self.writer, true);
        if let Some(why) = done.audit_error {
            return Err(SourceError::Lost(why).into());
        }
        if done.needs_update || done.has_pruned && updated.is_err() {
            return self.upload_queued_files(idle);
        }
        updated
    }

    fn upload_queued_files(&mut self, idle: Duration) -> Result<Option<bool>, WriteError> {
        loop {
            match self.shared_handle.upload_queue.peek_next_upload() {
                None => return Ok(None),
                Some(NextUpload::Retired(number, update)) => {
                    match self.upload_missing_part(&update, Duration::MAX) {
                        Err(WriteError::Failed(ReplicaError::Shelf(error))) => {
                            let place = &self.archive_location;
                            errln!("{place}: a file from before a pack was not archived: {error}");
                        }
                        written => _ = written?,
                    }
                    self.shared_handle.upload_queue.dequeue_and_unlink(number);
                }
                Some(NextUpload::Present(update)) => {
                    let copy = Some(update.replica.copy);
                    let allows_new_timeline =
                        self.may_start_new_timeline && self.archived_replica_copy != copy;
                    let update = ArchiveUpdateRequest { allows_new_timeline, ..update };
                    let is_archived = self.upload_missing_part(&update, idle)?;
                    if is_archived {
                        self.archived_replica_copy = copy;
                    }
                    return Ok(Some(is_archived));
                }
            }
        }
    }

    fn upload_missing_part(
        &mut self,
        update: &ArchiveUpdateRequest,
        idle: Duration,
    ) -> Result<bool, WriteError> {
        let idle_us = idle.as_micros().try_into().unwrap_or(u64::MAX);
        let began = Instant::now();
        let written = self.writer.upload_missing(update, idle_us);
        self.print_writer_messages();
        *lock(&self.shared_handle.last_copy_and_object) = self.writer.last_archived_object();
        let WriteOutcome::Added(bytes) = written? else { return Ok(false) };
        self.unreported_added_bytes += bytes;
        self.warn_if_falling_behind(&update.replica, Advance { bytes, took: began.elapsed() });
        Ok(true)
    }

    /// Compares an upload of `uploaded` with what the replica has received meanwhile.
    fn warn_if_falling_behind(&self, uploaded: &ReplicaFile, upload: Advance) {
        let newest = self.shared_handle.upload_queue.newest_queued_file();
        let Some(newest) = newest.filter(|newest| Arc::ptr_eq(&newest.file, &uploaded.file)) else {
            return;
        };
        let added = Advance { bytes: newest.end.saturating_sub(uploaded.end), ..upload };
        if let Some(text) = falling_behind_text(upload, added) {
            errln!("{}: the archive {text}", self.archive_location);
        }
    }

    fn print_writer_messages(&mut self) {
        for remark in self.writer.take_user_messages() {
            errln!("{}: {remark}", self.archive_location);
        }
    }

    /// Reports the bytes that were added since the last report.
    pub fn print_and_reset_added(&mut self) {
        let added = HumanBytes(std::mem::take(&mut self.unreported_added_bytes));
        errln!("{}: {added} added", self.archive_location);
    }

    /// Prints the cause of an error, and returns the failure with advice for the user.
    pub(super) fn report_write_error(&self, error: &WriteError) -> Failure {
        let why = format!("{}: {error}", self.archive_location);
        errln!("packmaster replicate: {why}");
        let advice = match error {
            WriteError::NeedsRebase(_) => super::advise_rebase(
                "The replica was not archived. If the source was rolled back on purpose, start a new timeline in the \
                 archive; the old timeline is kept",
            ).to_string(),
            WriteError::OtherDatabase(_) => "The replica was not archived.".to_owned(),
            WriteError::Missing(_) => {
                "Nothing is written or removed there until the archive is back: mount it. To use the directory that \
                 is there now, restart this command."
                    .to_owned()
            }
            WriteError::Failed(_) => {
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
        lag.enable_archive_metrics(every);
        std::thread::spawn(move || {
            let mut due = Instant::now() + every;
            let mut was_undecided = false;
            let mut has_reported = false;
            let mut last_error_kind: Option<String> = None;
            loop {
                let call = self.shared_handle.upload_queue.wait_for_wake_up(due);
                let is_last = call == Some(ArchiverWakeReason::Last);
                let began = Instant::now();
                let records_time = call >= Some(ArchiverWakeReason::SourceLost);
                let idle = if records_time { Duration::ZERO } else { IDLE_HEARTBEAT_INTERVAL };
                let updated = self.upload_or_prune_and_retry(idle);
                due = began + every;
                match &updated {
                    Ok(None) => {}
                    Ok(Some(true)) => {
                        lag.record_archive_update(began, self.unreported_added_bytes);
                        if last_error_kind.is_some() || !has_reported {
                            self.print_and_reset_added();
                        }
                        self.unreported_added_bytes = 0;
                        has_reported = true;
                        last_error_kind = None;
                    }
                    Ok(Some(false)) if was_undecided => {}
                    Ok(Some(false)) => due = due.min(Instant::now() + UNDECIDED_RETRY_DELAY),
                    Err(error) if is_last => return Err(self.report_write_error(error)),
                    Err(error) => {
                        lag.record_archive_failure();
                        due = due.min(Instant::now() + RETRY_DELAY_MAX);
                        self.report_error_if_new(error, &mut last_error_kind);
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
    fn report_error_if_new(&self, error: &WriteError, last: &mut Option<String>) {
        let text = error.to_string();
        // The rest of the text differs from one request to the next.
        let kind = text.split(['(', ',', '/']).next().unwrap_or_default().to_owned();
        let previous = last.replace(kind.clone());
        if previous != Some(kind)
            && let Failure::Advised { advice, .. } = self.report_write_error(error)
        {
            errln!("{advice}");
        }
    }
}
