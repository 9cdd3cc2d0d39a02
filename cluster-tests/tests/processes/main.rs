//! Tests with real processes. They are one program, so that tests that wait overlap with tests that compute. All share
//! one process: a test takes its ports from `Ports`, changes no environment variable, and calls `permit::take` if it
//! keeps the machine busy.
//!
//! No test measures speed. It waits for a counter, the history or a line of a log, with a generous limit against hangs.
//!
//! `cargo test -p cluster-tests --test processes rescue::` runs the tests of `rescue.rs`, and with `-- --ignored
//! long_run_` those of the long run.

mod clients;
mod copies;
mod enrolment;
mod faults;
mod members;
mod operation;
mod packs;
mod security;
mod support;
mod tools;
