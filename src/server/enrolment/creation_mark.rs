//! Keeps `serve` from creating an empty database when the data directory of an earlier one is only missing.
//!
//! An import leaves a marker beside the imported file (`import_mark`). This is the marker for the nodes that have no
//! such marker outside their directory: those that began without a file, or with a file inside the data directory. It
//! is written beside the path of `--file`. If that is not possible, it is written beside the data directory.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::identity;
use packmaster_core::storage::task::{CURRENT, FIRST};
use packmaster_core::storage::whole;

use crate::config::Config;
use crate::disk::posix::PosixDisk;
use crate::enrolment;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::original::ImportedFileStamp;
use crate::system::with_suffix;

const SUFFIX: &str = ".created-";
const NAME_HASH_HEX_DIGITS: usize = 8;
/// What precedes the path of the data directory, which fills the rest of the marker.
const MARKER_TEXT_PREFIX: &str = "packmaster has a database in this directory, and creates no empty one in its \
    place while this file exists.\ndata: ";

/// A marker file that exists.
pub struct CreationMarker {
    pub path: PathBuf,
    pub data_directory: PathBuf,
}

/// No place outside the data directory can take the marker.
#[derive(Debug, thiserror::Error)]
#[error("no marker file can be written outside {}", .0.display())]
pub struct NoPlaceForMarker(PathBuf);

/// The markers that `serve --file FILE --data DATA` must respect: those of `data`, and those of `file` for any data
/// directory.
pub fn find_markers(file: &Path, data: &Path) -> Vec<CreationMarker> {
    let own_paths = candidate_marker_paths(file, data);
    let existing = own_paths.iter().filter(|path| path.is_file());
    let marker =
        |path: &PathBuf| CreationMarker { path: path.clone(), data_directory: data.into() };
    let mut found = Vec::from_iter(existing.map(marker));
    let beside_file = file.parent().into_iter().flat_map(markers_in);
    found
        .extend(beside_file.filter(|marker| {
            is_marker_of(file, &marker.path) && !own_paths.contains(&marker.path)
        }));
    found
}

/// Refuses the start of a node that would create an empty database in place of the one that its marker names. A service
/// starts its node without `serve`, which would have checked that.
pub(crate) fn refuse_if_database_lost(config: &Config) -> enrolment::Result<()> {
    let Some(home) = EnrolmentDirectory::from_node_config(config) else { return Ok(()) };
    let data = home.path();
    // With one of these files, the node notices by itself what it has lost.
    let exists = |name| data.join(name).symlink_metadata().is_ok();
    let has_traces = [CURRENT, FIRST, identity::NAME].into_iter().any(exists);
    if has_traces || config.join.is_some() {
        return Ok(());
    }
    let Some(original) = home.metadata()?.original else { return Ok(()) };
    let paths = candidate_marker_paths(&original.path, data);
    let Some(marker) = paths.iter().find(|path| path.is_file()) else { return Ok(()) };
    enrolment::refuse(format!(
        "the database in {} is gone: put its files back, or restore a backup as guides/backup.md describes. To start \
         over with an empty database: rm {}",
        data.display(),
        quoted(&marker.to_string_lossy())
    ))
}

/// Writes the marker of a node that needs one, unless it exists. Does nothing before the directory has a database, so
/// that a first start that fails can be repeated.
pub fn write_marker_if_needed(home: &EnrolmentDirectory) -> Result<(), NoPlaceForMarker> {
    let data = home.path();
    let Some(original) = home.metadata().ok().and_then(|note| note.original) else { return Ok(()) };
    let file = &original.path;
    let is_needed = original == ImportedFileStamp::missing(file) || is_in_data_dir(file, data);
    if !is_needed || data.join(CURRENT).symlink_metadata().is_err() {
        return Ok(());
    }
    let paths = candidate_marker_paths(file, data);
    if paths.iter().any(|path| path.is_file()) {
        return Ok(());
    }
    let text = [MARKER_TEXT_PREFIX.as_bytes(), data.as_os_str().as_bytes(), b"\n"].concat();
    for path in paths {
        let Some((directory, name)) = path.parent().zip(path.file_name()) else { continue };
        if directory.is_dir()
            && whole::write(&PosixDisk::new(directory), &name.to_string_lossy(), &text).is_ok()
        {
            return Ok(());
        }
    }
    Err(NoPlaceForMarker(data.to_owned()))
}

/// Removes the markers of a directory whose database has ended, or is replaced by an import. One that cannot be removed
/// only makes a later `serve` ask.
pub fn remove_markers(file: &Path, data: &Path) {
    for path in candidate_marker_paths(file, data) {
        let _ = fs::remove_file(path);
    }
}

/// Removes the marker that has come to `file` with a move or a copy of `former_data`. Returns whether there was one.
pub(super) fn remove_carried_marker(file: &Path, former_data: &Path) -> bool {
    !is_in_data_dir(file, former_data)
        && fs::remove_file(&candidate_marker_paths(file, former_data)[0]).is_ok()
}

/// The possible paths of the marker, the best one first.
fn candidate_marker_paths(file: &Path, data: &Path) -> Vec<PathBuf> {
    let hash = crc32c::crc32c(data.as_os_str().as_bytes());
    let suffix = format!("{SUFFIX}{hash:0NAME_HASH_HEX_DIGITS$x}");
    let mut paths = vec![with_suffix(data, &suffix)];
    if !is_in_data_dir(file, data) {
        paths.insert(0, with_suffix(file, &suffix));
    }
    paths
}

fn is_in_data_dir(file: &Path, data: &Path) -> bool {
    let real_directory = file.parent().and_then(|directory| directory.canonicalize().ok());
    let real_paths = real_directory.zip(data.canonicalize().ok());
    file.starts_with(data)
        || real_paths.is_some_and(|(directory, data)| directory.starts_with(data))
}

fn is_marker_of(file: &Path, path: &Path) -> bool {
    let prefix = with_suffix(file, SUFFIX);
    let hash = path.as_os_str().as_bytes().strip_prefix(prefix.as_os_str().as_bytes());
    hash.is_some_and(|hash| hash.len() == NAME_HASH_HEX_DIGITS)
}

fn read_marker(path: PathBuf) -> Option<CreationMarker> {
    let text = fs::read(&path).ok()?;
    let data = text.strip_prefix(MARKER_TEXT_PREFIX.as_bytes())?.strip_suffix(b"\n")?;
    Some(CreationMarker { data_directory: OsStr::from_bytes(data).into(), path })
}

pub(crate) fn markers_in(directory: &Path) -> impl Iterator<Item = CreationMarker> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let markers = entries.filter(|entry| entry.file_name().to_string_lossy().contains(SUFFIX));
    markers.filter_map(|entry| read_marker(entry.path()))
}
