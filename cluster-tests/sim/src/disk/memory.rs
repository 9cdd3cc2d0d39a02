//! Errors between a disk and its user, above the verification of reads, where the checksums of the disk cannot notice
//! them. A base that is built gets a flipped bit, or a peer gets bytes from a wrong place.

use std::ops::Range;
use std::sync::Arc;

use packmaster_core::storage::table_file::{BadBlocks, Identity};
use packmaster_core::storage::{BlockSums, Disk, DiskError, DiskFile};

use super::Medium;

/// A process's disk with such errors.
pub struct Memory {
    disk: Arc<dyn Disk>,
    medium: Medium,
}

struct MemoryFile {
    file: Arc<dyn DiskFile>,
    medium: Medium,
}

impl Memory {
    pub fn new(disk: Arc<dyn Disk>, medium: Medium) -> Memory {
        Memory { disk, medium }
    }

    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(MemoryFile { file, medium: self.medium.clone() })
    }
}

impl Disk for Memory {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(self.disk.open(name)?))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(self.file(self.disk.create(name)?))
    }

    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        self.disk.exists(name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.disk.remove(name)
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.disk.list()
    }

    fn sync_dir(&self) -> Result<(), DiskError> {
        self.disk.sync_dir()
    }

    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        self.disk.set_link(name, target)
    }

    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        self.disk.read_link(name)
    }

    fn under(&self) -> Option<&dyn Disk> {
        self.disk.under()
    }

    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.disk.free_bytes()
    }
}

impl DiskFile for MemoryFile {
    fn name(&self) -> &str {
        self.file.name()
    }

    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.file.is_named(name)
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.file.lead_to(name)
    }

    fn len(&self) -> Result<u64, DiskError> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_at(offset, buf)?;
        // The right bytes are read first: if that fails, no bytes can be wrong.
        if !self.medium.lock().take_wrong_place() {
            return Ok(());
        }
        let last = self.file.len()?.saturating_sub(buf.len() as u64);
        let elsewhere = self.medium.lock().astray(offset, last);
        self.file.read_at(elsewhere, buf)
    }

    /// Data that is not in the page cache is read with `read_at`, which can return wrong bytes.
    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_cached(offset, buf)
    }

    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_unchecked(offset, buf)
    }

    fn vouch(&self, offset: u64, bytes: &[u8]) {
        self.file.vouch(offset, bytes);
    }

    fn vouch_sums(&self, sums: &BlockSums) {
        self.file.vouch_sums(sums);
    }

    fn identify(&self, of: Identity, base_end: u64) {
        self.file.identify(of, base_end);
    }

    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        self.file.bad_blocks()
    }

    fn believe_saved(
        &self,
        of: Identity,
        end: u64,
        needed: &[Range<u64>],
    ) -> Result<Option<Vec<u64>>, DiskError> {
        self.file.believe_saved(of, end, needed)
    }

    fn is_checked(&self) -> bool {
        self.file.is_checked()
    }

    fn mend(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.file.mend(offset, bytes)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let spoilt = self.medium.lock().spoil(self.file.name(), offset, data);
        self.file.write_at(offset, spoilt.as_deref().unwrap_or(data))
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.file.truncate(len)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync()
    }
}
