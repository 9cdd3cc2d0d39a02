//! Timeouts that measure progress.
//!
//! An election or a promote may wait for a large transaction on a slow connection. As long as data moves, waiting is
//! right: another election would not make it faster. Only when almost nothing moves does the leader try something else.
//! A promote also ends if clients add data as fast as its target gets it.

use packmaster_proto::control::{Beat, PromoteProgress};
use serde::{Deserialize, Serialize};

use super::controller::ControllerView;
use crate::policy::eligible::{is_allowed_as_master, is_fit_to_take_over};
use crate::policy::gain::{GainMeter, Tolerance};
use crate::replication::wire;
use crate::types::{Epoch, NodeId, Now, bytes_text};

/// The number of bytes that a transfer has reached, and when it last made progress.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LastProgress {
    transferred_bytes: u64,
    progressed_at: Now,
}

impl LastProgress {
    /// Notes progress of at least `bytes_min`. Returns whether there was some in the last `patience_ms`.
    fn note_progress(
        &mut self,
        transferred_bytes: u64,
        bytes_min: u64,
        patience_ms: u64,
        now: Now,
    ) -> bool {
        if transferred_bytes >= self.transferred_bytes.saturating_add(bytes_min.max(1)) {
            *self = LastProgress { transferred_bytes, progressed_at: now };
        }
        now.since_ms(self.progressed_at) < patience_ms
    }
}

// ---- an elected master that has not opened yet ----

/// The progress of an elected master that is not serving yet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OpeningProgress {
    pub(super) epoch: Epoch,
    elected_at: Now,
    last_progress: LastProgress,
}

impl OpeningProgress {
    pub(super) fn new(epoch: Epoch, now: Now) -> OpeningProgress {
        let last_progress = LastProgress { transferred_bytes: 0, progressed_at: now };
        OpeningProgress { epoch, elected_at: now, last_progress }
    }

    /// Why another master must be elected; None if the elected master may continue.
    pub(super) fn why_master_is_stuck(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
    ) -> Option<String> {
        let patience_ms = view.phase_limit_ms(view.timing.open_timeout_ms);
        let bytes_min = view.timing.opening_bytes_per_s_min * view.timing.open_timeout_ms / 1000;
        let beat = view.heartbeat(master).filter(|beat| beat.promised == self.epoch.0);
        let bytes = beat.map_or(0, |beat| beat.opening_moved_bytes);
        let bytes = if !mutant!(OpenTimeoutByClock) { bytes } else { 0 };
        if !self.last_progress.note_progress(bytes, bytes_min, patience_ms, view.now) {
            return Some(format!(
                "is not serving, and has transferred fewer than {bytes_min} bytes in {patience_ms} ms"
            ));
        }
        if view.now.since_ms(self.elected_at) < patience_ms {
            return None;
        }
        let other = self.other_node_able_to_open(view, master)?;
        Some(format!(
            "is not serving after {patience_ms} ms, and {} already has the data that it is still fetching",
            view.state.member_name(other)
        ))
    }

    /// A node that could open at once, while the elected master is still fetching data.
    fn other_node_able_to_open(&self, view: &ControllerView<'_>, master: NodeId) -> Option<NodeId> {
        let floor = view.state.mastership()?;
        let floor = wire::decode_position("floor", Some(&floor.floor)).ok()?;
        let has_floor = |beat: &Beat| {
            let position = wire::decode_position("position", beat.position.as_ref());
            position.is_ok_and(|at| {
                at.same_file(floor.generation, floor.base_hash)
                    && at.tip.order() >= floor.tip.order()
            })
        };
        if view.heartbeat(master).is_none_or(has_floor) {
            return None;
        }
        let could_open = |id: &NodeId| {
            let beat = view.live_heartbeat(*id);
            let is_fit = beat.is_some_and(|beat| is_fit_to_take_over(beat) && has_floor(beat));
            *id != master && is_allowed_as_master(view.state, *id) && is_fit
        };
        view.state.voters().into_iter().find(could_open)
    }
}

// ---- a promote that waits for its target ----

/// A request to make this node master.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PromoteRequest {
    pub target: NodeId,
    pub asked_by: String,
    pub why: String,
}

/// A requested promote that waits for its target to catch up with the master.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PendingPromotion {
    pub(super) request: PromoteRequest,
    /// The epoch and the time of the request. It concerns only this epoch's master.
    epoch: Epoch,
    requested_at: Now,
    catch_up_progress: Option<LastProgress>,
    target_gain: GainMeter,
    target_lag_bytes: u64,
    cancel_reason: Option<String>,
}

