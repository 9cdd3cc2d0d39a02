//! A backup beside `cp`, `sync` and `sha1sum` of the node's file.
//! Options: `--rounds`, `--mb`.
//!
//! A is the three commands and B is `ctl backup`, in seconds. The node runs on the same machine, and its file is in the
//! page cache.

use std::fs;
use std::process::Command;
use std::time::Instant;

use cluster_tests::client::Client;
use cluster_tests::cluster::Builder;
use cluster_tests::{bigfile, stock};
use serde_json::json;

use crate::support::turns::{paired, print_head};
use crate::support::{Options, TEXT};

/// The number of generated objects in a megabyte.
pub const OBJECTS_PER_MB: u64 = 3667;

pub fn run(options: &Options) {
    let (rounds, mb) = (options.rounds(7), options.mb.unwrap_or(1000));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let (plain, copy) = (dir.path().join("plain.durus"), dir.path().join("copy.durus"));
    bigfile::write(&plain, OBJECTS_PER_MB * mb, TEXT).expect("write a file");
    let cluster = Builder::default().shipped_timing().nodes(1).import(&plain).start();
    let node = &cluster.nodes[0];
    Client::connect(node.durus).and_then(|mut client| client.load(0)).expect("load the root");
    fs::remove_file(&plain).expect("remove the imported file");
    let bytes = fs::metadata(node.file()).expect("measure the node's file").len();

    let (from, to) = (node.file().display().to_string(), copy.display());
    let lines = [
        format!("cp --reflink=never {from} {to} && sync {to} && sha1sum {to}"),
        format!("packmaster ctl backup {to}"),
    ];
    let measure = |which: usize| {
        // Neither pays for what the other has left to the disk.
        stock::run(&mut Command::new("sync")).expect("sync");
        let began = Instant::now();
        cluster.type_line(&lines[which]).done();
        let took = began.elapsed().as_secs_f64();
        assert_eq!(fs::metadata(&copy).expect("measure the copy").len(), bytes);
        fs::remove_file(&copy).expect("remove the copy");
        took
    };
    measure(0);
    print_head();
    let what = format!("backup of {} MB, s", bytes / 1_000_000);
    let row = paired(&what, "at most 1.5", rounds, measure);
    println!("{}", json!({ "benchmark": "backup", "bytes": bytes, "rows": [row] }));
    cluster.finish();
}
