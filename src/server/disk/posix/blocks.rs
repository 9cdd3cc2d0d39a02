//! Decides which blocks a node's files have beyond their ends, on ext4 and XFS.
//!
//! * Ext4 keeps a share of the disk for root. Once root has used it, blocks that another user frees go to that share.
//!   So a node can rely only on blocks that its files have already. They are allocated with `FALLOC_FL_KEEP_SIZE`,
//!   which leaves the length alone: after a crash, the length still tells a torn end from damage.
//! * XFS gives a growing file up to as many blocks again as it has, and counts them as used. It does not do that for a
//!   write into allocated blocks. So blocks are allocated before each write that needs them.
//!
//! The directory `spare` has empty files with blocks, which become the few small files that a node must create on a
//! full disk. Nothing here is needed for safety, so nothing is synced.
//!
//! Other file systems are left alone. On Btrfs, for example, allocating would turn compression off.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicU64, Ordering};

use packmaster_core::storage::Disk;
use packmaster_core::storage::reserve::{NEARLY_FULL_BYTES, RESERVE_BYTES};
use rustix::fs::{FallocateFlags, StatFs, fallocate, fstatvfs, statfs};
use rustix::io::{Errno, retry_on_intr};

use super::{CreationPermissions, PosixDisk};

/// XFS does not speculate on files up to this length.
const SMALL_FILE_BYTES: u64 = 64 << 10;
/// A write allocates this much more than it needs, so that the next small writes need no call for that.
const WRITE_AHEAD_BYTES: u64 = 128 << 10;
/// A file may keep this many bytes of blocks more than it is asked to hold.
const SURPLUS_BYTES_MAX: u64 = 1 << 20;

const SPARE_FILES: [&str; 4] = ["spare/1", "spare/2", "spare/3", "spare/4"];
const SPARE_FILE_BYTES: u64 = 256 << 10;
/// An empty directory, which becomes `orphans`. A directory needs a block too.
const SPARE_DIRECTORY: &str = "spare/directory";

fn is_ext4_or_xfs(file_system: &StatFs) -> bool {
    matches!(file_system.f_type, 0xef53 | 0x5846_5342)
}

fn allocated_bytes(meta: &fs::Metadata) -> u64 {
    meta.blocks() * 512
}

/// The blocks of one open file.
#[derive(Default)]
pub(super) struct HeldBlocks {
    /// The offset up to which this process has allocated blocks; 0 if that is not known.
    end: AtomicU64,
}

impl HeldBlocks {
    /// Allocates the blocks for a write that ends at `end`. So a write that does not fit fails before it has begun, and
    /// need not be cut off, which would free the held blocks too.
    pub fn prepare_write(&self, file: &File, end: u64) -> io::Result<()> {
        if end <= self.end.load(Ordering::Relaxed).max(SMALL_FILE_BYTES) {
            return Ok(());
        }
        self.allocate(file, end, end + WRITE_AHEAD_BYTES)
    }

    /// See `DiskFile::hold_blocks`.
    pub fn hold(&self, file: &File, end: u64) -> io::Result<()> {
        let known_end = self.end.load(Ordering::Relaxed);
        let meta = file.metadata()?;
        let held_end = if known_end > 0 { known_end } else { allocated_bytes(&meta) };
        if held_end > end + SURPLUS_BYTES_MAX {
            self.set_len(file, meta.len())?;
        } else if known_end >= end {
            return Ok(());
        }
        self.allocate(file, end, end)
    }

    /// Setting the length frees all blocks beyond it, even if it does not change. On a full disk, that is left out if
    /// possible, since the file may not get them back.
    pub fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        let stat = fstatvfs(file)?;
        let is_nearly_full = stat.f_bavail.saturating_mul(stat.f_frsize) < NEARLY_FULL_BYTES;
        if is_nearly_full && file.metadata()?.len() == len {
            return Ok(());
        }
        self.forget();
        file.set_len(len)
    }

    pub fn forget(&self) {
        self.end.store(0, Ordering::Relaxed);
    }

    /// Allocates from the end of the file to `wanted_end`. Fails only if there is no space up to `needed_end`.
    fn allocate(&self, file: &File, needed_end: u64, wanted_end: u64) -> io::Result<()> {
        let len = file.metadata()?.len();
        if needed_end <= len {
            return Ok(());
        }
        match retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, len, wanted_end - len)) {
            Err(error @ (Errno::NOSPC | Errno::DQUOT)) => {
                // Ext4 may have allocated a part. A full XFS also refuses blocks that the file has.
                self.forget();
                let has_blocks = allocated_bytes(&file.metadata()?) >= needed_end;
                if has_blocks { Ok(()) } else { Err(error.into()) }
            }
            // After another error, as on a file without extents, writes allocate their blocks themselves.
            _ => {
                self.end.store(wanted_end, Ordering::Relaxed);
                Ok(())
            }
        }
    }
}

impl PosixDisk {
    /// Whether this is a node's directory on a file system that this module is for.
    pub(super) fn holds_blocks(&self) -> bool {
        self.permissions == CreationPermissions::Private
            && self
                .shared
                .root()
                .and_then(|root| Ok(statfs(&*root)?))
                .is_ok_and(|found| is_ext4_or_xfs(&found))
    }

    fn is_spare_file_ready(&self, name: &str) -> bool {
        let is_ready = |meta| allocated_bytes(&meta) >= SPARE_FILE_BYTES && meta.len() == 0;
        self.shared.locate(name).and_then(fs::symlink_metadata).is_ok_and(is_ready)
    }

    /// Creates the spare files that are missing, unless the reserve may need the space.
    pub(super) fn create_missing_spares(&self) -> io::Result<()> {
        if !self.holds_blocks() || !self.free_bytes().is_ok_and(|free| free >= RESERVE_BYTES) {
            return Ok(());
        }
        for name in SPARE_FILES.into_iter().filter(|name| !self.is_spare_file_ready(name)) {
            let path =
                self.prepare_for_write("create", &[name]).map_err(io::Error::other)?.join(name);
            let file = self.create_file_options().truncate(true).open(path)?;
            fallocate(file, FallocateFlags::KEEP_SIZE, 0, SPARE_FILE_BYTES)?;
        }
        let root = self.shared.root()?;
        let directory = root.join(SPARE_DIRECTORY);
        if directory.exists() { Ok(()) } else { self.make_dirs(&root, &directory) }
    }

    /// See `Disk::take_spare_file`.
    pub(super) fn rename_spare_to(&self, name: &str, bytes: u64) -> bool {
        let (Ok(_), Ok(root)) = (self.checked_path("create", name), self.shared.root()) else {
            return false;
        };
        let path = root.join(name);
        let mut ready = SPARE_FILES.into_iter().filter(|spare| self.is_spare_file_ready(spare));
        bytes <= SPARE_FILE_BYTES
            && ready.any(|spare| {
                if let Some(missing) = path.parent().filter(|parent| !parent.exists()) {
                    // If this fails, so does the next line.
                    let _ = fs::rename(root.join(SPARE_DIRECTORY), missing);
                }
                self.rename(spare, name).is_ok()
            })
    }
}