/// What the leader must do for a promote now.
#[derive(Debug, PartialEq)]
pub(super) enum PromoteStep {
    /// The target has nearly caught up: fence.
    Fence,
    /// The target has started to catch up. Returned once, so that it is logged once.
    BeginsToWait {
        lacks_bytes: u64,
    },
    Waits,
    /// The promote was just cancelled. Returned once, so that it is logged once.
    Cancelled {
        why: String,
    },
    /// The promote was cancelled, and that has been reported.
    Over,
}

/// How much of the master's file the target is missing.
struct PromoteTargetLag {
    missing_bytes: u64,
    /// The end of all data that the target has, including incomplete transactions.
    received_end_offset: u64,
    /// Grows when data reaches the target, and again when its disk stores that data.
    moved_bytes: u64,
    master_end_offset: u64,
}

impl PendingPromotion {
    pub(super) fn new(request: PromoteRequest, epoch: Epoch, now: Now) -> PendingPromotion {
        PendingPromotion {
            request,
            epoch,
            requested_at: now,
            catch_up_progress: None,
            target_gain: GainMeter::default(),
            target_lag_bytes: 0,
            cancel_reason: None,
        }
    }

    pub(super) fn progress_report(&self) -> PromoteProgress {
        PromoteProgress {
            id: self.requested_at.mono_us,
            target: self.request.target.0,
            asked_by: self.request.asked_by.clone(),
            lacks_bytes: self.target_lag_bytes,
            called_off: self.cancel_reason.clone().unwrap_or_default(),
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.cancel_reason.is_none()
    }

    /// Decides the next step of the promote. Called while `master` is open.
    pub(super) fn decide_next_step(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
    ) -> PromoteStep {
        if self.cancel_reason.is_some() {
            return PromoteStep::Over;
        }
        let name = view.state.member_name(self.request.target);
        if self.epoch != view.state.epoch() && !mutant!(LatePromoteTaken) {
            let why = format!("there was another election (epoch {})", view.state.epoch());
            return self.cancel(why);
        }
        let distance = PromoteTargetLag::measure(view, self.request.target, master);
        if let Some(distance) = &distance {
            self.target_lag_bytes = distance.missing_bytes;
            if view.catch_up(self.request.target).is_ready_for_election() {
                return PromoteStep::Fence;
            }
            let (goal_bytes, done_bytes) =
                (distance.master_end_offset, distance.received_end_offset);
            self.target_gain.observe(goal_bytes, done_bytes, Tolerance::default(), view.now);
        }
        if let Some(shortfall) = self.target_gain.shortfall() {
            let (gap, rates) = (bytes_text(shortfall.gap_bytes), shortfall.rates_text());
            return self.cancel(format!(
                "{name} lacks {gap} of the master's file and cannot catch up: {rates}"
            ));
        }
        let transferred_bytes = distance.map_or(0, |distance| distance.moved_bytes);
        let is_new = self.catch_up_progress.is_none();
        let first = LastProgress { transferred_bytes, progressed_at: view.now };
        let progress = self.catch_up_progress.get_or_insert(first);
        let timing = view.timing;
        let patience_ms = view.phase_limit_ms(timing.promote_patience_ms);
        let bytes_min = timing.opening_bytes_per_s_min * timing.promote_patience_ms / 1000;
        if !progress.note_progress(transferred_bytes, bytes_min, patience_ms, view.now) {
            let lacks_bytes = self.target_lag_bytes;
            let why = format!(
                "{name} lacks {lacks_bytes} bytes of the master's file and has made no progress for {patience_ms} ms"
            );
            return self.cancel(why);
        }
        if is_new {
            PromoteStep::BeginsToWait { lacks_bytes: self.target_lag_bytes }
        } else {
            PromoteStep::Waits
        }
    }

    fn cancel(&mut self, why: String) -> PromoteStep {
        self.cancel_reason = Some(why.clone());
        PromoteStep::Cancelled { why }
    }
}

impl PromoteTargetLag {
    /// The target's distance from the master; None if unknown, or if the target has another generation.
    fn measure(
        view: &ControllerView<'_>,
        target: NodeId,
        master: NodeId,
    ) -> Option<PromoteTargetLag> {
        let ours = view.heartbeat(master)?;
        let theirs = view.heartbeat(target)?;
        let at = |beat: &Beat| wire::decode_position("position", beat.position.as_ref()).ok();
        let from = at(theirs)?;
        let to = at(ours)?;
        if !from.same_file(to.generation, to.base_hash) {
            return None;
        }
        let there = from.tip.offset;
        let master_end_offset = ours.file_bytes.max(to.tip.offset);
        Some(PromoteTargetLag {
            missing_bytes: master_end_offset.saturating_sub(there),
            received_end_offset: there + theirs.incoming_bytes.max(theirs.partly_stored_bytes),
            moved_bytes: theirs.file_bytes
                + theirs.incoming_bytes
                + there
                + theirs.partly_stored_bytes,
            master_end_offset,
        })
    }
}

#[cfg(test)]
mod tests;
