//! One folder of an archive: what is known of its file, and whether that file is complete.
//!
//! `loading` finds the folder's `Row`, and finds it anew when a piece turns out to be bad.

mod loading;

use std::collections::BTreeMap;
use std::sync::Arc;

use packmaster_core::control::ARCHIVE_RECIPIENT;
use packmaster_core::replica::SourceError;

use super::encoding::short_key_names;
use super::fetch::Fetcher;
use super::listing::PieceListing;
use super::names::{FolderName, HEAD_OBJECT, NEXT, Piece};
use super::object::{
    self, FolderHead, NextFolder, ObjectError, ObjectResult, PieceSummary, TransactionRef,
    split_off_store_error,
};
use super::row::{Row, RowError, RowPieces};
use super::store::Store;

/// Which keys open the pieces of a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FolderRecipients {
    /// Any one of these keys opens the pieces. Empty if the folder is not encrypted.
    To(Vec<String>),
    /// A version before 0.4.0 did not record the keys, or changed them within the folder. Lists those that are known.
    Unknown(Vec<String>),
}

/// How far the first upload of a folder has come. The first piece and the head are uploaded last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FirstUpload {
    NotBegun,
    Unfinished,
    Finished,
}

/// How much of a folder's listing was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Loaded {
    Nothing,
    /// Its first page and its last ones. The row begins there, and is taken to be sound before.
    End,
    Whole,
}

/// A folder, and what has been read of it.
#[derive(Clone)]
pub struct Folder {
    pub name: FolderName,
    store: Arc<dyn Store>,
    pub first_upload: FirstUpload,
    /// The link to the next folder, as it was when the folder was opened. An error of the store is a refusal.
    pub next: ObjectResult<NextFolder>,
    head: ObjectResult<FolderHead>,
    loaded: Loaded,
    row: Row,
    first_listed_piece: Option<Piece>,
    /// How many pieces were listed to find the row.
    pub listed_count: u64,
    /// The first piece that begins after the end of the row.
    piece_after_gap: Option<Piece>,
    /// As in `Linked`.
    vouched_end: u64,
    /// The pieces that were found to be damaged or gone, each with the reason, worded to follow the piece's name.
    bad_pieces: BTreeMap<Piece, String>,
    known_end_offset: u64,
    /// A piece outside the row whose bytes contradict the row.
    pub conflicting_piece: Option<Piece>,
    last_piece_summary: PieceSummary,
    /// This piece of the row and all before it have been read.
    last_verified_piece: Option<Piece>,
    /// The user has chosen to end the file with this piece.
    chosen_last_piece: Option<Piece>,
}

impl Folder {
    /// A folder without objects.
    pub fn new(store: &Arc<dyn Store>, name: FolderName) -> Folder {
        Folder {
            name,
            store: store.clone(),
            first_upload: FirstUpload::NotBegun,
            next: Err(ObjectError::Missing),
            head: Err(ObjectError::Missing),
            loaded: Loaded::Nothing,
            row: Row::default(),
            first_listed_piece: None,
            listed_count: 0,
            piece_after_gap: None,
            vouched_end: 0,
            bad_pieces: BTreeMap::new(),
            known_end_offset: 0,
            conflicting_piece: None,
            last_piece_summary: PieceSummary::default(),
            last_verified_piece: None,
            chosen_last_piece: None,
        }
    }

    /// Reads `next`, and only as much more as shows how far the first upload has come. An object that the store refuses
    /// to read, as in cold storage, exists.
    pub fn open(store: &Arc<dyn Store>, name: FolderName) -> Result<Folder, SourceError> {
        fn unless_lost<T>(read: ObjectResult<T>) -> Result<ObjectResult<T>, SourceError> {
            match read {
                Err(ObjectError::Store(error @ SourceError::Lost(_))) => Err(error),
                read => Ok(read),
            }
        }
        let mut folder = Folder::new(store, name);
        folder.first_upload = FirstUpload::Finished;
        folder.next = unless_lost(object::read_header_fields(&**store, &folder.name, NEXT))?;
        if !folder.has_next() {
            folder.head =
                unless_lost(folder.read_head().unwrap_or_else(|error| Err(error.into())))?;
        }
        if !folder.has_next() && !folder.has_head() {
            folder.first_upload = match folder.list_pieces(0).peek()? {
                None => FirstUpload::NotBegun,
                Some(first) if first.from > 0 && !folder.name.is_version_1() => {
                    FirstUpload::Unfinished
                }
                Some(_) => FirstUpload::Finished,
            };
        }
        Ok(folder)
    }

    pub fn why_unfinished(&self) -> String {
        format!("the first object of {} is missing, or its upload has not finished", self.name)
    }

