//! Rewrites the absolute paths in a directory that was moved or copied, so that its node leaves the former place alone.

use std::path::{Path, PathBuf};

use crate::enrolment::Result;
use crate::enrolment::creation_mark;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::original::ImportedFileStamp;
use crate::enrolment::records::Records;
use crate::system::parent;

/// A running copy repeats the search every second.
const NEIGHBOURS_MAX: usize = 1000;

/// Where the missing `directory` is if it, or a directory above it, has only got another name.
pub(super) fn after_rename(directory: &Path) -> Vec<EnrolmentDirectory> {
    let Some(renamed) = directory.ancestors().take_while(|path| !path.exists()).last() else {
        return Vec::new();
    };
    let below = directory.strip_prefix(renamed).expect("it is an ancestor");
    let neighbours =
        std::fs::read_dir(parent(renamed)).into_iter().flatten().flatten().take(NEIGHBOURS_MAX);
    let places = neighbours.flat_map(|entry| EnrolmentDirectory::new(&entry.path().join(below)));
    places.filter(EnrolmentDirectory::has_metadata).collect()
}

/// Where `path` is now if it has come along with the directory, as in `cp -a site staging`.
fn path_in_new_place(path: &Path, mut former: &Path, mut present: &Path) -> Option<PathBuf> {
    loop {
        if let Ok(below) = path.strip_prefix(former) {
            return Some(present.join(below));
        }
        if former.file_name() != present.file_name() {
            return None;
        }
        (former, present) = former.parent().zip(present.parent())?;
    }
}

/// The configuration is written last, so an interrupted call is repeated at the next start.
pub(super) fn rewrite(home: &EnrolmentDirectory, former: &EnrolmentDirectory) -> Result<()> {
    let is_copy = Records::read(home).awaits_answer();
    let carried = |path: &Path| path_in_new_place(path, former.path(), home.path());
    let existing = |path: &Path| carried(path).filter(|path| path.exists());
    let own = |path: PathBuf| existing(&path).or((!is_copy).then_some(path));
    if let Some(stamp) = home.metadata()?.original {
        let new = if stamp == ImportedFileStamp::missing(&stamp.path) {
            let with_marker = carried(&stamp.path)
                .filter(|file| creation_mark::remove_carried_marker(file, former.path()));
            let beside = stamp
                .path
                .file_name()
                .filter(|_| is_copy)
                .map(|name| home.path().with_file_name(name));
            with_marker.or(beside).as_deref().map(ImportedFileStamp::missing)
        } else {
            existing(&stamp.path).as_deref().and_then(ImportedFileStamp::of)
        };
        home.change_note(|note| note.original = new.or(Some(stamp)))?;
    }
    let mut raw = home.read_node()?;
    raw.data = home.path().to_owned();
    raw.tls = home.raw_tls();
    raw.import = raw.import.and_then(own);
    raw.log.file = raw.log.file.and_then(own);
    raw.ctl.socket = raw.ctl.socket.and_then(own);
    home.write_node(&raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_within_what_was_copied_comes_along() {
        let (former, present) = (Path::new("/srv/site/var/db"), Path::new("/home/staging/var/db"));
        let carried = |path: &str| path_in_new_place(path.as_ref(), former, present);
        assert_eq!(carried("/srv/site/var/db/log"), Some("/home/staging/var/db/log".into()));
        assert_eq!(carried("/srv/site/shop.durus"), Some("/home/staging/shop.durus".into()));
        assert_eq!(carried("/srv/shop.log"), None);
    }
}
