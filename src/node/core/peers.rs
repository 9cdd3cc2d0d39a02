//! What this node knows of the other nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::failover::health::Health;
use crate::plausible::{Claims, Memory};
use crate::proto::control::peer_message::Kind;
use crate::proto::control::{Member, PeerMessage};
use crate::proto::replication::Register;
use crate::types::{NodeId, Now};

#[derive(Serialize, Deserialize)]
pub(super) struct Peers {
    pub(super) health: Health,
    /// What peers claim, if a single message does not prove it.
    pub(super) claims: Claims,
    /// Implausible values from peers, and anything else that is unusual about them.
    pub(super) disbelieved: Memory,
    /// Registrations that arrived before this node opened as master.
    pub(super) early_registers: BTreeMap<NodeId, Register>,
    /// Members that run on another disk than the cluster knows under their id. Nothing else that they say counts.
    pub(super) other_disks: BTreeMap<NodeId, OtherDisk>,
    /// Nodes that ask to join, as they describe themselves, and when they last did.
    pub(super) newcomers: BTreeMap<NodeId, (Member, Now)>,
    /// Members that have reported another address than the cluster knows, and are not let in there yet.
    pub(super) moved: BTreeMap<NodeId, Moved>,
    /// Where a second process of a member ran while the member answered. Only an administrator can move the member there.
    pub(super) twins: BTreeMap<NodeId, String>,
    /// Newer members of which other nodes have told.
    pub(super) hinted: BTreeMap<NodeId, Member>,
    /// The shell has been told whom to connect to.
    pub(super) connected: bool,
    /// When this process began.
    pub(super) begun: Now,
}

/// Greatest number of remembered newcomers, since anybody can claim to be one.
pub(super) const NEWCOMERS_MAX: usize = 16;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct OtherDisk {
    pub(super) uuid: [u8; 16],
    /// The node has no memory of what was said under its id, so the disk can replace the known one.
    pub(super) can_replace: bool,
    /// When it last said so.
    pub(super) heard: Now,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Moved {
    pub(super) peer: String,
    /// Its certificate proves that it is this member.
    pub(super) certified: bool,
    /// When it last said so.
    pub(super) heard: Now,
}

impl Peers {
    pub(super) fn new(ids: impl Iterator<Item = NodeId>, now: Now) -> Peers {
        let health = Health::new(ids, now);
        Peers {
            health,
            claims: Claims::default(),
            disbelieved: Memory::default(),
            early_registers: BTreeMap::new(),
            other_disks: BTreeMap::new(),
            newcomers: BTreeMap::new(),
            moved: BTreeMap::new(),
            twins: BTreeMap::new(),
            hinted: BTreeMap::new(),
            connected: false,
            begun: now,
        }
    }

    /// A node that is no member wants to connect.
    pub(super) fn on_newcomer(&mut self, member: Member, now: Now) {
        self.newcomers.retain(|_, (earlier, _)| earlier.name != member.name);
        self.newcomers.insert(NodeId(member.id), (member, now));
        while self.newcomers.len() > NEWCOMERS_MAX {
            self.newcomers.pop_last();
        }
    }

    /// A member has sent this from another disk than the cluster knows.
    pub(super) fn on_other_disk(
        &mut self,
        from: NodeId,
        uuid: [u8; 16],
        said: PeerMessage,
        now: Now,
    ) {
        if let Some(Kind::Beat(beat)) = said.kind {
            let disk = OtherDisk { uuid, can_replace: beat.rejoins, heard: now };
            self.other_disks.insert(from, disk);
        }
    }
}
