//! What a cluster's own archive costs, how far it is behind, and what clients notice of a restore.
//! Options: `--rounds`, `--seconds`, `--objects` (for `restore` and `memory`).
//!
//! The archive is a directory beside the nodes, and is updated at the shortest interval. Each row says what its A and B
//! are. The last line of the output has all figures as JSON.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use cluster_tests::client::{Client, Committed, Loaded};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::{Builder, Cluster};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::driver::{REQUESTS, drive_master};
use crate::support::page::look;
use crate::support::steady::{Load, change};
use crate::support::turns::{in_turns, paired, print_head, row};
use crate::support::{Options, WORK_LIMIT, large};

pub const PARTS: &[&str] = &["commits", "behind", "restore", "memory"];

const OBJECTS: u64 = 1_000_000;
/// The file of the part `behind`.
const FEW_OBJECTS: u64 = 10_000;
/// The setting `archive.every`.
const EVERY_S: f64 = 1.0;
/// Time between two looks at the status.
const LOOK: Duration = Duration::from_millis(25);
/// Clients work this long before the state that is restored, and after the command.
const MARGIN: Duration = Duration::from_secs(1);

pub fn run(options: &Options) {
    type Part = fn(&Options) -> Vec<Value>;
    let parts: [Part; 4] = [commits, behind, restore, memory];
    print_head();
    let wanted = PARTS.iter().zip(parts).filter(|(name, _)| options.wants(name));
    let rows = Vec::from_iter(wanted.flat_map(|(_, part)| part(options)));
    println!("{}", json!({ "benchmark": "own_archive", "rows": rows }));
}

/// `backups.archive` of the status.
#[derive(Deserialize)]
struct Archive {
    node: Option<String>,
    seq: u64,
    behind_seconds: Option<f64>,
    verified: Option<String>,
    error: Option<String>,
}

fn archive_of(cluster: &Cluster) -> Option<Archive> {
    let archive = Archive::deserialize(&look::<Value>(cluster)?["backups"]["archive"]).ok()?;
    assert_eq!(archive.error, None, "the archive cannot be updated");
    Some(archive)
}

/// Returns the archiver, when it has written the file and read it back.
fn begin_archive(cluster: &Cluster) -> usize {
    let url = cluster.dir().join("archive").display().to_string();
    let every = format!("{EVERY_S}s");
    for (name, value) in [("scrub.rate", "0"), ("archive.every", &every), ("archive.url", &url)] {
        cluster.ctl(&["config", "set", name, value]).done();
    }
    cluster.wait_for_within("a verified archive", WORK_LIMIT, |cluster| {
        let archive = archive_of(cluster).filter(|archive| archive.verified.is_some())?;
        Some(cluster.index(&archive.node?))
    })
}

fn wait_archived(cluster: &Cluster) {
    let seq = cluster.committed_seq();
    cluster.wait_for_within("the archive to have all commits", WORK_LIMIT, |cluster| {
        archive_of(cluster).filter(|archive| archive.seq >= seq)
    });
}

fn start_with(file: &Path) -> Cluster {
    let mut cluster = Builder::default().shipped_timing().import(file).prepare();
    (0..cluster.nodes.len()).for_each(|node| cluster.launch(node));
    large::wait_healthy(&cluster);
    cluster
}

/// The worst figures matter as much as the medians if the target is a limit.
fn row_with_worst(what: &str, target: &str, a: &[f64], b: &[f64]) -> Value {
    let [worst_a, worst_b] = [a, b].map(|all| all.iter().copied().fold(f64::MIN, f64::max));
    let mut json = row(what, target, a, b);
    println!("{:<44} {worst_a:>12.3} {worst_b:>12.3}", "  the worst round");
    (json["worst_a"], json["worst_b"]) = (worst_a.into(), worst_b.into());
    json
}

// ---- the rate of commits ----

fn commits(options: &Options) -> Vec<Value> {
    let clusters =
        [Builder::default().shipped_timing().start(), Builder::default().shipped_timing().start()];
    begin_archive(&clusters[1]);
    let rows = [16, 1].map(|clients| {
        let what = format!("commits/s of {clients}: without, with archive");
        paired(&what, ">= 0.95", options.rounds(9), |which| {
            let measured = drive_master(&clusters[which], "commit", clients, options.seconds(5.0));
            // Otherwise the last upload would slow down the other cluster's turn.
            if which == 1 {
                wait_archived(&clusters[1]);
            }
            measured.figure(REQUESTS)
        })
    });
    clusters.into_iter().for_each(Cluster::finish);
    rows.into()
}

// ---- how far the archive is behind ----

fn behind(options: &Options) -> Vec<Value> {
    let (file, made) = large::file(FEW_OBJECTS);
    let mut cluster = start_with(&file);
    begin_archive(&cluster);
    let figures = in_turns(options.rounds(9), 2, |which| {
        furthest_behind(&mut cluster, &made.live, options.seconds(5.0), which == 1)
    });
    cluster.finish();
    let target = format!("<= {}", EVERY_S + 2.0);
    vec![row_with_worst(
        "behind, s: undisturbed, archiver killed",
        &target,
        &figures[0],
        &figures[1],
    )]
}

