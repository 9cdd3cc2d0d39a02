//! Keeps a single node from beginning again, empty or with its old file, when its data directory is only missing.
//!
//! A member learns from the others that its disk is new. A single node has only its markers. One is beside its file,
//! or else beside its directory. A node that is configured by hand has another one beside its configuration. Only the
//! removal of these markers lets it start over: an option would stay in the start script.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use packmaster_core::datadir::{identity, rescue};
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::{CURRENT, FIRST};
use rustix::fs::{Access, access};

use super::home::{EnrolmentDirectory, EnrolmentMetadata};
use super::markers::{self, FILE_KEY, Marker, MarkerKind, NoPlaceForMarker, database_markers_in};
use super::original::{self, ImportedFileStamp};
use crate::config::HostSystemFiles;
use crate::disk::durable;
use crate::disk::posix::PosixDisk;
use crate::system::{follow_links, free_path_beside, parent, quoted_path};

const MARKER_TEXT: &str = "packmaster has a database in this directory, and creates none in its place while this \
    file exists.\n";
pub const LOST_DISK_ADVICE: &str = "If the directory is lost and the cluster has other members, follow \
    \"A lost disk\" in guides/trouble.md.";

/// The markers of one data directory. They need not exist.
#[derive(Clone)]
pub struct DatabaseMark {
    data: PathBuf,
    file: Option<ImportedFileStamp>,
    configuration: Option<PathBuf>,
    /// The file's path through a link to a directory. A deployment may switch that link to a place without markers.
    linked_file: Option<PathBuf>,
    /// The directories of all these, before and after links are followed.
    places: BTreeSet<PathBuf>,
}

impl DatabaseMark {
    pub fn new(data: &Path, file: Option<&Path>, configuration: Option<&Path>) -> DatabaseMark {
        let configuration = configuration.filter(|path| path.is_file());
        let linked_file = file.and_then(original::path_through_link);
        let link = linked_file.as_deref().and_then(original::link_above);
        let named = [Some(data), file, configuration, link].into_iter().flatten();
        let places = named.flat_map(|path| {
            [follow_links(parent(path)), parent(&original::resolve(path)).to_owned()]
        });
        let stamp = |file: PathBuf| {
            ImportedFileStamp::of(&file).unwrap_or(ImportedFileStamp::missing(&file))
        };
        DatabaseMark {
            data: follow_links(data),
            file: file.map(original::resolve).map(stamp),
            configuration: configuration.map(follow_links),
            places: places.collect(),
            linked_file: linked_file.clone(),
        }
    }

    /// Also looks beside the path to which the directory has moved.
    pub(super) fn moved_to(mut self, data: &Path) -> DatabaseMark {
        self.places.insert(follow_links(parent(data)));
        self
    }

    /// None unless `serve` has set the directory up.
    pub fn of_served(home: &EnrolmentDirectory) -> Option<DatabaseMark> {
        let EnrolmentMetadata { original: stamp, linked_file, .. } = home.metadata().ok()?;
        let stamp = stamp?;
        let linked = linked_file.filter(|path| original::resolve(path) == stamp.path);
        let mark =
            DatabaseMark::new(home.path(), Some(linked.as_ref().unwrap_or(&stamp.path)), None);
        Some(DatabaseMark {
            file: Some(ImportedFileStamp { path: original::resolve(&stamp.path), ..stamp }),
            ..mark
        })
    }

    /// The markers that name this directory, or belong to this file or this configuration.
    pub fn found(&self) -> Vec<Marker> {
        let all = self.places.iter().flat_map(|place| database_markers_in(place));
        let is_of_configuration =
            |marker: &Marker| Some(&marker.neighbour) == self.configuration.as_ref();
        all.filter(|marker| {
            self.is_own(marker) || self.is_of_file(marker) || is_of_configuration(marker)
        })
        .collect()
    }

    /// Those that keep a new database out. Whoever names the data file of a node that was set aside means to import it.
    pub fn obstacles(&self) -> Vec<Marker> {
        let is_data_file = self.file.as_ref().is_some_and(|file| file.path.ends_with(CURRENT));
        let is_imported =
            |marker: &Marker| marker.file().is_some_and(|file| file.ends_with(CURRENT));
        self.found().into_iter().filter(|marker| !is_data_file || is_imported(marker)).collect()
    }

