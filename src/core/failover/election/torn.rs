//! Elections after a power failure has left holes in transactions that were not synced.
//!
//! A voter is *torn* if its start has cut the file at a hole behind the noted synced offset (`storage::loss`). Nearly
//! always the hole is an unfinished write, and the voter has all that it has acknowledged. But a power failure can lose
//! the last notes too, and then the hole may be damage in an acknowledged commit. So a torn voter counts with what is
//! left of its file only if *every* voter has reported, and none has or may have acknowledged more than the floor.
//!
//! **No acknowledged commit is cut** (model `torn_end`). A majority has synced such a commit, and has noted that before
//! it acknowledged. All of them have reported, and each is in one of three conditions:
//!
//! * It has the commit whole, perhaps before its hole. Then the floor has the commit too.
//! * It has found damage, which includes every hole before its note. Then its bound is unknown or covers the commit,
//!   so torn voters do not count unless the floor has the commit.
//! * Zeros have replaced a synced sector, *and* the power has failed before the note reached the disk.
//!
//! So the commit is lost only if the last case hits that whole majority, and no other voter has the commit. The disks
//! are then, byte for byte, those of a cluster that never synced it. A single node accepts the same limit.
//!
//! A counted voter stays recovering until it has the floor, so no later election relies on what is left of its file.

use std::collections::BTreeMap;

use super::{CountedReports, VoterPositionReport, is_file_undamaged, sort_key};
use crate::control::State;
use crate::replication::quorum::majority;
use crate::types::{NodeId, Tip};

/// The reports that count together with those of the torn voters. None if no voter is torn, or they do not count.
pub(super) fn count_torn_voters<'a>(
    state: &State,
    reports: &'a BTreeMap<NodeId, VoterPositionReport>,
) -> Option<CountedReports<'a>> {
    let (voters, current) = (state.voters(), state.generation()?);
    let mut counted = CountedReports::from_iter(reports.iter().map(|(id, report)| (*id, report)));
    counted.retain(|_, report| {
        is_whole_or_torn(report) && report.position.same_file(current.number, current.base_hash)
    });
    let sound = counted.values().filter(|report| is_file_undamaged(report, voters.len()));
    let floor = sound.map(|report| sort_key(&report.position.tip)).max()?;
    // A voter with an older generation cannot be elected before it has rebased, but its position is comparable.
    let is_held = |id: &NodeId| match reports.get(id) {
        Some(report) => greatest_acknowledged(report).is_some_and(|tip| sort_key(&tip) <= floor),
        None => mutant!(TornEndCutByMajority),
    };
    let is_proved = voters.iter().all(is_held) && counted.len() >= majority(voters.len());
    let has_torn = counted.values().any(|report| report.is_torn) && !mutant!(TornEndAwaitsRepair);
    (has_torn && is_proved).then_some(counted)
}

fn is_whole_or_torn(report: &VoterPositionReport) -> bool {
    report.quarantined.is_none() || report.is_torn
}

/// The most that the voter has acknowledged, if its hole was never synced. None if that is unknown.
fn greatest_acknowledged(report: &VoterPositionReport) -> Option<Tip> {
    let position = if is_whole_or_torn(report) { Some(report.position) } else { report.ack_bound };
    position.map(|position| position.tip)
}

/// Why no master can be elected, if no file is damaged, and the torn voters only wait for the reports of others.
pub(super) fn why_torn_voters_wait(
    state: &State,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
) -> Option<String> {
    let names = |is_meant: fn(Option<&VoterPositionReport>) -> bool| {
        let meant = state.voters().into_iter().filter(|id| is_meant(reports.get(id)));
        Vec::from_iter(meant.map(|id| state.member_name(id))).join(" and ")
    };
    let torn = names(|report| report.is_some_and(|report| report.is_torn));
    let missing = names(|report| report.is_none());
    (reports.values().all(is_whole_or_torn) && !torn.is_empty() && !missing.is_empty()).then(|| {
        format!(
            "the last commits are incomplete on {torn}, as after a power failure, and another voter may have them \
             whole. Start {missing}: the cluster then continues by itself"
        )
    })
}
