//! Chooses the master from the voters' reports.
//!
//! This is a pure function of the replicated state, the fence and the reports. The greatest (epoch, seq) of a majority
//! of clean reports has every committed transaction: a majority acknowledged each commit, and every reporter had
//! durably promised the fence before it read its position. `policy::eligible` has the order in which the reporters are
//! preferred.
//!
//! **Damaged and missing files.** A voter whose file was damaged or lost cannot be elected, and what is left of the
//! file does not show what the voter has acknowledged. Without a majority of clean reports, three facts can still prove
//! that nothing is missing (models in `cluster-tests`, `models::election`, "bounds" and "elected lives"):
//!
//! * *The elected process lives*: one clean report is from the very process that was elected last, at a position of its
//!   epoch. No other process writes in that epoch, and the epoch began with everything that was committed before. So
//!   this process has everything.
//! * *Enough bounds, and a holder*: a recovering voter may know its *bound*, the greatest position that it can have
//!   acknowledged (`storage::loss`), and counts with that. The greatest of all counted positions must not be lost, so a
//!   clean reporter must have it in its file. Any majority is enough, so the lowest bounds are taken.
//! * *Half of the voters are clean*: every majority contains one of them (`policy::quorums`, model `data_voters`).
//!
//! All require that a majority is clean or recovering, since no other node will acknowledge anything to the new
//! master. If none of the facts holds, the election waits, and `ElectionOutcome::Blocked` says what is missing.
//!
//! **Torn files.** After a power failure, voters whose files only end with a hole count like clean ones, once every
//! voter has reported (`torn`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

mod damaged;
mod torn;

use packmaster_proto::control::{Elect, GenerationRecord, Quarantine, Reason};

use crate::control::{PendingElection, State};
use crate::plausible::EPOCH_AHEAD_MAX;
use crate::policy::eligible::{CandidateRank, best, is_allowed_as_master, is_position_compared};
use crate::policy::quorums::reports_needed;
use crate::replication::quorum::majority;
use crate::replication::wire::{Position, encode_block_root, encode_position, put_chain};
use crate::types::{BootId, Chain, Epoch, Generation, NodeId, PackId, Seq, Tip};

/// What a voter reported after its promise was durable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoterPositionReport {
    pub epoch: Epoch,
    pub boot: BootId,
    pub position: Position,
    /// Set if the voter cannot trust its own file or disk.
    pub quarantined: Option<Quarantine>,
    /// The voter's file was damaged or lost. `quarantined` is set as well.
    pub is_recovering: bool,
    /// The voter is recovering, but has only cut off a hole that is not noted as synced.
    pub is_torn: bool,
    /// For a recovering voter: the greatest position that it can have acknowledged. Generation and base may be unknown.
    pub ack_bound: Option<Position>,
    /// The voter's complete next generation, if that reaches the same seq, and the pack that built it.
    pub next_generation: Option<(PackId, Generation, Chain)>,
    /// No object was ever stored in the voter's file.
    pub is_file_blank: bool,
    /// False if the voter is shutting down. Whether it is meant to be master is in the replicated state.
    pub is_not_stopping: bool,
    /// The voter reports a failure, such as a full disk: any other candidate is better.
    pub is_failing: bool,
    /// The voter's file has unrepaired damage from this byte on. Its position is still an upper bound for what it has
    /// acknowledged.
    pub first_damaged_offset: Option<u64>,
}

impl VoterPositionReport {
    /// Whether the report counts for a majority. A quarantined voter does not count, nor does one with an older
    /// generation until it has rebased.
    pub fn counts_for_majority(&self, state: &State) -> bool {
        (self.quarantined.is_none() || mutant!(SuspectCounted))
            && state.generation().is_none_or(|current| {
                self.position.same_file(current.number, current.base_hash)
                    || mutant!(BaseNotCompared) && self.position.generation == current.number
            })
    }
}

