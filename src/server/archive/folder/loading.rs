//! Finds the row of a folder, reads its pieces, and finds another row when one of them is bad.

use std::collections::BTreeSet;

use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_core::shelf::ShelfError;

use super::{Folder, Loaded};
use crate::archive::fetch::Fetcher;
use crate::archive::listing::{PieceListing, start_of_last_pieces};
use crate::archive::names::{Joint, Piece};
use crate::archive::object::{
    FolderHead, ObjectError, ObjectResult, PieceSummary, get_piece, split_off_store_error,
};
use crate::archive::row::{Linked, Linker, Row};
use crate::archive::store::PAGE_PIECES;
use crate::archive::version_1;

type Result<T, E = SourceError> = std::result::Result<T, E>;

impl Folder {
    /// Reads the head, and lists all pieces. Does nothing the second time.
    pub fn load_whole(&mut self) -> Result<()> {
        if self.loaded != Loaded::Whole {
            self.load(Loaded::Whole)?;
            self.row = self.row.thin();
        }
        Ok(())
    }

    /// Like `load_whole`, but skips to the head's piece if the folder has more than a page of pieces.
    pub fn load_end(&mut self) -> Result<()> {
        if self.loaded == Loaded::Nothing { self.load(Loaded::End) } else { Ok(()) }
    }

    /// Lists the pieces from the one that has `offset` on. The row may then end earlier, at a gap.
    pub fn load_from(&mut self, offset: u64) -> Result<()> {
        let start = start_of_last_pieces(&self.store, &self.name, Some(offset + 1))?;
        self.find_row(Vec::new(), start, self.list_pieces(start.offset))
    }

    /// Whether listing the folder costs more than a page.
    pub fn is_large(&self) -> bool {
        self.loaded == Loaded::End || self.listed_count > PAGE_PIECES
    }

    fn load(&mut self, wanted: Loaded) -> Result<()> {
        if self.head.is_err() {
            self.head = self.read_head()?;
        }
        let mut listing = self.list_pieces(0);
        let has_more = listing.fetch_page()?;
        let skips = wanted == Loaded::End && has_more && !self.name.is_version_1();
        self.first_listed_piece = if skips { listing.peek_fetched() } else { listing.peek()? };
        let start = match self.head_piece() {
            _ if !skips => Joint::default(),
            Some(head) => head.start(),
            None => start_of_last_pieces(&self.store, &self.name, None)?,
        };
        listing.seek(start.offset);
        self.listed_count = 0;
        self.find_row(Vec::new(), start, listing)?;
        if !self.has_head() && self.why_incomplete().is_some() {
            // A writer may have added the head, and further pieces, during the listing.
            self.head = self.read_head()?;
            if self.has_head() {
                return self.load(wanted);
            }
        }
        self.loaded = if skips { Loaded::End } else { Loaded::Whole };
        Ok(())
    }

    /// Makes the file end with `piece`. Returns false if there is no such piece.
    pub fn load_up_to(&mut self, piece: &Piece) -> Result<bool> {
        let summary = match split_off_store_error(get_piece(&*self.store, &self.name, piece))? {
            Err(ObjectError::Missing) => return Ok(false),
            read => read.map_or_default(|(summary, _)| summary),
        };
        self.head = Ok(FolderHead { last_piece_name: piece.to_string(), summary });
        self.chosen_last_piece = Some(*piece);
        self.load_whole()?;
        self.conflicting_piece = None;
        Ok(true)
    }

    /// Finds the row from `start` on, where `listing` begins. `earlier` are the kept pieces before that.
    fn find_row(
        &mut self,
        mut earlier: Vec<Piece>,
        mut start: Joint,
        mut listing: PieceListing,
    ) -> Result<()> {
        loop {
            let linked = self.link(start, &mut listing)?;
            self.listed_count = self.listed_count.max(linked.listed_count + earlier.len() as u64);
            if linked.pieces.is_empty() && start.offset > 0 {
                // The row ends earlier than it did, or than the head says.
                start = match earlier.pop() {
                    Some(piece) => piece.start(),
                    None => start_of_last_pieces(&self.store, &self.name, Some(start.offset))?,
                };
                listing.seek(start.offset);
                continue;
            }
            self.row = Row::from_iter(earlier.into_iter().chain(linked.pieces));
            self.piece_after_gap = linked.after_gap;
            self.vouched_end = linked.vouched_end;
            let named = self.head_piece().map_or(0, |piece| piece.to);
            self.known_end_offset = self.known_end_offset.max(named).max(self.end());
            let Some((piece, why)) = self.read_end_of_row(linked.beside)? else { return Ok(()) };
            (earlier, start) = self.mark_piece_bad(piece, why);
            listing.seek(start.offset);
        }
    }

