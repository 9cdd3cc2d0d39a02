//! What the shell gives a node at its start.

use std::sync::Arc;

use packmaster_proto::control::{LossEvidence, Member, Process};
use serde::{Deserialize, Serialize};
use slog::Logger;

use crate::durus;
use crate::failover::controller::Timing;
use crate::node::state::FETCH_BYTES_MAX;
use crate::node::state::local_file::FOLLOW_BYTES;
use crate::replication::transfer::TransferSettings;
use crate::storage::Disk;
use crate::storage::file_check::ConstantFile;
use crate::types::{BootId, NodeId};

/// What a node needs to start.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    /// Identifies this node in Raft and in messages.
    pub id: NodeId,
    /// Identifies this process: a random number, never 0.
    pub boot: BootId,
    /// Identifies the data directory, so that the others notice if it is replaced.
    pub disk_uuid: [u8; 16],
    /// All files of a node were durable on this disk once. So a file that is missing now was lost.
    pub born: bool,
    /// How far the history of this disk once went, by what the shell has found outside of the data directory.
    pub former_commits: Vec<LossEvidence>,
    /// The cluster's name.
    pub cluster: String,
    /// The program's version, for status.
    pub version: String,
    /// The highest level of commands that this node applies: `control::COMMAND_LEVEL`, or less for a simulated older
    /// version.
    pub command_level: u32,
    /// Where and how this process runs, for advice to administrators.
    pub process: Process,
    /// The first members of the cluster. They are the same on all nodes, and count until the Raft log says otherwise.
    pub members: Vec<Member>,
    /// What the configuration says about this node.
    pub me: Member,
    /// The time limits of failure detection and elections.
    pub timing: Timing,
    /// What a Durus client may ask for, and how long it may wait.
    pub limits: durus::Limits,
    /// A node with a new disk first listens for this long for members of an existing cluster, in milliseconds.
    pub found_after_ms: u64,
    /// How many files of older generations to keep.
    pub keep_generations: u32,
    /// Size of the blocks in which bases are fetched, in bytes. It must be the same on all nodes.
    pub block_bytes: u64,
    /// Bytes of transactions to request from a peer at a time, at most `FETCH_BYTES_MAX`.
    pub fetch_bytes: u32,
    /// A commit with more bytes of records than this is not sent to the same master twice, unless the master says that
    /// it does not have it: a second copy would only delay the first one.
    pub sent_again_bytes_max: u64,
    /// The unit of re-chaining, in bytes: a node that waits for the switch collects this much for one write, and the
    /// core's thread never handles more than 16 times as much.
    pub follow_bytes: u64,
    /// A data file of this many bytes gets a saved index. A shorter one is verified completely at each start.
    pub index_bytes_min: u64,
    /// Shortest time between two saved indexes of a file, in milliseconds.
    pub index_every_ms: u64,
    /// Memory for the records of recently loaded objects, in bytes.
    pub record_cache_bytes: usize,
    /// How many invalidations are sent to a client in one share of its session's work.
    pub invalidations_at_once: usize,
    /// A client whose commit has this many bytes gets a reservation after one conflict.
    pub large_commit_bytes: u64,
    /// Greatest rate at which a base is fetched, in bytes per second. None: no limit.
    pub fetch_bytes_per_s_max: Option<u64>,
    /// How transactions are divided and paced on their way to slaves.
    pub pacing: TransferSettings,
    /// Small files that never change, and are recreated if they are removed.
    pub kept: Arc<[ConstantFile]>,
    /// The data directory.
    pub disk: Arc<dyn Disk>,
    /// Gets all log records of the core.
    #[serde(skip, default = "crate::replay_log::discarding_logger")]
    pub log: Logger,
}

impl Setup {
    /// For a core that runs without a server: default settings, and no log. Boot and disk are numbered like the node.
    pub fn simulated(me: Member, members: Vec<Member>, disk: Arc<dyn Disk>) -> Setup {
        Setup {
            id: NodeId(me.id),
            boot: BootId(me.id),
            disk_uuid: [me.id as u8; 16],
            born: false,
            former_commits: Vec::new(),
            cluster: "simulated".into(),
            version: crate::versions::PROGRAM_VERSION.into(),
            command_level: crate::control::COMMAND_LEVEL,
            process: Process::default(),
            members,
            me,
            timing: Timing::default(),
            limits: Default::default(),
            found_after_ms: 0,
            keep_generations: 1,
            block_bytes: crate::pack::BLOCK_BYTES,
            fetch_bytes: FETCH_BYTES_MAX,
            sent_again_bytes_max: u64::MAX,
            follow_bytes: FOLLOW_BYTES,
            index_bytes_min: crate::shelf::INDEX_BYTES_MIN,
            index_every_ms: crate::delays::INDEX_EVERY_MS,
            record_cache_bytes: 0,
            invalidations_at_once: durus::INVALIDATIONS_AT_ONCE,
            large_commit_bytes: durus::LARGE_COMMIT_BYTES,
            fetch_bytes_per_s_max: None,
            pacing: TransferSettings::default(),
            kept: Arc::new([]),
            disk,
            log: crate::replay_log::discarding_logger(),
        }
    }
}
