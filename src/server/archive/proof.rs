//! What shows that an archive is a writer's own: the name of a piece contains the hash of its bytes.

use std::sync::Arc;

use packmaster_core::replica::SourceError;

use super::binding::DirectoryId;
use super::bound_store::BoundStore;
use super::folder::Folder;
use super::names::{FolderName, Piece};
use super::store::Store;
use super::survey::ArchiveListing;

/// The archive that a writer has last found its file to continue. The proof applies to no other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ArchiveProof {
    directory: Option<DirectoryId>,
    folder: FolderName,
    last_piece: Option<Piece>,
    /// The folder that the writer writes, which is `folder` or its successor.
    newest_folder: FolderName,
}

impl ArchiveProof {
    pub(super) fn new(store: &BoundStore, folder: &Folder, newest: &FolderName) -> ArchiveProof {
        ArchiveProof {
            directory: store.bound(),
            folder: folder.name.clone(),
            last_piece: folder.last_piece(),
            newest_folder: newest.clone(),
        }
    }

    /// Confines `store` to the directory in which the proof was made.
    pub fn bind(&self, store: &BoundStore) {
        store.bind_to(self.directory);
    }

    /// Whether `store` still has that archive. Two disks that take turns at a path may have the same device and inode.
    pub(crate) fn holds_in(&self, store: &Arc<dyn Store>) -> Result<bool, SourceError> {
        let listing = ArchiveListing::of_newest_folders(store, Some(&self.folder))?;
        Ok(listing.has(&self.folder, self.last_piece)?
            && listing.folders.last().is_some_and(|last| last.name <= self.newest_folder))
    }
}
