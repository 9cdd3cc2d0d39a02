//! Removes the oldest folders of an archive, as far as no restore to a recent point in time needs them.
//!
//! The newest folder always stays. Nothing is removed unless the oldest remaining folder has been read and found
//! intact, and no later folder is missing an object. Pruning writes nothing, so it also works in a full store.

use std::sync::Arc;

use packmaster_core::replica::{ReplicaError, SourceError};

use super::choice::whole_part;
use super::folder::Folder;
use super::names::{HEAD, NEXT};
use super::object::TransactionRef;
use super::store::Store;
use super::survey::ArchiveListing;

/// Removes the folders that no state from `since_us` on needs. Returns how many folders were removed, if any, and the
/// oldest remaining state.
pub fn prune(
    store: &Arc<dyn Store>,
    since_us: u64,
) -> Result<Option<(usize, TransactionRef)>, ReplicaError> {
    let mut listing = ArchiveListing::of(store)?;
    if listing.doubt.is_some() || listing.tie().is_some() {
        return Ok(None);
    }
    if ends_with_headless_upload(&mut listing.folders)? {
        listing.folders.pop();
    }
    let Some((kept, first)) = first_needed(&mut listing.folders, since_us)? else {
        return Ok(None);
    };
    let (older, needed) = listing.folders.split_at_mut(kept);
    let abandoned = listing.unfinished.iter().filter(|folder| folder.name < needed[0].name);
    let needless = Vec::from_iter(abandoned.chain(older.iter()));
    if needless.is_empty() {
        return Ok(None);
    }
    needed[0].check_row()?;
    if let Some(fault) = needed.iter().find_map(Folder::fault) {
        return Err(SourceError::Refused(fault).into());
    }
    needless.iter().try_for_each(|folder| remove(&**store, folder))?;
    Ok(Some((needless.len(), first)))
}

/// Whether the first upload of the newest folder has stopped just before its head, as it may when the store is full.
/// Such a folder replaces no older one, but it does not keep the older ones from expiring either.
fn ends_with_headless_upload(folders: &mut [Folder]) -> Result<bool, SourceError> {
    let [.., before, newest] = folders else { return Ok(false) };
    if before.lists_next || newest.lists_head {
        return Ok(false);
    }
    newest.examine()?;
    Ok(newest.fault().is_some())
}

/// Whether some folder has only states before `since_us`, so that `prune` would remove it.
pub fn would_remove(store: &Arc<dyn Store>, since_us: u64) -> Result<bool, SourceError> {
    Ok(first_needed(&mut ArchiveListing::of(store)?.folders, since_us)?
        .is_some_and(|(kept, _)| kept > 0))
}

/// The index of the newest folder that has the state at `since_us`, and that folder's first transaction.
fn first_needed(
    folders: &mut [Folder],
    since_us: u64,
) -> Result<Option<(usize, TransactionRef)>, SourceError> {
    for nth in (0..folders.len()).rev() {
        folders[nth].examine()?;
        let first = whole_part(&folders[nth]).and(folders[nth].summary().first);
        let Some(first) = first.filter(|first| (1..=since_us).contains(&first.time_us)) else {
            continue;
        };
        // A file written after a rollback contains older transactions, but does not replace the earlier timeline for
        // points in time before the rollback.
        let timeline = folders[nth].name.timeline;
        let Some(before) =
            folders[..nth].iter_mut().rfind(|folder| folder.name.timeline != timeline)
        else {
            return Ok(Some((nth, first)));
        };
        before.examine()?;
        let summary = before.furthest().1;
        let last_us = summary.last().map(|last| last.time_us).max(summary.current_us);
        let rollback_us = before.read_next()?.ok().and_then(|next| next.since_us);
        if rollback_us.max(last_us).is_none_or(|ended_us| ended_us <= since_us) {
            return Ok(Some((nth, first)));
        }
    }
    Ok(None)
}

/// Removes a folder. Once `next`, `head` and the first piece are gone, the rest looks like an unfinished upload.
fn remove(store: &dyn Store, folder: &Folder) -> Result<(), SourceError> {
    let pieces = folder.pieces.iter().map(ToString::to_string);
    let mut names = Vec::from_iter([NEXT, HEAD].map(str::to_owned).into_iter().chain(pieces));
    // `folder.pieces` omits the pieces that were found damaged.
    store.list(Some(folder.name.as_str()), &mut |_, name| {
        if super::names::Piece::parse(name).is_some_and(|piece| !folder.pieces.contains(&piece)) {
            names.push(name.to_owned());
        }
    })?;
    names.iter().try_for_each(|name| store.remove(folder.name.as_str(), name))
}
