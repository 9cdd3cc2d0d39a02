//! Reads and writes the marker files, which lie outside of a data directory and so outlast its disk.
//!
//! A marker is named after its neighbour, its kind, and a hash of the data directory's path. Its text has that absolute
//! path, and `cp -a` copies it unchanged, so [`Marker::meaning`] finds out which directory is meant.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use packmaster_core::storage::{DiskError, whole};

use super::home::EnrolmentDirectory;
use super::records::Records;
use crate::disk::posix::PosixDisk;
use crate::system::{is_same_file, normalise_path, parent, with_suffix};

const HASH_HEX_DIGITS: usize = 8;
const DATA_KEY: &str = "data: ";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MarkerKind {
    /// A file was imported into the directory (`import_mark`).
    Imported,
    /// The directory has a database that was not imported from a file outside of it (`creation_mark`).
    Created,
    /// The directory is on a disk of its own (`mount_mark`).
    Mounted,
    /// The last commit of a single node (`last_commit`).
    Exited,
}

impl MarkerKind {
    fn infix(self) -> &'static str {
        match self {
            MarkerKind::Imported => ".imported-",
            MarkerKind::Created => ".created-",
            MarkerKind::Mounted => ".mounted-",
            MarkerKind::Exited => ".exited-",
        }
    }

    /// The path that the marker of `data` has beside `neighbour`.
    pub(crate) fn path_beside(self, neighbour: &Path, data: &Path) -> PathBuf {
        let hash = crc32c::crc32c(data.as_os_str().as_bytes());
        with_suffix(neighbour, &format!("{}{hash:0HASH_HEX_DIGITS$x}", self.infix()))
    }
}

/// A marker file that exists.
pub struct Marker {
    pub kind: MarkerKind,
    pub path: PathBuf,
    /// The file or directory after which it is named.
    pub neighbour: PathBuf,
    /// The data directory in its text.
    pub data: PathBuf,
    text: Vec<u8>,
}

pub enum Marked {
    /// The database of the marker's place is in this directory, or should be.
    Own(PathBuf),
    /// The marker was copied without this directory, which belongs to the place that it was copied from.
    OfOriginal(PathBuf),
}

impl Marked {
    pub fn directory(&self) -> &Path {
        let (Marked::Own(data) | Marked::OfOriginal(data)) = self;
        data
    }
}

impl Marker {
    pub(crate) fn read(path: PathBuf) -> Option<Marker> {
        let name = path.file_name()?.as_bytes();
        let rest = &name[..name.len().checked_sub(HASH_HEX_DIGITS)?];
        let kinds =
            [MarkerKind::Imported, MarkerKind::Created, MarkerKind::Mounted, MarkerKind::Exited];
        let (kind, neighbour) = kinds
            .into_iter()
            .find_map(|kind| Some((kind, rest.strip_suffix(kind.infix().as_bytes())?)))?;
        let neighbour = path.with_file_name(OsStr::from_bytes(neighbour));
        let text = fs::read(&path).ok()?;
        let marker = Marker { kind, path, neighbour, data: PathBuf::new(), text };
        Some(Marker { data: marker.field(DATA_KEY)?, ..marker })
    }

    fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.text.split(|byte| *byte == b'\n')
    }

    /// The path in the line that begins with `key`.
    pub(crate) fn field(&self, key: &str) -> Option<PathBuf> {
        Some(
            OsStr::from_bytes(self.lines().find_map(|line| line.strip_prefix(key.as_bytes()))?)
                .into(),
        )
    }

    pub(crate) fn has_line(&self, wanted: &str) -> bool {
        self.lines().any(|line| line == wanted.as_bytes())
    }

    /// The path that the imported file had when this marker was written.
    pub(crate) fn imported_file(&self) -> Option<PathBuf> {
        self.field("import: ")
    }

    pub fn meaning(&self) -> Marked {
        let Marker { path: marker, data, .. } = self;
        let here = parent(marker);
        let served = || Some(EnrolmentDirectory::new(data).ok()?.metadata().ok()?.original?.path);
        let file = self.imported_file().or_else(served);
        let written_in = Vec::from_iter(file.as_deref().into_iter().chain([&**data]).map(parent));
        if written_in.iter().any(|place| is_same_file(place, here)) {
            return Marked::Own(data.to_owned());
        }
        let source = written_in
            .iter()
            .find(|place| place.join(marker.file_name().unwrap_or_default()).exists());
        let has_come_along = |path: &PathBuf| {
            let former = || Records::read(&EnrolmentDirectory::new(path).ok()?).former_place;
            path.exists()
                && (file.is_some()
                    || source.is_some()
                    || has_exited_next_to(path, data)
                    || former().is_some_and(|former| former.path() == data))
        };
        let carried =
            data.strip_prefix(source.unwrap_or(&written_in[0])).ok().map(|below| here.join(below));
        match (carried.filter(has_come_along), source) {
            (Some(link), Some(_)) if is_same_file(&link, data) => {
                Marked::OfOriginal(data.to_owned())
            }
            (Some(carried), _) => Marked::Own(carried),
            (None, Some(_)) => Marked::OfOriginal(data.to_owned()),
            (None, None) => Marked::Own(data.to_owned()),
        }
    }
}

/// Whether `directory` had the path `former` when its node exited. The marker of an exit is written only next to the
/// directory, and named after it.
fn has_exited_next_to(directory: &Path, former: &Path) -> bool {
    directory.file_name() == former.file_name()
        && markers_in(parent(directory))
            .any(|marker| marker.kind == MarkerKind::Exited && marker.data == former)
}

pub(crate) fn markers_in(directory: &Path) -> impl Iterator<Item = Marker> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Marker::read(entry.path()))
}

/// What the markers of imports and of new databases in this directory mean.
pub fn marked_in(directory: &Path) -> Vec<Marked> {
    let markers = markers_in(directory)
        .filter(|marker| matches!(marker.kind, MarkerKind::Imported | MarkerKind::Created));
    markers.map(|marker| marker.meaning()).collect()
}

/// The original's data directory, if `path` is a link to it that was copied with a site.
pub fn original_behind_link(path: &Path) -> Option<PathBuf> {
    let path = normalise_path(path).ok().filter(|path| path.is_symlink())?;
    marked_in(parent(&path)).into_iter().find_map(|marked| match marked {
        Marked::OfOriginal(data) if is_same_file(&path, &data) => Some(data),
        _ => None,
    })
}

/// A line of a marker's text.
pub(crate) fn line(key: &str, path: &Path) -> Vec<u8> {
    [key.as_bytes(), path.as_os_str().as_bytes(), b"\n"].concat()
}

pub(crate) fn data_line(data: &Path) -> Vec<u8> {
    line(DATA_KEY, data)
}

/// Writes a marker that every user can read, since root writes it for a service. Creates no directory.
pub(crate) fn write(path: &Path, text: &[u8]) -> Result<(), DiskError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    whole::write(&PosixDisk::new(parent(path)).for_copies(), &name, text)?;
    // Some shares have no modes.
    let _ = fs::set_permissions(path, PermissionsExt::from_mode(0o644));
    Ok(())
}

/// No place outside the data directory can take a marker.
#[derive(Debug, thiserror::Error)]
#[error("no marker file can be written outside {}", .0.display())]
pub struct NoPlaceForMarker(PathBuf);

/// Writes the marker of `data` at the first of `paths` that takes it, unless one of them has it.
pub(crate) fn write_once(
    paths: &[PathBuf],
    text: &[u8],
    data: &Path,
) -> Result<(), NoPlaceForMarker> {
    let is_written = paths.iter().any(|path| fs::read(path).is_ok_and(|present| present == text))
        || paths.iter().any(|path| write(path, text).is_ok());
    if is_written { Ok(()) } else { Err(NoPlaceForMarker(data.to_owned())) }
}
