//! Checks that this node can use an archive in a directory, also while another node writes it.
//!
//! An archiver that never had the mount writes to its own disk, and cannot notice that. The other nodes can. And a node
//! that may not write there should say so before it has to take over.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use packmaster_proto::admin::ArchiveOrders;
use packmaster_proto::control::{ArchiveDirectory, ArchiveReport, DirectoryAccess};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::service_hint;
use crate::archive::local_path;
use crate::system::{lock, parent};

/// How often a directory that is in use is checked. `ctl config set` waits for the checks of a new one.
const IN_USE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const UNUSED_CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// The result of one check.
#[derive(Clone, Copy, Default)]
pub(super) struct MountState {
    /// The archiver has written something, and this host does not see it.
    pub is_archive_invisible_here: bool,
    pub directory_access: Option<ArchiveDirectory>,
}

/// Checks the archive's directory regularly.
#[derive(Default)]
pub(super) struct MountCheck {
    /// A running check holds a clone, on its own thread since a network file system may hang.
    latest_result: Arc<Mutex<MountState>>,
    last_check_start: Option<Instant>,
    /// Identifies the value of `archive.url` that is checked.
    url_setting_version: u64,
}

impl MountCheck {
    pub fn last_result(&self) -> MountState {
        *lock(&self.latest_result)
    }

    /// Starts a check if one is due. `known` is the newest report about the archive.
    pub fn start_check_if_due(&mut self, orders: &ArchiveOrders, known: Option<&ArchiveReport>) {
        let url_changed = orders.url_changed;
        if self.url_setting_version != url_changed {
            *self = MountCheck { url_setting_version: url_changed, ..MountCheck::default() };
        }
        let Some(path) = local_path(&orders.url).filter(|path| path.is_absolute()) else { return };
        let every = match self.last_result().directory_access.map(|directory| directory.access()) {
            Some(DirectoryAccess::InUse) => IN_USE_CHECK_INTERVAL,
            _ => UNUSED_CHECK_INTERVAL,
        };
        let is_running = Arc::strong_count(&self.latest_result) > 1;
        if is_running || self.last_check_start.is_some_and(|at| at.elapsed() < every) {
            return;
        }
        self.last_check_start = Some(Instant::now());
        // A host may see the newest folder late, and the oldest one may just have been removed.
        let mut folders = known
            .map_or(Vec::new(), |known| vec![known.folder.clone(), known.oldest_folder.clone()]);
        folders.retain(|folder| !folder.is_empty());
        let state = self.latest_result.clone();
        let url = orders.url.clone();
        let _ = super::spawn("archive mount", move || {
            let seen = folders.iter().map(|name| path.join(name)).find(|folder| folder.is_dir());
            let access = if service_hint::is_outside_sandbox(&url) {
                DirectoryAccess::OutsideSandbox
            } else {
                check_directory_access(&path, seen.as_deref())
            };
            let directory = ArchiveDirectory {
                url_changed,
                access: access.into(),
                uid: rustix::process::geteuid().as_raw(),
                is_service: service_hint::runs_as_packmaster_service(),
            };
            let is_archive_invisible_here = !folders.is_empty() && seen.is_none();
            *lock(&state) =
                MountState { is_archive_invisible_here, directory_access: Some(directory) };
        });
    }
}

/// `folder` is a folder of the archive that was found in `directory`.
fn check_directory_access(directory: &Path, folder: Option<&Path>) -> DirectoryAccess {
    let needed = Access::WRITE_OK | Access::EXEC_OK;
    let is_denied = |path: &Path, needed| access(path, needed) == Err(Errno::ACCESS);
    match access(directory, needed | Access::READ_OK) {
        Ok(()) => match folder {
            Some(folder) if is_denied(folder, needed) => DirectoryAccess::NotWritable,
            Some(_) => DirectoryAccess::InUse,
            None => DirectoryAccess::Writable,
        },
        Err(Errno::ROFS) => DirectoryAccess::ReadOnly,
        Err(Errno::ACCESS) if directory.is_file() => DirectoryAccess::AccessUnknown,
        Err(Errno::ACCESS) if is_denied(directory, Access::EXEC_OK) => DirectoryAccess::Denied,
        Err(Errno::ACCESS) => DirectoryAccess::NotWritable,
        Err(Errno::NOENT) => match access(parent(directory), needed) {
            Ok(()) => DirectoryAccess::Creatable,
            Err(Errno::ROFS) => DirectoryAccess::ReadOnly,
            Err(Errno::ACCESS) => DirectoryAccess::NotCreatable,
            Err(_) => DirectoryAccess::NoParent,
        },
        // The archiver reports any other error.
        Err(_) => DirectoryAccess::AccessUnknown,
    }
}
