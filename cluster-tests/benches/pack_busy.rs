//! A pack beside a writer of 10 MiB/s, compared with the same pack without that writer.
//! Options: `--objects`, `--rounds`, `--seconds` (of load before the pack). The parts are the sizes of its commits.
//!
//! Three nodes have a generated file, about half of which is garbage. Every second commit of the writer adds an object,
//! and the others replace one. Another client stores a small commit every 10 ms. Both use a proxy. Each measurement has
//! a new cluster, and a pack that has not ended after `GIVE_UP_S` is abandoned.
//!
//! The last line of the output has all figures as JSON.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::journal::median;
use cluster_tests::proxy::Proxy;
use cluster_tests::status::Status;
use cluster_tests::writer::{Commit, Pattern, RunningWriter, Writer};
use serde::Serialize;
use serde_json::json;

use crate::support::large::{self, MIB};
use crate::support::{Options, page};

pub const PARTS: &[&str] = &["3kB", "300kB", "900kB", "4MB"];
const COMMIT_BYTES: [usize; PARTS.len()] = [3000, 300_000, 900_000, 4_000_000];
const WRITER_BYTES_PER_S: usize = 10 << 20;
const SMALL_COMMIT_BYTES: usize = 100;
const SMALL_COMMITS_PER_S: usize = 100;

const OBJECTS: u64 = 1_000_000;
const WARM_UP: Duration = Duration::from_secs(1);
const BEFORE_S: f64 = 4.0;
/// For a file of at most `OBJECTS`. A larger file gets more time in proportion.
const GIVE_UP_S: f64 = 75.0;
/// Time between two looks at the status.
const LOOK: Duration = Duration::from_millis(50);

/// The goals, each relative to the pack without the writer.
const PACK_TIME_FACTOR_MAX: f64 = 2.5;
const LONGEST_COMMIT_FACTOR_MAX: f64 = 2.0;
const LONGEST_COMMIT_MARGIN_MS: f64 = 50.0;
const MORE_MEMORY_MIB_MAX: f64 = 100.0;

/// The figures of one pack, or of several rounds.
#[derive(Clone, Copy, Serialize)]
struct Figures {
    has_ended: bool,
    /// Clients that have lost their connection, or whose commits were refused again and again.
    failed_clients: usize,
    needless_elections: u64,
    pack_s: f64,
    /// The longest small commit before the pack, and during it.
    longest_before_ms: f64,
    longest_ms: f64,
    /// What the writer has achieved before the pack, and during it.
    written_before_mib_per_s: f64,
    written_mib_per_s: f64,
    /// The greatest resident memory of any node since its start.
    peak_mib: f64,
}

pub fn run(options: &Options) {
    let (objects, rounds) = (options.objects.unwrap_or(OBJECTS), options.rounds(1));
    let (path, made) = large::file(objects);
    let give_up_s = GIVE_UP_S * (objects as f64 / OBJECTS as f64).max(1.0);
    let measure_rounds = |commit_bytes| {
        let one = |_| measure(&path, commit_bytes, options.seconds(BEFORE_S), give_up_s);
        Figures::of_rounds(&Vec::from_iter((0..rounds).map(one)))
    };
    let alone = measure_rounds(None);
    println!("without the writer: {}", json!(alone));
    let mut sizes = Vec::new();
    for (part, bytes) in PARTS.iter().zip(COMMIT_BYTES).filter(|(part, _)| options.wants(part)) {
        let figures = measure_rounds(Some(bytes));
        println!(
            "commits of {part}: {:.1} MiB/s before the pack, {:.1} MiB/s during it",
            figures.written_before_mib_per_s, figures.written_mib_per_s
        );
        let meets_goals = figures.print_beside_goals(&alone);
        sizes
            .push(json!({ "commit_bytes": bytes, "figures": figures, "meets_goals": meets_goals }));
    }
    println!(
        "{}",
        json!({ "benchmark": "pack beside a writer", "objects": objects, "file_bytes": made.bytes, "runs": rounds,
            "without_writer": alone, "sizes": sizes })
    );
}

impl Figures {
    /// The sums of the failures, and the medians of the other figures.
    fn of_rounds(rounds: &[Figures]) -> Figures {
        let middle = |figure: fn(&Figures) -> f64| median(rounds.iter().map(figure).collect());
        Figures {
            has_ended: rounds.iter().all(|round| round.has_ended),
            failed_clients: rounds.iter().map(|round| round.failed_clients).sum(),
            needless_elections: rounds.iter().map(|round| round.needless_elections).sum(),
            pack_s: middle(|round| round.pack_s),
            longest_before_ms: middle(|round| round.longest_before_ms),
            longest_ms: middle(|round| round.longest_ms),
            written_before_mib_per_s: middle(|round| round.written_before_mib_per_s),
            written_mib_per_s: middle(|round| round.written_mib_per_s),
            peak_mib: middle(|round| round.peak_mib),
        }
    }

