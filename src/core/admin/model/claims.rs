//! What a status claims about the cluster, and on which grounds. `status/claims.rs` has the rules.

use serde::{Deserialize, Serialize};

/// What the answering node knows about one claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// Recent reports show that it is true.
    Proved,
    /// Recent reports show that it is false.
    Disproved,
    /// The reports do not decide it.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Certainty {
    /// The same word as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Certainty::Proved => "proved",
            Certainty::Disproved => "disproved",
            Certainty::Unknown => "unknown",
        }
    }
}

/// `claims` in the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Every acknowledged commit is on the disk of a running voter.
    pub commits_are_safe: Certainty,
    /// A master serves, and has the voters that a commit needs.
    pub takes_commits: Certainty,
    /// `survives_failures` is at least 1, and commits also continue without any one of several hosts.
    pub survives_failure: Certainty,
    /// `if_master_died.winner` would take over.
    pub has_successor: Certainty,
    /// `nodes` lists the present members.
    pub members_are_current: Certainty,
}

impl Claims {
    /// Each claim with its name in the JSON.
    pub fn by_name(&self) -> [(&'static str, Certainty); 5] {
        [
            ("commits_are_safe", self.commits_are_safe),
            ("takes_commits", self.takes_commits),
            ("survives_failure", self.survives_failure),
            ("has_successor", self.has_successor),
            ("members_are_current", self.members_are_current),
        ]
    }
}

/// `grounds` in the status: why the claims have their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grounds {
    /// Where the acknowledged commits are.
    pub data: DataSafety,
    /// Why the answering node cannot judge the cluster; `null` if it can.
    pub exclusion: Option<Exclusion>,
    /// Voters that share one of several hosts, and without which commits would stop.
    pub voters_on_one_host: Vec<String>,
    /// Proxies that reach only one node, and so would not survive a failure that the nodes survive.
    #[serde(default)]
    pub proxies_with_sole_node: Vec<String>,
}

/// Where the acknowledged commits are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataSafety {
    /// A majority of the voters is in sync.
    OnMajority,
    /// Every majority includes a voter that answers and has lost nothing.
    OnRunningVoters,
    /// The only data voter answers, and has lost nothing.
    OneCopy,
    /// A master may have acknowledged commits alone, with durability `local`.
    AtRisk,
    /// Too many of the voters that answer have damaged files.
    Damaged,
    /// Acknowledged commits are missing from the cluster's history.
    Lost,
    /// Commits may be only on disks that are gone, or that the answering node does not hear.
    #[default]
    #[serde(other)]
    Unconfirmed,
}

impl DataSafety {
    /// The value of `commits_are_safe`.
    pub(crate) fn certainty(self) -> Certainty {
        use DataSafety::*;
        match self {
            OnMajority | OnRunningVoters | OneCopy => Certainty::Proved,
            AtRisk | Damaged | Unconfirmed => Certainty::Unknown,
            Lost => Certainty::Disproved,
        }
    }
}

/// Why a node does not learn what the cluster decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exclusion {
    /// Its disk is not the one that the cluster knows.
    NewDisk,
    /// It has lost its Raft log.
    NoRaftLog,
    /// Its disk was reset to an earlier state.
    OutdatedDisk,
    /// Its Raft log and the leader's differ in what is committed, because one of the two disks was reset.
    OtherHistory,
    /// A rescue has replaced its cluster.
    ClusterReplaced,
    /// Most voters refuse its connections. A reason that only a newer version knows counts as this one.
    #[serde(other)]
    Refused,
}
