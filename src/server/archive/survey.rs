//! The folders of an archive, from one listing.

use std::collections::BTreeMap;
use std::sync::Arc;

use packmaster_core::replica::SourceError;

use super::folder::Folder;
use super::names::{FolderName, NEXT, Piece, VERSION};
use super::object::ObjectError;
use super::store::Store;

pub(super) const NOT_AN_ARCHIVE: &str =
    "this is not an archive: the setting archive.url or replicate --archive creates one";

pub struct ArchiveListing {
    /// The folders, oldest first. The newest may have no objects, and be known only because its predecessor names it.
    pub folders: Vec<Folder>,
    /// The folders whose first upload has not ended. They are not part of the history.
    pub unfinished: Vec<Folder>,
    pub object_count: usize,
    /// Why the last folder may not be the newest: it has a link to a successor that cannot be read.
    pub broken_link_error: Option<String>,
}

impl ArchiveListing {
    pub fn from_store(store: &Arc<dyn Store>) -> Result<ArchiveListing, SourceError> {
        let mut found: BTreeMap<String, Folder> = BTreeMap::new();
        let mut object_count = 0;
        let mut later = None;
        store.list(None, &mut |folder, object| {
            object_count += 1;
            if !found.contains_key(folder) {
                later = later.max(FolderName::parse_unsupported_version(folder));
                let name = FolderName::parse(folder);
                found.extend(name.map(|name| (folder.to_owned(), Folder::new(store, name))));
            }
            found.get_mut(folder).into_iter().for_each(|folder| folder.add_listed_object(object));
        })?;
        if let Some(version) = later {
            return Err(SourceError::Refused(format!(
                "the archive has format {version}, but this packmaster reads only formats up to {VERSION}: upgrade \
                 packmaster"
            )));
        }
        let is_empty = |folder: &Folder| folder.object_count() == 0;
        let (unfinished, mut folders): (Vec<_>, Vec<_>) =
            found.into_values().filter(|folder| !is_empty(folder)).partition(Folder::is_unfinished);
        folders.sort_by(|one, other| one.name.cmp(&other.name));
        let mut listing =
            ArchiveListing { folders, unfinished, object_count, broken_link_error: None };
        listing.add_linked_successor(store)?;
        Ok(listing)
    }

    /// Adds the successor that the last folder names, if any. That folder was once complete, whatever is left of it.
    fn add_linked_successor(&mut self, store: &Arc<dyn Store>) -> Result<(), SourceError> {
        let Some(last) = self.folders.last().filter(|last| last.lists_next) else { return Ok(()) };
        let next = last.read_next_link()?.and_then(|next| {
            let name = FolderName::parse(&next.folder).filter(|name| *name > last.name);
            name.ok_or_else(|| ObjectError::Damaged("it names no later folder".to_owned()))
        });
        match next {
            Ok(name) => {
                let mut folder = self.take_unfinished_or_new(store, name);
                folder.is_named_by_previous = true;
                self.folders.push(folder);
            }
            Err(why) => {
                let last = &last.name;
                self.broken_link_error =
                    Some(format!("the folder after {last} is missing, and {NEXT} there {why}"));
            }
        }
        Ok(())
    }

    /// Whether the history has this folder, and in it `piece` if one is given.
    pub fn has(&self, name: &FolderName, piece: Option<Piece>) -> bool {
        let folder = self.folders.iter().find(|folder| folder.name == *name);
        folder.is_some_and(|folder| piece.is_none_or(|piece| folder.pieces.contains(&piece)))
    }

    pub fn take_unfinished_or_new(&mut self, store: &Arc<dyn Store>, name: FolderName) -> Folder {
        match self.unfinished.iter().position(|folder| folder.name == name) {
            Some(nth) => self.unfinished.remove(nth),
            None => Folder::new(store, name),
        }
    }

    /// Returns a message if two writers have created folders at the same time, so that the newest history is unknown.
    pub fn tie(&self) -> Option<String> {
        let last = &self.folders.last()?.name;
        let is_rival = |other: &&FolderName| {
            let is_same_place =
                (other.number, other.base.generation) == (last.number, last.base.generation);
            other.timeline == last.timeline
                && !other.is_version_1()
                && (is_same_place || other.database_id != last.database_id)
        };
        let rival = self.folders.iter().rev().skip(1).map(|folder| &folder.name).find(is_rival)?;
        Some(format!("{rival} and {last} are two histories that were started at the same time"))
    }
}