    fn link(&mut self, start: Joint, listing: &mut PieceListing) -> Result<Linked> {
        let mut linker = Linker::new(start, self.head_piece());
        let mut unlinked = BTreeSet::new();
        let mut bad_count = 0;
        let last = self.chosen_last_piece;
        while let Some(piece) = listing.next_piece()?
            && last.is_none_or(|last| piece.from < last.to)
        {
            if self.bad_pieces.contains_key(&piece) {
                bad_count += 1;
            } else if last.is_some_and(|last| piece != last && piece.to >= last.to) {
                continue;
            } else if self.name.is_version_1() {
                self.known_end_offset = self.known_end_offset.max(piece.to);
                unlinked.insert(piece);
            } else if !linker.add(piece) {
                break;
            }
        }
        let mut linked = linker.finish();
        if self.name.is_version_1() {
            linked.pieces = version_1::covering_pieces(&unlinked);
            let end = linked.pieces.last().map_or(0, |last| last.to);
            linked.after_gap = unlinked.into_iter().find(|piece| piece.from > end);
        }
        linked.listed_count += bad_count;
        Ok(linked)
    }

    /// Reads the summary of the row, and compares the row with the branch `beside`. Returns a piece that is bad.
    fn read_end_of_row(&mut self, beside: Option<Piece>) -> Result<Option<(Piece, String)>> {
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
                Ok(None)
            }
            (Err(_), Some((piece, why))) => Ok(Some((piece, why.to_string()))),
            (Err(ObjectError::Store(error)), None) => Err(error),
            (Err(why), None) => {
                let last = self.row.last().expect("an empty row has no object to read");
                Ok(Some((last, why.to_string())))
            }
        }
    }

    fn read_summary(&self, fetcher: &Fetcher) -> ObjectResult<PieceSummary> {
        let Some(last) = self.row.last() else { return Ok(PieceSummary::default()) };
        if self.name.is_version_1() {
            let pieces = self.row.kept_pieces();
            return Ok(version_1::summary_from_content(&self.name, pieces, fetcher)?);
        }
        let head = self.head().zip(self.head_piece());
        let mut summary = match head {
            Some((head, piece)) if piece == last => return Ok(head.summary.clone()),
            _ => get_piece(&*self.store, &self.name, &last)?.0,
        };
        if let Some((head, _)) = head.filter(|(_, piece)| piece.to <= last.to) {
            summary.current_us = summary.current_us.max(head.summary.current_us);
        }
        Ok(summary)
    }

    /// Returns the arguments with which `find_row` continues without this piece.
    fn mark_piece_bad(&mut self, piece: Piece, why: String) -> (Vec<Piece>, Joint) {
        self.bad_pieces.insert(piece, why);
        let (earlier, start) = self.row.split_before(piece.from);
        if self.name.is_version_1() { Default::default() } else { (earlier.to_vec(), start) }
    }

    /// Finds the row without this piece.
    pub fn drop_piece(&mut self, piece: Piece, why: String) -> Result<()> {
        let (earlier, start) = self.mark_piece_bad(piece, why);
        self.find_row(earlier, start, self.list_pieces(start.offset))?;
        if let Some(verified) = self.last_verified_piece
            && !self.row_has(&verified)?
        {
            // Of a row that merely ends earlier, all pieces were read.
            self.last_verified_piece = self.row.last().filter(|last| last.end() == piece.start());
        }
        Ok(())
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
                let piece = self.row_pieces(*offset).next_piece();
                let Some(piece) = piece.ok().and_then(|piece| piece.or(self.row.last())) else {
                    return Err(error);
                };
                (piece, format!("has a transaction at offset {offset} that is damaged: {why}"))
            }
            _ => return Err(error),
        };
        Ok(self.drop_piece(piece, why)?)
    }

    pub fn record_verified_pieces(&mut self, fetcher: &Fetcher) {
        self.last_verified_piece = fetcher.last_verified_piece();
    }

    /// Reads the pieces of the row that the head does not vouch for. Their writer may have died before it read them
    /// back.
    pub fn verify_pieces_after_head(&mut self) -> Result<(), ReplicaError> {
        if self.name.is_version_1() || self.head_piece().is_some_and(|head| head.to > self.end()) {
            return Ok(());
        }
        self.verify_pieces_from(self.vouched_end)
    }

    /// Reads each piece of the row that has not been read yet.
    pub fn verify_all_pieces(&mut self) -> Result<(), ReplicaError> {
        self.load_whole()?;
        self.verify_pieces_from(0)
    }

    fn verify_pieces_from(&mut self, from: u64) -> Result<(), ReplicaError> {
        loop {
            let fetcher = self.open_fetcher();
            let verified_end = self.last_verified_piece.map_or(0, |piece| piece.to);
            let mut next = Ok(from.max(verified_end).max(self.row_start()));
            while let Ok(offset) = next
                && offset < self.end()
            {
                next = fetcher.piece_at(offset).map(|(piece, _)| piece.to);
            }
            let Err(error) = next else {
                self.record_verified_pieces(&fetcher);
                return Ok(());
            };
            self.drop_piece_of_failed_read(&fetcher, ReplicaError::Source(error))?;
        }
    }
}

fn file_has_piece(fetcher: &Fetcher, piece: &Piece) -> Result<bool> {
    let mut bytes = vec![0; piece.len() as usize];
    fetcher.read_exact_at(piece.from, &mut bytes)?;
    Ok(piece.matches_bytes(&bytes))
}
