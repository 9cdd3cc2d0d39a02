//! What this node knows of the other nodes.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Member, PeerMessage};
use packmaster_proto::replication::Register;
use serde::{Deserialize, Serialize};

use crate::delays::Retry;
use crate::durus::{Answer, Holder};
use crate::failover::health::Health;
use crate::node::ground::context::Context;
use crate::plausible::{Claims, Memory, OID_AHEAD_MAX, SEQ_AHEAD_MAX, within};
use crate::replication::quorum::Durability;
use crate::types::{Epoch, NodeId, Now, Seq};

#[derive(Serialize, Deserialize)]
pub(in crate::node) struct Peers {
    pub(in crate::node) health: Health,
    /// What peers claim, if a single message does not prove it.
    pub(in crate::node) claims: Claims,
    /// Implausible values from peers, and anything else that is unusual about them.
    pub(in crate::node) disbelieved: Memory,
    /// Registrations that arrived before this node opened as master.
    pub(in crate::node) early_registers: BTreeMap<Holder, (NodeId, Register)>,
    /// Members that run on another disk than the cluster knows under their id. Nothing else that they say counts.
    pub(in crate::node) other_disks: BTreeMap<NodeId, OtherDisk>,
    /// Members whose disks were replaced by commands that this node has not applied yet.
    pub(in crate::node) newer_disks: BTreeMap<NodeId, NewerDisk>,
    /// When this node last gave up leading Raft, since a member did not know its disk.
    pub(in crate::node) led_for_stale: Retry,
    /// Members whose last heartbeat came from the cluster that a rescue has begun from this one. They may have kept their disks.
    pub(in crate::node) in_successor: BTreeSet<NodeId>,
    /// Nodes that ask to join, as they describe themselves, and when they last did.
    pub(in crate::node) newcomers: BTreeMap<NodeId, (Member, Now)>,
    /// Members that have reported another address than the cluster knows, and are not let in there yet.
    pub(in crate::node) moved: BTreeMap<NodeId, Moved>,
    /// Where a second process of a member ran while the member answered. Only an administrator can move the member there.
    pub(in crate::node) twins: BTreeMap<NodeId, String>,
    /// Newer members of which other nodes have told.
    pub(in crate::node) hinted: BTreeMap<NodeId, Member>,
    /// For each node that this one has answered as master: the newest transaction for which the answered clients may wait.
    pub(in crate::node) awaited: BTreeMap<NodeId, Seq>,
    /// The shell has been told whom to connect to.
    pub(in crate::node) connected: bool,
    /// When this process began.
    pub(in crate::node) begun: Now,
}

/// Greatest number of remembered newcomers, since anybody can claim to be one.
pub(in crate::node) const NEWCOMERS_MAX: usize = 16;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::node) struct OtherDisk {
    pub(in crate::node) uuid: [u8; 16],
    /// The node has no memory of what was said under its id, so the disk can replace the known one.
    pub(in crate::node) can_replace: bool,
    /// When it last said so.
    pub(in crate::node) heard: Now,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::node) struct NewerDisk {
    /// The disk that this node's state had for the member.
    pub(in crate::node) replaces: [u8; 16],
    pub(in crate::node) uuid: [u8; 16],
}

#[derive(Serialize, Deserialize)]
pub(in crate::node) struct Moved {
    pub(in crate::node) peer: String,
    /// Its certificate proves that it is this member.
    pub(in crate::node) certified: bool,
    /// When it last said so.
    pub(in crate::node) heard: Now,
}

impl Peers {
    pub(in crate::node) fn new(ids: impl Iterator<Item = NodeId>, now: Now) -> Peers {
        let health = Health::new(ids, now);
        Peers {
            health,
            claims: Claims::default(),
            disbelieved: Memory::default(),
            early_registers: BTreeMap::new(),
            other_disks: BTreeMap::new(),
            newer_disks: BTreeMap::new(),
            led_for_stale: Retry::default(),
            in_successor: BTreeSet::new(),
            newcomers: BTreeMap::new(),
            moved: BTreeMap::new(),
            twins: BTreeMap::new(),
            hinted: BTreeMap::new(),
            awaited: BTreeMap::new(),
            connected: false,
            begun: now,
        }
    }

    /// A node that is no member wants to connect.
    pub(in crate::node) fn on_newcomer(&mut self, member: Member, now: Now) {
        self.newcomers.retain(|_, (earlier, _)| earlier.name != member.name);
        self.newcomers.insert(NodeId(member.id), (member, now));
        while self.newcomers.len() > NEWCOMERS_MAX {
            self.newcomers.pop_last();
        }
    }

    /// A member has sent this from another disk than the cluster knows.
    pub(in crate::node) fn on_other_disk(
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

impl Context {
    /// Finds out which peers have become overdue, and tells the others. `late_ms`: how late the timer for this is.
    pub fn look_for_overdue(&mut self, late_ms: u64) {
        // With this setting, a needless election would lose what the master has acknowledged alone in the meantime.
        if self.durability() == Durability::Local {
            return;
        }
        for (peer, limit_ms) in self.peers.health.on_tick(late_ms, &self.setup.timing, self.now) {
            slog::info!(self.log, "a node is overdue"; "peer" => self.name_of(peer), "limit_ms" => limit_ms);
            self.beat_soon();
        }
    }

    /// The elected master, if this node follows its epoch.
    pub fn followed_master(&self) -> Option<(Epoch, NodeId)> {
        let (master, _) = self.control.master()?;
        let epoch = self.control.epoch();
        (self.voter.promised == epoch).then_some((epoch, master))
    }

    /// Whether the numbers in the master's answer are plausible. A session waits for the transaction that the answer names. So an
    /// implausible answer is ignored, and the request is repeated.
    pub fn believes_answer(&mut self, from: NodeId, answer: &Answer) -> bool {
        let written = self.peers.health.beat(from).map_or(0, |beat| beat.written_seq);
        let known = written.max(self.file.shelf.tip().seq.0);
        let number = match answer {
            Answer::Synced(seq)
            | Answer::Reserved(seq)
            | Answer::Committed(seq)
            | Answer::Root(seq) => within("seq of an answer", seq.0, known, SEQ_AHEAD_MAX),
            Answer::Conflict { changed_by, .. } => {
                within("seq of a conflict", changed_by.0, known, SEQ_AHEAD_MAX)
            }
            Answer::Oids(oids) => {
                let greatest = oids.iter().copied().max().unwrap_or_default();
                within("oid", greatest.0, self.control.oid_limit().0, OID_AHEAD_MAX)
            }
            _ => Ok(()),
        };
        number.map_err(|number| self.disbelieve(from, &number.to_string())).is_ok()
    }
}
