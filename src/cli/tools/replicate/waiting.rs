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
use crate::tools::place;

/// Limit of waiting old files. The oldest is also dropped if the disk has no room for two more files of the replica.
const RETIRED_MAX: usize = 16;

/// The queue of files between the replica and the archive's writer.
#[derive(Clone)]
pub struct ArchiveQueue(Arc<SharedArchiveQueue>);

/// The state of the queue, and the condition variable that signals its changes.
struct SharedArchiveQueue {
    replica: PathBuf,
    state: Mutex<ArchiveQueueState>,
    changed: Condvar,
}

/// The files in the queue, and any pending reason to wake the writer.
struct ArchiveQueueState {
    /// The old files that wait, oldest first.
    retired: VecDeque<RetiredFile>,
    count: u64,
    present: Option<ArchiveUpdateRequest>,
    call: Option<ArchiverWakeReason>,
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
    number: u64,
    held: ReplicaFile,
    link: Option<PathBuf>,
}

pub enum NextUpload {
    /// An old file from before a pack, with its number in the queue.
    Retired(u64, ArchiveUpdateRequest),
    Present(ArchiveUpdateRequest),
}

impl RetiredFile {
    fn unlink(&mut self) {
        if let Some(link) = self.link.take() {
            // If the link stays, the next run finds that the archive does not need the file.
            let _ = fs::remove_file(link);
        }
    }
}

impl ArchiveQueue {
    /// Finds the old files that an earlier run has left.
    pub fn of_earlier_run(replica: &Path) -> anyhow::Result<ArchiveQueue> {
        let (dir, name) = place(replica)?;
        let prefix = format!("{name}.unarchived-");
        let mut left = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some(number) = name.strip_prefix(&prefix).and_then(|number| number.parse().ok())
            {
                let file = PosixDisk::read_only(dir).open(&name)?;
                let held =
                    ReplicaFile { end: file.len()?, file, origin: None, copy: 0, archived: None };
                left.push(RetiredFile { number, held, link: Some(dir.join(name)) });
            }
        }
        left.sort_by_key(|retired| retired.number);
        let count = left.last().map_or(0, |last| last.number);
        let state = ArchiveQueueState { retired: left.into(), count, present: None, call: None };
        let replica = replica.to_owned();
        let shared =
            SharedArchiveQueue { replica, state: Mutex::new(state), changed: Condvar::new() };
        Ok(ArchiveQueue(Arc::new(shared)))
    }

    /// Queues the replica's file just before a new file replaces it.
    pub fn retire(&self, held: ReplicaFile) {
        let mut state = lock(&self.0.state);
        let dir = place(&self.0.replica).ok();
        let free = dir.and_then(|(dir, _)| PosixDisk::read_only(dir).free_bytes().ok());
        let is_short = free.is_some_and(|free| free < 2 * held.end);
        let is_full = is_short || state.retired.len() >= RETIRED_MAX;
        if is_full && let Some(mut oldest) = state.retired.pop_front() {
            errln!(
                "packmaster replicate: too many files from before packs are waiting to be archived, so the oldest is \
                 discarded: the archive may have a gap"
            );
            oldest.unlink();
        }
        state.count += 1;
        let link = with_suffix(&self.0.replica, &format!(".unarchived-{}", state.count));
        let link = fs::hard_link(&self.0.replica, &link).ok().map(|()| link);
        let number = state.count;
        state.retired.push_back(RetiredFile { number, held, link });
        state.present = None;
    }

    /// Offers the replica's current file to the writer.
    pub fn offer(&self, update: ArchiveUpdateRequest) {
        let mut state = lock(&self.0.state);
        // Unlink the files of another copy: a later run could not tell that their history is not the replica's.
        let replaced =
            state.retired.iter_mut().filter(|retired| retired.held.copy != update.held.copy);
        replaced.for_each(RetiredFile::unlink);
        let previous = state.present.replace(update);
        if previous.is_none() {
            state.call = state.call.max(Some(ArchiverWakeReason::Soon));
            self.0.changed.notify_all();
        }
    }

    pub fn call(&self, call: ArchiverWakeReason) {
        let mut state = lock(&self.0.state);
        state.call = state.call.max(Some(call));
        self.0.changed.notify_all();
    }

    /// Waits until `until` or until the writer is woken, and returns the reason for waking it.
    pub fn wait(&self, until: Instant) -> Option<ArchiverWakeReason> {
        let left = until.saturating_duration_since(Instant::now());
        let state = lock(&self.0.state);
        let waited = self.0.changed.wait_timeout_while(state, left, |state| state.call.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.call.take()
    }

    /// The next file to upload, old files first. `None` if there is no replica yet.
    pub fn next(&self) -> Option<NextUpload> {
        let state = lock(&self.0.state);
        let present = state.present.clone();
        let Some(RetiredFile { number, held, .. }) = state.retired.front() else {
            return present.map(NextUpload::Present);
        };
        let is_replaced = present.as_ref().is_some_and(|present| present.held.copy != held.copy);
        let update = ArchiveUpdateRequest {
            held: held.clone(),
            cluster: if is_replaced { None } else { present.and_then(|present| present.cluster) },
            rollback: None,
            current: None,
            rebase: false,
            is_replaced,
        };
        Some(NextUpload::Retired(*number, update))
    }

    pub fn newest(&self) -> Option<ReplicaFile> {
        let state = lock(&self.0.state);
        let present = state.present.as_ref().map(|present| &present.held);
        present.or(state.retired.back().map(|retired| &retired.held)).cloned()
    }

    /// Drops the old file with this number, because the archive has it or cannot use it.
    pub fn done(&self, number: u64) {
        let done = lock(&self.0.state).retired.pop_front_if(|oldest| oldest.number == number);
        // Freeing a large file takes a while, so this is outside of the lock.
        done.into_iter().for_each(|mut done| done.unlink());
    }
}
