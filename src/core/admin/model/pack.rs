//! The pack in progress.

use serde::{Deserialize, Serialize};

/// The pack in progress, in the whole cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PackStatus {
    /// The generation being made.
    pub generation: u64,
    /// `mark`, `build` or `switch`: the present phase of the pack in the cluster.
    pub phase: String,
    /// When the pack started, in RFC 3339.
    pub since: Option<String>,
    /// Who started it.
    pub asked_by: String,
    /// P, the transaction at which marking began. It is `null` while the master marks, like the next two fields.
    pub pack_seq: Option<u64>,
    /// F, the transaction up to which the new base has the objects.
    pub cut_seq: Option<u64>,
    /// How many objects the pack removes.
    pub dead_objects: Option<u64>,
    /// The hash of the new base, as 40 hex digits; `null` until a node has built the base.
    pub base_hash: Option<String>,
    /// Length of the new base; `null` until a node has built it.
    pub base_bytes: Option<u64>,
    /// The progress of each node.
    pub nodes: Vec<NodePackProgress>,
}

/// How far one node has come with the pack in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodePackProgress {
    /// The member's name.
    pub name: String,
    /// `waiting`, `mark`, `build`, `verify`, `rechain`, `ready`, `differs: ...`, `failed: ...` or `unknown`.
    pub phase: String,
    /// Progress of the current phase. The following fields also refer to that phase.
    pub percent: f64,
    /// Bytes read and written, or re-chained.
    #[serde(default)]
    pub done_bytes: u64,
    /// An estimate of the total bytes; `null` if unknown.
    #[serde(default)]
    pub total_bytes: Option<u64>,
    /// The average rate of this phase; 0 if unknown.
    #[serde(default)]
    pub bytes_per_s: u64,
    /// The time left at the present rate, with what clients add meanwhile; `null` if unknown, or if they add more.
    #[serde(default)]
    pub seconds_left: Option<f64>,
}