    pub fn is_own(&self, marker: &Marker) -> bool {
        follow_links(&marker.data) == self.data
    }

    /// Also under another name of the file.
    pub fn is_of_file(&self, marker: &Marker) -> bool {
        let Some(file) = &self.file else { return false };
        let path = original::path_before_retirement(&file.path).unwrap_or(file.path.clone());
        let mut names = marker.file().into_iter().chain([marker.neighbour.clone()]);
        names.any(|name| original::resolve(&name) == path) || self.is_unchanged_since(marker)
    }

    /// Whether the marker lies beside this directory or its file.
    pub(super) fn is_beside(&self, marker: &Marker) -> bool {
        marker.neighbour == self.data || self.file.iter().any(|file| marker.neighbour == file.path)
    }

    /// Whether another directory has a database from the file's path, so that the dead link there guards that one.
    pub fn has_file_of_other_database(&self) -> bool {
        let is_of_other =
            |marker: &Marker| !self.is_own(marker) && has_data(&marker.data) && !marker.is_copied();
        self.found().iter().any(|marker| self.is_beside(marker) && is_of_other(marker))
    }

    pub fn is_unchanged_since(&self, marker: &Marker) -> bool {
        self.file.as_ref().and_then(version_line).is_some_and(|line| marker.has_line(&line))
    }

    /// A marker inside the directory would be lost with it.
    fn file_outside(&self) -> Option<&ImportedFileStamp> {
        self.file.as_ref().filter(|file| !file.path.starts_with(&self.data))
    }

    /// Whether a marker can be written that outlasts the directory's disk, or is lost only with the configuration.
    pub(crate) fn has_lasting_place(&self) -> bool {
        let host = HostSystemFiles::this();
        let own_disk = host.mount_point_of(&self.data).filter(|point| {
            point.parent().is_some()
                && !self.configuration.iter().any(|path| path.starts_with(point))
        });
        let neighbours =
            self.file_outside().map(|file| &file.path).into_iter().chain(&self.configuration);
        let places = neighbours
            .chain([&self.data])
            .filter_map(|path| path.ancestors().skip(1).find(|it| it.exists()));
        let mut lasting =
            places.filter(|place| !own_disk.iter().any(|point| place.starts_with(point)));
        lasting.any(|place| access(place, Access::WRITE_OK).is_ok())
    }

    /// Does nothing before the directory has a database, so that a first start that fails can be repeated.
    pub fn write(&self) -> Result<(), NoPlaceForMarker> {
        if !has_data(&self.data) {
            return Ok(());
        }
        let version = self.file_outside().and_then(version_line);
        let kind = if version.is_some() { MarkerKind::Imported } else { MarkerKind::Created };
        let own =
            Vec::from_iter(self.found().into_iter().filter(|marker| marker.data == self.data));
        let write = |neighbour: &Path, file: Option<&PathBuf>| {
            let mut text = [MARKER_TEXT.into(), markers::data_line(&self.data)].concat();
            text.extend(file.iter().flat_map(|file| markers::line(FILE_KEY, file)));
            text.extend(version.iter().flat_map(|line| line.bytes().chain(*b"\n")));
            let path = kind.path_beside(neighbour, &self.data);
            let give_to_owner = |_: &()| {
                _ = self.data.metadata().and_then(|it| lchown(&path, Some(it.uid()), None))
            };
            own.iter().any(|marker| marker.neighbour == neighbour)
                || durable::write(&path, &text, markers::MODE).inspect(give_to_owner).is_ok()
        };
        if let Some(link) = self.linked_file.as_deref().and_then(original::link_above) {
            write(link, self.linked_file.as_ref());
        }
        let write =
            |neighbour: &PathBuf| write(neighbour, self.file.as_ref().map(|file| &file.path));
        let is_written =
            self.file_outside().map(|file| &file.path).into_iter().chain([&self.data]).any(write);
        let is_written = self.configuration.iter().any(write) || is_written;
        if is_written { Ok(()) } else { Err(NoPlaceForMarker(self.data.clone())) }
    }

