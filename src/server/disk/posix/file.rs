//! An open file on a real disk, and its handles.
//!
//! **Lost names.** A file that has lost its name while it is open (`storage::file_check`) is copied. Then the shared
//! description is replaced, so that all handles use the copy.
//!
//! **Reads from memory.** `read_cached` is preadv2 with RWF_NOWAIT, which ext4, XFS and Btrfs support. On other file
//! systems (tmpfs, some network file systems), it is an ordinary read.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use packmaster_core::storage::{DiskError, DiskFile, DiskVerb};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::{Errno, ReadWriteFlags};

use super::blocks::HeldBlocks;
use super::{SYNC_OBSERVER, SharedDiskState, TestHookPoint, flock, to_disk_error, unlock};

/// Blocks are allocated in pieces of this size. Btrfs frees a piece only when the file has lost all of it.
const ALLOCATED_PIECE_BYTES: u64 = 128 << 10;

/// One open file description, which all handles share.
pub(super) struct SharedOpenFile {
    descriptor: RwLock<DescriptorAndInode>,
    disk_state: Arc<SharedDiskState>,
    /// A sync has failed: nothing is known about this file any more.
    has_sync_failed: AtomicBool,
    /// The file system cannot tell whether a read would wait.
    lacks_nowait_reads: AtomicBool,
    pub(super) held_blocks: HeldBlocks,
}

struct DescriptorAndInode {
    /// None while it is being dropped. The file is closed before it is removed from the table.
    file: Option<Arc<File>>,
    device_and_inode: (u64, u64),
}

impl SharedOpenFile {
    pub(super) fn new(
        file: File,
        device_and_inode: (u64, u64),
        disk_state: Arc<SharedDiskState>,
    ) -> Self {
        let opened = DescriptorAndInode { file: Some(Arc::new(file)), device_and_inode };
        let descriptor = RwLock::new(opened);
        let has_sync_failed = AtomicBool::new(false);
        let lacks_nowait_reads = AtomicBool::new(false);
        let held_blocks = HeldBlocks::default();
        Self { descriptor, disk_state, has_sync_failed, lacks_nowait_reads, held_blocks }
    }

    pub(super) fn file(&self) -> Arc<File> {
        let opened = self.descriptor.read().unwrap_or_else(PoisonError::into_inner);
        opened.file.clone().expect("a file that is being dropped has no handles")
    }

    fn device_and_inode(&self) -> (u64, u64) {
        self.descriptor.read().unwrap_or_else(PoisonError::into_inner).device_and_inode
    }

    /// Makes all handles use `file`. Returns the previous key.
    fn replace_descriptor(&self, file: File, device_and_inode: (u64, u64)) -> (u64, u64) {
        let mut opened = self.descriptor.write().unwrap_or_else(PoisonError::into_inner);
        let new = DescriptorAndInode { file: Some(Arc::new(file)), device_and_inode };
        self.held_blocks.forget();
        std::mem::replace(&mut *opened, new).device_and_inode
    }
}

impl Drop for SharedOpenFile {
    fn drop(&mut self) {
        self.disk_state.run_test_hook(TestHookPoint::Closing, Path::new(""));
        let opened = self.descriptor.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = opened.file.take() {
            unlock(&file);
            self.disk_state.close_file(file);
        }
        let mut table = self.disk_state.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        table.files_by_inode.remove(&opened.device_and_inode);
        self.disk_state.file_closed_signal.notify_all();
    }
}

pub(super) struct PosixFile {
    pub(super) name: String,
    /// The full path, for error messages.
    pub(super) path: PathBuf,
    pub(super) open_file: Arc<SharedOpenFile>,
    pub(super) holds_blocks: bool,
}

impl PosixFile {
    fn held_blocks(&self) -> Option<&HeldBlocks> {
        self.holds_blocks.then_some(&self.open_file.held_blocks)
    }

    fn check_no_failed_sync(&self, verb: impl Into<DiskVerb> + Copy) -> Result<(), DiskError> {
        if self.open_file.has_sync_failed.load(Ordering::Acquire) {
            let why = io::Error::other("an earlier sync of this file failed");
            return Err(to_disk_error(verb, &self.path)(why));
        }
        Ok(())
    }
}

impl DiskFile for PosixFile {
    fn name(&self) -> &str {
        &self.name
    }

