//! What clients notice of a pack: `cargo bench --workspace --bench pack_cluster [-- OBJECTS]`.
//!
//! Three nodes have a generated file, about half of which is garbage. Eight clients at all of them load objects and
//! change live ones without a pause. Then the cluster packs. The bench measures latencies before and during the pack,
//! the longest time without an acknowledgement around the switch, and the file data that nodes fetched. Then the
//! cluster packs again without one of the slaves, and the bench measures how long that slave takes to be in step after
//! its start.
//!
//! `target/bench/pack.svg` shows all commits over time, with the phases of the pack. The last line of the output has
//! all figures as JSON.

mod steady;

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::longest_gap;
use cluster_tests::{bigfile, stock};
use plotters::prelude::*;
use serde_json::json;
use steady::{Answer, Load, quantile_of};

const OBJECTS: u64 = 1_000_000;
/// Mean length of the text in an object, in bytes. An object takes about 300 bytes in the file.
const TEXT: usize = 190;
/// Time before the pack, for comparison.
const BEFORE: Duration = Duration::from_secs(10);
const AFTER: Duration = Duration::from_secs(3);
/// Time before and after the switch in which a gap between commits counts as its effect, in seconds.
const AROUND_SWITCH_S: f64 = 1.0;
const GIVE_UP_S: f64 = 600.0;
/// Time between two looks at the status. Each look is a process, which takes its share of the machine.
const LOOK: Duration = Duration::from_millis(100);
/// Slower commits are listed with the time at which they ended.
const SLOW_MS: f64 = 20.0;
const MIB: f64 = (1 << 20) as f64;

fn main() {
    // cargo adds the argument --bench.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let objects = args.first().map_or(OBJECTS, |text| text.parse().expect("a number"));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let path = dir.path().join("made.durus");
    let made = bigfile::write(&path, objects, TEXT).expect("write the file");
    println!(
        "{} objects, {} of them live, {:.0} MiB",
        made.objects,
        made.live.len(),
        made.bytes as f64 / MIB
    );
    let mut cluster = Builder::default().import(&path).start();
    fs::remove_file(&path).expect("remove the file");
    let under_load = under_load(&cluster, &made.live);
    let late = late_slave(&mut cluster, under_load["local_build_s"].as_f64().expect("a number"));
    cluster.finish();
    println!(
        "{}",
        json!({ "benchmark": "pack in a cluster", "objects": made.objects, "file_bytes": made.bytes,
            "under_load": under_load, "late_slave": late })
    );
}

// ---- a pack under load ----

