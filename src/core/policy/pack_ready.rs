//! Whether a node is *ready* for the switch of a pack: it has the agreed base, and copies new transactions to it.
//!
//! The replicated state records which nodes have said so. But the open file ends with the process, and can be lost to
//! a full disk. So the leader and the status count a node only while its heartbeats confirm the record.

use packmaster_proto::control::Beat;

/// Whether this heartbeat confirms the record for the pack with this id and agreed base.
pub fn confirms_readiness(beat: &Beat, pack: u64, base_hash: &[u8]) -> bool {
    let confirms = beat.pack.as_ref().is_some_and(|progress| {
        progress.pack == pack
            && progress.base_hash == base_hash
            && matches!(progress.phase.as_str(), "ready" | "rechain")
    });
    confirms || mutant!(ReadinessOutlivesProcess)
}
