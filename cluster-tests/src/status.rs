//! The output of `ctl status --output json`, read by its documented fields as a script would read it. The types are
//! separate from packmaster's own, so that tests notice a field that changes its name or type.

use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    pub version: u32,
    pub cluster: String,
    pub cluster_id: Option<String>,
    /// `healthy`, `degraded` or `unavailable`.
    pub verdict: String,
    pub summary: String,
    pub survives_failures: u32,
    pub epoch: u64,
    pub generation: Option<Generation>,
    pub master: Option<String>,
    pub raft_leader: Option<String>,
    pub durability: String,
    pub paused: bool,
    pub pack: Option<serde_json::Value>,
    pub pack_again: Option<String>,
    pub nodes: Vec<Node>,
    pub next: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Generation {
    pub number: u64,
    /// 40 hex digits.
    pub base_hash: String,
    pub cut_seq: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Node {
    pub name: String,
    /// `master`, `slave`, `learner` or `witness`.
    pub role: String,
    pub state: String,
    pub answering: bool,
    pub in_step: bool,
    pub epoch: u64,
    pub generation: u64,
    pub seq: u64,
    pub offset: u64,
    /// 40 hex digits.
    pub chain: String,
    pub written_seq: u64,
    pub durable_seq: u64,
    pub committed_seq: u64,
    pub eligible: bool,
    pub why_not: Option<String>,
    pub raft: String,
    pub clients: u64,
    pub seen_ms_ago: Option<u64>,
    /// Bytes of file data that the node has received for rebases.
    pub fetched_bytes: u64,
    /// The method of the last rebase.
    pub rebase: Option<String>,
    pub rebases: Rebases,
    pub rot: Rot,
    /// None without TLS.
    pub certificate: Option<Certificate>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Certificate {
    /// In seconds since 1970.
    pub expires_seconds: u64,
    pub days_left: i64,
    pub wrong: Option<String>,
}

/// Damaged blocks of 4 KiB that reads have found in the node's data files.
#[derive(Clone, Debug, Deserialize)]
pub struct Rot {
    pub found_blocks: u64,
    pub repaired_blocks: u64,
    pub vouched_blocks: u64,
    pub unrepaired: Vec<serde_json::Value>,
}

/// How the node has moved to newer generations, by method.
#[derive(Clone, Debug, Deserialize)]
pub struct Rebases {
    pub local: RebaseMethod,
    pub tail: RebaseMethod,
    pub base: RebaseMethod,
    pub reused_bytes: u64,
    pub refused_bytes: u64,
    pub last: Option<LastRebase>,
    pub now: Option<RebaseNow>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
pub struct RebaseMethod {
    pub finished: u64,
    pub wire_bytes: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct LastRebase {
    pub method: String,
    pub generation: u64,
    pub wire_bytes: u64,
    pub seconds: f64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct RebaseNow {
    pub method: String,
    pub generation: u64,
    pub doing: String,
    pub bytes: u64,
    pub total_bytes: Option<u64>,
    pub share: Option<f64>,
    pub bytes_per_second: Option<u64>,
    pub seconds_left: Option<f64>,
}

impl Status {
    pub fn node(&self, name: &str) -> &Node {
        let found = self.nodes.iter().find(|node| node.name == name);
        found.unwrap_or_else(|| panic!("the status has no node {name}: {self:#?}"))
    }

    pub fn is_healthy(&self) -> bool {
        self.verdict == "healthy"
    }

    /// Whether all nodes report the same durable and committed file, and no pack is about to replace it. (A pack
    /// continues after the client that asked for it has disconnected.)
    pub fn is_level(&self) -> bool {
        let current = self.generation.as_ref().map(|generation| generation.number);
        let packing = self.pack.is_some() || self.pack_again.is_some();
        let place = |node: &Node| (node.generation, node.seq, node.offset, node.chain.clone());
        // While the answering node syncs the last commit, only its `written_seq` may show that commit: the other rows
        // come from heartbeats, which can be older.
        let settled =
            |node: &Node| [node.written_seq, node.durable_seq, node.committed_seq] == [node.seq; 3];
        let nodes: Vec<&Node> = self.nodes.iter().filter(|node| node.role != "witness").collect();
        !packing
            && nodes.iter().all(|node| settled(node) && Some(node.generation) == current)
            && nodes.windows(2).all(|pair| place(pair[0]) == place(pair[1]))
    }
}
