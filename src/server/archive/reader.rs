//! An archive as the source of a replica.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::Duration;

use super::names::FolderName;
use crate::false_times;
use crate::system::lock;
use indicatif::HumanBytes;
use packmaster_core::replica::{
    FileOffer, Origin, Provenance, Replica, ReplicaError, Report, SharedSource, Source, SourceError,
};
use packmaster_core::shelf::Moment;
use packmaster_core::storage::DiskFile;
use packmaster_core::types::Chain;
use sha1::{Digest, Sha1};

use super::choice::{self, FolderUpToPiece, RestoreObstacle, VerifiedState};
use super::encoding::NEEDS_IDENTITY_MESSAGE;
use super::fetch::Fetcher;
use super::folder::Folder;
use super::object::PieceSummary;
use super::store::Store;
use super::survey::{ArchiveListing, NOT_AN_ARCHIVE};
use super::words;

const HASH_CHUNK_BYTES: u64 = 1 << 20;

/// Which state of an archive to take; by default the newest.
#[derive(Clone, Default)]
pub struct RestorePoint {
    pub moment: Option<Moment>,
    pub up_to: Option<FolderUpToPiece>,
    /// Whether to offer older folders too, because an existing replica may need the files from before packs.
    pub has_older: bool,
}

#[derive(Debug)]
pub enum RestoreError {
    /// The archive does not have the requested state. `fallback_state` is the newest complete state before it.
    Lacks {
        why: String,
        fallback_state: Option<Box<VerifiedState>>,
    },
    Other(ReplicaError),
}

impl<E: Into<ReplicaError>> From<E> for RestoreError {
    fn from(error: E) -> RestoreError {
        RestoreError::Other(error.into())
    }
}

/// Offers the folders of an archive as files from which a replica can be updated.
pub struct Reader {
    store: Arc<dyn Store>,
    /// The location of the archive, as the user has named it.
    location: String,
    restore_point: RestorePoint,
    /// The last listing of the archive. If None, the next list of files comes from a new listing.
    listing: Option<ArchiveListing>,
    /// The offered folders by their index in the listing, the newest first.
    offered_folders: Vec<(usize, Fetcher)>,
    restore_obstacle: Option<RestoreObstacle>,
    /// What an interrupted restore has left.
    partial_copy: Option<Arc<dyn DiskFile>>,
}

impl Reader {
    pub fn new(store: Arc<dyn Store>, place: &str, point: RestorePoint) -> Arc<Mutex<Reader>> {
        Arc::new(Mutex::new(Reader {
            store,
            location: place.to_owned(),
            restore_point: point,
            listing: None,
            offered_folders: Vec::new(),
            restore_obstacle: None,
            partial_copy: None,
        }))
    }

    fn refusal_with_location(&self, why: &str) -> SourceError {
        SourceError::Refused(format!("{}: {why}", self.location))
    }

    fn add_location_to_error(&self, error: SourceError) -> SourceError {
        match error {
            SourceError::Lost(why) => SourceError::Lost(format!("{}: {why}", self.location)),
            SourceError::Refused(why) => self.refusal_with_location(&why),
        }
    }

    fn list_eligible_folders(&self) -> Result<ArchiveListing, SourceError> {
        let refused = |why: String| Err(SourceError::Refused(why));
        let mut listing = ArchiveListing::from_store(&self.store)?;
        if listing.folders.is_empty() {
            let unfinished = listing.unfinished.first().map(Folder::why_unfinished);
            return refused(unfinished.unwrap_or_else(|| NOT_AN_ARCHIVE.to_owned()));
        }
        let Some(up_to) = &self.restore_point.up_to else { return Ok(listing) };
        listing.folders.retain(|folder| folder.name == up_to.folder);
        listing.broken_link_error = None;
        let exists = match (listing.folders.first_mut(), &up_to.piece) {
            (Some(folder), Some(piece)) => folder.load_up_to(piece)?,
            (folder, _) => folder.is_some(),
        };
        if exists { Ok(listing) } else { refused(format!("there is no {up_to}")) }
    }

