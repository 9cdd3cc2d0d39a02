//! What clients notice of a pack.
//! Options: `--objects`, `--rounds`, `--seconds` (of load before the pack), `--once`, `--old`.
//!
//! Three nodes have a generated file, about half of which is garbage. Eight clients at all of them load objects and
//! change live ones without a pause. After a while the cluster packs, and then removes the old file. The bench measures
//! latencies before and during the pack, the longest time without an acknowledgement around the switch, and the file
//! data that nodes fetched. Unless `--once` is given, the cluster then packs again without one of the slaves, and the
//! bench measures how long that slave takes to be in step after its start.
//!
//! The last line of the output has all figures as JSON.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::longest_gap;
use cluster_tests::status::Status;
use serde_json::json;

use crate::support::page::look;
use crate::support::steady::{Answer, Load, quantile_of};
use crate::support::{Options, WORK_LIMIT, large};

const OBJECTS: u64 = 1_000_000;
const RUNS: usize = 1;
/// Time before the pack, for comparison.
const BEFORE_S: f64 = 10.0;
/// Time after the old file has lost its name: it is freed meanwhile.
const AFTER: Duration = Duration::from_secs(1);
const AFTER_PER_MILLION_LIVE: Duration = Duration::from_secs(1);
/// Time before and after the switch in which a gap between commits counts as its effect, in seconds.
const AROUND_SWITCH_S: f64 = 1.0;
const GIVE_UP_S: f64 = 600.0;
/// Time between two looks at the status.
const LOOK: Duration = Duration::from_millis(100);
/// Slower commits are listed with the time at which they ended.
const SLOW_MS: f64 = 20.0;

/// The figures of `under_load`, and then those of `late_slave`.
const ROWS: [&str; 12] = [
    "pack, s",
    "commits/s before it",
    "commits/s during it",
    "99.9th percentile of commits before it, ms",
    "the same during it, ms",
    "their ratio (target 1.5)",
    "longest stop at the switch, ms (target 15)",
    "longest commit until the old file is gone, ms",
    "errors",
    "bytes of file data fetched",
    "a slave that was away is in step, times a build",
    "bytes of file data that it has fetched",
];

pub fn run(options: &Options) {
    let (objects, runs) = (options.objects.unwrap_or(OBJECTS), options.rounds(RUNS));
    let (path, made) = large::file(objects);
    let medians = large::compare(options, ROWS, runs, |program, _| {
        let mut cluster = Builder::default().shipped_timing().import(&path).prepare();
        (0..cluster.nodes.len()).for_each(|i| cluster.launch_by(i, Command::new(program)));
        large::wait_healthy(&cluster);
        let (figures, build_s) = under_load(&cluster, &made.live, options.seconds(BEFORE_S));
        let late =
            if options.once { [f64::NAN; 2] } else { late_slave(&mut cluster, program, build_s) };
        cluster.finish();
        [&figures[..], &late].concat().try_into().expect("a figure for each row")
    });
    println!(
        "{}",
        json!({ "benchmark": "pack in a cluster", "objects": objects, "file_bytes": made.bytes, "runs": runs,
            "figures": large::json(options, &ROWS, &medians) })
    );
}

// ---- a pack under load ----

/// Returns the figures, and the seconds of the shortest build.
fn under_load(cluster: &Cluster, live: &[u64], before_s: f64) -> ([f64; 10], f64) {
    let old: Vec<PathBuf> =
        cluster.nodes.iter().map(|node| node.file().canonicalize().expect("its file")).collect();
    cluster.ctl(&["config", "set", "keep.bytes", "1B"]).done();
    let load = Load::start(&cluster.nodes, live);
    // The looks at the status take their share of the machine before the pack, too.
    let until = monotonic() + before_s;
    while monotonic() < until {
        sleep(LOOK);
        look::<Status>(cluster);
    }
    let asked = monotonic();
    cluster.ctl(&["pack"]).done();
    let mut seen = watch(cluster, 2);
    cluster.wait_for("the old files to go", |_| old.iter().all(|it| !it.exists()).then_some(()));
    seen.phases.push(("old files removed".into(), monotonic()));
    sleep(AFTER + AFTER_PER_MILLION_LIVE.mul_f64(live.len() as f64 / 1e6));
    let (commits, loads, errors) = load.finish();
    cluster.ctl(&["config", "set", "keep.bytes", "0"]).done();
    // The clients start during the first second.
    let (began, switch) = (commits.first().expect("commits").told + 1.0, seen.switched);
    let (before, during) = (between(began, asked, &commits), between(asked, switch, &commits));
    print_quantiles(&[
        ("commits before the pack", &before),
        ("commits during the pack", &during),
        ("loads before the pack", &between(began, asked, &loads)),
        ("loads during the pack", &between(asked, switch, &loads)),
    ]);
    print_moments(&commits, &seen, asked);
    let times: Vec<f64> = commits.iter().map(|answer| answer.told).collect();
    let (pause, _) = longest_gap(&times, switch - AROUND_SWITCH_S, switch + AROUND_SWITCH_S);
    let fetched: u64 = cluster.wait_healthy().nodes.iter().map(|node| node.fetched_bytes).sum();
    let [p999_before, p999_during] = [&before, &during].map(|all| quantile_of(all, 0.999));
    let figures = [
        switch - asked,
        before.len() as f64 / (asked - began),
        during.len() as f64 / (switch - asked),
        p999_before,
        p999_during,
        p999_during / p999_before,
        pause * 1e3,
        quantile_of(&between(asked, f64::INFINITY, &commits), 1.0),
        errors as f64,
        fetched as f64,
    ];
    (figures, seen.local_build_s)
}

