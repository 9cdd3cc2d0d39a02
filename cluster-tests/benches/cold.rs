//! Commits while other clients load objects that are not in memory.
//! Options: `--objects`, `--rounds`, `--seconds`, `--old`.
//!
//! A single node has a large file. Each run drops the file from the page cache. Then four clients load random objects,
//! 100 at a time, while four others commit. Afterwards the bench measures loads with the whole file in memory. Other
//! builds take turns with this one on the same data directory. The last line of the output has all
//! figures as JSON.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cluster_tests::client::{Busy, Client};
use cluster_tests::cluster::{Builder, Cluster};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};
use rustix::fs::{Advice, fadvise};
use serde_json::json;

use crate::support::driver::{self, P99_MS, REQUESTS};
use crate::support::{Options, large};

const OBJECTS: u64 = 10_000_000;
const RUNS: usize = 3;
const READERS: u64 = 4;
const LOADED_AT_ONCE: u64 = 100;
const SECONDS: f64 = 5.0;

/// The figures that `measure` returns, in order.
const ROWS: [&str; 7] = [
    "commits/s, 4 clients",
    "commits/s during cold bulk loads of 4 clients",
    "the same, of those without (target 0.7)",
    "objects/s of these cold bulk loads",
    "commit during them, 99th percentile, ms",
    "loads/s, 16 clients, in memory",
    "bulk loads, 16 clients, objects/s, in memory",
];

pub fn run(options: &Options) {
    let (objects, runs) = (options.objects.unwrap_or(OBJECTS), options.rounds(RUNS));
    let mut cluster =
        Builder::default().shipped_timing().nodes(1).import(&large::file(objects).0).prepare();
    cluster.launch(0);
    large::wait_healthy(&cluster);
    let medians = large::compare(options, ROWS, runs, |program, run| {
        cluster.terminate(0);
        cluster.launch_by(0, Command::new(program));
        large::wait_healthy(&cluster);
        measure(&cluster, objects, run as u64, options.seconds(SECONDS))
    });
    cluster.finish();
    let figures = large::json(options, &ROWS, &medians);
    println!(
        "{}",
        json!({ "benchmark": "cold", "objects": objects, "runs": runs, "figures": figures })
    );
}

fn measure(cluster: &Cluster, objects: u64, run: u64, seconds: f64) -> [f64; ROWS.len()] {
    let (address, file) = (cluster.nodes[0].durus, cluster.nodes[0].file());
    let drive = |workload, clients| driver::drive(&[address], workload, clients, seconds);
    let alone = drive("commit", 4);
    drop_from_cache(&file);
    let loaded = Arc::new(AtomicU64::new(0));
    let readers = Busy::start((0..READERS).map(|nth| {
        let mut client = Client::connect(address).expect("connect");
        let mut rng = ChaCha8Rng::seed_from_u64(run * READERS + nth);
        let loaded = loaded.clone();
        move || {
            let oids: Vec<u64> = (0..LOADED_AT_ONCE).map(|_| rng.next_u64() % objects).collect();
            client.load_all(&oids).expect("load");
            loaded.fetch_add(LOADED_AT_ONCE, Ordering::Relaxed);
        }
    }));
    let began = std::time::Instant::now();
    let beside = drive("commit", 4);
    let cold = loaded.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
    readers.finish();
    large::read_all(&file);
    let (without, with) = (alone.figure(REQUESTS), beside.figure(REQUESTS));
    [
        without,
        with,
        with / without,
        cold,
        beside.figure(P99_MS),
        drive("load", 16).figure(REQUESTS),
        drive("bulk", 16).figure(driver::OBJECTS),
    ]
}

fn drop_from_cache(file: &Path) {
    let file = File::open(file).expect("open the node's file");
    file.sync_all().expect("sync the node's file");
    fadvise(&file, 0, None, Advice::DontNeed).expect("drop it from the page cache");
}