fn under_load(cluster: &Cluster, live: &[u64]) -> serde_json::Value {
    let load = Load::start(&cluster.nodes, live);
    sleep(BEFORE);
    let asked = monotonic();
    cluster.ctl(&["pack"]).done();
    let seen = watch(cluster, 2);
    sleep(AFTER);
    let (commits, loads, errors) = load.finish();
    let began = commits.first().expect("commits").told;
    let switch = seen.switched;
    let between = |from: f64, to: f64, all: &[Answer]| -> Vec<f64> {
        let within = all.iter().filter(|answer| answer.told >= from && answer.begun < to);
        within.map(|answer| (answer.told - answer.begun) * 1e3).collect()
    };
    // The clients start during the first second.
    let before = between(began + 1.0, asked, &commits);
    let during = between(asked, switch, &commits);
    let times: Vec<f64> = commits.iter().map(|answer| answer.told).collect();
    let (pause, _) = longest_gap(&times, switch - AROUND_SWITCH_S, switch + AROUND_SWITCH_S);
    let (usual, _) = longest_gap(&times, began + 1.0, asked);
    println!("{:<34} {:>8} {:>8} {:>8} {:>8}", "ms", "median", "99 %", "99.9 %", "max");
    let mut rows = Vec::new();
    for (what, latencies) in [
        ("commits before the pack", before.clone()),
        ("commits during the pack", during.clone()),
        ("loads before the pack", between(began + 1.0, asked, &loads)),
        ("loads during the pack", between(asked, switch, &loads)),
    ] {
        let at = |quantile| quantile_of(&latencies, quantile);
        let (p50, p99, p999, most) = (at(0.5), at(0.99), at(0.999), at(1.0));
        println!("{what:<34} {p50:>8.2} {p99:>8.2} {p999:>8.2} {most:>8.2}");
        rows.push(json!({ "what": what, "count": latencies.len(), "p50_ms": p50, "p99_ms": p99, "p999_ms": p999,
            "max_ms": most }));
    }
    let ratio = quantile_of(&during, 0.999) / quantile_of(&before, 0.999);
    let status = cluster.wait_healthy();
    let fetched: u64 = status.nodes.iter().map(|node| node.fetched_bytes).sum();
    println!(
        "pack took {:.1} s; 99.9th percentile of commits {ratio:.1} times that before (target 3); longest time without a commit \
         around the switch {:.0} ms (target 50; before the pack {:.0}); {errors} errors; {fetched} bytes of file data \
         fetched by slaves (target 0)",
        switch - asked,
        pause * 1e3,
        usual * 1e3,
    );
    for (phase, from) in &seen.phases {
        println!("  {:>8.2} s  {phase}", from - asked);
    }
    let slow = commits.iter().filter(|answer| (answer.told - answer.begun) * 1e3 > SLOW_MS);
    let mut moments: Vec<(f64, f64)> =
        slow.map(|answer| (answer.told - asked, (answer.told - answer.begun) * 1e3)).collect();
    moments.sort_by(|a, b| a.0.total_cmp(&b.0));
    for at in moments.chunk_by(|a, b| b.0 - a.0 < 0.02) {
        let most = at.iter().map(|(_, ms)| *ms).fold(0.0, f64::max);
        println!("  {:>8.2} s  {} commits of up to {most:.0} ms", at[0].0, at.len());
    }
    let picture = draw(&commits, &seen, asked, began);
    println!("picture: {}", picture.display());
    json!({
        "rows": rows, "pack_s": switch - asked, "p999_ratio": ratio, "pause_ms": pause * 1e3, "usual_gap_ms": usual * 1e3,
        "errors": errors, "fetched_bytes": fetched, "local_build_s": seen.local_build_s,
    })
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
        let Ok(status) = cluster.try_status() else { continue };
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

/// Draws every commit as a dot: the time of its acknowledgement, and its latency.
fn draw(commits: &[Answer], seen: &Seen, asked: f64, began: f64) -> PathBuf {
    let dir = stock::target_dir().join("bench");
    fs::create_dir_all(&dir).expect("create the directory");
    let path = dir.join("pack.svg");
    plot(&path, commits, seen, asked, began).expect("draw the picture");
    path
}

fn plot(
    path: &Path,
    commits: &[Answer],
    seen: &Seen,
    asked: f64,
    began: f64,
) -> Result<(), Box<dyn std::error::Error>> {
    let end = commits.last().map_or(1.0, |last| last.told - began);
    let most = commits.iter().map(|it| (it.told - it.begun) * 1e3).fold(1.0, f64::max);
    let root = SVGBackend::new(path, (1200, 600)).into_drawing_area();
    root.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&root)
        .caption("Commit latency through a pack", ("sans-serif", 22))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..end, (0.1..most * 1.5).log_scale())?;
    chart.configure_mesh().x_desc("seconds").y_desc("ms (logarithmic)").draw()?;
    chart.draw_series(commits.iter().map(|it| {
        let (x, y) = (it.told - began, (it.told - it.begun) * 1e3);
        Circle::new((x, y.max(0.1)), 1, BLUE.mix(0.25).filled())
    }))?;
    let marks = std::iter::once(("pack requested".to_string(), asked));
    for (nth, (what, at)) in marks.chain(seen.phases.iter().cloned()).enumerate() {
        let x = at - began;
        chart.draw_series(LineSeries::new([(x, 0.1), (x, most * 1.5)], RED.mix(0.4)))?;
        // Each label is a little lower than the one before it, so that they do not overlap.
        let height = most * 1.4 / 1.35_f64.powi(nth as i32 % 12);
        chart.draw_series([Text::new(what, (x, height), ("sans-serif", 13).into_font())])?;
    }
    root.present()?;
    Ok(())
}

// ---- a slave that was down ----

/// Packs while one slave is down, then starts that slave.
fn late_slave(cluster: &mut Cluster, local_build_s: f64) -> serde_json::Value {
    let status = cluster.wait_healthy();
    let master = cluster.index(status.master.as_deref().expect("a master"));
    let away = (master + 1) % 3;
    let name = cluster.nodes[away].name.clone();
    cluster.kill(away);
    // The slave may have been the Raft leader.
    cluster.wait_for("another Raft leader", 20, |cluster| {
        let leader = cluster.try_status().ok()?.raft_leader?;
        (leader != name).then_some(())
    });
    cluster.ctl(&["pack"]).done();
    let seen = watch(cluster, 3);
    let began = monotonic();
    cluster.launch(away);
    let row = cluster.wait_for("the slave to be in step", GIVE_UP_S as u64, |cluster| {
        let status = cluster.try_status().ok()?;
        let row = status.node(&name).clone();
        (status.is_healthy() && row.generation == 3).then_some(row)
    });
    let took = monotonic() - began;
    let local = local_build_s.min(seen.local_build_s);
    println!(
        "a slave that was down during a pack is in step {took:.1} s after its start, {:.1} times a local build of {local:.1} s \
         (target 3); {} bytes of file data fetched",
        took / local,
        row.fetched_bytes
    );
    json!({ "in_step_s": took, "local_build_s": local, "times": took / local, "fetched_bytes": row.fetched_bytes })
}
