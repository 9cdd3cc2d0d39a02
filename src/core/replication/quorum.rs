//! Decides when a transaction is committed, and when its client may be told that it is stored.
//!
//! These are two positions. A transaction is **committed** when a majority of the epoch's voters has it durably, and it
//! or a later one belongs to the current epoch. (As in figure 8 of the Raft paper, transactions of earlier epochs
//! commit only through one of this epoch.) The master counts like any voter. Committed transactions survive every
//! election. So cuts, announcements to slaves, reads on other nodes, packs and the opening of an epoch use this
//! position, whatever the setting is.
//!
//! A transaction is **acknowledged** when its client may be told that it is stored. The cluster setting `durability`
//! decides when:
//!
//! * `majority`: when it is committed. The two positions are the same.
//! * `all`: when every voter of the epoch has it. It was committed earlier, and other clients see it from then on. No
//!   election can remove it, and a new master could not know which transactions were acknowledged; so hiding the others
//!   would delay all reads until the last voter returns. For the same reason an epoch opens by the committed position:
//!   a dead voter must not keep the cluster from opening.
//! * `local`: when the master's own disk has it, in an open epoch. The master's own clients see it from then on, all
//!   other clients when it is committed. If the mastership ends in between, an election may choose a history without
//!   it. This is the only loss that `local` permits.
//!
//! With one voter the three settings are the same; with two voters `majority` is the same as `all`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{NodeId, Seq};

/// The cluster setting `durability`: which voters must have a transaction before its client gets the answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Durability {
    /// More than half of the epoch's voters have it durably.
    Majority,
    /// Every voter has it durably, so commits wait while one is down.
    All,
    /// Asynchronous replication: the master's own disk is enough. Transactions that only the master has can be lost.
    Local,
}

/// The names of all values.
pub(crate) const DURABILITIES: [&str; 3] = ["majority", "all", "local"];

impl Durability {
    /// The reverse of [`Durability::name`]; None for any other text.
    pub fn from_name(name: &str) -> Option<Durability> {
        match name {
            "majority" => Some(Durability::Majority),
            "all" => Some(Durability::All),
            "local" => Some(Durability::Local),
            _ => None,
        }
    }

    /// The setting's value: `majority`, `all` or `local`.
    pub fn name(self) -> &'static str {
        match self {
            Durability::Majority => "majority",
            Durability::All => "all",
            Durability::Local => "local",
        }
    }

    /// What can be lost and what must wait, for administrators. Shown together with the setting.
    pub fn permits(self) -> &'static str {
        match self {
            Durability::Majority => {
                "nothing acknowledged is lost while a majority of the disks survives"
            }
            Durability::All => {
                "nothing acknowledged is lost while one disk survives; commits wait while any voter is down"
            }
            Durability::Local => {
                "commits of the master's own clients that no majority has yet are LOST if mastership moves"
            }
        }
    }
}

/// The smallest number of voters of which any two sets overlap.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// What each voter of one epoch has durably.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QuorumAckTracker {
    acked: BTreeMap<NodeId, Option<Seq>>,
    /// The epoch start. Nothing commits before it.
    epoch_start_seq: Seq,
}

impl QuorumAckTracker {
    pub fn new(voters: impl IntoIterator<Item = NodeId>, epoch_start_seq: Seq) -> QuorumAckTracker {
        QuorumAckTracker {
            acked: voters.into_iter().map(|voter| (voter, None)).collect(),
            epoch_start_seq,
        }
    }

    /// What each voter has acknowledged.
    pub(super) fn acknowledged_seqs(&self) -> impl Iterator<Item = (NodeId, Option<Seq>)> {
        self.acked.iter().map(|(voter, seq)| (*voter, *seq))
    }

    /// Records that `voter` has everything up to `seq` durably, with the master's chain, in this epoch. Returns false
    /// if the node is not a voter, or has already acknowledged that much.
    pub fn record_ack(&mut self, voter: NodeId, seq: Seq) -> bool {
        match self.acked.get_mut(&voter) {
            Some(known) if *known < Some(seq) => {
                *known = Some(seq);
                true
            }
            _ => false,
        }
    }

    /// What this voter has durably; None before its first acknowledgement in this epoch.
    pub fn durable_seq_of(&self, voter: NodeId) -> Option<Seq> {
        self.acked.get(&voter).copied().flatten()
    }

    /// The newest committed transaction, once this epoch has committed anything.
    pub fn committed_seq(&self) -> Option<Seq> {
        let needed = majority(self.acked.len()) - usize::from(mutant!(CommitBelowMajority));
        self.newest_seq_on_n_voters(needed)
    }

