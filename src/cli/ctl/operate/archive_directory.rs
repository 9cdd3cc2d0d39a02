//! What a command that begins an archive in a directory does, besides changing the setting.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::problems::Problem;
use packmaster_core::admin::render::shell::printable;
use packmaster_server::disk::private::create_dir;
use packmaster_server::errln;
use packmaster_server::system::user_name;

use crate::client::{Client, host};

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the nodes get to check the directory, and to see the first upload there.
const DIRECTORY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// After one node has reported an obstacle, the others get this long. The advice depends on what all nodes find.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(2);

/// As root, creates a missing directory for the user of this host's node, who often may not write to the mount above
/// it. If that fails, `warn_if_nodes_cannot_use` says what to do.
pub(in crate::ctl) fn create_owned_by_node_user(client: &Client, directory: &Path) {
    if !rustix::process::geteuid().is_root() || directory.symlink_metadata().is_ok() {
        return;
    }
    let Ok(status) = client.status() else { return };
    let is_member = |node: &host::RunningNode| {
        let disk = node.status.own_node().and_then(|own| own.disk_id.as_ref());
        disk.is_some() && status.nodes.iter().any(|member| member.disk_id.as_ref() == disk)
    };
    let all = host::processes_and_services();
    let Some(node) = all.iter().filter_map(host::running).find(is_member) else { return };
    let Ok(uid) = node.directory.path().metadata().map(|data| data.uid()) else { return };
    if uid == 0 || create_dir(directory).is_err() {
        return;
    }
    if chown(directory, Some(uid), None).is_ok() {
        errln!("created {} for the user {}", directory.display(), user_name(uid));
    } else {
        // A file server has taken root for an unprivileged user. The node may be able to create the directory itself.
        let _ = std::fs::remove_dir(directory);
    }
}

/// Waits until the nodes have checked the directory at `url`, and says what keeps them from using it.
pub(in crate::ctl) fn warn_if_nodes_cannot_use(client: &Client, url: &str) {
    let mut deadline = Instant::now() + DIRECTORY_CHECK_TIMEOUT;
    let status = loop {
        let Ok(status) = client.status() else { return };
        let has_setting = status.backups.archive.as_ref().is_some_and(|archive| archive.url == url);
        let is_awaited = |node: &NodeStatus| node.answering && node.can_use_archive.is_none();
        if has_setting && !data_nodes(&status).any(is_awaited) {
            break status;
        }
        if has_setting && archive_problem(&status).is_some() {
            deadline = deadline.min(Instant::now() + OTHER_NODES_TIMEOUT);
        }
        if Instant::now() >= deadline {
            break status;
        }
        std::thread::sleep(STATUS_POLL_INTERVAL);
    };
    if let Some(problem) = archive_problem(&status) {
        errln!("warning: {}\n  {}", printable(&problem.text), printable(&problem.advice));
    } else if data_nodes(&status).any(|node| node.can_use_archive.is_none()) {
        errln!(
            "note: not all nodes have seen the archive yet. Check it later with `packmaster status`"
        );
    }
}

fn data_nodes(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.role != NodeRole::Witness.name())
}

/// The problem with the directory, or else any error of the archiver, which that problem would cause too.
fn archive_problem(status: &Status) -> Option<&Problem> {
    let with_code = |code: &str| status.problems.iter().find(|problem| problem.code == code);
    with_code("archive_not_shared").or_else(|| with_code("archive_failing"))
}
