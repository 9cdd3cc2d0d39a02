//! Decides how far a starting node can trust its disk, and so whether it may vote at once.

use packmaster_proto::control::{Quarantine, QuarantineCause};

use super::votes::{MissingFiles, RecoveredVotingState};
use super::{StartError, in_file, put_back};
use crate::node::state::{AMNESIA_REMEDY, OwnDiskTrust, RaftLogCondition, RollbackCheck, Voter};
use crate::shelf::Shelf;
use crate::storage::loss::{self, LossBound};
use crate::storage::task::{AMNESIAC, CONFIRMED, RECOVERING};
use crate::storage::{Disk, DiskError, promise};
use crate::types::{Epoch, Now, Tip};

const SINGLE_NODE_REMEDY: &str = "This is the only node of the cluster: put raft-a.log or raft-b.log back as \
    they were when the node last ran. No object is lost: current.durus is a Durus file, which stock Durus opens";

/// Creates the voter, and records durably why it may not vote. `reconstructed` is the end of a reconstructed file.
pub(super) fn create_voter(
    disk: &dyn Disk,
    votes: &RecoveredVotingState,
    promised: Epoch,
    shelf: &Shelf,
    reconstructed: Option<Tip>,
    now: Now,
    log: &slog::Logger,
) -> Result<Voter, StartError> {
    let RecoveredVotingState { has_other_members: others, is_new_disk, must_rejoin, .. } = *votes;
    let lost = &votes.missing_files;
    let is_promise_lost = lost.is_promise_lost && !mutant!(PromiseWithoutBarrier);
    let recovering = still_lost(disk, shelf, loss::read(disk, promised)?, reconstructed)?;
    put_back::remove_saved_reconstruction(disk)?;
    // The node acts on the record of the loss from now on, so that record must be durable.
    recovering.map_or(Ok(()), |loss| loss::write(disk, loss))?;
    let recovering = if !mutant!(LossForgotten) { recovering } else { None };
    let quarantined = startup_quarantine_reason(disk, lost, others)?;
    let amnesiac = disk.exists(AMNESIAC)? && !mutant!(AmnesiaForgotten);
    let rollback_confirmed = amnesiac && disk.exists(CONFIRMED)?;
    if let Some(quarantine) = &quarantined {
        if others {
            slog::warn!(log, "this node's disk has lost its memory: the node is quarantined"; "why" => &quarantine.why)
        } else {
            slog::crit!(log, "this node's disk has lost its memory: the node takes no part"; "why" => &quarantine.why)
        }
    } else if !lost.is_promise_lost && !disk.exists(promise::NAME)? {
        promise::write(disk, Epoch(0))?;
    }
    // A disk that has never promised anything cannot have forgotten anything, and a single node has no others to ask.
    let blank = votes.raft_log_content.fresh && promised == Epoch(0);
    let rollback_check =
        ((!blank || must_rejoin) && others).then(|| RollbackCheck::new(now, shelf.tip().seq));
    let memory = match (is_new_disk, must_rejoin) {
        (true, _) => RaftLogCondition::New,
        (false, true) => RaftLogCondition::Lost,
        (false, false) => RaftLogCondition::Kept,
    };
    let trust = match quarantined {
        None => OwnDiskTrust::Sound,
        Some(why) if rollback_confirmed => OwnDiskTrust::Amnesiac(why),
        Some(why) if amnesiac => OwnDiskTrust::Suspected(why),
        Some(why) => OwnDiskTrust::Quarantined(why),
    };
    Ok(Voter::new(promised, trust, memory, is_promise_lost, rollback_check, recovering))
}

/// Returns `loss`, unless the lost data is back. A file that contains `loss.bound` again, because it was put back or
/// repaired, has everything that was acknowledged before the loss. The same holds for `reconstructed`, the end of a
/// reconstructed file.
fn still_lost(
    disk: &dyn Disk,
    shelf: &Shelf,
    loss: Option<LossBound>,
    reconstructed: Option<Tip>,
) -> Result<Option<LossBound>, StartError> {
    let Some(bound) = loss.and_then(|loss| reconstructed.or(loss.bound)) else { return Ok(loss) };
    if !in_file(shelf.name(), shelf.has_tip(&bound))? {
        return Ok(loss);
    }
    disk.remove(RECOVERING)?;
    disk.sync_dir()?;
    Ok(None)
}

/// Why this node starts in quarantine; None if it does not.
fn startup_quarantine_reason(
    disk: &dyn Disk,
    lost: &MissingFiles,
    others: bool,
) -> Result<Option<Quarantine>, DiskError> {
    let what_to_do = if others { AMNESIA_REMEDY } else { SINGLE_NODE_REMEDY };
    let why = match &lost.raft_log {
        Some(why) => format!(
            "its Raft log (raft-a.log and raft-b.log) {why}: the node can't know what it has voted for and \
             acknowledged. {what_to_do}"
        ),
        None if disk.exists(AMNESIAC)? && !mutant!(AmnesiaForgotten) => {
            format!("this disk does not hold what this node has promised. {AMNESIA_REMEDY}")
        }
        None => return Ok(None),
    };
    Ok(Some(Quarantine { cause: QuarantineCause::Forgotten.into(), why }))
}
