//! What the setting `durability` means at present: what may be lost, which nodes commits wait for, and what was lost.

use packmaster_proto::control::UnseenTail;
use serde::{Deserialize, Serialize};

use super::claims::unseen_tails;
use crate::admin::rfc3339;
use crate::admin::view::ClusterView;
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId};

/// Part of `ctl status --output json`. Fields may be added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DurabilityStatus {
    /// What the setting allows to be lost, and when commits wait, as a sentence.
    pub permits: String,
    /// Transactions that the master has acknowledged and that no majority is known to have. They would be lost if the
    /// master failed now.
    pub only_on_master: u64,
    /// For how many milliseconds the oldest of these transactions has been only on the master.
    pub only_on_master_ms: u64,
    /// With durability `all`: the voters that are down, and without which no commit is acknowledged.
    pub waits_for: Vec<String>,
    /// How long the oldest commit has waited for those voters, in milliseconds; 0 if no commit waits.
    pub waits_ms: u64,
    /// Upper bound for all acknowledged transactions that were lost so far.
    pub lost_transactions: u64,
    /// The newest losses, newest last.
    pub losses: Vec<LossStatus>,
    /// The losses that are possible, but that nobody can count; newest last.
    #[serde(default)]
    pub possible_losses: Vec<PossibleLossStatus>,
}

/// A former master that could acknowledge commits alone (durability `local`), and whose file was not seen since.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PossibleLossStatus {
    /// The name of that master.
    pub node: String,
    /// The epoch in which it was master.
    pub epoch: u64,
    /// The last transaction of that epoch that the cluster has; `null` if that is not known.
    pub after_seq: Option<u64>,
    /// When its file was given up, in RFC 3339; `null` while the file may still return.
    pub given_up_at: Option<String>,
}

impl PossibleLossStatus {
    pub(in crate::admin) fn of(view: &ClusterView, tail: &UnseenTail) -> PossibleLossStatus {
        PossibleLossStatus {
            node: view
                .state
                .member(NodeId(tail.node))
                .map_or(&tail.name, |member| &member.name)
                .clone(),
            epoch: tail.epoch,
            after_seq: view.state.epoch_ends().get(&Epoch(tail.epoch)).map(|seq| seq.0),
            given_up_at: (tail.gone_wall_us != 0)
                .then(|| rfc3339(tail.gone_wall_us).unwrap_or_default()),
        }
    }

    /// Where in the history the commits would be missing, as in "epoch 4, after seq 17".
    pub(in crate::admin) fn place(&self) -> String {
        format!(
            "epoch {}{}",
            self.epoch,
            self.after_seq.map_or_default(|seq| format!(", after seq {seq}"))
        )
    }
}

/// Transactions that a master acknowledged alone (durability `local`), and that were lost when another one took over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LossStatus {
    /// The master of that epoch, which had acknowledged them.
    pub node: String,
    /// The epoch in which they were written.
    pub epoch: u64,
    /// An upper bound for the number of lost transactions.
    pub transactions: u64,
    /// The last transaction before the lost ones.
    pub after_seq: u64,
    /// The last lost transaction.
    pub to_seq: u64,
    /// The file in the node's data directory in which the lost transactions are saved.
    pub kept: String,
    /// When the loss was recorded, in RFC 3339.
    pub at: Option<String>,
}

pub(super) fn durability_status(view: &ClusterView) -> DurabilityStatus {
    let master =
        view.serving_master().and_then(|id| view.fresh_beat(id)).cloned().unwrap_or_default();
    DurabilityStatus {
        permits: view.durability().permits().to_owned(),
        only_on_master: master.acknowledged_seq.saturating_sub(master.committed_seq),
        only_on_master_ms: master.report().alone_ms,
        waits_for: awaited_voter_names(view, &master.report().waits_for),
        waits_ms: master.report().waits_ms,
        lost_transactions: view.state.lost_transaction_count(),
        losses: view.state.losses().map(|lost| loss_status(view, lost)).collect(),
        possible_losses: unseen_tails(view)
            .filter(|tail| tail.is_over)
            .map(|tail| PossibleLossStatus::of(view, tail))
            .collect(),
    }
}

/// The names of the voters that commits wait for by the master's report, and those that the next commit would wait for.
fn awaited_voter_names(view: &ClusterView, reported: &[u64]) -> Vec<String> {
    if view.durability() != Durability::All || view.serving_master().is_none() {
        return Vec::new();
    }
    let is_awaited = |id: &NodeId| reported.contains(&id.0) || !view.in_step(*id);
    view.state.voters().into_iter().filter(is_awaited).map(|id| view.name(id)).collect()
}

fn loss_status(view: &ClusterView, lost: &crate::control::LostTail) -> LossStatus {
    LossStatus {
        node: view.name(lost.node),
        epoch: lost.epoch.0,
        transactions: lost.transaction_count,
        after_seq: lost.last_kept_seq.0,
        to_seq: lost.last_lost_seq.0,
        kept: lost.kept.clone(),
        at: rfc3339(lost.at_wall_us),
    }
}

impl DurabilityStatus {
    /// The names of the voters that commits wait for, as in "n2 and n3"; empty if commits do not wait.
    pub(crate) fn awaited(&self) -> String {
        self.waits_for.join(" and ")
    }

    /// Lines for `ctl status`. Normally empty for `majority`.
    pub(in crate::admin) fn risk_lines(&self, setting: &str) -> String {
        let mut out = String::new();
        if setting != Durability::Majority.name() {
            out += &format!("risk    durability {setting}: {}\n", self.permits);
        }
        if self.only_on_master > 0 {
            let count = self.only_on_master;
            let ms = self.only_on_master_ms;
            out += &format!(
                "        {count} transactions are only on the master now, the oldest for {ms} ms\n"
            );
        }
        out
    }

    /// A line for each loss that is remembered.
    pub(in crate::admin) fn loss_lines(&self) -> String {
        let mut out = String::new();
        for lost in &self.losses {
            let LossStatus { node, epoch, transactions, after_seq, to_seq, kept, at } = lost;
            let at = at.as_deref().unwrap_or("an unknown time");
            out += &format!(
                "LOST    up to {transactions} acknowledged transactions of epoch {epoch}, after seq {after_seq} up to \
                 {to_seq}, at {at}; saved on {node} in {kept}\n"
            );
        }
        for loss in &self.possible_losses {
            let file = match &loss.given_up_at {
                Some(at) => format!("its file was given up at {at}"),
                None => "its file has not returned".to_owned(),
            };
            out += &format!(
                "LOST?   commits that {} has acknowledged alone in {}; {file}\n",
                loss.node,
                loss.place()
            );
        }
        out
    }
}
