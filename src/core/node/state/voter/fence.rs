//! Promises and position reports: what a voter does in an election.
//!
//! A fence stops appends at once in memory. The promise is written to the disk after everything that was appended
//! before, in the same queue. So when the promise is durable, these appends are durable, too. Only then is the position
//! read and reported.

use packmaster_proto::control::{FenceReport, Quarantine, QuarantineCause};

use super::Voter;
use crate::admin::advice::recreate_cluster_command;
use crate::control::EPOCH_MAX;
use crate::failover::election::VoterPositionReport;
use crate::node::state::{Context, Event, HandlerResult, consensus, voter};
use crate::plausible::{EPOCH_AHEAD_MAX, ImplausibleNumber, not_far_ahead};
use crate::replication::wire::{self, Position};
use crate::types::{BootId, Chain, Epoch, Generation, NodeId, PackId};

impl Voter {
    /// Why this node's report about its file does not count; None if it does.
    pub fn quarantine_to_report(&self) -> Option<Quarantine> {
        if let Some(quarantined) = self.quarantine() {
            return Some(quarantined.clone());
        }
        let loss = self.unrecovered_loss?;
        let awaits_epoch = self.caught_up_in_epoch.is_some();
        let cause =
            if awaits_epoch { QuarantineCause::AwaitsEpoch } else { QuarantineCause::Recovering };
        let why = match self.unrepairable_offset {
            _ if awaits_epoch => {
                "recovering: its file has all lost data back. It counts again from the next epoch on, which the Raft \
                 leader starts within a minute"
            }
            Some(offset) => &format!(
                "its file is damaged after offset {offset}, and no node that answers has these bytes intact. Nothing \
                 is deleted: the rest of the file is in orphans/"
            ),
            None if loss.is_torn => {
                "recovering: its last commits are incomplete, as after a power failure. It waits for a master, or for \
                 all voters"
            }
            None => "recovering: its file was damaged or lost, and it is fetching the missing data",
        };
        Some(Quarantine { cause: cause.into(), why: why.into() })
    }
}

/// Whether an epoch in a message is plausible. A promise cannot be taken back, and the next fence uses the epoch
/// after the greatest promise. So an epoch is accepted only if its fence is in this node's applied log, or if it is
/// close to the epochs that this node knows. Otherwise the caller ignores the message, and the status names its
/// sender.
pub fn check_epoch_plausible(
    from: NodeId,
    field: &'static str,
    epoch: Epoch,
    cx: &mut Context,
) -> bool {
    let ours = cx.voter.promised.max(cx.control.epoch());
    let ahead = if !mutant!(FarEpochBelieved) { EPOCH_AHEAD_MAX } else { EPOCH_MAX };
    let near = not_far_ahead(field, epoch.0, ours.0, ahead);
    if near.is_ok() && epoch.0 < EPOCH_MAX {
        return true;
    }
    let number = ImplausibleNumber { field, peer_value: epoch.0, own_value: ours.0 };
    consensus::report_implausible(from, &number.to_string(), cx);
    false
}

/// For the only node of a cluster whose file is not the agreed one: why the node cannot continue, and which command
/// creates a new cluster from this file. This is known only when the whole Raft log is applied, since a start
/// replays past fences. In a cluster of several nodes, the others have the right file.
pub fn replaced_data_file_error(cx: &Context) -> Option<String> {
    let alone = cx.control.voters() == [cx.setup.id] && cx.raft.driver().is_up_to_date();
    let current = cx.control.generation()?;
    let file = cx.file.durable_position();
    let is_older = file.generation < current.number;
    // With a witness or a learner, the only voter has a blank file while it reconstructs its own.
    let is_lost = cx.voter.unrecovered_loss.is_some() && cx.file.shelf().is_empty_placeholder();
    if !alone || is_older || is_lost || file.same_file(current.number, current.base_hash) {
        return None;
    }
    let command = recreate_cluster_command(&cx.setup.process);
    Some(format!(
        "its data file is not the one that it had (generation {} with base {}; the node's own is generation {} with \
         base {}): the file was packed, adopted or replaced while the node was stopped. To start again from this file, \
         with all that it holds: {command}",
        file.generation, file.base_hash, current.number, current.base_hash
    ))
}

/// While this node recovers: the greatest position that it can ever have acknowledged; None if that is unknown. It
/// is also unknown if other nodes have heard of a greater one, since the file was then too short before the damage
/// was found.
pub fn acknowledged_upper_bound(cx: &Context) -> Option<Position> {
    let loss = cx.voter.unrecovered_loss?;
    let tip = loss.bound?;
    if cx.voter.quarantine().is_some() || voter::peer_recalls_later_ack(loss.epoch, tip.seq, cx) {
        return None;
    }
    let generation = if loss.generation.0 == u64::MAX { Generation(0) } else { loss.generation };
    Some(Position { generation, base_hash: Chain::default(), tip })
}

/// Whether this node recovers from nothing but a torn end, and no other node has heard that it had synced more.
pub fn has_only_torn_end(cx: &Context) -> bool {
    let Some(loss) = cx.voter.unrecovered_loss.filter(|loss| loss.is_torn) else { return false };
    cx.voter.quarantine().is_none()
        && !voter::peer_recalls_later_ack(loss.epoch, cx.file.durable().seq, cx)
}

/// Whether the generation in a report agrees with the heartbeats of the same process. This matters only for the
/// first election: it fixes the number of the first generation for ever, and nothing is agreed yet that the number
/// could be compared with. If they differ, the report is ignored, and the controller asks again.
fn agrees_with_heartbeat(from: NodeId, report: &VoterPositionReport, cx: &mut Context) -> bool {
    if cx.control.generation().is_some() || from == cx.setup.id {
        return true;
    }
    let beat = cx.peers.health().heartbeat(from).filter(|beat| beat.boot == report.boot.0);
    let reported = beat.and_then(|beat| beat.position.as_ref()).map(|position| position.generation);
    let theirs = report.position.generation.0;
    if let Some(own_value) = reported.filter(|reported| *reported != theirs) {
        let number =
            ImplausibleNumber { field: "generation of its file", peer_value: theirs, own_value };
        consensus::report_implausible(from, &number.to_string(), cx);
    }
    reported == Some(theirs)
}

/// A voter has reported its position to this node as the Raft leader.
pub fn on_fence_report(from: NodeId, report: FenceReport, cx: &mut Context) -> HandlerResult {
    let text = |error: wire::WireError| format!("fence report: {error}");
    let next_generation = match report.next_generation {
        0 => None,
        number => {
            let base =
                wire::decode_chain("next base hash", &report.next_base_hash).map_err(text)?;
            Some((PackId(report.next_pack), Generation(number), base))
        }
    };
    let bound = report.bound.as_ref().map(|bound| wire::decode_position("bound", Some(bound)));
    let report = VoterPositionReport {
        epoch: Epoch(report.epoch),
        boot: BootId(report.boot),
        position: wire::decode_position("position", report.position.as_ref()).map_err(text)?,
        quarantined: report.quarantined,
        next_generation,
        is_file_blank: report.blank,
        is_not_stopping: report.may_be_master,
        is_failing: report.failing,
        first_damaged_offset: report.bad_from.checked_sub(1),
        is_recovering: report.recovering,
        is_torn: report.recovering && report.torn,
        ack_bound: bound.transpose().map_err(text)?,
    };
    if !agrees_with_heartbeat(from, &report, cx) {
        return Ok(());
    }
    cx.emit(Event::Reported(from, Box::new(report)));
    cx.request_controller_run();
    Ok(())
}

#[cfg(test)]
mod tests;
