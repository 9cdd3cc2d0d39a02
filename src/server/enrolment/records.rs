//! Reads the records that say what a directory is. No other module reads them, and `kind` draws the conclusion.
//!
//! ```text
//! identity.toml          a node has run here
//! tls/enrolment.json     `serve` or `join` has set the directory up
//! packmaster.toml        written last; the path of its certificate shows where the node has last run
//! packmaster.toml.left   the configuration, after `packmaster leave`
//! removed                the node was removed from its cluster, or its copy has replaced it
//! new-database           the next start makes the directory a database of its own
//! tls/copy.json          where the directory came from, and what an administrator has said that it is
//! ../.NAME.removed-*     like `removed`, for each copy of a replaced directory that comes to its path
//! ```
//!
//! `markers` reads the records that lie outside of a directory.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use packmaster_core::datadir::identity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::home::EnrolmentDirectory;
use super::kind::{End, Replacement};
use crate::config::file;

pub(super) const REMOVED_TEXT: &str =
    "This node was removed from its cluster, and does not start while this file exists.\n";
/// What precedes the path of the copy in the file `removed`.
pub(super) const REPLACED_TEXT: &str =
    "This directory does not start while this file exists. Its copy has replaced it:\n";
/// The same for a copy that is mounted on the directory's former path. Releases before 0.9.0 read it as a removal.
pub(super) const MOUNTED_OVER_TEXT: &str =
    "This directory does not start while this file exists. Its copy is mounted on its path:\n";

/// What an administrator has said that a copy is.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    NewDatabase,
    ReplacesOriginal,
}

/// The contents of `tls/copy.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct CopyRecord {
    /// The originals of a copy that a release before 0.10.0 has started without an answer, the earliest first.
    pub originals: Vec<PathBuf>,
    pub answer: Option<Answer>,
    /// The last of these is the place from which the directory has moved here. Its service may have to follow.
    pub left_places: Vec<PathBuf>,
}

/// All that one directory says about itself. A record that cannot be read is absent here, and sets `unreadable`.
#[derive(Default)]
pub struct Records {
    /// The first record that may exist but cannot be read, and why.
    pub(super) unreadable: Option<String>,
    pub(super) has_identity: bool,
    pub(super) has_metadata: bool,
    pub(super) has_configuration: bool,
    pub(super) has_left: bool,
    /// What the file `removed` says, unless that is outdated.
    pub(super) removal: Option<End>,
    pub(super) copy: CopyRecord,
    pub is_new_database_ordered: bool,
    /// Where the node or proxy has last run.
    pub(super) place: Option<EnrolmentDirectory>,
    /// The same, if that was another directory.
    pub former_place: Option<EnrolmentDirectory>,
}

pub(super) fn removal_path(home: &EnrolmentDirectory) -> PathBuf {
    home.path().join("removed")
}

pub(super) fn new_database_order_path(home: &EnrolmentDirectory) -> PathBuf {
    home.path().join("new-database")
}

pub(super) fn copy_record_path(home: &EnrolmentDirectory) -> PathBuf {
    home.tls().join("copy.json")
}

/// The marker that keeps the node or proxy of `home` from starting at `place`. Its name has a hash of the key, so it
/// does not concern a later database at that path.
pub(super) fn outer_removal_path(
    place: &EnrolmentDirectory,
    home: &EnrolmentDirectory,
) -> Option<PathBuf> {
    let (path, hash) = (place.real_path(), crc32c::crc32c(&std::fs::read(home.files().key).ok()?));
    Some(path.with_file_name(format!(".{}.removed-{hash:08x}", path.file_name()?.display())))
}

/// What the file `removed`, or the marker in its place, says.
fn read_end(path: &Path) -> End {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let named_after =
        |start: &str| EnrolmentDirectory::new(text.strip_circumfix(start, '\n')?.as_ref()).ok();
    match (named_after(REPLACED_TEXT), named_after(MOUNTED_OVER_TEXT)) {
        (Some(copy), _) => End::Replaced(Replacement { copy, is_mounted_on_path: false }),
        (None, Some(copy)) => End::Replaced(Replacement { copy, is_mounted_on_path: true }),
        (None, None) => End::Removed,
    }
}

