//! Opens an existing replica, and keeps its note.

use std::sync::Arc;

use super::note::ReplicaResumeNote;
use super::pull::VERIFY_BYTES_PER_STEP;
use super::watch::ReplicaScrubPass;
use super::{FileOffer, Origin, Replica, ReplicaError, SharedSource, locked};
use crate::shelf::{Scan, ScanItem, ScanResumePoint, ScanStepResult, ShelfError};
use crate::storage::again::rewrite_and_sync_range;
use crate::storage::{DiskError, DiskFile};

/// A file that is or was the replica, for the writer of an archive.
#[derive(Clone)]
pub struct ReplicaFile {
    /// The file, which may be longer than `end`.
    pub file: Arc<dyn DiskFile>,
    /// The end of the last complete transaction.
    pub end: u64,
    /// The cluster that the file was last compared with.
    pub origin: Option<Origin>,
    /// Counts the times that the replica was created or replaced. Files with the same number follow each other by
    /// packs.
    pub copy: u64,
    /// An object of an archive that was a part of this file, or of one from which this file follows by packs.
    pub archived: Option<String>,
}

/// The state of a replica.
pub(super) struct ReplicaState {
    pub file: Arc<dyn DiskFile>,
    /// How far the replica is verified. `end` is 0 if the file cannot be read at all.
    pub verified_end: ScanResumePoint,
    /// The identity of the source's file with which the replica was last compared.
    pub source_identity: Option<String>,
    /// That source file, if the last round has found the replica to be a prefix of it.
    pub matching_source_file: Option<FileOffer>,
    pub cluster_id: Option<Origin>,
    pub archived_object_name: Option<String>,
    /// The replica is certainly durable up to this offset.
    pub synced_offset: u64,
    /// Something else may have written to the replica, and it has not been compared with its source since.
    pub maybe_changed: bool,
    /// Why a part of the replica that was complete cannot be read any more.
    pub damage_reason: Option<String>,
    /// The note found beside the replica, even if it does not match. Dropped after the first round.
    pub note_found_at_open: Option<ReplicaResumeNote>,
    last_written_note: Option<ReplicaResumeNote>,
    pub running_scrub: Option<ReplicaScrubPass>,
}

impl Replica {
    /// Opens the replica if it exists and is not open. Each round does this too.
    pub fn load(&mut self) -> Result<(), ReplicaError> {
        self.change_detector.detect_external_change();
        self.open_state = match self.open_state.take() {
            Some(state) if state.file.is_named(&self.file_name)? => Some(state),
            Some(_) => {
                self.replacement_count += 1;
                self.open_existing()?
            }
            None => self.open_existing()?,
        };
        Ok(())
    }

    /// The file after the last round, and the end of its last complete transaction.
    pub fn file(&self) -> Option<(Arc<dyn DiskFile>, u64)> {
        self.open_state.as_ref().map(|state| (state.file.clone(), state.verified_end.end))
    }

    /// The open replica, unless it may be damaged.
    pub fn undamaged_file(&self) -> Option<ReplicaFile> {
        // Only the source can tell whether a plain file has the right bytes.
        let is_sound = |state: &&ReplicaState| {
            state.damage_reason.is_none()
                && (!state.maybe_changed || state.verified_end.chain().is_some())
        };
        let state = self.open_state.as_ref().filter(is_sound)?;
        Some(state.to_replica_file(self.replacement_count))
    }

    /// Sets `ReplicaFile::archived`, unless the replica has been replaced since `copy`.
    pub fn note_archived(&mut self, copy: u64, object: String) {
        if let Some(state) = &mut self.open_state
            && copy == self.replacement_count
        {
            state.archived_object_name = Some(object);
        }
    }

    /// Writes the note, unless it is up to date.
    pub fn keep_note(&mut self) -> Result<(), DiskError> {
        let is_known = |state: &&mut ReplicaState| {
            state.synced_offset == state.verified_end.end && state.damage_reason.is_none()
        };
        let Some(state) = self.open_state.as_mut().filter(is_known) else { return Ok(()) };
        let stamp = if state.maybe_changed { None } else { self.change_detector.trusted_stamp() };
        let is_current = state.last_written_note.as_ref().is_some_and(|noted| {
            (noted.synced, &noted.file_change_stamp, &noted.archived)
                == (state.synced_offset, &stamp, &state.archived_object_name)
                && noted.cluster_id_hex == state.cluster_id.map(|origin| origin.to_string())
        });
        if !is_current {
            let mut note = state.to_note()?;
            note.file_change_stamp = stamp;
            note.write(&*self.disk, &self.file_name)?;
            state.last_written_note = Some(note);
        }
        Ok(())
    }

