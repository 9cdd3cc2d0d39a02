//! Reads and writes the marker files, which lie outside of a data directory and so outlast its disk.
//!
//! A marker is named after its neighbour, its kind, and a hash of the data directory's path. Its text has that absolute
//! path, and means no other one.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::home::EnrolmentDirectory;
use crate::system::{is_same_file, normalise_path, parent, with_suffix};

/// Every user can read a marker, since root writes it for a service.
pub(crate) const MODE: u32 = 0o644;
const HASH_HEX_DIGITS: usize = 8;
const DATA_KEY: &str = "data: ";
pub(super) const FILE_KEY: &str = "import: ";

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MarkerKind {
    /// A file was imported into the directory (`database_mark`).
    Imported,
    /// The directory has a database that was not imported from a file outside of it.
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

    /// The path that the node's file had when this marker was written.
    pub fn file(&self) -> Option<PathBuf> {
        self.field(FILE_KEY)
    }

    /// Whether the marker was copied with a site. Its directory then belongs to the site that still has this marker.
    pub fn is_copied(&self) -> bool {
        let served =
            || Some(EnrolmentDirectory::new(&self.data).ok()?.metadata().ok()?.original?.path);
        let name = self.path.file_name().unwrap_or_default();
        let sources = self.file().or_else(served).into_iter().chain([self.data.clone()]);
        let mut sources =
            sources.map(|path| path.with_file_name(name)).filter(|source| source.exists());
        sources.next().is_some_and(|source| !is_same_file(parent(&source), parent(&self.path)))
    }
}

/// The markers of imports and of new databases.
pub fn database_markers_in(directory: &Path) -> impl Iterator<Item = Marker> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let markers = entries.filter_map(|entry| Marker::read(entry.path()));
    markers.filter(|marker| matches!(marker.kind, MarkerKind::Imported | MarkerKind::Created))
}

/// The original's data directory, if `path` is a link to it that was copied with a site.
pub fn original_behind_link(path: &Path) -> Option<PathBuf> {
    let path = normalise_path(path).ok().filter(|path| path.is_symlink())?;
    let is_of_link = |marker: &Marker| is_same_file(&path, &marker.data) && marker.is_copied();
    Some(database_markers_in(parent(&path)).find(is_of_link)?.data)
}

/// A line of a marker's text.
pub(crate) fn line(key: &str, path: &Path) -> Vec<u8> {
    [key.as_bytes(), path.as_os_str().as_bytes(), b"\n"].concat()
}

pub(crate) fn data_line(data: &Path) -> Vec<u8> {
    line(DATA_KEY, data)
}

/// No place outside the data directory can take a marker.
#[derive(Debug, thiserror::Error)]
#[error("no marker file can be written outside {}", .0.display())]
pub struct NoPlaceForMarker(pub(super) PathBuf);
