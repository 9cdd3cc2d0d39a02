//! The decisions of a rescue: which survivor has the newest data, what is lost, and the new cluster's initial values.
//!
//! Nothing here opens a directory or a connection.

use std::fmt::Write;

use packmaster_proto::control::Rescue;
use serde_json::json;

use super::survivor::{
    ClusterKnowledge, RescueRefusal, StoppedNodeFiles, Survivor, SurvivorRunState, refused,
};
use crate::admin::rfc3339;
use crate::control::State;
use crate::replication::quorum::majority;
use crate::shelf::{Shelf, ShelfError, TransactionKind, TxMeta, parse, split_transactions};
use crate::storage::task::CURRENT;
use crate::types::{Epoch, Seq, Tip};

/// A new cluster's epochs begin at the next multiple of this, since the old one may have run on without the survivors.
const EPOCHS: u64 = 1000;
/// This many member ids are skipped, since the old cluster may have given them out.
pub const IDS_AHEAD: u64 = 100;
/// This many oids are skipped, since the old cluster may have given them out.
pub const OIDS_AHEAD: u64 = 1 << 20;
const SHOWN: usize = 10;

/// All surviving nodes of a cluster.
pub struct Survivors {
    /// The nodes, in the order in which they were given or found.
    pub survivors: Vec<Survivor>,
}

/// The data that is lost if the new cluster is created from a certain survivor.
pub struct MissingData {
    transactions: Vec<MissingTransaction>,
    /// Number of further transactions that must have existed, but that no survivor has.
    more: u64,
    open: Option<String>,
}

/// A transaction that only another survivor has.
struct MissingTransaction {
    meta: TxMeta,
    objects: usize,
    at: String,
}

/// The values that an administrator supplies for a rescue.
pub struct RescueConsent {
    /// A random value that becomes the id of the new cluster.
    pub id: [u8; 16],
    /// The loss that the administrator has accepted, as entered.
    pub figure: String,
    /// Who asked for the rescue, for the history.
    pub asked_by: String,
}

impl Survivors {
    /// Collects survivors that have already been read.
    pub fn of(survivors: Vec<Survivor>) -> Survivors {
        Survivors { survivors }
    }

    /// What the survivor with the newest epoch knows of the cluster.
    pub fn known(&self) -> ClusterKnowledge {
        let all = self.survivors.iter().filter(|node| node.cluster.is_some());
        let newest = all.max_by_key(|node| node.epoch);
        newest.and_then(|node| node.cluster.clone()).unwrap_or_default()
    }

    /// The survivor with the newest data.
    pub fn best(&self) -> Option<&Survivor> {
        let usable = self.survivors.iter().filter(|node| node.tip.is_some());
        // Among equals, the first one that was given.
        usable.rev().max_by_key(|node| node.tip.map(|tip| tip.order()))
    }

    /// Like `best`, but leaves out the nodes that were removed from the cluster.
    pub fn best_member(&self) -> Option<&Survivor> {
        let usable = self.survivors.iter().filter(|node| node.tip.is_some() && !node.is_removed());
        usable.rev().max_by_key(|node| node.tip.map(|tip| tip.order()))
    }

