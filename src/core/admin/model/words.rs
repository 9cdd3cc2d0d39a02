//! The words in the JSON of a status, as types. Its fields are texts, since a newer node may use other words.

use packmaster_proto::control::OddityKind;

use super::{NEW_DISK_STATE, NodeAnomalyStatus, NodePackProgress, NodeStatus, Status};
use crate::control::PackObstacle;
use crate::replication::quorum::Durability;

/// What a member does at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    /// The elected voter.
    Master,
    /// Any other data voter that counts.
    Slave,
    /// Has the data, and does not vote.
    Learner,
    /// Votes in Raft, and has no data.
    Witness,
    /// Is to vote, and does not count yet.
    Joining,
    /// A voter without which the other voters continue, with the help of a witness.
    Dropped,
    /// Is to be a learner, and its vote still counts.
    BecomingLearner,
    /// Is being removed.
    Leaving,
}

impl NodeRole {
    /// The value of `NodeStatus::role`.
    pub fn name(self) -> &'static str {
        match self {
            NodeRole::Master => "master",
            NodeRole::Slave => "slave",
            NodeRole::Learner => "learner",
            NodeRole::Witness => "witness",
            NodeRole::Joining => "joining",
            NodeRole::Dropped => "dropped",
            NodeRole::BecomingLearner => "becoming-learner",
            NodeRole::Leaving => "leaving",
        }
    }
}

pub(in crate::admin) fn anomaly_kind_name(kind: OddityKind) -> &'static str {
    match kind {
        OddityKind::Number => "number",
        OddityKind::Stranger => "stranger",
        OddityKind::Configuration => "configuration",
        OddityKind::Unprotected => "unprotected",
        OddityKind::OtherAuthority => "other authority",
        OddityKind::TurnsAway
        | OddityKind::IsStarting
        | OddityKind::RefusesCertificate
        | OddityKind::RefusesAsExpired
        | OddityKind::IsRevoked
        | OddityKind::HasEarlierMembers => "turns away",
    }
}

impl Status {
    /// Whether the setting `durability` has this value.
    pub fn has_durability(&self, durability: Durability) -> bool {
        self.durability == durability.name()
    }
}

impl NodeStatus {
    /// `state` as people read it. The JSON keeps the values that scripts and older versions compare.
    pub fn state_in_words(&self) -> &str {
        match self.state.as_str() {
            "open" => "serving",
            "elected, opening" => "elected, not serving yet",
            "in step" => "in sync",
            "not in step" => "not in sync",
            NEW_DISK_STATE => "has a new disk; needs `ctl member replace`",
            other => other,
        }
    }

    /// Whether the node is the Raft leader.
    pub fn is_raft_leader(&self) -> bool {
        self.raft == "leader"
    }

    /// Whether the node has this role.
    pub fn is(&self, role: NodeRole) -> bool {
        self.role == role.name()
    }

    /// Whether the node is the master or a slave.
    pub fn is_data_voter(&self) -> bool {
        self.is(NodeRole::Master) || self.is(NodeRole::Slave)
    }

    /// Whether the node has completed all steps towards its role, and is in sync.
    pub fn has_its_role(&self) -> bool {
        let counts = (self.is_data_voter() || self.is(NodeRole::Witness)) && self.raft_voter;
        self.in_step && (counts || self.is(NodeRole::Learner))
    }
}

impl NodeAnomalyStatus {
    /// Whether the report is of this kind.
    pub fn is(&self, kind: OddityKind) -> bool {
        self.kind == anomaly_kind_name(kind)
    }
}

impl NodePackProgress {
    /// The phase without the reason that may follow it.
    pub fn phase_name(&self) -> &str {
        PackObstacle::phase_name(&self.phase)
    }

    /// Whether the pack has failed on this node.
    pub(in crate::admin) fn has_failed(&self) -> bool {
        matches!(PackObstacle::parse_from_phase(&self.phase), Some(PackObstacle::Failed(_)))
    }
}