/// What has become of the node or proxy of `home` at `place`, whether or not a directory is there.
pub fn end_beside(place: &EnrolmentDirectory, home: &EnrolmentDirectory) -> Option<End> {
    Some(read_end(&outer_removal_path(place, home).filter(|path| path.is_file())?))
}

impl Records {
    pub fn read(home: &EnrolmentDirectory) -> Records {
        let mut records = Records::default();
        records.has_identity = records.exists(&home.path().join(identity::NAME));
        records.has_metadata = records.exists(&home.metadata_path());
        if !records.is_ours() {
            return records;
        }
        if records.has_metadata {
            records.read_enrolment(home);
        }
        records.read_removal(home);
        records
    }

    /// Whether a node or proxy is known to have its files in the directory.
    pub fn is_ours(&self) -> bool {
        self.has_identity || self.has_metadata
    }

    /// Whether the directory has started as a copy and has no answer yet, even if its original is gone.
    pub fn awaits_answer(&self) -> bool {
        !self.copy.originals.is_empty()
    }

    pub(super) fn originals(&self) -> Vec<EnrolmentDirectory> {
        self.copy.originals.iter().flat_map(|path| EnrolmentDirectory::new(path)).collect()
    }

    /// The directory about which an answer is missing.
    pub fn recorded_original(&self) -> Option<EnrolmentDirectory> {
        self.former_place.clone().or_else(|| self.originals().pop())
    }

    /// The last answer, unless another one is missing.
    pub fn answer(&self) -> Option<Answer> {
        self.copy.answer.filter(|_| self.recorded_original().is_none())
    }

    pub fn moved_from(&self) -> Option<EnrolmentDirectory> {
        EnrolmentDirectory::new(
            self.copy.left_places.last().filter(|_| self.recorded_original().is_none())?,
        )
        .ok()
    }

    fn read_enrolment(&mut self, home: &EnrolmentDirectory) {
        self.has_configuration = self.exists(&home.configuration());
        self.has_left = self.keep(&home.left(), Path::metadata).is_some_and(|it| !it.is_dir());
        self.is_new_database_ordered = self.exists(&new_database_order_path(home));
        self.copy = self.json(&copy_record_path(home)).unwrap_or_default();
        if self.has_configuration && self.keep(&home.configuration(), check_readable).is_some() {
            self.place = place_of_certificate(home);
            self.former_place = self.place.clone().filter(|place| !place.is_same(home));
        }
    }

    fn read_removal(&mut self, home: &EnrolmentDirectory) {
        let path = removal_path(home);
        let inside = self.exists(&path).then(|| read_end(&path));
        // The replacement itself may be mounted on the path that it has left.
        let has_left_path = self.moved_from().is_some_and(|left| left.is_same(home));
        let is_meant = self.former_place.is_none() && !has_left_path;
        let end = inside.or_else(|| end_beside(home, home).filter(|_| is_meant));
        // Its replacement's files were copied back over the directory, which leaves `removed`, or are mounted here.
        let source = self.former_place.as_ref().unwrap_or(home);
        self.removal = end.filter(|end| {
            !matches!(end, End::Replaced(Replacement { copy, is_mounted_on_path: false }) if copy.is_same(source))
        });
    }

    fn exists(&mut self, path: &Path) -> bool {
        self.keep(path, Path::metadata).is_some()
    }

    fn json<T: DeserializeOwned>(&mut self, path: &Path) -> Option<T> {
        self.keep(path, |path| Ok(serde_json::from_slice(&std::fs::read(path)?)?))
    }

    /// The result of `read`. An error that leaves open whether the record exists is kept.
    fn keep<T>(&mut self, path: &Path, read: impl FnOnce(&Path) -> io::Result<T>) -> Option<T> {
        let error = match read(path) {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
            self.unreadable.get_or_insert(format!("cannot read {}: {error}", path.display()));
        }
        None
    }
}

fn check_readable(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::READ_OK)?)
}

fn place_of_certificate(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    let config: toml::Table = file::read(&home.configuration()).ok()?.parse().ok()?;
    let certificate = Some(Path::new(config.get("tls")?.get("cert")?.as_str()?))
        .filter(|path| path.is_absolute())?;
    let tls = certificate.parent().filter(|tls| tls.file_name() == home.tls().file_name())?;
    EnrolmentDirectory::new(tls.parent()?).ok()
}
