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

use crate::delays::{ASK_AGAIN_MS, RetryTimer};
use crate::durus::MasterAnswer;
use crate::node::handlers::role::Role;
use crate::node::handlers::role::master::Master;
use crate::node::handlers::role::open::{RequestKey, send_answer};
use crate::node::state::{Context, HandlerResult, voter};
use crate::types::{BootId, Epoch, NodeId};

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

impl Master {
    fn position_for(
        &self,
        question: &proxy::Confirm,
        incarnation: u64,
        cx: &mut Context,
    ) -> Option<MasterPosition> {
        if !self.is_open || self.epoch.0 != question.epoch {
            return None;
        }
        let committed = cx.file.committed();
        // The registration shows that the proxy's position belongs to this history.
        let followed = self.node_of_proxy(BootId(question.proxy), incarnation)?;
        // The proxy waits until the node that it follows has forwarded this position.
        cx.peers.raise_awaited_seq(followed, committed);
        let members = cx.control.members().map(|member| member.id);
        let voters = members.filter(|id| self.confirm_rounds.is_voter(*id));
        Some(MasterPosition {
            committed_seq: committed.0,
            voters: voters.filter_map(|id| voter_identity(id, cx)).collect(),
            majority: self.confirm_rounds.majority_size() as u32,
        })
    }

    pub fn poll_confirm_round(&mut self, cx: &mut Context) {
        let is_new_round = self.confirm_rounds.begin_round_if_needed().is_some();
        if let Some(round) = self.confirm_rounds.round_in_progress()
            && (is_new_round || self.confirm_resend_timer.is_due(ASK_AGAIN_MS, cx.now))
        {
            self.confirm_resend_timer = RetryTimer::since(cx.now);
            let confirm = pb::Confirm { epoch: self.epoch.0, boot: cx.setup.boot.0, round };
            for voter in self.followers.keys() {
                cx.send(*voter, Kind::Confirm(confirm));
            }
        }
        let done = self.confirm_rounds.take_confirmed_reads();
        self.answer_syncs(done, cx);
    }

    pub fn on_confirm_reply(
        &mut self,
        from: NodeId,
        reply: pb::ConfirmReply,
        cx: &mut Context,
    ) -> HandlerResult {
        if reply.epoch == self.epoch.0 && reply.boot == cx.setup.boot.0 {
            let done = self.confirm_rounds.record_confirmation(from, reply.round);
            self.answer_syncs(done, cx);
        }
        Ok(())
    }

    pub(super) fn answer_syncs(&mut self, waiting: Vec<RequestKey>, cx: &mut Context) {
        for asker in waiting {
            // The answer covers every commit that clients of the asking node may already have seen.
            let is_local = asker.is_from_client_of(cx.setup.id);
            let seq = if is_local { self.visible_seq(cx) } else { cx.file.committed() };
            send_answer(asker, MasterAnswer::Synced(seq), cx);
        }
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
        let master = match self {
            Role::Master(master) if confirms => master.position_for(question, incarnation, cx),
            _ => None,
        };
        proxy::ConfirmReply { round: question.round, voter, master }
    }
}

#[cfg(test)]
mod tests;