    fn choose_offered_folders(&mut self) -> Result<(), SourceError> {
        self.offered_folders.clear();
        let listing = match &mut self.listing {
            Some(listing) => listing,
            None => self.listing.insert(self.list_eligible_folders()?),
        };
        let chosen = match choice::choose(listing, self.restore_point.moment)? {
            Ok(chosen) => chosen,
            // A follower waits: the writer may be in the middle of an upload, or may repair the archive.
            Err(obstacle) => {
                return Err(SourceError::Lost(self.restore_obstacle.insert(obstacle).why.clone()));
            }
        };
        let folder = &listing.folders[chosen];
        if !folder.can_decrypt(folder.summary()) {
            return Err(SourceError::Refused(NEEDS_IDENTITY_MESSAGE.to_owned()));
        }
        let file = folder.open_fetcher().with_local_copy(self.partial_copy.clone()).as_file();
        false_times::check_times_trusted(&file, folder.end(), self.restore_point.moment)
            .map_err(|why| SourceError::Refused(why.to_string()))?;
        let timeline = listing.folders[chosen].name.timeline;
        let oldest = if self.restore_point.has_older { 0 } else { chosen };
        for nth in (oldest..=chosen).rev() {
            let folder = &mut listing.folders[nth];
            if folder.name.timeline == timeline {
                folder.load_whole()?;
                if nth == chosen || choice::restorable_state(folder).is_some() {
                    let fetcher = folder.open_fetcher().with_local_copy(self.partial_copy.clone());
                    self.offered_folders.push((nth, fetcher));
                }
            }
        }
        Ok(())
    }

    /// Returns `error` unless it was caused by a bad piece, which the next list of files then avoids.
    fn drop_piece_of_failed_read(&mut self, mut error: ReplicaError) -> Result<(), ReplicaError> {
        let Some(listing) = &mut self.listing else { return Err(error) };
        for (nth, fetcher) in &self.offered_folders {
            match listing.folders[*nth].drop_piece_of_failed_read(fetcher, error) {
                Ok(()) => return Ok(()),
                Err(other) => error = other,
            }
        }
        Err(error)
    }

    fn fetcher_of_file(&self, file: u32) -> Result<&Fetcher, SourceError> {
        let offered = self.offered_folders.get(file as usize).map(|(_, fetcher)| fetcher);
        offered.ok_or_else(|| self.refusal_with_location("that file was not listed"))
    }

    pub fn chosen_folder_summary(&self) -> PieceSummary {
        self.chosen_folder().map_or_default(|folder| folder.summary().clone())
    }

    pub fn chosen_folder_name(&self) -> Option<FolderName> {
        Some(self.chosen_folder()?.name.clone())
    }

    fn chosen_folder(&self) -> Option<&Folder> {
        Some(&self.listing.as_ref()?.folders[self.offered_folders.first()?.0])
    }

    /// Says who has written the newest states of the chosen folder.
    pub fn writer_remark(&self) -> Option<String> {
        let writer = self.chosen_folder()?.last_known_piece().1.writer.as_ref()?;
        Some(format!("the newest states in this part of the archive were written by {writer}"))
    }

    /// A remark for the user about the state that was offered, if there is something to point out.
    pub fn stale_state_warning(&self) -> Option<String> {
        let listing = self.listing.as_ref()?;
        let chosen = &self.chosen_folder()?.name;
        let newest = &listing.folders.last()?.name;
        if chosen.timeline < newest.timeline {
            return Some(format!(
                "this state belongs to timeline {}; a rollback or a takeover has since started timeline {}, which may \
                 lack the last commits of this state",
                chosen.timeline, newest.timeline
            ));
        }
        if self.restore_point.moment.is_some() || self.restore_point.up_to.is_some() {
            return None;
        }
        let later = &listing.unfinished.iter().find(|folder| folder.name > *newest)?.name;
        Some(format!("the database has later states, whose upload to {later} has not finished"))
    }
}

