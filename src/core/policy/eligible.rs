//! Decides which nodes may become master, and which of several does.
//!
//! **Who may.** [`is_allowed_as_master`] is what administrators have set, and [`is_fit_to_take_over`] is the node's
//! condition according to its heartbeat. An election checks the former, and takes the condition from the node's report,
//! which is newer (`failover::election::VoterPositionReport`). [`check_electable`] checks the same for `ctl promote`
//! and the status, and gives the reason.
//!
//! **The order.** Elections, the choice of a transfer target for a working master, and the status compare nodes as
//! [`CandidateRank`]s. The first difference decides:
//!
//! 1. the greater position (epoch, then seq), unless [`is_position_compared`] says that it does not matter;
//! 2. a node that reports no failure;
//! 3. a node that is not passed over;
//! 4. the node that was asked for;
//! 5. the greater priority;
//! 6. the present master;
//! 7. the lower node number.
//!
//! **Passed over.** Drained and paused nodes are the last resort: [`best`] leaves them out while another
//! candidate works. Their reports still count, so the elected node fetches what only they have.

use std::cmp::{Ordering, Reverse};

use packmaster_proto::control::{BadBlocks, Beat, DamageContent, Maintenance, Reason};

use crate::control::{Member, Role, State};
use crate::policy::catch_up::CatchUp;
use crate::types::{Chain, Epoch, Generation, NodeId, Seq};

/// Why a node cannot become master. The texts are ends of sentences such as "n2 cannot be master: ...".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IneligibleReason {
    #[error("it does not answer")]
    Silent,
    #[error("it is a learner, not a voter")]
    Learner,
    #[error("it is a witness, and has no data")]
    Witness,
    #[error("it does not count as a voter at present, so it may lack acknowledged commits")]
    NotCounted,
    #[error("may_be_master = no: it is not meant to be master")]
    Barred,
    #[error("it is drained; `packmaster ctl drain {0} --undo` ends that")]
    Drained(String),
    /// The reason begins with "recovering".
    #[error("it is {0}")]
    Recovering(String),
    #[error("it is quarantined: {0}")]
    Quarantined(String),
    #[error("its file is damaged: {block_count} blocks from offset {offset} on are not repaired")]
    Damaged { block_count: u64, offset: u64 },
    #[error("it is shutting down")]
    Leaving,
    #[error("it is failing: {0}")]
    Failing(String),
    #[error("it has not reported its position yet")]
    NoPosition,
    #[error("it has generation {node_generation}, but {current} is current: it must rebase first")]
    OldGeneration { node_generation: u64, current: u64 },
    #[error("it has generation {has}, which was never agreed; {current} is current")]
    UnknownGeneration { has: u64, current: u64 },
    #[error("its generation {0} has another base")]
    OtherBase(u64),
}

/// The current generation, and its base if that is agreed. None before the first election.
pub type AgreedFile = Option<(Generation, Option<Chain>)>;

pub fn agreed_file(state: &State) -> AgreedFile {
    state.generation().map(|current| (current.number, Some(current.base_hash)))
}

/// What the cluster has decided about a member, as far as it matters for becoming master.
#[derive(Clone, Copy)]
pub struct EligibilityFacts {
    pub role: Role,
    pub is_current_data_voter: bool,
    pub may_be_master: bool,
    pub is_only_member: bool,
    pub agreed_file: AgreedFile,
}

impl EligibilityFacts {
    pub fn of_member(member: &Member, state: &State) -> EligibilityFacts {
        EligibilityFacts {
            role: member.role,
            is_current_data_voter: state.voters().contains(&member.id),
            may_be_master: member.may_be_master,
            is_only_member: state.members().count() == 1,
            agreed_file: agreed_file(state),
        }
    }
}

/// Whether this member may be elected at all. The replicated state decides, not the member's own view, which may lag.
pub fn is_allowed_as_master(state: &State, id: NodeId) -> bool {
    state.member(id).is_some_and(|member| member.may_be_master)
}

/// Whether the node reports nothing that would keep it from taking over.
pub fn is_fit_to_take_over(beat: &Beat) -> bool {
    beat.quarantined.is_none() && beat.failing.is_empty() && !beat.leaving
}

