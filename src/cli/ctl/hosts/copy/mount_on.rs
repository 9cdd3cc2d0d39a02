//! `ctl copy replace-original --mount-on`: retires a directory whose copy will be mounted on its path.
//!
//! The copy is not changed, since its node will find it at the old path. All checks come before the first change, and
//! an interrupted command can be repeated. The original is marked first, so it cannot start after any later step.

use std::fs::{self, Metadata};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::datadir::identity;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::disk::private::sync_dir;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End, Replacement};
use packmaster_server::enrolment::{copy, mount_mark};
use packmaster_server::system::{follow_links, free_path_beside, parent};
use rustix::io::Errno;

use super::replace::{check, reason_to_keep};
use super::shown;
use crate::client::units::SystemdUnit;
use crate::tools::setup::service;

pub(super) fn run(home: &EnrolmentDirectory, path: &Path, accepts_loss: bool) -> Result<String> {
    let original = EnrolmentDirectory::new(path)?;
    let (new, old) = (shown(home), shown(&original));
    let next = format!("Now mount the disk of {new} on {old}, and start the node.");
    ensure!(
        !home.is_same(&original),
        "{new} is mounted on {old} already, or is the same directory"
    );
    let mount_point = follow_links(original.path());
    ensure!(
        !follow_links(home.path()).starts_with(&mount_point),
        "{new} is inside of {old}: mount the new disk elsewhere, and copy again"
    );
    original.check_access()?;
    match DirectoryKind::of(&original) {
        DirectoryKind::ByHand
        | DirectoryKind::Enrolled(_)
        | DirectoryKind::Ended(End::Replaced(Replacement { is_mounted_on_path: true, .. })) => {}
        DirectoryKind::Unmounted(_) if has_node(&original) => {}
        DirectoryKind::Unmounted(_) if mount_mark::has_marker(original.path()) => {
            fs::create_dir_all(&mount_point).with_context(|| format!("cannot create {old}"))?;
            return Ok(format!("{old} is an empty mount point already. {next}"));
        }
        DirectoryKind::Unmounted(_) | DirectoryKind::Vacant | DirectoryKind::CertificateOnly => {
            bail!("{old} has no node: give --mount-on the directory that you have copied")
        }
        DirectoryKind::Ended(end) => bail!(end.notice(&original)),
        DirectoryKind::CannotTell(why) => bail!(why),
    }
    refuse_unless_copy(home, &original)?;
    let _copy_lock =
        copy::lock_without_writing(home).with_context(|| format!("stop the node in {new}"))?;
    let stopped = check(home, &original, accepts_loss)?;
    let keep = reason_to_keep(&stopped, home);
    rustix::fs::access(parent(&mount_point), rustix::fs::Access::WRITE_OK)
        .with_context(|| format!("cannot rename {old}: run this command with sudo"))?;
    // A unit of an earlier release would skip its start on an empty mount point without a word.
    if let Some(unit) = SystemdUnit::find_for_directory(&original) {
        service::rewrite_unit(unit)?;
    }
    copy::mark_as_mounted_over(&original)?;
    mount_mark::mark_disk(&mount_point, original.path(), None)?;
    let retired = match rename_and_leave_mount_point(&mount_point)? {
        Some(aside) => {
            let fate = keep.unwrap_or("Delete it when the node runs on the new disk.".into());
            format!(
                "{old} is now {}, which no longer starts. {fate}",
                shown(&EnrolmentDirectory::new(&aside)?)
            )
        }
        None => {
            format!("{old} no longer starts. Unmount its old disk. {}", keep.unwrap_or_default())
        }
    };
    Ok(format!("{new} has replaced its original.\n{}\n{next}", retired.trim_end()))
}

fn cluster_and_node(home: &EnrolmentDirectory) -> Option<(String, u64)> {
    let (cluster, node) =
        identity::read_cluster_and_node(&PosixDisk::read_only(home.path())).ok()??;
    Some((cluster, node.0))
}

fn has_node(home: &EnrolmentDirectory) -> bool {
    cluster_and_node(home).is_some()
}

fn refuse_unless_copy(home: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Result<()> {
    let (new, old) = (shown(home), shown(original));
    DirectoryKind::of(home).refuse_if_unusable(home)?;
    let is_copy = home.is_copy_of(original) || (home.role().is_none() && original.role().is_none());
    ensure!(
        is_copy && has_node(home) && cluster_and_node(home) == cluster_and_node(original),
        "{new} is not a complete copy of {old}, so nothing is replaced. Its files must be directly in {new}: rsync -a \
         {old}/ {new}/"
    );
    Ok(())
}

/// Returns the new path of the directory. None if it is a mount point itself, which cannot be renamed.
fn rename_and_leave_mount_point(directory: &Path) -> Result<Option<PathBuf>> {
    let aside = free_path_beside(directory, ".replaced");
    let before = directory.metadata()?;
    match fs::rename(directory, &aside) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::BUSY) => return Ok(None),
        renamed => renamed.with_context(|| format!("cannot rename {}", directory.display()))?,
    }
    create_like(directory, &before)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(Some(aside))
}

fn create_like(directory: &Path, model: &Metadata) -> std::io::Result<()> {
    fs::create_dir(directory)?;
    fs::set_permissions(directory, model.permissions())?;
    chown(directory, Some(model.uid()), Some(model.gid()))?;
    sync_dir(parent(directory))
}