/// Runs one round of `replica` with an archive as the source, and repeats it without any object that is found damaged.
/// Pieces that an interrupted first copy already has are not fetched again.
/// `on_refusal` gets the cause before the search for the newest complete state, which reads all its objects.
pub fn restore(
    reader: &Arc<Mutex<Reader>>,
    replica: &mut Replica,
    on_refusal: &mut dyn FnMut(&str),
) -> Result<Report, RestoreError> {
    let source: SharedSource = reader.clone();
    let RestoreObstacle { why, folder_count } = loop {
        lock(reader).partial_copy = replica.lend_partial_copy()?;
        let round = replica.round(&source);
        lock(reader).partial_copy = None;
        let error = match round {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        let mut reader = lock(reader);
        match reader.restore_obstacle.take() {
            Some(obstacle) => break obstacle,
            None => reader.drop_piece_of_failed_read(error)?,
        }
    };
    replica.discard_part()?;
    let mut reader = lock(reader);
    let why = format!("{}: {why}", reader.location);
    on_refusal(&why);
    let listing = reader.listing.as_mut().expect("a survey has shown the lack");
    let whole = choice::newest_verified_state(&mut listing.folders[..folder_count])?;
    Err(RestoreError::Lacks { why, fallback_state: whole.map(Box::new) })
}

impl std::fmt::Display for VerifiedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.last_tx {
            Some(last) => f.write_str(&words::point(last)),
            None => write!(f, "the first {} of {}", HumanBytes(self.file_bytes), self.up_to.folder),
        }
    }
}

impl Source for Reader {
    fn files(&mut self) -> Result<Vec<FileOffer>, SourceError> {
        self.choose_offered_folders().map_err(|error| self.add_location_to_error(error))?;
        let folders = self.listing.as_ref().map_or(&[][..], |listing| &listing.folders);
        let offered = |(id, (nth, fetcher)): (usize, &(usize, Fetcher))| FileOffer {
            id: id as u32,
            name: format!("{}/{}", self.location, folders[*nth].name),
            identity: folders[*nth].name.to_string(),
            len: fetcher.len(),
        };
        Ok(self.offered_folders.iter().enumerate().map(offered).collect())
    }

    fn provenance(&self) -> Option<Provenance> {
        let summary = self.chosen_folder()?.summary();
        // Without a list of generations, a later file could be of another timeline than the replica.
        let is_first_timeline = self.listing.as_ref()?.folders.last()?.name.timeline == 1;
        let origin = summary.origin.as_deref().and_then(Origin::from_hex);
        let origin = if is_first_timeline { origin } else { None };
        Some(Provenance { cluster: summary.cluster.clone()?, origin, ..Provenance::default() })
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], _: u64) -> Result<(), SourceError> {
        let read = self.fetcher_of_file(file)?.read_exact_at(offset, buf);
        read.map_err(|error| self.add_location_to_error(error))
    }

    fn hashes(
        &mut self,
        file: u32,
        range: Range<u64>,
        piece: u64,
    ) -> Result<Option<Vec<Chain>>, SourceError> {
        let mut hashes = Vec::new();
        for from in range.clone().step_by(piece.max(1) as usize) {
            let mut sha = Sha1::new();
            let end = range.end.min(from + piece);
            for at in (from..end).step_by(HASH_CHUNK_BYTES as usize) {
                let mut bytes = vec![0; (end - at).min(HASH_CHUNK_BYTES) as usize];
                self.read(file, at, &mut bytes, end)?;
                sha.update(&bytes);
            }
            hashes.push(Chain(sha.finalize().into()));
        }
        Ok(Some(hashes))
    }

    fn wait(&mut self, within: Duration) -> Result<(), SourceError> {
        sleep(within);
        self.listing = None;
        self.offered_folders = Vec::new();
        Ok(())
    }
}
