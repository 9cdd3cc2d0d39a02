//! How long no client can commit when mastership moves:
//! `cargo bench --workspace --bench failover [-- [ROUNDS] [MODE...] [/PATH/OF/OLD/packmaster]]`.
//!
//! In each round four clients at the surviving nodes commit small objects of their own as fast as they get answers. The
//! *pause* is the time from a kill to the first acknowledgement of a commit that a client began after it. Answers that
//! were already on their way do not count. For SIGSTOP and for a promote, the pause is the longest time in which no
//! client got an acknowledgement. With the path of another build, that one gets a cluster too, and the two take turns.
//!
//! In the modes with a writer, `dd` writes a gigabyte and syncs it, again and again. A thread measures the disk's own syncs
//! meanwhile, and each pause is compared with the longest of those during it.
//!
//! `target/bench/failover.svg` shows the stages of the kills. The last line of the output has all figures as JSON.

mod beside;
mod pause;
mod stages;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use beside::Beside;
use cluster_tests::binary::packmaster;
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::stock;
use pause::{CLIENTS, Mode, Round, make_root, round};
use serde_json::{Value, json};
use stages::{Ends, Marks, STAGES};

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

const CASES: [Case; 7] = [
    Case { mode: Mode::Kill, name: "kill", rounds: 100, target: "6, 20" },
    Case { mode: Mode::KillWithLeader, name: "kill-with-leader", rounds: 100, target: "6, 20" },
    Case { mode: Mode::Promote, name: "promote", rounds: 100, target: "3, 10" },
    Case { mode: Mode::Stop, name: "stop", rounds: 5, target: "250" },
    Case { mode: Mode::StopWithLeader, name: "stop-with-leader", rounds: 5, target: "250" },
    Case { mode: Mode::Kill, name: "writer", rounds: 20, target: "4 syncs" },
    Case { mode: Mode::KillWithLeader, name: "writer-with-leader", rounds: 20, target: "4 syncs" },
];

/// One round, and its stages if it is a kill.
type Seen = (Round, Option<Ends>);

fn main() {
    // cargo adds the argument --bench.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let rounds: Option<usize> = args.iter().find_map(|arg| arg.parse().ok());
    let old = args.iter().find(|arg| arg.contains('/')).map(|path| ("before", PathBuf::from(path)));
    let builds: Vec<_> = old.into_iter().chain([("this build", packmaster())]).collect();
    let named = |arg: &String| CASES.iter().find(|case| case.name == arg).expect("a known mode");
    let modes = args.iter().filter(|arg| arg.parse::<usize>().is_err() && !arg.contains('/'));
    let mut cases: Vec<&Case> = modes.map(named).collect();
    if cases.is_empty() {
        cases.extend(&CASES);
    }
    println!("{:<32} {:>8} {:>8} {:>8} {:>7}  target", "ms", "median", "max", "usual", "errors");
    let (mut rows, mut bars) = (Vec::new(), Vec::new());
    for case in cases {
        let measure = || in_turns(&builds, case.mode, rounds.unwrap_or(case.rounds));
        let (seen, syncs) = match case.name.starts_with("writer") {
            true => beside_writer(measure),
            false => (measure(), Vec::new()),
        };
        for ((build, _), seen) in builds.iter().zip(&seen) {
            let name = format!("{}, {build}", case.name);
            let mut row = summary(&name, case, seen);
            if !syncs.is_empty() {
                row["disk"] = in_syncs(seen, &syncs);
            } else if let Some(ends) = median_ends(seen) {
                println!("  stages end at {ends:.2?}");
                row["stage_ends_ms"] = json!(ends);
                bars.push((name, ends));
            }
            rows.push(row);
        }
    }
    if !bars.is_empty() {
        let dir = stock::target_dir().join("bench");
        fs::create_dir_all(&dir).expect("create the directory");
        let path = dir.join("failover.svg");
        stages::draw(&path, &bars).expect("draw the picture");
        println!("picture: {}", path.display());
    }
    let stages = STAGES.map(|(name, _)| name);
    let all =
        json!({ "benchmark": "failover", "clients": CLIENTS, "stages": stages, "rows": rows });
    println!("{all}");
}

/// Returns the rounds of each build.
fn in_turns(builds: &[(&str, PathBuf)], mode: Mode, rounds: usize) -> Vec<Vec<Seen>> {
    // Nodes that have seen a stall wait longer for minutes. So each SIGSTOP gets a new cluster.
    let per_cluster = if matches!(mode, Mode::Stop | Mode::StopWithLeader) { 1 } else { rounds };
    let mut seen: Vec<Vec<Seen>> = builds.iter().map(|_| Vec::new()).collect();
    for _ in 0..rounds / per_cluster {
        let mut clusters: Vec<_> = builds.iter().map(|(_, it)| (start(it), Vec::new())).collect();
        for _ in 0..per_cluster {
            for (cluster, done) in &mut clusters {
                done.push(round(cluster, mode));
            }
        }
        for ((cluster, done), seen) in clusters.into_iter().zip(&mut seen) {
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
    let cluster = Builder::default().binary(binary).set("log.format=json").start();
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
