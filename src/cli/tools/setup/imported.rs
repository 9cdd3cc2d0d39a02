//! Keeps `serve` from creating a second database, or serving old data, where a node has been.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::datadir::identity::read_disk_uuid;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::raft::RaftLog;
use packmaster_core::storage::task::{CURRENT, FIRST};
use packmaster_server::disk::last::LastTransaction;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::database_mark::{DatabaseMark, LOST_DISK_ADVICE, has_data};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::markers::Marker;
use packmaster_server::enrolment::original::{self, ImportedFileStamp};
use packmaster_server::node::peers::former_members;

use super::{ports, quoted_path};
use crate::tools::{open_read_only, own_command_replacing};

/// Only its configuration says where a node has last run. So a copy without one would pass for its original.
pub(super) fn refuse_copy_without_configuration(home: &EnrolmentDirectory) -> Result<()> {
    let disk_uuid = |it: &EnrolmentDirectory| read_disk_uuid(&PosixDisk::read_only(it.path()));
    let Some(own_uuid) = disk_uuid(home) else { return Ok(()) };
    for marker in DatabaseMark::of_served(home).iter().flat_map(DatabaseMark::found) {
        let other = EnrolmentDirectory::new(&marker.data)?;
        let is_enrolled = matches!(DirectoryKind::of(&other), DirectoryKind::Enrolled(_));
        ensure!(
            !is_enrolled || disk_uuid(&other) != Some(own_uuid),
            "{} is an incomplete copy of {}. Add its configuration, and repeat this command: cp -p {} {}",
            home.path().display(),
            other.path().display(),
            quoted_path(&other.configuration()),
            quoted_path(&home.configuration())
        );
    }
    Ok(())
}

/// Refuses to serve `file`, or an empty database, in place of one that a marker names. `second_port` is the port of a
/// database that is meant to run beside an intact one.
pub(super) fn refuse_if_marked(
    file: &Path,
    home: &EnrolmentDirectory,
    second_port: Option<u16>,
) -> Result<()> {
    let mark = DatabaseMark::new(home.path(), Some(file), None);
    let is_database = ImportedFileStamp::of(file).is_some();
    let mut obstacles = Vec::new();
    for marker in mark.obstacles() {
        let other = EnrolmentDirectory::new(&marker.data)?;
        other.check_access()?;
        let is_beside = second_port.is_some_and(|port| {
            has_data(other.path()) && !ports::client_ports(&other).contains(&port)
        });
        let is_file_of_leave =
            has_left(&marker) && is_database && !mark.is_unchanged_since(&marker);
        if !is_file_of_leave && (!is_beside || original::is_dead_link(&original::resolve(file))) {
            obstacles.push(marker);
        }
    }
    let way_to = |marker: &Marker| {
        if has_left(marker) {
            return "That node has left: serve the file that `packmaster leave` has written."
                .to_owned();
        }
        let file = quoted_path(&marker.file().unwrap_or(file.to_owned()));
        let options = format!("--file {file} --data {}", quoted_path(&marker.data));
        format!("To serve it: {}", own_command_replacing(&["--file", "--data"], &options))
    };
    mark.refusal(&obstacles, way_to).map_or(Ok(()), |why| bail!(why))
}

fn has_left(marker: &Marker) -> bool {
    EnrolmentDirectory::new(&marker.data)
        .is_ok_and(|home| matches!(DirectoryKind::of(&home), DirectoryKind::Ended(End::Left)))
}

/// Refuses if the members of a cluster still look for a node on this peer port. Takes a few seconds otherwise.
pub(super) fn listen_for_old_members(peer: &str, home: &EnrolmentDirectory) -> Result<()> {
    let Some((_, port)) = packmaster_server::config::host_and_port(peer) else { return Ok(()) };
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
        DatabaseMark::set_aside_command(home)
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
