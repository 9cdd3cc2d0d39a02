//! A disk that records its changes, and that can lie: it can skip syncs and report that they were done.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use packmaster_core::storage::layer::{DirectoryOperation, DiskLayer, FileLayer};
use packmaster_core::storage::{Disk, DiskError, DiskFile};

const DIRECTORY: &str = "sync the directory";

pub struct WatchedDisk {
    inner: Arc<dyn Disk>,
    notes: Arc<DiskChangeLog>,
}

#[derive(Default)]
struct DiskChangeLog {
    changes: Mutex<Vec<String>>,
    /// Empty before `begin`: until then the disk does not lie.
    lies: OnceLock<SkippedSyncs>,
}

/// Which syncs are skipped but reported as done.
pub enum SkippedSyncs {
    /// Changes with these numbers.
    About(Vec<usize>),
    /// Every sync of a file, but none of the directory.
    Syncs,
}

struct WatchedFile {
    inner: Arc<dyn DiskFile>,
    notes: Arc<DiskChangeLog>,
}

impl WatchedDisk {
    pub fn new(inner: Arc<dyn Disk>) -> Arc<WatchedDisk> {
        Arc::new(WatchedDisk { inner, notes: Arc::default() })
    }

    /// Starts to count changes, and to lie about some of them. May be called only once.
    pub fn begin(&self, lies: SkippedSyncs) {
        self.notes.lock().clear();
        assert!(self.notes.lies.set(lies).is_ok(), "`begin` was called twice");
    }

    pub fn changes(&self) -> Vec<String> {
        self.notes.lock().clone()
    }
}

impl DiskChangeLog {
    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a change. Returns false if it must be skipped.
    fn note(&self, what: String) -> bool {
        let mut changes = self.lock();
        let is_lie = match self.lies.get() {
            None => false,
            Some(SkippedSyncs::About(lies)) => lies.contains(&changes.len()),
            Some(SkippedSyncs::Syncs) => what.starts_with("sync ") && what != DIRECTORY,
        };
        changes.push(what);
        !is_lie
    }
}

impl DiskLayer for WatchedDisk {
    fn disk(&self) -> &dyn Disk {
        &*self.inner
    }

    fn before(&self, call: DirectoryOperation<'_>) -> Result<(), DiskError> {
        self.notes.note(match call {
            DirectoryOperation::Create(name) => format!("create {name}"),
            DirectoryOperation::Rename(from, to) => format!("rename {from} to {to}"),
            DirectoryOperation::Remove(name) => format!("remove {name}"),
            DirectoryOperation::SetLink(name, target) => format!("link {name} to {target}"),
            DirectoryOperation::Read | DirectoryOperation::SyncDir => return Ok(()),
        });
        Ok(())
    }

    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(WatchedFile { inner: file, notes: self.notes.clone() })
    }

    fn on_sync_dir(&self) -> Result<(), DiskError> {
        if self.notes.note(DIRECTORY.to_string()) { self.inner.sync_dir() } else { Ok(()) }
    }
}

impl FileLayer for WatchedFile {
    fn file(&self) -> &dyn DiskFile {
        &*self.inner
    }

    fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let (name, len) = (self.name(), data.len());
        self.notes.note(format!("write {len} bytes at {offset} of {name}"));
        self.inner.write_at(offset, data)
    }

    fn on_truncate(&self, len: u64) -> Result<(), DiskError> {
        self.notes.note(format!("truncate {} to {len}", self.name()));
        self.inner.truncate(len)
    }

    fn on_sync(&self) -> Result<(), DiskError> {
        if self.notes.note(format!("sync {}", self.name())) { self.inner.sync() } else { Ok(()) }
    }
}
