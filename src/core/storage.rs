//! The interface to the disk.
//!
//! A `Disk` is the data directory of one node. Names are relative to it; directories in a name are created when needed.
//!
//! Assumptions about disks:
//!
//! * `write_at` is durable only after `sync`. Before that, a crash leaves any part of the written bytes.
//! * A created or renamed name is durable only after `sync_dir`.
//! * `rename` and `set_link` replace a name atomically.
//! * Synced bytes do not change, or the checksums and chains detect it.
//! * After a failed `sync`, this and later processes may read bytes that are not on the medium, and later syncs may
//!   succeed without writing them. Only bytes that are written again become durable (see `again`).
//! * After a failed write, nothing is known about its bytes.
//!
//! All calls block. The shell makes them from dedicated threads.

use crate::types::Chain;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) mod again;
pub mod batch;
pub mod block_repair;
mod block_table;
pub mod checked;
pub mod crc;
pub mod disk_space;
pub mod file_check;
pub mod layer;
pub mod loss;
pub mod lost_end;
pub mod mem;
#[cfg(test)]
pub(crate) mod mirror;
pub mod promise;
pub(crate) mod removed_oids;
pub mod reserve;
pub mod set_aside;
pub mod synced;
pub mod table_file;
pub mod task;
pub mod view;
mod waiting_tasks;
pub mod whole;

pub(crate) use block_table::BlockSums;
use table_file::{BadBlocks, DataFileIdentity};

/// Why a disk operation has failed.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum DiskError {
    /// A system call has failed.
    #[error("{verb} {name}: {source}")]
    Io {
        /// The operation.
        verb: DiskVerb,
        /// The file's name on the disk.
        name: String,
        /// The error of the operating system.
        #[serde(with = "crate::replay_log::io_error")]
        source: std::io::Error,
    },
    /// No file has this name.
    #[error("{verb} {name}: no such file")]
    Missing {
        /// The operation.
        verb: DiskVerb,
        /// The file's name on the disk.
        name: String,
    },
    /// A read goes beyond the end of the file.
    #[error("read {name} at {offset}: file ends before {wanted} bytes")]
    Short {
        /// The file's name on the disk.
        name: String,
        /// The place in the file, in bytes.
        offset: u64,
        /// How many bytes were to be read.
        wanted: u64,
    },
    /// The bytes differ from those that were there when the file was verified.
    #[error(
        "read {name} at {offset}: the disk returns different bytes than when the file was verified; check the disk, \
         and restart this node to have the file verified and repaired"
    )]
    Changed {
        /// The file's name on the disk.
        name: String,
        /// The place in the file, in bytes.
        offset: u64,
    },
    /// The block at `offset` has other bytes than were written or verified there.
    #[error(
        "read {name} at {offset}: the disk returns other bytes than were written there (checksum of the 4 KiB block)"
    )]
    Rot {
        /// The file's name on the disk.
        name: String,
        /// The place in the file, in bytes.
        offset: u64,
    },
    /// The answer of `read_cached` if the bytes are not in memory.
    #[error("read {name} at {offset}: not in the page cache")]
    NotCached {
        /// The file's name on the disk.
        name: String,
        /// The place in the file, in bytes.
        offset: u64,
    },
    /// The disk is full.
    #[error(
        "no space on its disk: it needs {needed} bytes and {free} are free ({what}). Free up space on the file system \
         of the data directory"
    )]
    NoSpace {
        /// The operation that has failed.
        what: String,
        /// Bytes that must be free before the node continues.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
}

/// The operation that has failed. Those that decide what happens next have a variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum DiskVerb {
    /// The sync of a file.
    #[error("sync")]
    SyncFile,
    /// The sync of a directory.
    #[error("sync directory")]
    SyncDirectory,
    /// An operation that was left out because an earlier one has failed.
    #[error("sync or write after a failure")]
    Skipped,
    /// `DiskFile::is_named` has found that the node is displaced, and that the file still has a name somewhere. The
    /// source of the error is a whole message.
    #[error("leave directory")]
    LeaveDirectory,
    /// The same for a file that has no name, so that its handle may be the last copy.
    #[error("wait for directory")]
    WaitForDirectory,
    /// Any other operation, such as "read". The word is only for messages.
    #[error("{0}")]
    Other(
        #[serde(deserialize_with = "crate::replay_log::deserialize_literal")]
        crate::replay_log::Literal,
    ),
}

impl From<&'static str> for DiskVerb {
    fn from(word: &'static str) -> DiskVerb {
        DiskVerb::Other(word)
    }
}

