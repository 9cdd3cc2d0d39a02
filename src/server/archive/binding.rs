//! Ties work that goes by a path to one directory.
//!
//! A mount, an unmount, a link or a rename can put another directory at a path at any time. So whoever replaces or
//! removes files by a path first proves by their content that they are its own, binds itself to that directory, and
//! checks the binding before each change. Device and inode only say that the proof still applies: a share that is
//! mounted again has other numbers, and is proved again. No handle stays open, since that would block an unmount.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use crate::system::lock;

/// Tells a directory from the others that exist at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct DirectoryId {
    device: u64,
    inode: u64,
}

impl DirectoryId {
    /// What `path` leads to now. None if nothing can be reached there.
    pub fn at(path: &Path) -> Option<DirectoryId> {
        // Only a look into a directory triggers an automount.
        let meta = path.join(".").metadata().ok()?;
        Some(DirectoryId { device: meta.dev(), inode: meta.ino() })
    }
}

/// A path, and the directory in which work by that path may continue.
pub struct DirectoryBinding {
    path: PathBuf,
    bound: Mutex<Option<DirectoryId>>,
}

impl DirectoryBinding {
    /// Binds to the directory that is at `path` now.
    pub fn new(path: &Path) -> DirectoryBinding {
        DirectoryBinding { path: path.to_owned(), bound: Mutex::new(DirectoryId::at(path)) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn present(&self) -> Option<DirectoryId> {
        DirectoryId::at(&self.path)
    }

    pub fn bound(&self) -> Option<DirectoryId> {
        *lock(&self.bound)
    }

    /// Take `directory` from `present` before its content is examined. A change in between then fails the next check.
    pub fn bind_to(&self, directory: Option<DirectoryId>) {
        *lock(&self.bound) = directory;
    }

    /// Fails unless the path still leads to the bound directory.
    pub fn check(&self) -> io::Result<()> {
        let (bound, present) = (self.bound(), self.present());
        if present == bound {
            return Ok(());
        }
        let what = if present.is_some() { "now leads to another directory" } else { "is gone" };
        Err(io::Error::other(format!("{} {what}", self.path.display())))
    }
}
