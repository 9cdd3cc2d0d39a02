//! What several benches share.

pub mod beside;
pub mod committing;
pub mod driver;
pub mod etcd;
pub mod floor;
pub mod large;
pub mod page;
pub mod pause;
pub mod single;
pub mod stages;
pub mod steady;
pub mod turns;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::binary::packmaster;

/// A limit against hangs for the work of a bench, whose files can have many gigabytes.
pub const WORK_LIMIT: Duration = Duration::from_secs(3600);
/// Mean length of the text in a generated object, in bytes. Such an object takes about 300 bytes in the file.
pub const TEXT: usize = 190;

/// Each bench has its own defaults. The head of its file says which options it takes.
#[derive(clap::Parser)]
#[command(bin_name = "cargo bench -p cluster-tests --profile dist --")]
pub struct Options {
    /// The bench to run
    pub name: Option<String>,
    /// Run only these parts of it
    pub parts: Vec<String>,
    /// How often each figure is measured
    #[arg(long)]
    rounds: Option<NonZeroUsize>,
    /// How long clients work in one round, such as 0.5
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of objects in the generated file
    #[arg(long)]
    pub objects: Option<u64>,
    /// The binary of another build, which takes turns with this one
    #[arg(long)]
    pub old: Vec<PathBuf>,
    /// failover, peers, requests, request_floor: each server gets its own session, as a service does. Those servers
    /// outlive a Ctrl-C
    #[arg(long)]
    pub services: bool,
    /// backup, files: size of the largest file, in megabytes
    #[arg(long)]
    pub mb: Option<u64>,
    /// failover delays: how much longer each sync takes
    #[arg(long)]
    pub sync_ms: Option<u32>,
    /// failover delays: the round trip between any two hosts
    #[arg(long)]
    pub round_trip_ms: Option<u32>,
    /// pack_cluster: no second pack while a slave is down
    #[arg(long)]
    pub once: bool,
    /// sizes: length of the text in an object, in bytes
    #[arg(long, default_value_t = TEXT as u64)]
    pub text_bytes: u64,
    /// sizes: share of the objects that a pack keeps
    #[arg(long, default_value_t = 50)]
    pub live_percent: u64,
    /// Cargo adds this.
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

impl Options {
    pub fn rounds(&self, usual: usize) -> usize {
        self.rounds.map_or(usual, NonZeroUsize::get)
    }

    pub fn seconds(&self, usual: f64) -> f64 {
        self.seconds.unwrap_or(usual)
    }

    pub fn wants(&self, part: &str) -> bool {
        self.parts.is_empty() || self.parts.iter().any(|wanted| wanted == part)
    }

    /// The binaries to measure. This build is the last.
    pub fn builds(&self) -> Vec<PathBuf> {
        self.old.iter().cloned().chain([packmaster()]).collect()
    }
}
