//! Shared parts of the tests and benches: clusters of real node processes, stock Durus 4.3 as their client, and the
//! fuzz targets. The simulator and the checkers are in `sim/`, the models in `models/`.
//!
//! Helpers panic with a description of the failure. A `Cluster` that is dropped by a panic prints the end of each
//! node's log and keeps the data directories. No helper repeats a failed step to make a test pass. Signals go only to
//! processes that the test itself has started, by pid.
//!
//! The environment variable `PACKMASTER_BIN` names a packmaster binary to test instead of the one that cargo builds.

pub mod bigfile;
pub mod binary;
pub mod cgroup;
pub mod child;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod damage;
pub mod disks;
pub mod fixture;
pub mod fuzzing;
pub mod invited;
pub mod journal;
pub mod lines;
pub mod load;
pub mod mock_s3;
pub mod net;
pub mod permit;
pub mod ports;
pub mod proxy;
pub mod python;
pub mod seed;
pub mod sessions;
pub mod status;
pub mod stock;
pub mod stock_client;
pub mod usage;
pub mod wait;
pub mod writer;