    /// The newest transaction whose client may be told that it is stored. None before the epoch has committed its
    /// start. It can be older than the committed one (`All`) or newer (`Local`).
    pub fn client_ack_seq(&self, durability: Durability, master: NodeId) -> Option<Seq> {
        let committed = self.committed_seq()?;
        match durability {
            Durability::Majority => Some(committed),
            Durability::All if mutant!(AllIsMajority) => Some(committed),
            Durability::All => self.newest_seq_on_n_voters(self.acked.len()),
            Durability::Local => self.durable_seq_of(master).max(Some(committed)),
        }
    }

    pub fn voters_lacking(&self, seq: Seq) -> impl Iterator<Item = NodeId> {
        self.acked.iter().filter(move |(_, acked)| **acked < Some(seq)).map(|(voter, _)| *voter)
    }

    /// None unless that transaction is of this epoch.
    fn newest_seq_on_n_voters(&self, voters: usize) -> Option<Seq> {
        let mut acked: Vec<Option<Seq>> = self.acked.values().copied().collect();
        acked.sort_unstable();
        let seq = acked.get(acked.len().checked_sub(voters)?).copied().flatten()?;
        (seq >= self.epoch_start_seq || mutant!(CommitByCounting)).then_some(seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> QuorumAckTracker {
        QuorumAckTracker::new([NodeId(1), NodeId(2), NodeId(3)], Seq(10))
    }

    #[test]
    fn two_of_three_commit() {
        let mut quorum = three();
        quorum.record_ack(NodeId(1), Seq(12));
        assert_eq!(quorum.committed_seq(), None);
        quorum.record_ack(NodeId(3), Seq(11));
        assert_eq!(quorum.committed_seq(), Some(Seq(11)));
    }

    #[test]
    fn the_acknowledged_position_follows_the_setting_once_the_epoch_is_open() {
        let marks = |quorum: &QuorumAckTracker| {
            let all = [Durability::Majority, Durability::All, Durability::Local];
            all.map(|durability| quorum.client_ack_seq(durability, NodeId(1)).map(|seq| seq.0))
        };
        let mut quorum = three();
        quorum.record_ack(NodeId(1), Seq(12));
        assert_eq!(marks(&quorum), [None; 3], "the start is on one disk");
        quorum.record_ack(NodeId(3), Seq(11));
        assert_eq!(marks(&quorum), [Some(11), None, Some(12)]);
        quorum.record_ack(NodeId(2), Seq(9));
        assert_eq!(marks(&quorum), [Some(11), None, Some(12)], "9 is of an earlier epoch");
        assert_eq!(quorum.voters_lacking(Seq(11)).collect::<Vec<_>>(), [NodeId(2)]);
        quorum.record_ack(NodeId(2), Seq(10));
        assert_eq!(marks(&quorum), [Some(11), Some(10), Some(12)]);
        // The other voters have it, but the master's own disk is slow.
        quorum.record_ack(NodeId(2), Seq(14));
        quorum.record_ack(NodeId(3), Seq(14));
        assert_eq!(marks(&quorum), [Some(14), Some(12), Some(14)]);
    }

    #[test]
    fn with_one_voter_the_settings_are_the_same_and_with_two_majority_is_all() {
        for voters in [1, 2] {
            let mut quorum = QuorumAckTracker::new((1..=voters).map(NodeId), Seq(10));
            for voter in 1..=voters {
                quorum.record_ack(NodeId(voter), Seq(9 + voter));
                let all = quorum.client_ack_seq(Durability::All, NodeId(1));
                assert_eq!(all, quorum.client_ack_seq(Durability::Majority, NodeId(1)));
            }
            assert_eq!(quorum.committed_seq(), Some(Seq(10)));
        }
    }

    #[test]
    fn copies_of_an_earlier_epoch_do_not_commit_it() {
        let mut quorum = three();
        for voter in 1..=3 {
            quorum.record_ack(NodeId(voter), Seq(9));
        }
        assert_eq!(quorum.committed_seq(), None);
        assert_eq!(quorum.client_ack_seq(Durability::Local, NodeId(1)), None);
    }

    #[test]
    fn only_voters_and_progress_count() {
        let mut quorum = three();
        assert!(!quorum.record_ack(NodeId(4), Seq(99)));
        assert!(quorum.record_ack(NodeId(1), Seq(11)));
        assert!(!quorum.record_ack(NodeId(1), Seq(10)));
        assert_eq!(quorum.durable_seq_of(NodeId(1)), Some(Seq(11)));
    }

    #[test]
    fn a_single_voter_commits_the_same_way() {
        let mut quorum = QuorumAckTracker::new([NodeId(1)], Seq(1));
        assert_eq!(quorum.committed_seq(), None);
        quorum.record_ack(NodeId(1), Seq(1));
        assert_eq!(quorum.committed_seq(), Some(Seq(1)));
    }
}
