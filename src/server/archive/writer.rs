//! Brings an archive up to date with a replica's file.
//!
//! Writers need no lock. Pieces are named by their content, so two writers of one history at worst store some bytes
//! twice. A writer removes nothing, and only a folder's head is replaced.
//!
//! An update finds out where the archive ends (`looking`), decides whether the file continues it, and writes
//! (`folders`). `rivals` knows the copies of a node, and `pruning` is for `replicate`.

mod folders;
mod looking;
mod pruning;
mod rivals;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::system::wall_us;
use packmaster_core::clock::ClockJumpFilter;
use packmaster_core::replica::{ReplicaError, ReplicaFile, SourceError};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::Epoch;

pub use self::pruning::PruneJob;
use super::audit::Audit;
use super::bound_store::BoundStore;
use super::folder::{Folder, FolderRecipients};
use super::names::{BaseIdentity, FolderName, Piece};
use super::object::{PieceSummary, SealAndChainTip};
use super::place::{OwnUploads, WriterPlace};
use super::proof::ArchiveProof;
use super::relation::FileToFolderRelation::{Continues, Follows, GivenUp, Older, Unproved};
use super::relation::{self, FileToArchive, FileToFolderRelation, file_contains_piece};
use super::store::Store;
use super::survey::ArchiveListing;
use super::words;

type Result<T, E = SourceError> = std::result::Result<T, E>;

const PIECE_BYTES: u64 = 4 << 20;
const PARALLEL_UPLOADS: usize = 4;

/// A file to archive, and what is known about its source.
#[derive(Clone)]
pub struct ArchiveUpdateRequest {
    pub replica: ReplicaFile,
    pub cluster: Option<String>,
    /// As in `Provenance`.
    pub rollback_epoch: Option<Epoch>,
    pub up_to_date_at: Option<UpToDateAt>,
    /// The user has asked for a rollback.
    pub allows_new_timeline: bool,
    /// The file has since been replaced by another copy of the replica, so it must not start a new archive.
    pub is_file_replaced: bool,
}

/// A time, on both clocks, at which the source had nothing newer than the file.
#[derive(Clone, Copy)]
pub struct UpToDateAt {
    pub instant: Instant,
    /// Microseconds since 1970-01-01 UTC.
    pub wall_us: u64,
}

impl UpToDateAt {
    /// The present time. Call this before the source is asked for its state.
    pub fn now() -> UpToDateAt {
        UpToDateAt { instant: Instant::now(), wall_us: wall_us() }
    }
}

/// The result of an update of the archive that has not failed.
#[derive(Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The archive has the whole file; this many bytes were new.
    Added(u64),
    /// The file does not continue the archive, but another writer may just have been faster. The next call decides,
    /// provided that its file was current after this call returned.
    Undecided,
}

#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// `--rebase` would begin a new timeline.
    #[error("{0}")]
    NeedsRebase(String),
    #[error("{0}: give this database an archive of its own")]
    OtherDatabase(String),
    /// The archive is missing what `Writer::expected_end` names, or another directory is at its path.
    #[error("{0}")]
    Missing(String),
    #[error(transparent)]
    Failed(#[from] ReplicaError),
}

impl From<SourceError> for WriteError {
    fn from(error: SourceError) -> WriteError {
        WriteError::Failed(error.into())
    }
}

/// How far some writer is known to have brought the archive.
pub struct ExpectedArchiveEnd {
    /// The folder that was written last; None if that writer has not recorded it.
    pub(super) folder: Option<FolderName>,
    pub(super) end: u64,
    /// When that was the newest state of the database; 0 if that is not known.
    pub(super) current_us: u64,
}

impl ExpectedArchiveEnd {
    fn is_passed_by(&self, newest: &Folder) -> bool {
        (self.folder.as_ref(), self.end) < (Some(&newest.name), newest.end())
    }

    /// Why `listing` is not the expected archive. The loss of only some objects of the newest folder does not count.
    fn why_not_reached(&self, listing: &ArchiveListing) -> Option<String> {
        let Some(newest) = listing.folders.last() else {
            return Some("it is empty, although it was written before".to_owned());
        };
        let folder = self.folder.as_ref()?;
        let reaches_end = newest.end() >= self.end || newest.why_incomplete().is_some();
        let is_there = newest.name > *folder
            || newest.name == *folder && newest.has_piece_before(self.end) && reaches_end;
        (!is_there).then(|| format!("it lacks what was last written to {folder}"))
    }
}

