//! A disk that records its changes, and that can lie: it can skip syncs and report that they were done.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use packmaster_core::storage::{Disk, DiskError, DiskFile};

const DIRECTORY: &str = "sync the directory";

pub struct Watched {
    inner: Arc<dyn Disk>,
    notes: Arc<Notes>,
}

#[derive(Default)]
struct Notes {
    changes: Mutex<Vec<String>>,
    /// Empty before `begin`: until then the disk does not lie.
    lies: OnceLock<Lies>,
}

/// Which syncs are skipped but reported as done.
pub enum Lies {
    /// Changes with these numbers.
    About(Vec<usize>),
    /// Every sync of a file, but none of the directory.
    Syncs,
}

struct WatchedFile {
    inner: Arc<dyn DiskFile>,
    notes: Arc<Notes>,
}

impl Watched {
    pub fn new(inner: Arc<dyn Disk>) -> Arc<Watched> {
        Arc::new(Watched { inner, notes: Arc::default() })
    }

    /// Starts to count changes, and to lie about some of them. May be called only once.
    pub fn begin(&self, lies: Lies) {
        self.notes.lock().clear();
        assert!(self.notes.lies.set(lies).is_ok(), "`begin` was called twice");
    }

    pub fn changes(&self) -> Vec<String> {
        self.notes.lock().clone()
    }

    fn file(&self, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(WatchedFile { inner, notes: self.notes.clone() })
    }
}

impl Notes {
    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a change. Returns false if it must be skipped.
    fn note(&self, what: String) -> bool {
        let mut changes = self.lock();
        let is_lie = match self.lies.get() {
            None => false,
            Some(Lies::About(lies)) => lies.contains(&changes.len()),
            Some(Lies::Syncs) => what.starts_with("sync ") && what != DIRECTORY,
        };
        changes.push(what);
        !is_lie
    }
}

impl Disk for Watched {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(self.inner.open(name)?))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.notes.note(format!("create {name}"));
        Ok(self.file(self.inner.create(name)?))
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        self.inner.exists(name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.notes.note(format!("rename {from} to {to}"));
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.notes.note(format!("remove {name}"));
        self.inner.remove(name)
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.inner.list()
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        match self.notes.note(DIRECTORY.to_string()) {
            true => self.inner.sync_dir(),
            false => Ok(()),
        }
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        self.notes.note(format!("link {name} to {target}"));
        self.inner.set_link(name, target)
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        self.inner.read_link(name)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.inner.free_bytes()
    }
}

impl DiskFile for WatchedFile {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.inner.is_named(name)
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.inner.lead_to(name)
    }

    fn len(&self) -> Result<u64, DiskError> {
        self.inner.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let (name, len) = (self.name(), data.len());
        self.notes.note(format!("write {len} bytes at {offset} of {name}"));
        self.inner.write_at(offset, data)
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.notes.note(format!("truncate {} to {len}", self.name()));
        self.inner.truncate(len)
    }

    fn sync(&self) -> Result<(), DiskError> {
        match self.notes.note(format!("sync {}", self.name())) {
            true => self.inner.sync(),
            false => Ok(()),
        }
    }
}
