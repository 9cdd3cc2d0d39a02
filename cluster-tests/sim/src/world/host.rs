//! A simulated machine with its disk, its clocks and its process, and the connections between machines.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use packmaster_core::node::io::LANES;
use packmaster_core::node::{Core, Input};
use packmaster_core::pack::{Job, JobRateLimiter, JobRateLimits};
use packmaster_core::raft::RaftLog;
use packmaster_core::recorder::Recorder;
use packmaster_core::storage::batch::BatchLimit;
use packmaster_core::storage::task::{DiskTask, DiskTaskExecutor};
use packmaster_core::types::Now;
use packmaster_proto::control::RaftRecord;

use super::events::{ClientInput, Event, MessageInFlight};
use crate::disk::{Image, Medium};

const WALL_US: u64 = 1_780_000_000_000_000;

pub(super) struct Process {
    pub(super) core: Core,
    pub(super) recorder: Recorder,
    pub(super) raft_log: RaftLog,
    pub(super) started_us: u64,
    pub(super) inbox: VecDeque<Input>,
    /// The core is in a round of steps, so new inputs wait for the next one.
    pub(super) busy: bool,
    /// Duration of the present round. The core may have decided on a message this much earlier, since messages leave at
    /// the end of the round.
    pub(super) round_us: u64,
    /// The true time of the core's last step. A short round delays nothing else, so this may be ahead of the world.
    pub(super) stepped_us: u64,
    pub(super) wake_at: Option<u64>,
    pub(super) tasks: Vec<(u64, DiskTask)>,
    /// Number of tasks that are being written. Later tasks wait until all of these are done, as in `runtime::threads`.
    pub(super) batch: usize,
    pub(super) batch_limit: BatchLimit,
    /// When the present batch began, and whether it has all tasks that waited then.
    pub(super) batch_start: (u64, bool),
    pub(super) disk_busy: bool,
    pub(super) performer: DiskTaskExecutor,
    pub(super) records: VecDeque<(u64, RaftRecord)>,
    pub(super) raft_busy: bool,
    pub(super) jobs: BTreeMap<u64, (Job, JobRateLimiter)>,
    /// The rates of these jobs, in bytes per second.
    pub(super) job_rates: JobRateLimits,
    /// The client of each connection.
    pub(super) conns: BTreeMap<u64, usize>,
    /// What has arrived on connections that the node does not read at present.
    pub(super) unread: BTreeMap<u64, Vec<ClientInput>>,
}

impl Process {
    /// The true time for the next step of the core, whose clock must not go back.
    pub(super) fn advance_to(&mut self, now: u64) -> u64 {
        self.stepped_us = self.stepped_us.max(now);
        self.stepped_us
    }
}

pub(super) struct Host {
    pub(super) medium: Medium,
    pub(super) disk_uuid: [u8; 16],
    pub(super) process: Option<Process>,
    /// `life` increases with every start and end of a process, `downs` only with every end.
    pub(super) life: u64,
    pub(super) downs: u64,
    pub(super) powered: bool,
    pub(super) stalled: bool,
    pub(super) deferred: Vec<Event>,
    pub(super) slow: u64,
    /// Each sync of a disk task or of the Raft log takes this much longer.
    pub(super) sync_us: u64,
    /// Syncs that have begun keep their length when the disk becomes fast.
    pub(super) slow_syncs_end_us: u64,
    pub(super) planned_crash: Option<(u32, bool, u64)>,
    pub(super) clocks: Clocks,
    pub(super) stop_down_us: u64,
    /// The process was asked to stop.
    pub(super) stopping: bool,
    pub(super) disk: Option<std::sync::Arc<dyn packmaster_core::storage::Disk>>,
    /// The same disk, without the errors that happen in memory.
    pub(super) checked: Option<std::sync::Arc<packmaster_core::storage::checked::CheckedDisk>>,
    /// The disk was damaged at least once.
    pub(super) damaged: bool,
    /// A data file was damaged, and no process has started since.
    pub(super) damage_unseen: bool,
    /// Number of messages in this node's name that will still be forged.
    pub(super) forge: u32,
    /// The node has refused to start on this disk, or was removed from the cluster.
    pub(super) refused: bool,
    /// The members that this host connects to, and whose connections it accepts.
    pub(super) book: BTreeSet<usize>,
    /// The greatest id that a member ever had, as far as this node knows; 0 while it has no state.
    pub(super) last_node: u64,
    /// Set if the node takes no part for the rest of the run, with the reason.
    pub(super) out: Option<String>,
    pub(super) image: Option<Image>,
    /// The last seq of the data file in the image.
    pub(super) image_seq: u64,
    /// The other nodes' promises by node id, as this host's process reported them in its last heartbeat.
    pub(super) remembers: BTreeMap<u64, u64>,
    /// Whether the data file in the image is undamaged, and the node was not recovering.
    pub(super) image_whole: bool,
}

/// The clocks of one machine.
#[derive(Clone, Copy)]
pub(super) struct Clocks {
    /// Difference of the wall clock from the true time.
    pub(super) skew_us: i64,
    /// How much faster the monotonic clock runs, in parts per million.
    pub(super) drift_ppm: i64,
}

impl Clocks {
    /// The time as seen by a process that started at `started_us`.
    pub(super) fn at(self, now: u64, started_us: u64) -> Now {
        Now { mono_us: 1 + self.mono_after(now - started_us), wall_us: self.wall_us(now) }
    }

    pub(super) fn wall_us(self, now: u64) -> u64 {
        (WALL_US + now).saturating_add_signed(self.skew_us)
    }

    /// The time on the monotonic clock after `us` microseconds of true time.
    pub(super) fn mono_after(self, us: u64) -> u64 {
        us.saturating_add_signed(us as i64 * self.drift_ppm / 1_000_000)
    }

    /// The true time until the monotonic clock has advanced by `us`.
    pub(super) fn until_mono(self, us: u64) -> u64 {
        (us as i128 * 1_000_000 / i128::from(1_000_000 + self.drift_ppm)) as u64 + 1
    }
}

#[derive(Default)]
pub(super) struct Link {
    /// No connection is made before this time.
    pub(super) dials_at: u64,
    /// The other end has refused a call, since the caller was no member.
    pub(super) was_turned_away: bool,
    pub(super) up: bool,
    pub(super) to_life: u64,
    pub(super) era: u64,
    pub(super) cut: bool,
    pub(super) held: Vec<MessageInFlight>,
    pub(super) last: [u64; LANES.len()],
    /// For each lane, when it will have transmitted everything sent so far. Used if the bandwidth is limited.
    pub(super) free: [u64; LANES.len()],
    /// Lanes that are reconnecting.
    pub(super) broken: [bool; LANES.len()],
    pub(super) obstacle: Option<super::obstacles::PartialLinkFault>,
    /// For each lane that the obstacle has blocked: since when, and the waiting messages.
    pub(super) blocked: [Option<(u64, Vec<MessageInFlight>)>; LANES.len()],
}