/// What `decide_election` concludes from the reports received so far.
#[derive(Debug, PartialEq)]
pub enum ElectionOutcome {
    /// There are not enough reports.
    Wait,
    /// There are not enough reports, and no missing report can help, since those nodes have lost the data in question.
    Blocked(String),
    Elect(Elect),
    /// In the first election: the initial data file has epochs above the fenced one, so a greater epoch is needed.
    BelowItsFile(String),
    Alarm(String),
}

/// The proof that the reports are enough.
#[derive(Default)]
struct QuorumProof {
    /// Recovering voters that count with their bounds.
    voters_counted_by_bound: Vec<NodeId>,
    /// The process that was elected last, if its report is the proof.
    surviving_master_boot: Option<BootId>,
}

/// Decides about the election. With `is_final`, it does not wait for more reports.
pub fn decide_election(
    state: &State,
    fence: &PendingElection,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
    is_final: bool,
) -> ElectionOutcome {
    let voters = state.voters();
    let mut counted = BTreeMap::from_iter(reports.iter().map(|(id, report)| (*id, report)));
    counted.retain(|_, report| report.counts_for_majority(state));
    if state.generation().is_none() {
        return decide_first_election(state, fence, &counted);
    }
    let counted = torn::count_torn_voters(state, reports).unwrap_or(counted);
    let next = next_voters(state, fence, &counted);
    let (next, counted, needed) = match shrink_to_reporting_half(state, &next, &counted, is_final) {
        Some((next, half)) => (next, half, reports_needed(voters.len(), true)),
        None => (next, counted, majority(voters.len())),
    };
    let is_enough =
        counted.len() >= needed || (!counted.is_empty() && mutant!(FenceWithoutMajority));
    let proof = if is_enough {
        Some(QuorumProof::default())
    } else if is_final {
        damaged::prove_quorum_despite_damage(state, reports, &counted)
            .or_else(|| prove_quorum_by_half(state, reports, &counted))
    } else {
        return ElectionOutcome::Wait;
    };
    let Some(proof) = proof else {
        return damaged::why_election_is_blocked(state, reports, &counted)
            .map_or(ElectionOutcome::Wait, ElectionOutcome::Blocked);
    };
    if let Some(why) = describe_diverged_histories(state, &counted) {
        return ElectionOutcome::Alarm(why);
    }
    let Some((counted, holder)) = exclude_damaged_voters(counted, voters.len()) else {
        return ElectionOutcome::Wait;
    };
    let (greatest_of, greatest) = counted
        .iter()
        .max_by_key(|(id, report)| (sort_key(&report.position.tip), std::cmp::Reverse(**id)))
        .map(|(id, report)| (*id, report.position))
        .expect("a majority is not empty");
    let holder = holder.unwrap_or(greatest_of);
    let switch = generation_to_switch_to(state, fence, &counted, voters.len());
    let mut candidates = counted.clone();
    candidates.retain(|id, report| {
        may_lead(state, *id, report)
            && next.contains(id)
            && is_file_undamaged(report, voters.len())
            && switch.as_ref().is_none_or(|next| has_next_generation(report, fence, next))
    });
    let Some(winner) = choose_winner(state, fence, &candidates, &greatest) else {
        // A node that is shutting down may become master after its restart.
        if counted.keys().any(|id| is_allowed_as_master(state, *id)) {
            return ElectionOutcome::Wait;
        }
        return ElectionOutcome::Alarm("none of the voters that reported may be master".into());
    };
    let generation =
        switch.or_else(|| state.generation().map(encode_generation_record)).expect("checked above");
    let mut elect = elect(state, fence, winner, generation, holder, &greatest, &counted);
    elect.voters = next.iter().map(|id| id.0).collect();
    if next != voters {
        let names: Vec<String> = next.iter().map(|id| state.member_name(*id)).collect();
        elect.why.push_str(&format!("; data voters: {}", names.join(", ")));
    }
    add_proof_to_command(&mut elect, proof, state, reports);
    ElectionOutcome::Elect(elect)
}

