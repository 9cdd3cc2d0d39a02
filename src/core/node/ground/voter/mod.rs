//! This node's promises, and whether it may vote and acknowledge.

mod acquittal;
pub mod amnesia_check;
pub mod barrier;
mod disks;
pub mod fence;
pub mod new_disk;
pub mod outdated;
pub mod rejoin;

use packmaster_proto::control::{Quarantine, QuarantineCause};
use serde::{Deserialize, Serialize};

use crate::delays::Retry;
use crate::node::ground::voter::amnesia_check::AmnesiaCheck;
use crate::storage::loss::LossBound;
use crate::types::{Epoch, NodeId};

/// What an administrator can do about a node whose disk has forgotten its promises or its votes. Messages add this
/// after a full stop.
pub const REMEDY: &str = "Leave this node running: it usually comes back by itself as soon as the other nodes have a Raft leader. If it \
    does not although they have one, move its data directory away, start the node with an empty one, and let it in with \
    `packmaster ctl member replace`. If they have none, see `packmaster ctl status`";

/// What this node has promised, and the reasons why it may not vote or acknowledge at present.
#[derive(Serialize, Deserialize)]
pub struct Voter {
    /// The newest epoch that this node has promised: it takes nothing of older epochs. A crash can undo everything
    /// after `promise_durable`.
    pub promised: Epoch,
    pub promise_durable: Epoch,
    /// The Raft leader that waits for this node's position in this epoch. It gets the report when the promise is
    /// durable.
    pub fence_asked_by: Option<(Epoch, NodeId)>,
    /// This node cannot trust its own file or promises, so it neither votes nor acknowledges.
    pub quarantined: Option<Quarantine>,
    /// This node has forgotten what it promised or acknowledged. A mark on its disk (`AMNESIAC`) tells later processes.
    pub amnesiac: bool,
    /// That mark cannot be a mistake of 0.2.0 (`acquittal`).
    pub amnesia_confirmed: bool,
    /// This node's cluster was given up, and has a successor.
    pub succeeded: bool,
    /// The disk has no Raft log that remembers what this node has voted for. Until the leader has sent the state after this node's
    /// `Rejoin`, this node takes no part.
    pub rejoins: bool,
    /// The reason is that the disk has never taken part in a cluster (`new_disk`).
    pub is_new: bool,
    /// Somebody belongs to a cluster already, so this node must not form another one.
    pub cluster_found: bool,
    /// The disk has lost the promise. Until there is a new one, this node takes no part in replicating data. It does vote in Raft.
    pub lost_promise: Option<LostPromise>,
    /// Runs after a start. Until it has ended, this node takes no part, since the others may know of promises that this
    /// disk lacks.
    pub amnesia_check: Option<AmnesiaCheck>,
    /// This disk has lost data that this node may have acknowledged. Until all of it is restored, nothing that this
    /// node acknowledges counts.
    pub recovering: Option<LossBound>,
    /// While recovering: this node has everything that the master of this epoch has announced. Only a later epoch
    /// proves that nothing is missing.
    pub awaits_epoch: Option<Epoch>,
    /// While recovering without a master: no node that answers has intact bytes for the damaged file at this offset.
    pub unrestored_at: Option<u64>,
}

/// How far the replacement of a lost promise has come (`barrier`).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum LostPromise {
    /// Raft has not yet shown which epoch it can have been for.
    Unknown { barrier_proposed: Retry },
    /// A new one is being written.
    Written,
}

impl Voter {
    /// From now on this node neither votes nor acknowledges. `why` is a text for administrators. Its part before the
    /// first colon or full stop must name the cause, since it is also shown alone.
    pub fn quarantine(&mut self, cause: QuarantineCause, why: String) {
        self.quarantined = Some(Quarantine { cause: cause.into(), why });
    }

    /// The reason, for administrators. Empty if this node is not quarantined.
    pub fn why_quarantined(&self) -> &str {
        self.quarantined.as_ref().map_or("", |it| &it.why)
    }
}