/// Whether `member` can take over on request.
///
/// `beat` is its newest heartbeat; the caller checks first that it is recent enough. A node that only lags is eligible,
/// since it fetches what it lacks before it opens.
pub fn check_promotable(member: &EligibilityFacts, beat: &Beat) -> Result<(), IneligibleReason> {
    check_electable(member, beat)?;
    if beat.failing.is_empty() {
        Ok(())
    } else {
        Err(IneligibleReason::Failing(beat.failing.clone()))
    }
}

/// Fails if the node is drained. A drained node is never promoted, since it would hand over again.
pub fn undrained(
    id: NodeId,
    name: &str,
    maintenance: &Maintenance,
) -> Result<(), IneligibleReason> {
    if maintenance.is_drained(id) {
        Err(IneligibleReason::Drained(name.to_owned()))
    } else {
        Ok(())
    }
}

/// Whether an election can choose `member`. In contrast to [`check_promotable`], a node that reports a failure can be
/// elected, if no better one has its position.
pub fn check_electable(member: &EligibilityFacts, beat: &Beat) -> Result<(), IneligibleReason> {
    match member.role {
        Role::Witness => return Err(IneligibleReason::Witness),
        Role::Learner => return Err(IneligibleReason::Learner),
        Role::Voter if !member.is_current_data_voter => return Err(IneligibleReason::NotCounted),
        Role::Voter if !member.may_be_master => return Err(IneligibleReason::Barred),
        Role::Voter => {}
    }
    if let Some(quarantine) = &beat.quarantined {
        let why = quarantine.why.clone();
        return Err(if quarantine.is_recovery() {
            IneligibleReason::Recovering(why)
        } else {
            IneligibleReason::Quarantined(why)
        });
    }
    if !member.is_only_member
        && let Some(&BadBlocks { blocks, offset, .. }) = harmful_damage(beat)
    {
        return Err(IneligibleReason::Damaged { block_count: blocks, offset });
    }
    if beat.leaving {
        return Err(IneligibleReason::Leaving);
    }
    check_has_agreed_file(beat, member.agreed_file)
}

/// Whether the node's report counts for the majority that an election needs.
pub fn counts(beat: &Beat, file: AgreedFile) -> bool {
    beat.quarantined.is_none() && check_has_agreed_file(beat, file).is_ok()
}

/// Whether the serving master, whose heartbeat is `masters_beat`, can count on the acknowledgements of the node `id`.
pub fn keeps_up(id: NodeId, beat: &Beat, masters_beat: &Beat) -> bool {
    CatchUp::of(beat).is_current()
        && beat.failing.is_empty()
        && !masters_beat.absent.contains(&id.0)
}

/// Unrepaired damage in the node's current file.
pub fn damage(beat: &Beat) -> Option<&BadBlocks> {
    let current = beat.position.as_ref().map_or(0, |position| position.generation);
    beat.rot.iter().flat_map(|rot| &rot.bad).find(|bad| bad.generation == current)
}

/// Like `damage`, unless the damaged blocks are verified to hold only garbage. Elections ignore such damage.
pub fn harmful_damage(beat: &Beat) -> Option<&BadBlocks> {
    damage(beat).filter(|bad| bad.content() != DamageContent::Garbage)
}

/// Checks that the node has the agreed generation and base. Otherwise its position is not comparable: it must rebase.
fn check_has_agreed_file(beat: &Beat, file: AgreedFile) -> Result<(), IneligibleReason> {
    let Some(position) = &beat.position else {
        return Err(IneligibleReason::NoPosition);
    };
    // Before the first election there is no agreed file. The node that has data provides the first file.
    let Some((Generation(current), base)) = file else { return Ok(()) };
    let has = position.generation;
    match has.cmp(&current) {
        Ordering::Less => Err(IneligibleReason::OldGeneration { node_generation: has, current }),
        Ordering::Greater => Err(IneligibleReason::UnknownGeneration { has, current }),
        Ordering::Equal if base.is_none_or(|base| position.base_hash == base.0[..]) => Ok(()),
        Ordering::Equal => Err(IneligibleReason::OtherBase(current)),
    }
}

/// Whether an election for `reason` compares this node's position. It does not for the requested node in a planned
/// change, nor for a node without a failure when the master reports one. Such a node can still fetch the last
/// transactions, so it is compared as if it had the greatest position.
pub fn is_position_compared(reason: Reason, requested: bool, failing: bool) -> bool {
    match reason {
        Reason::Promote | Reason::Members => !requested,
        Reason::MasterFailing => failing,
        _ => true,
    }
}

