//! Decides from a node's report whether one of its files follows the replica, when the files in between are gone.
//!
//! No hash leads from the replica to such a file. But a cluster never changes a committed transaction, except in a
//! rollback that it records. So a later generation of the cluster that the replica was copied from follows it, unless
//! the generations that the cluster remembers contradict that.

use super::rebase::offered_seal;
use super::state::ReplicaState;
use super::{FileOffer, Provenance, ReplicaError, SharedSource, locked};
use crate::shelf::{Moment, Scan};
use crate::types::{Seq, Tip};

/// A cluster's first transaction follows its first election within this time.
const FIRST_TX_DELAY_US_MAX: u64 = 1_000_000;

/// Whether a file of the source is a later generation of the replica's database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ancestry {
    Proved,
    /// The cluster has had the replica's generation, but the replica's note does not name its cluster: the note was
    /// written by version 0.2.0, or is lost.
    Likely,
    Unknown,
}

/// Decides whether `offer` is a later generation of the replica's database. `tips` are those of the replica.
pub(super) fn determine_ancestry(
    source: &SharedSource,
    state: &ReplicaState,
    tips: &[Tip],
    offer: &FileOffer,
) -> Result<Ancestry, ReplicaError> {
    let Some(reported) = locked(source).provenance() else { return Ok(Ancestry::Unknown) };
    let Some(((ours, tip), first)) = state.verified_end.sealed.zip(tips.first()) else {
        return Ok(Ancestry::Unknown);
    };
    let Some((theirs, meta, _)) = offered_seal(source, offer)? else {
        return Ok(Ancestry::Unknown);
    };
    let is_later =
        theirs.generation > ours.generation && theirs.cut >= tip.seq && meta.epoch >= tip.epoch;
    let known = |number: u64| reported.bases.iter().find(|base| base.generation.0 == number);
    let has_base = |hash| tips.iter().any(|tip| tip.chain == hash);
    let same_base = known(ours.generation.0).map(|base| has_base(base.base_hash));
    let same_cut = known(ours.generation.0 + 1)
        .filter(|next| next.cut <= tip.seq)
        .map(|next| has_base(next.cut_chain));
    let is_contradicted = same_base == Some(false) || same_cut == Some(false);
    if !is_later || is_contradicted || has_cluster_rolled_back(state, &reported) {
        return Ok(Ancestry::Unknown);
    }
    // Many clusters have the same first base. The time of their first election tells them apart.
    let is_own_base = match known(ours.generation.0).filter(|base| has_base(base.base_hash)) {
        Some(base) if base.cut.0 == 0 && state.cluster_id.is_none() => {
            let mut scan = Scan::up_to(state.file.clone(), state.verified_end.end)
                .skipping_base()
                .at_moment(Some(Moment::Seq(first.seq.next())));
            scan.finish(&mut |_| {})?;
            let prefix = format!("{}/", reported.cluster);
            state.source_identity.as_ref().is_some_and(|identity| identity.starts_with(&prefix))
                && base.since_us > 0
                && scan.time_us().abs_diff(base.since_us) <= FIRST_TX_DELAY_US_MAX
        }
        base => base.is_some(),
    };
    Ok(match state.cluster_id {
        Some(origin) if reported.origin == Some(origin) => Ancestry::Proved,
        None if is_own_base || same_cut == Some(true) => Ancestry::Likely,
        _ => Ancestry::Unknown,
    })
}

/// Whether the replica's cluster has discarded commits on purpose since the replica's last transaction.
pub(super) fn has_cluster_rolled_back(state: &ReplicaState, reported: &Provenance) -> bool {
    let is_own = state.cluster_id.is_some() && state.cluster_id == reported.origin;
    let epoch = state.verified_end.sealed.map(|(_, tip)| tip.epoch);
    is_own
        && reported.confirmed
        && reported.rollback.zip(epoch).is_some_and(|(rollback, epoch)| rollback > epoch)
}

/// The cut of the generation after this file, if the source is a node that remembers it.
pub(super) fn reported_next_cut_seq(
    source: &SharedSource,
    offer: &FileOffer,
) -> Result<Option<Seq>, ReplicaError> {
    let Some(reported) = locked(source).provenance() else { return Ok(None) };
    let generation = offered_seal(source, offer)?.map_or(1, |(seal, ..)| seal.generation.0);
    Ok(reported.bases.iter().find(|base| base.generation.0 == generation + 1).map(|base| base.cut))
}
