//! Finds out where the archive ends, at a cost that does not grow with its age.
//!
//! While the names of the folders and the newest folder each fit into a page, every update lists them. Of a larger
//! archive, the writer lists only the end, and only when `head`, `next` or the last piece is not what it has left
//! there. What lies before the end is listed in the background, and reaches the writer as an `Audit`.

use std::sync::Arc;
use std::time::Instant;

use packmaster_core::replica::Origin;

use super::{ArchiveUpdateRequest, ArchivedPiece, Result, WriteError, Writer};
use crate::archive::audit::Audit;
use crate::archive::bound_store::BoundStore;
use crate::archive::folder::Folder;
use crate::archive::names::FolderName;
use crate::archive::object::PieceSummary;
use crate::archive::relation::FileToArchive;
use crate::archive::store::Store;
use crate::archive::survey::ArchiveListing;

impl Writer {
    /// Whether a fault before the archive's end would go unnoticed without an `Audit`.
    pub fn needs_audits(&self) -> bool {
        self.is_large
    }

    /// Lets the next update act on what `audit` has found. Returns whether there is something to act on.
    pub fn accept_audit(&mut self, audit: Audit) -> bool {
        let is_outdated = self.mended_at.is_some_and(|at| at >= audit.began);
        self.audit = (audit.has_findings() && !is_outdated).then_some(audit);
        self.audit.is_some()
    }

    /// `store` as another thread may use it: confined to the archive that this writer continues. None if there is none.
    pub fn confine_to_own_archive(&self, store: Arc<dyn Store>) -> Option<Arc<dyn Store>> {
        let store = BoundStore::new(store);
        self.proof.as_ref()?.bind(&store);
        Some(store)
    }

    /// Turns to the directory that is at the archive's path now. Nothing is known about another one than before.
    pub(super) fn bind_to_present_directory(&mut self) {
        if self.bound_store.bind_to_present() {
            self.cached_listing = None;
            self.audit = None;
            self.proof = None;
        }
    }

    /// Lists the newest folders, and the end of the last one. `archived` is as in `ReplicaFile`.
    fn list_end(&self, archived: Option<&str>) -> Result<ArchiveListing> {
        let noted = archived.and_then(|object| FolderName::parse(object.split('/').next()?));
        let rival = self.audit.as_ref().and_then(|audit| audit.rival.as_ref());
        let expected = self.expected_end.as_ref().and_then(|end| end.folder.as_ref());
        let own = self.last_archived_piece.as_ref().map(|last| &last.folder).or(noted.as_ref());
        let known = rival.or(expected.max(own));
        let mut listing = ArchiveListing::of_newest_folders(&self.store, known)?;
        listing.folders.last_mut().map_or(Ok(()), Folder::load_end)?;
        Ok(listing)
    }

    /// The generation and seq at which the archive ends; None unless it belongs to the cluster with this origin.
    pub(crate) fn last_generation_and_seq(
        &mut self,
        origin: Option<Origin>,
    ) -> Result<Option<(u64, u64)>> {
        self.bind_to_present_directory();
        let mut listing = self.list_end(None)?;
        self.add_audited_fault(&mut listing)?;
        let Some(summary) = listing.folders.last().map(Folder::summary) else { return Ok(None) };
        let is_ours = summary.origin == origin.map(|origin| origin.to_string());
        let end = summary.chain_tip().map(|last| (last.generation, last.seq));
        Ok(if is_ours { end } else { None })
    }

