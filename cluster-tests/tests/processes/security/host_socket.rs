//! `packmaster ctl` on the host of a node, through its Unix socket: the kernel names the user, so nobody needs a
//! certificate.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::Builder;
use cluster_tests::stock;

/// The number of the user and the group `nobody`.
const NOBODY: u32 = 65534;

fn ctl(binary: &Path, user: Option<u32>, socket: &Path, words: &[&str]) -> Output {
    let mut command = Command::new(binary);
    if let Some(user) = user {
        command.uid(user).gid(user);
    }
    command.args(["ctl", "--node"]).arg(socket).args(words).env_remove("PACKMASTER_TLS");
    command.output_in_time().expect("run ctl")
}

#[test]
fn users_of_the_host_need_no_certificate() {
    let place = tempfile::tempdir().expect("make a directory");
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).expect("open it");
    let socket = place.path().join("ctl.sock");
    let cluster = Builder::default()
        .nodes(1)
        .tls()
        .set(&format!("ctl.socket={}", socket.display()))
        .set(&format!("ctl.viewers=[\"{NOBODY}\"]"))
        .start();
    let done = ctl(&packmaster(), None, &socket, &["pause"]);
    assert!(done.status.success(), "{done:?}");
    let history = ctl(&packmaster(), None, &socket, &["history"]);
    let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("the name of this host");
    let asked_by = format!("@{} (uid {})", host.trim(), rustix::process::geteuid().as_raw());
    let told = String::from_utf8_lossy(&history.stdout);
    assert!(told.contains("pause\n") && told.contains(&asked_by), "{told}");

    // Only root can become another user.
    if rustix::process::geteuid().is_root() {
        let binary = place.path().join("packmaster");
        // A file that this process has written may still be open in a process that another test is starting, and could
        // not be run.
        stock::run(Command::new("install").arg(packmaster()).arg(&binary))
            .expect("copy the program to where others can read it");
        let looked = ctl(&binary, Some(NOBODY), &socket, &["status"]);
        assert!(looked.status.success(), "{looked:?}");
        let refused = ctl(&binary, Some(NOBODY), &socket, &["resume"]);
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(why.contains("nobody") && why.contains("has the role viewer"), "{why}");
        assert!(why.contains("[ctl] operators"), "the remedy: {why}");
        let refused = ctl(&binary, Some(NOBODY - 1), &socket, &["status"]);
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(why.contains("has no role on this host"), "{why}");
    }
    cluster.finish();
}