    /// Opens the existing replica; None if there is none.
    fn open_existing(&mut self) -> Result<Option<ReplicaState>, ReplicaError> {
        ReplicaResumeNote::check_name_is_free(&*self.disk, &self.file_name)?;
        if !self.disk.exists(&self.file_name)? {
            return Ok(None);
        }
        let file = self.disk.open(&self.file_name)?;
        let len = file.len()?;
        if len == 0 {
            return Ok(None);
        }
        let note = ReplicaResumeNote::read(&*self.disk, &self.file_name)?;
        let fitting = match &note {
            Some(note) if note.matches_file(&*file)? => Some(note.clone()),
            _ => None,
        };
        let stamp = fitting.as_ref().and_then(|note| note.file_change_stamp.as_deref());
        let maybe_changed = self.change_detector.must_reread_at_open(stamp);
        let noted = fitting.as_ref().and_then(ReplicaResumeNote::resume_point);
        let mut scan = match noted {
            Some(reached) if !maybe_changed && !self.options.verify_all => {
                Scan::resume_from(file.clone(), len, &reached)
            }
            _ => Scan::up_to(file.clone(), len),
        };
        let error = loop {
            match scan.step(VERIFY_BYTES_PER_STEP, &mut |_: ScanItem<'_>| {}) {
                Ok(ScanStepResult::More) => (self.on_progress)(scan.position().0, len),
                Ok(_) => break None,
                Err(error) => break Some(error),
            }
        };
        let reached = match error {
            // After a power failure, some bytes may be missing, or the disk has damaged them. The source has the right
            // ones. The present ones are saved (`cut_incomplete_tail`).
            None | Some(ShelfError::Corrupt { .. }) => scan.reached().unwrap_or_default(),
            Some(_) => ScanResumePoint::default(),
        };
        let was_complete = note.as_ref().map_or(0, |note| note.synced.min(len));
        let damage_reason = (reached.end == 0 || reached.end < was_complete).then(|| match error {
            Some(error) => error.to_string(),
            None => format!("the transaction at offset {} is not complete any more", reached.end),
        });
        Ok(Some(ReplicaState {
            file,
            verified_end: reached,
            source_identity: fitting.as_ref().map(|note| note.source.clone()),
            matching_source_file: None,
            cluster_id: fitting.as_ref().and_then(parse_note_cluster_id),
            archived_object_name: fitting.as_ref().and_then(|note| note.archived.clone()),
            synced_offset: noted.map_or(0, |noted| noted.end.min(reached.end)),
            maybe_changed,
            damage_reason,
            note_found_at_open: note,
            last_written_note: fitting,
            running_scrub: None,
        }))
    }
}

fn parse_note_cluster_id(note: &ReplicaResumeNote) -> Option<Origin> {
    Origin::from_hex(note.cluster_id_hex.as_deref()?)
}

impl ReplicaState {
    /// The state of a new copy that is durable up to `verified_end`.
    pub fn for_new_copy(
        file: Arc<dyn DiskFile>,
        verified_end: ScanResumePoint,
        offer: &FileOffer,
    ) -> ReplicaState {
        ReplicaState {
            file,
            verified_end,
            source_identity: Some(offer.identity.clone()),
            matching_source_file: None,
            cluster_id: None,
            archived_object_name: None,
            synced_offset: verified_end.end,
            maybe_changed: false,
            damage_reason: None,
            note_found_at_open: None,
            last_written_note: None,
            running_scrub: None,
        }
    }

    pub fn to_replica_file(&self, copy: u64) -> ReplicaFile {
        let archived = self.archived_object_name.clone();
        let end = self.verified_end.end;
        ReplicaFile { file: self.file.clone(), end, origin: self.cluster_id, copy, archived }
    }

    pub fn to_note(&self) -> Result<ReplicaResumeNote, DiskError> {
        let source = self.source_identity.as_deref().unwrap_or_default();
        let reached = &self.verified_end;
        let mut note =
            ReplicaResumeNote::for_file(&*self.file, source, reached.end, Some(reached))?;
        note.cluster_id_hex = self.cluster_id.map(|origin| origin.to_string());
        note.archived = self.archived_object_name.clone();
        Ok(note)
    }

    pub fn record_matching_source(&mut self, source: &SharedSource, offer: &FileOffer) {
        self.matching_source_file = Some(offer.clone());
        self.cluster_id =
            locked(source).provenance().and_then(|reported| reported.origin).or(self.cluster_id);
    }

    /// For a replica that is not a prefix of any of `offers`: describes its damage, if its note shows that the source
    /// is still the same database. Otherwise None.
    pub fn damage_if_same_database(
        &self,
        source: &SharedSource,
        offers: &[FileOffer],
    ) -> Result<Option<String>, ReplicaError> {
        let Some(note) = &self.note_found_at_open else { return Ok(None) };
        let is_plain = self.verified_end.chain().is_none();
        let may_differ = is_plain && self.maybe_changed && self.verified_end.end == note.synced;
        if self.damage_reason.is_none() && !may_differ {
            return Ok(None);
        }
        let origin = locked(source).provenance().and_then(|reported| reported.origin);
        let mut is_same = self.damage_reason.is_some()
            && origin.is_some()
            && origin == parse_note_cluster_id(note);
        for offer in offers {
            is_same = is_same || note.matches_source_file(source, offer)?;
        }
        let differs = || "its bytes differ from those of its source".to_owned();
        Ok(is_same.then(|| self.damage_reason.clone().unwrap_or_else(differs)))
    }

    /// For a replica that is longer than `offer`: whether another program has appended the additional bytes.
    pub fn was_extended_externally(&self, offer: &FileOffer) -> bool {
        let is_explained =
            |note: &ReplicaResumeNote| note.source != offer.identity || note.synced > offer.len;
        self.maybe_changed && !self.note_found_at_open.as_ref().is_none_or(is_explained)
    }

    /// Writes the unsynced bytes again, durably. Bytes that an earlier run has written but not synced may be only in
    /// the page cache, even if they can be read (see `storage::again`).
    pub fn make_durable(&mut self) -> Result<(), DiskError> {
        if self.synced_offset < self.verified_end.end {
            rewrite_and_sync_range(&*self.file, self.synced_offset, self.verified_end.end)?;
            self.synced_offset = self.verified_end.end;
        }
        Ok(())
    }

    pub fn newest_seq_and_time_us(&self) -> Option<(u64, u64)> {
        self.verified_end.sealed.map(|(_, tip)| (tip.seq.0, self.verified_end.time_us))
    }
}