impl DiskError {
    /// Whether a sync has failed. After that, it is not known what is on the medium.
    pub(crate) fn is_failed_sync(&self) -> bool {
        let DiskError::Io { verb, .. } = self else { return false };
        matches!(verb, DiskVerb::SyncFile | DiskVerb::SyncDirectory | DiskVerb::Skipped)
    }

    /// Whether this user lacks a permission, so that the error says nothing about the file's content.
    pub(crate) fn is_permission_denied(&self) -> bool {
        matches!(self, DiskError::Io { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied)
    }

    /// The bytes that must be free before another attempt can succeed; None if the error has another reason than a full
    /// disk.
    pub fn space_needed(&self) -> Option<u64> {
        match self {
            DiskError::NoSpace { needed, .. } => Some(*needed),
            _ => self.is_no_space().then_some(disk_space::START_BYTES),
        }
    }

    /// Whether the operation may be repeated once there is space. A failed sync never is.
    pub(crate) fn is_write_without_space(&self) -> bool {
        self.is_no_space() && !self.is_failed_sync()
    }

    /// Whether the error means that the disk is full or that this user's quota is used up.
    pub(crate) fn is_no_space(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        match self {
            DiskError::NoSpace { .. } => true,
            DiskError::Io { source, .. } => matches!(source.kind(), StorageFull | QuotaExceeded),
            _ => false,
        }
    }
}

/// Size in bytes of the blocks by which reads of data files are checked.
pub const CHECK_BLOCK: u64 = 4096;

/// An open file. It stays usable when its name is removed or replaced.
pub trait DiskFile: Send + Sync {
    /// The name under which it was opened, for messages.
    fn name(&self) -> &str;
    /// Whether `name` leads to this file. It does not if the file was removed, renamed or replaced since it was opened.
    fn is_named(&self, name: &str) -> Result<bool, DiskError>;
    /// Redirects all handles of this file to the file `name`, which the caller has given the same content. No other
    /// handle of `name` may be open, and nothing may be written in the meantime.
    fn lead_to(&self, name: &str) -> Result<(), DiskError>;
    /// Present length of the file in bytes.
    fn len(&self) -> Result<u64, DiskError>;
    /// Whether the length is 0.
    fn is_empty(&self) -> Result<bool, DiskError> {
        Ok(self.len()? == 0)
    }
    /// Fills `buf` from `offset`, or returns `DiskError::Short`. A checked file returns `DiskError::Rot` if the read
    /// touches a block with other bytes than were written or vouched for.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError>;
    /// Like `read_at`, but does not wait for the disk: `DiskError::NotCached` if some of the bytes are not in memory.
    /// On file systems that cannot tell, it waits.
    fn read_cached(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_at(offset, buf)
    }
    /// Hints that these bytes will be read soon. A caller that reads many places should name all of them first, so that
    /// the disk can work on several at a time.
    fn will_read(&self, _offset: u64, _len: u64) {}
    /// Hints that the bytes written in this range may go to the disk now, so that a later `sync` takes less time.
    fn start_writing(&self, _offset: u64, _len: u64) {}
    /// Like `read_at`, but without the checksums: to save or to examine damaged bytes.
    fn read_unchecked(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.read_at(offset, buf)
    }
    /// Declares that `bytes`, which were read at `offset`, were verified by a chain or an agreed hash. From now on,
    /// reads of these blocks are checked against them.
    fn vouch(&self, _offset: u64, _bytes: &[u8]) {}
    /// Like `vouch`, with the checksums of the bytes, for callers that verify more than they keep in memory.
    fn vouch_sums(&self, _sums: &BlockSums) {}
    /// Discards all checksums of this file, for all its handles. The file must be verified again before it is used.
    fn forget_sums(&self) {}
    /// Records the generation and base that verification has shown this file to have. The base ends at `base_end`.
    fn identify(&self, _of: DataFileIdentity, _base_end: u64) {}
    /// The hash and the end of the base that was given to `identify`, if every read of that base is checked. Hashing
    /// these bytes again would prove nothing new.
    fn checked_base(&self) -> Option<(Chain, u64)> {
        None
    }
    /// The known bytes that are lost because another program has truncated the file: those before `end` that are
    /// missing now, and the holes that appends have left since the last call.
    fn take_truncated_range(&self, _end: u64) -> Option<Range<u64>> {
        None
    }
    /// Finds damage in a file whose chain is wrong: the blocks that have other bytes than when the file's table was
    /// last saved (`table_file`). None if there is no table. Reads the whole file.
    fn bad_blocks(&self) -> Result<Option<BadBlocks>, DiskError> {
        Ok(None)
    }
    /// For a base that does not match its hash. Compares the blocks of the first `end` bytes with the saved table.
    /// Blocks that match count as verified. The others are *spoilt* up to `end`: all reads of them fail until they are
    /// repaired. Returns the offsets of the spoilt blocks. None, without any effect, if there is no saved table of this
    /// file, or if a block in `needed` does not match.
    fn believe_saved(
        &self,
        _of: DataFileIdentity,
        _end: u64,
        _needed: &[Range<u64>],
    ) -> Result<Option<Vec<u64>>, DiskError> {
        Ok(None)
    }
    /// Whether reads are checked against the bytes that were vouched for.
    fn is_checked(&self) -> bool {
        false
    }
    /// Writes bytes that were verified by a chain or an agreed hash over whole blocks; the last block of the file may
    /// be shorter. Later reads are checked against them. Not durable before `sync`.
    fn mend(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.write_at(offset, bytes)
    }
    /// Writes all of `data` at `offset`. Not durable before `sync`.
    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError>;
    /// Takes disk space for `len` bytes at `offset`, in a file whose content does not matter. The file grows if needed.
    fn allocate(&self, offset: u64, len: u64) -> Result<(), DiskError> {
        self.write_at(offset, &vec![0; len as usize])
    }
    /// Lets the file have blocks up to the offset `end`, and not many more, so that it can grow that far on a full
    /// disk. Its length and content stay. Only the thread that writes the file may call this. `truncate` may free the
    /// blocks. Does nothing on file systems that do not need it (see `reserve`).
    fn hold_blocks(&self, _end: u64) -> Result<(), DiskError> {
        Ok(())
    }
    /// Shortens the file, or extends it with zeros. Not durable before `sync`.
    fn truncate(&self, len: u64) -> Result<(), DiskError>;
    /// Calls fdatasync. After an error, nothing is known about unsynced bytes, so the call must not be repeated.
    fn sync(&self) -> Result<(), DiskError>;
}

/// The data directory of a node.
pub trait Disk: Send + Sync {
    /// Opens an existing file for reading and writing; `DiskError::Missing` if there is none.
    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError>;
    /// Creates an empty file, or empties an existing one. The name is not durable before `sync_dir`.
    fn create(&self, name: &str) -> Result<Arc<dyn DiskFile>, DiskError>;
    /// Whether the name exists. A missing file is `Ok(false)`, not an error.
    fn exists(&self, name: &str) -> Result<bool, DiskError>;
    /// Replaces `to` atomically. Not durable before `sync_dir`.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Like `rename`, but fails if `to` exists. A disk that other programs use must do that in one step.
    fn rename_new(&self, from: &str, to: &str) -> Result<(), DiskError> {
        if self.exists(to)? {
            let source = std::io::ErrorKind::AlreadyExists.into();
            return Err(DiskError::Io { verb: "create".into(), name: to.to_owned(), source });
        }
        self.rename(from, to)
    }
    /// Removes a file, or fails if there is none. Not durable before `sync_dir`.
    fn remove(&self, name: &str) -> Result<(), DiskError>;
    /// All names, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    /// Makes created, renamed and removed names and links durable.
    fn sync_dir(&self) -> Result<(), DiskError>;
    /// Makes the symbolic link `name` point to `target`, and replaces an older link atomically. Not durable before
    /// `sync_dir`.
    fn set_link(&self, name: &str, target: &str) -> Result<(), DiskError>;
    /// The target of a link; None if there is no such link.
    fn read_link(&self, name: &str) -> Result<Option<String>, DiskError>;
    /// For a disk that keeps tables of its data files: the wrapped disk, where changes of names do not affect the
    /// tables.
    fn under(&self) -> Option<&dyn Disk> {
        None
    }
    /// An estimate of how many bytes can still be written.
    fn free_bytes(&self) -> Result<u64, DiskError>;
    /// Whether the file has another hard link, so that removing `name` frees no space.
    fn has_other_link(&self, _name: &str) -> bool {
        false
    }
    /// Sets a few empty files with blocks aside, as far as there is space. `list` does not return them.
    fn refill_spare_files(&self) {}
    /// Replaces or creates `name` with such a file, if there is one with blocks for `bytes`. Returns whether it did.
    /// The name is not durable before `sync_dir`.
    fn take_spare_file(&self, _name: &str, _bytes: u64) -> bool {
        false
    }
}
