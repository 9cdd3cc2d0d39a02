//! A slave that is in sync, but needs long to catch up. The simulator checks the times (ClaimKeepsItsTime).

use std::thread;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::writer::{Pattern, Writer};
use serde_json::Value;

use crate::operation::problems::wait_for_problem;

/// At this rate the slave needs minutes for what it lacks, so no test depends on how fast it runs itself.
const SLOW_KIB_PER_S: u64 = 64;
const MISSED_BYTES: usize = 8 << 20;
const PATTERN: Pattern = Pattern::Uploads { bytes: 64 << 10 };

/// A cluster, and the slave whose disk is to become slow.
fn start() -> (Cluster, usize) {
    let cluster = Builder::default().slow_disks().start();
    let slow = (cluster.master() + 1) % 3;
    (cluster, slow)
}

/// The master, and the slave whose disk is fast.
fn others(cluster: &Cluster, slow: usize) -> [usize; 2] {
    let master = cluster.master();
    [master, 3 - master - slow]
}

fn store_much(cluster: &Cluster) {
    Writer::connect(cluster.nodes[cluster.master()].durus, PATTERN).store(MISSED_BYTES);
}

fn is_ready(cluster: &Cluster, node: usize) -> bool {
    cluster.ctl_on(node, &["probe", "ready"]).code == Some(0)
}

/// The status of the node `asked`, once it knows how long the slow node needs, and that its disk is the reason.
fn status_with_time(cluster: &Cluster, asked: usize, slow: usize) -> Value {
    cluster.wait_for("the time that the slave needs", |cluster| {
        let status: Value =
            serde_json::from_str(&cluster.ctl_on(asked, &["status"]).stdout).ok()?;
        let row = &status["catch_up"][slow];
        (row["seconds"].as_f64()? > 0.0 && row["slow_part"] == "disk").then_some(status)
    })
}

#[test]
fn a_restarted_slave_is_ready_only_when_it_has_caught_up() {
    let (mut cluster, slow) = start();
    cluster.terminate(slow);
    store_much(&cluster);
    cluster.nodes[slow].slow_disk().set_kib_per_s(SLOW_KIB_PER_S);
    cluster.launch(slow);
    cluster.wait_for("the slave to be in sync", |cluster| {
        assert!(!is_ready(cluster, slow));
        cluster.try_status_of(slow).ok()?.nodes[slow].in_step.then_some(())
    });
    let [master, other] = others(&cluster, slow);
    let status = status_with_time(&cluster, master, slow);
    assert_eq!(status["claims"]["survives_failure"], "disproved");
    assert_eq!([master, other, slow].map(|node| is_ready(&cluster, node)), [true, true, false]);
    let removal = cluster.ctl(&["member", "remove", &cluster.nodes[other].name, "--dry-run"]);
    assert_ne!(removal.code, Some(0), "commits would wait for the slave: {}", removal.stdout);

    cluster.nodes[slow].slow_disk().set_ms(0);
    cluster.wait_for("the slave to be ready", |cluster| is_ready(cluster, slow).then_some(()));
    assert_eq!(cluster.wait_healthy().survives_failures, 1);
    cluster.finish();
}

#[test]
fn commits_that_wait_for_a_slow_slave_are_told_with_the_time_left() {
    let (mut cluster, slow) = start();
    cluster.nodes[slow].slow_disk().set_kib_per_s(SLOW_KIB_PER_S);
    store_much(&cluster);
    let [master, other] = others(&cluster, slow);
    let mut writer = Writer::connect(cluster.nodes[other].durus, PATTERN);
    assert_eq!(status_with_time(&cluster, master, slow)["survives_failures"], 0);
    let forecast = cluster.ctl(&["what-if", "kill", &cluster.nodes[master].name]).done().json();
    let waits = forecast["further_waits"].to_string();
    assert!(waits.contains(&format!("{} has to catch up", cluster.nodes[slow].name)), "{forecast}");

    cluster.kill(master);
    let waiting = thread::spawn(move || writer.commit());
    let problem = wait_for_problem(&cluster, "commits_wait_for_catch_up");
    assert_eq!(problem["subject"], cluster.nodes[slow].name);
    let status = status_with_time(&cluster, other, slow);
    assert_eq!(status["claims"]["takes_commits"], "disproved");
    assert!(status["summary"].as_str().unwrap().contains(", about "), "{}", status["summary"]);
    assert!(!status.to_string().contains("firewall"), "{}", status["next"]);
    assert!(!waiting.is_finished());

    cluster.nodes[slow].slow_disk().set_ms(0);
    waiting.join().unwrap().expect("the commit that has waited");
    cluster.launch(master);
    cluster.wait_healthy();
    cluster.finish();
}
