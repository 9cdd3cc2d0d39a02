//! Keeps a node from starting while its disk is not mounted, also if /etc/fstab does not name that disk.
//!
//! A node whose directory is on a disk of its own leaves a marker outside of that disk: beside the directory, or beside
//! a configuration that was written by hand. The marker names the mount point, and counts like a line of /etc/fstab.

use std::path::{Path, PathBuf};

use super::markers::{self, Marker, MarkerKind, NoPlaceForMarker};
use crate::config::HostSystemFiles;
use crate::disk::durable;
use crate::system::{follow_links, parent, quoted_path};

const MARKER_TEXT: &str = "A node has its data directory on the disk of this mount point, and no node starts \
    without that disk while this file exists.\n";
const MOUNT_KEY: &str = "mount: ";

/// A disk that a directory needs, and that is not mounted.
#[derive(Clone, Debug)]
pub struct MissingDisk {
    pub(super) mount_point: PathBuf,
    /// The marker that names the mount point. None if /etc/fstab does.
    pub marker: Option<PathBuf>,
}

impl MissingDisk {
    pub fn notice(&self, data: &Path) -> String {
        let [data, point] = [data, &self.mount_point].map(quoted_path);
        match &self.marker {
            None => format!(
                "{data} is on {point}, which is in /etc/fstab but not mounted: mount {point}"
            ),
            Some(marker) => format!(
                "the disk of {data} is not mounted, so no node starts there: mount that disk on {point}. Only if the \
                 disk is lost, or if you have moved its files back to this path: rm {}",
                quoted_path(marker)
            ),
        }
    }
}

fn marker_paths(data: &Path, configuration: Option<&Path>) -> Vec<PathBuf> {
    let neighbours = [data].into_iter().chain(configuration);
    neighbours.map(|neighbour| MarkerKind::Mounted.path_beside(neighbour, data)).collect()
}

pub(super) fn missing_disk(data: &Path, configuration: Option<&Path>) -> Option<MissingDisk> {
    let host = HostSystemFiles::this();
    if let Some(mount_point) = host.unmounted_mount_point(data) {
        return Some(MissingDisk { mount_point, marker: None });
    }
    marker_paths(data, configuration).into_iter().filter_map(Marker::read).find_map(|marker| {
        let mount_point = marker.field(MOUNT_KEY).filter(|point| host.is_unmounted(point, data))?;
        Some(MissingDisk { mount_point, marker: Some(marker.path) })
    })
}

/// Whether a marker beside the path says that a node has its directory there.
pub fn has_marker(data: &Path) -> bool {
    marker_paths(data, None).iter().any(|path| path.is_file())
}

/// Marks the disk on which the directory is now, unless that has the root of the file system. Without a place outside
/// of that disk, only /etc/fstab protects the node.
pub fn mark_present_disk(data: &Path, configuration: Option<&Path>) {
    let point = HostSystemFiles::this().mount_point_of(data);
    if let Some(point) = point.filter(|point| point.parent().is_some()) {
        let _ = mark_disk(&point, data, configuration);
    }
}

/// Says that `data` needs a disk on `mount_point`.
pub fn mark_disk(
    mount_point: &Path,
    data: &Path,
    configuration: Option<&Path>,
) -> Result<(), NoPlaceForMarker> {
    let mut paths = marker_paths(data, configuration);
    paths.retain(|path| !follow_links(parent(path)).starts_with(mount_point));
    let text =
        [MARKER_TEXT.into(), markers::line(MOUNT_KEY, mount_point), markers::data_line(data)];
    let text = text.concat();
    let is_written =
        paths.iter().any(|path| std::fs::read(path).is_ok_and(|present| present == text))
            || paths.iter().any(|path| durable::write(path, &text, markers::MODE).is_ok());
    if is_written { Ok(()) } else { Err(NoPlaceForMarker(data.to_owned())) }
}

/// For a directory whose database has ended. A marker that cannot be removed only makes a later start ask.
pub fn remove_marker(data: &Path) {
    for path in marker_paths(data, None) {
        let _ = durable::remove_file(&path);
    }
}
