//! Lists an archive page by page. No more than one page of pieces is ever in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use packmaster_core::replica::SourceError;

use super::names::{FOLDER_PREFIX, FolderName, Joint, Piece, VERSION, VERSION_1_FOLDER_PREFIX};
use super::store::{Cursor, Store};

type Result<T> = std::result::Result<T, SourceError>;

/// The names of an archive's folders, oldest first. Some may have no objects.
pub struct FolderNames {
    pub names: Vec<FolderName>,
    /// The names did not fit into one page, so that older ones may have been skipped.
    pub is_large: bool,
}

pub fn list_folder_names(store: &dyn Store) -> Result<Vec<FolderName>> {
    let mut names = FolderNames::of_version_2(store, None)?.names;
    names.splice(..0, version_1_folder_names(store)?);
    Ok(names)
}

pub fn version_1_folder_names(store: &dyn Store) -> Result<Vec<FolderName>> {
    let (mut names, mut cursor) = (Vec::new(), Some(Cursor::default()));
    while let Some(at) = cursor {
        let page = store.list_folders(VERSION_1_FOLDER_PREFIX, &at)?;
        names.extend(page.items.iter().filter_map(|name| FolderName::parse(name)));
        cursor = page.next;
    }
    names.sort();
    names.dedup();
    Ok(names)
}

impl FolderNames {
    /// After the first page, this skips to `known`, unless no folder follows from there on. In a bucket with
    /// versioning, the pages in between may be millions of removed objects.
    pub fn of_version_2(store: &dyn Store, known: Option<&FolderName>) -> Result<FolderNames> {
        let mut found = FolderNames { names: Vec::new(), is_large: false };
        let second_page = found.add_page(store, &Cursor::default())?;
        found.is_large = second_page.is_some();
        let first_page_names = found.names.len();
        if let Some(known) = known.filter(|_| found.is_large) {
            found.add_pages(store, Some(Cursor::after(known.position())))?;
        }
        if found.names.len() == first_page_names {
            found.add_pages(store, second_page)?;
        }
        found.names.sort();
        found.names.dedup();
        Ok(found)
    }

    fn add_pages(&mut self, store: &dyn Store, mut cursor: Option<Cursor>) -> Result<()> {
        while let Some(at) = cursor {
            cursor = self.add_page(store, &at)?;
        }
        Ok(())
    }

    fn add_page(&mut self, store: &dyn Store, cursor: &Cursor) -> Result<Option<Cursor>> {
        let page = store.list_folders(FOLDER_PREFIX, cursor)?;
        let later =
            page.items.iter().filter_map(|name| FolderName::parse_unsupported_version(name));
        if let Some(version) = later.max() {
            return Err(SourceError::Refused(format!(
                "the archive has format {version}, but this packmaster reads only formats up to {VERSION}: upgrade \
                 packmaster"
            )));
        }
        self.names.extend(page.items.iter().filter_map(|name| FolderName::parse(name)));
        Ok(page.next)
    }
}

/// The pieces of one folder, in the order of their names.
pub struct PieceListing {
    store: Arc<dyn Store>,
    folder: FolderName,
    /// Pieces that begin before this offset are left out.
    from: u64,
    /// No piece that begins at this offset or later has been taken.
    untaken_from: u64,
    page: VecDeque<Piece>,
    next_page: Option<Cursor>,
    last_listed: Option<Piece>,
}

impl PieceListing {
    pub fn new(store: &Arc<dyn Store>, folder: &FolderName, from: u64) -> PieceListing {
        PieceListing {
            store: store.clone(),
            folder: folder.clone(),
            from,
            untaken_from: from,
            page: VecDeque::new(),
            next_page: Some(Cursor::after(Piece::position(from))),
            last_listed: None,
        }
    }

    /// Fetches the next page. Returns whether another one follows.
    pub fn fetch_page(&mut self) -> Result<bool> {
        let Some(cursor) = &self.next_page else { return Ok(false) };
        let page = self.store.list_pieces(self.folder.as_str(), cursor)?;
        if !self.last_listed.iter().chain(&page.items).is_sorted() {
            let why = "the store does not list its objects in the order of their names, as an archive needs";
            return Err(SourceError::Refused(why.to_owned()));
        }
        self.last_listed = page.items.last().copied().or(self.last_listed);
        self.next_page = page.next;
        self.page = page.items.into();
        let is_version_1 = self.folder.is_version_1();
        self.page.retain(|piece| {
            piece.from >= self.from && piece.previous_hash.is_none() == is_version_1
        });
        Ok(self.next_page.is_some())
    }

    /// The next piece, if its page was fetched.
    pub fn peek_fetched(&self) -> Option<Piece> {
        self.page.front().copied()
    }

    pub fn peek(&mut self) -> Result<Option<Piece>> {
        while self.page.is_empty() && self.next_page.is_some() {
            self.fetch_page()?;
        }
        Ok(self.peek_fetched())
    }

    pub fn next_piece(&mut self) -> Result<Option<Piece>> {
        self.peek()?;
        let piece = self.page.pop_front();
        self.untaken_from = piece.map_or(self.untaken_from, |piece| piece.from + 1);
        Ok(piece)
    }

    /// Continues with the pieces that begin at `offset` or later. Keeps the page if that has them.
    pub fn seek(&mut self, offset: u64) {
        if offset < self.untaken_from || !self.has_fetched_up_to(offset) {
            *self = PieceListing::new(&self.store, &self.folder, offset);
        }
        (self.from, self.untaken_from) = (offset, offset);
        self.page.drain(..self.page.partition_point(|piece| piece.from < offset));
    }

    fn has_fetched_up_to(&self, offset: u64) -> bool {
        self.next_page.is_none() || self.last_listed.is_some_and(|last| last.from >= offset)
    }
}

/// Where the last pieces of a folder begin, at most a page of them. With `before`, only pieces that begin before that
/// offset count. No store lists backwards, so this bisects the offsets.
pub fn start_of_last_pieces(
    store: &Arc<dyn Store>,
    folder: &FolderName,
    mut before: Option<u64>,
) -> Result<Joint> {
    let mut start = Joint::default();
    loop {
        let middle = match before {
            Some(before) if before <= start.offset + 1 => return Ok(start),
            Some(before) => start.offset.midpoint(before),
            None => 4 * start.offset + 4096,
        };
        let end = before.unwrap_or(u64::MAX);
        let mut listing = PieceListing::new(store, folder, middle);
        match listing.peek()?.filter(|first| first.from < end) {
            None => before = Some(middle),
            Some(first) if listing.has_fetched_up_to(end) => return Ok(first.start()),
            Some(first) => start = first.start(),
        }
    }
}
