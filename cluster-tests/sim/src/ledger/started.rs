//! Checks nodes that have just started, and nodes whose disk was replaced, by what the other nodes can see of them.

use std::collections::BTreeMap;

use packmaster_core::node::Timing;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::control::{Beat, PeerMessage};

use super::messages::counts;
use super::{DiskCondition, Ledger};

/// What is known about a process from outside.
#[derive(Default)]
pub(super) struct ProcessFacts {
    /// The disk had a promise at the start, so the node may have forgotten a newer one.
    may_have_forgotten: bool,
    /// How much of Raft's log each peer had applied at its first heartbeat.
    heard: BTreeMap<usize, u64>,
    /// Set once the process has taken part: how much of Raft's log it must have applied by then.
    applied: Option<u64>,
    /// For each slave that this process has led as master: the epoch, and the last seq that the slave has acknowledged.
    acked: BTreeMap<usize, (u64, u64)>,
    /// By node: since when this process reports that node's disk as replaced, in microseconds since its start.
    knows_wiped: BTreeMap<usize, u64>,
}

impl Ledger {
    pub fn has_started(&mut self, node: usize) {
        let may_have_forgotten = self.disks[node].promise > 0 && self.disks.len() > 1;
        self.started[node] = ProcessFacts { may_have_forgotten, ..ProcessFacts::default() };
    }

    /// To be called when a message arrives at a process.
    pub fn on_arrival(&mut self, at: usize, from: usize, message: &PeerMessage) {
        self.note_asked(from, message);
        self.note_missing(message);
        if let Some(Message::Beat(beat)) = &message.kind {
            // The first heartbeat has the lowest applied index, unless it was forged.
            let applied = beat.raft_applied;
            let heard = self.started[at].heard.entry(from).or_insert(applied);
            *heard = (*heard).min(applied);
        }
        if let Some(Message::AppendReply(reply)) = &message.kind
            && let Some(tip) = reply.durable.as_ref().filter(|_| reply.matched)
            && !self.forged.contains(message)
        {
            let acked = self.started[at].acked.entry(from).or_default();
            *acked = (*acked).max((reply.epoch, tip.seq));
        }
    }

    /// The last seq that `node` has acknowledged to the master of `epoch`. `None` if that is not the newest epoch, or
    /// the master's process has ended.
    pub fn heard_acks(&self, node: usize, epoch: u64) -> Option<u64> {
        let master = self
            .master()
            .filter(|_| self.masters.last_key_value().is_some_and(|(of, _)| *of == epoch))?;
        self.started[master].acked.get(&node).filter(|(of, _)| *of == epoch).map(|(_, seq)| *seq)
    }

    /// The last seq in the durable current file.
    pub fn last_seq(&self, node: usize) -> u64 {
        self.current(node).map_or(0, |(_, tip)| self.txs[&tip].seq)
    }

    /// Checks that a node which has just started first hears all other nodes, and applies as much of Raft's log as they
    /// had, before it says anything that counts. A majority, itself included, suffices after the time that makes a
    /// silent node count as dead.
    pub(super) fn is_proved(&mut self, from: usize, lived_us: u64, message: &PeerMessage) {
        // An operator who follows the advice may remove a member.
        let is_removed =
            |node: &usize| self.members.raft_index > 0 && !self.members.all.contains(node);
        let others =
            (0..self.disks.len()).filter(|node| *node != from && !is_removed(node)).count();
        // If members are added, this checker does not know whom the node must have heard.
        if self.members_change {
            return;
        }
        let started = &mut self.started[from];
        if let Some(Message::Beat(beat)) = &message.kind
            && let Some(wanted) = started.applied
        {
            assert!(
                beat.raft_applied >= wanted,
                "violated ProvedFirst: node {} takes part since its start and has applied {} entries of Raft's log, \
                 but had heard of {wanted}",
                from + 1,
                beat.raft_applied
            );
        }
        if !started.may_have_forgotten || !counts(message) {
            return;
        }
        if lived_us / 1000 >= Timing::default().silence_ms {
            let heard = started.heard.len();
            assert!(
                2 * (heard + 1) > others + 1,
                "violated ProvedFirst: node {} has heard only {heard} of {others} other nodes since its start, \
                 but says {message:?}",
                from + 1
            );
            return;
        }
        assert!(
            started.heard.len() >= others,
            "violated ProvedFirst: node {} has just started and has heard only {} other nodes, but says {message:?}",
            from + 1,
            started.heard.len()
        );
        started.applied = started.applied.or(started.heard.values().max().copied());
    }

    /// Checks that a node which came back with another disk under its old id counts as silent for all nodes that know
    /// this.
    pub(super) fn is_unheard(
        &mut self,
        from: usize,
        (lived_us, round_us): (u64, u64),
        beat: &Beat,
    ) {
        for view in &beat.views {
            let whom = view.node as usize - 1;
            let wiped = self.disks[whom].fate == DiskCondition::Replaced;
            if !wiped || view.disk_uuid[..] != [whom as u8 + 1; 16] {
                // The first disk may be admitted again, and then be lost a second time.
                self.started[from].knows_wiped.remove(&whom);
                continue;
            }
            let since = *self.started[from].knows_wiped.entry(whom).or_insert(lived_us);
            assert!(
                view.silent_ms + 1 >= lived_us.saturating_sub(since + round_us) / 1000,
                "violated WipedUnheard: node {} says that it heard node {} {} ms ago, but knows that its disk was \
                 replaced",
                from + 1,
                whom + 1,
                view.silent_ms
            );
        }
    }
}
