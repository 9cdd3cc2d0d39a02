//! The decisions of a rescue: which survivor has the newest data, what is lost, and the new cluster's initial values.
//!
//! Nothing here opens a directory or a connection.

use std::fmt::Write;

use packmaster_proto::control::Rescue;
use roaring::RoaringTreemap;
use serde_json::json;

use super::survivor::{
    ClusterKnowledge, RescueRefusal, StoppedNodeFiles, Survivor, SurvivorRunState,
    refusal_from_error,
};
use crate::admin::exact_rfc3339;
use crate::control::State;
use crate::replication::quorum::majority;
use crate::shelf::{Shelf, ShelfError, TransactionKind, TxMeta, parse, split_transactions};
use crate::storage::task::CURRENT;
use crate::types::{Epoch, Seq, Tip};

/// A new cluster's epochs begin at the next multiple of this, since the old one may have run on without the survivors.
const EPOCH_ROUNDING_STEP: u64 = 1000;
/// This many member ids are skipped, since the old cluster may have given them out.
pub const SKIPPED_MEMBER_IDS: u64 = 100;
/// This many oids are skipped, since the old cluster may have given them out.
pub const SKIPPED_OIDS: u64 = 1 << 20;
const LISTED_TRANSACTIONS_MAX: usize = 10;

/// All surviving nodes of a cluster.
pub struct Survivors {
    /// The nodes, in the order in which they were given or found.
    pub survivors: Vec<Survivor>,
}

/// The data that is lost if the new cluster is created from a certain survivor.
pub struct MissingData {
    txs_on_other_survivors: Vec<MissingTransaction>,
    /// Number of further transactions that must have existed, but that no survivor has.
    unavailable_tx_count: u64,
    why_more_may_be_lost: Option<String>,
}

/// A transaction that only another survivor has.
struct MissingTransaction {
    meta: TxMeta,
    objects: usize,
    survivor_name: String,
}

/// The values that an administrator supplies for a rescue.
pub struct RescueConsent {
    /// A random value that becomes the id of the new cluster.
    pub new_cluster_id: [u8; 16],
    /// The loss that the administrator has accepted, as entered.
    pub accepted_loss: String,
    /// Who asked for the rescue, for the history.
    pub asked_by: String,
}

impl Survivors {
    /// Collects survivors that have already been read.
    pub fn new(survivors: Vec<Survivor>) -> Survivors {
        Survivors { survivors }
    }

    /// What the survivor with the newest epoch knows of the cluster.
    pub fn newest_cluster_knowledge(&self) -> ClusterKnowledge {
        let all = self.survivors.iter().filter(|node| node.cluster_knowledge.is_some());
        let newest = all.max_by_key(|node| node.newest_known_epoch);
        newest.and_then(|node| node.cluster_knowledge.clone()).unwrap_or_default()
    }

    /// The survivor with the newest data.
    pub fn newest_data_survivor(&self) -> Option<&Survivor> {
        let usable = self.survivors.iter().filter(|node| node.tip.is_some());
        // Among equals, the first one that was given.
        usable.rev().max_by_key(|node| node.tip.map(|tip| tip.order()))
    }

    /// Like `newest_data_survivor`, but leaves out the nodes that were removed from the cluster.
    pub fn member_with_newest_data(&self) -> Option<&Survivor> {
        let usable = self.survivors.iter().filter(|node| node.tip.is_some() && !node.is_removed());
        usable.rev().max_by_key(|node| node.tip.map(|tip| tip.order()))
    }

    /// What is lost if the cluster continues with `chosen`.
    pub fn loss_if_chosen(
        &self,
        chosen: &Survivor,
        tip: Tip,
    ) -> Result<MissingData, RescueRefusal> {
        let others = || self.survivors.iter().filter(|node| node.location != chosen.location);
        let own = chosen.files_if_stopped().and_then(|directory| directory.shelf.as_ref());
        let mut transactions: Vec<MissingTransaction> = Vec::new();
        // The seqs after `tip` that other disks can list. Those that a pack has merged into a base are not among them.
        let mut later_seqs = RoaringTreemap::new();
        for other in others() {
            let shelf = other.files_if_stopped().and_then(|directory| directory.shelf.as_ref());
            if let (Some(shelf), Some(own)) = (shelf, own) {
                let missing = transactions_only_in_other(own, shelf, &other.name);
                for lost in missing.map_err(refusal_from_error)? {
                    if lost.meta.seq > tip.seq {
                        later_seqs.insert(lost.meta.seq.0);
                    }
                    let is_known = transactions.iter().any(|known| known.meta == lost.meta);
                    if !is_known && lost.meta.kind == TransactionKind::Commit {
                        transactions.push(lost);
                    }
                }
            }
        }
        transactions.sort_by_key(|lost| lost.meta.seq);
        // More transactions existed if a later master had to have them, or if another node has a newer history.
        let newer =
            others().filter_map(|node| node.tip).filter(|other| other.order() > tip.order());
        let had = self.survivors.iter().map(|node| node.greatest_known_seq);
        let seqs = newer.map(|tip| tip.seq).chain(had).max().unwrap_or_default();
        let last_seq = seqs.0.max(later_seqs.max().unwrap_or(tip.seq.0));
        let unavailable_tx_count = last_seq - tip.seq.0 - later_seqs.len();
        let why_more_may_be_lost = self.why_more_may_be_lost();
        Ok(MissingData {
            txs_on_other_survivors: transactions,
            unavailable_tx_count,
            why_more_may_be_lost,
        })
    }