fn choose_winner(
    state: &State,
    fence: &PendingElection,
    candidates: &CountedReports<'_>,
    greatest: &Position,
) -> Option<NodeId> {
    let ranks = Vec::from_iter(candidates.iter().map(|(&id, report)| {
        let requested = Some(id) == fence.target;
        let is_compared = is_position_compared(fence.reason, requested, report.is_failing);
        let epoch_and_seq =
            sort_key(if is_compared { &report.position.tip } else { &greatest.tip });
        let is_master = state.mastership().is_some_and(|before| before.master == id);
        CandidateRank { epoch_and_seq, requested, is_master, ..candidate_rank(state, id, report) }
            .with_maintenance(state.maintenance())
    }));
    best(&ranks, fence.reason).map(|winner| winner.node)
}

fn add_proof_to_command(
    elect: &mut Elect,
    proof: QuorumProof,
    state: &State,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
) {
    for id in proof.voters_counted_by_bound {
        elect.reported.push(id.0);
        let Some(bound) = reports[&id].ack_bound else { continue };
        let Tip { epoch, seq, .. } = bound.tip;
        let name = state.member_name(id);
        elect.why +=
            &format!(", and {name}, whose damaged file went up to epoch {epoch} seq {seq}");
    }
    if let Some(boot) = proof.surviving_master_boot {
        elect.lives = boot.0;
        elect.why += "; the last elected process still runs and has everything";
    }
}

/// Accepts clean reports from half of an even number of voters, since they have every commit. The voters stay the same,
/// so the master opens once a recovering voter has all data.
fn prove_quorum_by_half(
    state: &State,
    reports: &BTreeMap<NodeId, VoterPositionReport>,
    counted: &CountedReports<'_>,
) -> Option<QuorumProof> {
    let voters = state.voters().len();
    let recovering =
        reports.iter().filter(|(id, report)| report.is_recovering && !counted.contains_key(id));
    let is_enough = counted.len() >= reports_needed(voters, true)
        && counted.len() + recovering.count() >= majority(voters)
        && !mutant!(HalfNeverEnough);
    is_enough.then(QuorumProof::default)
}

/// The data voters of the new epoch: those that the fence asks for, if one of them can be master.
fn next_voters(
    state: &State,
    fence: &PendingElection,
    counted: &CountedReports<'_>,
) -> Vec<NodeId> {
    let leads = |id: &NodeId| counted.get(id).is_some_and(|report| may_lead(state, *id, report));
    if fence.new_voters.iter().any(leads) { fence.new_voters.clone() } else { state.voters() }
}

/// In a cluster with a witness, half of the voters can continue alone (`policy::quorums`): if the fence asks for that,
/// or if no more reports are expected. Returns the new voters, and the reports that count. Those of dropped voters do
/// not, since the master may be unable to fetch anything from them. Torn voters count only together with all others.
fn shrink_to_reporting_half<'a>(
    state: &State,
    next: &[NodeId],
    counted: &CountedReports<'a>,
    is_final: bool,
) -> Option<(Vec<NodeId>, CountedReports<'a>)> {
    let voters = state.voters().len();
    let mut half = counted.clone();
    half.retain(|id, report| {
        next.contains(id) && !report.is_torn && is_file_undamaged(report, voters)
    });
    if !state.may_shrink() || half.len() < reports_needed(voters, true) {
        return None;
    }
    if next.len() < voters && half.len() >= majority(next.len()) {
        return Some((next.to_vec(), half));
    }
    (is_final && counted.len() < majority(voters)).then(|| (half.keys().copied().collect(), half))
}

fn may_lead(state: &State, id: NodeId, report: &VoterPositionReport) -> bool {
    report.is_not_stopping && is_allowed_as_master(state, id)
}

