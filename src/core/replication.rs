//! Gets the master's transactions into the slaves' files, and decides when they are committed.
//!
//! The master pushes (`follower`). The slaves verify every chain and acknowledge what is durable. A majority of
//! acknowledgements commits a transaction (`quorum`). Two nodes whose files differ find the newest common point by
//! comparing ends of transactions (`points`); positions are always compared by chain, never by number alone. A round to
//! the voters confirms reads that must be fresh (`confirm`). `sources` chooses the node for each block of a base. A
//! long transaction is sent in pieces (`transfer`), as many at a time as the connection can carry (`window`).
//!
//! Nothing here touches a disk or a socket, or knows what a client is.

pub(crate) mod confirm;
pub(crate) mod follower;
pub(crate) mod points;
pub mod quorum;
pub(crate) mod requests;
pub(crate) mod sources;
pub mod transfer;
pub(crate) mod unanswered;
pub(crate) mod window;
pub mod wire;

use std::collections::BTreeMap;

use self::follower::FollowerProgress;
use self::quorum::{QuorumAckTracker, majority};
use crate::types::{NodeId, Seq, Tip};

/// How far the file of a master has come in its epoch.
pub(crate) struct MasterPositions {
    pub master: NodeId,
    pub epoch_start: Seq,
    pub tip: Tip,
    pub durable: Seq,
    pub committed: Seq,
}

pub(crate) fn check_invariants(
    acks: &QuorumAckTracker,
    followers: &BTreeMap<NodeId, FollowerProgress>,
    positions: &MasterPositions,
) {
    let MasterPositions { master, epoch_start, tip, durable, committed } = *positions;
    invariant!(!followers.contains_key(&master), "the master is no slave");
    followers.values().for_each(|follower| follower.check_invariants(tip, committed));
    for (voter, acked) in acks.acknowledged_seqs() {
        let most = if voter == master { durable } else { tip.seq };
        invariant!(
            acked <= Some(most),
            "node {voter} counts only with what it can have durably: {acked:?} of {most}"
        );
    }
    let holders = acks.acknowledged_seqs().filter(|(_, acked)| *acked >= Some(committed));
    let voter_count = acks.acknowledged_seqs().count();
    invariant!(
        committed < epoch_start || holders.count() >= majority(voter_count),
        "a majority has acknowledged what this epoch has committed: {committed}"
    );
}
