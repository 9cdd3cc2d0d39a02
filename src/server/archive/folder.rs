//! One folder of an archive: which of its pieces form its file (the *row*), and whether that file is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use packmaster_core::control::ARCHIVE_RECIPIENT;
use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_core::shelf::ShelfError;
use packmaster_core::types::Chain;

use super::encoding::short_key_names;
use super::fetch::Fetcher;
use super::names::{FolderName, HEAD_OBJECT, NEXT, Piece};
use super::object::{
    self, FolderHead, NextFolder, ObjectError, ObjectResult, PieceSummary, get_piece,
    split_off_store_error,
};
use super::store::Store;
use super::version_1;

/// Which keys open the pieces of a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FolderRecipients {
    /// Any one of these keys opens the pieces. Empty if the folder is not encrypted.
    To(Vec<String>),
    /// A version before 0.4.0 did not record the keys, or changed them within the folder. Lists those that are known.
    Unknown(Vec<String>),
}

/// A folder as it is listed, and what has been read of it.
pub struct Folder {
    pub name: FolderName,
    store: Arc<dyn Store>,
    /// The listed pieces, without those that were found to be damaged or gone.
    pub pieces: BTreeSet<Piece>,
    pub has_head_object: bool,
    pub lists_next: bool,
    /// The previous folder names this one as its successor, so its first upload was completed.
    pub is_named_by_previous: bool,
    /// The pieces that form the file from its first byte on, as far as that goes.
    file_pieces: Arc<[Piece]>,
    /// The result of reading the head; None before `load_head_and_pieces`.
    head: Option<ObjectResult<FolderHead>>,
    /// The pieces that were removed from `pieces`, each with the reason, worded to follow the piece's name.
    bad_pieces: BTreeMap<Piece, String>,
    known_end_offset: u64,
    /// A piece outside the row whose bytes contradict the row.
    conflicting_piece: Option<Piece>,
    last_piece_summary: PieceSummary,
    verified_pieces: BTreeSet<Piece>,
}

impl Folder {
    pub fn new(store: &Arc<dyn Store>, name: FolderName) -> Folder {
        Folder {
            name,
            store: store.clone(),
            pieces: BTreeSet::new(),
            has_head_object: false,
            lists_next: false,
            is_named_by_previous: false,
            file_pieces: Arc::new([]),
            head: None,
            bad_pieces: BTreeMap::new(),
            known_end_offset: 0,
            conflicting_piece: None,
            last_piece_summary: PieceSummary::default(),
            verified_pieces: BTreeSet::new(),
        }
    }

    /// Adds an object's name from a listing. Names that do not belong to the archive are ignored.
    pub fn add_listed_object(&mut self, name: &str) {
        self.has_head_object |= name == HEAD_OBJECT;
        self.lists_next |= name == NEXT;
        let is_ours = |piece: &Piece| piece.previous_hash.is_none() == self.name.is_version_1();
        let piece = Piece::parse(name).filter(is_ours);
        self.pieces.extend(piece.filter(|piece| !self.bad_pieces.contains_key(piece)));
    }

    /// Whether the folder's first upload has not ended. The first piece and the head are uploaded last.
    pub fn is_unfinished(&self) -> bool {
        let has_first = self.pieces.first().is_some_and(|piece| piece.from == 0);
        let is_linked = self.lists_next || self.is_named_by_previous;
        let was_finished = self.has_head_object || is_linked || self.head.is_some();
        !has_first && !was_finished && !self.name.is_version_1()
    }

    pub fn object_count(&self) -> usize {
        self.pieces.len() + usize::from(self.has_head_object) + usize::from(self.lists_next)
    }

    pub fn why_unfinished(&self) -> String {
        format!("the first object of {} is missing, or its upload has not finished", self.name)
    }

    /// Reads the head, and finds the row. Does nothing the second time.
    pub fn load_head_and_pieces(&mut self) -> Result<(), SourceError> {
        if self.head.is_some() {
            return Ok(());
        }
        self.head = Some(self.read_head()?);
        self.rebuild_file_pieces()?;
        if self.why_incomplete().is_some() && !self.name.is_version_1() {
            // A writer may have added objects since the listing.
            let store = self.store.clone();
            let name = self.name.clone();
            store.list(Some(name.as_str()), &mut |_, object| self.add_listed_object(object))?;
            self.rebuild_file_pieces()?;
        }
        Ok(())
    }

