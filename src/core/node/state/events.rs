//! Events, by which one handler of the core informs others. The router (`Core::deliver_events`) delivers them in the
//! order in which they were emitted, before anything else happens.

use serde::{Deserialize, Serialize};

use crate::durus::TurnWait;
use crate::failover::controller::PromoteRequest;
use crate::failover::election::VoterPositionReport;
use crate::replication::wire::Position;
use crate::shelf::Shelf;
use crate::types::{Epoch, NodeId, Seq};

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
    /// A base that does not continue the current file replaces it.
    Rebased(Box<Shelf>),
    /// The next generation's file is complete, during an election or after that of its generation.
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
