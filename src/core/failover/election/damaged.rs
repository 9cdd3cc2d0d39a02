//! Elections when files are damaged or gone: what still proves that no committed data is missing, and what the status
//! says if nothing does.

use std::collections::BTreeMap;

use super::{CountedReports, QuorumProof, VoterPositionReport, is_file_undamaged, sort_key, torn};
use crate::control::State;
use crate::replication::quorum::majority;
use crate::replication::wire::Position;
use crate::types::{BootId, NodeId, Tip};

/// Looks for a proof without a majority of clean reports (see `election`).
pub(super) fn prove_quorum_despite_damage(
    state: &State,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
    counted: &CountedReports<'_>,
) -> Option<QuorumProof> {
    let needed = majority(state.voters().len());
    let will_acknowledge = counted.len() + recovering_reports(reports, counted).count();
    if counted.is_empty() || will_acknowledge < needed {
        return None;
    }
    if let Some(boot) = surviving_master_boot(state, counted) {
        return Some(QuorumProof { surviving_master_boot: Some(boot), ..QuorumProof::default() });
    }
    let mut bounds: Vec<(NodeId, Position)> = recovering_reports(reports, counted)
        .filter_map(|(id, report)| Some((id, acknowledged_bound_of(report)?)))
        .collect();
    bounds.sort_by_key(|(id, bound)| (sort_key(&bound.tip), *id));
    let bounded = bounds.get(..needed - counted.len())?;
    // Leaves out nodes that have unrepaired damage, since no other node may fetch from them.
    let voters = state.voters().len();
    let mut sound = counted.clone();
    sound.retain(|_, report| is_file_undamaged(report, voters));
    let held = bounded.iter().all(|(_, bound)| does_reporter_have_bound(state, bound, &sound));
    (held || mutant!(FloorNotHeld)).then(|| QuorumProof {
        voters_counted_by_bound: bounded.iter().map(|(id, _)| *id).collect(),
        surviving_master_boot: None,
    })
}

fn recovering_reports<'a>(
    reports: &'a BTreeMap<NodeId, VoterPositionReport>,
    counted: &CountedReports<'a>,
) -> impl Iterator<Item = (NodeId, &'a VoterPositionReport)> {
    let others = reports.iter().filter(|(id, _)| !counted.contains_key(id));
    others.filter(|(_, report)| report.is_recovering).map(|(id, report)| (*id, report))
}

fn acknowledged_bound_of(report: &VoterPositionReport) -> Option<Position> {
    if !mutant!(UnknownBoundCounts) {
        report.ack_bound
    } else {
        report.ack_bound.or(Some(report.position))
    }
}

/// The boot of the last elected process, if it still runs and its file has a transaction of its epoch.
fn surviving_master_boot(state: &State, counted: &CountedReports<'_>) -> Option<BootId> {
    let elected = state.mastership()?;
    let report = counted.get(&elected.master)?;
    let same = report.boot == elected.boot || mutant!(ElectedBootIgnored);
    (same && report.position.tip.epoch == elected.epoch).then_some(elected.boot)
}

/// Whether an undamaged reporter has this position or more. At equal positions in files of one generation the chains
/// must be equal as well.
fn does_reporter_have_bound(state: &State, bound: &Position, counted: &CountedReports<'_>) -> bool {
    let Some(greatest) = greatest_reported_tip(counted) else { return false };
    let current = state.generation().map(|record| record.number);
    let differs = Some(bound.generation) == current && greatest.chain != bound.tip.chain;
    let equal = sort_key(&greatest) == sort_key(&bound.tip);
    sort_key(&greatest) >= sort_key(&bound.tip) && !(equal && differs)
}

fn greatest_reported_tip(counted: &CountedReports<'_>) -> Option<Tip> {
    counted.values().map(|report| report.position.tip).max_by_key(sort_key)
}

/// Why no master can be elected, if the missing reports will never come: which transactions may be committed without
/// being in any undamaged file, what each node reports, and what the administrator can do.
pub(super) fn why_election_is_blocked(
    state: &State,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
    counted: &CountedReports<'_>,
) -> Option<String> {
    let quarantined = reports.values().filter(|report| report.quarantined.is_some()).count();
    // The other reports that do not count are from older generations. Their nodes rebase, and report again.
    let has_older = counted.len() + quarantined < reports.len();
    let has_source = !counted.is_empty() || reports.values().any(|report| report.is_torn);
    let ends_by_itself = quarantined == 0 || (has_older && has_source);
    let only_waits = ends_by_itself && !(has_older && mutant!(RebaseRaisesAlarm));
    if only_waits || reports.len() < majority(state.voters().len()) {
        return None;
    }
    if let Some(why) = torn::why_torn_voters_wait(state, reports) {
        return Some(why);
    }
    let held = greatest_reported_tip(counted);
    let after = held.map_or(0, |tip| tip.seq.0);
    let bounds = recovering_reports(reports, counted).filter_map(|(_, report)| report.ack_bound);
    let greatest_bound = bounds.map(|bound| bound.tip).max_by_key(sort_key);
    let beyond =
        greatest_bound.filter(|bound| held.is_none_or(|held| sort_key(bound) > sort_key(&held)));
    let missing = match beyond {
        Some(Tip { seq, .. }) if seq.0 > after => {
            format!("seq {} to {seq} may be committed, but no undamaged file has them", after + 1)
        }
        Some(bound) => format!(
            "transactions of epoch {} up to seq {} may be committed, but no undamaged file has them",
            bound.epoch, bound.seq
        ),
        None => format!("it is unknown whether anything after seq {after} is committed"),
    };
    let describe = |id| describe_voter_report(state, id, reports.get(&id), counted);
    let each: Vec<String> = state.voters().into_iter().map(describe).collect();
    let remedy = if state.data_members().count() > 1 {
        "Start every member: the nodes reconstruct damaged files from each other, if every byte is intact on some \
         node. Otherwise"
    } else {
        "Unless the node corrects the damage by itself,"
    };
    Some(format!(
        "{missing}: {}. {remedy} you need a backup, or `packmaster ctl salvage`. Data that a node has set aside is in \
         orphans/",
        each.join("; ")
    ))
}

fn describe_voter_report(
    state: &State,
    id: NodeId,
    report: Option<&VoterPositionReport>,
    counted: &CountedReports<'_>,
) -> String {
    let name = state.member_name(id);
    let at = |tip: &Tip| format!("seq {} of epoch {}", tip.seq, tip.epoch);
    match report {
        None => format!("{name} has not reported"),
        Some(report) if counted.contains_key(&id) => {
            format!("{name} has everything up to {}", at(&report.position.tip))
        }
        Some(VoterPositionReport { is_recovering: true, ack_bound: Some(bound), .. }) => {
            format!("{name}'s damaged file went up to {}", at(&bound.tip))
        }
        Some(VoterPositionReport { is_recovering: true, .. }) => {
            format!("it is unknown how far {name}'s lost file went")
        }
        Some(VoterPositionReport { quarantined: Some(quarantine), .. }) => {
            format!("{name} does not vote ({})", quarantine.in_short())
        }
        Some(_) => format!("{name} does not have the current generation yet"),
    }
}

#[cfg(test)]
mod tests;
