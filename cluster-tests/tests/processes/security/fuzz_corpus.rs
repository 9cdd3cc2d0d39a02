//! Runs every input of the fuzz corpora without a fuzzer, so that bugs which were found once do not return.

use std::fs;
use std::panic::catch_unwind;
use std::path::Path;

use cluster_tests::fuzzing::TARGETS;

/// A corpus with fewer inputs has probably been lost.
const INPUTS_MIN: usize = 10;

fn replay(target: &str) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target);
    let (_, run) =
        TARGETS.iter().find(|(name, _)| *name == target).expect("there is a target with this name");
    let mut files: Vec<_> = fs::read_dir(&corpus)
        .unwrap_or_else(|error| panic!("{}: {error}", corpus.display()))
        .map(|entry| entry.expect("list the corpus").path())
        .collect();
    files.sort();
    assert!(files.len() >= INPUTS_MIN, "{} inputs in {}", files.len(), corpus.display());
    let mut failed = Vec::new();
    for file in &files {
        let bytes = fs::read(file).expect("read an input");
        if catch_unwind(|| run(&bytes)).is_err() {
            failed.push(file.file_name().expect("an input has a name").to_owned());
        }
    }
    assert!(failed.is_empty(), "{target}: {failed:?} (see the panics above)");
    println!("{target}: {} inputs", files.len());
}

#[test]
fn config() {
    replay("config");
}

#[test]
fn durus() {
    replay("durus");
}

#[test]
fn entry() {
    replay("entry");
}

#[test]
fn frames() {
    replay("frames");
}

#[test]
fn peer() {
    replay("peer");
}

#[test]
fn raft_log() {
    replay("raft_log");
}

#[test]
fn shelf() {
    replay("shelf");
}

#[test]
fn certificate() {
    replay("certificate");
}

#[test]
fn greeting() {
    replay("greeting");
}
