//! Why a node may take no part, and all transitions between these states ([`Voter::change`]).
//!
//! A disk loses its Raft log, its promise and its data separately, and each comes back in its own way and at its own time. The
//! amnesia check runs meanwhile, and may end the trust in what is left. So these are separate states, and not one.

use packmaster_proto::control::{Quarantine, QuarantineCause};
use serde::{Deserialize, Serialize};

use super::Voter;
use crate::delays::Retry;

/// Whether this node can trust its own file and promises. Unless it can, it neither votes nor acknowledges.
#[derive(Serialize, Deserialize)]
pub enum Trust {
    Sound,
    /// Only this process knows of it.
    Quarantined(Quarantine),
    /// The disk has the mark `AMNESIAC`, which may be a mistake of 0.2.0 (`legacy_quarantine`).
    Suspected(Quarantine),
    /// It has forgotten what it promised or acknowledged. `AMNESIAC` and `CONFIRMED` tell later processes (`outdated`).
    Amnesiac(Quarantine),
    /// The same, because its cluster was given up, and has a successor.
    Superseded(Quarantine),
}

/// Whether the Raft log remembers what this node has voted for. Unless it does, the node takes no part.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftMemory {
    Kept,
    /// It waits for the leader's state (`rejoin`).
    Lost,
    /// The disk has never taken part in a cluster, and may help to form one (`new_disk`).
    New,
    /// The same, but there is a cluster already, so it waits to be let in.
    Newcomer,
}

/// How far the replacement of a lost promise has come (`barrier`).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum LostPromise {
    /// Raft has not yet shown which epoch it can have been for.
    Unknown { barrier_proposed: Retry },
    /// A new one is being written.
    Written,
}

/// What has happened. Texts are for administrators. Their part before the first colon or full stop must name the cause, since it is
/// also shown alone.
pub enum Change {
    /// The node was asked to cut off committed data. Marks on the disk stay.
    Contradicted(String),
    /// An accusation stands.
    Forgot(String),
    /// A rescue has begun another cluster from this one.
    GivenUp(String),
    /// A mark that was only suspected is disproved.
    Acquitted,
    /// The amnesia check has ended.
    Checked,
    /// A node that belongs to a cluster has connected to this new one.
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
    pub fn change(&mut self, change: Change) {
        let because = |cause: QuarantineCause, why| Quarantine { cause: cause.into(), why };
        let forgotten = |why| because(QuarantineCause::Forgotten, why);
        match change {
            Change::Contradicted(why) => {
                let same_marks = match self.trust {
                    Trust::Sound | Trust::Quarantined(_) => Trust::Quarantined,
                    Trust::Suspected(_) => Trust::Suspected,
                    Trust::Amnesiac(_) => Trust::Amnesiac,
                    Trust::Superseded(_) => Trust::Superseded,
                };
                self.trust = same_marks(because(QuarantineCause::Contradicted, why));
            }
            Change::Forgot(why) => self.trust = Trust::Amnesiac(forgotten(why)),
            Change::GivenUp(why) => self.trust = Trust::Superseded(forgotten(why)),
            Change::Acquitted => self.trust = Trust::Sound,
            Change::Checked => self.amnesia_check = None,
            Change::ClusterFound => self.raft_log = RaftMemory::Newcomer,
            Change::Founded => {
                self.raft_log = RaftMemory::Kept;
                (self.lost_promise, self.amnesia_check) = (None, None);
            }
            Change::Rejoined => self.raft_log = RaftMemory::Kept,
            Change::BarrierApplied => self.lost_promise = Some(LostPromise::Written),
            Change::PromiseReplaced => self.lost_promise = None,
        }
    }

    pub fn quarantined(&self) -> Option<&Quarantine> {
        use Trust::{Amnesiac, Quarantined, Sound, Superseded, Suspected};
        match &self.trust {
            Sound => None,
            Quarantined(why) | Suspected(why) | Amnesiac(why) | Superseded(why) => Some(why),
        }
    }

    /// The reason, for administrators. Empty if this node is not quarantined.
    pub fn why_quarantined(&self) -> &str {
        self.quarantined().map_or("", |it| &it.why)
    }

    /// Whether the disk is to have the mark `AMNESIAC`.
    pub fn is_amnesiac(&self) -> bool {
        !matches!(self.trust, Trust::Sound | Trust::Quarantined(_))
    }

    /// Whether it is to have `CONFIRMED`, too.
    pub fn is_rollback_confirmed(&self) -> bool {
        matches!(self.trust, Trust::Amnesiac(_) | Trust::Superseded(_))
    }

    pub fn rejoins(&self) -> bool {
        self.raft_log != RaftMemory::Kept
    }

    pub fn is_new(&self) -> bool {
        matches!(self.raft_log, RaftMemory::New | RaftMemory::Newcomer)
    }
}
