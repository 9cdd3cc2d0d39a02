//! Whether a busy cluster holds elections that nobody asked for.
//! Options: `--seconds` (in all), `--objects`.
//!
//! Three nodes with default settings have a generated file. Eight clients load and change objects without a pause, one pack
//! follows the other, and cargo compiles this workspace from nothing, again and again. The nodes' logs show the elections, and
//! how often a single node found another one overdue. The bench fails if there was an election other than those of the
//! packs. The last line of the output has all figures as JSON.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::{bigfile, stock};
use serde_json::{Value, json};

use crate::support::beside::Beside;
use crate::support::steady::{Load, quantile_of};
use crate::support::{Options, TEXT};

const SECONDS: f64 = 3600.0;
const OBJECTS: u64 = 200_000;
/// The clients are started anew after this many seconds, since they keep the time of every answer.
const PART_S: f64 = 60.0;
/// Time between two looks whether the pack has ended.
const LOOK: Duration = Duration::from_secs(1);
/// The reasons of the elections that the bench itself causes.
const ASKED_FOR: [&str; 2] = ["bootstrap", "generation_switch"];

pub fn run(options: &Options) {
    let (seconds, objects) = (options.seconds(SECONDS), options.objects.unwrap_or(OBJECTS));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let path = dir.path().join("made.durus");
    let made = bigfile::write(&path, objects, TEXT).expect("write the file");
    let cluster = Builder::default().import(&path).set("log.format=json").start();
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
    let unasked: Vec<_> =
        elections.iter().filter(|(_, it)| !ASKED_FOR.contains(&&it[..])).collect();
    println!(
        "{seconds} s, {packs} packs, {errors} errors; {} elections that nobody asked for (target 0); a node found another one \
         overdue {overdue} times",
        unasked.len()
    );
    println!(
        "{}",
        json!({ "benchmark": "calm", "seconds": seconds, "objects": made.objects, "commits": commits, "errors": errors,
            "slowest_commit_ms": slowest_ms, "packs": packs, "overdue": overdue, "unasked_elections": unasked })
    );
    // The panic keeps the logs.
    assert!(unasked.is_empty(), "epochs and reasons of needless elections: {unasked:?}");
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
