//! How long no client can commit when mastership moves.
//! Options: `--rounds`, `--old`.
//!
//! In each round four clients at the surviving nodes commit small objects of their own as fast as they get answers. The
//! *pause* is the time from a kill to the first acknowledgement of a commit that a client began after it. Answers that
//! were already on their way do not count. For SIGSTOP and for a promote, the pause is the longest time in which no
//! client got an acknowledgement. With the path of another build, that one gets a cluster too, and the two take turns.
//!
//! In the modes with a writer, `dd` writes a gigabyte and syncs it, again and again. A thread measures the disk's own
//! syncs meanwhile, and each pause is compared with the longest of those during it.
//!
//! The part `etcd` kills and freezes the leader of etcd, if that is on the PATH. The part `delays` has slow
//! disks and a long network (`failover/delays.rs`), and runs only if it is named.
//! The last line of the output has all figures as JSON.

mod delays;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use cluster_tests::binary::packmaster;
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::stock;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::beside::Beside;
use crate::support::pause::{CLIENTS, Mode, Round, make_root, round};
use crate::support::stages::{Ends, Marks, STAGES};
use crate::support::turns::in_turns;
use crate::support::{Options, etcd};

pub const PARTS: &[&str] = &[
    "kill",
    "kill-with-leader",
    "promote",
    "stop",
    "stop-with-leader",
    "stop-again",
    "writer",
    "writer-with-leader",
    "etcd",
    "delays",
];
/// This part measures a SIGSTOP so long after an earlier one.
const STOP_AGAIN: &str = "stop-again";
const AFTER_STALL: Duration = Duration::from_secs(10);
const ETCD_ROUNDS: usize = 5;
/// Time between two syncs of the thread that measures the disk.
const SYNC_EVERY: Duration = Duration::from_millis(2);

struct Case {
    mode: Mode,
    name: &'static str,
    /// The number of rounds, unless it is given.
    rounds: usize,
    /// For median and worst pause, in milliseconds.
    target: &'static str,
}

const CASES: [Case; 8] = [
    Case { mode: Mode::Kill, name: "kill", rounds: 100, target: "6, 20" },
    Case { mode: Mode::KillWithLeader, name: "kill-with-leader", rounds: 100, target: "6, 20" },
    Case { mode: Mode::Promote, name: "promote", rounds: 100, target: "3, 10" },
    Case { mode: Mode::Stop, name: "stop", rounds: 5, target: "80" },
    Case { mode: Mode::StopWithLeader, name: "stop-with-leader", rounds: 5, target: "80" },
    Case { mode: Mode::Stop, name: STOP_AGAIN, rounds: 5, target: "80" },
    Case { mode: Mode::Kill, name: "writer", rounds: 20, target: "4 syncs" },
    Case { mode: Mode::KillWithLeader, name: "writer-with-leader", rounds: 20, target: "4 syncs" },
];

/// One round, and its stages if it is a kill.
type Seen = (Round, Option<Ends>);

pub fn run(options: &Options) {
    let old = options.old.first().map(|path| ("before", path.clone()));
    let builds: Vec<_> = old.into_iter().chain([("this build", packmaster())]).collect();
    println!("{:<32} {:>8} {:>8} {:>8} {:>7}  target", "ms", "median", "max", "usual", "errors");
    let mut rows = Vec::new();
    for case in CASES.iter().filter(|case| options.wants(case.name)) {
        let measure = || rounds_of(&builds, case, options.rounds(case.rounds));
        let (seen, syncs) = if case.name.starts_with("writer") {
            beside_writer(measure)
        } else {
            (measure(), Vec::new())
        };
        for ((build, _), seen) in builds.iter().zip(&seen) {
            let name = format!("{}, {build}", case.name);
            let mut row = summary(&name, case, seen);
            if !syncs.is_empty() {
                row["disk"] = in_syncs(seen, &syncs);
            } else if let Some(ends) = median_ends(seen) {
                println!("  stages end at {ends:.2?}");
                row["stage_ends_ms"] = json!(ends);
            }
            rows.push(row);
        }
    }
    if options.wants("etcd") {
        rows.extend(beside_etcd(options.rounds(ETCD_ROUNDS)));
    }
    if options.parts.iter().any(|part| part == "delays") {
        rows.extend(delays::run(options));
    }
    let stages = STAGES.map(|(name, _)| name);
    let all =
        json!({ "benchmark": "failover", "clients": CLIENTS, "stages": stages, "rows": rows });
    println!("{all}");
}

/// Returns the rounds of each build.
fn rounds_of(builds: &[(&str, PathBuf)], case: &Case, rounds: usize) -> Vec<Vec<Seen>> {
    let mode = case.mode;
    // Nodes remember stalls. So each SIGSTOP gets a new cluster.
    let per_cluster = if matches!(mode, Mode::Stop | Mode::StopWithLeader) { 1 } else { rounds };
    let mut seen: Vec<Vec<Seen>> = builds.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds / per_cluster {
        let mut clusters: Vec<_> = builds.iter().map(|(_, binary)| start(binary)).collect();
        let done = in_turns(per_cluster, builds.len(), |which| {
            if case.name == STOP_AGAIN {
                round(&mut clusters[which], mode);
                thread::sleep(AFTER_STALL);
            }
            round(&mut clusters[which], mode)
        });
        for ((cluster, done), seen) in clusters.into_iter().zip(done).zip(&mut seen) {
            let marks = Marks::read(&cluster);
            cluster.finish();
            seen.extend(done.into_iter().map(|round: Round| {
                let ends = marks.ends(round.blow.1, round.pause * 1e3);
                (round, ends)
            }));
        }
    }
    seen
}

