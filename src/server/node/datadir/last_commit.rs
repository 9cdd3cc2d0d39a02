//! Lets a single node notice that an older copy of its directory has come to its path, as by a mount or by `cp`.
//!
//! Such a copy is consistent in itself, and no other member knows better. So at its exit the node leaves a marker
//! beside the directory, which names its last commit. If the next start lacks that commit, it reports a loss, as it
//! does for a truncated file (`storage::lost_end`). It still starts, since the copy may have been put there on purpose.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use packmaster_core::datadir::rescue::known_state;
use packmaster_core::storage::task::{CURRENT, generation_of};
use packmaster_core::storage::{Disk, DiskError, lost_end};
use packmaster_proto::control::LostEnd;
use slog::{Logger, warn};

use super::prepare::PreparedDataDirectory;
use crate::enrolment::commits::{Change, FileEnds};
use crate::enrolment::findable::directory_mark;
use crate::enrolment::markers::{self, Marker, MarkerKind};
use crate::runtime::process_info::IN_PLAYGROUND;
use crate::system::{normalise_path, parent, wall_us};

const MARKER_TEXT: &str =
    "A node reports a loss if it starts in this directory without this commit.\n";
const COMMIT_KEY: &str = "last commit: ";

/// The marker of one data directory. It need not exist.
pub(in crate::node) struct LastCommitMark {
    data: PathBuf,
    path: PathBuf,
    /// Identifies the directory that had the marker's place at the start.
    place: Option<String>,
}

impl LastCommitMark {
    pub fn new(data: &Path) -> LastCommitMark {
        let data = normalise_path(data).unwrap_or_else(|_| data.to_owned());
        // Every single node has this marker, so it is hidden from `ls` and from the patterns of scripts.
        let name = OsString::from_iter([".".as_ref(), data.file_name().unwrap_or_default()]);
        let path = MarkerKind::Exited.path_beside(&data.with_file_name(name), &data);
        LastCommitMark { place: directory_mark(parent(&path)), data, path }
    }

    /// Call this at the exit. A sandbox may forbid it.
    pub fn write(&self, directory: &PreparedDataDirectory) {
        if directory_mark(parent(&self.path)) != self.place
            || std::env::var_os(IN_PLAYGROUND).is_some()
        {
            return;
        }
        let disk = unchecked(directory);
        let Some(Change { seq, time_us }) =
            FileEnds::on(disk).last_change().filter(|_| is_single(disk))
        else {
            let _ = std::fs::remove_file(&self.path);
            return;
        };
        let line = format!("{MARKER_TEXT}{COMMIT_KEY}{} {seq} {time_us}\n", disk_id(directory));
        let _ = markers::write(&self.path, &[line.into(), markers::data_line(&self.data)].concat());
    }

    /// Call this before the core starts.
    pub fn record_loss_if_missing(
        &self,
        directory: &PreparedDataDirectory,
        log: &Logger,
    ) -> Result<(), DiskError> {
        let disk = unchecked(directory);
        let Some(last) = self.read(&disk_id(directory)) else { return Ok(()) };
        let Some(after_seq) = FileEnds::on(disk).end_before(last) else { return Ok(()) };
        let current = disk.read_link(CURRENT)?.as_deref().and_then(generation_of);
        // A later generation may have the commit. The core decides what becomes of that file.
        if !is_single(disk) || disk.list()?.iter().any(|name| generation_of(name) > current) {
            return Ok(());
        }
        warn!(log, "this directory lacks the last commit of this node, so it is an older copy. Unless it was put here \
            on purpose, stop the node, and mount the right disk"; "last_commit" => last.seq, "here" => after_seq);
        let generation = current.unwrap_or_default().0;
        lost_end::write(
            &*directory.disk,
            &LostEnd { generation, after_seq, at_wall_us: wall_us(), ..LostEnd::default() },
        )?;
        let _ = std::fs::remove_file(&self.path);
        Ok(())
    }

    /// None also for the marker of another disk, as before a new import or a rescue.
    fn read(&self, disk_id: &str) -> Option<Change> {
        let line = Marker::read(self.path.clone())?.field(COMMIT_KEY)?;
        let (seq, time_us) = line.to_str()?.strip_prefix(disk_id)?.trim().split_once(' ')?;
        Some(Change { seq: seq.parse().ok()?, time_us: time_us.parse().ok()? })
    }
}

/// Whether the marker beside `former` names a commit that the directory `copy` lacks.
pub fn lacks_last_commit_of(copy: &Path, former: &Path) -> bool {
    let line = Marker::read(LastCommitMark::new(former).path).and_then(|it| it.field(COMMIT_KEY));
    let disk_id = line.and_then(|line| Some(line.to_str()?.split_once(' ')?.0.to_owned()));
    let last = disk_id.and_then(|id| LastCommitMark::new(former).read(&id));
    let copy = crate::enrolment::home::EnrolmentDirectory::new(copy).ok();
    last.zip(copy).is_some_and(|(last, copy)| FileEnds::read(&copy).end_before(last).is_some())
}

/// The checked disk reads only what was verified.
fn unchecked(directory: &PreparedDataDirectory) -> &dyn Disk {
    directory.disk.under().unwrap_or(&*directory.disk)
}

fn disk_id(directory: &PreparedDataDirectory) -> String {
    format!("{:032x}", u128::from_be_bytes(directory.known.disk_uuid))
}

fn is_single(disk: &dyn Disk) -> bool {
    known_state(disk).ok().flatten().is_some_and(|state| state.members().count() == 1)
}
