//! A disk or file that forwards every call to another one, unless a hook overrides it.

use std::ops::Range;
use std::sync::Arc;

use super::table_file::{BadBlocks, DataFileIdentity};
use super::{BlockSums, Disk, DiskError, DiskFile};
use crate::types::Chain;

/// An operation on the directory of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryOperation<'a> {
    /// `open`, `exists`, `list` or `read_link`.
    Read,
    /// `create`, with the name.
    Create(&'a str),
    /// `rename`, with the old and the new name.
    Rename(&'a str, &'a str),
    /// `remove`, with the name.
    Remove(&'a str),
    /// `set_link`, with the name and the target.
    SetLink(&'a str, &'a str),
    /// `sync_dir`.
    SyncDir,
}

/// Hooks around another disk. Every implementation is a `Disk`.
pub trait DiskLayer: Send + Sync {
    /// The disk below this layer.
    fn disk(&self) -> &dyn Disk;
    /// Runs before each call. If it returns an error, the call is not forwarded.
    fn before(&self, _call: DirectoryOperation<'_>) -> Result<(), DiskError> {
        Ok(())
    }
    /// May wrap each file that is opened or created.
    fn wrap(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        file
    }
    /// Takes the place of `sync_dir`.
    fn on_sync_dir(&self) -> Result<(), DiskError> {
        self.disk().sync_dir()
    }
}

/// Hooks around another file. Every implementation is a `DiskFile`. As in that trait, special reads and writes default
/// to ordinary ones.
pub trait FileLayer: Send + Sync {
    /// The file below this layer.
    fn file(&self) -> &dyn DiskFile;
    /// Takes the place of `read_at`.
    fn on_read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file().read_at(offset, buf)
    }
    /// Takes the place of `read_cached`.
    fn on_read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.on_read(offset, buf)
    }
    /// Takes the place of `read_unchecked`.
    fn on_read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.on_read(offset, buf)
    }
    /// Takes the place of `vouch`.
    fn on_vouch(&self, offset: u64, bytes: &[u8]) {
        self.file().vouch(offset, bytes);
    }
    /// Takes the place of `write_at`.
    fn on_write(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.file().write_at(offset, data)
    }
    /// Takes the place of `mend`.
    fn on_mend(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.on_write(offset, bytes)
    }
    /// Takes the place of `start_writing`.
    fn on_start_writing(&self, offset: u64, len: u64) {
        self.file().start_writing(offset, len);
    }
    /// Takes the place of `truncate`.
    fn on_truncate(&self, len: u64) -> Result<(), DiskError> {
        self.file().truncate(len)
    }
    /// Takes the place of `sync`.
    fn on_sync(&self) -> Result<(), DiskError> {
        self.file().sync()
    }
}

impl<L: DiskLayer> Disk for L {
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.before(DirectoryOperation::Read)?;
        Ok(self.wrap(self.disk().open(name)?))
    }
    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError> {
        self.before(DirectoryOperation::Create(name))?;
        Ok(self.wrap(self.disk().create(name)?))
    }
    fn exists(&self, name: &str) -> Result<bool, DiskError> {
        self.before(DirectoryOperation::Read)?;
        self.disk().exists(name)
    }
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.before(DirectoryOperation::Rename(from, to))?;
        self.disk().rename(from, to)
    }
    fn rename_new(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.before(DirectoryOperation::Rename(from, to))?;
        self.disk().rename_new(from, to)
    }
    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.before(DirectoryOperation::Remove(name))?;
        self.disk().remove(name)
    }
    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.before(DirectoryOperation::Read)?;
        self.disk().list()
    }
    fn sync_dir(&self) -> Result<(), DiskError> {
        self.before(DirectoryOperation::SyncDir)?;
        self.on_sync_dir()
    }
    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError> {
        self.before(DirectoryOperation::SetLink(name, target))?;
        self.disk().set_link(name, target)
    }
    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError> {
        self.before(DirectoryOperation::Read)?;
        self.disk().read_link(name)
    }
    fn under(&self) -> Option<&dyn Disk> {
        self.disk().under()
    }
    fn free_bytes(&self) -> Result<u64, DiskError> {
        self.disk().free_bytes()
    }
    fn has_other_link(&self, name: &str) -> bool {
        self.disk().has_other_link(name)
    }
}

impl<L: FileLayer> DiskFile for L {
    fn name(&self) -> &str {
        self.file().name()
    }
    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        self.file().is_named(name)
    }
    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        self.file().lead_to(name)
    }
    fn len(&self) -> Result<u64, DiskError> {
        self.file().len()
    }
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.on_read(offset, buf)
    }
    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.on_read_cached(offset, buf)
    }
    fn start_writing(&self, offset: u64, len: u64) {
        self.on_start_writing(offset, len);
    }
    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.on_read_unchecked(offset, buf)
    }
    fn vouch(&self, offset: u64, bytes: &[u8]) {
        self.on_vouch(offset, bytes);
    }
    fn vouch_sums(&self, sums: &BlockSums) {
        self.file().vouch_sums(sums);
    }
    fn forget_sums(&self) {
        self.file().forget_sums();
    }
    fn identify(&self, of: DataFileIdentity, base_end: u64) {
        self.file().identify(of, base_end);
    }
    fn take_truncated_range(&self, end: u64) -> Option<Range<u64>> {
        self.file().take_truncated_range(end)
    }
    fn checked_base(&self) -> Option<(Chain, u64)> {
        self.file().checked_base()
    }
    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        self.file().bad_blocks()
    }
    fn believe_saved(
        &self,
        of: DataFileIdentity,
        end: u64,
        needed: &[Range<u64>],
    ) -> Result<Option<Vec<u64>>, DiskError> {
        self.file().believe_saved(of, end, needed)
    }
    fn is_checked(&self) -> bool {
        self.file().is_checked()
    }
    fn mend(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.on_mend(offset, bytes)
    }
    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.on_write(offset, data)
    }
    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.on_truncate(len)
    }
    fn sync(&self) -> Result<(), DiskError> {
        self.on_sync()
    }
}
