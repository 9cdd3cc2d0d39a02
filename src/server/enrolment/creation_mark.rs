//! Keeps a node from creating an empty database when the data directory of an earlier one is only missing.
//!
//! An import leaves a marker beside the imported file (`import_mark`). This is the marker for the single nodes that
//! have no such marker outside their directory. That of `serve` is written beside the path of `--file`, or else beside
//! the data directory. That of a node which is configured by hand is written beside the data directory, or else beside
//! its configuration.

use std::fs;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::identity;
use packmaster_core::storage::task::{CURRENT, FIRST};

use super::home::EnrolmentDirectory;
use super::markers::{self, Marker, MarkerKind, NoPlaceForMarker, markers_in};
use super::original::ImportedFileStamp;
use crate::system::parent;

const MARKER_TEXT: &str = "packmaster has a database in this directory, and creates no empty one in its place \
    while this file exists.\n";

/// The marker of one data directory. It need not exist.
pub struct CreationMark {
    data: PathBuf,
    /// The possible paths, the best one first.
    paths: Vec<PathBuf>,
}

impl CreationMark {
    /// For `serve --file FILE --data DATA`.
    pub fn of_file(file: &Path, data: &Path) -> CreationMark {
        let neighbours = (!is_in_data_dir(file, data)).then_some(file).into_iter().chain([data]);
        CreationMark::beside(neighbours, data)
    }

    pub fn by_hand(data: &Path, configuration: Option<&Path>) -> CreationMark {
        CreationMark::beside([data].into_iter().chain(configuration), data)
    }

    /// None unless `serve` has set the directory up without an import from outside of it.
    pub fn of_served(home: &EnrolmentDirectory) -> Option<CreationMark> {
        let original = home.metadata().ok()?.original?;
        let file = &original.path;
        let is_needed =
            original == ImportedFileStamp::missing(file) || is_in_data_dir(file, home.path());
        is_needed.then(|| CreationMark::of_file(file, home.path()))
    }

    fn beside<'a>(neighbours: impl Iterator<Item = &'a Path>, data: &Path) -> CreationMark {
        let paths = neighbours.map(|neighbour| MarkerKind::Created.path_beside(neighbour, data));
        CreationMark { data: data.to_owned(), paths: paths.collect() }
    }

    /// The paths at which it exists, whether or not this user can read it.
    pub fn existing_paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.paths.iter().filter(|path| path.is_file())
    }

    /// Refuses the start of a node that would create an empty database in place of the marked one.
    pub(crate) fn refuse_if_database_lost(&self) -> super::Result<()> {
        // With one of these files, the node notices by itself what it has lost.
        let exists = |name| self.data.join(name).symlink_metadata().is_ok();
        let has_traces = [CURRENT, FIRST, identity::NAME].into_iter().any(exists);
        let Some(marker) = self.existing_paths().next().filter(|_| !has_traces) else {
            return Ok(());
        };
        super::refuse(format!(
            "the database in {} is gone: mount its disk, put its files back, or restore a backup as guides/backup.md \
             describes. A node may start over if other members have the data, and then fetches it. To start over with \
             an empty database: rm {}",
            self.data.display(),
            quoted(&marker.to_string_lossy())
        ))
    }

    /// Does nothing before the directory has a database, so that a first start that fails can be repeated.
    pub fn write(&self) -> Result<(), NoPlaceForMarker> {
        if self.data.join(CURRENT).symlink_metadata().is_err()
            || self.existing_paths().next().is_some()
        {
            return Ok(());
        }
        let text = [MARKER_TEXT.into(), markers::data_line(&self.data)].concat();
        markers::write_once(&self.paths, &text, &self.data)
    }

    /// For a database that has ended, or is replaced by an import. A marker that cannot be removed only makes a later
    /// `serve` ask.
    pub fn remove(&self) {
        for path in &self.paths {
            let _ = fs::remove_file(path);
        }
    }
}

/// The markers beside `file` that name another data directory than `data`.
pub fn markers_of_other_directories(file: &Path, data: &Path) -> Vec<Marker> {
    let own = CreationMark::of_file(file, data).paths;
    let is_of_file =
        |marker: &Marker| marker.kind == MarkerKind::Created && marker.neighbour == file;
    markers_in(parent(file))
        .filter(|marker| is_of_file(marker) && !own.contains(&marker.path))
        .collect()
}

/// Removes the marker that has come to `file` with a move or a copy of `former_data`. Returns whether there was one.
pub(super) fn remove_carried_marker(file: &Path, former_data: &Path) -> bool {
    !is_in_data_dir(file, former_data)
        && fs::remove_file(MarkerKind::Created.path_beside(file, former_data)).is_ok()
}

fn is_in_data_dir(file: &Path, data: &Path) -> bool {
    let real_directory = file.parent().and_then(|directory| directory.canonicalize().ok());
    let real_paths = real_directory.zip(data.canonicalize().ok());
    file.starts_with(data)
        || real_paths.is_some_and(|(directory, data)| directory.starts_with(data))
}
