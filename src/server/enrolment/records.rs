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
//! tls/stand-in.json      the twin that has run in its place
//! ```
//!
//! `markers` reads the records that lie outside of a directory.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use packmaster_core::datadir::identity;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::home::EnrolmentDirectory;
use super::kind::{End, Replacement};
use crate::config::{HostSystemFiles, file};
use crate::system::with_suffix;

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
    /// Where this directory was copied from, the earliest place first. An answer empties the list.
    pub originals: Vec<PathBuf>,
    pub answer: Option<Answer>,
    /// The host's name and the directory's inode at the time of the answer.
    pub answered_at: Option<(String, u64)>,
    /// The places from which this node has moved away, or whose directories it has replaced.
    pub left_places: Vec<PathBuf>,
}

/// A twin that has run in place of a directory. It may be gone.
pub struct StandIn {
    pub directory: EnrolmentDirectory,
    pub record: PathBuf,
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
    /// The files of its replacement were copied back over the directory. `rsync -a` leaves the file `removed`.
    pub(super) has_outdated_removal: bool,
    pub(super) copy: CopyRecord,
    pub is_new_database_ordered: bool,
    /// Where the node or proxy has last run, if that was another directory.
    pub former_place: Option<EnrolmentDirectory>,
    /// The answer that was given for this very directory, and not for one at the same path of another host.
    pub answer: Option<Answer>,
    pub stand_in: Option<StandIn>,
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

/// The record is in the directory, or beside it if its disk is read-only or full.
pub(super) fn stand_in_paths(home: &EnrolmentDirectory) -> [PathBuf; 2] {
    [home.tls().join("stand-in.json"), with_suffix(home.path(), ".stand-in.json")]
}

pub(super) fn host_and_inode(home: &EnrolmentDirectory) -> Option<(String, u64)> {
    Some((HostSystemFiles::name(), home.path().metadata().ok()?.ino()))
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
        directories(&self.copy.originals)
    }

    pub(super) fn left_places(&self) -> Vec<EnrolmentDirectory> {
        directories(&self.copy.left_places)
    }

    /// The places from which the directory may have been copied.
    pub(super) fn earlier_places(&self) -> Vec<EnrolmentDirectory> {
        self.originals().into_iter().chain(self.former_place.clone()).collect()
    }

    /// Whether the directory has moved or was copied, and so may have an original to replace.
    pub fn has_come_from_elsewhere(&self) -> bool {
        !self.earlier_places().is_empty() || !self.copy.left_places.is_empty()
    }

    fn read_enrolment(&mut self, home: &EnrolmentDirectory) {
        self.has_configuration = self.exists(&home.configuration());
        self.has_left = self.keep(&home.left(), Path::metadata).is_some_and(|it| !it.is_dir());
        self.is_new_database_ordered = self.exists(&new_database_order_path(home));
        self.copy = self.json(&copy_record_path(home)).unwrap_or_default();
        if self.has_configuration && self.keep(&home.configuration(), check_readable).is_some() {
            self.former_place = place_of_certificate(home).filter(|place| !place.is_same(home));
        }
        let is_own = self.former_place.is_none() && self.copy.answered_at == host_and_inode(home);
        self.answer = self.copy.answer.filter(|_| is_own);
        // A twin may have written the record as another user, and that must not stop the node.
        self.stand_in = stand_in_paths(home).into_iter().find_map(|record| {
            let path: PathBuf = Records::default().json(&record)?;
            let directory =
                EnrolmentDirectory::new(&path).ok().filter(|twin| !twin.is_same(home))?;
            Some(StandIn { directory, record })
        });
    }

    fn read_removal(&mut self, home: &EnrolmentDirectory) {
        let path = removal_path(home);
        if !self.exists(&path) {
            return;
        }
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let named_after =
            |start: &str| EnrolmentDirectory::new(text.strip_circumfix(start, '\n')?.as_ref()).ok();
        let end = match (named_after(REPLACED_TEXT), named_after(MOUNTED_OVER_TEXT)) {
            (Some(copy), _) => {
                self.has_outdated_removal = self.former_place.as_ref().is_some_and(|former| {
                    former.is_same(&copy) || self.left_places().iter().any(|it| it.is_same(home))
                });
                End::Replaced(Replacement { copy, is_mounted_on_path: false })
            }
            (None, Some(copy)) => End::Replaced(Replacement { copy, is_mounted_on_path: true }),
            (None, None) => End::Removed,
        };
        self.removal = (!self.has_outdated_removal).then_some(end);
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

fn directories(paths: &[PathBuf]) -> Vec<EnrolmentDirectory> {
    paths.iter().flat_map(|path| EnrolmentDirectory::new(path)).collect()
}

fn place_of_certificate(home: &EnrolmentDirectory) -> Option<EnrolmentDirectory> {
    let config: toml::Table = file::read(&home.configuration()).ok()?.parse().ok()?;
    let certificate = Some(Path::new(config.get("tls")?.get("cert")?.as_str()?))
        .filter(|path| path.is_absolute())?;
    let tls = certificate.parent().filter(|tls| tls.file_name() == home.tls().file_name())?;
    EnrolmentDirectory::new(tls.parent()?).ok()
}
