//! A disk for tests that remembers all written bytes, and compares each read with them, block by block. It behaves like
//! a checked disk with a table. Damage is done to the wrapped disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::layer::{DirectoryOperation, DiskLayer, FileLayer};
use super::mem::MemDisk;
use super::{CHECK_BLOCK, Disk, DiskError, DiskFile};

type Written = Arc<Mutex<Vec<u8>>>;

/// A disk for tests that keeps a copy of all written bytes, and fails a read that differs from the copy.
#[derive(Clone, Default)]
pub(crate) struct ShadowCheckedDisk {
    pub under: MemDisk,
    shadows_by_name: Arc<Mutex<BTreeMap<String, Written>>>,
}

/// An open file of a [`ShadowCheckedDisk`], with the copy of the bytes that were written to it.
struct ShadowCheckedFile {
    under: Arc<dyn DiskFile>,
    shadow_data: Written,
}

impl ShadowCheckedDisk {
    /// Flips one bit of a file.
    pub(crate) fn flip_file_bit(&self, name: &str, offset: u64) {
        let file = self.under.open(name).unwrap();
        let mut byte = [0];
        file.read_at(offset, &mut byte).unwrap();
        file.write_at(offset, &[byte[0] ^ 0x10]).unwrap();
    }

    /// Flips one bit of the remembered bytes, and leaves the file unchanged.
    pub(crate) fn flip_shadow_bit(&self, name: &str, offset: u64) {
        self.shadows_by_name.lock().unwrap()[name].lock().unwrap()[offset as usize] ^= 0x10;
    }

    pub(crate) fn read_file_unchecked(&self, name: &str) -> Vec<u8> {
        let file = self.under.open(name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }
}

impl DiskLayer for ShadowCheckedDisk {
    fn disk(&self) -> &dyn Disk {
        &self.under
    }

    fn before(&self, call: DirectoryOperation<'_>) -> Result<(), DiskError> {
        let mut written = self.shadows_by_name.lock().unwrap();
        if let DirectoryOperation::Create(name) = call {
            written.remove(name);
        } else if let DirectoryOperation::Rename(from, to) = call
            && let Some(of) = written.remove(from)
        {
            written.insert(to.to_owned(), of);
        }
        Ok(())
    }

    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let target = self.under.read_link(file.name()).unwrap().unwrap_or(file.name().to_owned());
        let shadow_data = self.shadows_by_name.lock().unwrap().entry(target).or_default().clone();
        Arc::new(ShadowCheckedFile { under: file, shadow_data })
    }
}

impl ShadowCheckedFile {
    fn write_shadow(&self, offset: u64, bytes: &[u8]) {
        let mut written = self.shadow_data.lock().unwrap();
        let end = offset as usize + bytes.len();
        if written.len() < end {
            written.resize(end, 0);
        }
        written[offset as usize..end].copy_from_slice(bytes);
    }
}

impl FileLayer for ShadowCheckedFile {
    fn file(&self) -> &dyn DiskFile {
        &*self.under
    }

    fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let written = self.shadow_data.lock().unwrap();
        let end = offset + buf.len() as u64;
        let mut block = offset - offset % CHECK_BLOCK;
        while block < end.min(written.len() as u64) {
            let len = CHECK_BLOCK.min(written.len() as u64 - block) as usize;
            let mut there = vec![0; len];
            let read = self.under.read_at(block, &mut there);
            if read.is_err() || there != written[block as usize..block as usize + len] {
                return Err(DiskError::Rot { name: self.name().to_owned(), offset: block });
            }
            block += CHECK_BLOCK;
        }
        self.under.read_at(offset, buf)
    }

    fn on_read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.under.read_at(offset, buf)
    }

    fn on_vouch(&self, offset: u64, bytes: &[u8]) {
        // Only complete blocks.
        let whole = bytes.len() - bytes.len() % CHECK_BLOCK as usize;
        self.write_shadow(offset, &bytes[..whole]);
    }

    fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.write_shadow(offset, data);
        self.under.write_at(offset, data)
    }

    fn on_truncate(&self, len: u64) -> Result<(), DiskError> {
        self.shadow_data.lock().unwrap().resize(len as usize, 0);
        self.under.truncate(len)
    }
}