    /// Reads the head from the store. The outer error concerns the store, and the inner one the object.
    pub fn read_head(&self) -> Result<ObjectResult<FolderHead>, SourceError> {
        if self.name.is_version_1() {
            return Ok(Err(ObjectError::Missing));
        }
        split_off_store_error(object::read_header_fields(&*self.store, &self.name, HEAD_OBJECT))
    }

    /// Whether the head and the row still end at the same piece, and no folder follows. This lists nothing.
    pub fn is_end_unchanged(&self) -> Result<bool, SourceError> {
        let Some(last) = self.row.last() else { return Ok(false) };
        Ok(self.read_head()?.is_ok_and(|head| head.last_piece_name == last.to_string())
            && !self.store.is_readable(self.name.as_str(), NEXT)?
            && self.has_object(&last)?)
    }

    pub fn has_next(&self) -> bool {
        !matches!(self.next, Err(ObjectError::Missing))
    }

    pub fn has_head(&self) -> bool {
        !matches!(self.head, Err(ObjectError::Missing))
    }

    /// When the next folder's timeline began, if it begins one.
    pub fn next_timeline_began_us(&self) -> Result<Option<u64>, SourceError> {
        Ok(split_off_store_error(self.next.clone())?.ok().and_then(|next| next.timeline_began_us))
    }

    pub fn head(&self) -> Option<&FolderHead> {
        self.head.as_ref().ok()
    }

    pub fn head_piece(&self) -> Option<Piece> {
        Piece::parse(&self.head()?.last_piece_name)
    }

    /// The first transaction of the file. The folder is listed only if its head does not tell.
    pub fn read_first_transaction(&mut self) -> Result<Option<TransactionRef>, SourceError> {
        if self.loaded == Loaded::Nothing
            && let Some(first) = self.read_head()?.ok().and_then(|head| head.summary.first_tx)
            && first.time_us > 0
        {
            return Ok(Some(first));
        }
        self.load_whole()?;
        Ok(self.last_known_piece().1.first_tx)
    }

    pub fn list_pieces(&self, from: u64) -> PieceListing {
        PieceListing::new(&self.store, &self.name, from)
    }

    /// The pieces of the row that end after `offset`.
    pub fn row_pieces(&self, offset: u64) -> RowPieces {
        RowPieces::new(&self.store, &self.name, &self.row, offset)
    }

    pub fn has_object(&self, piece: &Piece) -> Result<bool, SourceError> {
        self.store.is_readable(self.name.as_str(), &piece.to_string())
    }

    pub fn is_known_bad(&self, piece: &Piece) -> bool {
        self.bad_pieces.contains_key(piece)
    }

    pub fn row_has(&self, piece: &Piece) -> Result<bool, SourceError> {
        match self.row_pieces(piece.from).next_piece() {
            Ok(found) => Ok(found == Some(*piece)),
            Err(RowError::Gone(_)) => Ok(false),
            Err(RowError::Store(error)) => Err(error),
        }
    }

    /// Where the known part of the row begins. That is 0, unless only the folder's end was listed.
    pub fn row_start(&self) -> u64 {
        self.row.first().map_or(0, |piece| piece.from)
    }

    /// The piece at offset 0, if it is listed.
    pub fn first_piece(&self) -> Option<Piece> {
        self.first_listed_piece.filter(|piece| piece.from == 0)
    }

    pub fn last_piece(&self) -> Option<Piece> {
        self.row.last()
    }

    pub fn end(&self) -> u64 {
        self.row.end()
    }

    pub fn summary(&self) -> &PieceSummary {
        &self.last_piece_summary
    }

    /// The last piece and the summary of the whole file, even if parts of it are lost.
    pub fn last_known_piece(&self) -> (Option<Piece>, &PieceSummary) {
        match (self.head_piece(), self.head()) {
            (Some(piece), Some(head)) if piece.to > self.end() => (Some(piece), &head.summary),
            _ => (self.row.last(), &self.last_piece_summary),
        }
    }

    /// Whether any piece from the first `end` bytes of the file was listed.
    pub fn has_piece_before(&self, end: u64) -> bool {
        self.first_listed_piece.into_iter().chain(self.row.first()).any(|piece| piece.to <= end)
    }

    /// Whether an interrupted upload may have left some of the pieces that follow the row.
    pub fn may_have_later_pieces(&self) -> bool {
        self.first_upload == FirstUpload::Unfinished || self.piece_after_gap.is_some()
    }

