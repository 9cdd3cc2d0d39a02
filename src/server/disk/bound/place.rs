//! Creates a removed data directory again, but only in the place where it was.
//!
//! The path is also missing after a lazy unmount, or after a mount on a directory above. A directory that is created
//! then would lie below an empty mount point or on another disk, and a later start could serve its stale data.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FlockOperation, Mode, OFlags, StatxFlags, flock, fstat, fsync, mkdirat, open,
    openat, stat, statx,
};
use rustix::io::Errno;

use super::Displacement;
use crate::disk::LOCK_FILE_NAME;

/// Identifies a file or directory for as long as it is open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Inode {
    device: u64,
    number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mount {
    Id(u64),
    /// Before Linux 5.8, only the file system is known.
    Device(u64),
}

/// Where a directory was when it was opened.
pub(super) struct Place {
    mount: Mount,
    /// The directories above it, the nearest first.
    ancestors: Vec<Option<Inode>>,
}

impl Inode {
    pub(super) fn of(file: BorrowedFd<'_>) -> io::Result<Inode> {
        Ok(fstat(file).map(|found| Inode { device: found.st_dev, number: found.st_ino })?)
    }

    /// Follows links.
    pub(super) fn at(path: &Path) -> io::Result<Inode> {
        Ok(stat(path).map(|found| Inode { device: found.st_dev, number: found.st_ino })?)
    }
}

impl Mount {
    fn of(directory: BorrowedFd<'_>) -> io::Result<Mount> {
        match statx(directory, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID) {
            Ok(found) if found.stx_mask & StatxFlags::MNT_ID.bits() != 0 => {
                Ok(Mount::Id(found.stx_mnt_id))
            }
            _ => Ok(Mount::Device(Inode::of(directory)?.device)),
        }
    }
}

impl Place {
    pub(super) fn of(directory: BorrowedFd<'_>, real_path: &Path) -> io::Result<Place> {
        let ancestors = real_path.ancestors().skip(1).map(|above| Inode::at(above).ok()).collect();
        Ok(Place { mount: Mount::of(directory)?, ancestors })
    }

    /// Creates `real_path` with the missing directories above it. Returns the new directory and its locked file. No
    /// directory is used that has appeared meanwhile.
    pub(super) fn create_again(
        &self,
        real_path: &Path,
    ) -> Result<(OwnedFd, OwnedFd), Displacement> {
        let mut existing = real_path.ancestors().skip(1).zip(&self.ancestors);
        let (above, inode) =
            existing.find(|(above, _)| above.exists()).ok_or(Displacement::Missing)?;
        let mut directory = open_directory(above)?;
        let is_same_directory = Some(Inode::of(directory.as_fd())?) == *inode;
        let is_same_mount = Mount::of(directory.as_fd())? == self.mount;
        // The former directory is gone, so a parent that was created anew on the same disk is good enough.
        if !is_same_directory && !is_same_mount {
            return Err(Displacement::Missing);
        }
        for name in real_path.strip_prefix(above).expect("it is an ancestor") {
            directory = create_directory(directory.as_fd(), name.as_ref())?;
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let lock_file = openat(&directory, LOCK_FILE_NAME, flags, Mode::RUSR | Mode::WUSR)?;
        flock(&lock_file, FlockOperation::NonBlockingLockExclusive)?;
        Ok((directory, lock_file))
    }
}

/// Needs no permission to list the directory.
pub(super) fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Whether an open file or directory has no name, as far as that can be told.
pub(super) fn is_removed(file: BorrowedFd<'_>) -> bool {
    fstat(file).map_or(true, |found| found.st_nlink == 0)
}

fn create_directory(parent: BorrowedFd<'_>, name: &Path) -> Result<OwnedFd, Displacement> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Opened first, since a directory that is left behind after a failure would count as another one.
    let parent = openat(parent, ".", flags, Mode::empty())?;
    match mkdirat(&parent, name, Mode::RWXU) {
        Err(Errno::EXIST) => return Err(Displacement::Occupied),
        made => made?,
    }
    let created = openat(&parent, name, flags, Mode::empty())?;
    // No call creates and opens a directory at once, so a rename or a mount may have come between the two.
    let is_empty = Dir::read_from(&created)?
        .all(|entry| entry.is_ok_and(|entry| [c".", c".."].contains(&entry.file_name())));
    if !is_empty || Mount::of(created.as_fd())? != Mount::of(parent.as_fd())? {
        return Err(Displacement::Occupied);
    }
    fsync(&parent)?;
    Ok(created)
}
