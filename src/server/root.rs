//! Keeps root from locking a user out of that user's data directory.
//!
//! A command that ends gives each file that it creates to that user. A node or proxy is refused, because it also writes
//! a log, sockets and an archive elsewhere.

use std::fs::Metadata;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use packmaster_core::datadir::identity;
use packmaster_core::next_step::{self, quoted};
use rustix::process::geteuid;

use crate::own_command::partition_arguments;
use crate::sudo;
use crate::system::{Account, user_name};

/// No file of a data directory has more directories between itself and that directory, which is counted too.
const DEPTH_MAX: usize = 3;

/// A file whose owner runs the node or proxy of this directory. None if there is no node or proxy yet.
fn file_of_user(directory: &Path) -> Option<Metadata> {
    [identity::NAME, "tls/enrolment.json"]
        .iter()
        .find_map(|name| directory.join(name).symlink_metadata().ok())
}

/// Call this for a new file or directory. It does nothing unless root has created that in another user's data
/// directory.
pub fn give_to_owner(path: &Path) {
    if !geteuid().is_root() {
        return;
    }
    for (depth, directory) in path.ancestors().enumerate().skip(1).take(DEPTH_MAX) {
        // Anybody can put a file into a directory such as /tmp, so the directory must have the same owner.
        let is_owner = |file: &Metadata| {
            directory.join(".").metadata().is_ok_and(|own| own.uid() == file.uid())
        };
        let Some(owner) = file_of_user(directory).filter(is_owner) else { continue };
        let created = Vec::from_iter(path.ancestors().take(depth));
        if owner.uid() == 0 || created[1..].iter().any(|between| between.is_symlink()) {
            return;
        }
        // The owner may have linked a file of root into the directory.
        let is_new = |file: Metadata| file.uid() == 0 && (file.is_dir() || file.nlink() == 1);
        for path in created.into_iter().filter(|path| path.symlink_metadata().is_ok_and(is_new)) {
            // A file server that refuses this has not let root create the file as root.
            let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
        }
        return;
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RootRefused(String);

/// Refuses to let root run a node or proxy in the directory of another user. Root may go on where it has run before,
/// and begin in an empty volume of a container, whose owner has no account there.
pub fn refuse_in_directory_of_user(directory: &Path) -> Result<(), RootRefused> {
    let has_account = |directory: &Metadata| Account::lookup_by_uid(directory.uid()).is_some();
    let owner = file_of_user(directory).or_else(|| directory.metadata().ok().filter(has_account));
    let Some(owner) = owner.filter(|owner| owner.uid() != 0 && geteuid().is_root()) else {
        return Ok(());
    };
    let name = user_name(owner.uid());
    let as_owner = if has_account(&owner) {
        format!("runuser -u {} --", quoted(&name))
    } else {
        format!("setpriv --reuid {} --regid {} --clear-groups", owner.uid(), owner.gid())
    };
    let command = format!(
        "{as_owner} {} {}",
        sudo::program_path_for_sudo(),
        partition_arguments(&[]).1.join(" ")
    );
    Err(RootRefused(format!(
        "{} belongs to the user {name}, who could not read the files that root writes there. {}",
        directory.display(),
        next_step::run(
            command,
            "If it has a service, use systemctl. Otherwise run this command as that user"
        )
    )))
}
