//! Commits of many megabytes by stock Durus clients: through a slave and through the master, over a line on which one
//! takes longer than the nodes' timeouts, and to a slave that was down. No data may be sent repeatedly, and there must
//! be no election.

use std::path::Path;
use std::{fs, thread};

use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Committed, Loaded, record};
use cluster_tests::cluster::{Builder, Cluster, command_on};
use cluster_tests::fixture::print;
use cluster_tests::net::Net;
use cluster_tests::permit;
use cluster_tests::python::Workload;
use cluster_tests::wait::LONG_LIMIT;
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
/// The host outside of the cluster.
const OUTSIDE: usize = 3;

/// Stores objects of these sizes through one node, and reads them through another.
fn store(cluster: &Cluster, host: &[String], write: usize, read: usize, sizes: &[u64]) -> Value {
    let at = |i: usize| cluster.nodes[i].durus.to_string();
    let (write, read) = (at(write), at(read));
    let sizes: Vec<String> = sizes.iter().map(u64::to_string).collect();
    let mut args = vec!["--write", &write, "--read", &read];
    args.extend(sizes.iter().map(String::as_str));
    let said = Workload::start_on(host, "large.py", &args).finish_within(LONG_LIMIT);
    assert_eq!(said["wrong"], json!([]), "{said}");
    said
}

fn epoch(cluster: &Cluster) -> u64 {
    cluster.metric(cluster.master(), "packmaster_epoch").expect("read the epoch")
}

/// Number of bytes that this host has sent.
fn sent(cluster: &Cluster, host: usize) -> u64 {
    let output = command_on(&cluster.host(host), Path::new("cat"))
        .arg("/sys/class/net/eth0/statistics/tx_bytes")
        .output_in_time();
    let text = String::from_utf8(output.expect("run cat").stdout).expect("the output is UTF-8");
    text.trim().parse().unwrap_or_else(|e| panic!("{text:?} is not a number of bytes: {e}"))
}

#[test]
#[ignore = "the long run"]
fn long_run_large_commits_reach_all_nodes_also_one_that_was_down() {
    permit::take();
    let mut cluster = Cluster::start();
    let before = epoch(&cluster);
    let master = cluster.master();
    let (slave, other) = ((master + 1) % 3, (master + 2) % 3);
    store(&cluster, &[], slave, master, &[20 * MIB, 60 * MIB, MIB]);
    store(&cluster, &[], master, slave, &[30 * MIB, MIB]);
    cluster.wait_level();
    assert_eq!(epoch(&cluster), before, "there was an election");
    cluster.kill(other);
    store(&cluster, &[], slave, master, &[30 * MIB]);
    cluster.launch(other);
    cluster.wait_healthy();
    cluster.wait_level();
    // The late node fetches the old transactions in pieces that are shorter than a transaction.
    cluster.kill(other);
    store(&cluster, &[], slave, master, &[20 * MIB, MIB]);
    cluster.ctl(&["pack", "--wait"]).done();
    // The late node repeats the pack's work at a low priority, which takes as long as the machine's load allows.
    cluster.launch(other);
    cluster.wait_for_within("the late node in the new generation", LONG_LIMIT, |cluster| {
        let status = cluster.try_status().ok()?;
        let flipped = status.nodes.iter().all(|node| node.generation == 2);
        (flipped && status.is_healthy() && status.is_level()).then_some(())
    });
    let tail = cluster.metric(other, "packmaster_rebase_wire_bytes_total{method=\"tail\"}");
    let base = cluster.metric(other, "packmaster_rebase_wire_bytes_total{method=\"base\"}");
    assert!(tail >= Some(21 * MIB), "only {tail:?} bytes of the old generation were fetched");
    assert_eq!(base, Some(0));
    cluster.finish();
}

#[test]
#[ignore = "the long run"]
fn long_run_a_large_commit_on_a_slow_line_is_sent_once() {
    permit::take();
    let net = match Net::make(OUTSIDE + 1, 1) {
        Ok(net) => net,
        Err(why) => {
            return print(&format!("SKIPPED: large commits: no network namespaces: {why}"));
        }
    };
    let mut cluster = Builder::default().shipped_timing().network(net).start();
    cluster.net().worsen(0, (15, 15));
    cluster.wait_healthy();
    let master = cluster.master();
    let slave = (master + 1) % 3;
    let host = cluster.host(OUTSIDE);
    let state = |cluster: &Cluster| {
        let len =
            fs::metadata(cluster.nodes[master].file()).expect("read the length of the file").len();
        (len, sent(cluster, slave), sent(cluster, master))
    };
    let before = state(&cluster);
    let said = store(&cluster, &host, slave, master, &[24 * MIB]);
    let took = said["took_s"][0].as_f64().expect("the result has a time");
    let after = state(&cluster);
    // Otherwise the test proves nothing: each way between two nodes must take longer than the timeout for an answer.
    assert!(took > 1.5, "24 MiB took only {took} s");
    let grown = (after.0 - before.0) as f64;
    let by_slave = (after.1 - before.1) as f64 / grown;
    let by_master = (after.2 - before.2) as f64 / grown;
    print(&format!(
        "a large commit took {took} s; its slave sent it {by_slave:.2} times, the master {by_master:.2}"
    ));
    // The slave sends the commit to the master. The master sends it to two slaves, and to the client that reads it
    // there. Frames need some more bytes.
    assert!(by_slave < 1.5 && by_master < 3.5, "{by_slave:.2} times, {by_master:.2} times");
    cluster.finish();
}

/// Small reads must not wait for a large commit of another client. (Regression: they waited until it was done,
/// which takes seconds on a slow line.)
#[test]
fn reads_do_not_wait_for_a_large_commit_on_a_slow_line() {
    /// At this rate the commit is under way until the test ends the limit.
    const BYTES_PER_S: u64 = 200_000;
    const READS: usize = 20;
    let cluster = Builder::default().lines().start();
    let master = cluster.master();
    let (slave, other) = ((master + 1) % 3, (master + 2) % 3);
    let connect = |node: usize| Client::connect(cluster.nodes[node].durus).expect("connect");
    let mut writer = connect(slave);
    let oids = writer.new_oids(2).expect("new oids");
    let root = record(oids[0], b"root", &[]);
    assert_eq!(writer.commit(&[(oids[0], root.clone())]).expect("commit"), Committed::Yes);
    cluster.wait_level();

    let lines = cluster.lines();
    lines.rate_everywhere(Some(BYTES_PER_S));
    let large = [(oids[1], record(oids[1], &vec![b'x'; 16 * MIB as usize], &[]))];
    let committing = thread::spawn(move || writer.commit(&large).expect("commit"));
    // The commit goes from the client's node to the master, and then to the other slave.
    for (from, to) in [(slave, master), (master, other)] {
        let before = lines.carried(from, to);
        cluster.wait_for("the commit to be under way", |_| {
            (lines.carried(from, to) > before + MIB / 4).then_some(())
        });
        for node in [slave, master, other] {
            let mut reader = connect(node);
            for _ in 0..READS {
                reader.sync().expect("sync");
                assert_eq!(reader.load(oids[0]).expect("load"), Loaded::Record(root.clone()));
            }
        }
        assert!(
            lines.carried(from, to) < before + 16 * MIB,
            "the reads have waited for the transfer"
        );
        assert!(!committing.is_finished(), "the reads have waited for the commit");
        lines.rate(from, to, None);
    }
    lines.rate_everywhere(None);
    assert_eq!(committing.join().expect("commit"), Committed::Yes);
    cluster.finish();
}