/// Whether the voter's file counts as undamaged. A single voter has no peer to repair it, so its file always does.
fn is_file_undamaged(report: &VoterPositionReport, voters: usize) -> bool {
    report.first_damaged_offset.is_none() || voters == 1
}

type CountedReports<'a> = BTreeMap<NodeId, &'a VoterPositionReport>;

/// Handles voters whose files have unrepaired damage: they cannot be elected, and no other node may fetch what comes
/// after the damage from them. If the undamaged voters are a majority, the damaged ones are left out. If not, their
/// positions count as bounds of what they may have acknowledged, and an undamaged reporter must have the greatest
/// position. Returns the reports that count and that reporter, or None while there is no such reporter.
fn exclude_damaged_voters(
    counted: CountedReports<'_>,
    voters: usize,
) -> Option<(CountedReports<'_>, Option<NodeId>)> {
    let mut sound = counted.clone();
    sound.retain(|_, report| is_file_undamaged(report, voters));
    if sound.len() >= majority(voters) {
        return Some((sound, None));
    }
    let greatest = counted.values().map(|report| report.position.tip).max_by_key(Tip::order);
    let (holder, _) = sound.iter().find(|(_, report)| Some(report.position.tip) == greatest)?;
    Some((counted, Some(*holder)))
}

/// The key by which positions are compared. The reporter with the greatest key has every committed transaction.
fn sort_key(tip: &Tip) -> (Epoch, Seq) {
    if !mutant!(GreatestSeqOnly) { tip.order() } else { (Epoch(0), tip.seq) }
}

fn candidate_rank(state: &State, node: NodeId, report: &VoterPositionReport) -> CandidateRank {
    CandidateRank {
        node,
        epoch_and_seq: report.position.tip.order(),
        is_failing: report.is_failing,
        priority: state.member(node).map_or(0, |member| member.priority),
        ..CandidateRank::default()
    }
}

/// The first election. All voters must report, because an imported file counts even if only one node has it.
fn decide_first_election(
    state: &State,
    fence: &PendingElection,
    counted: &CountedReports<'_>,
) -> ElectionOutcome {
    if counted.len() < state.voters().len() {
        return ElectionOutcome::Wait;
    }
    let with_data: Vec<_> = counted.iter().filter(|(_, report)| !report.is_file_blank).collect();
    let base_of = |id: &NodeId| counted[id].position.base_hash;
    if with_data.windows(2).any(|pair| base_of(pair[0].0) != base_of(pair[1].0)) {
        let describe = |id: &NodeId| format!("{} has {}", state.member_name(*id), base_of(id));
        let files: Vec<String> = with_data.iter().map(|(id, _)| describe(id)).collect();
        return ElectionOutcome::Alarm(format!(
            "the nodes were started with different files ({}): keep one file, and empty the data directories of the \
             other nodes",
            files.join(", ")
        ));
    }
    let pool: Vec<_> = if with_data.is_empty() { counted.iter().collect() } else { with_data };
    let best = pool
        .into_iter()
        .filter(|(id, report)| may_lead(state, **id, report))
        .max_by_key(|(id, report)| candidate_rank(state, **id, report));
    let Some((winner, report)) = best else {
        let why = "none of the nodes that have the first file may be master";
        return ElectionOutcome::Alarm(why.into());
    };
    let epoch = report.position.tip.epoch;
    if epoch >= fence.epoch && !mutant!(FirstEpochBelowFile) {
        let name = state.member_name(*winner);
        if epoch.0 - state.epoch().0 > EPOCH_AHEAD_MAX {
            return ElectionOutcome::Alarm(format!(
                "{name}'s file goes up to epoch {epoch}, far above this election's epoch {}: let every node import a \
                 copy of it",
                fence.epoch
            ));
        }
        return ElectionOutcome::BelowItsFile(format!("{name}'s file goes up to epoch {epoch}"));
    }
    let generation = GenerationRecord {
        number: report.position.generation.0,
        base_hash: put_chain(report.position.base_hash),
        ..GenerationRecord::default()
    };
    let floor = report.position;
    ElectionOutcome::Elect(elect(state, fence, *winner, generation, *winner, &floor, counted))
}

