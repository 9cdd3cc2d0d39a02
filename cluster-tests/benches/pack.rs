//! Packs of a file, compared with stock Durus.
//! Options: `--objects`, `--rounds`, `--old`.
//!
//! Stock Durus 4.3 and `packmaster shelf pack` pack the same generated file, about half of which is garbage, each in
//! its own process. Both must write the same bytes, up to the seal.
//! The last line of the output has the table as JSON.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use cluster_tests::child::Limited;
use cluster_tests::python;
use serde_json::json;

use crate::support::large::{self, MIB};
use crate::support::{Options, WORK_LIMIT};

const OBJECTS: u64 = 1_000_000;
const RUNS: usize = 3;

const ROWS: [&str; 5] = [
    "stock Durus 4.3, s",
    "packmaster shelf pack, s",
    "times as fast (target 60)",
    "its greatest memory, MiB",
    "writing and syncing as many bytes, s",
];

pub fn run(options: &Options) {
    let (objects, runs) = (options.objects.unwrap_or(OBJECTS), options.rounds(RUNS));
    let dir = tempfile::tempdir_in(cluster_tests::stock::target_dir()).expect("create a directory");
    let at = |name: &str| dir.path().join(name);
    let (path, made) = large::file(objects);
    // Stock Durus packs once in each run.
    let mut stock = Vec::new();
    let medians = large::compare(options, ROWS, runs, |program, run| {
        if stock.len() == run {
            stock.push(stock_pack(&path, &at("stock")));
        }
        let (ours_s, peak) = large::pack(program, &path, &at("ours"));
        same_up_to_the_seal(&at("stock"), &at("ours"));
        let stock_s = stock[run];
        [stock_s, ours_s, stock_s / ours_s, peak, large::write_as_much(&at("ours"))]
    });
    let packed = fs::metadata(at("stock")).expect("its length").len();
    println!("all wrote the same {packed} bytes");
    let rsync = rsync_bytes(&path, &at("stock"), &at("copy"));
    match &rsync {
        Some(bytes) => println!(
            "rsync of the packed file over the old one would send {:.0} of {:.0} MiB; slaves in step fetch nothing",
            *bytes as f64 / MIB,
            packed as f64 / MIB
        ),
        None => println!("SKIPPED: rsync is not installed"),
    }
    println!(
        "{}",
        json!({
            "benchmark": "pack", "objects": objects, "file_bytes": made.bytes, "runs": runs,
            "figures": large::json(options, &ROWS, &medians), "rsync_bytes": rsync,
        })
    );
}

/// Returns the seconds.
fn stock_pack(made: &Path, to: &Path) -> f64 {
    fs::copy(made, to).expect("copy the file");
    // Otherwise the disk would write the copy during a measurement.
    fs::File::open(to).and_then(|copy| copy.sync_all()).expect("sync the copy");
    let began = Instant::now();
    let answer =
        python::run_within("stock_pack.py", &[to.to_str().expect("a path in UTF-8")], WORK_LIMIT);
    let took = began.elapsed();
    assert!(answer["bytes"].as_u64() < Some(fs::metadata(made).expect("its length").len()));
    took.as_secs_f64()
}

/// Checks that our file is the stock one with a seal.
fn same_up_to_the_seal(stock: &Path, ours: &Path) {
    let (stock, ours) = (fs::read(stock).expect("read"), fs::read(ours).expect("read"));
    assert!(ours.starts_with(&stock), "stock Durus has written other bytes");
    assert!(ours.len() < stock.len() + 1000, "more than a seal follows");
}

/// The bytes that rsync would send to turn `old` into `new`, by its own statistics. None if rsync is not installed.
fn rsync_bytes(old: &Path, new: &Path, copy: &Path) -> Option<u64> {
    fs::copy(old, copy).expect("copy the file");
    let output = Command::new("rsync")
        .args(["--no-whole-file", "--inplace", "--stats"])
        .args([new, copy])
        .output_within(WORK_LIMIT)
        .ok()
        .filter(|output| output.status.success())?;
    let text = String::from_utf8_lossy_owned(output.stdout);
    let line = text.lines().find_map(|line| line.strip_prefix("Literal data:"))?;
    let digits: String = line.chars().filter(char::is_ascii_digit).collect();
    digits.parse().ok()
}
