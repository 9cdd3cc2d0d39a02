//! Shared parts of the tests and benches: clusters of real node processes, stock Durus 4.3 as their client, the
//! simulator, the models, and checkers that use none of packmaster's own code.
//!
//! Helpers panic with a description of the failure. A `Cluster` that is dropped by a panic prints the end of each
//! node's log and keeps the data directories. No helper repeats a failed step to make a test pass. Signals go only to
//! processes that the test itself has started, by pid.
//!
//! The environment variable `PACKMASTER_BIN` names a packmaster binary to test instead of the one that cargo builds.

pub mod bigfile;
pub mod binary;
pub mod chaincheck;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod crash;
pub mod damage;
pub mod disks;
pub mod driver;
pub mod fixture;
pub mod fuzzing;
pub mod history;
pub mod journal;
pub mod lines;
pub mod load;
pub mod models;
// `mutants` is missing in release builds, which cannot break rules.
#[cfg(debug_assertions)]
pub mod mutants;
pub mod net;
pub mod ports;
pub mod proxy;
pub mod python;
pub mod sim;
pub mod status;
pub mod stock;
pub mod usage;
