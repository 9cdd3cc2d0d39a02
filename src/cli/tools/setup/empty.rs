//! Keeps `serve` from creating a second database where a node has been.

use std::path::Path;

use anyhow::{Context, Result, bail};
use packmaster_server::enrolment::creation_mark::{CreationMark, markers_of_other_directories};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::markers::Marked;
use packmaster_server::errln;
use packmaster_server::node::peers::former_members;

use super::{has_database, quoted_path};
use crate::client::host;
use crate::tools::own_command_replacing;

pub(super) const LOST_DISK_ADVICE: &str = "If the directory is lost and the cluster has other members, \
    follow \"A lost disk\" in guides/trouble.md.";

/// Checks the markers of earlier databases, before a new one is created in `home`. An existing `file` is imported with
/// a warning, since it may be a backup. With `names_directory`, a database that is intact elsewhere is no obstacle.
pub(super) fn check_earlier_database_markers(
    file: &Path,
    home: &EnrolmentDirectory,
    names_directory: bool,
) -> Result<()> {
    let is_empty = is_missing_or_empty(file);
    let own = CreationMark::of_file(file, home.path());
    let own = own.existing_paths().map(|path| (path.clone(), Marked::Own(home.path().to_owned())));
    let others = markers_of_other_directories(file, home.path());
    let mut obstacles = Vec::new();
    for (path, marked) in
        own.chain(others.iter().map(|marker| (marker.path.clone(), marker.meaning())))
    {
        let data = marked.directory();
        if is_empty && !(names_directory && has_database(data)) {
            EnrolmentDirectory::new(data)?.check_access()?;
            obstacles.push((path, marked));
        } else {
            errln!(
                "warning: an earlier database of {} was created in {}. The new one has none of its later commits.",
                file.display(),
                data.display()
            );
        }
    }
    let Some((_, first)) = obstacles.first() else { return Ok(()) };
    let paths = Vec::from_iter(obstacles.iter().map(|(path, _)| quoted_path(path)));
    let advice = advice_for_earlier_database(file, first);
    bail!("{advice}\nTo start over with an empty database: rm {}", paths.join(" "))
}

/// Whether a node that starts from this file has no commits.
fn is_missing_or_empty(file: &Path) -> bool {
    !file.metadata().is_ok_and(|file| file.len() > 0)
}

fn advice_for_earlier_database(file: &Path, marked: &Marked) -> String {
    let data = match marked {
        Marked::Own(data) => data,
        Marked::OfOriginal(original) => return host::copied_marker_notice(original),
    };
    let place = format!("the database of {} is in {}", file.display(), data.display());
    if has_database(data) {
        let option = format!("--data {}", quoted_path(data));
        return format!("{place}. To serve it: {}", own_command_replacing(&["--data"], &option));
    }
    format!(
        "{place}, but that directory is missing or empty: mount its disk, or put it back.\n{LOST_DISK_ADVICE}"
    )
}

/// Refuses if the members of a cluster still look for a node on this peer port. Takes a few seconds otherwise.
pub(super) fn listen_for_old_members(port: u16, home: &EnrolmentDirectory) -> Result<()> {
    let caller = former_members::listen(port).context("cannot listen for former members")?;
    let Some(caller) = caller else { return Ok(()) };
    bail!(
        "no new database is created, because a member of an existing cluster seems to have run here: a node, proxy \
         or `ctl` at {caller} connects to port {port}. If {} was its data directory, mount its disk, or put it \
         back.\n{LOST_DISK_ADVICE}\nTo create a new cluster on purpose, stop the nodes and proxies of the old \
         cluster, or choose another port with --port or --peer.",
        home.path().display()
    )
}
