//! Keeps `serve` from serving old data because a command differs a little from the first one.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::task::CURRENT;
use packmaster_server::disk::last::LastTransaction;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::markers::Marked;
use packmaster_server::enrolment::original::ImportedFileStamp;
use packmaster_server::errln;
use packmaster_server::node::datadir::import_mark::{EarlierImport, earlier_imports};
use packmaster_server::node::datadir::prepare::FIRST;
use packmaster_server::system::free_path_beside;

use super::empty::LOST_DISK_ADVICE;
use super::{has_database, quoted_path};
use crate::client::host;
use crate::tools::{open_read_only, own_command_replacing};

/// The `mv` command that renames the directory out of the way, and keeps its files.
pub(super) fn move_directory_command(home: &EnrolmentDirectory) -> String {
    let free = free_path_beside(home.path(), ".old");
    format!("mv {} {}", quoted_path(home.path()), quoted_path(&free))
}

/// Checks for earlier imports of `file`, before it is imported into `home` or, without `home`, served as it is. With
/// `is_deliberate`, an import into another directory only causes a warning.
pub(super) fn check_earlier_imports(
    file: &Path,
    home: Option<&EnrolmentDirectory>,
    is_deliberate: bool,
) -> Result<()> {
    for earlier in earlier_imports(file, home.map_or(file, EnrolmentDirectory::path)) {
        let other = EnrolmentDirectory::new(earlier.marker.meaning().directory())?;
        let kind = DirectoryKind::of(&other);
        let has_left = matches!(kind, DirectoryKind::Ended(End::Left));
        if !earlier.is_unchanged && has_left {
            continue;
        }
        if earlier.is_unchanged && !is_deliberate {
            other.check_access()?;
        }
        let text = format!(
            "{} was imported into {}, and {} all commits since. {}",
            earlier.imported_file.display(),
            other.path().display(),
            if earlier.is_unchanged { "lacks" } else { "may lack" },
            where_current_data_is(&earlier, &other, &kind)
        );
        let is_same_home = home.is_some_and(|home| home.path() == other.path());
        // Without the file and without that directory, this would be an empty database in place of a lost one.
        let replaces_lost = !file.exists() && !has_database(other.path()) && !has_left;
        if earlier.is_unchanged && (is_same_home || !is_deliberate || replaces_lost) {
            let purpose = if file.exists() {
                "use the old file on purpose"
            } else {
                "start over with an empty database"
            };
            bail!("{text}\nTo {purpose}: rm {}", quoted_path(&earlier.marker.path));
        }
        errln!("warning: {text}");
    }
    Ok(())
}

fn where_current_data_is(
    earlier: &EarlierImport,
    home: &EnrolmentDirectory,
    kind: &DirectoryKind,
) -> String {
    match (kind, earlier.marker.meaning()) {
        (DirectoryKind::Ended(End::Left), _) => {
            return "Those commits are in the file that `packmaster leave` has written.".to_owned();
        }
        (_, Marked::OfOriginal(original)) => {
            return format!("Also, {}", host::copied_marker_notice(&original));
        }
        (_, Marked::Own(_)) => {}
    }
    if !has_database(home.path()) {
        return format!(
            "That directory is missing or empty: mount its disk, or put it back.\n{LOST_DISK_ADVICE}"
        );
    }
    let options = format!(
        "--file {} --data {}",
        quoted_path(&earlier.imported_file),
        quoted_path(home.path())
    );
    format!("To serve the current data: {}", own_command_replacing(&["--file", "--data"], &options))
}

/// Refuses to import a node's own data file, which would fork its database. With another `--data` it is allowed, and
/// creates a new cluster on purpose.
pub(super) fn refuse_node_data_file(
    file: &Path,
    home: &EnrolmentDirectory,
    names_directory: bool,
) -> Result<()> {
    let real = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let directory = if real.is_dir() { &real } else { real.parent().unwrap_or(&real) };
    let Ok(node) = EnrolmentDirectory::new(directory) else { return Ok(()) };
    let is_data = real.is_dir()
        || directory.join(CURRENT).canonicalize().is_ok_and(|current| current == real);
    let is_meant = !real.is_dir()
        && (home.configuration().exists() || names_directory)
        && !home.is_same(&node);
    ensure!(
        !is_data || is_meant || !node.configuration().exists(),
        "{} belongs to {}. To start that node: packmaster join --data {}",
        file.display(),
        node.title(),
        quoted_path(node.path())
    );
    Ok(())
}

/// Whether `file` is the one that was imported into `home`. The two may have been moved or copied together.
pub(super) fn is_the_imported_file(
    original: &ImportedFileStamp,
    file: &Path,
    home: &EnrolmentDirectory,
) -> bool {
    let is_other_file =
        original.path.canonicalize().is_ok_and(|then| file.canonicalize().ok() != Some(then))
            && ImportedFileStamp::of(file).is_none_or(|now| !now.is_same_version(original));
    original.path.file_name() == file.file_name()
        && (!is_other_file || file.with_extension("packmaster") == home.path())
}

/// Refuses a stale copy: a first start failed after its import, and stock Durus has changed the file since.
pub(super) fn refuse_stale_unserved_import(file: &Path, home: &EnrolmentDirectory) -> Result<()> {
    let note = home.metadata()?;
    let now = ImportedFileStamp::of(file);
    let has_changed = note.original.zip(now).is_some_and(|(then, now)| !then.is_same_version(&now));
    ensure!(
        !(note.is_private && has_changed && has_node_never_served(home)?),
        "{} has changed since it was copied into {}, and that node has never served. To import the file again, repeat \
         this command after you run: {}",
        file.display(),
        home.path().display(),
        move_directory_command(home)
    );
    Ok(())
}

fn has_node_never_served(home: &EnrolmentDirectory) -> Result<bool> {
    let disk = PosixDisk::read_only(home.path());
    if RaftLog::exists(&disk)? {
        // An unreadable log is not an error here: the node reports it when it starts.
        let Ok(state) = known_state(&disk) else { return Ok(false) };
        return Ok(state.is_none_or(|state| state.epoch().0 == 0));
    }
    let files = [CURRENT, FIRST].map(|name| open_read_only(&home.path().join(name)));
    let Some(file) = files.into_iter().flatten().next() else { return Ok(false) };
    let last = LastTransaction::read(file.len()?, |offset, buf| file.read_at(offset, buf));
    Ok(last.ok().flatten().is_some_and(|last| last.seq.0 == 0))
}
