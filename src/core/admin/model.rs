//! The JSON that scripts rely on, field by field.
//!
//! Fields may be added, but never changed. Every field is always present. Unknown values are `null`.

use serde::{Deserialize, Serialize};

use super::durability::DurabilityStatus;
use super::generations::RetainedFiles;

/// `ctl status --output json`, and the HTTP page `/status` of every node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Version of this layout: 1.
    pub version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// The overall health, for scripts and alerts.
    pub verdict: Verdict,
    /// One line that says whether the data is safe and how many more failures the cluster survives.
    pub summary: String,
    /// How many more nodes may fail, whichever they are, without stopping commits.
    pub survives_failures: u32,
    /// The newest epoch in the replicated state.
    pub epoch: u64,
    /// The current generation; `null` before the first master was elected.
    pub generation: Option<GenerationStatus>,
    /// The open master, which takes commits; `null` if there is none.
    pub master: Option<String>,
    /// The member that leads Raft; `null` if the answering node knows of none.
    pub raft_leader: Option<String>,
    /// `majority`, `all` or `local`.
    pub durability: String,
    /// How that setting affects commits at present.
    #[serde(default)]
    pub durability_now: DurabilityStatus,
    /// No automatic elections until `ctl resume`.
    pub paused: bool,
    /// Pauses, drained nodes and the scheduled promote.
    #[serde(default)]
    pub maintenance: super::maintenance::MaintenanceStatus,
    /// `null` unless a pack is in progress.
    pub pack: Option<PackStatus>,
    /// Who asked for a pack that an election cancelled and that starts again automatically.
    pub pack_again: Option<String>,
    /// The last promote that the Raft leader was asked for, while its target catches up or after it was cancelled.
    #[serde(default)]
    pub promote: Option<PromoteStatus>,
    /// What an election would decide now.
    pub if_master_died: IfMasterDied,
    /// Older generations that are kept only because a member is behind; `null` if there are none.
    #[serde(default)]
    pub held_back: Option<RetainedFiles>,
    /// All members, also those that do not answer.
    pub nodes: Vec<NodeStatus>,
    /// Processes of `packmaster proxy`. They do not affect the verdict.
    #[serde(default)]
    pub proxies: super::proxies::ProxiesStatus,
    /// Suggested commands, the most urgent first.
    pub next: Vec<String>,
    /// The node that answered.
    pub answered_by: String,
    /// Whether the answering node is cut off.
    #[serde(default)]
    pub readiness: super::readiness::ReadinessInputs,
    /// How far the newest election has come.
    pub phase: Phase,
    /// Number of decisions ever made, which is the number of the newest one in the history.
    pub decisions: u64,
    /// 32 random hex digits that no other cluster has; `null` before the first election. A rescue changes it.
    #[serde(default)]
    pub cluster_id: Option<String>,
    /// Pairs of voters that both answer, and of which one does not hear the other or gets no data from it.
    #[serde(default)]
    pub broken_links: Vec<[String; 2]>,
    /// The highest level of commands that the cluster has used. A version that does not know it cannot run here.
    #[serde(default)]
    pub command_level: u32,
    /// The cluster's own CA; `null` unless `packmaster serve` has created the cluster.
    #[serde(default)]
    pub authority: Option<super::authority::AuthorityStatus>,
    /// What would be left if all hosts were lost.
    #[serde(default)]
    pub backups: super::backups::Backups,
    /// The state that the pack in progress restores; `null` if no restore is in progress.
    #[serde(default)]
    pub restoring: Option<String>,
}

/// The protocol versions and the data format that a node's binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Formats {
    /// The oldest version of the protocol between nodes that it speaks.
    pub protocol_oldest: u32,
    /// The newest version of that protocol that it speaks.
    pub protocol_newest: u32,
    /// The format of its data directory.
    pub directory: u32,
}

/// Whether the cluster takes commits, and whether something is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// There is an open master, and every voter is in sync.
    Healthy,
    /// There are an open master and a majority, but something is wrong.
    Degraded,
    /// There is no open master or no majority, or with durability `all` a voter is missing: commits wait.
    Unavailable,
}

/// The state of the mastership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// No master was ever elected.
    None,
    /// The epoch is fenced, and no master is elected yet.
    Fencing,
    /// A master is elected, but its epoch start is not committed yet.
    Elected,
    /// The master's epoch start is committed, so it may take commits.
    Open,
}

/// The current generation: which base it has, and since when.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationStatus {
    /// The generation's number, which each pack increments.
    pub number: u64,
    /// The base hash, as 40 hex digits.
    pub base_hash: String,
    /// The transaction up to which the base has the objects; 0 for the first generation.
    pub cut_seq: u64,
    /// When the generation became current, in RFC 3339.
    pub since: Option<String>,
}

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
    pub nodes: Vec<PackNode>,
}

/// How far one node has come with the pack in progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PackNode {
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
    /// The time left at the present rate; `null` if unknown.
    #[serde(default)]
    pub seconds_left: Option<f64>,
}

/// An administrator's request to make a certain node master.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PromoteStatus {
    /// Distinguishes the promotes of one Raft leader.
    pub id: u64,
    /// The member that is to become master.
    pub node: String,
    /// The administrator, as the history names them.
    pub asked_by: String,
    /// Bytes of the master's file that the target does not have yet. The promote begins when this number is small.
    pub lacks_bytes: u64,
    /// Why the promote was cancelled; `null` if it was not.
    pub called_off: Option<String>,
}