/// Uploads the new parts of a replica's file to an archive.
pub struct Writer {
    store: Arc<dyn Store>,
    /// The same store. Each update binds it to the directory that it examines.
    bound_store: Arc<BoundStore>,
    pub piece_bytes: u64,
    pub parallel_uploads: usize,
    /// How many bytes of the file that is being uploaded the archive has. Another thread may watch it.
    pub uploaded_offset: Arc<AtomicU64>,
    /// Until an update has succeeded, all pieces of the newest folder are read, so that damaged ones are written again.
    pub must_verify_all_pieces: bool,
    /// The cluster's settings, to be stored in the archive. If None, the archive keeps the settings that it has.
    pub cluster_settings: Option<BTreeMap<String, String>>,
    /// The database was restored from this archive, and may begin a timeline under any name.
    pub may_take_over_archive: bool,
    /// The end that the archive must already reach, or else the writer refuses to write. If None, the writer fills an
    /// empty or older archive again.
    pub expected_end: Option<ExpectedArchiveEnd>,
    pub place: Option<WriterPlace>,
    /// Shared by all writers of this process for this archive.
    pub own_uploads: Arc<Mutex<Option<OwnUploads>>>,
    /// The later start from which the last update has taken the archive back.
    pub displaced_writer: Option<WriterPlace>,
    /// The newest folder, from an update that has found another history there until an update succeeds.
    pub diverged_folder: Option<FolderName>,
    /// An administrator lets a new timeline follow this one.
    pub taken_back_timeline: Option<u32>,
    /// The node is missing commits. Updates compare its file with the archive, and then fail without a change.
    pub is_on_hold: bool,
    /// A new timeline may follow a history of this database that ends by this time, since its loss was accepted.
    pub given_up_wall_us: u64,
    /// The end of the archive, from the update that has first found another history of this database in its timeline.
    pub foreign_end: Option<SealAndChainTip>,
    /// The newest time in the archive when it was first listed.
    archive_end_at_start_us: Option<u64>,
    /// For `prune`: the clock, and the zero of its monotonic time.
    prune_clock: Option<(ClockJumpFilter, Instant)>,
    /// What the last full listing has found, until an update has succeeded.
    audit: Option<Audit>,
    /// When lost objects were last written again.
    mended_at: Option<Instant>,
    /// The last successful update has not listed all of the newest folder, or not the names of all folders.
    is_large: bool,
    /// The known state of the archive. If None, the next update lists the archive.
    cached_listing: Option<ArchiveListing>,
    /// The time at which the archive had everything in `cached_listing`.
    listed_at: Instant,
    was_last_update_undecided: bool,
    has_last_update_failed: bool,
    proof: Option<ArchiveProof>,
    last_file_and_base: Option<(Arc<dyn DiskFile>, BaseIdentity)>,
    /// The last piece of the archive that a file of the replica contained.
    last_archived_piece: Option<ArchivedPiece>,
    /// `last_archived_piece` refers to the file of the last update, which need not be compared again up to that piece.
    is_last_file_compared: bool,
    pending_messages: Vec<String>,
}

/// A piece of the archive that a file of the replica contained.
struct ArchivedPiece {
    replica_copy_number: u64,
    folder: FolderName,
    piece: Piece,
}

impl Writer {
    /// Closes the file of the last update, so that its removal frees its space.
    pub(crate) fn close_file(&mut self) {
        self.last_file_and_base = None;
    }

    pub fn new(store: Arc<dyn Store>) -> Writer {
        let bound_store = BoundStore::new(store);
        Writer {
            store: bound_store.clone(),
            bound_store,
            piece_bytes: PIECE_BYTES,
            parallel_uploads: PARALLEL_UPLOADS,
            uploaded_offset: Arc::default(),
            must_verify_all_pieces: false,
            cluster_settings: None,
            may_take_over_archive: false,
            expected_end: None,
            place: None,
            own_uploads: Arc::default(),
            displaced_writer: None,
            diverged_folder: None,
            taken_back_timeline: None,
            is_on_hold: false,
            given_up_wall_us: 0,
            foreign_end: None,
            archive_end_at_start_us: None,
            prune_clock: None,
            audit: None,
            mended_at: None,
            is_large: false,
            cached_listing: None,
            listed_at: Instant::now(),
            was_last_update_undecided: false,
            has_last_update_failed: false,
            proof: None,
            last_file_and_base: None,
            last_archived_piece: None,
            is_last_file_compared: false,
            pending_messages: Vec::new(),
        }
    }

