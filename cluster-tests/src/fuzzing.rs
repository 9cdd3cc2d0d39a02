//! The functions that the fuzz targets call with their input.
//!
//! Each target is a function from bytes to nothing that panics if anything is wrong. cargo-fuzz calls it with input
//! from libFuzzer (`cluster-tests/fuzz`). The test `fuzz_corpus` calls it with every file of the corpora, and so
//! repeats all inputs that once found a bug.
//!
//! * `durus`: clients of a single node, compared with a model of the answers that each may get
//! * `peer`: messages of peers to one node of three, at any moment of that cluster's recorded life
//! * `shelf`: data files of any bytes, and damaged valid ones, compared with a separate reader
//!   (`packmaster_sim::format`)
//! * `frames`: frames, hello, and every message by itself
//! * `certificate`, `greeting`: whom a certificate names, and as whom its owner is accepted
//! * `entry`: tokens, and what a caller without a certificate sends to the port of entry
//! * `raft_log`: the two files of the Raft log and the promise, damaged
//! * `config`: configuration files
//!
//! `machine` is a shell around a production core that does only what it is told. Only the authority of `entry` draws
//! random numbers and reads a clock, so the same input always does the same. The checkers share no code with what they
//! check.

pub mod certificate;
pub mod config;
pub mod durus;
pub mod entry;
pub mod frames;
pub mod greeting;
pub mod machine;
pub mod peer;
pub mod raft_log;
pub mod recorded;
pub mod script;
pub mod seeds;
pub mod shelf;

/// Runs one input of a fuzzer. Panics if anything is wrong.
pub type Target = fn(&[u8]);

/// Every target, with the name of its corpus.
pub const TARGETS: [(&str, Target); 9] = [
    ("certificate", certificate::run),
    ("config", config::run),
    ("durus", durus::run),
    ("entry", entry::run),
    ("frames", frames::run),
    ("greeting", greeting::run),
    ("peer", peer::run),
    ("raft_log", raft_log::run),
    ("shelf", shelf::run),
];
