//! Confirms a mastership for reads by a round of messages to the voters, without leases or clocks.
//!
//! A read that arrives during a round waits for the next one, since answers to the present round may be older than the
//! read. When a majority has confirmed a round, the master knows everything that was committed before the round began.
//! Then the reads that waited for it can be answered at the committed position.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::quorum::majority;
use crate::types::NodeId;

/// The rounds of one epoch. `W` identifies a waiting read.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadConfirmRounds<W> {
    me: NodeId,
    voters: BTreeSet<NodeId>,
    last_round_number: u64,
    confirmed_by: BTreeSet<NodeId>,
    reads_in_round: Vec<W>,
    reads_for_next_round: Vec<W>,
}

impl<W> ReadConfirmRounds<W> {
    pub fn new(me: NodeId, voters: impl IntoIterator<Item = NodeId>) -> ReadConfirmRounds<W> {
        ReadConfirmRounds {
            me,
            voters: voters.into_iter().collect(),
            last_round_number: 0,
            confirmed_by: BTreeSet::new(),
            reads_in_round: Vec::new(),
            reads_for_next_round: Vec::new(),
        }
    }

    /// Whether the master and this node are a majority of the voters, so that the node's own confirmation is enough.
    pub fn is_majority_with_master(&self, node: NodeId) -> bool {
        let pair = BTreeSet::from([self.me, node]);
        let count = pair.into_iter().filter(|id| self.is_voter(*id)).count();
        count >= self.majority_size() || mutant!(SenderIsMajority)
    }

    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || mutant!(LearnerConfirms)
    }

    /// The number of voters that must confirm a read, including the master.
    pub fn majority_size(&self) -> usize {
        majority(self.voters.len())
    }

    /// A read has arrived. It takes part in the next round, not in the present one.
    pub fn queue_read(&mut self, waiter: W) {
        if mutant!(ReadJoinsRound) && self.round_in_progress().is_some() {
            return self.reads_in_round.push(waiter);
        }
        self.reads_for_next_round.push(waiter);
    }

    /// Begins a round if a read waits and no round is in progress. The caller sends the returned number to every voter.
    pub fn begin_round_if_needed(&mut self) -> Option<u64> {
        if self.reads_for_next_round.is_empty() || !self.reads_in_round.is_empty() {
            return None;
        }
        self.last_round_number += 1;
        self.reads_in_round = std::mem::take(&mut self.reads_for_next_round);
        self.confirmed_by = BTreeSet::from([self.me]);
        Some(self.last_round_number)
    }

    pub fn round_in_progress(&self) -> Option<u64> {
        (!self.reads_in_round.is_empty()).then_some(self.last_round_number)
    }

    /// A voter has confirmed a round. Returns the reads that can be answered now.
    pub fn record_confirmation(&mut self, voter: NodeId, round: u64) -> Vec<W> {
        let is_this_round = round == self.last_round_number || mutant!(OldRoundConfirms);
        if is_this_round && self.voters.contains(&voter) {
            self.confirmed_by.insert(voter);
        }
        self.take_confirmed_reads()
    }

    pub fn take_confirmed_reads(&mut self) -> Vec<W> {
        let votes = self.confirmed_by.intersection(&self.voters).count();
        let is_confirmed = votes >= self.majority_size() || mutant!(ConfirmSkipped);
        if is_confirmed { std::mem::take(&mut self.reads_in_round) } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_never_uses_a_round_that_began_before_it() {
        let mut confirm = ReadConfirmRounds::new(NodeId(1), [NodeId(1), NodeId(2), NodeId(3)]);
        confirm.queue_read("early");
        assert_eq!(confirm.begin_round_if_needed(), Some(1));
        confirm.queue_read("late");
        assert_eq!(confirm.begin_round_if_needed(), None);
        assert_eq!(confirm.record_confirmation(NodeId(2), 1), ["early"]);
        assert_eq!(confirm.begin_round_if_needed(), Some(2));
        assert!(
            confirm.record_confirmation(NodeId(3), 1).is_empty(),
            "an old answer confirms nothing"
        );
        assert_eq!(confirm.record_confirmation(NodeId(3), 2), ["late"]);
    }

    #[test]
    fn a_single_master_confirms_itself_and_only_voters_count() {
        let mut confirm = ReadConfirmRounds::new(NodeId(1), [NodeId(1), NodeId(2), NodeId(3)]);
        confirm.queue_read(());
        confirm.begin_round_if_needed();
        assert!(confirm.take_confirmed_reads().is_empty());
        assert!(confirm.record_confirmation(NodeId(9), 1).is_empty());
        assert!(confirm.is_majority_with_master(NodeId(2)));
        assert!(
            !confirm.is_majority_with_master(NodeId(1))
                && !confirm.is_majority_with_master(NodeId(9))
        );
        assert!(
            !ReadConfirmRounds::<()>::new(NodeId(1), (1..=5).map(NodeId))
                .is_majority_with_master(NodeId(2))
        );
        let mut alone = ReadConfirmRounds::new(NodeId(1), [NodeId(1)]);
        alone.queue_read(());
        alone.begin_round_if_needed();
        assert_eq!(alone.take_confirmed_reads().len(), 1);
    }
}