    /// The number of the replica's copy and the name of its last archived piece, for `Replica::note_archived`.
    pub fn last_archived_object(&self) -> Option<(u64, String)> {
        let last = self.last_archived_piece.as_ref()?;
        Some((last.replica_copy_number, format!("{}/{}", last.folder, last.piece)))
    }

    pub(crate) fn last_folder_and_length(&self) -> Option<(String, u64)> {
        self.last_archived_piece.as_ref().map(|last| (last.folder.to_string(), last.piece.to))
    }

    /// Whether the last comparison has shown that the file may continue the archive, even if its upload then failed.
    /// Nothing may be removed otherwise: the archive may be another database's, or have a newer history than the file.
    pub fn may_prune(&self) -> bool {
        self.proof.is_some()
    }

    /// The archive for which `may_prune` holds.
    pub fn proof(&self) -> Option<ArchiveProof> {
        self.proof.clone()
    }

    pub fn take_user_messages(&mut self) -> Vec<String> {
        std::mem::take(&mut self.pending_messages)
    }

    /// Uploads what the archive is missing. If nothing is new, the head is only rewritten if that moves the time at
    /// which the archive was current forward by more than `idle_us`.
    pub fn upload_missing(
        &mut self,
        update: &ArchiveUpdateRequest,
        idle_us: u64,
    ) -> Result<WriteOutcome, WriteError> {
        self.bind_to_present_directory();
        let listing = self.current_listing(update);
        let written = listing.and_then(|listing| {
            let last_writer =
                listing.folders.last().and_then(|it| it.last_known_piece().1.writer.clone());
            let written = self.update_from_listing(listing, update, idle_us)?;
            if let WriteOutcome::Added(bytes) = written {
                self.record_own_update(last_writer.map(|writer| *writer), bytes, update);
            }
            Ok(written)
        });
        self.was_last_update_undecided = matches!(written, Ok(WriteOutcome::Undecided));
        self.must_verify_all_pieces &= !matches!(written, Ok(WriteOutcome::Added(_)));
        self.has_last_update_failed = matches!(written, Err(WriteError::Failed(_)));
        written
    }