/// The greatest `behind_seconds` under load, for this time and until the archive has a commit from after the kill.
fn furthest_behind(cluster: &mut Cluster, live: &[u64], seconds: f64, kills: bool) -> f64 {
    let master = cluster.master();
    let load = Load::start(&cluster.nodes[master..=master], live);
    // The worst moment for a kill is when an update is due.
    let archiver = cluster.wait_for_within("a slave's next update", WORK_LIMIT, |cluster| {
        loop {
            let archive = archive_of(cluster)?;
            if archive.behind_seconds? >= EVERY_S {
                return Some(cluster.index(&archive.node?)).filter(|node| *node != master);
            }
            sleep(LOOK);
        }
    });
    if kills {
        cluster.kill(archiver);
    }
    let (began, seq, mut most) = (Instant::now(), cluster.committed_seq(), 0.0_f64);
    loop {
        assert!(began.elapsed() < WORK_LIMIT, "the archive is not updated");
        sleep(LOOK);
        let Some(archive) = archive_of(cluster) else { continue };
        most = most.max(archive.behind_seconds.unwrap_or(0.0));
        if archive.seq > seq && began.elapsed().as_secs_f64() >= seconds {
            break;
        }
    }
    let (.., errors) = load.finish();
    assert_eq!(errors, 0, "clients had errors");
    if kills {
        cluster.launch(archiver);
        large::wait_healthy(cluster);
    }
    wait_archived(cluster);
    most
}

// ---- a restore beside a pack ----

fn restore(options: &Options) -> Vec<Value> {
    let (file, made) = large::file(options.objects.unwrap_or(OBJECTS));
    let figures = in_turns(options.rounds(5), 2, |which| {
        let cluster = start_with(&file);
        let figures = under_commits(&cluster, &made.live, options.seconds(3.0), which == 1);
        cluster.finish();
        figures
    });
    let of = |which: usize, nth: usize| Vec::from_iter(figures[which].iter().map(|one| one[nth]));
    vec![
        row("the command, s: pack, restore", "<= 1", &of(0, 0), &of(1, 0)),
        row_with_worst("longest wait, ms: pack, restore", "B < 100", &of(0, 1), &of(1, 1)),
    ]
}

/// Ends the clients, also if a command fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Packs, or restores the state of `seconds` ago, while each node has a client. Returns the seconds of the command, and
/// the longest time between two commits of a client in milliseconds.
fn under_commits(cluster: &Cluster, live: &[u64], seconds: f64, restores: bool) -> [f64; 2] {
    let (stop, addresses) = (&AtomicBool::new(false), cluster.addresses());
    thread::scope(|scope| {
        let stopper = StopOnDrop(stop);
        let clients = Vec::from_iter(addresses.iter().enumerate().map(|(nth, &address)| {
            // Not the root, and no object of another client.
            let own = live.iter().copied().skip(nth + 1).step_by(addresses.len());
            scope.spawn(move || commit_until(stop, address, own))
        }));
        sleep(MARGIN);
        let seq = cluster.committed_seq().to_string();
        sleep(Duration::from_secs_f64(seconds));
        let asked = monotonic();
        let verb: &[&str] =
            if restores { &["restore", "--at-seq", &seq, "--yes"] } else { &["pack", "--wait"] };
        cluster.ctl(verb).done();
        let took = monotonic() - asked;
        sleep(MARGIN);
        drop(stopper);
        let waits = clients.into_iter().map(|client| {
            let times = client.join().expect("the client stays connected");
            let since = times.windows(2).filter(|pair| pair[1] >= asked);
            since.map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
        });
        [took, waits.fold(0.0, f64::max) * 1e3]
    })
}

/// Changes one object after the other. Returns the times of its acknowledged commits, and that of its end.
fn commit_until(
    stop: &AtomicBool,
    address: SocketAddr,
    own: impl Iterator<Item = u64> + Clone,
) -> Vec<f64> {
    let (mut client, mut times) = (Client::connect(address).expect("connect"), vec![monotonic()]);
    for oid in own.cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        // After a restore, a load or a commit is a conflict. A stock client then syncs.
        if let Loaded::Record(mut record) = client.load(oid).expect("load") {
            change(&mut record);
            if matches!(client.commit(&[(oid, record)]).expect("commit"), Committed::Yes) {
                times.push(monotonic());
                continue;
            }
        }
        client.sync().expect("sync");
    }
    times.push(monotonic());
    times
}

// ---- the archiver's memory ----

fn memory(options: &Options) -> Vec<Value> {
    let objects = options.objects.unwrap_or(OBJECTS);
    let files = [objects.div_ceil(10), objects].map(|objects| large::file(objects).0);
    let figures = in_turns(options.rounds(3), 2, |which| extra_mib(&files[which]));
    vec![row_with_worst("extra memory, MiB: small, large file", "< 100", &figures[0], &figures[1])]
}

/// The archiver's peak of resident memory while it writes the whole file and reads it back, less what it had before.
fn extra_mib(file: &Path) -> f64 {
    let cluster = start_with(file);
    let pids = cluster.pids();
    let mib = |pid: i32, key| large::memory_mib(pid as u32, key).expect("the node runs");
    let before = Vec::from_iter(pids.iter().map(|&pid| {
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("reset the peak");
        mib(pid, "VmRSS:")
    }));
    let archiver = begin_archive(&cluster);
    let extra = mib(pids[archiver], "VmHWM:") - before[archiver];
    cluster.finish();
    extra
}
