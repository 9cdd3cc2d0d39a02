//! Keeps a running node from writing into another node's directory that has appeared under its path.
//!
//! That happens when a disk is mounted late, over a directory in which an empty node has started. The node would take
//! the real files for damage, and replace them with its own.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use packmaster_core::datadir::identity;

use crate::system::lock;

/// Detects that the data directory was replaced. Holds the device and inode of the directory, and the id of the disk in
/// its identity, as they were last seen.
#[derive(Default)]
pub(super) struct DirectorySwapGuard(Mutex<Option<((u64, u64), String)>>);

impl DirectorySwapGuard {
    /// Fails if another node's directory has appeared at `root`. Call this before each change of a name in it.
    pub fn check(&self, root: &Path, directory: &Metadata) -> io::Result<()> {
        let text = std::fs::read_to_string(root.join(identity::NAME)).unwrap_or_default();
        let Some(disk) = text.lines().find(|line| line.starts_with("disk")) else {
            return Ok(());
        };
        let id = (directory.dev(), directory.ino());
        let mut seen = lock(&self.0);
        if seen.as_ref().is_some_and(|(own_id, own_disk)| *own_id != id && own_disk != disk) {
            return Err(io::Error::other(
                "another node's directory has appeared at this path, perhaps because a disk was mounted late. It was \
                 not changed: restart this node to use that directory",
            ));
        }
        *seen = Some((id, disk.to_owned()));
        Ok(())
    }
}