    fn update_from_listing(
        &mut self,
        mut listing: ArchiveListing,
        update: &ArchiveUpdateRequest,
        idle_us: u64,
    ) -> Result<WriteOutcome, WriteError> {
        self.proof = None;
        self.check_is_expected_archive(&listing)?;
        let replica = &update.replica;
        let base = self.base_of(replica)?;
        let archived = self.last_archived_object().filter(|(copy, _)| *copy == replica.copy);
        let archived = archived.map(|(_, name)| name).or(replica.archived.clone());
        let mut file = FileToArchive {
            replica,
            base: &base,
            last_archived_object: archived.as_deref(),
            compared_to_offset: 0,
            has_rival: listing.folders.last().is_some_and(|newest| self.may_be_of_rival(newest)),
        };
        let Some(newest) = listing.folders.last_mut() else {
            return self.start_archive(listing, &file, update);
        };
        file.compared_to_offset = self.load_uncompared_pieces(newest, &file)?;
        let newest = &listing.folders[listing.folders.len() - 1];
        let summary = newest.last_known_piece().1;
        self.check_stays_encrypted(summary)?;
        let origins = replica.origin.map(|origin| origin.to_string()).zip(summary.origin.clone());
        let is_other_cluster = origins.as_ref().is_some_and(|(ours, theirs)| ours != theirs);
        let own_end = summary.chain_tip().filter(|_| origins.is_some() && !is_other_cluster);
        let is_rolled_back =
            update.rollback_epoch.zip(own_end).is_some_and(|(new, last)| new.0 > last.epoch)
                && self.diverged_folder.is_none();
        let fork = if newest.is_forked() { newest.why_incomplete() } else { None };
        let split = listing.tie().or(fork);
        // Until the rival commits in its new timeline, the file that it has displaced looks like a continuation.
        let written_to =
            self.expected_end.as_ref().and_then(|end| Some(end.folder.as_ref()?.timeline));
        let is_displaced =
            file.has_rival && written_to.is_some_and(|timeline| timeline < newest.name.timeline);
        let relation = if is_displaced { GivenUp } else { file.relation_to_folder(newest)? };
        let FolderName { timeline, number, .. } = newest.name;
        let database = newest.name.database_id.clone().unwrap_or_else(|| file.database_id());
        let successor = FolderName::new(timeline, number + 1, base.clone(), database);
        let has_same_keys = self.has_same_recipients(newest)?;
        match relation {
            _ if is_other_cluster || split.is_some() => {}
            Continues if !has_same_keys => {
                self.pending_messages
                    .push("the recipients have changed, so a new full copy begins".to_owned());
                return self.write_new_folder(listing, successor, update);
            }
            Continues if !newest.name.is_version_1() && listing.broken_link_error.is_none() => {
                return self.append_to_newest_folder(listing, update, idle_us);
            }
            Follows if is_rolled_back => {}
            Continues | Follows => return self.write_new_folder(listing, successor, update),
            Older | GivenUp | Unproved => {}
        }
        if update.up_to_date_at.is_none_or(|current| current.instant <= self.listed_at) {
            self.cached_listing = Some(listing);
            return Ok(WriteOutcome::Undecided);
        }
        let is_comparable = !is_other_cluster && listing.tie().is_none();
        let later_start = if is_comparable { self.later_start_in(newest)? } else { None };
        if later_start.is_some() {
            self.diverged_folder = Some(newest.name.clone());
        } else if own_end.is_some_and(|last| (1..=self.given_up_wall_us).contains(&last.time_us)) {
            // No rival has written the other history, so its states stay valid for their times.
            self.diverged_folder = None;
        } else if !is_rolled_back
            && !self.may_take_over_archive
            && self.taken_back_timeline != Some(timeline)
        {
            let why = split.unwrap_or_else(|| why_not(newest, relation, is_other_cluster));
            if !self.may_be_same_database(&listing, &file, update)? {
                return Err(other_database_error(summary));
            }
            if !update.allows_new_timeline {
                let is_node = self.place.as_ref().is_some_and(|place| place.node.is_some());
                let was_ours = is_node && (!is_other_cluster || self.expected_end.is_some());
                let is_known =
                    self.diverged_folder.as_ref().is_some_and(|it| it.timeline == timeline);
                self.foreign_end = own_end.filter(|_| !is_known).cloned();
                self.diverged_folder = was_ours.then(|| newest.name.clone());
                let why = if was_ours { "it ends with another history".to_owned() } else { why };
                let writer =
                    summary.writer.as_ref().map(|writer| format!(" (written by {writer})"));
                return Err(WriteError::NeedsRebase(why + &writer.unwrap_or_default()));
            }
        }
        let name = FolderName::new(timeline + 1, number + 1, base.clone(), file.database_id());
        let written = self.start_timeline(listing, name, update)?;
        self.displaced_writer = later_start;
        Ok(written)
    }

    fn start_timeline(
        &mut self,
        listing: ArchiveListing,
        name: FolderName,
        update: &ArchiveUpdateRequest,
    ) -> Result<WriteOutcome, WriteError> {
        let timeline = name.timeline;
        let cause = if self.diverged_folder.is_some() {
            "it was taken back"
        } else {
            "the source was rolled back"
        };
        let written = self.write_new_folder(listing, name, update)?;
        self.pending_messages.push(format!("{cause}: timeline {timeline} begins"));
        Ok(written)
    }

    /// One key must open a whole folder. What is left of a lost folder says nothing about its keys.
    fn has_same_recipients(&self, folder: &Folder) -> Result<bool> {
        let ours = FolderRecipients::To(self.store.encryption_keys().recipient_names.clone());
        Ok(folder.last_known_piece().0.is_none() || folder.read_recipients()? == ours)
    }

