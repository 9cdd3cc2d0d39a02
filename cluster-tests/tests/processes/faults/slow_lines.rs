//! Large transactions on slow lines, with real processes. A new master opens in about the time that the transfer takes,
//! whichever node is killed meanwhile. A promote brings its target up to date before commits have to wait.

use std::assert_matches;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use cluster_tests::child::{Limited, Running};
use cluster_tests::client::{Busy, Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::fixture::print;

use crate::operation::problems::{wait_for_end, wait_for_problem};

const MIB: u64 = 1 << 20;
const ROOT: u64 = 0;

/// Creates `count` objects below the root, and returns their oids.
fn objects(cluster: &Cluster, count: usize) -> Vec<u64> {
    let mut client = Client::connect(cluster.nodes[cluster.master()].durus).expect("connect");
    assert_matches!(client.load(ROOT).expect("load the root"), Loaded::NoSuchObject);
    let oids = client.new_oids(count as u8 + 1).expect("new oids");
    let oids: Vec<u64> = oids.into_iter().filter(|oid| *oid != ROOT).take(count).collect();
    let mut records = vec![(ROOT, record(ROOT, b"root", &oids))];
    records.extend(oids.iter().map(|oid| (*oid, record(*oid, b"nothing yet", &[]))));
    assert_eq!(client.commit(&records).expect("commit"), Committed::Yes);
    oids
}

/// Commits one object of this size in a thread. Returns whether it was acknowledged; the connection may break before
/// that.
fn store(at: SocketAddr, oid: u64, bytes: u64) -> JoinHandle<bool> {
    thread::spawn(move || {
        let mut client = Client::connect(at).expect("connect");
        let data = vec![b'x'; bytes as usize];
        client.commit(&[(oid, record(oid, &data, &[]))]).is_ok_and(|it| it == Committed::Yes)
    })
}

fn size_of(cluster: &Cluster, node: usize, oid: u64) -> u64 {
    let mut client = Client::connect(cluster.nodes[node].durus).expect("connect");
    client.sync().expect("sync");
    match client.load(oid).expect("load") {
        Loaded::Record(record) => record.len() as u64,
        other => panic!("{other:?}"),
    }
}

fn epoch(cluster: &Cluster) -> u64 {
    cluster.wait_for("a status", |cluster| cluster.try_status().ok()).epoch
}

/// Kills the master when only its own disk has a large transaction, and restarts it at once.
fn killed_with_much_to_send(mib: u64, bytes_per_s: u64, others_up: bool) {
    let mut cluster = Builder::default().shipped_timing().lines().start();
    let oid = objects(&cluster, 1)[0];
    cluster.wait_level();
    let master = cluster.master();
    cluster.lines().rate_everywhere(Some(bytes_per_s));
    let before = epoch(&cluster);
    let committing = store(cluster.nodes[master].durus, oid, mib * MIB);
    let file = cluster.nodes[master].file();
    cluster.wait_for("the large transaction on the master's disk", |_| {
        let len = fs::metadata(&file).expect("the length of the master's file").len();
        (len > mib * MIB).then_some(())
    });
    let slave = (master + 2) % 3;
    if !others_up {
        cluster.kill(slave);
    }
    cluster.kill(master);
    let killed = Instant::now();
    cluster.launch(master);
    cluster.wait_for("an open master", |cluster| {
        let status = cluster.try_status().ok()?;
        status.master.filter(|_| status.epoch > before)
    });
    let opened = killed.elapsed();
    let elections = epoch(&cluster) - before;
    let acknowledged = committing.join().expect("join the client");
    let bytes_take = Duration::from_secs_f64((mib * MIB) as f64 / bytes_per_s as f64);
    print(&format!(
        "{mib} MiB at {bytes_per_s} bytes/s take {bytes_take:.1?}; a master opened after {opened:.1?} and {elections} \
         elections"
    ));
    assert!(elections <= 4, "{elections} elections: waiting must cause none");
    // The client has lost its connection. The data shows whether its commit was stored, and must be the same on all
    // nodes.
    let found = size_of(&cluster, cluster.master(), oid) >= mib * MIB;
    assert!(found || !acknowledged, "an acknowledged commit is lost");
    assert!(found || others_up, "only the restarted master could be elected: it had the commit");
    cluster.lines().rate_everywhere(None);
    if !others_up {
        cluster.launch(slave);
    }
    cluster.wait_healthy();
    cluster.wait_level();
    for node in 0..3 {
        assert_eq!(size_of(&cluster, node, oid) >= mib * MIB, found, "on n{}", node + 1);
    }
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_large_transaction_survives_its_master_while_a_slave_is_down() {
    killed_with_much_to_send(40, 10_000_000, false);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_large_transaction_is_kept_or_dropped_everywhere() {
    killed_with_much_to_send(40, 10_000_000, true);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_transfer_on_a_very_slow_line_causes_no_elections() {
    killed_with_much_to_send(8, 1_000_000, false);
}

#[test]
#[ignore = "the long run"]
fn long_run_a_promote_updates_its_target_before_commits_wait() {
    let cluster = Builder::default().lines().start();
    let oids = objects(&cluster, 3);
    cluster.wait_level();
    let master = cluster.master();
    let target = (master + 1) % 3;
    cluster.lines().rate(master, target, Some(500_000));
    let large = store(cluster.nodes[master].durus, oids[0], 40 * MIB);
    assert!(large.join().expect("join the client"), "the master and a slave are a majority");
    let commits = Arc::new(AtomicU64::new(0));
    let client = |(nth, oid): (usize, u64)| {
        let mut client = Client::connect(cluster.nodes[nth].durus).expect("connect");
        let commits = commits.clone();
        move || {
            let done = client.commit(&[(oid, record(oid, b"something", &[]))]);
            assert_eq!(done.expect("commit during a promote"), Committed::Yes);
            commits.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(5));
        }
    };
    // No client at the target, since its line is slow.
    let nodes = [master, (master + 2) % 3];
    let busy = Busy::start(nodes.into_iter().zip(oids[1..].iter().copied()).map(client));
    let line = format!("exec packmaster ctl promote {} --timeout 60s", cluster.nodes[target].name);
    let said = cluster.dir().join("said");
    let mut promote = cluster.shell(&line);
    let mut promote =
        Running::start(promote.stderr(fs::File::create(&said).expect("create a file")));
    let said = || fs::read_to_string(&said).expect("read what ctl has said");
    cluster.wait_for("the promote to wait for its target", |_| said().find("catches up first"));

    // The target cannot catch up before its line is fast again.
    let wanted = commits.load(Ordering::Relaxed) + 100;
    cluster.wait_for("commits while the target catches up", |_| {
        (commits.load(Ordering::Relaxed) >= wanted).then_some(())
    });
    assert_eq!(cluster.master(), master, "commits waited while the target caught up");
    cluster.lines().rate(master, target, Some(10_000_000));
    assert!(promote.status_in_time().expect("wait for ctl").success(), "{}", said());
    busy.finish();
    assert_eq!(cluster.master(), target);
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_promote_to_a_node_that_does_not_catch_up_is_cancelled() {
    let cluster = Builder::default().lines().start();
    let oids = objects(&cluster, 1);
    cluster.wait_level();
    let master = cluster.master();
    let target = (master + 1) % 3;
    let before = epoch(&cluster);
    cluster.lines().rate(master, target, Some(500_000));
    let large = store(cluster.nodes[master].durus, oids[0], 10 * MIB);
    assert!(large.join().expect("join the client"));
    // Each connection carries enough bytes for heartbeats, but not for appends.
    cluster.lines().rate(master, target, Some(6_000));
    let name = cluster.nodes[target].name.clone();
    let said = cluster.ctl(&["promote", &name, "--timeout", "10s"]);
    assert_eq!(said.code, Some(1), "{said:?}");
    assert!(said.stderr.contains("was cancelled"), "{said:?}");
    assert_eq!((cluster.master(), epoch(&cluster)), (master, before), "no election");
    cluster.lines().rate_everywhere(None);
    cluster.wait_level();
    cluster.ctl(&["promote", &name, "--timeout", "10s"]).done();
    cluster.finish();
}

/// Both slaves have a limited line. Only the one whose line is slower than the writer is reported.
#[test]
#[ignore = "the long run"]
fn long_run_a_slave_that_is_slower_than_the_clients_is_a_problem_until_it_gains() {
    let cluster = Builder::default().lines().start();
    let oid = objects(&cluster, 1)[0];
    cluster.wait_level();
    let master = cluster.master();
    let (slow, fast) = ((master + 1) % 3, (master + 2) % 3);
    cluster.lines().rate(master, slow, Some(MIB / 8));
    // Each commit waits for this line, which so sets the rate of the writer.
    cluster.lines().rate(master, fast, Some(MIB));
    let mut client = Client::connect(cluster.nodes[master].durus).expect("connect");
    let data = vec![b'x'; 300_000];
    let writer = Busy::start([move || client.store(oid, &data)]);

    let problem = wait_for_problem(&cluster, "falling_behind");
    let name = &cluster.nodes[slow].name;
    let text = problem["text"].as_str().expect("a text");
    assert!(text.starts_with(&format!("{name} cannot catch up with the master")), "{text}");
    assert_eq!(text.matches("B/s").count(), 2, "{text}");
    let status = cluster.status();
    assert!(!status.next.iter().any(|step| step.contains("restart")), "{:?}", status.next);

    cluster.lines().rate(master, slow, None);
    wait_for_end(&cluster, "falling_behind");
    writer.finish();
    cluster.wait_level();
    let logged = "this node cannot catch up with the clients";
    assert!(cluster.nodes[slow].log_text().contains(logged));
    assert!(!cluster.nodes[fast].log_text().contains(logged));
    cluster.finish();
}