    /// Returns whether all goals are met. `alone` is the pack without the writer.
    fn print_beside_goals(&self, alone: &Figures) -> bool {
        let usual_ms = self.longest_before_ms.max(alone.longest_ms);
        let longest_ms_max = LONGEST_COMMIT_FACTOR_MAX * usual_ms + LONGEST_COMMIT_MARGIN_MS;
        let rows = [
            ("packs abandoned", f64::from(u8::from(!self.has_ended)), 0.0),
            ("failed clients", self.failed_clients as f64, 0.0),
            ("needless elections", self.needless_elections as f64, 0.0),
            ("pack, s", self.pack_s, PACK_TIME_FACTOR_MAX * alone.pack_s),
            ("longest small commit, ms", self.longest_ms, longest_ms_max),
            ("peak memory of a node, MiB", self.peak_mib, alone.peak_mib + MORE_MEMORY_MIB_MAX),
        ];
        for (what, figure, goal) in rows {
            let verdict = if figure <= goal { "" } else { "  MISSED" };
            println!("  {what:<28} {figure:>8.1}  (goal: at most {goal:.1}){verdict}");
        }
        rows.iter().all(|(_, figure, goal)| figure <= goal)
    }
}

/// One pack in a new cluster. `commit_bytes` is None for the pack without the writer.
fn measure(file: &Path, commit_bytes: Option<usize>, before_s: f64, give_up_s: f64) -> Figures {
    let mut cluster = Builder::default().shipped_timing().import(file).prepare();
    (0..cluster.nodes.len()).for_each(|i| cluster.launch(i));
    large::wait_healthy(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let connect = |bytes| Writer::connect(proxy.address, Pattern::Uploads { bytes });
    let (small, bulk) = (connect(SMALL_COMMIT_BYTES), commit_bytes.map(connect));
    let small = small.start(SMALL_COMMIT_BYTES * SMALL_COMMITS_PER_S);
    let bulk = bulk.map(|writer| writer.start(WRITER_BYTES_PER_S));
    sleep(WARM_UP);

    // The looks at the status take their share of the machine before the pack, too.
    let began = monotonic();
    watch_until_packed(&cluster, began + before_s);
    let epoch_before = epoch(&cluster);
    let asked = monotonic();
    cluster.ctl(&["pack"]).done();
    let has_ended = watch_until_packed(&cluster, asked + give_up_s);
    let ended = monotonic();
    let peak = |pid: &i32| large::memory_mib(pid.unsigned_abs(), "VmHWM:").expect("the node runs");
    let peak_mib = cluster.pids().iter().map(peak).fold(0.0, f64::max);

    let mut failed_clients = 0;
    let mut stop = |running: RunningWriter| {
        let (writer, outcome) = running.stop();
        if let Err(error) = outcome {
            eprintln!("a client has failed: {error}");
            failed_clients += 1;
        }
        writer.commits
    };
    let elections = epoch(&cluster) - epoch_before;
    let bulk = bulk.map_or_default(&mut stop);
    let small = stop(small);
    drop(proxy);
    cluster.finish();
    let written_mib_per_s = |from: f64, to: f64| {
        let count = bulk.iter().filter(|commit| (from..to).contains(&commit.acknowledged)).count();
        (count * commit_bytes.unwrap_or(0)) as f64 / MIB / (to - from)
    };
    Figures {
        has_ended,
        failed_clients,
        needless_elections: elections.saturating_sub(has_ended.into()),
        pack_s: ended - asked,
        longest_before_ms: longest_ms(&small, began, asked),
        longest_ms: longest_ms(&small, asked, ended),
        written_before_mib_per_s: written_mib_per_s(began, asked),
        written_mib_per_s: written_mib_per_s(asked, ended),
        peak_mib,
    }
}

fn epoch(cluster: &Cluster) -> u64 {
    cluster.wait_for("a status", |cluster| cluster.try_status().ok()).epoch
}

/// Returns whether the second generation has become the current one before the deadline.
fn watch_until_packed(cluster: &Cluster, deadline: f64) -> bool {
    while monotonic() < deadline {
        sleep(LOOK);
        let generation = page::look::<Status>(cluster).and_then(|status| status.generation);
        if generation.is_some_and(|generation| generation.number > 1) {
            return true;
        }
    }
    false
}

/// The longest of the commits that were open at some time in this range.
fn longest_ms(commits: &[Commit], from: f64, to: f64) -> f64 {
    let open = commits.iter().filter(|commit| commit.acknowledged >= from && commit.begun < to);
    open.map(|commit| (commit.acknowledged - commit.begun) * 1e3).fold(0.0, f64::max)
}
