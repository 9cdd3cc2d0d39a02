//! Confirms for a sync that the master has not been replaced.
//!
//! A sync must see every commit that was acknowledged before it arrived. The open master of an epoch has all of them,
//! unless a newer epoch has begun. That needs the promises of a majority of the voters. So it is enough that a majority
//! confirms, after the sync arrived, that it has promised no newer epoch. The confirmations are collected in one of
//! three ways:
//!
//! * The master asks all voters (`replication::confirm`). This always works.
//! * A slave's request is its confirmation. That is enough if the slave and the master are a majority.
//! * A proxy asks the master and other voters at the same time (`proxy::confirm`).
//!
//! `voter::confirms` decides in all three cases whether a node confirms, and the master says whose confirmation counts.

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::proxy::{self, MasterPosition, Voter};
use packmaster_proto::replication as pb;
use serde::{Deserialize, Serialize};

use crate::delays::{ASK_AGAIN_MS, RetryTimer};
use crate::durus::MasterAnswer;
use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::replicator::Replicator;
use crate::node::handlers::role::open::acknowledged::seq_visible_on_master;
use crate::node::handlers::role::open::asker::{RequestKey, send_answer};
use crate::node::state::{Context, HandlerResult, voter};
use crate::replication::confirm::ReadConfirmRounds;
use crate::types::{Epoch, NodeId};

/// Answers a master that asks whether it is still the master.
pub fn on_confirm_request(from: NodeId, confirm: pb::Confirm, cx: &mut Context) -> HandlerResult {
    let pb::Confirm { epoch, boot, round } = confirm;
    if voter::may_confirm_epoch(Epoch(epoch), cx) {
        cx.send(from, Kind::ConfirmReply(pb::ConfirmReply { epoch, boot, round }));
    }
    Ok(())
}

/// The boot id and the disk uuid under which this node knows the member. None if either is unknown.
fn voter_identity(id: NodeId, cx: &Context) -> Option<Voter> {
    let (boot, disk) = if id == cx.setup.id {
        (cx.setup.boot.0, cx.setup.disk_uuid)
    } else {
        (cx.peers.health().heartbeat(id)?.boot, cx.control.member(id)?.disk_uuid?)
    };
    Some(Voter { boot, disk: disk.to_vec().into() })
}

/// The syncs that wait on the open master until a majority has confirmed it.
#[derive(Serialize, Deserialize)]
pub(super) struct SyncConfirmer {
    rounds: ReadConfirmRounds<RequestKey>,
    resend_timer: RetryTimer,
}

impl SyncConfirmer {
    pub fn new(me: NodeId, voters: &[NodeId]) -> SyncConfirmer {
        let rounds = ReadConfirmRounds::new(me, voters.iter().copied());
        SyncConfirmer { rounds, resend_timer: RetryTimer::default() }
    }

    pub fn on_sync(&mut self, asker: RequestKey) {
        self.rounds.queue_read(asker);
    }

    /// The request is also its sender's confirmation of this epoch.
    pub fn on_confirmed_sync(&mut self, asker: RequestKey, sender: NodeId, cx: &mut Context) {
        if self.rounds.is_majority_with_master(sender) {
            answer_syncs(vec![asker], cx);
        } else {
            self.rounds.queue_read(asker);
        }
    }

    pub fn poll(&mut self, replicator: &Replicator, cx: &mut Context) {
        let is_new_round = self.rounds.begin_round_if_needed().is_some();
        if let Some(round) = self.rounds.round_in_progress()
            && (is_new_round || self.resend_timer.is_due(ASK_AGAIN_MS, cx.now))
        {
            self.resend_timer = RetryTimer::since(cx.now);
            let confirm = pb::Confirm { epoch: replicator.epoch().0, boot: cx.setup.boot.0, round };
            for voter in replicator.followers().keys() {
                cx.send(*voter, Kind::Confirm(confirm));
            }
        }
        let done = self.rounds.take_confirmed_reads();
        answer_syncs(done, cx);
    }

    pub fn on_reply(
        &mut self,
        from: NodeId,
        reply: pb::ConfirmReply,
        epoch: Epoch,
        cx: &mut Context,
    ) {
        if reply.epoch == epoch.0 && reply.boot == cx.setup.boot.0 {
            answer_syncs(self.rounds.record_confirmation(from, reply.round), cx);
        }
    }

    /// The committed position, and whose confirmations a proxy needs for it.
    pub fn master_position(&self, cx: &Context) -> MasterPosition {
        let members = cx.control.members().map(|member| member.id);
        let voters = members.filter(|id| self.rounds.is_voter(*id));
        MasterPosition {
            committed_seq: cx.file.committed().0,
            voters: voters.filter_map(|id| voter_identity(id, cx)).collect(),
            majority: self.rounds.majority_size() as u32,
        }
    }
}

fn answer_syncs(waiting: Vec<RequestKey>, cx: &mut Context) {
    for asker in waiting {
        // The answer covers every commit that clients of the asking node may already have seen.
        let is_local = asker.is_from_client_of(cx.setup.id);
        let seq = if is_local { seq_visible_on_master(cx) } else { cx.file.committed() };
        send_answer(asker, MasterAnswer::Synced(seq), cx);
    }
}

impl Role {
    /// Answers a proxy that collects the confirmations itself.
    pub fn confirm_to_proxy(
        &self,
        question: &proxy::Confirm,
        incarnation: u64,
        cx: &mut Context,
    ) -> proxy::ConfirmReply {
        let confirms = voter::may_confirm_epoch(Epoch(question.epoch), cx);
        let voter = if confirms { voter_identity(cx.setup.id, cx) } else { None };
        let master = match self.as_open_master() {
            Some(master) if confirms => master.position_for_proxy(question, incarnation, cx),
            _ => None,
        };
        proxy::ConfirmReply { round: question.round, voter, master }
    }
}

#[cfg(test)]
mod tests;
