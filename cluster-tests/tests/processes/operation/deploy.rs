//! The files in `deploy/` must work with this version of packmaster.

use std::fs;

use cluster_tests::cluster::Builder;
use packmaster_server::config::Config;
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

#[test]
fn configuration_for_three_hosts_is_valid_on_each_host() {
    let text = include_str!("../../../../deploy/three-hosts/packmaster.toml");
    for node in ["n1", "n2", "n3"] {
        // The systemd unit names the node in the same way.
        let config = Config::parse(text, "packmaster.toml", &[format!("node={node}")]).unwrap();
        let listen = config.listen.durus[0].to_string();
        assert_eq!((config.me().name.as_str(), listen.as_str()), (node, "127.0.0.1:2972"));
        assert_eq!(config.members.len(), 3);
    }
}

#[test]
fn a_renamed_log_is_continued_in_a_new_file() {
    let dir = TempDir::new().expect("create a directory");
    let (log, old) = (dir.path().join("packmaster.log"), dir.path().join("packmaster.log.1"));
    let mut cluster =
        Builder::default().nodes(1).set(&format!("log.file={}", log.display())).start();
    cluster.wait_healthy();
    let pid = cluster.nodes[0].pid().expect("the node is running");
    fs::rename(&log, &old).expect("rename the log");
    let epoch = cluster.wait_healthy().epoch;
    // Scripts for the rotation of logs send these.
    for signal in [Signal::USR1, Signal::USR2, Signal::HUP] {
        kill_process(pid, signal).expect("send a signal that the node survives");
    }
    let of_before = fs::read_to_string(&old).expect("read the old log");
    assert!(of_before.contains("node is up"), "{of_before}");
    assert_eq!(cluster.wait_healthy().epoch, epoch, "the process has restarted");
    assert!(cluster.terminate(0).success());
    let since = fs::read_to_string(&log).expect("read the new log");
    assert!(since.contains("stop"), "new lines are missing in the new file: {since}");
    assert_eq!(fs::read_to_string(&old).expect("read the old log"), of_before);
    cluster.finish();
}
