//! Errors between a disk and its user, above the verification of reads, where the checksums of the disk cannot notice
//! them. A base that is built gets a flipped bit, or a peer gets bytes from a wrong place.

use std::sync::Arc;

use packmaster_core::storage::layer::{DiskLayer, FileLayer};
use packmaster_core::storage::{Disk, DiskError, DiskFile};

use super::Medium;

/// A disk layer that injects errors above the verification of reads.
pub struct MemoryCorruptionDisk {
    disk: Arc<dyn Disk>,
    medium: Medium,
}

struct MemoryCorruptionFile {
    file: Arc<dyn DiskFile>,
    medium: Medium,
}

impl MemoryCorruptionDisk {
    pub fn new(disk: Arc<dyn Disk>, medium: Medium) -> MemoryCorruptionDisk {
        MemoryCorruptionDisk { disk, medium }
    }
}

impl DiskLayer for MemoryCorruptionDisk {
    fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(MemoryCorruptionFile { file, medium: self.medium.clone() })
    }
}

impl FileLayer for MemoryCorruptionFile {
    fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_at(offset, buf)?;
        if self.medium.lock().fails_read_back(self.file.name()) {
            return Err(DiskError::Rot { name: self.file.name().to_owned(), offset });
        }
        // The right bytes are read first: if that fails, no bytes can be wrong.
        if !self.medium.lock().take_wrong_place() {
            return Ok(());
        }
        let last = self.file.len()?.saturating_sub(buf.len() as u64);
        let elsewhere = self.medium.lock().astray(offset, last);
        self.file.read_at(elsewhere, buf)
    }

    /// Data that is not in the page cache is read with `read_at`, which can return wrong bytes.
    fn on_read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_cached(offset, buf)
    }

    fn on_read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_unchecked(offset, buf)
    }

    fn on_mend(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.file.mend(offset, bytes)
    }

    fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        let spoilt = self.medium.lock().spoil(self.file.name(), offset, data);
        self.file.write_at(offset, spoilt.as_deref().unwrap_or(data))
    }
}
