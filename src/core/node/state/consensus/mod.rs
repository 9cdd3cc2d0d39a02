//! The Raft driver of this node, and the times of its periodic work.

mod backoff;
mod control;
mod leadership;
mod proposal;

use packmaster_proto::control::Command;
use serde::{Deserialize, Serialize};

use self::backoff::CampaignBackoff;
pub use self::{control::*, leadership::*, proposal::*};
use crate::delays::RetryTimer;
use crate::raft::Driver;
use crate::types::Now;

/// This node's Raft driver and its timers. Times are in microseconds of the monotonic clock.
#[derive(Serialize, Deserialize)]
pub struct Consensus {
    driver: Driver,
    tick_due_us: u64,
    campaign_due_us: Option<u64>,
    backoff: CampaignBackoff,
    /// When a record was last given to the disk; None once the disk has answered.
    persist_since: Option<Now>,
    /// When Raft last had nothing more to give to the disk.
    all_given: Now,
    yielded: RetryTimer,
    /// The Raft log was last compacted up to this index.
    compacted_index: u64,
    /// A command was proposed since Raft was last polled.
    proposed: bool,
    packs_asked: Vec<Command>,
    /// When this node last announced its disk and addresses to the cluster (`MemberUp`).
    member_up_sent: RetryTimer,
    /// The last change of the members for which this node has logged how its configuration differs.
    configuration_told: Option<u64>,
}

impl Consensus {
    pub fn new(driver: Driver, now: Now) -> Consensus {
        Consensus {
            backoff: CampaignBackoff::reset(driver.term()),
            driver,
            tick_due_us: now.mono_us,
            campaign_due_us: None,
            persist_since: None,
            all_given: now,
            yielded: RetryTimer::default(),
            compacted_index: 0,
            proposed: false,
            packs_asked: Vec::new(),
            member_up_sent: RetryTimer::default(),
            configuration_told: None,
        }
    }

    getters!(copy tick_due_us: u64, persist_since: Option<Now>);
    getters!(ref driver: Driver, packs_asked: [Command]);

    pub fn driver_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }

    pub fn tick_now(&mut self, now: Now) {
        self.tick_due_us = now.mono_us;
    }

    pub fn take_proposed(&mut self) -> bool {
        std::mem::take(&mut self.proposed)
    }

    pub fn take_packs_asked(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.packs_asked)
    }
}
