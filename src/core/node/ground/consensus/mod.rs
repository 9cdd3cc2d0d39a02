//! The Raft driver of this node, and the times of its periodic work.

pub mod control;
pub mod proposal;

use std::collections::BTreeMap;

use packmaster_proto::control::Command;
use serde::{Deserialize, Serialize};

use crate::delays::Retry;
use crate::raft::Driver;
use crate::types::{BootId, NodeId, Now};

/// Times are in microseconds of the monotonic clock.
#[derive(Serialize, Deserialize)]
pub struct Consensus {
    pub driver: Driver,
    pub tick_due_us: u64,
    pub campaign_due_us: Option<u64>,
    /// When a record was last given to the disk; None once the disk has answered.
    pub persist_since: Option<Now>,
    /// When Raft last had nothing more to give to the disk.
    all_given: Now,
    /// When this leader last asked another node to lead.
    yielded: Retry,
    /// The Raft log was last compacted up to this index.
    compacted_index: u64,
    /// A command was proposed since Raft was last polled.
    pub proposed: bool,
    /// Requested packs that this leader has not checked yet.
    pub packs_asked: Vec<Command>,
    /// When this node last announced its disk and addresses to the cluster (`MemberUp`).
    member_up_sent: Retry,
    /// The last change of the members after which the log has said how this node's configuration differs.
    configuration_told: Option<u64>,
    /// Members that have lost their Raft log: the process whose `Rejoin` was applied here.
    pub rejoined: BTreeMap<NodeId, BootId>,
    /// On the leader: when each of them was last helped.
    pub rejoin_helped: BTreeMap<NodeId, Retry>,
}

impl Consensus {
    pub fn new(driver: Driver, now: Now) -> Consensus {
        Consensus {
            driver,
            tick_due_us: now.mono_us,
            campaign_due_us: None,
            persist_since: None,
            all_given: now,
            yielded: Retry::default(),
            compacted_index: 0,
            proposed: false,
            packs_asked: Vec::new(),
            member_up_sent: Retry::default(),
            configuration_told: None,
            rejoined: BTreeMap::new(),
            rejoin_helped: BTreeMap::new(),
        }
    }
}
