//! How costs grow with the database.
//! Options: `--objects`, `--rounds`, `--old`.
//!
//! For a file of so many objects and one of a tenth of them, both in the page cache: the time from the start of a
//! single node until its file is open and until it answers a load, its memory then, and an offline pack. Beside them is
//! what the machine needs to hash the file, and to write the packed one. Then an import until the first load, beside
//! `cp`, `sync` and `sha1sum`. The last line of the output has all figures as JSON.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_tests::child::Limited;
use cluster_tests::client::{Client, Loaded};
use cluster_tests::cluster::{Builder, Cluster};
use serde_json::json;
use sha1::{Digest, Sha1};

use crate::support::{Options, WORK_LIMIT, large};

const OBJECTS: u64 = 10_000_000;
const RUNS: usize = 5;

/// The figures that `measure` returns, in order.
const ROWS: [&str; 8] = [
    "start until the file is open, s",
    "until a master is elected and answers a load, s",
    "memory then, MiB",
    "offline pack, s",
    "its greatest memory, MiB",
    "writing and syncing as many bytes, s",
    "import until a load is answered, s",
    "cp, sync and sha1sum, s",
];
const PACK_ROW: usize = 3;

pub fn run(options: &Options) {
    let (objects, runs) = (options.objects.unwrap_or(OBJECTS), options.rounds(RUNS));
    let sizes = [objects / 10, objects].map(|objects| {
        let (path, made) = large::file(objects);
        let hash_s = hash_seconds(made.bytes);
        println!("SHA-1 of as many bytes takes {hash_s:.2} s");
        let mut cluster = Builder::default().shipped_timing().nodes(1).import(&path).prepare();
        cluster.launch(0);
        large::wait_healthy(&cluster);
        cluster.terminate(0);
        let medians = large::compare(options, ROWS, runs, |it, _| measure(&mut cluster, it, &path));
        cluster.finish();
        (objects, hash_s, medians)
    });
    let [small, big] = sizes.each_ref().map(|(.., medians)| &medians[PACK_ROW]);
    let times: Vec<f64> = big.iter().zip(small).map(|(big, small)| big / small).collect();
    println!("{:<56} {times:>12.3?}", "pack of the large file, times that of the small one");
    let sizes = sizes.map(|(objects, hash_s, medians)| {
        json!({ "objects": objects, "sha1_s": hash_s, "figures": large::json(options, &ROWS, &medians) })
    });
    println!("{}", json!({ "benchmark": "growth", "runs": runs, "sizes": sizes, "times": times }));
}

fn measure(cluster: &mut Cluster, program: &Path, made: &Path) -> [f64; ROWS.len()] {
    let [open_s, start_s, memory] = start(cluster, program);
    let packed = cluster.dir().join("packed");
    let (pack_s, peak) = large::pack(program, made, &packed);
    let write_s = large::write_as_much(&packed);
    let mut new = Builder::default().shipped_timing().nodes(1).import(made).prepare();
    let [_, import_s, _] = start(&mut new, program);
    new.finish();
    [open_s, start_s, memory, pack_s, peak, write_s, import_s, copy_seconds(made, &packed)]
}

/// Starts and stops the node. Returns the first three figures.
fn start(cluster: &mut Cluster, program: &Path) -> [f64; 3] {
    let began = Instant::now();
    cluster.launch_by(0, Command::new(program));
    let address = cluster.nodes[0].durus;
    let seconds_until = |is_done: &dyn Fn() -> bool| {
        while !is_done() {
            assert!(began.elapsed() < Duration::from_secs(300), "the node does not serve");
            std::thread::sleep(Duration::from_millis(5));
        }
        began.elapsed().as_secs_f64()
    };
    // A node listens when it has opened its file.
    let open_s = seconds_until(&|| TcpStream::connect(address).is_ok());
    let load = || Client::connect(address).and_then(|mut client| client.load(0));
    let start_s = seconds_until(&|| matches!(load(), Ok(Loaded::Record(_))));
    let pid = cluster.nodes[0].pid().expect("it runs").as_raw_nonzero().get() as u32;
    let memory = large::memory_mib(pid, "VmRSS:").expect("its memory");
    cluster.terminate(0);
    [open_s, start_s, memory]
}

fn copy_seconds(from: &Path, to: &Path) -> f64 {
    std::fs::remove_file(to).expect("remove the earlier file");
    let (began, script) = (Instant::now(), r#"cp "$0" "$1" && sync "$1" && sha1sum "$1""#);
    let ended = Command::new("sh")
        .args(["-c", script])
        .args([from, to])
        .output_within(WORK_LIMIT)
        .expect("run sh");
    assert!(ended.status.success(), "{ended:?}");
    began.elapsed().as_secs_f64()
}

/// A start without an index verifies the whole file, and one hash cannot use several processors.
fn hash_seconds(bytes: u64) -> f64 {
    const SAMPLE_MIB: u32 = 256;
    let (piece, mut sha, began) = (vec![7_u8; 1 << 20], Sha1::new(), Instant::now());
    (0..SAMPLE_MIB).for_each(|_| sha.update(&piece));
    std::hint::black_box(sha.finalize());
    began.elapsed().as_secs_f64() * bytes as f64 / large::MIB / f64::from(SAMPLE_MIB)
}