    fn start_archive(
        &mut self,
        listing: ArchiveListing,
        file: &FileToArchive<'_>,
        update: &ArchiveUpdateRequest,
    ) -> Result<WriteOutcome, WriteError> {
        if update.is_file_replaced {
            return Ok(WriteOutcome::Undecided);
        }
        if self.last_archived_piece.is_some() {
            let remark = "the archive's objects were removed, so a new copy is started";
            self.pending_messages.push(remark.to_owned());
        }
        let name = FolderName::new(1, 1, file.base.clone(), file.database_id());
        self.write_new_folder(listing, name, update)
    }

    fn check_not_on_hold(&self) -> Result<()> {
        let why = "nothing is written while the node is missing commits";
        if self.is_on_hold { Err(SourceError::Refused(why.to_owned())) } else { Ok(()) }
    }

    fn check_stays_encrypted(&self, summary: &PieceSummary) -> Result<()> {
        if summary.encrypted && !self.store.encryption_keys().has_recipients() {
            let why = "it is encrypted, so unencrypted data cannot be added: give its public key with \
                       --archive-recipient, or in the setting archive.recipient";
            return Err(SourceError::Refused(why.to_owned()));
        }
        Ok(())
    }

    fn base_of(&mut self, replica: &ReplicaFile) -> Result<BaseIdentity, ReplicaError> {
        match &self.last_file_and_base {
            Some((file, base)) if Arc::ptr_eq(file, &replica.file) => Ok(base.clone()),
            _ => {
                self.is_last_file_compared = false;
                let base = relation::read_base_identity(&replica.file)?;
                self.last_file_and_base = Some((replica.file.clone(), base.clone()));
                Ok(base)
            }
        }
    }

    /// Whether the file may be an earlier state of the archive's database, or have come from one. Also true if the
    /// archive is empty or does not show which database it holds.
    fn may_be_same_database(
        &self,
        listing: &ArchiveListing,
        file: &FileToArchive<'_>,
        update: &ArchiveUpdateRequest,
    ) -> Result<bool, ReplicaError> {
        let Some(newest) = listing.folders.last() else { return Ok(true) };
        let (last_piece, summary) = newest.last_known_piece();
        let names = update.cluster.as_ref().zip(summary.cluster.as_ref());
        let is_unknown =
            newest.name.is_version_1() || last_piece.is_none() || listing.tie().is_some();
        if is_unknown || names.is_some_and(|(ours, theirs)| ours == theirs) {
            return Ok(true);
        }
        let folders = ArchiveListing::from_store(&self.store)?.folders;
        let is_listed = |name: &str| folders.iter().any(|old| name.starts_with(old.name.as_str()));
        let was_here =
            self.last_archived_piece.is_some() || file.last_archived_object.is_some_and(is_listed);
        if names.is_none() && was_here {
            return Ok(true);
        }
        // All databases that began empty have the same base. Clusters differ from their first transaction on.
        let mut length = [0; 8];
        file.replica.file.read_at(8, &mut length)?;
        for folder in folders.iter().filter(|folder| folder.name.base == *file.base) {
            let first = folder.list_pieces(0).peek()?.filter(|piece| piece.from == 0);
            let has_first =
                first.map(|piece| file_contains_piece(file.replica, &piece)).transpose()?;
            if names.is_none() || length != [0; 8] || has_first == Some(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn other_database_error(summary: &PieceSummary) -> WriteError {
    let cluster = summary.cluster.as_deref().map(packmaster_core::admin::render::shell::printable);
    let owner = cluster.map_or_default(|name| format!(", that of the cluster {name}"));
    WriteError::OtherDatabase(format!("the archive holds another database{owner}"))
}

fn why_not(newest: &Folder, relation: FileToFolderRelation, is_other_cluster: bool) -> String {
    let last = newest.last_known_piece().1.last_transaction().map(words::point);
    let end = last.map_or_default(|last| format!(", which ends with {last}"));
    match relation {
        _ if is_other_cluster => format!("another cluster has written the archive{end}"),
        Older => format!("the replica is an older copy than the archive{end}"),
        GivenUp => "the replica has commits that a rollback has discarded".to_owned(),
        _ => format!("cannot verify that the replica continues the archive{end}"),
    }
}