    /// Looks up the name without opening a file. Follows a link. Fails if the node is displaced (`bound`).
    fn is_named(&self, name: &str) -> Result<bool, DiskError> {
        let disk = &self.open_file.disk_state;
        if let Some(bound) = disk.bound.get() {
            bound.check_for_file(self.open_file.file().as_fd())?;
        }
        let path = disk.root.join(name);
        match disk.locate(name).and_then(fs::metadata) {
            Ok(meta) => Ok((meta.dev(), meta.ino()) == self.open_file.device_and_inode()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(to_disk_error("look for", &path)(error)),
        }
    }

    fn lead_to(&self, name: &str) -> Result<(), DiskError> {
        let path = self.open_file.disk_state.root.join(name);
        let place = self.open_file.disk_state.locate(name);
        let opened = place.and_then(|place| OpenOptions::new().read(true).write(true).open(place));
        let file = opened.map_err(to_disk_error("open", &path))?;
        let meta = file.metadata().map_err(to_disk_error("open", &path))?;
        let key = (meta.dev(), meta.ino());
        let mut table = self.open_file.disk_state.lock_open_files();
        while let Some(other) = table.files_by_inode.get(&key).map(Weak::upgrade) {
            if other.is_some() {
                // `other` may be the last handle of its file, whose drop locks the table.
                drop(table);
                let why = io::Error::other("it is already open under another name");
                return Err(to_disk_error("open", &path)(why));
            }
            table = self.open_file.disk_state.wait_for_file_close(table);
        }
        flock(&file, &path, "another process has it open for writing")?;
        let before = self.open_file.replace_descriptor(file, key);
        table.files_by_inode.remove(&before);
        table.files_by_inode.insert(key, Arc::downgrade(&self.open_file));
        Ok(())
    }

    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.open_file.file().metadata().map_err(to_disk_error("measure", &self.path))?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.open_file.file().read_exact_at(buf, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                DiskError::Short { name: self.name.clone(), offset, wanted: buf.len() as u64 }
            }
            _ => to_disk_error("read", &self.path)(error),
        })
    }

    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        if self.open_file.lacks_nowait_reads.load(Ordering::Relaxed) {
            return self.read_at(offset, buf);
        }
        let file = self.open_file.file();
        let wanted = buf.len();
        let mut parts = [io::IoSliceMut::new(buf)];
        match rustix::io::preadv2(&file, &mut parts, offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == wanted => Ok(()),
            // Some bytes are not in memory, or the file ends. An ordinary read will tell.
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {
                Err(DiskError::NotCached { name: self.name.clone(), offset })
            }
            Err(error) => {
                let is_unknown = matches!(error, Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL);
                self.open_file.lacks_nowait_reads.fetch_or(is_unknown, Ordering::Relaxed);
                self.read_at(offset, buf)
            }
        }
    }

    fn will_read(&self, offset: u64, len: u64) {
        // Only a hint: if it fails, the reads take longer.
        let _ = fadvise(self.open_file.file(), offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn start_writing(&self, offset: u64, len: u64) {
        // Linux begins to write these pages without waiting. It would also drop pages that are written already, but
        // there are none.
        let _ = fadvise(self.open_file.file(), offset, NonZeroU64::new(len), Advice::DontNeed);
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.check_no_failed_sync("write")?;
        let file = self.open_file.file();
        self.held_blocks()
            .map_or(Ok(()), |blocks| blocks.prepare_write(&file, offset + data.len() as u64))
            .and_then(|()| file.write_all_at(data, offset))
            .map_err(to_disk_error("write", &self.path))
    }

    fn hold_blocks(&self, end: u64) -> Result<(), DiskError> {
        let Some(blocks) = self.held_blocks() else { return Ok(()) };
        blocks.hold(&self.open_file.file(), end).map_err(to_disk_error("allocate", &self.path))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        for start in (offset..offset + len).step_by(ALLOCATED_PIECE_BYTES as usize) {
            let piece_bytes = ALLOCATED_PIECE_BYTES.min(offset + len - start);
            match fallocate(self.open_file.file(), FallocateFlags::empty(), start, piece_bytes) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => {
                    self.write_at(start, &vec![0; piece_bytes as usize])?
                }
                allocated => allocated
                    .map_err(|error| to_disk_error("allocate", &self.path)(error.into()))?,
            }
        }
        Ok(())
    }

    fn truncate(&self, len: u64) -> Result<(), DiskError> {
        self.check_no_failed_sync("truncate")?;
        let file = self.open_file.file();
        self.held_blocks()
            .map_or_else(|| file.set_len(len), |blocks| blocks.set_len(&file, len))
            .map_err(to_disk_error("truncate", &self.path))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.check_no_failed_sync(DiskVerb::SyncFile)?;
        let began = std::time::Instant::now();
        let synced = self.open_file.file().sync_data();
        SYNC_OBSERVER.get().inspect(|observe| observe(&self.name, began.elapsed()));
        synced.map_err(|error| {
            self.open_file.has_sync_failed.store(true, Ordering::Release);
            to_disk_error(DiskVerb::SyncFile, &self.path)(error)
        })
    }
}
