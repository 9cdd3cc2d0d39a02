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
use crate::node::state::Context;
use crate::raft::Driver;
use crate::types::Epoch;
use crate::types::Now;

/// This node's Raft driver and its timers. Times are in microseconds of the monotonic clock.
#[derive(Serialize, Deserialize)]
pub struct Consensus {
    driver: Driver,
    tick_due_us: u64,
    campaign_due_us: Option<u64>,
    backoff: CampaignBackoff,
    /// When a record was last given to the disk; None once the disk has answered.
    pending_write_since: Option<Now>,
    /// When Raft last had nothing more to give to the disk.
    last_fully_written_time: Now,
    lead_transfer_timer: RetryTimer,
    /// The newest epoch that this process has seen to begin without a failure.
    last_planned_epoch: Option<Epoch>,
    /// The Raft log was last compacted up to this index.
    compacted_index: u64,
    /// A command was proposed since Raft was last polled.
    has_new_proposal: bool,
    unchecked_pack_requests: Vec<Command>,
    /// When this node last announced its disk and addresses to the cluster (`MemberUp`).
    member_up_sent: RetryTimer,
    /// The last change of the members for which this node has logged how its configuration differs.
    overrides_logged_index: Option<u64>,
}

impl Consensus {
    pub fn new(driver: Driver, now: Now) -> Consensus {
        Consensus {
            backoff: CampaignBackoff::new_at_term(driver.term()),
            driver,
            tick_due_us: now.mono_us,
            campaign_due_us: None,
            pending_write_since: None,
            last_fully_written_time: now,
            lead_transfer_timer: RetryTimer::default(),
            last_planned_epoch: None,
            compacted_index: 0,
            has_new_proposal: false,
            unchecked_pack_requests: Vec::new(),
            member_up_sent: RetryTimer::default(),
            overrides_logged_index: None,
        }
    }

    getters!(copy tick_due_us: u64, pending_write_since: Option<Now>);
    getters!(ref driver: Driver, unchecked_pack_requests: [Command]);

    pub fn driver_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }

    pub fn make_tick_due(&mut self, now: Now) {
        self.tick_due_us = now.mono_us;
    }

    pub fn take_new_proposal_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_new_proposal)
    }

    pub fn take_pack_requests(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.unchecked_pack_requests)
    }
}

/// The replicated state has the reason of an election only until a master is elected.
pub fn note_reason_of_election(cx: &mut Context) {
    use packmaster_proto::control::Reason::{
        GenerationSwitch, HandOver, Members, Promote, Recover,
    };
    if let Some(election) = cx.control.pending_election()
        && matches!(election.reason, Promote | GenerationSwitch | HandOver | Recover | Members)
    {
        cx.raft.last_planned_epoch = Some(election.epoch);
    }
}

pub fn is_epoch_planned(epoch: Epoch, cx: &Context) -> bool {
    cx.raft.last_planned_epoch == Some(epoch)
}
