//! Counts the transactions that durability `local` has lost: a master alone acknowledged them, and no later history has
//! them.
//!
//! A node that cuts its file back does not always know whether clients were told about the transactions it removes,
//! since the process that wrote them may be gone. The replicated state knows in which epochs a master could acknowledge
//! alone. So the node reports what it has cut, and the state decides whether that is a loss. The number is an upper
//! bound: clients of other nodes wait until a transaction is committed, and the last transactions may not have been
//! acknowledged before the process exited. `unseen_tails` has the losses that no node can count.

use std::collections::BTreeMap;

use packmaster_proto::control as pb;

use super::DecisionKind;
use super::apply::{AUTOMATIC, COUNTER_MAX, CommandResult};
use super::codec::InvalidField;
use super::refusal::Refusal;
use super::settings::DURABILITY;
use super::state::{LostTail, State};
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId, Seq};

/// Number of epochs of which the end is remembered, and of those in which a master could acknowledge alone.
pub(super) const REMEMBERED_EPOCHS_MAX: usize = 1024;
/// Number of losses that are listed one by one.
pub(super) const LOSSES_MAX: usize = 256;
/// Greatest length of a file name in bytes.
const FILE_NAME_BYTES_MAX: usize = 256;

impl State {
    /// The recorded losses, oldest first; at most the newest `LOSSES_MAX`.
    pub fn losses(&self) -> impl Iterator<Item = &LostTail> {
        self.lost_tails.iter()
    }

    /// How many transactions all losses have had.
    pub(crate) fn lost_transaction_count(&self) -> u64 {
        self.lost_transaction_count
    }

    /// By ended epoch: the seq of its last transaction that the history has. One master wrote all transactions of an
    /// epoch, so a node can tell by this which of its own are orphans. The oldest epochs are forgotten, and a snapshot
    /// of 0.5.0 has none.
    pub(crate) fn epoch_ends(&self) -> &BTreeMap<Epoch, Seq> {
        &self.epoch_ends
    }

    /// The elected master has begun serving, so the history continues after its floor.
    pub(super) fn record_epoch_end(&mut self) {
        let Some(floor) = self.mastership.as_ref().and_then(|it| it.floor.tip.as_ref()) else {
            return;
        };
        // An administrator may have accepted the loss of later epochs.
        self.epoch_ends.split_off(&Epoch(floor.epoch));
        self.epoch_ends.insert(Epoch(floor.epoch), Seq(floor.seq));
        if self.epoch_ends.len() > REMEMBERED_EPOCHS_MAX {
            self.epoch_ends.pop_first();
        }
    }

    /// Notes that the present master may acknowledge alone, if the setting is `local`.
    pub(super) fn record_local_durability_epoch(&mut self) {
        let is_local = self.setting(DURABILITY) == Some(Durability::Local.name());
        if is_local && let Some((master, _)) = self.master() {
            self.alone_masters.insert(self.epoch, master);
            self.add_unseen_tail(self.epoch, master);
            while self.alone_masters.len() > REMEMBERED_EPOCHS_MAX {
                self.alone_masters.pop_first();
            }
        }
    }

    /// Returns the reported loss if it is new. Otherwise the error says why the report does not count.
    pub(crate) fn may_be_lost(&self, lost: &pb::TailLost) -> Result<LostTail, Refusal> {
        let loss = decode_lost_tail(lost)?;
        let node = loss.node;
        let epoch = loss.epoch;
        if self.alone_masters.get(&epoch) != Some(&node) {
            return Err(format!("node {node} acknowledged nothing alone in epoch {epoch}").into());
        }
        let known =
            |other: &LostTail| (other.node, other.epoch, &other.kept) == (node, epoch, &loss.kept);
        if self.lost_tails.iter().any(known) {
            return Err(format!("the loss of node {node} in epoch {epoch} is already known").into());
        }
        Ok(loss)
    }

    pub(super) fn on_tail_lost(&mut self, at: u64, lost: &pb::TailLost) -> CommandResult {
        let loss = self.may_be_lost(lost)?;
        let LostTail {
            transaction_count: transactions,
            epoch,
            last_kept_seq,
            last_lost_seq: to,
            kept,
            node,
            ..
        } = &loss;
        let why = format!(
            "up to {transactions} transactions are lost: this node alone acknowledged them in epoch {epoch} \
             (durability local): seq {} to {to}, kept in {kept}",
            last_kept_seq.next()
        );
        self.add_history(at, DecisionKind::TransactionsLost, Some(*node), AUTOMATIC, &why);
        self.lost_transaction_count = self.lost_transaction_count.saturating_add(*transactions);
        self.remove_unseen_tail(lost.epoch, lost.node);
        self.lost_tails.push_back(loss);
        while self.lost_tails.len() > LOSSES_MAX {
            self.lost_tails.pop_front();
        }
        Ok(())
    }
}