    /// Builds the decision to create a new cluster from `chosen`. New oids begin `oids_ahead` after the known oids.
    pub fn build_rescue_decision(
        &self,
        chosen: &Survivor,
        RescueConsent { new_cluster_id, accepted_loss: figure, asked_by }: RescueConsent,
        oids_ahead: u64,
    ) -> Result<Rescue, RescueRefusal> {
        let Some(StoppedNodeFiles { file, shelf: Some(shelf), .. }) = chosen.files_if_stopped()
        else {
            let why = format!("{} is not a directory with a usable data file", chosen.location);
            return Err(RescueRefusal(why));
        };
        let stopped = || self.survivors.iter().filter_map(Survivor::files_if_stopped);
        let states = || stopped().filter_map(|files| files.last_cluster_state.as_ref());
        let epoch =
            self.survivors.iter().map(|other| other.newest_known_epoch).max().unwrap_or_default();
        let oids = states().map(State::oid_limit).chain([shelf.next_free()]).max();
        let last_node = states().map(State::last_node).max().unwrap_or_default();
        Ok(Rescue {
            id: new_cluster_id.to_vec().into(),
            epoch: first_epoch_after_rescue(epoch).0,
            oid_limit: oids.unwrap_or_default().0 + oids_ahead,
            last_node: last_node.0 + SKIPPED_MEMBER_IDS,
            file: if file == CURRENT {
                // The link was copied as a regular file, so give that file a proper name.
                format!("g{:08}-copy.durus", shelf.generation().0)
            } else {
                file.clone()
            },
            why: format!(
                "a new cluster is created from {} at seq {}; accepted loss: {figure}",
                chosen.name,
                shelf.tip().seq
            ),
            asked_by,
            is_aside: false,
        })
    }

    /// A running node that has a master.
    pub fn running_node_with_master(&self) -> Option<&Survivor> {
        self.survivors
            .iter()
            .find(|node| matches!(node.run_state, SurvivorRunState::Running { works: true, .. }))
    }

    /// Refuses if the old cluster would continue beside a new one.
    pub fn check_old_cluster_is_down(&self) -> Result<(), RescueRefusal> {
        if let Some(node) = self.running_node_with_master() {
            return Err(RescueRefusal(format!(
                "the cluster has a master, as {} reports: no rescue is needed. See `packmaster status --node {}`",
                node.name, node.location
            )));
        }
        // Running nodes without a master have just started, or are in an election.
        let runs = |node: &Survivor| node.files_if_stopped().is_none();
        match self.survivors.iter().find(|node| runs(node)) {
            Some(node) if self.has_quorums_among(runs) => Err(RescueRefusal(format!(
                "the running nodes are a majority, and could elect their own master while the new cluster runs. See \
                 `packmaster status --node {}`. To abandon those nodes anyway, stop them first",
                node.location
            ))),
            _ => Ok(()),
        }
    }

    /// How many of these members are left undamaged, among the survivors that `counts` accepts.
    fn count_undamaged(&self, names: &[String], counts: fn(&Survivor) -> bool) -> usize {
        let whole = || self.survivors.iter().filter(|node| counts(node) && node.is_undamaged());
        names.iter().filter(|name| whole().any(|node| node.name == **name)).count()
    }

    /// Whether the survivors can continue the old cluster.
    pub fn can_continue_old_cluster(&self) -> bool {
        self.has_quorums_among(|_| true)
    }

    fn has_quorums_among(&self, counts: fn(&Survivor) -> bool) -> bool {
        let ClusterKnowledge { data_voters: voters, witnesses, .. } =
            self.newest_cluster_knowledge();
        let needed =
            if witnesses.is_empty() { majority(voters.len()) } else { voters.len().div_ceil(2) };
        self.has_raft_majority(counts) && self.count_undamaged(&voters, counts) >= needed
    }

    fn has_raft_majority(&self, counts: fn(&Survivor) -> bool) -> bool {
        let voters = self.newest_cluster_knowledge().raft_voters;
        self.count_undamaged(&voters, counts) >= majority(voters.len())
    }