/// Describes two reporters that have equal positions in one generation but different chains, which must not happen.
fn describe_diverged_histories(state: &State, counted: &CountedReports<'_>) -> Option<String> {
    let all: Vec<_> = counted.iter().collect();
    for (i, (a, left)) in all.iter().enumerate() {
        for (b, right) in &all[i + 1..] {
            let left = &left.position.tip;
            let right = &right.position.tip;
            if left.order() == right.order() && left.chain != right.chain {
                return Some(format!(
                    "{} and {} have different histories at the same position: {left} and {right}",
                    state.member_name(**a),
                    state.member_name(**b),
                ));
            }
        }
    }
    None
}

/// The next generation, if the fence was for its switch and a majority has it completely.
fn generation_to_switch_to(
    state: &State,
    fence: &PendingElection,
    counted: &CountedReports<'_>,
    voters: usize,
) -> Option<GenerationRecord> {
    let pack = state.pack()?;
    // If the pack that the fence was for is gone, the present one is not ready.
    if fence.reason != Reason::GenerationSwitch || pack.id != fence.switch_pack_id {
        return None;
    }
    let seal = pack.mark_result.as_ref()?;
    let next = GenerationRecord {
        number: pack.generation.0,
        base_hash: put_chain(pack.base_hash?),
        pack_seq: seal.mark_start_seq.0,
        cut_seq: seal.cut_seq.0,
        cut_chain: put_chain(seal.chain_at_base_end),
        since_wall_us: 0,
        block_root: encode_block_root(pack.block_root),
    };
    let greatest = counted.values().map(|report| report.position.tip.order()).max()?;
    let ready = counted.iter().filter(|(_, report)| has_next_generation(report, fence, &next));
    let holds_all = ready.clone().any(|(id, report)| {
        report.position.tip.order() == greatest && may_lead(state, *id, report)
    });
    (holds_all && ready.count() >= majority(voters)).then_some(next)
}

fn encode_generation_record(record: &crate::control::GenerationRecord) -> GenerationRecord {
    GenerationRecord {
        number: record.number.0,
        base_hash: put_chain(record.base_hash),
        pack_seq: record.pack_seq.0,
        cut_seq: record.cut_seq.0,
        cut_chain: put_chain(record.cut_chain),
        since_wall_us: record.since_wall_us,
        block_root: encode_block_root(record.block_root),
    }
}

fn has_next_generation(
    report: &VoterPositionReport,
    fence: &PendingElection,
    next: &GenerationRecord,
) -> bool {
    report.next_generation.is_some_and(|(pack, number, base_hash)| {
        pack == fence.switch_pack_id
            && number.0 == next.number
            && base_hash.0[..] == next.base_hash[..]
    })
}

fn elect(
    state: &State,
    fence: &PendingElection,
    winner: NodeId,
    generation: GenerationRecord,
    holder: NodeId,
    floor: &Position,
    counted: &CountedReports<'_>,
) -> Elect {
    let compared = Vec::from_iter(counted.iter().map(|(id, report)| {
        let tip = &report.position.tip;
        let end = if report.is_torn { " before an incomplete end" } else { "" };
        format!("{} has seq {} of epoch {}{end}", state.member_name(*id), tip.seq, tip.epoch)
    }));
    Elect {
        epoch: fence.epoch.0,
        master: winner.0,
        boot: counted[&winner].boot.0,
        voters: state.voters().iter().map(|id| id.0).collect(),
        generation: Some(generation),
        floor: Some(encode_position(floor)),
        floor_holder: holder.0,
        why: format!("{} is chosen; {}", state.member_name(winner), compared.join(", ")),
        reported: counted.keys().map(|id| id.0).collect(),
        lives: 0,
    }
}

#[cfg(test)]
mod tests;
