//! Distinguishes the heartbeats of a peer's new process from late heartbeats of a process that has exited.
//!
//! Each process has a random boot, so boots have no order. Some heartbeats prove that their process is the later one.
//! Where the order is in doubt, time decides: a running process keeps sending, and an exited process does not.

use std::collections::VecDeque;

use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use super::timing::Timing;
use crate::types::{Epoch, Now};

/// How many replaced processes of one peer are remembered.
const REPLACED_BOOTS_MAX: usize = 8;

/// The processes of one peer, as its heartbeats show them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PeerRestartTracker {
    current_boot: Option<u64>,
    replaced_boots: VecDeque<u64>,
    /// The process of the last heartbeat that has arrived, whether that heartbeat was accepted or not.
    latest_streak: Option<HeartbeatStreak>,
}

/// An uninterrupted series of heartbeats from one process.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct HeartbeatStreak {
    boot: u64,
    first_arrival: Now,
    last_arrival: Now,
}

impl PeerRestartTracker {
    pub fn on_heartbeat_arrived(&mut self, boot: u64, now: Now) {
        let streak = self.latest_streak.filter(|streak| streak.boot == boot);
        let first_arrival = streak.map_or(now, |streak| streak.first_arrival);
        self.latest_streak = Some(HeartbeatStreak { boot, first_arrival, last_arrival: now });
    }

    pub fn on_heartbeat_accepted(&mut self, boot: u64) {
        if let Some(before) = self.current_boot.replace(boot).filter(|before| *before != boot) {
            self.replaced_boots.truncate(REPLACED_BOOTS_MAX - 1);
            self.replaced_boots.push_front(before);
        }
    }

    pub fn was_replaced(&self, boot: u64) -> bool {
        self.replaced_boots.contains(&boot)
    }

    /// Whether this process, and no other one, has been sending heartbeats for some time.
    pub fn keeps_sending(&self, boot: u64, timing: &Timing) -> bool {
        self.latest_streak.is_some_and(|streak| {
            streak.boot == boot
                && streak.last_arrival.since_ms(streak.first_arrival) >= timing.silence_ms / 2
        })
    }
}

/// Whether a heartbeat that is not from the process elected in `epoch` is certainly from a later process. No earlier
/// process can have a transaction of that epoch, or know of a later epoch.
pub fn is_from_later_process(beat: &Beat, epoch: Epoch) -> bool {
    let tip = beat.position.as_ref().and_then(|position| position.tip.as_ref());
    beat.promised > epoch.0 || tip.is_some_and(|tip| tip.epoch >= epoch.0)
}