    /// Reads the head from the store. The outer error concerns the store, and the inner one the object.
    pub fn read_head(&self) -> Result<ObjectResult<FolderHead>, SourceError> {
        if self.name.is_version_1() {
            return Ok(Err(ObjectError::Missing));
        }
        split_off_store_error(object::read_header_fields(&*self.store, &self.name, HEAD_OBJECT))
    }

    pub fn read_next_link(&self) -> Result<ObjectResult<NextFolder>, SourceError> {
        split_off_store_error(object::read_header_fields(&*self.store, &self.name, NEXT))
    }

    pub fn head(&self) -> Option<&FolderHead> {
        self.head.as_ref()?.as_ref().ok()
    }

    pub fn head_piece(&self) -> Option<Piece> {
        Piece::parse(&self.head()?.last_piece_name)
    }

    pub fn file_pieces(&self) -> &[Piece] {
        &self.file_pieces
    }

    pub fn end(&self) -> u64 {
        self.file_pieces.last().map_or(0, |piece| piece.to)
    }

    pub fn summary(&self) -> &PieceSummary {
        &self.last_piece_summary
    }

    /// The last piece and the summary of the whole file, even if parts of it are lost.
    pub fn last_known_piece(&self) -> (Option<Piece>, &PieceSummary) {
        match (self.head_piece(), self.head()) {
            (Some(piece), Some(head)) if piece.to > self.end() => (Some(piece), &head.summary),
            _ => (self.file_pieces.last().copied(), &self.last_piece_summary),
        }
    }

    /// Whether any piece from the first `end` bytes of the file was listed.
    pub fn has_piece_before(&self, end: u64) -> bool {
        self.pieces.iter().chain(self.bad_pieces.keys()).any(|piece| piece.to <= end)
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
        let Some((newest, first)) = set(last).zip(self.file_pieces.first()) else {
            return Ok(FolderRecipients::Unknown(Vec::new()));
        };
        let first =
            split_off_store_error(object::read_piece_summary(&*self.store, &self.name, first))?;
        Ok(match first.ok().as_ref().and_then(set) {
            Some(oldest) if oldest == newest => FolderRecipients::To(newest),
            oldest => FolderRecipients::Unknown([oldest.unwrap_or_default(), newest].concat()),
        })
    }

    pub fn is_forked(&self) -> bool {
        self.conflicting_piece.is_some()
    }

