//! Whether a cluster with default settings holds elections that nobody asked for.
//! Options: `--seconds` (of each part), `--objects`.
//!
//! * `busy`: three nodes have a generated file. Eight clients load and change objects without a pause, one pack follows
//!   the other, and cargo compiles this workspace from nothing, again and again. The nodes' logs show the elections,
//!   and how often a single node found another one overdue. It fails after more than one needless election an hour.
//! * `idle`: no clients. Also prints the nodes' processor time.
//! * `line`: four clients commit, on a network with a round trip of 100 ms that loses 1 % of its frames. Needs root.
//!
//! The last line of each part has its figures as JSON.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster, Node};
use cluster_tests::net::Net;
use cluster_tests::wait::LIMIT;
use cluster_tests::{bigfile, stock};
use serde_json::{Value, json};

use crate::support::beside::Beside;
use crate::support::steady::{Load, quantile_of};
use crate::support::{Options, TEXT};

pub const PARTS: &[&str] = &["busy", "idle", "line"];
const SECONDS: f64 = 3600.0;
/// Of the other parts.
const SHORT_S: f64 = 300.0;
const OBJECTS: u64 = 200_000;
/// The clients are started anew after this many seconds, since they keep the time of every answer.
const PART_S: f64 = 60.0;
/// Time between two looks whether the pack has ended.
const LOOK: Duration = Duration::from_secs(1);
/// The reasons of the elections that the bench itself causes.
const ASKED_FOR: [&str; 2] = ["bootstrap", "generation_switch"];

pub fn run(options: &Options) {
    let parts: [fn(&Options); 3] = [busy, idle, line];
    for (_, part) in PARTS.iter().zip(parts).filter(|(name, _)| options.wants(name)) {
        part(options);
    }
}

fn idle(options: &Options) {
    let (seconds, cluster) = (
        options.seconds(SHORT_S),
        Builder::default().shipped_timing().set("log.format=json").start(),
    );
    let used = || Vec::from_iter(cluster.nodes.iter().map(processor_seconds));
    let before = used();
    sleep(Duration::from_secs_f64(seconds));
    let percent =
        used().into_iter().zip(before).map(|(now, before)| 100.0 * (now - before) / seconds);
    let (percent, elections) = (Vec::from_iter(percent), unasked(&read_logs(&cluster).0));
    println!(
        "{}",
        json!({ "benchmark": "calm idle", "seconds": seconds, "processor_percent": percent,
            "unasked_elections": elections })
    );
    cluster.finish();
}

fn processor_seconds(node: &Node) -> f64 {
    let pid = node.pid().expect("it runs").as_raw_nonzero();
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("read its counters");
    // The 14th and the 15th field; the second one is a name in parentheses.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
    let ticks: f64 = fields.map(|field| field.parse::<f64>().expect("a number")).sum();
    ticks / rustix::param::clock_ticks_per_second() as f64
}

fn line(options: &Options) {
    let (seconds, net) = (options.seconds(SHORT_S), Net::make(4, 1).expect("make a network"));
    let outside = net.command(net.outside());
    let mut cluster =
        Builder::default().shipped_timing().network(net).set("log.format=json").start();
    cluster.net().worsen(10, (50, 50));
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|node| node.durus.to_string()));
    let mut driver = Command::new(&outside[0]);
    driver.args(&outside[1..]).arg(packmaster()).args([
        "bench",
        "--workload=commit",
        "--clients=4",
    ]);
    driver.arg(format!("--time={seconds:.0}s")).args([
        "--objects=10",
        "--address",
        &addresses.join(","),
    ]);
    let ended = driver.status_within(Duration::from_secs_f64(seconds) + LIMIT);
    assert!(ended.expect("start the driver").success(), "a client has failed");
    let (elections, overdue) = read_logs(&cluster);
    println!(
        "{}",
        json!({ "benchmark": "calm line", "seconds": seconds, "overdue": overdue,
            "unasked_elections": unasked(&elections) })
    );
    cluster.net().heal();
    cluster.finish();
}