    /// What is lost if the cluster continues with `chosen`.
    pub fn loss(&self, chosen: &Survivor, tip: Tip) -> Result<MissingData, RescueRefusal> {
        let others = || self.survivors.iter().filter(|node| node.place != chosen.place);
        let own = chosen.directory().and_then(|directory| directory.shelf.as_ref());
        let mut transactions: Vec<MissingTransaction> = Vec::new();
        let mut greatest = tip.seq;
        for other in others() {
            let shelf = other.directory().and_then(|directory| directory.shelf.as_ref());
            if let (Some(shelf), Some(own)) = (shelf, own) {
                for lost in lacking(own, shelf, &other.name).map_err(refused)? {
                    greatest = greatest.max(lost.meta.seq);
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
        let had = self.survivors.iter().map(|node| node.had);
        let seqs = newer.map(|tip| tip.seq).chain(had).max().unwrap_or_default();
        let more = seqs.0.saturating_sub(greatest.0);
        Ok(MissingData { transactions, more, open: self.open_question() })
    }

    /// Builds the decision to create a new cluster from `chosen`. New oids begin `oids_ahead` after the known oids.
    pub fn decision(
        &self,
        chosen: &Survivor,
        RescueConsent { id, figure, asked_by }: RescueConsent,
        oids_ahead: u64,
    ) -> Result<Rescue, RescueRefusal> {
        let Some(StoppedNodeFiles { file, shelf: Some(shelf), .. }) = chosen.directory() else {
            return Err(refused(format!(
                "{} is not a directory with a usable data file",
                chosen.place
            )));
        };
        let states = || self.survivors.iter().filter_map(|other| other.directory()?.state.as_ref());
        let epoch = self.survivors.iter().map(|other| other.epoch).max().unwrap_or_default();
        let oids = states().map(State::oid_limit).chain([shelf.next_free()]).max();
        let last_node = states().map(State::last_node).max().unwrap_or_default();
        Ok(Rescue {
            id: id.to_vec().into(),
            epoch: next_epoch(epoch).0,
            oid_limit: oids.unwrap_or_default().0 + oids_ahead,
            last_node: last_node.0 + IDS_AHEAD,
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
    pub fn works(&self) -> Option<&Survivor> {
        self.survivors
            .iter()
            .find(|node| matches!(node.is, SurvivorRunState::Running { works: true, .. }))
    }

    /// Refuses if the old cluster would continue beside a new one.
    pub fn check_given_up(&self) -> Result<(), RescueRefusal> {
        if let Some(node) = self.works() {
            return Err(RescueRefusal(format!(
                "the cluster has a master, as {} reports: no rescue is needed. See `packmaster ctl status --node {}`",
                node.name, node.place
            )));
        }
        // Running nodes without a master have just started, or are in an election.
        let runs = |node: &Survivor| node.directory().is_none();
        match self.survivors.iter().find(|node| runs(node)) {
            Some(node) if self.is_majority_of(runs) => Err(RescueRefusal(format!(
                "the running nodes are a majority, and could elect their own master beside the new cluster. See \
                 `packmaster ctl status --node {}`. To abandon those nodes anyway, stop them first",
                node.place
            ))),
            _ => Ok(()),
        }
    }

    /// How many of these members are left undamaged, among the survivors that `counts` accepts.
    fn whole(&self, names: &[String], counts: fn(&Survivor) -> bool) -> usize {
        let whole = || self.survivors.iter().filter(|node| counts(node) && node.is_whole());
        names.iter().filter(|name| whole().any(|node| node.name == **name)).count()
    }

    /// Whether the survivors can continue the old cluster.
    pub fn is_majority(&self) -> bool {
        self.is_majority_of(|_| true)
    }

    fn is_majority_of(&self, counts: fn(&Survivor) -> bool) -> bool {
        let ClusterKnowledge { voters, witnesses, .. } = self.known();
        let needed =
            if witnesses.is_empty() { majority(voters.len()) } else { voters.len().div_ceil(2) };
        self.knows_all_decisions(counts) && self.whole(&voters, counts) >= needed
    }

    fn knows_all_decisions(&self, counts: fn(&Survivor) -> bool) -> bool {
        let voters = self.known().raft_voters;
        self.whole(&voters, counts) >= majority(voters.len())
    }

    /// Why more may be lost than the survivors show; None if they show everything.
    fn open_question(&self) -> Option<String> {
        let ClusterKnowledge { voters, is_local, witnesses, .. } = self.known();
        let whole = self.whole(&voters, |_| true);
        // With fewer undamaged voters than this, a commit that a majority acknowledged may be on none of them.
        let enough = voters.len() + 1 - majority(voters.len()).min(voters.len());
        if voters.is_empty() {
            Some("no survivor knows the members of the cluster".into())
        } else if is_local {
            Some("with durability local, the master alone may have acknowledged commits".into())
        } else if whole == 0 && voters.len() == 1 {
            Some(format!(
                "{} was the only voter, so whatever it has committed alone is lost with its disk",
                voters[0]
            ))
        } else if whole < enough {
            Some(format!(
                "{whole} of {} voters are left undamaged, and the others may have acknowledged commits without them",
                voters.len()
            ))
        } else if !witnesses.is_empty() && !self.knows_all_decisions(|_| true) {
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
    pub fn figure(&self) -> String {
        let known = self.transactions.len() as u64 + self.more;
        match (&self.open, known) {
            (None, known) => known.to_string(),
            (Some(_), 0) => "unknown".to_owned(),
            (Some(_), known) => format!("{known}-or-more"),
        }
    }

    /// Describes the loss for people.
    pub fn text(&self) -> String {
        let count = self.transactions.len() as u64 + self.more;
        let mut text = match (count, &self.open) {
            (0, None) => "nothing is lost".to_owned(),
            (0, Some(_)) => "it is not known whether anything is lost".to_owned(),
            _ => format!("transactions that are lost: {count}"),
        };
        if let Some(why) = &self.open {
            let more = if count == 0 { "" } else { "; there may be more" };
            let _ = write!(text, "{more}: {why}");
        }
        for MissingTransaction { meta, objects, at } in self.transactions.iter().take(SHOWN) {
            let time = rfc3339(meta.time_us).unwrap_or_default();
            let seq = meta.seq;
            let id = meta.commit_id;
            let _ = write!(
                text,
                "\n  seq {seq} of {time}, {objects} objects, commit {id}: only {at} has it"
            );
        }
        let hidden = self.transactions.len().saturating_sub(SHOWN);
        if hidden > 0 {
            let _ = write!(text, "\n  and {hidden} more that other survivors have");
        }
        if self.more > 0 {
            let _ = write!(text, "\n  {} of which only the seqs are known", self.more);
        }
        text
    }

    /// Describes the loss as JSON, for scripts.
    pub fn json(&self) -> serde_json::Value {
        let lost = |missing: &MissingTransaction| {
            json!({"seq": missing.meta.seq.0, "epoch": missing.meta.epoch.0, "time": rfc3339(missing.meta.time_us),
                "commit_id": missing.meta.commit_id.to_string(), "objects": missing.objects, "only_on": missing.at})
        };
        let transactions: Vec<_> = self.transactions.iter().map(lost).collect();
        json!({"accept_loss": self.figure(), "transactions": transactions, "more": self.more, "may_be_more": self.open})
    }
}

/// The last transactions of `theirs` that are missing from `ours`. Packs preserve their epoch, seq and commit id.
fn lacking(ours: &Shelf, theirs: &Shelf, at: &str) -> Result<Vec<MissingTransaction>, ShelfError> {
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
            lost.push(MissingTransaction { meta: parsed.meta, objects, at: at.to_owned() });
            offset += bytes.len() as u64;
        }
    }
    Ok(lost)
}

/// The first epoch of a new cluster, given the greatest known epoch of the old cluster.
pub fn next_epoch(greatest: Epoch) -> Epoch {
    Epoch((greatest.0 / EPOCHS + 1) * EPOCHS)
}
