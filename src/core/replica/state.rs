//! Opens an existing replica, and keeps its note.

use std::sync::Arc;

use super::note::ReplicaResumeNote;
use super::pull::STEP_BYTES;
use super::watch::ReplicaScrubPass;
use super::{FileOffer, Origin, Replica, ReplicaError, SharedSource, locked};
use crate::shelf::{Scan, ScanItem, ScanResumePoint, ScanStepResult, ShelfError};
use crate::storage::again::write_again;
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
    pub reached: ScanResumePoint,
    /// The identity of the source's file with which the replica was last compared.
    pub of: Option<String>,
    /// That source file, if the last round has found the replica to be a prefix of it.
    pub offer: Option<FileOffer>,
    pub origin: Option<Origin>,
    pub archived: Option<String>,
    /// The replica is certainly durable up to this offset.
    pub synced: u64,
    /// Something else may have written to the replica, and it has not been compared with its source since.
    pub is_changed: bool,
    /// Why a part of the replica that was complete cannot be read any more.
    pub damage: Option<String>,
    /// The note found beside the replica, even if it does not match. Dropped after the first round.
    pub note: Option<ReplicaResumeNote>,
    noted: Option<ReplicaResumeNote>,
    pub pass: Option<ReplicaScrubPass>,
}

impl Replica {
    /// Opens the replica if it exists and is not open. Each round does this too.
    pub fn load(&mut self) -> Result<(), ReplicaError> {
        self.watch.look();
        self.state = match self.state.take() {
            Some(state) if state.file.is_named(&self.name)? => Some(state),
            Some(_) => {
                self.copies += 1;
                self.open()?
            }
            None => self.open()?,
        };
        Ok(())
    }

    /// The file after the last round, and the end of its last complete transaction.
    pub fn file(&self) -> Option<(Arc<dyn DiskFile>, u64)> {
        self.state.as_ref().map(|state| (state.file.clone(), state.reached.end))
    }

    /// The open replica, unless it may be damaged.
    pub fn held(&self) -> Option<ReplicaFile> {
        // Only the source can tell whether a plain file has the right bytes.
        let is_sound = |state: &&ReplicaState| {
            state.damage.is_none() && (!state.is_changed || state.reached.chain().is_some())
        };
        self.state.as_ref().filter(is_sound).map(|state| state.held(self.copies))
    }

    /// Sets `ReplicaFile::archived`, unless the replica has been replaced since `copy`.
    pub fn note_archived(&mut self, copy: u64, object: String) {
        if let Some(state) = &mut self.state
            && copy == self.copies
        {
            state.archived = Some(object);
        }
    }

    /// Writes the note, unless it is up to date.
    pub fn keep_note(&mut self) -> Result<(), DiskError> {
        let is_known =
            |state: &&mut ReplicaState| state.synced == state.reached.end && state.damage.is_none();
        let Some(state) = self.state.as_mut().filter(is_known) else { return Ok(()) };
        let stamp = if state.is_changed { None } else { self.watch.trusted_stamp() };
        let is_current = state.noted.as_ref().is_some_and(|noted| {
            (noted.synced, &noted.stamp, &noted.archived) == (state.synced, &stamp, &state.archived)
                && noted.origin == state.origin.map(|origin| origin.to_string())
        });
        if !is_current {
            let mut note = state.to_note()?;
            note.stamp = stamp;
            note.write(&*self.disk, &self.name)?;
            state.noted = Some(note);
        }
        Ok(())
    }

