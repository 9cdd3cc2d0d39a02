//! The rebases of a node.

use serde::{Deserialize, Serialize};

/// How a node has moved to newer generations since it started, by method: `local`: built from its own file; `tail`:
/// first fetched what was missing from its file, then built; `base`: fetched the packed file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RebaseStatus {
    /// Rebases that built the base from the node's own file.
    pub local: RebaseMethodStatus,
    /// Rebases that fetched missing transactions, and then built the base.
    pub tail: RebaseMethodStatus,
    /// Rebases that fetched the base.
    pub base: RebaseMethodStatus,
    /// Bytes of bases that were already on its disk, from a fetch that a restart had interrupted.
    pub reused_bytes: u64,
    /// Bytes of bases from other nodes that did not match their hashes.
    pub refused_bytes: u64,
    /// Bytes of bases that it sent to other nodes.
    #[serde(default)]
    pub given_bytes: u64,
    /// The last completed rebase; `null` if there was none since the node started.
    pub last: Option<LastRebase>,
    /// The rebase in progress.
    pub now: Option<RunningRebaseStatus>,
}

/// How often a node has rebased with one method since it started, and how much data it has fetched for that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RebaseMethodStatus {
    /// Completed rebases with this method.
    pub finished: u64,
    /// File data fetched from other nodes, whether or not the rebase was completed.
    pub wire_bytes: u64,
}

/// The last rebase that a node has completed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastRebase {
    /// `local`, `tail` or `base`; see [`RebaseStatus`].
    pub method: String,
    /// The generation that it has reached.
    pub generation: u64,
    /// Bytes fetched from other nodes.
    pub wire_bytes: u64,
    /// How long it took.
    pub seconds: f64,
}

/// A rebase in progress on a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunningRebaseStatus {
    /// `local`, `tail` or `base`; see [`RebaseStatus`].
    pub method: String,
    /// The new generation.
    pub generation: u64,
    /// `build`, `fetch`, `check` (comparing an unfinished earlier fetch) or `verify`.
    pub doing: String,
    /// How much of `total_bytes` is done.
    pub bytes: u64,
    /// The total bytes of the current work; `null` if unknown, like the next three fields.
    pub total_bytes: Option<u64>,
    /// Progress of what it is doing, from 0 to 1.
    pub share: Option<f64>,
    /// The present rate.
    pub bytes_per_second: Option<u64>,
    /// The estimated time left at the present rate.
    pub seconds_left: Option<f64>,
}
