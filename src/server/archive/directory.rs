//! An archive in a directory.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use crate::disk::durable;
use crate::disk::private::{create_dir, file_mode_in, sync_dir};
use crate::system::{lock, parent};
use bytes::Bytes;
use packmaster_core::replica::SourceError;

use super::encoding::ArchiveEncryptionKeys;
use super::names::{FolderName, Piece};
use super::store::{Cursor, Page, Store};

const UNFINISHED_SUFFIX: &str = ".part";
/// An unfinished object that has not grown for this long was left by a writer that has died.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
/// The pieces in one page of a listing, which then takes at most 6 MiB.
const PAGE_PIECES_MAX: usize = 48 << 10;

pub struct DirectoryStore {
    root: PathBuf,
    page_pieces: usize,
    /// The abandoned unfinished objects that listings have seen.
    abandoned_parts: Mutex<BTreeSet<PathBuf>>,
    encryption_keys: ArchiveEncryptionKeys,
}

impl DirectoryStore {
    pub fn new(root: PathBuf, encryption_keys: ArchiveEncryptionKeys) -> DirectoryStore {
        let abandoned_parts = Mutex::default();
        DirectoryStore { root, page_pieces: PAGE_PIECES_MAX, abandoned_parts, encryption_keys }
    }

    fn write(&self, folder: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
        for dir in [&self.root, folder] {
            if !dir.is_dir() {
                create_dir(dir)?;
                sync_dir(parent(dir))?;
            }
        }
        let part = folder.join(format!(".{:016x}{UNFINISHED_SUFFIX}", fastrand::u64(..)));
        durable::write_via(&part, &folder.join(name), bytes, file_mode_in(folder))
    }
}

fn is_abandoned(part: &Path) -> bool {
    let age = fs::metadata(part).and_then(|meta| meta.modified()).map(|time| time.elapsed());
    matches!(age, Ok(Ok(age)) if age > ABANDONED_AFTER)
}

/// Calls `found` with each name in a directory. A missing directory has none.
fn for_each_name(dir: &Path, found: &mut dyn FnMut(&str)) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        found(&entry?.file_name().to_string_lossy());
    }
    Ok(())
}

fn to_source_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> SourceError {
    let what = format!("cannot {verb} {}", path.display());
    move |error| match error.kind() {
        ErrorKind::PermissionDenied => {
            crate::sudo::note_needs_root();
            SourceError::Refused(format!("{what}: {error}"))
        }
        _ => SourceError::Lost(format!("{what}: {error}")),
    }
}

impl Store for DirectoryStore {
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>, SourceError> {
        let mut items = Vec::new();
        // Other directories, such as lost+found, may not even be readable.
        let listed = for_each_name(&self.root, &mut |name| {
            if name.starts_with(prefix)
                && name > cursor.after.as_str()
                && FolderName::is_archive_folder(name)
            {
                items.push(name.to_owned());
            }
        });
        listed.map_err(to_source_error("list", &self.root))?;
        // A file that is named like a folder is ignored.
        items.retain(|name| !self.root.join(name).is_file());
        items.sort();
        Ok(Page { items, next: None })
    }

    /// A directory has no order. So each page reads all names, and keeps the smallest.
    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>, SourceError> {
        let dir = self.root.join(folder);
        let mut smallest = Vec::new();
        // The greatest name that can still be in the page, once there are more than fit.
        let mut last = None::<String>;
        let cut_to_page = |smallest: &mut Vec<Piece>| {
            let last = *smallest.select_nth_unstable(self.page_pieces - 1).1;
            smallest.truncate(self.page_pieces);
            Some(last.to_string())
        };
        let listed = for_each_name(&dir, &mut |name| {
            if name.starts_with('.') && name.ends_with(UNFINISHED_SUFFIX) {
                let abandoned = Some(dir.join(name)).filter(|part| is_abandoned(part));
                lock(&self.abandoned_parts).extend(abandoned);
            } else if name > cursor.after.as_str() && last.as_deref().is_none_or(|last| name < last)
            {
                smallest.extend(Piece::parse(name));
                if smallest.len() == 2 * self.page_pieces {
                    last = cut_to_page(&mut smallest);
                }
            }
        });
        listed.map_err(to_source_error("list", &dir))?;
        if smallest.len() > self.page_pieces {
            last = cut_to_page(&mut smallest);
        }
        smallest.sort_unstable();
        smallest.shrink_to_fit();
        Ok(Page { items: smallest, next: last.map(Cursor::after) })
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError> {
        let path = self.root.join(folder).join(name);
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => Ok(Some(read.map_err(to_source_error("read", &path))?.into())),
        }
    }

    fn is_readable(&self, folder: &str, name: &str) -> Result<bool, SourceError> {
        let path = self.root.join(folder).join(name);
        match fs::File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true).map_err(to_source_error("read", &path)),
        }
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        let folder = self.root.join(folder);
        match fs::remove_file(folder.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(to_source_error("remove from", &folder)(error))
            }
            _ => {
                // This fails harmlessly until the folder is empty.
                let _ = fs::remove_dir(folder);
                Ok(())
            }
        }
    }

    fn remove_abandoned_parts(&self) {
        let parts = std::mem::take(&mut *lock(&self.abandoned_parts));
        for part in parts.iter().filter(|part| is_abandoned(part)) {
            // The next listing finds it again.
            let _ = fs::remove_file(part);
        }
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.root)
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        &self.encryption_keys
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        let folder = self.root.join(folder);
        self.write(&folder, name, &bytes).map_err(to_source_error("write to", &folder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer would begin an empty archive again, and skip the states that the real one lacks.
    #[test]
    fn a_file_in_the_place_of_the_archive_is_not_an_empty_archive() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("archive");
        let store = DirectoryStore::new(root.clone(), ArchiveEncryptionKeys::default());
        assert!(store.list_folders("v", &Cursor::default()).unwrap().items.is_empty());
        fs::write(&root, "text").unwrap();
        let why = store.list_folders("v", &Cursor::default()).err().unwrap().to_string();
        assert!(why.contains(root.to_str().unwrap()) && why.contains("Not a directory"), "{why}");
    }

    #[test]
    fn pages_have_each_piece_once_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = DirectoryStore::new(dir.path().into(), ArchiveEncryptionKeys::default());
        let next = |before: &Piece| Some(Piece::new_after(Some(before), b"x"));
        let pieces = Vec::from_iter(
            std::iter::successors(Some(Piece::new_after(None, b"x")), next).take(24),
        );
        fs::create_dir(dir.path().join("f")).unwrap();
        for name in pieces.iter().map(Piece::to_string).chain(["head".into(), "0-notes".into()]) {
            fs::write(dir.path().join("f").join(name), "").unwrap();
        }
        for page_pieces in [1, 5, 12, 23, 24, 25] {
            store.page_pieces = page_pieces;
            let (mut listed, mut cursor) = (Vec::new(), Some(Cursor::after(Piece::position(3))));
            while let Some(at) = cursor {
                let page = store.list_pieces("f", &at).unwrap();
                assert!(page.items.len() <= page_pieces);
                listed.extend(page.items);
                cursor = page.next;
            }
            assert_eq!(listed, pieces[3..], "pages of {page_pieces}");
        }
    }
}