/// What would happen if the master failed now: who would be elected, and what would be lost.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IfMasterDied {
    /// The node that would be elected; `null` if no node could take over, and then `others` has the reasons.
    pub winner: Option<String>,
    /// Acknowledged transactions that would be lost; always 0 unless durability is `local`.
    pub transactions_at_risk: u64,
    /// Why the other nodes would not be elected.
    pub others: Vec<Loser>,
}

/// A node that would not be elected if the master failed now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Loser {
    /// The member's name.
    pub name: String,
    /// What excludes it or ranks it lower, for people.
    pub why: String,
}

/// The `state` of a member that waits for `ctl member replace`.
pub const NEW_DISK: &str = "has a new disk, which waits to be let in";

/// Why a node that has no core yet refuses connections.
pub const STARTING: &str = "it is starting";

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
    /// Why it is not eligible; `null` if it is.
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
    /// The size of its file, and its free space.
    pub disk: DiskStatus,
    /// Time since the answering node last received anything from this node; `null` if it has not since its own start.
    pub seen_ms_ago: Option<u64>,
    /// The version of packmaster that it runs.
    pub version: String,
    /// The formats that the node supports; `null` if it has not reported them, as with version 0.1.0.
    #[serde(default)]
    pub formats: Option<Formats>,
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
    /// Why it neither votes nor acknowledges; `null` if it is not quarantined.
    pub quarantined: Option<String>,
    /// Deprecated: the name of `quarantined` in 0.1.0.
    #[serde(default)]
    pub suspect: Option<String>,
    /// Why it cannot make progress; `null` if it can.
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
    /// If the node's newest base differs from that of two other nodes: which base, and what to do; otherwise `null`.
    #[serde(default)]
    pub odd_build: Option<String>,
    /// Implausible messages in this node's name, as other nodes report them. They were ignored.
    #[serde(default)]
    pub disbelieved: Vec<OddityStatus>,
    /// Damage that reads have found in its data files since its process started.
    #[serde(default)]
    pub rot: RotStatus,
    /// Files that were removed, renamed or replaced while its process ran.
    #[serde(default)]
    pub files: FilesStatus,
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
    /// Why its changed files are not used; `null` if they are.
    pub unused: Option<String>,
    /// The CA in the chain that expires at `expires`; `null` if the certificate itself does.
    #[serde(default)]
    pub limited_by: Option<String>,
    /// The name of its owner; `null` if the node does not report it, like the next field.
    #[serde(default)]
    pub name: Option<String>,
    /// Its serial number, in hexadecimal.
    #[serde(default)]
    pub serial: Option<String>,
}

/// Files of a node that were removed, renamed or replaced while its process ran (`storage::file_check`).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FilesStatus {
    /// Files recreated since the node's process started.
    pub restored: u64,
    /// Why the node's data file cannot be recreated, so that nothing written to it counts; `null` if it exists.
    pub nameless: Option<String>,
    /// Why other files cannot be recreated; `null` if they exist.
    pub failed: Option<String>,
}

/// Damage that reads have found in a node's data files since its process started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RotStatus {
    /// Number of damaged blocks of 4 KiB.
    pub found_blocks: u64,
    /// Blocks that were rewritten with verified bytes.
    pub repaired_blocks: u64,
    /// Blocks where the file was right and the stored checksum was wrong.
    pub vouched_blocks: u64,
    /// Damaged blocks that are not repaired yet, by generation.
    pub unrepaired: Vec<Unrepaired>,
}

/// All unrepaired blocks of 4 KiB in one data file of a node. They need not be adjacent, and the reason is that of the
/// first one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Unrepaired {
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
    pub content: DamagedBlockUse,
}

/// What damaged blocks hold. A node examines that when no other node can repair them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DamagedBlockUse {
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

impl Unrepaired {
    /// As a sentence for people.
    pub fn text(&self) -> String {
        let blocks = match self.blocks {
            1 => format!(
                "the block at offset {} of generation {} does",
                self.offset, self.generation
            ),
            more => format!(
                "{more} blocks from offset {} on of generation {} do",
                self.offset, self.generation
            ),
        };
        let waits = if self.waits_for.is_empty() {
            String::new()
        } else {
            format!("; waiting for {}", self.waits_for.join(", "))
        };
        format!("{blocks} not match{waits} ({})", self.why)
    }
}

/// Something unusual about a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OddityStatus {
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
    pub now: Option<RebaseNow>,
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
    /// Deprecated: the name of `method` in 0.1.0.
    #[serde(default)]
    pub rung: String,
    /// The generation that it has reached.
    pub generation: u64,
    /// Bytes fetched from other nodes.
    pub wire_bytes: u64,
    /// How long it took.
    pub seconds: f64,
}

/// A rebase in progress on a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RebaseNow {
    /// `local`, `tail` or `base`; see [`RebaseStatus`].
    pub method: String,
    /// Deprecated: the name of `method` in 0.1.0.
    #[serde(default)]
    pub rung: String,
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

impl DiskStatus {
    pub(crate) fn garbage_percent(&self) -> u64 {
        crate::policy::disk_space::garbage_percent(self.file_bytes, self.garbage_bytes)
    }
}

impl Status {
    /// The row of the member with this name, if there is one.
    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The row of the node that answered; None only before it is a member.
    pub fn own(&self) -> Option<&NodeStatus> {
        self.node(&self.answered_by)
    }
}

impl Verdict {
    /// The same word as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Healthy => "healthy",
            Verdict::Degraded => "degraded",
            Verdict::Unavailable => "unavailable",
        }
    }
}

// The names under which 0.3.0 exported these.
#[doc(hidden)]
pub use self::{
    DamagedBlockUse as Content, OddityStatus as Disbelieved, VerifiedPosition as Verified,
};