    /// Why more may be lost than the survivors show; None if they show everything.
    fn why_more_may_be_lost(&self) -> Option<String> {
        let ClusterKnowledge { data_voters: voters, has_local_durability, witnesses, .. } =
            self.newest_cluster_knowledge();
        let whole = self.count_undamaged(&voters, |_| true);
        // With fewer undamaged voters than this, a commit that a majority acknowledged may be on none of them.
        let enough = voters.len() + 1 - majority(voters.len()).min(voters.len());
        if voters.is_empty() {
            Some("no survivor knows the members of the cluster".into())
        } else if has_local_durability {
            Some("with durability local, the master alone may have acknowledged commits".into())
        } else if whole == 0 && voters.len() == 1 {
            Some(format!(
                "{} was the only voter, so whatever it has committed alone is lost with its disk",
                voters[0]
            ))
        } else if whole < enough {
            Some(format!(
                "the undamaged voters are only {whole} of {}, and the others may have acknowledged commits \
                 without them",
                voters.len()
            ))
        } else if !witnesses.is_empty() && !self.has_raft_majority(|_| true) {
            Some(
                "with the witness, a missing voter may have continued without the survivors".into(),
            )
        } else {
            None
        }
    }
}

impl MissingData {
    /// The loss figure that an administrator has to enter to accept the loss.
    pub fn accept_loss_text(&self) -> String {
        let known = self.txs_on_other_survivors.len() as u64 + self.unavailable_tx_count;
        match (&self.why_more_may_be_lost, known) {
            (None, known) => known.to_string(),
            (Some(_), 0) => "unknown".to_owned(),
            (Some(_), known) => format!("{known}-or-more"),
        }
    }

    /// Describes the loss for people.
    pub fn describe(&self) -> String {
        let count = self.txs_on_other_survivors.len() as u64 + self.unavailable_tx_count;
        let mut text = match (count, &self.why_more_may_be_lost) {
            (0, None) => "nothing is lost".to_owned(),
            (0, Some(_)) => "it is not known whether anything is lost".to_owned(),
            _ => format!("transactions that are lost: {count}"),
        };
        if let Some(why) = &self.why_more_may_be_lost {
            let more = if count == 0 { "" } else { "; there may be more" };
            let _ = write!(text, "{more}: {why}");
        }
        let listed = self.txs_on_other_survivors.iter().take(LISTED_TRANSACTIONS_MAX);
        for MissingTransaction { meta, objects, survivor_name: at } in listed {
            let time = exact_rfc3339(meta.time_us).unwrap_or_default();
            let seq = meta.seq;
            let id = meta.commit_id;
            let _ = write!(
                text,
                "\n  seq {seq} of {time}, {objects} objects, commit {id}: only {at} has it"
            );
        }
        let hidden = self.txs_on_other_survivors.len().saturating_sub(LISTED_TRANSACTIONS_MAX);
        if hidden > 0 {
            let _ = write!(text, "\n  and {hidden} more that other survivors have");
        }
        if self.unavailable_tx_count > 0 {
            let _ =
                write!(text, "\n  {} of which only the seqs are known", self.unavailable_tx_count);
        }
        text
    }

    /// Describes the loss as JSON, for scripts.
    pub fn to_json(&self) -> serde_json::Value {
        let lost = |MissingTransaction { meta, objects, survivor_name }: &MissingTransaction| {
            json!({"seq": meta.seq.0, "epoch": meta.epoch.0, "time": exact_rfc3339(meta.time_us),
                "commit_id": meta.commit_id.to_string(), "objects": objects, "only_on": survivor_name})
        };
        let transactions: Vec<_> = self.txs_on_other_survivors.iter().map(lost).collect();
        json!({"accept_loss": self.accept_loss_text(), "transactions": transactions,
            "more": self.unavailable_tx_count, "may_be_more": self.why_more_may_be_lost})
    }
}

/// The last transactions of `theirs` that are missing from `ours`. Packs preserve their epoch, seq and commit id.
fn transactions_only_in_other(
    ours: &Shelf,
    theirs: &Shelf,
    at: &str,
) -> Result<Vec<MissingTransaction>, ShelfError> {
    let mut from = theirs.tip().seq;
    while from > theirs.cut().max(ours.cut())
        && let Some(meta) = theirs.meta_at(from)?
        && ours.meta_at(from)? != Some(meta)
    {
        from = Seq(from.0 - 1);
    }
    let mut lost = Vec::new();
    let mut offset = theirs.end_of(from).unwrap_or(theirs.base_end());
    while offset < theirs.tip().offset {
        let data = theirs.read_range(offset, 1 << 20)?;
        for bytes in split_transactions(&data) {
            let bytes = bytes.expect("a verified file");
            let parsed = parse(bytes).expect("a verified file");
            let objects = parsed.records.len();
            let survivor_name = at.to_owned();
            lost.push(MissingTransaction { meta: parsed.meta, objects, survivor_name });
            offset += bytes.len() as u64;
        }
    }
    Ok(lost)
}

/// The first epoch of a new cluster, given the greatest known epoch of the old cluster.
pub fn first_epoch_after_rescue(greatest: Epoch) -> Epoch {
    Epoch((greatest.0 / EPOCH_ROUNDING_STEP + 1) * EPOCH_ROUNDING_STEP)
}

#[cfg(test)]
mod tests;