/// The latencies of the requests that were open at some time in this range, in milliseconds.
fn between(from: f64, to: f64, all: &[Answer]) -> Vec<f64> {
    let within = all.iter().filter(|answer| answer.told >= from && answer.begun < to);
    within.map(|answer| (answer.told - answer.begun) * 1e3).collect()
}

fn print_quantiles(rows: &[(&str, &[f64])]) {
    println!("{:<34} {:>8} {:>8} {:>8} {:>8}", "ms", "median", "99 %", "99.9 %", "max");
    for (what, latencies) in rows {
        let [p50, p99, p999, most] = [0.5, 0.99, 0.999, 1.0].map(|it| quantile_of(latencies, it));
        println!("{what:<34} {p50:>8.2} {p99:>8.2} {p999:>8.2} {most:>8.2}");
    }
}

/// Lists the phases, and the slow commits.
fn print_moments(commits: &[Answer], seen: &Seen, asked: f64) {
    for (phase, from) in &seen.phases {
        println!("  {:>8.2} s  {phase}", from - asked);
    }
    let all =
        commits.iter().map(|answer| (answer.told - asked, (answer.told - answer.begun) * 1e3));
    let slow: Vec<(f64, f64)> = all.filter(|(_, ms)| *ms > SLOW_MS).collect();
    for at in slow.chunk_by(|a, b| b.0 - a.0 < 0.02) {
        let most = at.iter().map(|(_, ms)| *ms).fold(0.0, f64::max);
        println!("  {:>8.2} s  {} commits of up to {most:.0} ms", at[0].0, at.len());
    }
}

/// What the status showed of a pack.
struct Seen {
    /// The beginnings of the phases, as "NODE PHASE" and time.
    phases: Vec<(String, f64)>,
    switched: f64,
    /// The shortest time that a node was seen in its build phase, in seconds.
    local_build_s: f64,
}

/// Reads the status until `generation` is the current one.
fn watch(cluster: &Cluster, generation: u64) -> Seen {
    let began = monotonic();
    let mut phases: Vec<(String, f64)> = Vec::new();
    loop {
        assert!(monotonic() - began < GIVE_UP_S, "the pack takes too long: {phases:?}");
        sleep(LOOK);
        let Some(status) = look::<Status>(cluster) else { continue };
        let at = monotonic();
        if status.generation.as_ref().is_some_and(|now| now.number >= generation) {
            phases.push(("switch".into(), at));
            let local_build_s = shortest_build(&phases);
            return Seen { phases, switched: at, local_build_s };
        }
        let Some(pack) = &status.pack else { continue };
        for node in pack["nodes"].as_array().into_iter().flatten() {
            let (name, phase) = (node["name"].as_str(), node["phase"].as_str());
            let what = format!("{} {}", name.unwrap_or_default(), phase.unwrap_or_default());
            let quiet = what.ends_with("waiting") || what.ends_with("unknown");
            if !quiet && !phases.iter().any(|(known, _)| *known == what) {
                phases.push((what, at));
            }
        }
    }
}

/// A build phase lasts until the same node's next phase.
fn shortest_build(phases: &[(String, f64)]) -> f64 {
    let builds = phases.iter().filter(|(what, _)| what.ends_with(" build"));
    let lengths = builds.filter_map(|(what, from)| {
        let node = what.split(' ').next()?;
        let next = phases
            .iter()
            .filter(|(other, at)| other.starts_with(node) && at > from)
            .map(|(_, at)| *at);
        Some(next.fold(f64::INFINITY, f64::min) - from)
    });
    lengths.filter(|length| length.is_finite()).fold(f64::INFINITY, f64::min)
}

// ---- a slave that was down ----

/// Packs while one slave is down, then starts that slave.
fn late_slave(cluster: &mut Cluster, program: &Path, local_build_s: f64) -> [f64; 2] {
    let status = cluster.wait_healthy();
    let master = cluster.index(status.master.as_deref().expect("a master"));
    let away = (master + 1) % 3;
    let name = cluster.nodes[away].name.clone();
    cluster.kill(away);
    // The slave may have been the Raft leader.
    cluster.wait_for("another Raft leader", |cluster| {
        let leader = cluster.try_status().ok()?.raft_leader?;
        (leader != name).then_some(())
    });
    cluster.ctl(&["pack"]).done();
    let seen = watch(cluster, 3);
    let began = monotonic();
    cluster.launch_by(away, Command::new(program));
    let row = cluster.wait_for_within("the slave to be in step", WORK_LIMIT, |cluster| {
        let status = cluster.try_status().ok()?;
        let row = status.node(&name).clone();
        (status.is_healthy() && row.generation == 3).then_some(row)
    });
    let took = monotonic() - began;
    let local = local_build_s.min(seen.local_build_s);
    println!(
        "a slave that was down during a pack is in step {took:.1} s after its start, {:.1} times a local build of \
         {local:.1} s (target 3); {} bytes of file data fetched",
        took / local,
        row.fetched_bytes
    );
    [took / local, row.fetched_bytes as f64]
}
