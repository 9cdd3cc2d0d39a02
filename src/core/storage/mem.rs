//! A disk in memory, for tests and for temporary work.
//!
//! It behaves like any `Disk`, as far as that is possible without a medium. `sync` and `sync_dir` do nothing: it
//! simulates no crashes, and its contents end with the last handle and the last `MemDisk`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Disk, DiskError, DiskFile, DiskVerb};

/// The result of `free_bytes`. Memory has no limit of its own.
const REPORTED_FREE_BYTES: u64 = 1 << 40;

/// A disk in memory. A clone is the same disk.
#[derive(Clone, Default)]
pub struct MemDisk {
    entries_by_name: Arc<Mutex<BTreeMap<String, MemDirEntry>>>,
    simulates_cache_misses: Arc<AtomicBool>,
}

/// What a name on a [`MemDisk`] refers to.
#[derive(Clone)]
enum MemDirEntry {
    File(Content),
    Link(String),
}

/// The bytes of a file, which all handles share; `lead_to` replaces them.
type Content = Arc<Mutex<Arc<Mutex<Vec<u8>>>>>;

/// An open file of a [`MemDisk`].
struct MemFile {
    name: String,
    content: Content,
    disk: MemDisk,
}

impl MemFile {
    fn shared_buffer(&self) -> Arc<Mutex<Vec<u8>>> {
        lock(&self.content).clone()
    }
}

/// No code panics while it holds these locks, so the content of a poisoned lock is valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MemDisk {
    /// A disk without files.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// For tests: sets whether reads would have to wait for the disk.
    #[cfg(test)]
    pub(crate) fn evict(&self, evicted: bool) {
        self.simulates_cache_misses.store(evicted, Ordering::Relaxed);
    }

    fn find_file_content(&self, name: &str) -> Option<Content> {
        let names = lock(&self.entries_by_name);
        let target = match names.get(name) {
            Some(MemDirEntry::Link(target)) => target.as_str(),
            _ => name,
        };
        match names.get(target) {
            Some(MemDirEntry::File(content)) => Some(content.clone()),
            _ => None,
        }
    }

    fn open_handle(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        name: &str,
    ) -> Result<Arc<dyn DiskFile>, DiskError> {
        let missing = || DiskError::Missing { verb: verb.into(), name: name.to_owned() };
        let content = self.find_file_content(name).ok_or_else(missing)?;
        Ok(Arc::new(MemFile { name: name.to_owned(), content, disk: self.clone() }))
    }
}

impl Disk for MemDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.open_handle("open", name)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        lock(&self.entries_by_name).insert(name.to_owned(), MemDirEntry::File(Arc::default()));
        self.open_handle("create", name)
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        Ok(lock(&self.entries_by_name).contains_key(name))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut names = lock(&self.entries_by_name);
        let missing = || DiskError::Missing { verb: "rename".into(), name: from.to_owned() };
        let entry = names.remove(from).ok_or_else(missing)?;
        names.insert(to.to_owned(), entry);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let missing = || DiskError::Missing { verb: "remove".into(), name: name.to_owned() };
        lock(&self.entries_by_name).remove(name).map(|_| ()).ok_or_else(missing)
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        Ok(lock(&self.entries_by_name).keys().cloned().collect())
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        Ok(())
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        lock(&self.entries_by_name).insert(name.to_owned(), MemDirEntry::Link(target.to_owned()));
        Ok(())
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        Ok(match lock(&self.entries_by_name).get(name) {
            Some(MemDirEntry::Link(target)) => Some(target.clone()),
            _ => None,
        })
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        Ok(REPORTED_FREE_BYTES)
    }
}

impl DiskFile for MemFile {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        let there = self.disk.find_file_content(name).map(|content| lock(&content).clone());
        Ok(there.is_some_and(|bytes| Arc::ptr_eq(&bytes, &self.shared_buffer())))
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        let missing = || DiskError::Missing { verb: "open".into(), name: name.to_owned() };
        let content = self.disk.find_file_content(name).ok_or_else(missing)?;
        let bytes = lock(&content).clone();
        let before = self.shared_buffer();
        // The names that still lead to this file keep the old bytes.
        for entry in lock(&self.disk.entries_by_name).values_mut() {
            if matches!(entry, MemDirEntry::File(content) if Arc::ptr_eq(content, &self.content)) {
                *entry = MemDirEntry::File(Arc::new(Mutex::new(before.clone())));
            }
        }
        *lock(&self.content) = bytes;
        Ok(())
    }

    fn len(&self) -> Result<u64, DiskError> {
        Ok(lock(&self.shared_buffer()).len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let bytes = self.shared_buffer();
        let bytes = lock(&bytes);
        let rest = usize::try_from(offset).ok().and_then(|offset| bytes.get(offset..));
        let wanted = buf.len() as u64;
        let short = || DiskError::Short { name: self.name.clone(), offset, wanted };
        buf.copy_from_slice(rest.and_then(|rest| rest.get(..buf.len())).ok_or_else(short)?);
        Ok(())
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.disk.simulates_cache_misses.load(Ordering::Relaxed) {
            Err(DiskError::NotCached { name: self.name.clone(), offset })
        } else {
            self.read_at(offset, buf)
        }
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let bytes = self.shared_buffer();
        let mut bytes = lock(&bytes);
        let start = offset as usize;
        let end = start + data.len();
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[start..end].copy_from_slice(data);
        Ok(())
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        lock(&self.shared_buffer()).resize(len as usize, 0);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn behaves_like_a_disk() -> Result<(), DiskError> {
        let disk = MemDisk::new();
        let file = disk.create("a")?;
        file.write_at(3, b"xyz")?;
        let mut read = [9; 6];
        file.read_at(0, &mut read)?;
        assert_eq!(&read, b"\0\0\0xyz");
        assert_matches!(file.read_at(1, &mut read), Err(DiskError::Short { offset: 1, .. }));
        file.truncate(4)?;
        disk.rename("a", "b")?;
        // The handle outlives the name.
        assert_eq!((file.len()?, disk.exists("a")?), (4, false));
        disk.set_link("current", "b")?;
        assert_eq!(disk.open("current")?.len()?, 4);
        assert_eq!(disk.read_link("current")?.as_deref(), Some("b"));
        assert_eq!(disk.list()?, ["b", "current"]);
        disk.remove("b")?;
        assert!(matches!(disk.open("current"), Err(DiskError::Missing { .. })));
        Ok(())
    }
}
