//! Why a node may take no part, and all transitions between these states ([`Voter::change_eligibility`]).
//!
//! A disk can lose its Raft log, its promise and its data separately, and each is recovered in its own way and time.
//! The rollback check runs meanwhile, and may show that the rest cannot be trusted. So these are separate states, not
//! one.

use packmaster_proto::control::{Quarantine, QuarantineCause};
use serde::{Deserialize, Serialize};

use super::Voter;
use crate::delays::RetryTimer;

/// Whether this node can trust its own file and promises. Unless it can, it neither votes nor acknowledges.
#[derive(Serialize, Deserialize)]
pub enum OwnDiskTrust {
    Sound,
    /// Quarantined in memory only: no marker file records it.
    Quarantined(Quarantine),
    /// The disk has the marker file `AMNESIAC`, which 0.2.0 may have written by mistake (`legacy_quarantine`).
    Suspected(Quarantine),
    /// The disk has lost promises or acknowledgements. `AMNESIAC` and `CONFIRMED` record this (`outdated`).
    Amnesiac(Quarantine),
    /// Like `Amnesiac`, but because this node's cluster was abandoned and has a successor.
    Superseded(Quarantine),
}

/// Whether the Raft log remembers what this node has voted for. Unless it does, the node takes no part.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftLogCondition {
    Kept,
    /// The log is lost, and the node waits for the leader's state (`rejoin`).
    Lost,
    /// The disk has never taken part in a cluster, and may help to form one (`new_disk`).
    New,
    /// The disk is new, but there is a cluster already, so the node waits to be admitted.
    Newcomer,
}

/// How far the replacement of a lost promise has come (`barrier`).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum PromiseRecoveryStage {
    /// Raft has not yet shown which epoch the lost promise can have been for.
    Unknown { barrier_proposed: RetryTimer },
    /// A new promise is being written.
    Written,
}

/// An event that changes the node's standing. Texts are for administrators. Their part before the first colon or full
/// stop must name the cause, since it is also shown alone.
pub enum VotingEligibilityChange {
    /// The node was asked to cut off committed data. Marker files on the disk stay.
    Contradicted(String),
    /// An accusation that this node has forgotten something was accepted.
    Forgot(String),
    /// A rescue has created another cluster from this one.
    GivenUp(String),
    /// An unconfirmed marker file `AMNESIAC` is disproved.
    Acquitted,
    /// The rollback check has ended.
    Checked,
    /// A member of an existing cluster has connected to this new node.
    ClusterFound,
    /// All members are new, and this one has stored its first promise.
    Founded,
    /// The leader's state is durable here.
    Rejoined,
    /// A barrier has shown which epoch the lost promise can have been for.
    BarrierApplied,
    /// The new promise is durable, or none is needed.
    PromiseReplaced,
}

impl Voter {
    /// The only place where the standing changes after the start.
    pub fn change_eligibility(&mut self, change: VotingEligibilityChange) {
        use VotingEligibilityChange as Change;
        let because = |cause: QuarantineCause, why| Quarantine { cause: cause.into(), why };
        let forgotten = |why| because(QuarantineCause::Forgotten, why);
        match change {
            Change::Contradicted(why) => {
                let same_marks = match self.disk_trust {
                    OwnDiskTrust::Sound | OwnDiskTrust::Quarantined(_) => OwnDiskTrust::Quarantined,
                    OwnDiskTrust::Suspected(_) => OwnDiskTrust::Suspected,
                    OwnDiskTrust::Amnesiac(_) => OwnDiskTrust::Amnesiac,
                    OwnDiskTrust::Superseded(_) => OwnDiskTrust::Superseded,
                };
                self.disk_trust = same_marks(because(QuarantineCause::Contradicted, why));
            }
            Change::Forgot(why) => self.disk_trust = OwnDiskTrust::Amnesiac(forgotten(why)),
            Change::GivenUp(why) => self.disk_trust = OwnDiskTrust::Superseded(forgotten(why)),
            Change::Acquitted => self.disk_trust = OwnDiskTrust::Sound,
            Change::Checked => self.rollback_check = None,
            Change::ClusterFound => self.raft_log_condition = RaftLogCondition::Newcomer,
            Change::Founded => {
                self.raft_log_condition = RaftLogCondition::Kept;
                self.promise_recovery = None;
                self.rollback_check = None;
            }
            Change::Rejoined => self.raft_log_condition = RaftLogCondition::Kept,
            Change::BarrierApplied => self.promise_recovery = Some(PromiseRecoveryStage::Written),
            Change::PromiseReplaced => self.promise_recovery = None,
        }
    }

    pub fn quarantine(&self) -> Option<&Quarantine> {
        use OwnDiskTrust::{Amnesiac, Quarantined, Sound, Superseded, Suspected};
        match &self.disk_trust {
            Sound => None,
            Quarantined(why) | Suspected(why) | Amnesiac(why) | Superseded(why) => Some(why),
        }
    }

    /// The reason, for administrators. Empty if this node is not quarantined.
    pub fn quarantine_reason(&self) -> &str {
        self.quarantine().map_or("", |quarantine| &quarantine.why)
    }

    /// Whether the disk should have the marker file `AMNESIAC`.
    pub fn has_rollback_marker(&self) -> bool {
        !matches!(self.disk_trust, OwnDiskTrust::Sound | OwnDiskTrust::Quarantined(_))
    }

    /// Whether the disk should also have the marker file `CONFIRMED`.
    pub fn is_rollback_confirmed(&self) -> bool {
        matches!(self.disk_trust, OwnDiskTrust::Amnesiac(_) | OwnDiskTrust::Superseded(_))
    }

    pub fn is_awaiting_raft_log(&self) -> bool {
        self.raft_log_condition != RaftLogCondition::Kept
    }

    pub fn has_new_disk(&self) -> bool {
        matches!(self.raft_log_condition, RaftLogCondition::New | RaftLogCondition::Newcomer)
    }
}
