//! Two builds compared in the work that libraries do: a backup, an encrypted archive and TLS handshakes.
//! Options: `--old`, `--rounds`, `--mb`.
//!
//! A is the build in `--old` and B this one. All figures are seconds.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use cluster_tests::cluster::Builder;
use cluster_tests::{bigfile, stock};
use serde_json::json;

use crate::support::turns::{paired, print_head};
use crate::support::{Options, TEXT};
use crate::{backup, tls};

const HANDSHAKES: usize = 500;
/// The public half of a key for tests.
const RECIPIENT: &str = "age1gea2px8tr5vqatz3mjlmysmfcuvh3l7xqwvyfkf74navatdd6gnqcxqcek";

/// Runs a command of `build` in an empty directory, and returns its time.
fn time_command(build: &Path, words: &[&str]) -> f64 {
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    stock::run(&mut Command::new("sync")).expect("sync");
    let began = Instant::now();
    stock::run(Command::new(build).args(words).current_dir(&dir)).expect("run packmaster");
    began.elapsed().as_secs_f64()
}

pub fn run(options: &Options) {
    let builds = options.builds();
    assert_eq!(builds.len(), 2, "name one other binary with --old");
    let (rounds, mb) = (options.rounds(9), options.mb.unwrap_or(200));
    let dir = tempfile::tempdir_in(stock::target_dir()).expect("create a directory");
    let file = dir.path().join("plain.durus");
    bigfile::write(&file, backup::OBJECTS_PER_MB * mb, TEXT).expect("write a file");
    let single = |which: usize| Builder::default().shipped_timing().nodes(1).binary(&builds[which]);
    print_head();

    let clusters = [0, 1].map(|which| single(which).import(&file).start());
    let backup = paired(&format!("backup of {mb} MB"), "", rounds, |which| {
        let node = clusters[which].nodes[0].peer.to_string();
        time_command(&builds[which], &["ctl", "--node", &node, "backup", "copy.durus"])
    });
    drop(clusters);

    let source = file.to_str().expect("a path in UTF-8");
    let replicate = ["replicate", "-s", source, "-d", "replica.durus", "--archive", "archive"];
    let words = [&replicate[..], &["--archive-recipient", RECIPIENT]].concat();
    let archive = paired(&format!("encrypted archive of {mb} MB"), "", rounds, |which| {
        time_command(&builds[which], &words)
    });

    let clusters = [0, 1].map(|which| single(which).tls().start());
    let handshakes = paired(&format!("{HANDSHAKES} TLS handshakes"), "", rounds, |which| {
        let (to, hello) = (clusters[which].nodes[0].peer, tls::client_hello(&clusters[which]));
        let began = Instant::now();
        (0..HANDSHAKES).for_each(|_| tls::begin_handshake(to, &hello));
        began.elapsed().as_secs_f64()
    });
    println!("{}", json!({ "benchmark": "bulk_work", "rows": [backup, archive, handshakes] }));
}
