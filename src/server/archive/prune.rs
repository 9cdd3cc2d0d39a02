//! Removes the oldest folders of an archive, as far as no restore to a recent point in time needs them.
//!
//! The newest folder always stays. Nothing is removed unless the oldest remaining folder has been read and found
//! intact, and no later folder is missing an object. Pruning writes nothing, so it also works in a full store.

use std::sync::Arc;

use packmaster_core::replica::{ReplicaError, SourceError};

use super::choice::restorable_state;
use super::folder::Folder;
use super::names::{HEAD_OBJECT, NEXT};
use super::object::TransactionRef;
use super::store::Store;
use super::survey::ArchiveListing;

/// Removes the folders that no state from `since_us` on needs. Returns how many folders were removed, if any, and the
/// oldest remaining state.
pub(crate) fn prune(
    store: &Arc<dyn Store>,
    since_us: u64,
) -> Result<Option<(usize, TransactionRef)>, ReplicaError> {
    let mut listing = ArchiveListing::from_store(store)?;
    if listing.broken_link_error.is_some() || listing.tie().is_some() {
        return Ok(None);
    }
    if ends_with_headless_upload(&mut listing.folders)? {
        listing.folders.pop();
    }
    let Some((kept, first)) = oldest_needed_folder(&mut listing, since_us)? else {
        return Ok(None);
    };
    let (older, needed) = listing.folders.split_at_mut(kept);
    let abandoned = listing.unfinished.iter().filter(|folder| folder.name < needed[0].name);
    let needless = Vec::from_iter(abandoned.chain(older.iter()));
    for folder in needed.iter_mut() {
        folder.load_whole()?;
    }
    needed[0].verify_all_pieces()?;
    if let Some(fault) = needed.iter().find_map(Folder::why_incomplete) {
        return Err(SourceError::Refused(fault).into());
    }
    needless.iter().try_for_each(|folder| remove_folder(&**store, folder))?;
    Ok(Some((needless.len(), first)))
}

/// Whether the first upload of the newest folder has stopped just before its head, as it may when the store is full.
/// Such a folder replaces no older one, but it does not keep the older ones from expiring either.
fn ends_with_headless_upload(folders: &mut [Folder]) -> Result<bool, SourceError> {
    let [.., before, newest] = folders else { return Ok(false) };
    if before.has_next() || newest.has_head() {
        return Ok(false);
    }
    newest.load_whole()?;
    Ok(newest.why_incomplete().is_some())
}

/// Whether some folder has only states before `since_us`, so that `prune` would remove it.
pub fn has_expired_folder(store: &Arc<dyn Store>, since_us: u64) -> Result<bool, SourceError> {
    Ok(oldest_needed_folder(&mut ArchiveListing::from_store(store)?, since_us)?
        .is_some_and(|(kept, _)| kept > 0))
}

/// The index of the newest folder that has the state at `since_us`, and that folder's first transaction. None if there
/// is no such folder, or nothing before it.
fn oldest_needed_folder(
    listing: &mut ArchiveListing,
    since_us: u64,
) -> Result<Option<(usize, TransactionRef)>, SourceError> {
    let has_remains = listing.has_remains_of_removal();
    let folders = &mut listing.folders;
    for nth in (usize::from(!has_remains)..folders.len()).rev() {
        if folders[nth].read_first_transaction()?.is_none_or(|first| first.time_us > since_us) {
            continue;
        }
        folders[nth].load_whole()?;
        let first = restorable_state(&folders[nth]).and(folders[nth].summary().first_tx);
        let Some(first) = first.filter(|first| (1..=since_us).contains(&first.time_us)) else {
            continue;
        };
        // A file written after a rollback contains older transactions, but does not replace the earlier timeline for
        // points in time before the rollback.
        let timeline = folders[nth].name.timeline;
        let before = folders[..nth].iter_mut().rfind(|folder| folder.name.timeline != timeline);
        let Some(before) = before else { return Ok(Some((nth, first))) };
        before.load_end()?;
        let summary = before.last_known_piece().1;
        let last_us = summary.last_transaction().map(|last| last.time_us).max(summary.current_us);
        let rollback_us = before.next_timeline_began_us()?;
        if rollback_us.max(last_us).is_none_or(|ended_us| ended_us <= since_us) {
            return Ok(Some((nth, first)));
        }
    }
    Ok(None)
}

/// Removes a folder. Once `next`, `head` and the first piece are gone, the rest looks like an unfinished upload.
fn remove_folder(store: &dyn Store, folder: &Folder) -> Result<(), SourceError> {
    let remove = |name: &str| store.remove(folder.name.as_str(), name);
    remove(NEXT)?;
    remove(HEAD_OBJECT)?;
    let mut pieces = folder.list_pieces(0);
    while let Some(piece) = pieces.next_piece()? {
        remove(&piece.to_string())?;
    }
    Ok(())
}
