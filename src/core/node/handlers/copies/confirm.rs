//! Finds out how far this node's file must be committed to have every commit that was acknowledged before a request.
//!
//! The master answers that like a client's sync: after a majority has confirmed its mastership. But it reports to
//! other nodes only what is committed, and with durability `local` it has acknowledged more to its own clients. This
//! node may not have applied that setting yet. So it always asks first where the master's file ends, and waits until
//! that much is committed, too. The sync that follows proves that the end was reported by the epoch's open master.
//!
//! Commits that only the master has can be lost with its epoch. So in each new epoch the confirmation begins again.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::delays::{ASK_AGAIN_MS, RetryTimer};
use crate::durus::{MasterAnswer, RequestToMaster};
use crate::node::state::{Act, Context, Event, local_file, peers, voter};
use crate::replication::requests::{ReplyEnvelope, RequestEnvelope};
use crate::replication::wire;
use crate::types::{Epoch, NodeId, Seq, Tip};

/// Marks the ids of confirmations. The numbers of sessions' requests and fetches count from 1, and never have this bit.
const CONFIRMATION_ID_BIT: u64 = 1 << 63;

/// The probe and the sync that are sent to one master for one request.
#[derive(Serialize, Deserialize)]
pub struct MasterConfirmation {
    /// The id of both the probe and the sync.
    id: u64,
    epoch: Epoch,
    master: NodeId,
    stage: ConfirmationStage,
    resend_timer: RetryTimer,
}

/// How far this node's file must be committed. `len` is the length of the master's file in bytes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Goal {
    len: u64,
    seq: Seq,
}

impl Goal {
    pub fn is_reached_by(&self, tip: &Tip) -> bool {
        tip.seq >= self.seq && tip.offset >= self.len
    }

    pub fn bytes_beyond(&self, tip: &Tip) -> u64 {
        self.len.saturating_sub(tip.offset)
    }
}

/// The progress of a confirmation.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum ConfirmationStage {
    Probing,
    Syncing { master_file_bytes: u64 },
    CatchingUp(Goal),
}

/// The master that can confirm a position in this node's file.
pub fn master_to_ask(cx: &Context) -> Option<(Epoch, NodeId)> {
    let can_confirm = cx.control.is_open() && local_file::has_elected_file(cx);
    if can_confirm { peers::followed_master(cx) } else { None }
}

impl MasterConfirmation {
    /// `number` must be new in this process.
    pub fn new(number: u64, (epoch, master): (Epoch, NodeId), cx: &Context) -> MasterConfirmation {
        // The answer to a probe does not name the process that has asked, so its id must differ between processes.
        let id = cx.setup.boot.0.wrapping_add(number) | CONFIRMATION_ID_BIT;
        // The master's answer to its own node also covers the acknowledged commits that only the master has.
        let stage = if master == cx.setup.id {
            ConfirmationStage::Syncing { master_file_bytes: 0 }
        } else {
            ConfirmationStage::Probing
        };
        MasterConfirmation { id, epoch, master, stage, resend_timer: RetryTimer::default() }
    }

    pub fn is_for_epoch(&self, epoch: Epoch) -> bool {
        self.epoch == epoch
    }

    /// The number by which a later request continues this confirmation. It is never 0.
    pub fn ticket(&self) -> u64 {
        self.id
    }

    /// None until a majority has confirmed the master.
    pub fn goal(&self) -> Option<Goal> {
        match self.stage {
            ConfirmationStage::CatchingUp(goal) => Some(goal),
            ConfirmationStage::Probing | ConfirmationStage::Syncing { .. } => None,
        }
    }

    /// Sends the pending probe or sync if it is due. Returns whether this node's file has all that the master named.
    pub fn poll(&mut self, cx: &mut Context) -> bool {
        if let Some(Goal { len, seq }) = self.goal() {
            let (committed, end) = cx.file.durable_committed_end();
            let has_caught_up = committed >= seq && (end >= len || mutant!(CopyLacksAlone));
            return has_caught_up || mutant!(CopyNotAwaited);
        }
        if !self.resend_timer.take_if_due(ASK_AGAIN_MS, cx.now) {
            return false;
        }
        let MasterConfirmation { id, epoch, master, .. } = *self;
        if let ConfirmationStage::Probing = self.stage {
            let generation = cx.file.generation().0;
            let base_hash = wire::put_chain(cx.file.base_hash());
            let probe = pb::Probe { id, generation, base_hash, points: Vec::new() };
            cx.send(master, Kind::Probe(probe));
        } else {
            let ask = RequestToMaster::Sync;
            let request = RequestEnvelope { epoch, boot: cx.setup.boot, incarnation: 0, id, ask };
            cx.send_request_to_master(master, request);
        }
        false
    }

    pub fn on_probe_reply(&mut self, from: NodeId, reply: &pb::ProbeReply) {
        let is_awaited = (from, reply.id) == (self.master, self.id);
        if is_awaited && reply.has_file && matches!(self.stage, ConfirmationStage::Probing) {
            self.stage = ConfirmationStage::Syncing { master_file_bytes: reply.file_len };
            self.resend_timer.reset();
        }
    }

    pub fn on_sync_reply(&mut self, from: NodeId, reply: &ReplyEnvelope, cx: &mut Context) {
        let ConfirmationStage::Syncing { master_file_bytes: len } = self.stage else { return };
        let is_awaited = (from, reply.epoch, reply.id) == (self.master, self.epoch, self.id);
        if !is_awaited || !peers::check_answer_plausible(from, &reply.answer, cx) {
            return;
        }
        match reply.answer {
            MasterAnswer::Synced(seq) => {
                self.stage = ConfirmationStage::CatchingUp(Goal { len, seq })
            }
            MasterAnswer::RegisterFirst => cx.emit(Event::NotRegistered(self.epoch)),
            _ => {}
        }
    }

    /// What the request still waits for, as the rest of a sentence that begins with this node's name.
    pub fn why_unconfirmed(&self, cx: &Context) -> String {
        let master = cx.control.member_name(self.master);
        let is_master = self.master == cx.setup.id;
        match self.stage {
            ConfirmationStage::Probing => format!("gets no answer from the master {master}"),
            ConfirmationStage::Syncing { .. } if is_master => {
                "gets no answer from a majority".to_owned()
            }
            ConfirmationStage::Syncing { .. } => {
                format!("follows the master {master}, which no majority has confirmed")
            }
            ConfirmationStage::CatchingUp(_) if is_master => {
                "has commits that are not yet on its own disk and on a majority".to_owned()
            }
            ConfirmationStage::CatchingUp(_) => {
                format!("is behind the master {master}, or no majority has the newest commits yet")
            }
        }
    }
}

/// Whether a reply of the master is for a confirmation, and not for a session.
pub fn is_confirmation_id(id: u64) -> bool {
    id & CONFIRMATION_ID_BIT != 0
}

/// Why there is no master to ask, as the rest of a sentence that begins with this node's name.
pub fn why_no_master(cx: &Context) -> &'static str {
    if !voter::may(Act::FollowEpoch, cx) {
        "has not heard from enough other nodes since its start"
    } else if peers::followed_master(cx).is_none() || !cx.control.is_open() {
        "has no master"
    } else {
        "does not have the current generation yet"
    }
}