    /// Opens the existing replica; None if there is none.
    fn open(&mut self) -> Result<Option<ReplicaState>, ReplicaError> {
        if !self.disk.exists(&self.name)? {
            return Ok(None);
        }
        let file = self.disk.open(&self.name)?;
        let len = file.len()?;
        if len == 0 {
            return Ok(None);
        }
        let note = ReplicaResumeNote::read(&*self.disk, &self.name)?;
        let fitting = match &note {
            Some(note) if note.fits(&*file)? => Some(note.clone()),
            _ => None,
        };
        let stamp = fitting.as_ref().and_then(|note| note.stamp.as_deref());
        let is_changed = self.watch.is_changed_since(stamp);
        let noted = fitting.as_ref().and_then(ReplicaResumeNote::reached);
        let mut scan = match noted {
            Some(reached) if !is_changed && !self.options.verify_all => {
                Scan::going_on(file.clone(), len, &reached)
            }
            _ => Scan::up_to(file.clone(), len),
        };
        let error = loop {
            match scan.step(STEP_BYTES, &mut |_: ScanItem<'_>| {}) {
                Ok(ScanStepResult::More) => (self.progress)(scan.position().0, len),
                Ok(_) => break None,
                Err(error) => break Some(error),
            }
        };
        let reached = match error {
            // After a power failure, some bytes may be missing, or the disk has damaged them. The source has the right
            // ones. The present ones are saved (`clear_rest`).
            None | Some(ShelfError::Corrupt { .. }) => scan.reached().unwrap_or_default(),
            Some(_) => ScanResumePoint::default(),
        };
        let was_complete = note.as_ref().map_or(0, |note| note.synced.min(len));
        let damage = (reached.end == 0 || reached.end < was_complete).then(|| match error {
            Some(error) => error.to_string(),
            None => format!("the transaction at offset {} is not complete any more", reached.end),
        });
        Ok(Some(ReplicaState {
            file,
            reached,
            of: fitting.as_ref().map(|note| note.source.clone()),
            offer: None,
            origin: fitting.as_ref().and_then(origin_of),
            archived: fitting.as_ref().and_then(|note| note.archived.clone()),
            synced: noted.map_or(0, |noted| noted.end.min(reached.end)),
            is_changed,
            damage,
            note,
            noted: fitting,
            pass: None,
        }))
    }
}

fn origin_of(note: &ReplicaResumeNote) -> Option<Origin> {
    Origin::from_hex(note.origin.as_deref()?)
}

impl ReplicaState {
    /// The state of a new copy that is durable up to the end of `reached`.
    pub fn fresh(
        file: Arc<dyn DiskFile>,
        reached: ScanResumePoint,
        offer: &FileOffer,
    ) -> ReplicaState {
        ReplicaState {
            file,
            reached,
            of: Some(offer.identity.clone()),
            offer: None,
            origin: None,
            archived: None,
            synced: reached.end,
            is_changed: false,
            damage: None,
            note: None,
            noted: None,
            pass: None,
        }
    }

    pub fn held(&self, copy: u64) -> ReplicaFile {
        let archived = self.archived.clone();
        let end = self.reached.end;
        ReplicaFile { file: self.file.clone(), end, origin: self.origin, copy, archived }
    }

    pub fn to_note(&self) -> Result<ReplicaResumeNote, DiskError> {
        let source = self.of.as_deref().unwrap_or_default();
        let mut note =
            ReplicaResumeNote::of(&*self.file, source, self.reached.end, Some(&self.reached))?;
        note.origin = self.origin.map(|origin| origin.to_string());
        note.archived = self.archived.clone();
        Ok(note)
    }

    pub fn compared_with(&mut self, source: &SharedSource, offer: &FileOffer) {
        self.offer = Some(offer.clone());
        self.origin =
            locked(source).provenance().and_then(|reported| reported.origin).or(self.origin);
    }

    /// For a replica that is not a prefix of any of `offers`: describes its damage, if its note shows that the source
    /// is still the same database. Otherwise None.
    pub fn damage_beside(
        &self,
        source: &SharedSource,
        offers: &[FileOffer],
    ) -> Result<Option<String>, ReplicaError> {
        let Some(note) = &self.note else { return Ok(None) };
        let is_plain = self.reached.chain().is_none();
        let may_differ = is_plain && self.is_changed && self.reached.end == note.synced;
        if self.damage.is_none() && !may_differ {
            return Ok(None);
        }
        let origin = locked(source).provenance().and_then(|reported| reported.origin);
        let mut is_same = self.damage.is_some() && origin.is_some() && origin == origin_of(note);
        for offer in offers {
            is_same = is_same || note.fits_offer(source, offer)?;
        }
        let differs = || "its bytes differ from those of its source".to_owned();
        Ok(is_same.then(|| self.damage.clone().unwrap_or_else(differs)))
    }

    /// For a replica that is longer than `offer`: whether another program has appended the additional bytes.
    pub fn was_extended(&self, offer: &FileOffer) -> bool {
        let is_explained =
            |note: &ReplicaResumeNote| note.source != offer.identity || note.synced > offer.len;
        self.is_changed && !self.note.as_ref().is_none_or(is_explained)
    }

    /// Writes the unsynced bytes again, durably. Bytes that an earlier run has written but not synced may be only in
    /// the page cache, even if they can be read (see `storage::again`).
    pub fn make_durable(&mut self) -> Result<(), DiskError> {
        if self.synced < self.reached.end {
            write_again(&*self.file, self.synced, self.reached.end)?;
            self.synced = self.reached.end;
        }
        Ok(())
    }

    pub fn newest(&self) -> Option<(u64, u64)> {
        self.reached.sealed.map(|(_, tip)| (tip.seq.0, self.reached.time_us))
    }
}
