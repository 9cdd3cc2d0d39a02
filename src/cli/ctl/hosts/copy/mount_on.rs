//! `ctl copy replace-original --mount-on`: retires a directory whose copy will be mounted on its path.
//!
//! The copy keeps its record, since its node will find it at the old path. All checks come before the first change, and
//! an interrupted command can be repeated. The original is marked first, so it cannot start after any later step.

use std::fs::{self, Metadata};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::datadir::identity;
use packmaster_core::next_step::quoted;
use packmaster_server::disk::durable;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::disk::private::sync_dir;
use packmaster_server::enrolment::database_mark::DatabaseMark;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End, Replacement};
use packmaster_server::enrolment::records::Records;
use packmaster_server::enrolment::{copy, mount_mark};
use packmaster_server::node::datadir::last_commit;
use packmaster_server::security::Role;
use packmaster_server::system::{follow_links, free_path_beside, parent, with_suffix};
use rustix::io::Errno;

use super::replace::{check, reason_to_keep, refuse_unwritten_files};
use super::shown;
use crate::client::units::SystemdUnit;
use crate::ctl::CtlOutput;
use crate::tools::setup::service;

const ASIDE_SUFFIX: &str = ".replaced";

pub(super) fn run(home: &EnrolmentDirectory, path: &Path, accepts_loss: bool) -> Result<CtlOutput> {
    let place = EnrolmentDirectory::new(path)?;
    let (new, old) = (shown(home), shown(&place));
    ensure!(!home.is_same(&place), "{new} is mounted on {old} already, or is the same directory");
    let mount_point = follow_links(place.path());
    ensure!(
        !follow_links(home.path()).starts_with(&mount_point),
        "{new} is inside of {old}: mount the new disk elsewhere, and copy again"
    );
    let original = find_original(&place, &mount_point)?;
    refuse_unwritten_files(home)?;
    refuse_unless_copy(home, &original)?;
    let _copy_lock =
        copy::lock_without_writing(home).with_context(|| format!("stop the node in {new}"))?;
    let stopped = check(home, &original, accepts_loss)?;
    durable::sync_tree(home.path())?;
    if accepts_loss {
        last_commit::accept_loss(home.path())?;
    }
    let keep = reason_to_keep(&stopped, home);
    let aside = if original.path() == place.path() {
        retire(&place, &mount_point)?
    } else {
        durable::create_dir(&mount_point, 0o700).with_context(|| format!("cannot create {old}"))?;
        Some(original.path().to_owned())
    };
    let retired = match aside {
        Some(aside) => format!(
            "{old} is now {}, which no longer starts. {}",
            quoted(&aside.to_string_lossy()),
            keep.unwrap_or(
                "Delete it when `packmaster status` says Healthy on the new disk.".into()
            )
        ),
        None => {
            format!("{old} no longer starts. Unmount its old disk. {}", keep.unwrap_or_default())
        }
    };
    let text = format!(
        "{new} has replaced its original.\n{}\nNow mount the disk so that the files of {new} are in {old}, and start \
         the node.",
        retired.trim_end()
    );
    Ok(CtlOutput::from_message(text).changed(original.path() == place.path()))
}

/// The directory at `place`, or the one that an earlier run of this command has renamed.
fn find_original(place: &EnrolmentDirectory, mount_point: &Path) -> Result<EnrolmentDirectory> {
    place.check_access()?;
    let no_node =
        format!("{} has no node: give --mount-on the directory that you have copied", shown(place));
    match DirectoryKind::of(place) {
        DirectoryKind::ByHand
        | DirectoryKind::Enrolled(_)
        | DirectoryKind::Ended(End::Replaced(Replacement { is_mounted_on_path: true, .. })) => {
            Ok(place.clone())
        }
        DirectoryKind::Unmounted(_) if Records::read(place).is_ours() => Ok(place.clone()),
        DirectoryKind::Unmounted(_) => {
            let names = (1..).map(|nth| with_suffix(mount_point, &format!("{ASIDE_SUFFIX}{nth}")));
            Ok(EnrolmentDirectory::new(
                &names.take_while(|name| name.exists()).last().context(no_node)?,
            )?)
        }
        DirectoryKind::Vacant | DirectoryKind::CertificateOnly => bail!(no_node),
        DirectoryKind::Ended(end) => bail!(end.notice(place)),
        DirectoryKind::CannotTell(why) => bail!(why),
    }
}

fn refuse_unless_copy(home: &EnrolmentDirectory, original: &EnrolmentDirectory) -> Result<()> {
    let (new, old) = (shown(home), shown(original));
    ensure!(
        original.role() != Some(Role::Proxy),
        "{old} is the directory of a proxy, which has no commits: move it with mv, and mount the disk"
    );
    ensure!(
        !Records::read(original).former_place.is_some_and(|former| former.is_same(home)),
        "{old} is the copy, and {new} its original: exchange the two paths"
    );
    DirectoryKind::of(home).refuse_if_unusable(home)?;
    ensure!(
        Records::read(home).is_ours(),
        "{new} is not a complete copy of {old}, so nothing is replaced. Its files must be directly in {new}: rsync -a \
         {old}/ {new}/"
    );
    let node_of = |home: &EnrolmentDirectory| {
        identity::read_cluster_and_node(&PosixDisk::read_only(home.path())).ok()?
    };
    let has_same_certificate =
        home.is_copy_of(original) || (home.role().is_none() && original.role().is_none());
    ensure!(
        has_same_certificate && node_of(home) == node_of(original),
        "{new} has another node than {old}, or only a part of its files, so nothing is replaced. Copy {old} into an \
         empty directory"
    );
    Ok(())
}

/// Marks the original, and leaves the markers for its path. Returns its new path, if it was renamed.
fn retire(original: &EnrolmentDirectory, mount_point: &Path) -> Result<Option<PathBuf>> {
    rustix::fs::access(parent(mount_point), rustix::fs::Access::WRITE_OK).with_context(|| {
        format!("cannot rename {}: run this command with sudo", shown(original))
    })?;
    // A unit of an earlier release would skip its start on an empty mount point without a word.
    if let Some(unit) = SystemdUnit::find_for_directory(original) {
        service::rewrite_unit(unit)?;
    }
    copy::mark_as_mounted_over(original)?;
    mount_mark::mark_disk(mount_point, original.path(), None)?;
    // The node itself may not be allowed to write the marker that protects it from a wrong, empty disk.
    if !original.has_metadata() && !copy::has_other_members(original) {
        DatabaseMark::new(original.path(), None, None).write()?;
    }
    rename_and_leave_mount_point(mount_point)
}

/// Returns the new path of the directory. None if it is a mount point itself, which cannot be renamed.
fn rename_and_leave_mount_point(directory: &Path) -> Result<Option<PathBuf>> {
    let aside = free_path_beside(directory, ASIDE_SUFFIX);
    let before = directory.metadata()?;
    match durable::rename(directory, &aside) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::BUSY) => return Ok(None),
        renamed => renamed.with_context(|| format!("cannot rename {}", directory.display()))?,
    }
    create_like(directory, &before)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(Some(aside))
}

fn create_like(directory: &Path, model: &Metadata) -> std::io::Result<()> {
    durable::create_dir(directory, 0o700)?;
    fs::set_permissions(directory, model.permissions())?;
    chown(directory, Some(model.uid()), Some(model.gid()))?;
    sync_dir(directory)
}
