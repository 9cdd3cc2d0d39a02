//! The *row* of a folder: the longest sequence of pieces in which each names the one before it.
//!
//! A folder may have millions of pieces. So its row is found in one pass over the listing, and only some of its pieces
//! are kept: the first, the last ones, and about one of each page. A reader lists those in between again.

use std::collections::BTreeMap;
use std::iter::successors;
use std::sync::Arc;

use packmaster_core::replica::SourceError;

use super::listing::PieceListing;
use super::names::{FolderName, Joint, Piece};
use super::store::{PAGE_PIECES, Store};

/// So many of the last pieces of a row are kept at least, until `thin` is called.
const LAST_PIECES_KEPT: usize = 2 * PAGE_PIECES as usize;

/// Some pieces of a row, in order. The first and the last one are always among them.
#[derive(Clone, Default)]
pub struct Row(Arc<[Piece]>);

impl FromIterator<Piece> for Row {
    fn from_iter<I: IntoIterator<Item = Piece>>(pieces: I) -> Row {
        Row(pieces.into_iter().collect())
    }
}

/// Whether no piece of the row lies between these two. Pieces of version 1 may overlap.
fn adjoin(before: &Piece, after: &Piece) -> bool {
    after.from <= before.to
}

impl Row {
    pub fn kept_pieces(&self) -> &[Piece] {
        &self.0
    }

    pub fn first(&self) -> Option<Piece> {
        self.0.first().copied()
    }

    pub fn last(&self) -> Option<Piece> {
        self.0.last().copied()
    }

    pub fn end(&self) -> u64 {
        self.last().map_or(0, |piece| piece.to)
    }

    /// The row with these pieces at its end.
    pub fn extended(&self, pieces: &[Piece]) -> Row {
        let is_long = self.0.len() - self.start_of_run(self.0.len()) > 2 * LAST_PIECES_KEPT;
        let row = if is_long { self.thin() } else { self.clone() };
        row.0.iter().chain(pieces).copied().collect()
    }

    /// Keeps only about one piece of each page. Pieces of version 1 cannot be found again, and all stay.
    pub fn thin(&self) -> Row {
        let is_kept = |nth: usize| {
            let around = self.0.get(nth.wrapping_sub(1)).zip(self.0.get(nth + 1));
            let piece = &self.0[nth];
            nth.is_multiple_of(PAGE_PIECES as usize)
                || piece.previous_hash.is_none()
                || !around
                    .is_some_and(|(before, after)| adjoin(before, piece) && adjoin(piece, after))
        };
        (0..self.0.len()).filter(|nth| is_kept(*nth)).map(|nth| self.0[nth]).collect()
    }

    /// The index from which the first `count` kept pieces adjoin each other.
    fn start_of_run(&self, count: usize) -> usize {
        let hole = self.0[..count].windows(2).rposition(|pair| !adjoin(&pair[0], &pair[1]));
        hole.map_or(0, |before| before + 1)
    }

    /// Splits the row about a page before `offset`. Returns the kept pieces before that place, and the place.
    pub fn split_before(&self, offset: u64) -> (&[Piece], Joint) {
        let count = self.0.partition_point(|piece| piece.to <= offset);
        let nth = self.start_of_run(count).saturating_sub(1);
        (&self.0[..nth], self.0.get(nth).map_or_default(Piece::start))
    }
}

/// What a pass over the listing has found.
#[derive(Default)]
pub struct Linked {
    pub pieces: Vec<Piece>,
    /// The furthest piece outside the row that continues one of its pieces. Concurrent writers leave such branches.
    pub beside: Option<Piece>,
    /// The first piece that begins after the row has ended. The listing stops there.
    pub after_gap: Option<Piece>,
    /// Up to this offset, the row's pieces are ancestors of the piece that the head names, or lie long before it.
    pub vouched_end: u64,
    pub listed_count: u64,
}

/// A piece that continues the beginning of the listing without a gap.
#[derive(Clone, Copy)]
struct Reached {
    piece: Piece,
    /// The index in `Linker::marks` of the last piece that is kept of its branch.
    mark: usize,
    has_child: bool,
}

/// A piece that is kept if its branch turns out to be the row.
struct Mark {
    piece: Piece,
    before: Option<usize>,
    listed_count: u64,
}

/// Follows all branches at once. A branch is forgotten when the listing has passed its end.
pub struct Linker {
    start: Joint,
    /// The piece that the folder's head names. It wins among branches that reach equally far.
    head: Option<Piece>,
    /// The pieces that a later one may still continue, by their ends.
    open: BTreeMap<Joint, Reached>,
    marks: Vec<Mark>,
    /// The last pieces that were reached, by their ends.
    recent: BTreeMap<Joint, Piece>,
    /// The two furthest ends of branches, the furthest last.
    furthest: Vec<Reached>,
    found: Linked,
}

impl Linker {
    pub fn new(start: Joint, head: Option<Piece>) -> Linker {
        let (open, marks, recent, furthest, found) = Default::default();
        Linker { start, head, open, marks, recent, furthest, found }
    }

