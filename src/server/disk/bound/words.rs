//! Says why a node is displaced, where its data is, and what to do.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::{fs, io};

use packmaster_core::datadir::identity;
use packmaster_core::storage::DiskError;
use packmaster_core::storage::DiskVerb;

use super::BoundDirectory;
use super::place::{Inode, is_removed};
use crate::procfs;
use crate::system::parent;

/// Why the path of a bound directory does not lead to it.
#[derive(Debug)]
pub(in crate::disk) enum Displacement {
    /// Another directory is there.
    Occupied,
    Missing,
    /// The path cannot be examined, or the directory cannot be created again.
    Failed(io::Error),
}

impl From<io::Error> for Displacement {
    fn from(error: io::Error) -> Displacement {
        Displacement::Failed(error)
    }
}

impl From<rustix::io::Errno> for Displacement {
    fn from(error: rustix::io::Errno) -> Displacement {
        Displacement::Failed(error.into())
    }
}

impl Displacement {
    pub(super) fn text(&self, bound: &BoundDirectory) -> String {
        let path = bound.named_path.display();
        match self {
            Displacement::Occupied => {
                let whose = if is_of_other_node(bound) { "another node's" } else { "another" };
                format!(
                    "{whose} directory has appeared at {path}, through a mount, an unmount, a link or a rename. This \
                     node has changed nothing in it"
                )
            }
            Displacement::Missing => format!(
                "{path} no longer leads to this node's directory, because of a mount, an unmount, a link or a rename"
            ),
            Displacement::Failed(error) => {
                format!(
                    "this node can neither find its directory at {path} nor create it again: {error}"
                )
            }
        }
    }

    pub(super) fn error_for_file(&self, bound: &BoundDirectory, file: BorrowedFd<'_>) -> DiskError {
        if is_removed(file) {
            return self.error_for_nameless_file(bound);
        }
        let advice = format!(
            "Its own directory {}. Commits that this node has acknowledged may exist only there, so keep that \
             directory. Put the directory with the right data at {}, and start the node again",
            whereabouts(bound, file),
            bound.named_path.display()
        );
        self.error(DiskVerb::LeaveDirectory, bound, &advice)
    }

    pub(super) fn error_for_nameless_file(&self, bound: &BoundDirectory) -> DiskError {
        let remedy = match self {
            Displacement::Occupied => "Unmount that directory or move it away",
            Displacement::Missing => "Undo that change",
            Displacement::Failed(_) => "Fix that",
        };
        let advice = format!("{remedy}: this node then puts its files back, and continues");
        self.error(DiskVerb::WaitForDirectory, bound, &advice)
    }

    fn error(
        &self,
        verb: impl Into<DiskVerb> + Copy,
        bound: &BoundDirectory,
        advice: &str,
    ) -> DiskError {
        let source = io::Error::other(format!("{}. {advice}", self.text(bound)));
        DiskError::Io { verb: verb.into(), name: bound.named_path.display().to_string(), source }
    }
}

fn is_of_other_node(bound: &BoundDirectory) -> bool {
    let identity_in = |directory: &Path| fs::read(directory.join(identity::NAME)).ok();
    let own = bound.present().link.as_deref().and_then(identity_in);
    own.zip(identity_in(&bound.named_path)).is_some_and(|(own, other)| own != other)
}

/// Where the directory of an open file is, and how to reach it.
fn whereabouts(bound: &BoundDirectory, file: BorrowedFd<'_>) -> String {
    let Some(path) = procfs::path_of_open_file(file) else {
        return "was renamed or unmounted, or is hidden below a mount".to_owned();
    };
    let directory = parent(&path).display();
    if Inode::at(&path).is_ok_and(|found| Inode::of(file).is_ok_and(|own| own == found)) {
        format!("is at {directory}")
    } else if path.starts_with(&bound.real_path) {
        format!(
            "is hidden below a mount: unmount what was mounted on {directory} or above it to reach it"
        )
    } else {
        "is on a disk that was unmounted: mount that disk to reach it".to_owned()
    }
}