fn start(binary: &Path) -> Cluster {
    let cluster = Builder::default().shipped_timing().binary(binary).set("log.format=json").start();
    make_root(&cluster);
    cluster
}

fn summary(name: &str, case: &Case, seen: &[Seen]) -> Value {
    let ms = |of: fn(&Round) -> f64| seen.iter().map(|(it, _)| of(it) * 1e3).collect::<Vec<_>>();
    let (pauses, gaps) = (ms(|round| round.pause), ms(|round| round.gap));
    let (middle, usual) = (median(pauses.clone()), median(ms(|round| round.usual)));
    let max = pauses.iter().copied().fold(0.0, f64::max);
    let errors: usize = seen.iter().map(|(round, _)| round.errors).sum();
    println!("{name:<32} {middle:>8.1} {max:>8.1} {usual:>8.1} {errors:>7}  {}", case.target);
    json!({
        "what": name, "mode": case.name, "median_ms": middle, "max_ms": max, "usual_gap_ms": usual,
        "errors": errors, "pauses_ms": pauses, "gaps_ms": gaps,
    })
}

fn median_ends(seen: &[Seen]) -> Option<Ends> {
    let all: Vec<Ends> = seen.iter().filter_map(|(_, ends)| *ends).collect();
    let of_stage = |stage: usize| median(all.iter().map(|ends| ends[stage]).collect());
    (!all.is_empty()).then(|| std::array::from_fn(of_stage))
}

fn beside_etcd(rounds: usize) -> Vec<Value> {
    let Some(version) = etcd::version() else {
        println!("etcd is left out: it is not on the PATH");
        return Vec::new();
    };
    println!("{version}");
    let mut rows = Vec::new();
    for (fault, signal) in [("kill", Signal::KILL), ("stop", Signal::STOP)] {
        let timings = etcd::TIMINGS;
        let all = in_turns(rounds, timings.len(), |which| etcd::pause_ms(timings[which].1, signal));
        for ((timing, _), pauses) in timings.into_iter().zip(all) {
            let name = format!("{fault}, etcd, {timing}");
            let (middle, max) =
                (median(pauses.clone()), pauses.iter().copied().fold(0.0, f64::max));
            println!("{name:<32} {middle:>8.1} {max:>8.1}");
            rows.push(json!({
                "what": name, "mode": "etcd", "version": version, "median_ms": middle, "max_ms": max,
                "pauses_ms": pauses,
            }));
        }
    }
    rows
}

// ---- beside a writer ----

/// Runs `measure` while `dd` writes. Also returns the beginning and the end of each sync of a small append, in seconds.
fn beside_writer<T: Send>(measure: impl FnOnce() -> T + Send) -> (T, Vec<(f64, f64)>) {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let large = format!("of={}", dir.path().join("large").display());
    let _writer = Beside::start(move || {
        let mut dd = Command::new("dd");
        dd.args(["if=/dev/zero", &large, "bs=1M", "count=1024", "conv=fsync", "status=none"]);
        dd
    });
    let mut file = File::create(dir.path().join("small")).expect("create a file");
    thread::scope(|scope| {
        let measuring = scope.spawn(measure);
        let mut syncs = Vec::new();
        while !measuring.is_finished() {
            let begun = monotonic();
            file.write_all(&[b'x'; 200]).and_then(|()| file.sync_data()).expect("append");
            syncs.push((begun, monotonic()));
            thread::sleep(SYNC_EVERY);
        }
        (measuring.join().expect("measure"), syncs)
    })
}

/// Compares the pauses with the disk's own syncs.
fn in_syncs(seen: &[Seen], syncs: &[(f64, f64)]) -> Value {
    let longest = |from: f64, to: f64| {
        let during = syncs.iter().filter(|(begun, ended)| *ended >= from && *begun <= to);
        during.map(|(begun, ended)| ended - begun).fold(0.0, f64::max)
    };
    let worst = seen.iter().map(|(round, _)| round).max_by(|a, b| a.pause.total_cmp(&b.pause));
    let worst = worst.expect("at least one round");
    let during = |round: &Round| longest(round.blow.0, round.blow.0 + round.pause);
    let usual_ms = median(syncs.iter().map(|(begun, ended)| (ended - begun) * 1e3).collect());
    let (longest_ms, during_ms) = (longest(0.0, f64::MAX) * 1e3, during(worst) * 1e3);
    let times = worst.pause * 1e3 / during_ms;
    println!(
        "  the disk's own sync: median {usual_ms:.2} ms, longest {longest_ms:.0} ms, longest during the worst pause \
         {during_ms:.1} ms; that pause is {times:.1} of these"
    );
    let each: Vec<f64> = seen.iter().map(|(round, _)| during(round) * 1e3).collect();
    json!({ "median_sync_ms": usual_ms, "longest_sync_ms": longest_ms, "worst_pause_in_syncs": times,
        "longest_sync_during_pauses_ms": each })
}