    /// Why the row may not be the whole file; None if it is known to be complete.
    pub fn why_incomplete(&self) -> Option<String> {
        let name = &self.name;
        if let Some(rival) = &self.conflicting_piece {
            return Some(format!(
                "{name} has two histories: {rival} contradicts the objects of the longer history"
            ));
        }
        if self.end() < self.known_end_offset || self.file_pieces.is_empty() {
            return Some(self.describe_missing_pieces());
        }
        // A folder with a single object cannot lose a part unnoticed, so it needs no head.
        let is_single = self.pieces.len() + self.bad_pieces.len() == 1
            && self.last_piece_summary.current_us.is_some();
        match &self.head {
            Some(Err(ObjectError::Missing)) if is_single || name.is_version_1() => None,
            Some(Err(why)) => Some(format!(
                "{name}/{HEAD_OBJECT} {why}, so it is unknown whether later objects are lost"
            )),
            _ => None,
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
        let later = self.pieces.iter().chain(&head).filter(|piece| piece.from > from);
        let Some(next) = later.min() else {
            return format!("the objects of {name} from offset {from} on are missing");
        };
        let object = match next.previous_hash {
            Some(hash) => {
                let previous_hash =
                    Some(self.file_pieces.last().map_or(Chain::ZERO, |last| last.hash));
                Piece { from, to: next.from, previous_hash, hash }.to_string()
            }
            None => format!("{from:015}-{:015}-*", next.from),
        };
        format!("{name}/{object} is missing, or several objects that covered the same bytes")
    }

    pub fn open_fetcher(&self) -> Fetcher {
        Fetcher::new(self.store.clone(), self.name.clone(), self.file_pieces.clone())
    }

    /// Records the findings of a read that has failed with `error`. If a piece is at fault, drops it and finds a new
    /// row. Otherwise returns the error.
    pub fn drop_piece_of_failed_read(
        &mut self,
        fetcher: &Fetcher,
        error: ReplicaError,
    ) -> Result<(), ReplicaError> {
        self.record_verified_pieces(fetcher);
        let (piece, why) = match (fetcher.take_bad_piece(), &error) {
            (Some((piece, why)), _) => (piece, why.to_string()),
            (None, ReplicaError::Shelf(ShelfError::Corrupt { name, offset, why, .. }))
                if name.ends_with(self.name.as_str()) =>
            {
                let row = &self.file_pieces;
                let piece = row.iter().find(|piece| piece.to > *offset).or(row.last());
                let Some(piece) = piece else { return Err(error) };
                (*piece, format!("has a transaction at offset {offset} that is damaged: {why}"))
            }
            _ => return Err(error),
        };
        self.mark_piece_bad(piece, why);
        Ok(self.rebuild_file_pieces()?)
    }

    pub fn record_verified_pieces(&mut self, fetcher: &Fetcher) {
        self.verified_pieces.extend(fetcher.verified_pieces());
    }

    fn mark_piece_bad(&mut self, piece: Piece, why: String) {
        self.pieces.remove(&piece);
        self.bad_pieces.insert(piece, why);
    }

    /// Reads the pieces of the row that the head does not vouch for. Their writer may have died before it read them
    /// back.
    pub fn verify_pieces_after_head(&mut self) -> Result<(), ReplicaError> {
        if self.name.is_version_1() {
            return Ok(());
        }
        let parent = |piece: &Piece| {
            let mut earlier = self.pieces.range(..piece).rev();
            earlier.find(|other| piece.previous_hash == Some(other.hash)).copied()
        };
        let vouched = match self.head_piece() {
            Some(head) if head.to > self.end() => return Ok(()),
            head => std::iter::successors(head, parent)
                .find_map(|piece| self.file_pieces.binary_search(&piece).ok()),
        };
        self.verify_pieces_from(vouched.map_or(0, |nth| self.file_pieces[nth].to))
    }

    /// Reads each piece of the row that has not been read yet.
    pub fn verify_all_pieces(&mut self) -> Result<(), ReplicaError> {
        self.verify_pieces_from(0)
    }

    fn verify_pieces_from(&mut self, offset: u64) -> Result<(), ReplicaError> {
        loop {
            let fetcher = self.open_fetcher();
            let row = self.file_pieces.clone();
            let read = row.iter().enumerate().try_for_each(|(nth, piece)| {
                if piece.to > offset && !self.verified_pieces.contains(piece) {
                    fetcher.piece_bytes(nth)?;
                    self.verified_pieces.insert(*piece);
                }
                Ok(())
            });
            let Err(error) = read else { return Ok(()) };
            self.drop_piece_of_failed_read(&fetcher, ReplicaError::Source(error))?;
        }
    }

    /// Forgets everything except `piece` and the pieces before it. Returns false if there is no such piece.
    pub fn forget_pieces_after(&mut self, piece: &Piece) -> Result<bool, SourceError> {
        if !self.pieces.contains(piece) {
            return Ok(false);
        }
        self.pieces.retain(|other| other == piece || other.to < piece.to);
        let summary = get_piece(&*self.store, &self.name, piece).map(|(summary, _)| summary);
        let summary = split_off_store_error(summary)?.unwrap_or_default();
        self.head = Some(Ok(FolderHead { last_piece_name: piece.to_string(), summary }));
        self.known_end_offset = 0;
        self.rebuild_file_pieces()?;
        self.conflicting_piece = None;
        Ok(true)
    }

    /// Adds pieces that continue the row, and the head that names the last of them.
    pub fn extend(&mut self, pieces: &[Piece], summary: PieceSummary, head: Option<FolderHead>) {
        self.pieces.extend(pieces);
        self.bad_pieces.clear();
        self.file_pieces = self.file_pieces.iter().chain(pieces).copied().collect();
        self.last_piece_summary = summary;
        self.known_end_offset = self.end();
        self.head = Some(head.ok_or(ObjectError::Missing));
    }

    fn rebuild_file_pieces(&mut self) -> Result<(), SourceError> {
        loop {
            let (row, beside) = if self.name.is_version_1() {
                self.known_end_offset =
                    self.pieces.iter().fold(self.known_end_offset, |end, piece| end.max(piece.to));
                (version_1::covering_pieces(&self.pieces), None)
            } else {
                longest_linked_pieces(&self.pieces)
            };
            self.file_pieces = row.into();
            let named = self.head_piece().map_or(0, |piece| piece.to);
            self.known_end_offset = self.known_end_offset.max(named).max(self.end());
            let fetcher = self.open_fetcher();
            let read = self.read_summary(&fetcher).and_then(|summary| {
                let Some(piece) = beside else { return Ok((summary, None)) };
                // Comparing the piece with the row needs the key, which a restore has.
                let is_rival = self.can_decrypt(&summary) && !file_has_piece(&fetcher, &piece)?;
                Ok((summary, is_rival.then_some(piece)))
            });
            match (read, fetcher.take_bad_piece()) {
                (Ok((summary, rival)), _) => {
                    self.last_piece_summary = summary;
                    self.conflicting_piece = rival;
                    return Ok(());
                }
                (Err(_), Some((piece, why))) => self.mark_piece_bad(piece, why.to_string()),
                (Err(ObjectError::Store(error)), None) => return Err(error),
                (Err(why), None) => {
                    let last =
                        *self.file_pieces.last().expect("an empty row has no object to read");
                    self.mark_piece_bad(last, why.to_string());
                }
            }
        }
    }

    /// Whether the bytes up to a piece with this summary are readable: they are not encrypted, or there is an identity.
    pub fn can_decrypt(&self, summary: &PieceSummary) -> bool {
        !summary.encrypted || !self.store.encryption_keys().secret_keys.is_empty()
    }

    fn read_summary(&self, fetcher: &Fetcher) -> ObjectResult<PieceSummary> {
        let Some(last) = self.file_pieces.last() else { return Ok(PieceSummary::default()) };
        if self.name.is_version_1() {
            return Ok(version_1::summary_from_content(&self.name, &self.file_pieces, fetcher)?);
        }
        let head = self.head().zip(self.head_piece());
        let mut summary = match head {
            Some((head, piece)) if piece == *last => return Ok(head.summary.clone()),
            _ => get_piece(&*self.store, &self.name, last)?.0,
        };
        if let Some((head, _)) = head.filter(|(_, piece)| piece.to <= last.to) {
            summary.current_us = summary.current_us.max(head.summary.current_us);
        }
        Ok(summary)
    }
}

fn file_has_piece(fetcher: &Fetcher, piece: &Piece) -> Result<bool, SourceError> {
    let mut bytes = vec![0; piece.len() as usize];
    fetcher.read_exact_at(piece.from, &mut bytes)?;
    Ok(piece.matches_bytes(&bytes))
}

/// The longest row in which each piece names the one before it, and the furthest piece outside that row. Concurrent
/// writers leave such branches.
fn longest_linked_pieces(pieces: &BTreeSet<Piece>) -> (Vec<Piece>, Option<Piece>) {
    let mut reached: BTreeMap<(u64, Chain), Piece> = BTreeMap::new();
    let parent_of = |piece: &Piece| (piece.from, piece.previous_hash.unwrap_or_default());
    for piece in pieces {
        if piece.from == 0 || reached.contains_key(&parent_of(piece)) {
            reached.insert((piece.to, piece.hash), *piece);
        }
    }
    let last = reached.pop_last().map(|(_, piece)| piece);
    let mut row: Vec<_> =
        std::iter::successors(last, |piece| reached.remove(&parent_of(piece))).collect();
    row.reverse();
    (row, reached.pop_last().map(|(_, piece)| piece))
}
