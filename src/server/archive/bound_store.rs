//! A store that stays in one directory, so that what was decided about one archive is never done to another.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use packmaster_core::replica::SourceError;

use super::binding::{DirectoryBinding, DirectoryId};
use super::encoding::ArchiveEncryptionKeys;
use super::listing::list_folder_names;
use super::names::Piece;
use super::store::{Cursor, Page, Store};
use crate::system::{lock, parent};

/// Fails each call once the archive's path leads to another directory than the bound one. In S3 it changes nothing.
pub struct BoundStore {
    store: Arc<dyn Store>,
    binding: Option<DirectoryBinding>,
    /// The directories in which an update has succeeded, and their parents.
    own_directories: Mutex<HashMap<DirectoryId, Option<DirectoryId>>>,
}

impl BoundStore {
    pub fn new(store: Arc<dyn Store>) -> Arc<BoundStore> {
        let binding = store.directory().map(DirectoryBinding::new);
        Arc::new(BoundStore { store, binding, own_directories: Mutex::default() })
    }

    pub(super) fn bound(&self) -> Option<DirectoryId> {
        self.binding.as_ref()?.bound()
    }

    pub(super) fn bind_to(&self, directory: Option<DirectoryId>) {
        self.binding.iter().for_each(|binding| binding.bind_to(directory));
    }

    /// Binds to the directory that is at the path now. Returns whether that is another one than before.
    pub(super) fn bind_to_present(&self) -> bool {
        let Some(binding) = &self.binding else { return false };
        let before = binding.bound();
        binding.bind_to(binding.present());
        binding.bound() != before
    }

    /// Whether the path no longer leads to the bound directory.
    pub fn is_displaced(&self) -> bool {
        self.binding.as_ref().is_some_and(|binding| binding.check().is_err())
    }

    pub(super) fn record_as_own(&self) {
        let Some(binding) = &self.binding else { return };
        let above = DirectoryId::at(parent(binding.path()));
        if let Some(directory) = binding.bound().filter(|_| !self.is_displaced()) {
            lock(&self.own_directories).insert(directory, above);
        }
    }

    /// Whether no update has succeeded in the bound directory. One that is merely missing from its parent is not new:
    /// it was removed, and not unmounted.
    pub(super) fn is_in_new_directory(&self) -> bool {
        let Some(binding) = &self.binding else { return false };
        let own = lock(&self.own_directories);
        if let Some(directory) = binding.bound() {
            return !own.contains_key(&directory);
        }
        let above = DirectoryId::at(parent(binding.path()));
        !own.values().any(|known| *known == above)
    }

    fn check(&self) -> Result<(), SourceError> {
        let checked = self.binding.as_ref().map_or(Ok(()), DirectoryBinding::check);
        checked.map_err(|why| SourceError::Lost(why.to_string()))
    }

    /// The binding, if the directory did not exist when it was made.
    fn unborn(&self) -> Option<&DirectoryBinding> {
        self.binding.as_ref().filter(|binding| binding.bound().is_none())
    }

    /// Passes on the result of a read, unless it may be from another directory.
    fn checked<T>(&self, read: Result<T, SourceError>) -> Result<T, SourceError> {
        if self.unborn().is_none() {
            self.check()?;
        }
        read
    }
}

impl Store for BoundStore {
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>, SourceError> {
        self.checked(self.store.list_folders(prefix, cursor))
    }

    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>, SourceError> {
        self.checked(self.store.list_pieces(folder, cursor))
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError> {
        self.checked(self.store.get(folder, name))
    }

    fn is_readable(&self, folder: &str, name: &str) -> Result<bool, SourceError> {
        self.checked(self.store.is_readable(folder, name))
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        let Some(binding) = self.unborn() else {
            self.check()?;
            return self.store.put(folder, name, bytes);
        };
        // The first object creates the directory. Another thread or writer may just have begun the same folder.
        if list_folder_names(&*self.store)?.iter().any(|listed| listed.as_str() != folder) {
            self.check()?;
        }
        self.store.put(folder, name, bytes)?;
        binding.bind_to(binding.present());
        Ok(())
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        self.check()?;
        self.store.remove(folder, name)
    }

    fn remove_abandoned_parts(&self) {
        if !self.is_displaced() {
            self.store.remove_abandoned_parts();
        }
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        self.store.encryption_keys()
    }

    fn should_prefetch(&self) -> bool {
        self.store.should_prefetch()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::archive::directory::DirectoryStore;

    const FOLDER: &str = "v2-t0001-n000001-plain-0123456789abcdef-0123456789abcdef";
    const OTHER_FOLDER: &str = "v2-t0001-n000002-plain-0123456789abcdef-0123456789abcdef";

    #[test]
    fn a_missing_archive_counts_as_unmounted_only_below_another_parent() {
        let dir = tempfile::tempdir().unwrap();
        let (share, root) = (dir.path().join("share"), dir.path().join("share/archive"));
        fs::create_dir_all(&root).unwrap();
        let plain = Arc::new(DirectoryStore::new(root.clone(), ArchiveEncryptionKeys::default()));
        let store = BoundStore::new(plain);
        store.record_as_own();
        fs::remove_dir(&root).unwrap();
        assert!(store.bind_to_present() && !store.is_in_new_directory());
        fs::rename(&share, dir.path().join("away")).unwrap();
        fs::create_dir(&share).unwrap();
        assert!(store.is_in_new_directory());
    }

    #[test]
    fn work_that_has_begun_in_one_directory_does_not_continue_in_another() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("archive");
        let plain = Arc::new(DirectoryStore::new(root.clone(), ArchiveEncryptionKeys::default()));
        let (store, late) = (BoundStore::new(plain.clone()), BoundStore::new(plain.clone()));
        store.put(FOLDER, "head", "own".into()).unwrap();
        late.put(OTHER_FOLDER, "head", "late".into()).unwrap_err();

        fs::rename(&root, dir.path().join("away")).unwrap();
        store.put(FOLDER, "head", "own".into()).unwrap_err();
        assert!(!root.exists());
        plain.put(FOLDER, "head", "foreign".into()).unwrap();
        store.put(FOLDER, "head", "own".into()).unwrap_err();
        store.remove(FOLDER, "head").unwrap_err();
        store.get(FOLDER, "head").unwrap_err();
        assert_eq!(plain.get(FOLDER, "head").unwrap().unwrap(), "foreign");

        fs::remove_dir_all(&root).unwrap();
        fs::rename(dir.path().join("away"), &root).unwrap();
        assert_eq!(store.get(FOLDER, "head").unwrap().unwrap(), "own");
    }
}
