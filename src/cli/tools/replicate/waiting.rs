//! The files that wait for the archive's writer. The replica adds them, and never waits for that writer.
//!
//! A pack gives the replica a new file, and the old one has transactions that are not in the new one. So the old one
//! keeps a hard link, REPLICA.unarchived-N, until the archive has it. Where links are impossible, it only stays open.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Instant;

use packmaster_core::replica::ReplicaFile;
use packmaster_core::storage::Disk;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::system::{lock, with_suffix};

use crate::tools::archive::ArchiveUpdateRequest;
use crate::tools::split_dir_and_name;

/// Limit of waiting old files. The oldest is also dropped if the disk has no room for two more files of the replica.
const QUEUED_OLD_FILES_MAX: usize = 16;

/// The queue of files between the replica and the archive's writer.
#[derive(Clone)]
pub struct ArchiveQueue(Arc<SharedArchiveQueue>);

/// The state of the queue, and the condition variable that signals its changes.
struct SharedArchiveQueue {
    replica_path: PathBuf,
    state: Mutex<ArchiveQueueState>,
    wake_condvar: Condvar,
}

/// The files in the queue, and any pending reason to wake the writer.
#[derive(Default)]
struct ArchiveQueueState {
    /// The old files that wait, oldest first.
    replaced_files: VecDeque<RetiredFile>,
    last_queue_number: u64,
    current_file_request: Option<ArchiveUpdateRequest>,
    wake_reason: Option<ArchiverWakeReason>,
}

/// A reason to wake the writer before its interval is over. A later variant includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ArchiverWakeReason {
    Soon,
    /// The source is lost. The archive must also record until when it was current, since no later time may follow.
    SourceLost,
    /// After this update, the writer ends.
    Last,
}

/// A replica's file that has been replaced, and is kept until the archive has it.
struct RetiredFile {
    queue_number: u64,
    open_file: ReplicaFile,
    link: Option<PathBuf>,
}

pub enum NextUpload {
    /// An old file from before a pack, with its number in the queue.
    Retired(u64, ArchiveUpdateRequest),
    Present(ArchiveUpdateRequest),
}

impl RetiredFile {
    fn remove_hard_link(&mut self) {
        if let Some(link) = self.link.take().filter(|link| has_name(&self.open_file, link)) {
            // If the link stays, the next run finds that the archive does not need the file.
            let _ = fs::remove_file(link);
        }
    }
}

/// Whether `path`, which is in the replica's directory, leads to this file. Another directory may be in its place.
fn has_name(open_file: &ReplicaFile, path: &Path) -> bool {
    split_dir_and_name(path).is_ok_and(|(_, name)| open_file.file.is_named(name).unwrap_or(false))
}