fn unasked(elections: &BTreeMap<u64, String>) -> Vec<(u64, String)> {
    elections.clone().into_iter().filter(|(_, it)| !ASKED_FOR.contains(&&it[..])).collect()
}

fn busy(options: &Options) {
    let (seconds, objects) = (options.seconds(SECONDS), options.objects.unwrap_or(OBJECTS));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let path = dir.path().join("made.durus");
    let made = bigfile::write(&path, objects, TEXT).expect("write the file");
    let cluster = Builder::default().shipped_timing().import(&path).set("log.format=json").start();
    let target = dir.path().join("compiled");
    let compiler = Beside::start(move || compile(target.clone()));
    let end = monotonic() + seconds;
    let (mut commits, mut errors, mut slowest_ms) = (0, 0, 0.0_f64);
    while monotonic() < end {
        let load = Load::start(&cluster.nodes, &made.live);
        pack_until(&cluster, end.min(monotonic() + PART_S));
        let (stored, _, failed) = load.finish();
        let ms: Vec<f64> = stored.iter().map(|it| (it.told - it.begun) * 1e3).collect();
        let (tail_ms, most_ms) = (quantile_of(&ms, 0.999), quantile_of(&ms, 1.0));
        println!("{} commits; 99.9 % within {tail_ms:.1} ms, all within {most_ms:.0} ms", ms.len());
        (commits, errors) = (commits + ms.len(), errors + failed);
        slowest_ms = slowest_ms.max(most_ms);
    }
    drop(compiler);
    let (elections, overdue) = read_logs(&cluster);
    let packs = elections.values().filter(|reason| *reason == ASKED_FOR[1]).count();
    let unasked = unasked(&elections);
    println!(
        "{seconds} s, {packs} packs, {errors} errors; {} elections that nobody asked for (target: at most 1 an hour); \
         a node found another one overdue {overdue} times",
        unasked.len()
    );
    println!(
        "{}",
        json!({ "benchmark": "calm", "seconds": seconds, "objects": made.objects, "commits": commits, "errors": errors,
            "slowest_commit_ms": slowest_ms, "packs": packs, "overdue": overdue, "unasked_elections": unasked })
    );
    // The panic keeps the logs.
    assert!(
        unasked.len() as f64 <= (seconds / SECONDS).ceil(),
        "epochs and reasons of needless elections: {unasked:?}"
    );
    cluster.finish();
}

/// A build of the workspace in an empty directory.
fn compile(target: PathBuf) -> Command {
    if target.exists() {
        fs::remove_dir_all(&target).expect("remove the last build");
    }
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--workspace", "--release", "--offline", "--quiet", "--target-dir"]);
    cargo.arg(target).current_dir(stock::workspace());
    cargo
}

/// Starts a pack whenever none is in progress.
fn pack_until(cluster: &Cluster, end: f64) {
    while monotonic() < end {
        if cluster.try_status().is_ok_and(|it| it.is_healthy() && it.pack.is_none()) {
            let asked = cluster.ctl(&["pack"]);
            if asked.code != Some(0) {
                eprintln!("no pack now: {asked:?}");
            }
        }
        sleep(LOOK);
    }
}

/// The reason of each epoch's election, and how often a node was overdue.
fn read_logs(cluster: &Cluster) -> (BTreeMap<u64, String>, usize) {
    let (mut elections, mut overdue) = (BTreeMap::new(), 0);
    for node in &cluster.nodes {
        let log = node.log_text();
        for line in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            overdue += usize::from(line["msg"] == "a node is overdue");
            if line["msg"] == "decision: fence" {
                let (epoch, reason) = (&line["fields"]["epoch"], &line["fields"]["reason"]);
                let reason = reason.as_str().expect("a reason").to_owned();
                elections.insert(epoch.as_u64().expect("an epoch"), reason);
            }
        }
    }
    assert!(!elections.is_empty(), "the logs do not even show the first election");
    (elections, overdue)
}
