//! `packmaster bench` against a cluster and a stock server. The figures that it prints must match the data on the
//! server.

use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::permit;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use packmaster_sim::chaincheck;
use serde_json::Value;

use crate::support::common::file_len;

const SECONDS: f64 = 0.6;
const SIZE: u64 = 100;
/// Bytes in a record of the bench beside its text: oid, length, and the pickle.
const AROUND: u64 = 12 + 59;

fn bench(address: &str, args: &[&str]) -> Value {
    bench_for("600ms", address, args)
}

fn bench_for(time: &str, address: &str, args: &[&str]) -> Value {
    let output = Command::new(packmaster())
        .args(["bench", "--address", address, "--output", "json", "--time", time])
        .args(["--size", "100", "--objects", "60", "--clients", "3"])
        .args(args)
        .output_in_time()
        .expect("run bench");
    let said = String::from_utf8_lossy(&output.stdout);
    let talk = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}{talk}");
    assert_eq!(said.lines().count(), 1, "standard output is data: {said}");
    serde_json::from_str(&said).expect("parse the output as JSON")
}

fn number(said: &Value, key: &str) -> f64 {
    said[key].as_f64().unwrap_or_else(|| panic!("no number {key} in {said}"))
}

/// Checks that the figures of a result are consistent: rates are counts per second, percentiles ascend, and each
/// request concerns `each` objects of `bytes` bytes.
fn check(said: &Value, workload: &str, each: f64, bytes: f64) {
    assert_eq!(
        (&said["workload"], &said["clients"], &said["version"]),
        (&workload.into(), &3.into(), &1.into())
    );
    let (requests, seconds) = (number(said, "requests"), number(said, "seconds"));
    assert!(requests > 0.0 && seconds >= SECONDS, "{said}");
    let near = |is: f64, should: f64| (is - should).abs() <= should * 1e-6;
    assert!(near(number(said, "requests_per_second"), requests / seconds), "{said}");
    // Clients that load each other's objects and store their own may get conflicts, which store nothing.
    let conflicts = number(said, "conflicts");
    assert!(conflicts == 0.0 || workload == "mixed" && conflicts < requests * 0.1 + 1.0, "{said}");
    let objects = requests * each - conflicts;
    assert!(near(number(said, "objects_per_second"), objects / seconds), "{said}");
    // If another client has changed an object, a load is answered without a record.
    let (taken, all) = (number(said, "bytes_per_second"), objects * bytes / seconds);
    assert!(near(taken, all) || workload == "mixed" && taken < all && taken > all * 0.8, "{said}");
    let latency = ["p50", "p90", "p99", "p999", "max"].map(|key| number(&said["latency_ms"], key));
    assert!(latency[0] > 0.0 && latency.is_sorted(), "{said}");
    // Three clients that send one request at a time cannot wait longer in total than three times the duration.
    // The margin is for the histogram, which rounds to three digits.
    let waited = number(&said["latency_ms"], "mean") / 1000.0 * requests;
    assert!(waited <= 3.0 * seconds * 1.001 && waited > 0.5 * seconds, "{waited} s: {said}");
}

/// Runs all workloads, and returns the number of counted commits.
fn all(address: &str) -> f64 {
    let object = (AROUND + SIZE) as f64;
    check(&bench(address, &["--workload", "load"]), "load", 1.0, object);
    check(&bench(address, &["--workload", "bulk", "--bulk", "20"]), "bulk", 20.0, object);
    check(&bench(address, &["--workload", "mixed"]), "mixed", 1.0, object);
    let commits = bench(address, &["--workload", "commit", "--per-commit", "2"]);
    check(&commits, "commit", 2.0, object);
    number(&commits, "requests")
}

#[test]
fn counted_requests_match_the_data_of_cluster_and_stock_server() {
    permit::take();
    let cluster = Cluster::start();
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.durus.to_string()).collect();
    all(&addresses.join(","));
    // The file gets the counted transactions, and one that creates the objects.
    cluster.wait_level();
    let before = chaincheck::check_file(&cluster.nodes[0].file()).commits();
    let commits = bench(&addresses[0], &["--workload", "commit"]);
    cluster.wait_level();
    let after = chaincheck::check_file(&cluster.nodes[0].file()).commits();
    assert_eq!((after - before) as f64, number(&commits, "requests") + 1.0, "{commits}");
    cluster.finish();

    let (dir, ports) = (tempfile::tempdir().expect("make a directory"), Ports::reserve());
    let file = dir.path().join("stock.durus");
    let theirs = stock::Server::start(&file, ports.port(0));
    let counted = all(&theirs.address.to_string());
    assert!(counted > 0.0);
    let mut client = Client::connect(theirs.address).expect("connect");
    let Loaded::Record(bytes) = client.load(1).expect("load") else { panic!("no object 1") };
    assert_eq!(bytes.len() as u64, AROUND + SIZE);
    let (before, commits) =
        (file_len(&file), bench(&theirs.address.to_string(), &["--workload", "commit"]));
    // The sizes are those of FORMAT.md. One transaction first creates the 60 objects.
    let object = 16 + AROUND + SIZE;
    let wanted = number(&commits, "requests") as u64 * (8 + object) + 8 + 60 * object;
    assert_eq!(file_len(&file) - before, wanted, "{commits}");
}

/// Nothing refers to the objects of the bench, so a pack removes them. The bench must read every answer of a bulk load
/// even if objects are missing. The node listens on an abstract socket, which is tested at the same time.
#[test]
#[ignore = "the long run"]
fn long_run_bulk_loads_continue_after_a_pack_has_removed_the_objects() {
    let name = format!("@pm-bench-{}", std::process::id());
    let cluster = Builder::default().nodes(1).set(&format!("listen.durus={name}")).start();
    // The bench runs for a fixed time, so it may end before the pack does. Then it runs again, for longer.
    let has_missed = |time: &str| {
        let loads = |cluster: &Cluster| cluster.metric(0, "packmaster_loads_total");
        let before = loads(&cluster);
        let said = std::thread::scope(|scope| {
            let bench =
                scope.spawn(|| bench_for(time, &name, &["--workload", "bulk", "--bulk", "20"]));
            cluster.wait_for("the first loads", |cluster| (loads(cluster) > before).then_some(()));
            cluster.ctl(&["pack", "--wait"]).done();
            bench.join().expect("run the bench")
        });
        let all = number(&said, "objects_per_second") * (AROUND + SIZE) as f64;
        let found = number(&said, "bytes_per_second");
        assert!(found > 0.0, "{said}");
        found < 0.99 * all
    };
    assert!(["1s", "4s", "16s"].into_iter().any(has_missed), "nothing was missing");
    cluster.finish();
}
