//! The JSON that scripts rely on, field by field.
//!
//! Fields may be added, but never changed. Every field is always present. Unknown values are `null`.

use serde::{Deserialize, Serialize};

use super::listings::generations::RetainedFiles;
use super::status::durability::DurabilityStatus;
use crate::next_step::NextStep;

mod claims;
mod commit_times;
mod integrity;
mod node;
mod pack;
mod rebase;
pub mod sentences;
pub mod words;

pub use claims::Certainty;
pub(crate) use claims::{Claims, DataSafety, Exclusion, Grounds};
pub use commit_times::{CommitTimes, SlowCommit};
pub use integrity::DamageExaminationStatus;
pub(crate) use integrity::{
    CorruptionStatus, MissingFilesStatus, ScrubStatus, UnrepairedBlocks, VerifiedPosition,
};
pub(crate) use node::{Addresses, CertificateStatus, Lag};
pub use node::{
    DiskStatus, NEW_DISK_STATE, NodeAnomalyStatus, NodeStatus, STARTING_REFUSAL, SupportedVersions,
};
pub use pack::{NodePackProgress, PackStatus};
pub use rebase::RebaseStatus;
pub(crate) use rebase::{LastRebase, RebaseMethodStatus, RunningRebaseStatus};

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
    /// The serving master, which takes commits; `null` if there is none.
    pub master: Option<String>,
    /// The member that leads Raft; `null` if the answering node knows of none.
    pub raft_leader: Option<String>,
    /// `majority`, `all` or `local`.
    pub durability: String,
    /// How that setting affects commits at present.
    pub durability_now: DurabilityStatus,
    /// No automatic elections until `ctl resume`.
    pub paused: bool,
    /// Pauses, drained nodes and the scheduled promote.
    pub maintenance: super::status::maintenance::MaintenanceStatus,
    /// `null` unless a pack is in progress.
    pub pack: Option<PackStatus>,
    /// Who asked for a pack that an election cancelled and that starts again automatically.
    pub pack_again: Option<String>,
    /// The last promote that the Raft leader was asked for, while its target catches up or after it was cancelled.
    pub promote: Option<PromoteStatus>,
    /// What an election would decide now.
    pub if_master_died: IfMasterDied,
    /// Older generations that are kept only because a member is behind; `null` if there are none.
    pub held_back: Option<RetainedFiles>,
    /// All members, also those that do not answer. But see [`Status::knows_members`].
    pub nodes: Vec<NodeStatus>,
    /// Processes of `packmaster proxy`. They do not affect the verdict.
    pub proxies: super::status::proxies::ProxiesStatus,
    /// Suggested commands, the most urgent first.
    pub next: Vec<String>,
    /// The node that answered.
    pub answered_by: String,
    /// Whether the answering node is cut off.
    pub readiness: super::status::readiness::ReadinessInputs,
    /// How far the newest election has come.
    pub phase: ElectionPhaseStatus,
    /// Number of decisions ever made, which is the number of the newest one in the history.
    pub decisions: u64,
    /// 32 random hex digits that no other cluster has; `null` before the first election. A rescue changes it.
    pub cluster_id: Option<String>,
    /// Pairs of voters that both answer, and of which one does not hear the other or gets no data from it.
    pub broken_links: Vec<[String; 2]>,
    /// The highest level of commands that the cluster has used. A version that does not know it cannot run here.
    pub command_level: u32,
    /// The cluster's own CA; `null` unless `packmaster serve` has created the cluster.
    pub authority: Option<super::status::authority::AuthorityStatus>,
    /// The database is private: hosts that join get a Unix socket for clients, and no port. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// What would be left if all hosts were lost.
    pub backups: super::status::backups::Backups,
    /// The state that the pack in progress restores; `null` if no restore is in progress.
    pub restoring: Option<String>,
    /// Everything that is wrong, the most severe first.
    pub problems: Vec<super::problems::Problem>,
    /// The reason for the verdict, for use below a headline that gives the verdict and says whether data is safe.
    pub explanation: String,
    /// The entries of `next`, in their parts.
    pub steps: Vec<NextStep>,
    /// The versions of the connected proxies, sorted by name.
    pub proxy_versions: Vec<super::status::proxies::ProxyVersion>,
    /// Whether a master serves, and its file has no object. Only in the master's own answer is that up to date.
    pub database_empty: bool,
    /// What the answering node can prove. The verdict and all sentences about the cluster follow from this.
    pub claims: Claims,
    /// The reasons for `claims`.
    pub grounds: Grounds,
    /// How long each member that keeps data needs to catch up.
    pub catch_up: Vec<super::status::catch_up::CatchUpStatus>,
    /// Why the pack in progress, or the next one that is due, waits. For people; `null` if nothing waits.
    pub pack_waits: Option<String>,
}

impl Status {
    /// The row of the member with this name, if there is one.
    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// The row of the node that answered; None only before it is a member.
    pub fn own_node(&self) -> Option<&NodeStatus> {
        self.node(&self.answered_by)
    }

    /// False for a node without a Raft log. Its `nodes` may lack members, and may give them the wrong roles.
    pub fn knows_members(&self) -> bool {
        self.epoch > 0 || !self.own_node().is_some_and(|own| own.has_no_votes)
    }

    /// The row of the serving master, if there is one.
    pub fn master_node(&self) -> Option<&NodeStatus> {
        self.node(self.master.as_deref()?)
    }

    /// The number of the current generation; 0 before the first master was elected.
    pub fn generation_number(&self) -> u64 {
        self.generation.as_ref().map_or(0, |generation| generation.number)
    }
}

/// Whether the cluster takes commits, and whether something is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// A master is serving, and every voter is in sync.
    Healthy,
    /// A master is serving and has a majority, but something is wrong.
    Degraded,
    /// There is no serving master or no majority, or with durability `all` a voter is missing: commits wait.
    Unavailable,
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

/// The state of the mastership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ElectionPhaseStatus {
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
    pub others: Vec<PassedOverCandidate>,
}

/// A node that would not be elected if the master failed now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PassedOverCandidate {
    /// The member's name.
    pub name: String,
    /// What excludes it or ranks it lower, for people.
    pub why: String,
}
