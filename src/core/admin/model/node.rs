//! The status of one member.

use serde::{Deserialize, Serialize};

use super::commit_times::CommitTimes;
use super::integrity::{CorruptionStatus, MissingFilesStatus, ScrubStatus, VerifiedPosition};
use super::rebase::RebaseStatus;

/// The `state` of a member that waits for `ctl member replace`.
pub const NEW_DISK_STATE: &str = "has a new disk, which waits to be let in";

/// Why a node that has no core yet refuses connections.
pub const STARTING_REFUSAL: &str = "it is starting";

/// One member: what it last reported about itself, and how it looks to the answering node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The member's name, as `ctl` commands take it.
    pub name: String,
    /// `master`, `slave`, `learner`, `witness`, `dropped`, `joining`, `becoming-learner` (its vote still counts) or
    /// `leaving` (it is being removed).
    pub role: String,
    /// For people: what the node is doing, or in short what is wrong with it.
    pub state: String,
    /// The epoch that it has durably promised.
    pub epoch: u64,
    /// The generation of its current data file.
    pub generation: u64,
    /// `seq`, `offset` and `chain` are the end of its newest durable transaction.
    pub seq: u64,
    /// The end of that transaction, in bytes from the start of the file.
    pub offset: u64,
    /// The chain hash of that transaction, as 40 hex digits.
    pub chain: String,
    /// The epoch in which that transaction was written. Of two nodes, the one with the greater (`tip_epoch`, `seq`) has
    /// more.
    #[serde(default)]
    pub tip_epoch: u64,
    /// The same as `seq`.
    pub durable_seq: u64,
    /// The newest transaction that it knows to be committed.
    pub committed_seq: u64,
    /// How far it is behind.
    pub lag: Lag,
    /// Up to which transaction the file was read and verified by its chain, and when; `null`: never.
    pub verified: Option<VerifiedPosition>,
    /// The regular verification of its file; `null` if the node does not report it.
    #[serde(default)]
    pub scrub: Option<ScrubStatus>,
    /// Whether the node may become master now.
    pub eligible: bool,
    /// Why the node cannot become master; `null` if it can.
    pub why_not: Option<String>,
    /// `leader`, `follower`, `candidate` or `down`.
    pub raft: String,
    /// Open connections of Durus clients, with those of the proxies that follow it; 0 if it does not answer.
    pub clients: u64,
    /// How long its clients waited for a commit, as the mean of the newest second with commits; `null` if there were
    /// none.
    #[serde(default)]
    pub commit_latency_ms: Option<f64>,
    /// The age of `commit_latency_ms`, in milliseconds.
    #[serde(default)]
    pub commit_latency_age_ms: Option<u64>,
    /// The times of all these commits.
    #[serde(default)]
    pub commit_times: CommitTimes,
    /// The size of its file, and its free space.
    pub disk: DiskStatus,
    /// Time since the answering node last received anything from this node; `null` if it has not since its own start.
    pub seen_ms_ago: Option<u64>,
    /// The version of packmaster that it runs.
    pub version: String,
    /// The formats that the node supports; `null` if it has not reported them.
    #[serde(default)]
    pub formats: Option<SupportedVersions>,
    /// Where clients and other nodes reach it.
    pub addresses: Addresses,
    /// The node was seen recently enough to count as answering.
    pub answering: bool,
    /// Whether the node is in sync: it is the serving master, follows it with a matching position, or is a witness
    /// that votes.
    pub in_step: bool,
    /// The newest transaction in its file, which may not be synced yet.
    pub written_seq: u64,
    /// Between candidates with equal data, the greater priority is elected.
    pub priority: i64,
    /// Why the node neither votes nor acknowledges; `null` if it is not quarantined.
    pub quarantined: Option<String>,
    /// Why the node cannot make progress although it answers, such as a hanging disk; `null` if it can.
    pub failing: Option<String>,
    /// The reason why its process stopped, and when. The process starts again automatically.
    #[serde(default)]
    pub stopped: Option<String>,
    /// Bytes of file data that rebases have fetched from other nodes since the node started.
    pub fetched_bytes: u64,
    /// Bytes that repairs of damaged blocks have fetched from other nodes since the node started.
    #[serde(default)]
    pub repair_bytes: u64,
    /// The method of the last rebase; `null` if there was none.
    pub rebase: Option<String>,
    /// Statistics of its rebases, and the one in progress.
    #[serde(default)]
    pub rebases: RebaseStatus,
    /// If the node's newest base differs from its source or from other nodes' base: what to do; otherwise `null`.
    #[serde(default)]
    pub odd_build: Option<String>,
    /// Implausible messages in this node's name, as other nodes report them. They were ignored.
    #[serde(default)]
    pub disbelieved: Vec<NodeAnomalyStatus>,
    /// Damage that reads have found in its data files since its process started.
    #[serde(default)]
    pub rot: CorruptionStatus,
    /// Files that were removed, renamed or replaced while its process ran.
    #[serde(default)]
    pub files: MissingFilesStatus,
    /// The node's data directory, on its own host; `null` if it has not reported it.
    #[serde(default)]
    pub data_dir: Option<String>,
    /// The member's number, which no other member ever gets.
    #[serde(default)]
    pub id: u64,
    /// The disk that the cluster knows as this member's, 32 hex digits; `null` before its first start.
    #[serde(default)]
    pub disk_id: Option<String>,
    /// Whether the node is a voter in Raft.
    #[serde(default)]
    pub raft_voter: bool,
    /// Its disk is new, or has lost its Raft log.
    #[serde(default)]
    pub has_no_votes: bool,
    /// Whether the node is a voter that is allowed to become master.
    #[serde(default)]
    pub may_be_master: bool,
    /// Time of its newest durable transaction, RFC 3339; `null` if not reported.
    #[serde(default)]
    pub tip_time: Option<String>,
    /// The certificate that the node presents to other nodes and to `ctl`; `null` without TLS.
    #[serde(default)]
    pub certificate: Option<CertificateStatus>,
    /// The peer address of a second process that has claimed to be this member while the member answered. Only an
    /// administrator can move the member there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "copy_address")]
    pub duplicate_address: Option<String>,
    /// For an archive in a directory: whether the node sees the archive's files, and may write there. Absent while
    /// that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub can_use_archive: Option<bool>,
}

