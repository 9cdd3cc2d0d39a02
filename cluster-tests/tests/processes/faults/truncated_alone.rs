//! Another program truncates the file of a single node. A backup completes it, or else the node takes no commits.

use std::assert_matches;
use std::fs;

use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::damage::tail;
use cluster_tests::wait;

use crate::support::common::file_len;

const NEWEST: &[u8] = &[9; 9000];

/// A stopped node, and the paths of two backups: one without its last two commits, and one with them.
fn stopped_with_backups() -> (Cluster, String, String) {
    let mut cluster = Builder::default().nodes(1).start();
    let back_up = |name| {
        let path = cluster.dir().join(name).display().to_string();
        cluster.ctl(&["backup", &path]).done();
        path
    };
    let mut client = Client::connect(cluster.nodes[0].durus).unwrap();
    client.new_oids(1).unwrap();
    client.store(0, &[1; 9000]);
    cluster.ctl(&["pack", "--wait"]).done();
    client.store(0, b"older");
    let older = back_up("older.durus");
    client.store(0, b"newer");
    client.store(0, NEWEST);
    let newest = back_up("newest.durus");
    cluster.terminate(0);
    (cluster, older, newest)
}

fn truncate(cluster: &Cluster, len: u64) {
    fs::File::options().write(true).open(cluster.nodes[0].file()).unwrap().set_len(len).unwrap();
}

fn repair_command(cluster: &Cluster, backup: &str) -> String {
    format!("packmaster shelf repair {} --from {backup}", cluster.nodes[0].file().display())
}

fn assert_nothing_is_lost(cluster: &Cluster) {
    cluster.wait_healthy();
    let loaded = Client::connect(cluster.nodes[0].durus).unwrap().load(0).unwrap();
    assert_matches!(loaded, Loaded::Record(record) if record[12..].starts_with(NEWEST));
    assert!(!reports_loss(cluster));
}

fn reports_loss(cluster: &Cluster) -> bool {
    cluster.type_line("packmaster ctl status").stdout.contains("critical commits_missing")
}

#[test]
fn a_repair_succeeds_only_when_a_backup_has_completed_the_file() {
    let (mut cluster, older, newest) = stopped_with_backups();
    let file = cluster.nodes[0].file();
    let whole = fs::read(&file).unwrap();
    let seal_end = tail(&file);
    for len in [0, 5000, seal_end - 1, seal_end, file_len(older.as_ref()), file_len(&file) - 3000] {
        truncate(&cluster, len);
        let refused = cluster.type_line(&repair_command(&cluster, &older));
        assert_eq!(refused.code, Some(1), "{len}: {}", refused.stdout);
        assert!(refused.stderr.contains("was truncated"), "{len}: {}", refused.stderr);
        cluster.type_line(&repair_command(&cluster, &newest)).done();
        assert!(fs::read(&file).unwrap() == whole, "{len}");
    }
    cluster.launch(0);
    assert_nothing_is_lost(&cluster);
}

#[test]
fn a_truncated_file_without_a_record_of_its_length_is_completed_or_called_doubtful() {
    let (cluster, older, newest) = stopped_with_backups();
    let file = cluster.nodes[0].file();
    let whole = fs::read(&file).unwrap();
    fs::remove_file(file.with_file_name("synced")).unwrap();
    truncate(&cluster, file_len(older.as_ref()));
    cluster.type_line(&repair_command(&cluster, &newest)).done();
    assert!(fs::read(&file).unwrap() == whole);

    fs::remove_file(file.with_file_name("promise")).unwrap();
    truncate(&cluster, file_len(older.as_ref()));
    let refused = cluster.type_line(&repair_command(&cluster, &newest));
    assert_eq!(refused.code, Some(1), "{}", refused.stdout);
    assert!(refused.stderr.contains("may have been truncated"), "{}", refused.stderr);
}

#[test]
fn a_start_without_the_lost_commits_is_reported_until_they_are_restored() {
    let (mut cluster, older, newest) = stopped_with_backups();
    // A clean stop must not erase the record of the former length.
    cluster.launch(0);
    cluster.wait_healthy();
    truncate(&cluster, file_len(older.as_ref()));
    cluster.terminate(0);
    for _ in 0..2 {
        cluster.launch(0);
        cluster.advice(0, "accept-loss");
        assert!(reports_loss(&cluster));
        assert_eq!(cluster.type_line("packmaster ctl status --check").code, Some(2));
        cluster.kill(0);
    }
    let too_late = cluster.type_line(&repair_command(&cluster, &newest));
    assert_eq!(too_late.code, Some(1), "{}", too_late.stdout);
    assert!(too_late.stderr.contains("restore --from"), "{}", too_late.stderr);
    cluster.launch(0);
    let restore = cluster.advice(0, "--from BACKUP");
    wait::until("a master", || cluster.ctl(&["probe", "master"]).code.filter(|code| *code == 0));
    cluster.type_line(&restore.replace("BACKUP", &format!("{older} --yes"))).done();
    assert!(reports_loss(&cluster));
    cluster.type_line(&restore.replace("BACKUP", &format!("{newest} --yes"))).done();
    assert_nothing_is_lost(&cluster);
}
