//! Events, by which one handler of the core informs others. The router (`Core::deliver_events`) delivers them in the
//! order in which they were emitted, before anything else happens.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::TurnWait;
use crate::failover::controller::PromoteRequest;
use crate::failover::election::VoterPositionReport;
use crate::replication::wire::Position;
use crate::shelf::Shelf;
use crate::types::{Epoch, NodeId, Seq, Tip};

/// Something that has happened in one handler, and that other handlers must react to.
#[derive(Serialize, Deserialize)]
pub enum Event {
    /// The node has heard from enough other nodes since its start, and takes part now.
    TakesPart,
    /// A newer promise has ended this node's role.
    Fenced,
    /// More of the current file is durable.
    Durable,
    /// More is committed or acknowledged, or the visible position must be checked again.
    Committed,
    /// The epoch start of this master is committed.
    Open,
    /// The elected master is missing this position, which the given node has.
    LacksFloor(Position, NodeId),
    /// The current file was cut back to this transaction in memory.
    Cut(Seq),
    /// The disk has finished cutting back the file.
    CutDone,
    /// A base is complete and has this node's own transactions after the cut: it replaces the current file.
    Rebased(Box<RebasedFile>),
    /// The next generation's file is complete. The generation was elected earlier.
    NextComplete,
    /// Damaged blocks were repaired, or cannot be repaired.
    Repaired,
    /// The current file was put back under its name, and must be verified.
    VerifyAgain,
    /// On the Raft leader: a voter has reported its position.
    Reported(NodeId, Box<VoterPositionReport>),
    /// On the Raft leader: an administrator wants another master, and knew of this epoch.
    PromoteAsked(PromoteRequest, Epoch),
    /// On the master: commits must wait until the given node has all transactions and is elected.
    HoldCommits(NodeId),
    /// The pack for which commits were held has ended.
    EndHold,
    /// The master of this epoch takes no request before this node has registered.
    NotRegistered(Epoch),
    /// On the master: others have waited for a client's turn.
    TurnAwaited(TurnWait),
}

/// The file that a rebase has produced, which replaces the current file.
#[derive(Serialize, Deserialize)]
pub struct RebasedFile {
    pub shelf: Shelf,
    pub durable_tip: Tip,
    /// Objects that the pack has removed. None if the base was fetched, since a fetched base does not record them.
    pub removed_oids: Option<RoaringTreemap>,
    pub is_built_locally: bool,
    /// The base continues the old file. If not, the old data was never part of the cluster's history: the file was
    /// blank, or had another history.
    pub continues_old_file: bool,
}

/// What other handlers need to know of this node's mastership.
#[derive(Clone, Copy)]
pub struct MastershipInfo {
    pub epoch: Epoch,
    pub is_open: bool,
}

/// What other handlers need to know of the commits for which this master has no space.
#[derive(Clone, Copy, Default)]
pub struct WaitingCommits {
    /// The length of the longest one that waits; 0 if none does.
    pub bytes: u64,
    /// One that waits, or was refused lately, would take the room for a pack.
    pub are_held_for_pack: bool,
}