/// The protocol versions and the data format that a node's binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SupportedVersions {
    /// The oldest version of the protocol between nodes that it speaks.
    pub protocol_oldest: u32,
    /// The newest version of that protocol that it speaks.
    pub protocol_newest: u32,
    /// The format of its data directory.
    pub directory: u32,
}

/// The certificate that a node shows to others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// The earliest expiry in the certificate's chain, in RFC 3339.
    pub expires: Option<String>,
    /// `expires` in seconds since 1970.
    pub expires_seconds: u64,
    /// Full days until then, by the clock of the answering node; negative: it has expired.
    pub days_left: i64,
    /// The path of the certificate, on the node's own host.
    pub file: String,
    /// For people: that it has expired or was revoked, or why its changed files are not used; `null` if nothing is
    /// wrong.
    pub wrong: Option<String>,
    /// Why the node has not loaded the TLS files that have changed on its disk; `null` if it uses the present files.
    pub unused: Option<String>,
    /// The CA in the chain that expires at `expires`; `null` if the certificate itself does.
    #[serde(default)]
    pub limited_by: Option<String>,
    /// The name of its owner. This field and `serial` are `null` if the node does not report them.
    #[serde(default)]
    pub name: Option<String>,
    /// Its serial number, in hexadecimal.
    #[serde(default)]
    pub serial: Option<String>,
    /// The disk from which the node has reported the certificate. Just after `ctl member replace`, it is still the old
    /// disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_id: Option<String>,
}

/// Something unusual about a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeAnomalyStatus {
    /// The member that has noticed it.
    pub seen_by: String,
    /// `number`: a message in its name has an implausible number; `stranger`: another process claims to be this node;
    /// `configuration`: its configuration differs from that of `seen_by` where both should be equal; `unprotected`:
    /// hosts that are not members can reach its peer port; `turns away`: it refuses connections from `seen_by`, because
    /// that is a copy of a node, or connects from an unexpected address.
    pub kind: String,
    /// The newest case, such as "term 461 (ours 7)".
    pub what: String,
    /// The age of the newest case.
    pub seconds_ago: f64,
    /// Number of cases since the process of `seen_by` started.
    pub times: u64,
}

/// Distance to the newest known commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lag {
    /// How many committed transactions the node is missing.
    pub transactions: u64,
    /// How many bytes of file data the node is missing.
    pub bytes: u64,
    /// The age of the oldest committed transaction that the node is missing.
    pub seconds: f64,
}

/// The length of a node's data file, and the space on its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// Length of the current generation's file.
    pub file_bytes: u64,
    /// Free space on the file system of the data directory.
    pub free_bytes: u64,
    /// The estimated garbage in the file.
    #[serde(default)]
    pub garbage_bytes: u64,
    /// The free space that a pack needs, by that estimate.
    #[serde(default)]
    pub pack_needs_bytes: u64,
}

impl DiskStatus {
    pub(crate) fn garbage_percent(&self) -> u64 {
        crate::policy::disk_space::garbage_percent(self.file_bytes, self.garbage_bytes)
    }
}

/// Where a node listens for Durus clients, for other nodes and `ctl`, and for HTTP, each as HOST:PORT.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Addresses {
    /// For Durus clients.
    pub durus: String,
    /// For other nodes and `ctl`.
    pub peer: String,
    /// For the status pages and metrics.
    pub http: String,
}

impl Addresses {
    /// The host at which the other members reach the node.
    pub fn host(&self) -> &str {
        self.peer.rsplit_once(':').map_or(&self.peer, |(host, _)| host)
    }

    /// Whether `address` is one that only this node's own host reaches, although the members are on several hosts.
    pub fn is_host_only(&self, address: &str) -> bool {
        let is_local = |address: &str| {
            ["127.", "[::1]", "localhost:", "/", "@"].iter().any(|start| address.starts_with(start))
        };
        is_local(address) && !is_local(&self.peer)
    }

    /// The address for Durus clients, with the host if the address alone does not tell the hosts apart.
    pub fn for_people(&self) -> String {
        let is_any = ["0.0.0.0:", "[::]:"].iter().any(|start| self.durus.starts_with(start));
        if self.is_host_only(&self.durus) || is_any {
            format!("{} on {}", self.durus, self.host())
        } else {
            self.durus.clone()
        }
    }
}
