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
use super::names::FolderName;
use super::store::{OnObject, Store};

const UNFINISHED_SUFFIX: &str = ".part";
/// An unfinished object that has not grown for this long was left by a writer that has died.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

pub struct DirectoryStore {
    root: PathBuf,
    /// The abandoned unfinished objects that listings have seen.
    abandoned_parts: Mutex<BTreeSet<PathBuf>>,
    encryption_keys: ArchiveEncryptionKeys,
}

impl DirectoryStore {
    pub fn new(root: PathBuf, encryption_keys: ArchiveEncryptionKeys) -> DirectoryStore {
        DirectoryStore { root, abandoned_parts: Mutex::default(), encryption_keys }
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

/// The names in a directory; none if it is missing.
fn list_entry_names(dir: &Path) -> Result<Vec<String>, SourceError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(to_source_error("list", dir))?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().map_err(to_source_error("list", dir))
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
    fn list(&self, folder: Option<&str>, found: OnObject<'_>) -> Result<(), SourceError> {
        let mut folders = match folder {
            Some(folder) => vec![folder.to_owned()],
            None => list_entry_names(&self.root)?,
        };
        // Other directories, such as lost+found, may not even be readable.
        folders.retain(|name| FolderName::is_archive_folder(name));
        for folder in folders {
            let dir = self.root.join(&folder);
            // Only the root must be a directory. A file that is named like a folder is ignored.
            if dir.is_file() {
                continue;
            }
            for name in list_entry_names(&dir)? {
                if name.starts_with('.') && name.ends_with(UNFINISHED_SUFFIX) {
                    let abandoned = Some(dir.join(name)).filter(|part| is_abandoned(part));
                    lock(&self.abandoned_parts).extend(abandoned);
                } else {
                    found(&folder, &name);
                }
            }
        }
        Ok(())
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
        store.list(None, &mut |_, name| panic!("a missing archive has {name}")).unwrap();
        fs::write(&root, "text").unwrap();
        let why = store.list(None, &mut |_, _| {}).unwrap_err().to_string();
        assert!(why.contains(root.to_str().unwrap()) && why.contains("Not a directory"), "{why}");
    }
}
