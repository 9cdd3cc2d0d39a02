//! The speeds of links, disks and processors, in proportion to the amounts of data in the simulation.
//!
//! Objects, files and transactions are `SCALE` times smaller than in production, but timeouts are the same. So
//! everything also carries `SCALE` times fewer bytes per second, which keeps the proportion between transfers and
//! timeouts. Messages without object data (heartbeats, Raft messages, questions and short answers) have their real
//! size. In production they take hardly any time, and here they take none.
//!
//! A step of the core takes the time of the work that it did. Meanwhile its node does nothing else: inputs wait, and
//! heartbeats are late. `world/machines.rs` applies these speeds.

use packmaster_core::durus::Limits;
use packmaster_core::storage::task::DiskTask;
use packmaster_core::work::StepCostCounters;
use packmaster_proto::control::Lane;

use super::rng::Rng;

/// One byte in the simulation stands for this number of bytes in production.
pub const SCALE: u64 = 256;

/// Maximum size of a commit's data on all nodes: 128 MiB in production.
pub const TRANSACTION_BYTES_MAX: u64 = (128 << 20) / SCALE;

/// Transactions from this size on count as large: 10 MB in production.
pub const LARGE_BYTES: u64 = 10_000_000 / SCALE;
/// The largest transaction that clients store: 51 MB in production.
pub const LARGEST_BYTES: u64 = 51_000_000 / SCALE;
/// An upper bound on the size of an object apart from its large content.
const SHORT_BYTES: u64 = 4000;

/// The rates at which a step of the core works. They come from measurements: a transaction of 51 MB took 416 ms, and a
/// list of 5 million removed oids took 208 ms.
const HASHED_BYTES_PER_S: u64 = 200_000_000 / SCALE;
const COPIED_BYTES_PER_S: u64 = 1_000_000_000 / SCALE;
pub const TOLD_PER_S: u64 = 25_000_000 / SCALE;
/// The time of one read from a data file in the page cache, in microseconds.
const READ_US: u64 = 5;

/// Rates in bytes per second, in the scale of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThroughputLimits {
    /// Each lane between two nodes.
    pub line: u64,
    /// A client's connection, in each direction.
    pub client: u64,
    /// A client that reads its answers slowly.
    pub slow_reader: u64,
    pub disk: u64,
    /// Of 1,000 turns of a client, this many begin a large transaction.
    pub large_permille: u64,
}

/// Converts megabytes per second in production to the scale of the simulation.
pub const fn mb(mb_per_s: u64) -> u64 {
    mb_per_s * 1_000_000 / SCALE
}

impl ThroughputLimits {
    /// Everything is fast except some clients.
    pub const FAST: ThroughputLimits = ThroughputLimits {
        line: mb(125),
        client: mb(125),
        slow_reader: mb(10),
        disk: mb(200),
        large_permille: 15,
    };

    pub fn new(rng: &mut Rng) -> ThroughputLimits {
        let mut of = |rates_mb: &[u64]| mb(rates_mb[rng.index(rates_mb.len())]);
        ThroughputLimits {
            line: of(&[12, 125, 125, 1250]),
            client: of(&[125, 1250]),
            slow_reader: of(&[4, 10]),
            disk: of(&[20, 200, 1000]),
            ..ThroughputLimits::FAST
        }
    }

    /// The time that a commit's bytes take: from the client to its node, from there to the master, from there to the
    /// slaves, and to the disks. Every node on the way also has to process them.
    pub fn commit_us(self, bytes: u64) -> u64 {
        us(bytes, self.client)
            + 2 * us(bytes, self.line)
            + 2 * us(bytes, self.disk)
            + 3 * stored_us(bytes)
    }

    /// The limits for clients, in the scale of the simulation.
    pub fn limits(usual: Limits) -> Limits {
        Limits {
            transaction_bytes_max: TRANSACTION_BYTES_MAX,
            // Low, so that clients that read slowly reach the limit of a session sooner.
            record_bytes_max: LARGEST_BYTES + SHORT_BYTES,
            session_bytes_max: usual.session_bytes_max / SCALE,
            input_buffered_bytes_max: usual.input_buffered_bytes_max / SCALE,
            clients_bytes_max: usual.clients_bytes_max / SCALE,
            commits_waiting_bytes_max: usual.commits_waiting_bytes_max / SCALE,
            command_bytes_per_s_min: usual.command_bytes_per_s_min / SCALE,
            ..usual
        }
    }
}

/// A disk or link that becomes faster.
#[derive(Clone, Copy)]
pub struct SpeedUp {
    pub at_us: u64,
    pub old_bytes_per_s: u64,
    pub new_bytes_per_s: u64,
}

impl SpeedUp {
    /// When something ends that would have ended at `end_us`.
    pub fn moved(self, end_us: u64) -> u64 {
        let left_us = end_us.saturating_sub(self.at_us);
        end_us.min(self.at_us + left_us * self.old_bytes_per_s / self.new_bytes_per_s)
    }
}

/// The time for `bytes` at this rate, in microseconds.
pub fn us(bytes: u64, bytes_per_s: u64) -> u64 {
    bytes * 1_000_000 / bytes_per_s
}

/// The new arrival time of a message once the bandwidth limit is lifted. At `narrow` bytes per second it would have
/// arrived at `at`.
pub fn when_wide(physics: Option<ThroughputLimits>, now: u64, at: u64, narrow: u64) -> u64 {
    match physics {
        Some(ThroughputLimits { line, .. }) => {
            now + at.saturating_sub(now) * narrow.min(line) / line
        }
        None => now,
    }
}

/// The lanes that carry transactions. Messages on the others are short.
pub fn carries_data(lane: Lane) -> bool {
    matches!(lane, Lane::Live | Lane::Bulk)
}

/// The time to parse, check and hash a transaction.
pub fn stored_us(bytes: u64) -> u64 {
    us(bytes, HASHED_BYTES_PER_S) + 3 * us(bytes, COPIED_BYTES_PER_S)
}

/// The time in which a job reads and writes `bytes`. It hashes them, writes half of them, and gets half of the disk.
pub fn job_us(bytes: u64, disk_bytes_per_s: u64) -> u64 {
    us(bytes, HASHED_BYTES_PER_S) + us(bytes, disk_bytes_per_s)
}

/// The time that a step spent on sending invalidations to clients, which must be short.
pub fn told_us(work: StepCostCounters) -> u64 {
    us(work.told_oids, TOLD_PER_S)
}

/// The time of a step that did this work.
pub fn step_us(work: StepCostCounters) -> u64 {
    us(work.hashed_bytes, HASHED_BYTES_PER_S)
        + us(work.copied_bytes, COPIED_BYTES_PER_S)
        + told_us(work)
        + work.reads * READ_US
}

/// The number of bytes that a task writes.
pub fn disk_bytes(work: &DiskTask) -> u64 {
    match work {
        DiskTask::Append { bytes, .. } => bytes.len() as u64,
        DiskTask::Mend(mend) => mend.blocks.iter().map(|(_, block)| block.len() as u64).sum(),
        _ => 0,
    }
}
