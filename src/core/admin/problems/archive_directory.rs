//! An archive in a directory that some node cannot use, so that this node cannot be the archiver.

use std::path::Path;

use packmaster_proto::control::{ArchiveDirectory, DirectoryAccess, NodeReport};

use super::{Facts, Finding};
use crate::admin::status::backups::newest_archive_report;
use crate::admin::view::ClusterView;
use crate::control::ARCHIVE_URL;
use crate::next_step::{ctl, quoted, run};

/// Why a node cannot use the directory. The remedy of an earlier obstacle may also remove the later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    OutsideSandbox,
    NotMounted,
    ReadOnly,
    Denied,
    NotWritable,
    NotCreatable,
}

/// The node's check of the present archive. None for an archive in S3.
fn reported_archive_access(view: &ClusterView, report: &NodeReport) -> Option<ArchiveDirectory> {
    let url_changed = view.state.setting_changed(ARCHIVE_URL);
    report.archive_directory.filter(|check| check.url_changed == url_changed)
}

fn directory_obstacle(view: &ClusterView, report: &NodeReport) -> Option<Obstacle> {
    let exists_elsewhere = view.fresh_beats().any(|(_, beat)| {
        let access = reported_archive_access(view, beat.report()).map(|check| check.access());
        matches!(access, Some(DirectoryAccess::InUse | DirectoryAccess::Writable))
    });
    match reported_archive_access(view, report).map(|check| check.access()) {
        Some(DirectoryAccess::OutsideSandbox) => Some(Obstacle::OutsideSandbox),
        Some(DirectoryAccess::ReadOnly) => Some(Obstacle::ReadOnly),
        Some(DirectoryAccess::Denied) => Some(Obstacle::Denied),
        Some(DirectoryAccess::NotWritable) => Some(Obstacle::NotWritable),
        Some(DirectoryAccess::NoParent) => Some(Obstacle::NotMounted),
        _ if report.is_archive_unseen => Some(Obstacle::NotMounted),
        Some(DirectoryAccess::NotCreatable) if exists_elsewhere => Some(Obstacle::NotMounted),
        Some(DirectoryAccess::NotCreatable) => Some(Obstacle::NotCreatable),
        _ => None,
    }
}

/// The value of `NodeStatus::can_use_archive`.
pub(in crate::admin) fn can_use_directory(view: &ClusterView, report: &NodeReport) -> Option<bool> {
    let check = reported_archive_access(view, report)?;
    if directory_obstacle(view, report).is_some() {
        return Some(false);
    }
    (check.access() == DirectoryAccess::InUse).then_some(true)
}

pub(super) fn find_unusable_directory(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let Some(archive) = &facts.status.backups.archive else { return Vec::new() };
    let obstacles = Vec::from_iter(view.fresh_beats().filter_map(|(member, beat)| {
        Some((directory_obstacle(view, beat.report())?, member.name.as_str()))
    }));
    let Some(&(first, _)) = obstacles.iter().min() else { return Vec::new() };
    let hindered = obstacles.iter().filter(|(obstacle, _)| *obstacle == first);
    let names = Vec::from_iter(hindered.map(|(_, name)| *name)).join(", ");
    let path = archive.url.trim_start_matches("file://");
    let parent = quoted(Path::new(path).parent().and_then(Path::to_str).unwrap_or(path));
    let (text, command, why) = match first {
        Obstacle::OutsideSandbox => (
            format!("The archive's directory is outside the sandbox of {names}."),
            "packmaster service".to_owned(),
            "adds the directory to the unit. Do one host at a time",
        ),
        Obstacle::NotMounted => (
            format!("The archive's files are not visible to {names}."),
            format!("ls -ld {parent}"),
            "check that the same directory is mounted on every host",
        ),
        Obstacle::ReadOnly => (
            format!("The archive's directory is read-only for {names}."),
            format!("findmnt --target {parent}"),
            "mount it for writing, or allow it with ReadWritePaths= in the unit",
        ),
        Obstacle::Denied | Obstacle::NotWritable | Obstacle::NotCreatable => {
            return vec![permission_finding(view, first, &names, path)];
        }
    };
    vec![Finding::new(text, run(command, why).on(format!("the hosts of {names}")))]
}

/// Only its owner can use an archive, so the nodes need one user id before the directory can be given to that user.
fn permission_finding(view: &ClusterView, obstacle: Obstacle, names: &str, path: &str) -> Finding {
    let checks = Vec::from_iter(view.fresh_beats().filter_map(|(member, beat)| {
        Some((member.name.as_str(), reported_archive_access(view, beat.report())?))
    }));
    let uid = checks.first().map_or(0, |(_, check)| check.uid);
    let text = format!("The archive's directory is not writable for {names}");
    if checks.iter().any(|(_, check)| check.uid != uid) {
        let users = checks.iter().map(|(name, check)| format!("{name} as {}", check.uid));
        let users = Vec::from_iter(users).join(", ");
        let advice = if checks.iter().all(|(_, check)| check.is_service) {
            run("packmaster service --common-user", "gives the nodes the same user id")
        } else {
            run("ps -o uid,user,args -C packmaster", "run all nodes under the same user id")
        };
        let text = format!("{text}, and the nodes run under different user ids ({users}).");
        return Finding::new(text, advice.on("each node's host, one at a time"));
    }
    let below = quoted(&format!("{}/{}", path.trim_end_matches('/'), view.cluster));
    let path = quoted(path);
    let has_archive = newest_archive_report(view).is_some_and(|report| !report.folder.is_empty());
    // A directory that this cluster has never written to may have other people's files, so it keeps its owner.
    let advice = match obstacle {
        Obstacle::NotCreatable => {
            run(format!("sudo install -d -m 700 -o {uid} {path}"), "creates the directory")
                .on("one host, or on the file server if it refuses root")
        }
        _ if has_archive => {
            run(format!("sudo chown -R {uid} {path}"), "only if the directory has only the archive")
                .on("one host, or on the file server")
        }
        Obstacle::NotWritable => ctl(
            format!("config set archive.url {below}"),
            "as root, it creates a directory for the nodes",
        ),
        _ => run(
            format!("namei -l {path}"),
            format!(
                "the user {uid} must own the directory, and be allowed to enter those above it"
            ),
        ),
    };
    Finding::new(format!("{text} (user id {uid})."), advice)
}
