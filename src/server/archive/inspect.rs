//! Finds out what can be restored from an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_core::shelf::{Scan, ScanItem, ScanStepResult};

use super::choice::{VerifiedState, restorable_state};
use super::folder::{Folder, FolderRecipients};
use super::names::NEXT;
use super::object::{ObjectError, TransactionRef, get_piece, split_off_store_error};
use super::place::WriterPlace;
use super::row::RowError;
use super::store::Store;
use super::survey::{ArchiveListing, NOT_AN_ARCHIVE};
use crate::disk::HashBehind;

/// Bytes that are verified between two steps of the progress bar.
const PROGRESS_STEP_BYTES: u64 = 4 << 20;

/// What can be restored from one folder.
pub struct RestorableRange {
    pub folder: String,
    pub timeline: u32,
    pub cluster: Option<String>,
    pub cluster_id: Option<String>,
    pub first_tx: Option<TransactionRef>,
    /// The newest state of the range; None if nothing can be restored.
    pub newest_state: Option<VerifiedState>,
    pub up_to_date_at_us: Option<u64>,
    pub why_incomplete: Option<String>,
    /// The folder is encrypted, and no identity was given.
    pub needs_secret_key: bool,
    pub recipients: FolderRecipients,
    /// Who has written the newest state.
    pub writer: Option<WriterPlace>,
}

pub struct RestorableInventory {
    pub ranges: Vec<RestorableRange>,
    /// Faults of the archive as a whole.
    pub faults: Vec<String>,
    /// Findings that do not limit any range.
    pub remarks: Vec<String>,
}

impl RestorableInventory {
    pub fn is_sound(&self) -> bool {
        self.faults.is_empty() && self.ranges.iter().all(|range| range.why_incomplete.is_none())
    }
}

#[cfg(test)]
pub(crate) fn inspect(
    store: &Arc<dyn Store>,
    reads_all: bool,
) -> Result<RestorableInventory, ReplicaError> {
    inspect_archive(store, reads_all, &mut |_, _| {})
}

/// Inspects the archive. `progress` is called with the bytes read of a folder, and with that folder's total.
pub fn inspect_archive(
    store: &Arc<dyn Store>,
    reads_all: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<RestorableInventory, ReplicaError> {
    inspect_listing(store, &mut ArchiveListing::from_store(store)?, reads_all, progress)
}

/// Inspects the folders of `listing`. The result has one range for each folder.
pub(super) fn inspect_listing(
    store: &Arc<dyn Store>,
    listing: &mut ArchiveListing,
    reads_all: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<RestorableInventory, ReplicaError> {
    if listing.folders.is_empty() && listing.unfinished.is_empty() {
        return Err(SourceError::Refused(NOT_AN_ARCHIVE.to_owned()).into());
    }
    let mut faults: Vec<_> =
        listing.tie().into_iter().chain(listing.broken_link_error.clone()).collect();
    let mut remarks: Vec<_> = listing.unfinished.iter().map(Folder::why_unfinished).collect();
    if listing.folders.is_empty() {
        faults.append(&mut remarks);
    }
    let names: BTreeSet<_> = listing.folders.iter().map(|folder| folder.name.to_string()).collect();
    let mut ranges = Vec::new();
    for folder in &mut listing.folders {
        folder.load_whole()?;
        if reads_all {
            verify(folder, progress)?;
            remarks.extend(unused_piece_damage(&**store, folder)?);
        }
        match split_off_store_error(folder.next.clone())? {
            Ok(next) if !names.contains(&next.folder) => {
                faults.push(format!("the folder {} is missing", printable(&next.folder)));
            }
            Ok(_) | Err(ObjectError::Missing) => {}
            Err(why) => faults.push(format!("{}/{NEXT} {why}", folder.name)),
        }
        let known = folder.last_known_piece().1;
        ranges.push(RestorableRange {
            folder: folder.name.to_string(),
            timeline: folder.name.timeline,
            cluster: known.cluster.as_deref().map(printable),
            cluster_id: known.origin.as_deref().map(printable),
            first_tx: folder.summary().first_tx,
            newest_state: restorable_state(folder),
            up_to_date_at_us: folder.summary().current_us.filter(|current_us| *current_us > 0),
            why_incomplete: folder.why_incomplete(),
            needs_secret_key: !folder.can_decrypt(known),
            recipients: folder.read_recipients()?,
            writer: known.writer.as_deref().cloned(),
        });
    }
    Ok(RestorableInventory { ranges, faults, remarks })
}

/// Reads the folder's file as a restore does, and verifies its chain.
fn verify(folder: &mut Folder, progress: &mut dyn FnMut(u64, u64)) -> Result<(), ReplicaError> {
    while restorable_state(folder).is_some() && folder.can_decrypt(folder.last_known_piece().1) {
        let fetcher = folder.open_fetcher();
        let mut scan = Scan::up_to(fetcher.as_file(), fetcher.len()).hashed_by(HashBehind::start());
        let scanned = loop {
            match scan.step(PROGRESS_STEP_BYTES, &mut |_: ScanItem<'_>| {}) {
                Ok(ScanStepResult::More) => progress(scan.position().0, fetcher.len()),
                other => break other,
            }
        };
        progress(fetcher.len(), fetcher.len());
        match scanned {
            Ok(_) => {
                folder.record_verified_pieces(&fetcher);
                break;
            }
            Err(error) => folder.drop_piece_of_failed_read(&fetcher, error.into())?,
        }
    }
    folder.verify_all_pieces()
}

/// Reports damaged pieces outside the row: those after a gap, and those of concurrent writers.
fn unused_piece_damage(store: &dyn Store, folder: &Folder) -> Result<Vec<String>, SourceError> {
    let mut damaged = Vec::new();
    let (mut listed, mut row) = (folder.list_pieces(0), folder.row_pieces(0));
    while let Some(piece) = listed.next_piece()? {
        row.seek(piece.from);
        let is_in_row = match row.next_piece() {
            Err(RowError::Store(error)) => return Err(error),
            found => found.is_ok_and(|found| found == Some(piece)),
        };
        let name = &folder.name;
        if !is_in_row
            && !folder.is_known_bad(&piece)
            && let Err(why) = split_off_store_error(get_piece(store, name, &piece))?
        {
            damaged.push(format!("{name}/{piece}, which no restore uses, {why}"));
        }
    }
    Ok(damaged)
}

/// Returns the last transaction before a gap between two ranges of one timeline, and the first one after it. None if
/// there is no gap, the timelines differ, or one of these transactions is unknown.
pub fn gap(
    before: &RestorableRange,
    after: &RestorableRange,
) -> Option<(TransactionRef, TransactionRef)> {
    let last = before.newest_state.as_ref()?.last_tx?;
    let first = after.first_tx?;
    (before.timeline == after.timeline && first.seq > last.seq + 1).then_some((last, first))
}

/// The settings that the cluster had when it last wrote to the archive.
pub fn newest_settings(store: &Arc<dyn Store>) -> Result<BTreeMap<String, String>, SourceError> {
    for folder in ArchiveListing::from_store(store)?.folders.iter_mut().rev() {
        folder.load_end()?;
        if let (Some(_), summary) = folder.last_known_piece() {
            return Ok(summary.settings.clone());
        }
    }
    Ok(BTreeMap::new())
}
