//! Follows the data voters through the elections, and checks QuorumsOverlap and NothingBeforeOpened.
//!
//! Commands are seen when they are proposed, and some of them are never applied. So an epoch can have several possible
//! sets of voters. What is certain is which epochs have committed something.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::Elect;

use super::Ledger;
use crate::parse::Hash;

/// Nodes, numbered from 0.
type Set = BTreeSet<usize>;

#[derive(Clone, Default)]
pub(super) struct Voters {
    /// The voter sets that were proposed for each epoch. Epoch 0 has the initial voters.
    proposed: BTreeMap<u64, Vec<Set>>,
    /// Epochs for which `Opened` was proposed.
    opened: BTreeSet<u64>,
    /// Epochs that have committed a transaction.
    committed: BTreeSet<u64>,
    /// The last epoch whose commits an administrator has discarded.
    given_up: Option<u64>,
}

pub(super) fn most(voters: &Set, like_that: impl Fn(usize) -> bool) -> bool {
    2 * voters.iter().filter(|node| like_that(**node)).count() > voters.len()
}

pub(super) fn nodes(ids: &[u64]) -> Set {
    ids.iter().map(|id| *id as usize - 1).collect()
}

impl Voters {
    pub(super) fn new(first: Set) -> Voters {
        Voters { proposed: [(0, vec![first])].into(), ..Voters::default() }
    }

    pub(super) fn of(&self, epoch: u64) -> &[Set] {
        self.proposed.range(..=epoch).next_back().expect("the first voters").1
    }

    pub(super) fn epochs(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.proposed.keys().copied()
    }

    pub(super) fn since(&self, epoch: u64) -> impl Iterator<Item = &Set> {
        self.proposed.range(epoch..).flat_map(|(_, sets)| sets)
    }

    /// The voter sets that may be the settled voters when `epoch` is elected: the set of the last epoch with a commit,
    /// and the sets of epochs that have opened since.
    fn settled_before(&self, epoch: u64) -> Vec<&Set> {
        let last = self.committed.range(..epoch).next_back().copied().unwrap_or(0);
        let epochs = self.opened.range(last..epoch).copied().chain([last]);
        epochs.flat_map(|epoch| self.of(epoch)).collect()
    }

    pub(super) fn on_elect(&mut self, elect: &Elect) {
        let (reported, settled) = (nodes(&elect.reported), self.settled_before(elect.epoch));
        let meets_every_majority = |voters: &&Set| {
            let missed = most(voters, |node| !reported.contains(&node));
            reported.is_subset(voters) && (!missed || elect.lives != 0)
        };
        assert!(
            settled.iter().any(meets_every_majority),
            "violated QuorumsOverlap: epoch {} is elected by {reported:?}, but the voters are one of {settled:?} \
             (counted from 0)",
            elect.epoch
        );
        self.proposed.entry(elect.epoch).or_default().push(nodes(&elect.voters));
    }

    pub(super) fn on_commit(&mut self, epoch: u64) {
        if epoch == 0 || !self.committed.insert(epoch) {
            return;
        }
        let settled = self.settled_before(epoch);
        assert!(
            self.opened.contains(&epoch)
                || self.of(epoch).iter().any(|voters| settled.contains(&voters)),
            "violated NothingBeforeOpened: epoch {epoch} commits with the new voters {:?} (counted from 0) before it \
             has opened in Raft",
            self.of(epoch)
        );
    }
}

impl Ledger {
    /// Records that a rescue creates a new cluster in `epoch`, with this node as its only voter.
    pub fn on_rescue(&mut self, node: usize, epoch: u64) {
        self.voters.proposed.insert(epoch, vec![[node].into()]);
        self.voters.committed.insert(epoch);
        self.members.raft_voters = [node].into();
        self.members.raft_index = self.raft_committed() + 1;
        self.raft_log_lost(node);
    }

    /// Records that this disk is from before a rescue, so its node will set its promise and its Raft log aside.
    pub fn is_given_up(&mut self, node: usize) {
        self.disk_damaged(node, super::DiskCondition::Damaged);
        self.disks[node].given_up = true;
    }

    /// The voters of the last epoch with a commit, and all sets of voters that were proposed since.
    pub fn possible_voters(&self) -> impl Iterator<Item = &Set> {
        self.voters.since(self.voters.committed.last().copied().unwrap_or(0))
    }

    /// Whether this node has committed as the only voter, and no others were proposed since.
    pub fn is_alone(&self, node: usize) -> bool {
        self.possible_voters().all(|voters| *voters == [node].into())
    }

    /// Whether this node has committed as a voter, and no voters without it were proposed since.
    pub fn is_voter(&self, node: usize) -> bool {
        self.possible_voters().all(|voters| voters.contains(&node))
    }

    /// Whether this node is the only voter, or was proposed as the only one.
    pub fn may_be_alone(&self, node: usize) -> bool {
        self.possible_voters().any(|voters| *voters == [node].into())
    }

    /// Records an accepted loss: this node replaces the abandoned sole voter, and its report alone can elect.
    pub fn on_loss_accepted(&mut self, node: usize) {
        let epoch =
            self.voters.given_up.expect("violated AbandonedIsTyped: nobody has accepted a loss");
        self.voters.proposed.entry(epoch).or_default().push([node].into());
    }

    /// Discards the commits missing from this node's file. Returns the last seq it shares with the history up to `old`.
    pub fn give_up_what_lacks(&mut self, node: usize, old: Hash) -> u64 {
        let (history, _) = self.history(self.current(node).expect("it has a file").1);
        let shared = history
            .iter()
            .zip(self.history(old).0)
            .take_while(|(a, b)| a.data_hash == b.data_hash)
            .count();
        let last = history.iter().rfind(|tx| self.committed.get(&tx.seq) == Some(&tx.data_hash));
        self.committed_top = last.map(|tx| (tx.seq, tx.chain));
        let kept = self.committed_top.map_or(0, |(seq, _)| seq);
        self.committed.retain(|seq, _| *seq <= kept);
        self.committed_ids.retain(|_, seq| *seq <= kept);
        self.voters.given_up = self.voters.committed.last().copied();
        shared as u64
    }

    /// To be called when `Opened` is proposed.
    pub fn on_opened(&mut self, epoch: u64) {
        self.voters.opened.insert(epoch);
    }
}