    pub fn read_recipients(&self) -> Result<FolderRecipients, SourceError> {
        let last = self.last_known_piece().1;
        if !last.encrypted || !last.recipients.is_empty() {
            return Ok(FolderRecipients::To(last.recipients.clone()));
        }
        // No recipients are recorded. Derive them from the settings, which a cluster stores with each piece.
        let set = |summary: &PieceSummary| {
            summary.settings.get(ARCHIVE_RECIPIENT).map(|list| short_key_names(list))
        };
        let Some((newest, first)) = set(last).zip(self.first_piece()) else {
            return Ok(FolderRecipients::Unknown(Vec::new()));
        };
        let first =
            split_off_store_error(object::read_piece_summary(&*self.store, &self.name, &first))?;
        Ok(match first.ok().as_ref().and_then(set) {
            Some(oldest) if oldest == newest => FolderRecipients::To(newest),
            oldest => FolderRecipients::Unknown([oldest.unwrap_or_default(), newest].concat()),
        })
    }

    pub fn is_forked(&self) -> bool {
        self.conflicting_piece.is_some()
    }

    /// Whether the row ends before a piece that the folder is known to have had.
    pub fn has_lost_pieces(&self) -> bool {
        self.end() < self.known_end_offset || self.row.last().is_none()
    }

    /// Why the row may not be the whole file; None if it is known to be complete.
    pub fn why_incomplete(&self) -> Option<String> {
        let name = &self.name;
        if let Some(rival) = &self.conflicting_piece {
            return Some(format!(
                "{name} has two histories: {rival} contradicts the objects of the longer history"
            ));
        }
        if self.has_lost_pieces() {
            return Some(self.describe_missing_pieces());
        }
        // A folder with a single object cannot lose a part unnoticed, so it needs no head.
        let is_single = self.listed_count == 1
            && self.row_start() == 0
            && self.last_piece_summary.current_us.is_some();
        match &self.head {
            Ok(_) => None,
            Err(ObjectError::Missing) if is_single || name.is_version_1() => None,
            Err(why) => Some(format!(
                "{name}/{HEAD_OBJECT} {why}, so it is unknown whether later objects are lost"
            )),
        }
    }

    fn describe_missing_pieces(&self) -> String {
        let name = &self.name;
        let from = self.end();
        let covers_end = |piece: &Piece| piece.from <= from && from < piece.to;
        if let Some((piece, why)) = self.bad_pieces.iter().find(|(piece, _)| covers_end(piece)) {
            return format!("{name}/{piece} {why}");
        }
        let head = self.head_piece();
        if let Some(head) = head.filter(|head| head.from == from) {
            return format!("{name}/{head} is missing");
        }
        let later = self.piece_after_gap.into_iter().chain(head).filter(|piece| piece.from > from);
        let Some(next) = later.min() else {
            return format!("the objects of {name} from offset {from} on are missing");
        };
        let object = if name.is_version_1() {
            format!("{from:015}-{:015}-*", next.from)
        } else {
            let end = self.row.last().map_or_default(|last| last.end());
            Piece::between(end, next.start()).to_string()
        };
        format!("{name}/{object} is missing, or several objects that covered the same bytes")
    }

    pub fn open_fetcher(&self) -> Fetcher {
        let fetcher = Fetcher::new(&self.store, &self.name, &self.row);
        fetcher.set_last_verified_piece(self.last_verified_piece);
        fetcher
    }

    /// Adds pieces that continue the row, and the head that names the last of them.
    pub fn extend(&mut self, pieces: &[Piece], summary: PieceSummary, head: Option<FolderHead>) {
        self.first_upload = FirstUpload::Finished;
        self.row = self.row.extended(pieces);
        self.listed_count += pieces.len() as u64;
        self.piece_after_gap = None;
        self.bad_pieces.clear();
        self.last_piece_summary = summary;
        self.known_end_offset = self.end();
        self.head = head.ok_or(ObjectError::Missing);
    }

    /// Takes over the gap or the fork that a full listing of the same folder has found.
    pub fn adopt_fault_of(&mut self, listed: &Folder) {
        self.conflicting_piece = self.conflicting_piece.or(listed.conflicting_piece);
        if listed.has_lost_pieces() && listed.end() < self.end() {
            self.row = listed.row.clone();
            self.piece_after_gap = listed.piece_after_gap;
            self.bad_pieces = listed.bad_pieces.clone();
            self.last_piece_summary = listed.last_piece_summary.clone();
        }
    }

    /// Whether the bytes up to a piece with this summary are readable: they are not encrypted, or there is an identity.
    pub fn can_decrypt(&self, summary: &PieceSummary) -> bool {
        !summary.encrypted || !self.store.encryption_keys().secret_keys.is_empty()
    }
}
