//! Writes the pieces and the head of a folder, once the writer has decided which folder its file belongs to.

use std::time::Instant;

use packmaster_core::clock::START_GRACE_US;
use packmaster_core::replica::ReplicaError;

use super::{ArchiveUpdateRequest, ArchivedPiece, Result, WriteError, WriteOutcome, Writer};
use crate::archive::folder::Folder;
use crate::archive::names::{FolderName, HEAD_OBJECT, NEXT, Piece};
use crate::archive::object::{self, FolderHead, NextFolder, ObjectError, PieceSummary};
use crate::archive::place::FormerRetention;
use crate::archive::proof::ArchiveProof;
use crate::archive::survey::ArchiveListing;
use crate::archive::upload::{self, Upload};
use crate::archive::words;

impl Writer {
    /// Continues the newest folder. If it has lost objects, everything after the first of them is written again.
    pub(super) fn append_to_newest_folder(
        &mut self,
        mut listing: ArchiveListing,
        update: &ArchiveUpdateRequest,
        idle_us: u64,
    ) -> Result<WriteOutcome, WriteError> {
        self.check_not_on_hold()?;
        let folder = listing.folders.last_mut().expect("the file continues this folder");
        self.proof = Some(ArchiveProof::new(&self.bound_store, folder, &folder.name));
        self.store.remove_abandoned_parts();
        let fault = folder.why_incomplete();
        let summary =
            self.initial_upload_summary(folder.summary(), folder.last_known_piece().1, update);
        let last = folder.last_piece();
        let plan =
            upload::plan(&update.replica, last, summary.clone(), self.piece_bytes, u64::MAX)?;
        let recorded_us = folder.summary().current_us.unwrap_or(0);
        let current_us = summary.current_us.unwrap_or(0);
        let is_head_outdated = current_us > recorded_us.saturating_add(idle_us)
            // The recorded time comes from a writer with a fast clock.
            || current_us > 0 && recorded_us > current_us + START_GRACE_US
            || summary.settings != folder.summary().settings;
        let mut added = 0;
        let is_head_behind = folder.head_piece().is_some_and(|head| head.to < folder.end());
        if !plan.pieces.is_empty() || fault.is_some() || is_head_behind || is_head_outdated {
            // From the second object on, a folder without a head counts as damaged.
            let is_single = folder.head().is_none() && fault.is_none() && !plan.pieces.is_empty();
            if is_single && let Some(last) = last {
                self.put_head(folder, &last, folder.summary())?;
            }
            added = self.upload_pieces(folder, update, &plan.pieces)?;
            let unchanged = PieceSummary { writer: folder.summary().writer.clone(), ..summary };
            let newest = plan.pieces.last().cloned().or(last.map(|last| (last, unchanged)));
            let (last, summary) = newest.expect("a file is not empty");
            let head = self.put_head(folder, &last, &summary)?;
            let pieces: Vec<_> = plan.pieces.iter().map(|(piece, _)| *piece).collect();
            folder.extend(&pieces, summary, Some(head));
        }
        if let Some(fault) = fault {
            self.pending_messages.push(format!("{fault}; it was written again from the replica"));
            self.mended_at = Some(Instant::now());
        }
        self.finish_update(listing, update, None)?;
        Ok(WriteOutcome::Added(added))
    }

    pub(super) fn write_new_folder(
        &mut self,
        mut listing: ArchiveListing,
        name: FolderName,
        update: &ArchiveUpdateRequest,
    ) -> Result<WriteOutcome, WriteError> {
        self.check_not_on_hold()?;
        let before = listing.folders.last();
        // An empty place proves nothing: another database's archive may be mounted there later.
        self.proof = before.map(|before| ArchiveProof::new(&self.bound_store, before, &name));
        self.store.remove_abandoned_parts();
        let is_rollback = before.is_some_and(|before| before.name.timeline != name.timeline);
        let earlier = before.map_or_default(|before| before.last_known_piece().1.clone());
        let inherited = if is_rollback { PieceSummary::default() } else { earlier.clone() };
        let summary = self.initial_upload_summary(&PieceSummary::default(), &inherited, update);
        let last_us = earlier.last_transaction().map_or(0, |last| last.time_us);
        let plan = upload::plan(&update.replica, None, summary, self.piece_bytes, last_us)?;
        let mut folder = listing.take_unfinished_or_new(&self.store, name);
        let added = self.upload_pieces(&folder, update, &plan.pieces)?;
        let (last, summary) = plan.pieces.last().cloned().expect("a file is not empty");
        // Another writer may have begun the same folder meanwhile.
        let mut listed = folder.list_pieces(0);
        listed.next_piece()?;
        let has_several =
            listed.peek()?.is_some() || !matches!(folder.read_head()?, Err(ObjectError::Missing));
        let head = has_several.then(|| self.put_head(&folder, &last, &summary)).transpose()?;
        // A restore by time must not get the states of a rival.
        let own_until_us = self.own_history_until_us().filter(|_| self.diverged_folder.is_some());
        let since_us = own_until_us.or(plan.first_newer_time_us).or(summary.current_us);
        let since_us = since_us.filter(|_| is_rollback);
        if !is_rollback
            && let Some((from, to)) = earlier.last_transaction().zip(summary.first_tx)
            && to.seq > from.seq + 1
        {
            let from = words::point(from);
            let to = words::point(to);
            let gap =
                format!("it lacks the states between {from} and {to}, which a pack has removed");
            self.pending_messages.push(gap);
        }
        let pieces: Vec<_> = plan.pieces.iter().map(|(piece, _)| *piece).collect();
        folder.extend(&pieces, summary, head);
        listing.folders.push(folder);
        let is_doubtful = listing.broken_link_error.take().is_some();
        if is_doubtful && let [.., before, _] = &mut listing.folders[..] {
            before.next = Err(ObjectError::Missing);
        }
        self.finish_update(listing, update, since_us)?;
        // The next update looks for a rival folder.
        self.cached_listing = None;
        Ok(WriteOutcome::Added(added))
    }