impl ArchiveQueue {
    /// Finds the old files that an earlier run has left.
    pub fn with_leftover_files(replica: &Path) -> anyhow::Result<ArchiveQueue> {
        let (dir, name) = split_dir_and_name(replica)?;
        let prefix = format!("{name}.unarchived-");
        let mut left = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let number = name.strip_prefix(&prefix).and_then(|number| number.parse().ok());
            let Some(queue_number) = number else { continue };
            let file = PosixDisk::read_only(dir).open(&name)?;
            let open_file =
                ReplicaFile { end: file.len()?, file, origin: None, copy: 0, archived: None };
            left.push(RetiredFile { queue_number, open_file, link: Some(dir.join(name)) });
        }
        left.sort_by_key(|retired| retired.queue_number);
        let last_queue_number = left.last().map_or(0, |last| last.queue_number);
        let replaced_files = left.into();
        let state = ArchiveQueueState { replaced_files, last_queue_number, ..Default::default() };
        Ok(ArchiveQueue(Arc::new(SharedArchiveQueue {
            replica_path: replica.to_owned(),
            state: Mutex::new(state),
            wake_condvar: Condvar::new(),
        })))
    }

    /// Queues the replica's file just before a new file replaces it.
    pub fn queue_replaced_file(&self, open_file: ReplicaFile) {
        let mut state = lock(&self.0.state);
        let dir = split_dir_and_name(&self.0.replica_path).ok();
        let free = dir.and_then(|(dir, _)| PosixDisk::read_only(dir).free_bytes().ok());
        let is_short = free.is_some_and(|free| free < 2 * open_file.end);
        let is_full = is_short || state.replaced_files.len() >= QUEUED_OLD_FILES_MAX;
        if is_full && let Some(mut oldest) = state.replaced_files.pop_front() {
            errln!(
                "packmaster replicate: too many files from before packs are waiting to be archived, so the oldest is \
                 discarded: the archive may have a gap"
            );
            oldest.remove_hard_link();
        }
        state.last_queue_number += 1;
        let queue_number = state.last_queue_number;
        let link = with_suffix(&self.0.replica_path, &format!(".unarchived-{queue_number}"));
        let is_linked = has_name(&open_file, &self.0.replica_path)
            && fs::hard_link(&self.0.replica_path, &link).is_ok();
        let link = is_linked.then_some(link);
        state.replaced_files.push_back(RetiredFile { queue_number, open_file, link });
        state.current_file_request = None;
    }

    /// Offers the replica's current file to the writer.
    pub fn set_current_file(&self, update: ArchiveUpdateRequest) {
        let mut state = lock(&self.0.state);
        // Unlink the files of another copy: a later run could not tell that their history is not the replica's.
        let queued = state.replaced_files.iter_mut();
        let replaced = queued.filter(|retired| retired.open_file.copy != update.replica.copy);
        replaced.for_each(RetiredFile::remove_hard_link);
        let previous = state.current_file_request.replace(update);
        if previous.is_none() {
            state.wake_reason = state.wake_reason.max(Some(ArchiverWakeReason::Soon));
            self.0.wake_condvar.notify_all();
        }
    }

    pub fn wake_archiver(&self, call: ArchiverWakeReason) {
        let mut state = lock(&self.0.state);
        state.wake_reason = state.wake_reason.max(Some(call));
        self.0.wake_condvar.notify_all();
    }

    /// Waits until `until` or until the writer is woken, and returns the reason for waking it.
    pub fn wait_for_wake_up(&self, until: Instant) -> Option<ArchiverWakeReason> {
        let left = until.saturating_duration_since(Instant::now());
        let state = lock(&self.0.state);
        let should_sleep = |state: &mut ArchiveQueueState| state.wake_reason.is_none();
        let waited = self.0.wake_condvar.wait_timeout_while(state, left, should_sleep);
        waited.unwrap_or_else(PoisonError::into_inner).0.wake_reason.take()
    }

    /// The next file to upload, old files first. `None` if there is no replica yet.
    pub fn peek_next_upload(&self) -> Option<NextUpload> {
        let state = lock(&self.0.state);
        let present = state.current_file_request.clone();
        let Some(RetiredFile { queue_number, open_file, .. }) = state.replaced_files.front() else {
            return present.map(NextUpload::Present);
        };
        let is_file_replaced =
            present.as_ref().is_some_and(|present| present.replica.copy != open_file.copy);
        let cluster = present.and_then(|present| present.cluster);
        let update = ArchiveUpdateRequest {
            replica: open_file.clone(),
            cluster: if is_file_replaced { None } else { cluster },
            rollback_epoch: None,
            up_to_date_at: None,
            allows_new_timeline: false,
            is_file_replaced,
        };
        Some(NextUpload::Retired(*queue_number, update))
    }

    pub fn newest_queued_file(&self) -> Option<ReplicaFile> {
        let state = lock(&self.0.state);
        let present = state.current_file_request.as_ref().map(|present| &present.replica);
        present.or(state.replaced_files.back().map(|retired| &retired.open_file)).cloned()
    }

    /// Drops the old file with this number, because the archive has it or cannot use it.
    pub fn dequeue_and_unlink(&self, number: u64) {
        let done =
            lock(&self.0.state).replaced_files.pop_front_if(|oldest| oldest.queue_number == number);
        // Freeing a large file takes a while, so this is outside of the lock.
        done.into_iter().for_each(|mut done| done.remove_hard_link());
    }
}
