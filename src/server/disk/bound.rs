//! Binds a node to the directory that it has locked, whatever a mount, an unmount, a link or a rename does to its path.
//!
//! The node keeps a descriptor of that directory, and reaches each name through it: a [`BoundPath`] begins with the
//! descriptor's link in procfs. So no call can land in another directory, and there is no gap between a check and its
//! use. Only on a host without procfs, the ordinary path is used, and is checked before each use.
//!
//! The node's disk has the [`BoundDirectory`]. All other code that changes a file reaches it through `bound_fs`.
//!
//! If the directory was removed, the disk creates and locks a new one (`place`). If it was renamed, or the path leads
//! to another one, the node is *displaced*, and the check of its files (`storage::file_check`) learns why.

mod place;
mod words;

use std::cell::OnceCell;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use packmaster_core::delays::FILE_CHECK_EVERY_MS;
use packmaster_core::storage::DiskError;
use rustix::fs::{FlockOperation, flock};

use self::place::{Inode, Place, is_removed, open_directory};
use self::words::Displacement;
use crate::bound_fs::{Binding, BoundPath};
use crate::procfs;
use crate::system::{follow_links, lock, normalise_path};

thread_local! {
    /// See [`let_this_thread_wait`].
    static ON_WAIT: OnceCell<Box<dyn Fn(DiskError)>> = const { OnceCell::new() };
}

/// The directory that a node has locked.
pub(super) struct BoundDirectory {
    /// The absolute path by which the node knows the directory.
    named_path: PathBuf,
    /// The same without links, as they were when the directory was locked.
    real_path: PathBuf,
    /// Is replaced when the directory is created again.
    present: Mutex<Arc<OpenDirectory>>,
    /// Held while the directory is created again. Meanwhile the new one looks like another directory.
    recreating: Mutex<()>,
}

struct OpenDirectory {
    descriptor: Arc<OwnedFd>,
    inode: Inode,
    /// The link of `descriptor` in procfs; None if that is not mounted.
    link: Option<PathBuf>,
    place: Place,
    /// The locked file of a directory that was created again. The first directory has its `DirLock`.
    lock_file: Option<OwnedFd>,
}

/// For a thread whose failure ends the process. If it must create a file while the bound directory is removed and
/// cannot be created again, it waits instead of failing: an open file may be the last copy of the data. Meanwhile it
/// calls `on_wait` regularly.
pub(crate) fn let_this_thread_wait(on_wait: impl Fn(DiskError) + 'static) {
    ON_WAIT.with(|cell| _ = cell.set(Box::new(on_wait)));
}

impl Binding for BoundDirectory {
    fn strip_from<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.strip_prefix(&self.named_path).or_else(|_| path.strip_prefix(&self.real_path)).ok()
    }

    fn path(&self) -> io::Result<BoundPath> {
        let present = self.present();
        if let Some(link) = present.link.clone() {
            return Ok(BoundPath::through(link, present.descriptor.clone()));
        }
        self.check().map_err(|why| io::Error::new(io::ErrorKind::NotFound, why))?;
        Ok(BoundPath::unbound(&self.named_path))
    }

    fn check(&self) -> io::Result<()> {
        let _turn = lock(&self.recreating);
        self.check_path().map_err(|why| io::Error::other(why.text(self)))
    }
}

impl BoundDirectory {
    /// Opens the directory that is at `path` now. The caller locks it through [`Binding::path`].
    pub(super) fn open(path: &Path) -> io::Result<Arc<BoundDirectory>> {
        let named_path = normalise_path(path)?;
        let real_path = follow_links(&named_path);
        let present = OpenDirectory::new(open_directory(&named_path)?, &real_path, None)?;
        let present = Mutex::new(Arc::new(present));
        Ok(Arc::new(BoundDirectory { named_path, real_path, present, recreating: Mutex::new(()) }))
    }

    /// Creates the directory again if it was removed. Fails if the node is displaced.
    ///
    /// After a rename, a new directory would get the later commits, while the renamed one would look complete.
    pub(super) fn recreate_if_gone(&self) -> Result<(), Displacement> {
        if self.check_path().is_ok() {
            return Ok(());
        }
        let _turn = lock(&self.recreating);
        match self.check_path() {
            Err(Displacement::Missing) => {}
            checked => return checked,
        }
        let former = self.present();
        if !is_removed(former.descriptor.as_fd())
            || follow_links(&self.named_path) != self.real_path
        {
            return Err(Displacement::Missing);
        }
        let (directory, lock_file) = former.place.create_again(&self.real_path)?;
        let created = OpenDirectory::new(directory, &self.real_path, Some(lock_file))?;
        *lock(&self.present) = Arc::new(created);
        Ok(())
    }

    /// Like `recreate_if_gone`, for the check of an open `file`. The error says what becomes of that file.
    pub(super) fn check_for_file(&self, file: BorrowedFd<'_>) -> Result<(), DiskError> {
        self.recreate_if_gone().map_err(|why| why.error_for_file(self, file))
    }

    /// See [`let_this_thread_wait`]. Returns at once on other threads.
    pub(super) fn wait_until_files_can_be_created(&self) {
        ON_WAIT.with(|on_wait| {
            let Some(on_wait) = on_wait.get() else { return };
            while is_removed(self.present().descriptor.as_fd())
                && let Err(why) = self.recreate_if_gone()
            {
                on_wait(why.error_for_nameless_file(self));
                std::thread::sleep(Duration::from_millis(FILE_CHECK_EVERY_MS));
            }
        });
    }

    /// Releases the lock of a directory that was created again.
    pub(super) fn unlock(&self) {
        if let Some(file) = &self.present().lock_file {
            // If this fails, the lock still ends when the file is closed.
            let _ = flock(file, FlockOperation::Unlock);
        }
    }

    fn present(&self) -> Arc<OpenDirectory> {
        lock(&self.present).clone()
    }

    fn check_path(&self) -> Result<(), Displacement> {
        let present = self.present();
        match Inode::at(&self.named_path) {
            Ok(found) if found == present.inode => Ok(()),
            Ok(_) => Err(Displacement::Occupied),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Displacement::Missing),
            Err(error) => Err(error.into()),
        }
    }
}

impl OpenDirectory {
    fn new(
        descriptor: OwnedFd,
        real_path: &Path,
        lock_file: Option<OwnedFd>,
    ) -> io::Result<OpenDirectory> {
        let inode = Inode::of(descriptor.as_fd())?;
        let link = Some(procfs::link_to_open_file(descriptor.as_fd()))
            .filter(|link| Inode::at(link).is_ok_and(|found| found == inode));
        let place = Place::of(descriptor.as_fd(), real_path)?;
        Ok(OpenDirectory { descriptor: Arc::new(descriptor), inode, link, place, lock_file })
    }
}

#[cfg(test)]
mod tests;
