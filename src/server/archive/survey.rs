//! The folders of an archive, and which of them form its history. Their pieces are listed only on demand.

use std::sync::Arc;

use packmaster_core::replica::SourceError;

use super::folder::{FirstUpload, Folder};
use super::listing::{FolderNames, list_folder_names, version_1_folder_names};
use super::names::{FolderName, NEXT, Piece};
use super::object::{ObjectError, split_off_store_error};
use super::store::Store;

type Result<T> = std::result::Result<T, SourceError>;

pub(super) const NOT_AN_ARCHIVE: &str =
    "this is not an archive: the setting archive.url or replicate --archive creates one";

/// Folders that are opened at the same time.
const OPENING_THREADS_MAX: usize = 16;

#[derive(Default)]
pub struct ArchiveListing {
    /// The folders, oldest first. The newest may have no objects, and be known only because its predecessor names it.
    pub folders: Vec<Folder>,
    /// The folders whose first upload has not ended. They are not part of the history.
    pub unfinished: Vec<Folder>,
    /// Why the last folder may not be the newest: it has a link to a successor that cannot be read.
    pub broken_link_error: Option<String>,
    /// The names of the folders fill more than a page.
    has_many_folders: bool,
}

impl ArchiveListing {
    /// All folders. This costs a request for each.
    pub fn from_store(store: &Arc<dyn Store>) -> Result<ArchiveListing> {
        let names = list_folder_names(&**store)?;
        let threads = if store.should_prefetch() { OPENING_THREADS_MAX } else { 1 };
        let open = |names: &[FolderName]| -> Result<Vec<Folder>> {
            names.iter().map(|name| Folder::open(store, name.clone())).collect()
        };
        let opened: Result<Vec<_>> = std::thread::scope(|scope| {
            let shares = names.chunks(names.len().div_ceil(threads).max(1));
            let threads = Vec::from_iter(shares.map(|names| scope.spawn(move || open(names))));
            threads
                .into_iter()
                .map(|thread| thread.join().expect("opening does not panic"))
                .collect()
        });
        let mut listing = ArchiveListing::default();
        opened?.into_iter().flatten().for_each(|folder| listing.add(folder));
        listing.with_linked_successors(store)
    }

    /// The last two folders of the history, their rivals, and the unfinished ones after them. The cost does not grow
    /// with the archive if `known` is one of its last folders.
    pub fn of_newest_folders(
        store: &Arc<dyn Store>,
        known: Option<&FolderName>,
    ) -> Result<ArchiveListing> {
        let FolderNames { names, is_large } = FolderNames::of_version_2(&**store, known)?;
        let mut listing = ArchiveListing { has_many_folders: is_large, ..Default::default() };
        listing.add_newest_of(store, names)?;
        if listing.folders.last().is_none_or(|oldest| oldest.name.number == 1) {
            listing.add_newest_of(store, version_1_folder_names(&**store)?)?;
        }
        listing.folders.reverse();
        listing.with_linked_successors(store)
    }

    /// Adds folders from the newest to the oldest.
    fn add_newest_of(&mut self, store: &Arc<dyn Store>, names: Vec<FolderName>) -> Result<()> {
        for name in names.into_iter().rev() {
            if self.folders.len() < 2 || name.is_rival_of(&self.folders[0].name) {
                self.add(Folder::open(store, name)?);
            }
        }
        Ok(())
    }

    fn add(&mut self, folder: Folder) {
        match folder.first_upload {
            FirstUpload::NotBegun => {}
            FirstUpload::Unfinished => self.unfinished.push(folder),
            FirstUpload::Finished => self.folders.push(folder),
        }
    }

    /// Adds the successor that the last folder names, if any. That folder was once complete, whatever is left of it.
    fn with_linked_successors(mut self, store: &Arc<dyn Store>) -> Result<ArchiveListing> {
        while let Some(last) = self.folders.last().filter(|last| last.has_next()) {
            let next = split_off_store_error(last.next.clone())?.and_then(|next| {
                let name = FolderName::parse(&next.folder).filter(|name| *name > last.name);
                name.ok_or_else(|| ObjectError::Damaged("it names no later folder".to_owned()))
            });
            match next {
                Ok(name) => {
                    self.unfinished.retain(|folder| folder.name != name);
                    self.folders.push(Folder::open(store, name)?);
                }
                Err(why) => {
                    let last = &last.name;
                    self.broken_link_error =
                        Some(format!("the folder after {last} is missing, and {NEXT} there {why}"));
                    break;
                }
            }
        }
        Ok(self)
    }

    /// Whether it takes more than a page to list the names of the folders, or the newest folder.
    pub fn is_large(&self) -> bool {
        self.has_many_folders || self.folders.last().is_some_and(Folder::is_large)
    }

    /// Whether the history has this folder, and in it `piece` if one is given.
    pub fn has(&self, name: &FolderName, piece: Option<Piece>) -> Result<bool> {
        let folder = self.folders.iter().find(|folder| folder.name == *name);
        match folder.zip(piece) {
            Some((folder, piece)) => folder.has_object(&piece),
            None => Ok(folder.is_some()),
        }
    }

    /// An interrupted removal leaves what looks like an unfinished upload before the oldest folder.
    pub fn has_remains_of_removal(&self) -> bool {
        let oldest = self.folders.first();
        oldest.is_some_and(|oldest| self.unfinished.iter().any(|it| it.name < oldest.name))
    }

    pub fn take_unfinished_or_new(&mut self, store: &Arc<dyn Store>, name: FolderName) -> Folder {
        match self.unfinished.iter().position(|folder| folder.name == name) {
            Some(nth) => self.unfinished.remove(nth),
            None => Folder::new(store, name),
        }
    }

    /// A folder that another writer has created at the same time as the newest one, or in the same timeline.
    pub fn rival_of_newest(&self) -> Option<&FolderName> {
        let last = &self.folders.last()?.name;
        self.folders.iter().rev().map(|folder| &folder.name).find(|name| name.is_rival_of(last))
    }

    /// Returns a message if the newest history is unknown, because its folder has a rival.
    pub fn tie(&self) -> Option<String> {
        let (rival, last) = (self.rival_of_newest()?, &self.folders.last()?.name);
        Some(format!("{rival} and {last} are two histories that were started at the same time"))
    }
}