    /// The present state of the archive or, after an undecided update, the state that this update saw.
    pub(super) fn current_listing(
        &mut self,
        update: &ArchiveUpdateRequest,
    ) -> Result<ArchiveListing, WriteError> {
        if let Some(listing) = self.cached_listing.take() {
            let is_later =
                update.up_to_date_at.is_some_and(|current| current.instant > self.listed_at);
            if self.was_last_update_undecided && is_later {
                return Ok(listing);
            }
            let is_doubted = self.was_last_update_undecided || self.audit.is_some();
            if let Some(newest) =
                listing.folders.last().filter(|_| listing.is_large() && !is_doubted)
                && newest.is_end_unchanged()?
            {
                self.listed_at = Instant::now();
                return Ok(listing);
            }
        }
        let mut listing = self.list_end(update.replica.archived.as_deref())?;
        if let Some(newest) = listing.folders.last_mut() {
            if self.must_verify_all_pieces {
                newest.verify_all_pieces()?
            } else {
                newest.verify_pieces_after_head()?
            }
        }
        self.add_audited_fault(&mut listing)?;
        self.listed_at = Instant::now();
        let summary = listing.folders.last().map(|newest| newest.last_known_piece().1);
        let last_us = summary.and_then(PieceSummary::last_transaction).map(|last| last.time_us);
        let current_us = summary.and_then(|summary| summary.current_us);
        self.archive_end_at_start_us.get_or_insert(current_us.max(last_us).unwrap_or(0));
        Ok(listing)
    }

    fn add_audited_fault(&self, listing: &mut ArchiveListing) -> Result<()> {
        let faulty = self.audit.as_ref().and_then(|audit| audit.faulty_folder.as_ref());
        let Some((newest, faulty)) = listing.folders.last_mut().zip(faulty) else { return Ok(()) };
        // Somebody may have ended a fork by removing one of its branches.
        let mut is_there = newest.name == faulty.name;
        for piece in faulty.conflicting_piece.iter().chain(&faulty.last_piece()) {
            is_there = is_there && newest.has_object(piece)?;
        }
        if is_there {
            newest.adopt_fault_of(faulty);
        }
        Ok(())
    }

    pub(super) fn check_is_expected_archive(
        &self,
        listing: &ArchiveListing,
    ) -> Result<(), WriteError> {
        let why = match self.expected_end.as_ref().and_then(|end| end.why_not_reached(listing)) {
            None => self.why_directory_is_foreign()?,
            why => why,
        };
        why.map_or(Ok(()), |why| Err(WriteError::Missing(why)))
    }

    /// Why a directory that has appeared at the archive's path is not the archive that this writer has written.
    fn why_directory_is_foreign(&self) -> Result<Option<String>> {
        let last =
            self.last_archived_piece.as_ref().filter(|_| self.bound_store.is_in_new_directory());
        let Some(ArchivedPiece { folder, piece, .. }) = last else { return Ok(None) };
        let listing = ArchiveListing::from_store(&self.store)?;
        // Another writer of this database may have gone on, and pruned that folder.
        let is_pruned = listing.folders.first().is_some_and(|oldest| {
            oldest.name > *folder && oldest.name.database_id == folder.database_id
        });
        let is_own = is_pruned || listing.has(folder, Some(*piece))?;
        Ok((!is_own).then(|| {
            format!("another directory is at its path, without what was last written to {folder}")
        }))
    }

    /// Returns the offset up to which `file` was compared with `newest` before. Lists the later pieces for which no
    /// hash stands.
    pub(super) fn load_uncompared_pieces(
        &self,
        newest: &mut Folder,
        file: &FileToArchive<'_>,
    ) -> Result<u64> {
        let mut compared_to = 0;
        if let Some((folder, piece)) = file.parse_last_archived()
            && folder == newest.name
            && newest.row_has(&piece)?
        {
            if self.is_last_file_compared {
                compared_to = piece.to;
            } else if newest.is_large() {
                // The replica's note says that an earlier process has compared them.
                compared_to = piece.from;
            }
        }
        while *file.base == newest.name.base
            && let unproved_from = compared_to.max(end_of_hashed_bytes(newest))
            && unproved_from < newest.row_start()
        {
            newest.load_from(unproved_from)?;
        }
        Ok(compared_to)
    }
}

/// The folder's name has the hash of the base, and a chain stands for all bytes before it.
fn end_of_hashed_bytes(folder: &Folder) -> u64 {
    let summary = folder.last_known_piece().1;
    match summary.state {
        None => folder.end(),
        Some(_) => summary.covering_chain().map_or(0, |tip| tip.offset),
    }
}