    /// Removes those of the directory's own markers that `is_outdated` accepts. One that cannot be removed only makes a
    /// later start ask.
    pub fn remove(&self, is_outdated: impl Fn(&Marker) -> bool) {
        for marker in
            self.found().iter().filter(|marker| self.is_own(marker) && is_outdated(marker))
        {
            let _ = durable::remove_file(&marker.path);
        }
    }

    /// Why no database is created, with the command that starts over. None without `markers` and without a dead link.
    /// `way_to` says how to start the node in a marker's directory, if that still has its data.
    pub fn refusal(
        &self,
        markers: &[Marker],
        way_to: impl Fn(&Marker) -> String,
    ) -> Option<String> {
        let link =
            self.file.as_ref().map(|file| &file.path).filter(|path| original::is_dead_link(path));
        let cause = match markers.iter().max_by_key(|marker| has_data(&marker.data)) {
            Some(marker) if marker.is_copied() => super::copy::copied_marker_notice(&marker.data),
            Some(marker) if has_data(&marker.data) => {
                format!("the database is in {}. {}", quoted_path(&marker.data), way_to(marker))
            }
            Some(marker) => format!(
                "the database was in {}, but that directory is missing or empty: mount its disk, or put it back. If \
                 it has moved, give the node its new path. {LOST_DISK_ADVICE}",
                quoted_path(&marker.data)
            ),
            None => format!(
                "{} has moved to packmaster: name its directory with --data. The link has the name: {}",
                quoted_path(link?),
                link?.read_link().ok()?.display()
            ),
        };
        let obstacles = Vec::from_iter(
            markers.iter().map(|marker| &marker.path).chain(link).map(|it| quoted_path(it)),
        );
        let mut command = format!("rm {}", obstacles.join(" "));
        let retired = link.and_then(|link| {
            Some([&original::retired_file(link)?, link].map(|it| quoted_path(it)))
        });
        command.extend(retired.as_ref().map(|[retired, link]| format!(" && mv {retired} {link}")));
        let has_file = retired.is_some() || self.file.as_ref().is_some_and(|file| file.len > 0);
        let start = if has_file {
            "the file, which lacks all commits of that database"
        } else {
            "an empty database"
        };
        Some(format!(
            "no database is created, since {cause}\nTo start over with {start}: {command}"
        ))
    }

    /// The command that renames a directory out of the way, so that its path and its file can get a new database.
    pub fn set_aside_command(home: &EnrolmentDirectory) -> String {
        let [data, aside] = [home.path(), &free_path_beside(home.path(), ".old")].map(quoted_path);
        let mark = DatabaseMark::of_served(home)
            .unwrap_or_else(|| DatabaseMark::new(home.path(), None, None));
        let own = mark.found().into_iter().filter(|marker| mark.is_own(marker));
        let removals = own.map(|marker| format!(" && rm {}", quoted_path(&marker.path)));
        format!("mv {data} {aside}{}", String::from_iter(removals))
    }
}

/// The line of a marker that identifies the version of the imported file.
fn version_line(
    ImportedFileStamp { len, modified: (s, ns), .. }: &ImportedFileStamp,
) -> Option<String> {
    (*len > 0).then(|| format!("file: {len} bytes, modified at {s}.{ns:09} s"))
}

/// False if a start would create a database in this directory. A node notices by itself what else it has lost, and
/// reports what it cannot read.
pub fn has_data(directory: &Path) -> bool {
    let disk = PosixDisk::read_only(directory);
    let look = || -> anyhow::Result<bool> {
        Ok(directory.join(CURRENT).symlink_metadata().is_ok()
            || disk.exists(FIRST)?
            || RaftLog::exists(&disk)?
            || rescue::read_decision(&disk)?.is_some()
            || identity::is_first_start_complete(&disk)?)
    };
    !matches!(directory.try_exists(), Ok(false)) && look().unwrap_or(true)
}