/// The properties by which possible masters are compared. The greatest candidate wins (see the module comment).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CandidateRank {
    pub node: NodeId,
    /// Epoch and seq of its position. Only this matters for safety.
    pub epoch_and_seq: (Epoch, Seq),
    /// The node reports a failure, such as a full disk.
    pub is_failing: bool,
    /// The node is drained or paused (see [`CandidateRank::with_maintenance`]).
    pub is_last_resort: bool,
    /// The fence names this node.
    pub requested: bool,
    pub priority: i64,
    pub is_master: bool,
}

impl Ord for CandidateRank {
    fn cmp(&self, other: &CandidateRank) -> Ordering {
        let key = |candidate: &CandidateRank| {
            (
                candidate.epoch_and_seq,
                !candidate.is_failing,
                !candidate.is_last_resort,
                candidate.requested,
                candidate.priority,
                candidate.is_master,
                Reverse(candidate.node),
            )
        };
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for CandidateRank {
    fn partial_cmp(&self, other: &CandidateRank) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The winner of an election for `reason`.
pub fn best(candidates: &[CandidateRank], reason: Reason) -> Option<&CandidateRank> {
    // These elections do not wait for the winner to fetch transactions. A new generation must begin on a node that has
    // everything, and after a master that never began to serve, clients have waited long enough.
    let may_fetch = !matches!(reason, Reason::GenerationSwitch | Reason::NotOpened);
    let has_choice = may_fetch
        && candidates.iter().any(|candidate| !candidate.is_last_resort && !candidate.is_failing);
    candidates.iter().filter(|candidate| !(has_choice && candidate.is_last_resort)).max()
}

impl CandidateRank {
    /// Fills in `is_last_resort`. A paused node may stay master, and may be promoted.
    pub fn with_maintenance(self, maintenance: &Maintenance) -> CandidateRank {
        let stays_slave = maintenance.is_paused(self.node) && !self.is_master && !self.requested;
        CandidateRank { is_last_resort: stays_slave || maintenance.is_drained(self.node), ..self }
    }

    pub fn why_ranked_below(&self, winner: &CandidateRank, winner_name: &str) -> String {
        if self.is_last_resort && !winner.is_last_resort {
            "it is drained or paused, and elected only if no other node can be".to_owned()
        } else if self.epoch_and_seq != winner.epoch_and_seq {
            let behind = winner.epoch_and_seq.1.0.saturating_sub(self.epoch_and_seq.1.0);
            if self.epoch_and_seq.0 != winner.epoch_and_seq.0 {
                format!("{winner_name} has data of a later epoch ({})", winner.epoch_and_seq.0)
            } else if behind == 1 {
                format!("it is 1 transaction behind {winner_name}")
            } else {
                format!("it is {behind} transactions behind {winner_name}")
            }
        } else if self.is_failing && !winner.is_failing {
            format!("it reports a failure, and {winner_name} does not")
        } else if winner.requested {
            format!("{winner_name} was asked for")
        } else if self.priority != winner.priority {
            let theirs = winner.priority;
            let own = self.priority;
            format!("same position, but {winner_name} has priority {theirs} and it has {own}")
        } else if winner.is_master {
            format!("same position and priority, and {winner_name} is the present master")
        } else {
            format!("same position and priority; {winner_name} comes first by number")
        }
    }
}

#[cfg(test)]
mod tests {

    use packmaster_proto::replication::{Position, Tip};

    use super::*;

    fn member() -> EligibilityFacts {
        let agreed_file = Some((Generation(2), Some(Chain([7; 20]))));
        EligibilityFacts {
            role: Role::Voter,
            is_current_data_voter: true,
            may_be_master: true,
            is_only_member: false,
            agreed_file,
        }
    }

    fn beat() -> Beat {
        let tip = Tip { epoch: 3, seq: 10, offset: 99, chain: vec![1; 20].into() };
        let position = Position { generation: 2, base_hash: vec![7; 20].into(), tip: Some(tip) };
        Beat { position: Some(position), ..Default::default() }
    }

    fn why_not(member: &EligibilityFacts, beat: &Beat) -> String {
        check_promotable(member, beat).unwrap_err().to_string()
    }

    #[test]
    fn a_clean_voter_in_the_current_generation_is_eligible() {
        assert_eq!(check_promotable(&member(), &beat()), Ok(()));
    }

    #[test]
    fn membership_rules_come_first() {
        let learner = EligibilityFacts { role: Role::Learner, ..member() };
        assert_eq!(why_not(&learner, &beat()), "it is a learner, not a voter");
        let barred = EligibilityFacts { may_be_master: false, ..member() };
        assert!(why_not(&barred, &beat()).contains("may_be_master"));
    }

    #[test]
    fn quarantined_failing_and_leaving_nodes_are_not() {
        let quarantined = Beat { quarantined: Some("bad chain at 9".into()), ..beat() };
        assert_eq!(why_not(&member(), &quarantined), "it is quarantined: bad chain at 9");
        let failing = Beat { failing: "disk full".into(), ..beat() };
        assert_eq!(why_not(&member(), &failing), "it is failing: disk full");
        assert_eq!(check_electable(&member(), &failing), Ok(()), "if no better one is left");
        let leaving = Beat { leaving: true, ..beat() };
        assert_eq!(why_not(&member(), &leaving), "it is shutting down");
    }

    #[test]
    fn the_file_must_be_the_agreed_one() {
        let mut old = beat();
        old.position.as_mut().unwrap().generation = 1;
        assert!(why_not(&member(), &old).contains("must rebase first"));
        let mut ahead = beat();
        ahead.position.as_mut().unwrap().generation = 3;
        assert!(why_not(&member(), &ahead).contains("never agreed"));
        let mut other = beat();
        other.position.as_mut().unwrap().base_hash = vec![8; 20].into();
        assert!(why_not(&member(), &other).contains("another base"));
        assert!(why_not(&member(), &Beat::default()).contains("has not reported"));
    }

    #[test]
    fn before_the_first_election_any_file_is_accepted() {
        assert_eq!(
            check_promotable(&EligibilityFacts { agreed_file: None, ..member() }, &beat()),
            Ok(())
        );
    }

    fn candidate(node: u64, order: (u64, u64)) -> CandidateRank {
        let (node, order) = (NodeId(node), (Epoch(order.0), Seq(order.1)));
        CandidateRank { node, epoch_and_seq: order, ..Default::default() }
    }

    fn winner(candidates: &[CandidateRank]) -> u64 {
        candidates.iter().max().expect("a candidate").node.0
    }

    #[test]
    fn the_first_difference_decides() {
        let behind = CandidateRank {
            requested: true,
            priority: 9,
            is_master: true,
            ..candidate(1, (3, 10))
        };
        let ahead = candidate(2, (3, 11));
        let later_epoch = candidate(3, (4, 1));
        assert_eq!(winner(&[behind, ahead]), 2);
        assert_eq!(winner(&[behind, ahead, later_epoch]), 3);
        assert!(behind.why_ranked_below(&ahead, "n2").starts_with("it is 1 transaction behind n2"));
        assert!(ahead.why_ranked_below(&later_epoch, "n3").contains("later epoch (4)"));

        let plain = candidate(1, (3, 10));
        let wished = CandidateRank { requested: true, ..candidate(2, (3, 10)) };
        let preferred = CandidateRank { priority: 5, ..candidate(3, (3, 10)) };
        let master = CandidateRank { is_master: true, ..candidate(4, (3, 10)) };
        assert_eq!(winner(&[plain, master]), 4);
        assert_eq!(winner(&[plain, master, preferred]), 3);
        assert_eq!(winner(&[plain, master, preferred, wished]), 2);
        assert_eq!(winner(&[candidate(5, (3, 10)), plain]), 1);
        let failing = CandidateRank { is_failing: true, requested: true, ..candidate(6, (3, 10)) };
        assert_eq!(winner(&[failing, candidate(7, (3, 10))]), 7);
        assert_eq!(winner(&[failing, candidate(7, (3, 9))]), 6);
        assert!(failing.why_ranked_below(&plain, "n1").starts_with("it reports a failure"));
        assert!(plain.why_ranked_below(&wished, "n2").contains("asked for"));
        assert!(plain.why_ranked_below(&preferred, "n3").contains("priority 5"));
        assert!(plain.why_ranked_below(&master, "n4").contains("present master"));
        assert!(candidate(5, (3, 10)).why_ranked_below(&plain, "n1").contains("by number"));
    }
}
