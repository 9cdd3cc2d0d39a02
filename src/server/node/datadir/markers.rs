//! Finds out which data directory a marker file means. A marker has an absolute path, and `cp -a` copies it unchanged.

use std::path::{Path, PathBuf};

use super::import_mark;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::{copy, creation_mark};
use crate::system::{is_same_file, normalise_path, parent};

pub enum Marked {
    /// The database of the marker's place is in this directory, or should be.
    Own(PathBuf),
    /// The marker was copied without this directory, which belongs to the place that it was copied from.
    OfOriginal(PathBuf),
}

/// What the markers of imports and of new databases in this directory mean.
pub fn marked_in(directory: &Path) -> Vec<Marked> {
    let imports = import_mark::marks_in(directory)
        .map(|(marker, _)| (marker.marker_path, marker.data_directory));
    let creations =
        creation_mark::markers_in(directory).map(|marker| (marker.path, marker.data_directory));
    imports.chain(creations).map(|(marker, data)| meaning(&marker, &data)).collect()
}

/// The original's data directory, if `path` is a link to it that was copied with a site.
pub fn original_behind_link(path: &Path) -> Option<PathBuf> {
    let path = normalise_path(path).ok().filter(|path| path.is_symlink())?;
    marked_in(parent(&path)).into_iter().find_map(|marked| match marked {
        Marked::OfOriginal(data) if is_same_file(&path, &data) => Some(data),
        _ => None,
    })
}

/// `data` is the directory in the text of the marker.
pub fn meaning(marker: &Path, data: &Path) -> Marked {
    let here = parent(marker);
    let served = || Some(EnrolmentDirectory::new(data).ok()?.metadata().ok()?.original?.path);
    let file = import_mark::recorded_file(marker).or_else(served);
    let written_in = Vec::from_iter(file.as_deref().into_iter().chain([data]).map(parent));
    if written_in.iter().any(|place| is_same_file(place, here)) {
        return Marked::Own(data.to_owned());
    }
    let source =
        written_in.iter().find(|place| place.join(marker.file_name().unwrap_or_default()).exists());
    let has_come_along = |path: &PathBuf| {
        let former = || copy::former_place(&EnrolmentDirectory::new(path).ok()?);
        path.exists()
            && (file.is_some()
                || source.is_some()
                || former().is_some_and(|former| former.path() == data))
    };
    let carried =
        data.strip_prefix(source.unwrap_or(&written_in[0])).ok().map(|below| here.join(below));
    match (carried.filter(has_come_along), source) {
        (Some(link), Some(_)) if is_same_file(&link, data) => Marked::OfOriginal(data.to_owned()),
        (Some(carried), _) => Marked::Own(carried),
        (None, Some(_)) => Marked::OfOriginal(data.to_owned()),
        (None, None) => Marked::Own(data.to_owned()),
    }
}
