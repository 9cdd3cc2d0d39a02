//! The integrity of a node's files: verification, damage and repairs.

use serde::{Deserialize, Serialize};

/// How far a node has verified its data file by the chain, and when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VerifiedPosition {
    /// The last transaction that was verified.
    pub seq: u64,
    /// When the file was verified, in RFC 3339.
    pub at: Option<String>,
    /// The age of the verification, by the clocks of that node and of the answering node.
    #[serde(default)]
    pub seconds_ago: f64,
}

/// The regular verification of a node's whole data file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// True also if a verification was requested and is about to begin.
    pub running: bool,
    /// Progress of the running verification, from 0 to 100.
    pub percent: f64,
    /// What the last complete verification of the current file found; `null` if nothing was wrong.
    pub found: Option<String>,
}

/// Files of a node that were removed, renamed or replaced while its process ran (`storage::file_check`).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MissingFilesStatus {
    /// Files recreated since the node's process started.
    pub restored: u64,
    /// Why the node's data file cannot be recreated, so that nothing written to it counts; `null` if it exists.
    pub nameless: Option<String>,
    /// Why other files cannot be recreated; `null` if they exist.
    pub failed: Option<String>,
}

/// Damage that reads have found in a node's data files since its process started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CorruptionStatus {
    /// Number of damaged blocks of 4 KiB.
    pub found_blocks: u64,
    /// Blocks that were rewritten with verified bytes.
    pub repaired_blocks: u64,
    /// Blocks where the file was right and the stored checksum was wrong.
    pub vouched_blocks: u64,
    /// Damaged blocks that are not repaired yet, by generation.
    pub unrepaired: Vec<UnrepairedBlocks>,
}

/// All unrepaired blocks of 4 KiB in one data file of a node. They need not be adjacent, and the reason is that of the
/// first one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnrepairedBlocks {
    /// The generation of the damaged file.
    pub generation: u64,
    /// Offset of the first of these blocks, in bytes.
    pub offset: u64,
    /// How many blocks of 4 KiB are damaged.
    pub blocks: u64,
    /// The reason why it is not repaired yet.
    pub why: String,
    /// Names of the nodes that may have the data and have not provided it yet.
    pub waits_for: Vec<String>,
    /// What the blocks hold.
    #[serde(default)]
    pub content: DamageExaminationStatus,
}

/// What damaged blocks hold. A node examines that when no other node can repair them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DamageExaminationStatus {
    /// The repair is still expected to succeed.
    Repairing,
    /// The examination runs.
    Examining,
    /// A pack needs none of the bytes in the blocks, and removes them.
    Garbage,
    /// A pack needs some of the bytes in the blocks, or nothing proves that it does not.
    Needed,
    /// The file is not the current one, or the node's version does not say.
    #[default]
    #[serde(other)]
    Unknown,
}

impl UnrepairedBlocks {
    /// As a sentence for people.
    pub fn text(&self) -> String {
        let UnrepairedBlocks { offset, generation, .. } = self;
        let blocks = match self.blocks {
            1 => format!("the block at offset {offset} of generation {generation} does"),
            more => format!("{more} blocks from offset {offset} on of generation {generation} do"),
        };
        let waits = if self.waits_for.is_empty() {
            String::new()
        } else {
            format!("; waiting for {}", self.waits_for.join(", "))
        };
        format!("{blocks} not match{waits} ({})", self.why)
    }
}
