//! Tells nodes and proxies that their commits make progress, so that none of their time limits needs to assume a speed.
//!
//! Only the master sees that a long commit is still arriving from a slave, or is on its way to the voters' disks. And
//! only the master sees that another commit of the same sender waits for something else, such as a voter that is down.

use packmaster_proto::replication::Arrival;

use super::OpenMaster;
use super::asker::{RequestKey, send_answer};
use crate::durus::MasterAnswer;
use crate::failover::speed::is_disk_writing;
use crate::node::state::{Context, local_file, memory};
use crate::types::{NodeId, Seq};

impl OpenMaster {
    /// A part of a long request has arrived from this node. It may be from any of the proxies that follow the node, and
    /// the commits of all others may wait behind it.
    pub fn on_part_of_request(&mut self, from: NodeId, arrival: Option<Arrival>, cx: &mut Context) {
        if let Some(arrival) = arrival {
            self.held.on_arrival_from_slave(from, arrival, cx.now);
        }
        if !mutant!(RelayedUploadNotReported) {
            self.registered.senders_through(from).for_each(|sender| self.send_notice(sender, cx));
        }
    }

    /// Handles the repeated request for a commit that is appended as `seq`, and not acknowledged yet.
    pub(super) fn on_appended_commit_repeated(
        &mut self,
        seq: Seq,
        asker: RequestKey,
        cx: &mut Context,
    ) {
        self.answers.await_transaction(seq, asker);
        if self.is_being_stored(seq, cx) && !mutant!(StoringNotReported) {
            self.send_notice(asker, cx);
        }
    }

    /// Handles the repeated request for a commit that is not checked yet.
    pub(super) fn on_held_commit_repeated(&self, asker: RequestKey, cx: &mut Context) {
        self.held.answer_still_held(asker, cx);
        if memory::is_disk_queue_full(cx) && self.is_storing(cx.setup.id, cx) {
            self.send_notice(asker, cx);
        }
    }

    fn send_notice(&self, to: RequestKey, cx: &mut Context) {
        // A voter that lacks a transaction also lacks the later ones, so those that nobody stores come first.
        let appended =
            self.answers.unacknowledged().take_while(|(seq, _)| !self.is_being_stored(*seq, cx));
        let stalled = appended.map(|(_, asker)| asker).chain(self.commit_space.waiting_requests());
        let of_sender = stalled
            .filter(|asker| asker.session_host() == to.session_host() && asker.boot == to.boot);
        let stalled_id = of_sender.map(|asker| asker.request_id).max().unwrap_or(0);
        send_answer(RequestKey { request_id: 0, ..to }, MasterAnswer::Progress { stalled_id }, cx);
    }

    fn is_being_stored(&self, seq: Seq, cx: &Context) -> bool {
        self.replicator.acks().voters_lacking(seq).any(|voter| self.is_storing(voter, cx))
    }

    /// Whether transactions are reaching this voter, or its disk is writing them and is not stuck.
    fn is_storing(&self, voter: NodeId, cx: &Context) -> bool {
        if voter == cx.setup.id {
            return local_file::disk_stuck_ms(cx).is_none() && !cx.file.is_waiting_for_space();
        }
        let follower = self.replicator.followers().get(&voter);
        let beat = cx.peers.health().recent_heartbeat(voter, cx.setup.timing.silence_ms, cx.now);
        let is_writing = beat.is_some_and(|beat| beat.in_step && is_disk_writing(beat));
        is_writing || follower.is_some_and(|follower| follower.is_receiving(cx.now))
    }
}
