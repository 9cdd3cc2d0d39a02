//! A disk in memory that can lose unsynced data and fail at a chosen operation, and whose files tests can read and
//! replace.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::storage::{Disk, DiskError, DiskFile};

#[derive(Clone, Default)]
pub(crate) struct TestDisk(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    files: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    /// The disk fails permanently after this many changes; None: never.
    changes_until_failure: Option<u64>,
    /// The disk reports no free space. Writes still succeed.
    looks_full: bool,
}

#[derive(Clone, Default)]
struct Inode {
    bytes: Vec<u8>,
    synced_bytes: Vec<u8>,
}

/// Which unsynced data survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsyncedDataSurvival {
    Nothing,
    /// The first half of what was appended.
    Half,
    /// The right length, but filled with zeros.
    Zeros,
    All,
}

impl TestDisk {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("no test panics holding it")
    }

    /// Lets `changes` more changes succeed, and fails every later one.
    pub(crate) fn fail_after_changes(&self, changes: u64) {
        self.lock().changes_until_failure = Some(changes);
    }

    pub(crate) fn report_no_free_space(&self) {
        self.lock().looks_full = true;
    }

    /// A copy of the disk as it would be found after a power failure. `self` stays unchanged.
    pub(crate) fn copy_after_crash(
        &self,
        data: UnsyncedDataSurvival,
        names_survive: bool,
    ) -> TestDisk {
        let inner = self.lock();
        let names = if names_survive { &inner.names } else { &inner.durable_names };
        let files = inner.files.iter().map(|inode| inode.copy_after_crash(data)).collect();
        TestDisk(Arc::new(Mutex::new(Inner {
            files,
            names: names.clone(),
            durable_names: names.clone(),
            ..Default::default()
        })))
    }

    pub fn contents(&self, name: &str) -> Vec<u8> {
        let inner = self.lock();
        inner.files[inner.names[name]].bytes.clone()
    }

    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut inner = self.lock();
        inner.files.push(Inode { bytes: bytes.to_vec(), synced_bytes: bytes.to_vec() });
        let inode = inner.files.len() - 1;
        inner.names.insert(name.into(), inode);
        inner.durable_names.insert(name.into(), inode);
    }

    fn lock_for_change(&self) -> Result<MutexGuard<'_, Inner>, DiskError> {
        let mut inner = self.lock();
        if inner.changes_until_failure == Some(0) {
            let source = std::io::Error::other("told to fail");
            return Err(DiskError::Io { verb: "change".into(), name: "test disk".into(), source });
        }
        inner.changes_until_failure = inner.changes_until_failure.map(|left| left - 1);
        Ok(inner)
    }
}

impl Inode {
    fn copy_after_crash(&self, data: UnsyncedDataSurvival) -> Inode {
        let old = self.synced_bytes.len();
        let new = self.bytes.len();
        let mut bytes = match data {
            UnsyncedDataSurvival::Nothing => self.synced_bytes.clone(),
            UnsyncedDataSurvival::Half
            | UnsyncedDataSurvival::Zeros
            | UnsyncedDataSurvival::All => self.bytes.clone(),
        };
        match data {
            UnsyncedDataSurvival::Half => bytes.truncate(old + new.saturating_sub(old) / 2),
            UnsyncedDataSurvival::Zeros => bytes.iter_mut().skip(old).for_each(|byte| *byte = 0),
            UnsyncedDataSurvival::Nothing | UnsyncedDataSurvival::All => {}
        }
        Inode { synced_bytes: bytes.clone(), bytes }
    }
}

struct TestFile {
    disk: TestDisk,
    inode: usize,
    name: String,
}

impl DiskFile for TestFile {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        Ok(self.disk.lock().names.get(name) == Some(&self.inode))
    }

    fn lead_to(&self, _: &str) -> Result<(), DiskError> {
        unreachable!("the Raft log is written anew instead")
    }

    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.disk.lock().files[self.inode].bytes.len() as u64)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let inner = self.disk.lock();
        let from = offset as usize;
        let bytes = inner.files[self.inode].bytes.get(from..from + buf.len());
        let name = self.name.clone();
        let wanted = buf.len() as u64;
        buf.copy_from_slice(bytes.ok_or(DiskError::Short { name, offset, wanted })?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let mut inner = self.disk.lock_for_change()?;
        let bytes = &mut inner.files[self.inode].bytes;
        let end = offset as usize + data.len();
        bytes.resize(bytes.len().max(end), 0);
        bytes[offset as usize..end].copy_from_slice(data);
        Ok(())
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.disk.lock_for_change()?.files[self.inode].bytes.resize(len as usize, 0);
        Ok(())
    }

    fn sync(&self) -> Result<(), DiskError> {
        let mut inner = self.disk.lock_for_change()?;
        let inode = &mut inner.files[self.inode];
        inode.synced_bytes = inode.bytes.clone();
        Ok(())
    }
}

impl Disk for TestDisk {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let inner = self.lock();
        let missing = DiskError::Missing { verb: "open".into(), name: name.into() };
        let inode = *inner.names.get(name).ok_or(missing)?;
        Ok(Arc::new(TestFile { disk: self.clone(), inode, name: name.into() }))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        let mut inner = self.lock_for_change()?;
        inner.files.push(Inode::default());
        let inode = inner.files.len() - 1;
        inner.names.insert(name.into(), inode);
        Ok(Arc::new(TestFile { disk: self.clone(), inode, name: name.into() }))
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        Ok(self.lock().names.contains_key(name))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut inner = self.lock_for_change()?;
        let missing = DiskError::Missing { verb: "rename".into(), name: from.into() };
        let inode = inner.names.remove(from).ok_or(missing)?;
        inner.names.insert(to.into(), inode);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let mut inner = self.lock_for_change()?;
        let missing = DiskError::Missing { verb: "remove".into(), name: name.into() };
        inner.names.remove(name).map(|_| ()).ok_or(missing)
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        let mut inner = self.lock_for_change()?;
        inner.durable_names = inner.names.clone();
        Ok(())
    }

    fn set_link(&self, name: &str, _target: &str) -> Result<(), DiskError> {
        let source = std::io::ErrorKind::Unsupported.into();
        Err(DiskError::Io { verb: "link".into(), name: name.into(), source })
    }

    fn read_link(&self, _name: &str) -> Result<Option<String>, DiskError> {
        Ok(None)
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        Ok(if self.lock().looks_full { 0 } else { u64::MAX })
    }
}
