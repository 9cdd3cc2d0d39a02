//! Recognises a source that never changes again: a file that `serve` has imported, or that of a node that has ended.
//! A scheduled job would otherwise report success while its replica gets older.

use std::path::Path;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::storage::task::CURRENT;
use packmaster_server::enrolment::database_mark::DatabaseMark;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::markers::{Marker, MarkerKind};
use packmaster_server::enrolment::original::{is_dead_link, resolve};
use packmaster_server::system::{parent, quoted_path};

const AFTER_LEAVE: &str = "Replicate the file that `packmaster leave` has written";

/// Says that `file` is no longer the database, and where that is.
pub(super) fn obsolete_notice(file: &Path) -> Option<String> {
    let notice = of_ended_node(file).or_else(|| of_imported_file(file))?;
    Some(printable(&format!("{} {notice}", quoted_path(file))))
}

fn of_ended_node(file: &Path) -> Option<String> {
    let home = EnrolmentDirectory::new(parent(file)).ok().filter(|_| file.ends_with(CURRENT))?;
    let why = match DirectoryKind::of(&home) {
        DirectoryKind::Ended(End::Left) => format!("its node has left. {AFTER_LEAVE}"),
        DirectoryKind::Ended(end) => end.notice(&home),
        DirectoryKind::Unmounted(disk) => disk.notice(home.path()),
        DirectoryKind::CannotTell(_)
        | DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Enrolled(_) => return None,
    };
    let real = file.canonicalize().ok()?;
    Some(format!(
        "is no longer the database: {why}. To copy the old file on purpose, use -s {}",
        quoted_path(&real)
    ))
}

fn of_imported_file(file: &Path) -> Option<String> {
    let mark = DatabaseMark::new(file, Some(file), None);
    let is_of_path =
        |marker: &Marker| marker.file().is_some_and(|path| resolve(&path) == resolve(file));
    let mut markers = mark.found();
    markers.retain(|marker| marker.kind == MarkerKind::Imported && is_of_path(marker));
    let marker = markers.first()?;
    let paths = Vec::from_iter(markers.iter().map(|marker| quoted_path(&marker.path))).join(" ");
    let [directory, live] =
        [&marker.data, &marker.data.join(CURRENT)].map(|path| quoted_path(path));
    let why = if matches!(
        DirectoryKind::of(&EnrolmentDirectory::new(&marker.data).ok()?),
        DirectoryKind::Ended(End::Left)
    ) {
        // The file that `leave` has written may have got the old name.
        (mark.is_unchanged_since(marker) || is_dead_link(&resolve(file)))
            .then_some(format!("That node has left. {AFTER_LEAVE}"))?
    } else {
        format!("As that directory's owner, replicate it with -s {live}")
    };
    let way_back =
        file.exists().then(|| format!(". Only if your applications use the file: rm {paths}"));
    Some(format!(
        "is no longer the database: it was imported into {directory}. {why}{}",
        way_back.unwrap_or_default()
    ))
}