pub(super) fn decode_lost_tail(lost: &pb::TailLost) -> Result<LostTail, InvalidField> {
    let counts = [lost.transactions, lost.after_seq, lost.to_seq, lost.epoch];
    if counts.iter().any(|number| *number >= COUNTER_MAX) || lost.transactions == 0 {
        return Err(InvalidField::Absurd("the loss has impossible numbers"));
    }
    if lost.after_seq.saturating_add(lost.transactions) > lost.to_seq {
        return Err(InvalidField::Absurd(
            "the loss counts more transactions than there are between its seqs",
        ));
    }
    if lost.kept.is_empty() || lost.kept.len() > FILE_NAME_BYTES_MAX {
        return Err(InvalidField::Absurd("the loss names no file that has the transactions now"));
    }
    Ok(LostTail {
        node: NodeId(lost.node),
        epoch: Epoch(lost.epoch),
        transaction_count: lost.transactions,
        last_kept_seq: Seq(lost.after_seq),
        last_lost_seq: Seq(lost.to_seq),
        kept: lost.kept.clone(),
        at_wall_us: lost.at_wall_us,
    })
}

pub(super) fn encode_lost_tail(loss: &LostTail) -> pb::TailLost {
    pb::TailLost {
        node: loss.node.0,
        epoch: loss.epoch.0,
        transactions: loss.transaction_count,
        after_seq: loss.last_kept_seq.0,
        to_seq: loss.last_lost_seq.0,
        kept: loss.kept.clone(),
        at_wall_us: loss.at_wall_us,
        ..pb::TailLost::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(epoch: u64, kept: &str) -> pb::TailLost {
        let kept = kept.to_string();
        pb::TailLost {
            node: 1,
            epoch,
            transactions: 3,
            after_seq: 10,
            to_seq: 14,
            kept,
            at_wall_us: 5,
            ..pb::TailLost::default()
        }
    }

    /// Node 1 was master of epoch 4 with durability `local`. The epoch is 6 now.
    fn state() -> State {
        let alone_masters = [(Epoch(4), NodeId(1))].into();
        State { epoch: Epoch(6), alone_masters, ..State::default() }
    }

    #[test]
    fn a_loss_counts_once_and_only_if_the_master_could_acknowledge_alone() {
        let mut state = state();
        state.on_tail_lost(0, &lost(4, "orphans/a")).unwrap();
        let entry = state.history.back().unwrap();
        let why = &entry.why;
        assert!(why.contains("up to 3 transactions") && why.contains("seq 11 to 14"), "{why}");
        assert_eq!((entry.node, state.lost_transaction_count), (Some(NodeId(1)), 3));
        assert!(
            state
                .on_tail_lost(0, &lost(4, "orphans/a"))
                .unwrap_err()
                .reason
                .0
                .contains("already known")
        );
        assert!(
            state
                .on_tail_lost(0, &lost(5, "orphans/b"))
                .unwrap_err()
                .reason
                .0
                .contains("nothing alone")
        );
        let other = pb::TailLost { node: 2, ..lost(4, "orphans/b") };
        assert!(state.on_tail_lost(0, &other).unwrap_err().reason.0.contains("nothing alone"));
        state.on_tail_lost(0, &lost(4, "orphans/b")).unwrap();
        assert_eq!((state.losses().count(), state.lost_transaction_count), (2, 6));
        assert_eq!(State::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn invalid_losses_are_refused() {
        let state = state();
        for bad in [
            pb::TailLost { transactions: 0, ..lost(4, "a") },
            pb::TailLost { transactions: u64::MAX, ..lost(4, "a") },
            pb::TailLost { to_seq: u64::MAX, ..lost(4, "a") },
            pb::TailLost { to_seq: 12, ..lost(4, "a") },
            pb::TailLost { transactions: 5, ..lost(4, "a") },
            lost(4, ""),
            lost(4, &"a".repeat(FILE_NAME_BYTES_MAX + 1)),
        ] {
            assert!(state.may_be_lost(&bad).is_err(), "{bad:?}");
        }
    }
}
