//! What a full listing tells the writer, which itself looks only at the end of a large archive.

use std::sync::Arc;
use std::time::Instant;

use packmaster_core::replica::SourceError;

use super::folder::Folder;
use super::names::FolderName;
use super::store::{PAGE_PIECES, Store};
use super::survey::ArchiveListing;

pub struct Audit {
    /// A repair after this time may have ended the fault.
    pub(super) began: Instant,
    /// As in `ArchiveListing::rival_of_newest`.
    pub(super) rival: Option<FolderName>,
    /// The newest folder, if it has a gap, a damaged piece or a fork.
    pub(super) faulty_folder: Option<Folder>,
    /// About how many pages were listed. So many updates pass until the next listing: an update then costs one page.
    pub page_count: u64,
}

impl Audit {
    /// Lists the names of all folders, and all pieces of the newest one.
    pub fn of_newest_folder(store: &Arc<dyn Store>) -> Result<Audit, SourceError> {
        let began = Instant::now();
        let mut listing = ArchiveListing::of_newest_folders(store, None)?;
        listing.folders.last_mut().map_or(Ok(()), Folder::load_whole)?;
        Ok(Audit::of_listing(&listing, began))
    }

    /// The newest folder of `listing` must be loaded.
    pub(super) fn of_listing(listing: &ArchiveListing, began: Instant) -> Audit {
        let is_faulty = |folder: &&Folder| folder.has_lost_pieces() || folder.is_forked();
        let pages = listing.folders.iter().map(|folder| 1 + folder.listed_count / PAGE_PIECES);
        Audit {
            began,
            rival: listing.rival_of_newest().cloned(),
            faulty_folder: listing.folders.last().filter(is_faulty).cloned(),
            page_count: 2 + pages.sum::<u64>(),
        }
    }

    pub fn has_findings(&self) -> bool {
        self.rival.is_some() || self.faulty_folder.is_some()
    }
}