    fn upload_pieces(
        &self,
        folder: &Folder,
        update: &ArchiveUpdateRequest,
        pieces: &[(Piece, PieceSummary)],
    ) -> Result<u64, ReplicaError> {
        // After a failure, upload one piece at a time: on a very slow link, parallel uploads would all time out.
        let parallel_uploads = if self.has_last_update_failed { 1 } else { self.parallel_uploads };
        let (folder, may_have_pieces) = (&folder.name, folder.may_have_later_pieces());
        let (store, uploaded_offset) = (&*self.store, &*self.uploaded_offset);
        let upload = Upload { store, folder, may_have_pieces, parallel_uploads, uploaded_offset };
        upload.run(&update.replica, pieces)
    }

    /// The summary from which an upload starts. The file position comes from `position`. The origin and the cluster
    /// name come from `update`, or else from `known`.
    fn initial_upload_summary(
        &self,
        position: &PieceSummary,
        known: &PieceSummary,
        update: &ArchiveUpdateRequest,
    ) -> PieceSummary {
        PieceSummary {
            origin: update.replica.origin.map(|origin| origin.to_string()).or(known.origin.clone()),
            cluster: update.cluster.clone().or(known.cluster.clone()),
            current_us: Some(update.up_to_date_at.map_or(0, |current| current.wall_us)),
            encrypted: self.store.encryption_keys().has_recipients(),
            recipients: self.store.encryption_keys().recipient_names.clone(),
            settings: self.cluster_settings.clone().unwrap_or_else(|| known.settings.clone()),
            writer: self.place.clone().map(Box::new),
            former_retention: FormerRetention::after(known, self.place.as_ref()),
            ..position.clone()
        }
    }

    /// Writes the folder's head, unless another writer's head already reaches further.
    fn put_head(&self, folder: &Folder, last: &Piece, state: &PieceSummary) -> Result<FolderHead> {
        let head = FolderHead { last_piece_name: last.to_string(), summary: state.clone() };
        let there = folder.read_head()?.ok().and_then(|head| Piece::parse(&head.last_piece_name));
        if there.is_none_or(|there| there.to <= last.to) {
            let object = object::encode_without_payload(&folder.name, HEAD_OBJECT, &head);
            object::write_and_read_back(&*self.store, &folder.name, HEAD_OBJECT, object)?;
        }
        Ok(head)
    }

    /// Records the end of an update, and links the previous folder to the newest, so that a loss of the newest is
    /// noticed.
    fn finish_update(
        &mut self,
        mut listing: ArchiveListing,
        update: &ArchiveUpdateRequest,
        timeline_began_us: Option<u64>,
    ) -> Result<()> {
        if let [.., before, newest] = &mut listing.folders[..]
            && !before.has_next()
        {
            let next = NextFolder { folder: newest.name.to_string(), timeline_began_us };
            let object = object::encode_without_payload(&before.name, NEXT, &next);
            object::write_and_read_back(&*self.store, &before.name, NEXT, object)?;
            before.next = Ok(next);
        }
        let newest = listing.folders.last().expect("a folder was written");
        let piece = newest.last_piece().expect("a file is not empty");
        let folder = newest.name.clone();
        self.last_archived_piece =
            Some(ArchivedPiece { replica_copy_number: update.replica.copy, folder, piece });
        self.is_last_file_compared = true;
        self.diverged_folder = None;
        self.audit = None;
        self.is_large = listing.is_large();
        self.proof = Some(ArchiveProof::new(&self.bound_store, newest, &newest.name));
        self.bound_store.record_as_own();
        self.cached_listing = Some(listing);
        Ok(())
    }
}