    /// Takes the next piece of the listing. Returns false if no later one can belong to the row.
    pub fn add(&mut self, piece: Piece) -> bool {
        self.found.listed_count += 1;
        self.close_before(piece.from);
        if self.open.is_empty() && piece.from > self.start.offset {
            self.found.after_gap = Some(piece);
            return false;
        }
        let before = match self.open.get_mut(&piece.start()) {
            Some(parent) => {
                parent.has_child = true;
                Some(parent.mark)
            }
            None if piece.start() == self.start => None,
            None => return true,
        };
        let listed_count = self.found.listed_count;
        let is_near = |mark: &usize| listed_count - self.marks[*mark].listed_count < PAGE_PIECES;
        let mark = before.filter(is_near).unwrap_or_else(|| {
            self.marks.push(Mark { piece, before, listed_count });
            self.marks.len() - 1
        });
        self.open.insert(piece.end(), Reached { piece, mark, has_child: false });
        self.recent.insert(piece.end(), piece);
        if self.recent.len() > LAST_PIECES_KEPT {
            self.recent.pop_first();
        }
        true
    }

    fn close_before(&mut self, offset: u64) {
        while let Some(entry) = self.open.first_entry().filter(|entry| entry.key().offset < offset)
        {
            let reached = entry.remove();
            if !reached.has_child {
                self.furthest.push(reached);
                let rank = |piece: Piece| (piece.to, Some(piece) == self.head, piece.hash);
                self.furthest.sort_by_key(|end| rank(end.piece));
                self.furthest.drain(..self.furthest.len().saturating_sub(2));
            }
        }
    }

    pub fn finish(mut self) -> Linked {
        self.close_before(u64::MAX);
        let Some(last) = self.furthest.pop() else { return self.found };
        let parent = |piece: &Piece| self.recent.get(&piece.start()).copied();
        let mut pieces = Vec::from_iter(successors(Some(last.piece), parent));
        let recent_from = pieces[pieces.len() - 1].from;
        let marks = successors(Some(last.mark), |mark| self.marks[*mark].before);
        pieces.extend(marks.map(|mark| self.marks[mark].piece).filter(|it| it.from < recent_from));
        pieces.reverse();
        let vouched = successors(self.head, parent).find(|it| pieces.binary_search(it).is_ok());
        let vouched_end = vouched.map_or(recent_from, |piece| piece.to);
        Linked {
            pieces,
            beside: self.furthest.pop().map(|end| end.piece),
            vouched_end,
            ..self.found
        }
    }
}

/// Why the next piece of a row is not known.
#[derive(Debug)]
pub enum RowError {
    /// What lay here when the row was found is no longer listed. It may have been several pieces.
    Gone(Piece),
    Store(SourceError),
}

impl From<RowError> for SourceError {
    fn from(error: RowError) -> SourceError {
        match error {
            RowError::Gone(piece) => SourceError::Lost(format!("{piece} has just vanished")),
            RowError::Store(error) => error,
        }
    }
}

/// Yields every piece of a row, and lists those that the row has not kept.
pub struct RowPieces {
    row: Row,
    listing: PieceListing,
    /// The next piece is the first that ends after this offset.
    offset: u64,
    /// The pieces between two kept ones.
    listed: Vec<Piece>,
}

impl RowPieces {
    pub fn new(store: &Arc<dyn Store>, folder: &FolderName, row: &Row, offset: u64) -> RowPieces {
        let listing = PieceListing::new(store, folder, 0);
        RowPieces { row: row.clone(), listing, offset, listed: Vec::new() }
    }

    pub fn seek(&mut self, offset: u64) {
        self.offset = offset;
    }

    pub fn next_piece(&mut self) -> Result<Option<Piece>, RowError> {
        let (kept, offset) = (self.row.0.clone(), self.offset);
        let nth = kept.partition_point(|piece| piece.to <= offset);
        let Some(mut piece) = kept.get(nth).copied() else { return Ok(None) };
        if piece.from > offset && nth > 0 {
            if self.listed.last().map(Piece::end) != Some(piece.start()) {
                self.listed = self.list_between(kept[nth - 1].end(), piece.start())?;
            }
            piece = self.listed[self.listed.partition_point(|piece| piece.to <= offset)];
        }
        self.offset = piece.to;
        Ok(Some(piece))
    }

    fn list_between(&mut self, start: Joint, end: Joint) -> Result<Vec<Piece>, RowError> {
        self.listing.seek(start.offset);
        let mut reached = BTreeMap::new();
        while let Some(piece) = self.listing.peek().map_err(RowError::Store)?
            && piece.from < end.offset
        {
            self.listing.next_piece().map_err(RowError::Store)?;
            if piece.start() == start || reached.contains_key(&piece.start()) {
                reached.insert(piece.end(), piece);
            }
        }
        let Some(last) = reached.get(&end).copied() else {
            let from = reached.keys().rfind(|it| it.offset < end.offset).unwrap_or(&start);
            return Err(RowError::Gone(Piece::between(*from, end)));
        };
        let parent = |piece: &Piece| reached.get(&piece.start()).copied();
        let mut pieces = Vec::from_iter(successors(Some(last), parent));
        pieces.reverse();
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests;
