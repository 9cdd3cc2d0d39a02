//! What a story does to the network: it cuts links, and holds back, loses, repeats or changes messages.

use std::time::Duration;

use packmaster_core::delays::COMMIT_NOTICE_DELAY_US;
use packmaster_proto::control::command::Kind as Command;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Lane, PeerMessage, RaftMessage};
use packmaster_proto::replication::client_request::Ask;

use super::{INDEFINITELY, Scenario, as_us};
use crate::switches::Part;
use crate::world::events::{Event, MessageInFlight};
use crate::world::obstacles::PartialLinkFault;

impl Scenario {
    /// Cuts all links of the node, until [`Scenario::bring_back`].
    pub fn cut_off(&mut self, node: usize) {
        self.absent.insert(node);
        (0..self.world.hosts.len()).for_each(|other| self.cut_between(node, other));
    }

    pub fn cut_between(&mut self, node: usize, other: usize) {
        self.world.cut((node, other), as_us(INDEFINITELY));
        self.world.cut((other, node), as_us(INDEFINITELY));
    }

    /// Nothing passes from one node to the other, until [`Scenario::reconnect`].
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        self.world.cut((from, to), as_us(INDEFINITELY));
    }

    /// Limits a part of a node or a proxy, until [`Scenario::end_slowdowns`]. Needs `Setup::with_speeds`.
    pub fn slow_down(&mut self, host: usize, part: Part, bytes_per_s: u64) {
        self.world.make_slow(host, part, bytes_per_s);
    }

    pub fn end_slowdowns(&mut self) {
        self.world.end_slowdowns();
    }

    /// Nothing passes on this lane from one node to the other, while the other lanes work.
    pub fn stall_lane(&mut self, from: usize, to: usize, lane: Lane) {
        self.world.obstruct(&[(from, to)], PartialLinkFault::Lane(lane));
    }

    pub fn end_stall(&mut self, from: usize, to: usize) {
        self.world.remove_obstacle((from, to));
    }

    pub fn reconnect(&mut self, node: usize, others: &[usize]) {
        self.absent.remove(&node);
        for &other in others {
            self.world.uncut((node, other));
            self.world.uncut((other, node));
        }
    }

    /// Holds back all appends, so that only the master gets the next commits.
    pub fn hold_replication(&mut self) {
        // The slaves must know what is committed, or their clients could not even begin.
        self.pass(Duration::from_micros(2 * COMMIT_NOTICE_DELAY_US));
        self.hold(MessageKind::Appends);
    }

    /// From here on, holds back the messages of this kind, and no others.
    pub fn hold(&mut self, kind: MessageKind) {
        self.hold_to(Receivers::All, kind);
    }

    /// Like [`Scenario::hold`], for some receivers.
    pub fn hold_to(&mut self, receivers: Receivers, kind: MessageKind) {
        self.hooks().messages.held_sender = None;
        self.hooks().messages.holds = Some((receivers, kind));
    }

    /// Like [`Scenario::hold`], for one sender.
    pub fn hold_from(&mut self, sender: usize, kind: MessageKind) {
        self.hold(kind);
        self.hooks().messages.held_sender = Some(sender);
    }

    /// From here on, loses the Raft messages for which `is_lost` holds. Its first argument is the receiver.
    pub fn lose_raft_messages(&mut self, is_lost: impl Fn(usize, &RaftMessage) -> bool + 'static) {
        self.hooks().messages.loses_raft = Some(Box::new(is_lost));
    }

    pub fn stop_losing_raft_messages(&mut self) {
        self.hooks().messages.loses_raft = None;
    }

    pub fn has_held_message(&self) -> bool {
        self.world.scenario.as_ref().is_some_and(|hooks| !hooks.messages.held.is_empty())
    }

    pub fn wait_for_held_message(&mut self) {
        self.wait_until("a message is held back", Scenario::has_held_message);
    }

    /// Stops holding messages back, and sends the held ones in their original order.
    pub fn release_held(&mut self) {
        self.take_held().into_iter().for_each(|flight| self.world.fly(flight));
    }

    /// Stops holding messages back. The held ones are lost.
    pub fn lose_held(&mut self) {
        self.take_held();
    }

    /// From here on, keeps copies of the messages of this kind.
    pub fn keep_copies(&mut self, kind: MessageKind) {
        self.hooks().messages.copies_of = Some(kind);
    }

    /// Stops keeping copies, and returns them. The story expects at least one.
    pub fn take_copies(&mut self) -> Vec<MessageCopy> {
        self.hooks().messages.copies_of = None;
        let copies = std::mem::take(&mut self.hooks().messages.copies);
        self.expect("there is a message to repeat", !copies.is_empty());
        copies
    }

    pub fn send(&mut self, copies: Vec<MessageCopy>) {
        copies.into_iter().for_each(|copy| self.world.fly(copy.0));
    }

    /// Delivers the copies after exactly this time, a microsecond apart.
    pub fn deliver_after(&mut self, delay: Duration, copies: Vec<MessageCopy>) {
        for (after_us, copy) in (as_us(delay)..).zip(copies) {
            self.world.at(after_us, Event::Deliver(Box::new(copy.0)));
        }
    }

    /// Delivers a copy that the story has changed, at once.
    pub fn deliver_forged(&mut self, copy: MessageCopy) {
        self.world.ledger.is_deceived(copy.0.to, &copy.0.message);
        self.deliver_after(Duration::ZERO, vec![copy]);
        self.pass(Duration::from_micros(1));
    }

    fn take_held(&mut self) -> Vec<MessageInFlight> {
        self.hooks().messages.holds = None;
        std::mem::take(&mut self.hooks().messages.held)
    }
}

/// A copy of a message between two nodes.
pub struct MessageCopy(MessageInFlight);

impl MessageCopy {
    pub fn receiver(&self) -> usize {
        self.0.to
    }

    pub fn content(&mut self) -> Option<&mut Kind> {
        self.0.message.kind.as_mut()
    }
}

#[derive(Clone, Copy)]
pub enum Receivers {
    All,
    Only(usize),
    AllBut(usize),
}

impl Receivers {
    fn contain(self, node: usize) -> bool {
        match self {
            Receivers::All => true,
            Receivers::Only(only) => node == only,
            Receivers::AllBut(spared) => node != spared,
        }
    }
}

/// The kinds of messages that a story can hold back or copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MessageKind {
    /// Proposals of a pack's seal, sent to the Raft leader.
    Seals,
    /// Proposals that say that a node has built a base, sent to the Raft leader.
    Bases,
    /// Raft's own messages.
    Raft,
    /// Transactions, sent by the master.
    Appends,
    /// Acknowledgements of slaves.
    Acks,
    /// Positions for an election, sent to the Raft leader.
    Reports,
    /// Commits of clients and questions about them, sent to the master.
    Commits,
    /// Requests of administrators, sent to the Raft leader.
    Forwarded,
    /// Messages that say where a slave's history differs from its master's.
    CommonPoints,
    /// Requests for a part of another node's file.
    Fetches,
    /// Heartbeats that have a report.
    Heartbeats,
}

impl MessageKind {
    fn matches(self, message: &PeerMessage) -> bool {
        match (self, &message.kind) {
            (MessageKind::Appends, Some(Kind::Append(_))) => true,
            (MessageKind::Acks, Some(Kind::AppendReply(reply))) => reply.matched,
            (MessageKind::Reports, Some(Kind::FenceReport(_))) => true,
            (MessageKind::CommonPoints, Some(Kind::CommonPoint(_))) => true,
            (MessageKind::Fetches, Some(Kind::Fetch(_))) => true,
            (MessageKind::Commits, Some(Kind::ClientRequest(request))) => {
                matches!(request.ask, Some(Ask::Commit(_)))
            }
            (MessageKind::Seals, Some(Kind::Propose(propose))) => {
                let command = propose.command.as_ref().and_then(|command| command.kind.as_ref());
                matches!(command, Some(Command::PackSeal(_)))
            }
            (MessageKind::Bases, Some(Kind::Propose(propose))) => {
                let command = propose.command.as_ref().and_then(|command| command.kind.as_ref());
                matches!(command, Some(Command::PackBase(_) | Command::PackReady(_)))
            }
            (MessageKind::Forwarded, Some(Kind::AdminForward(_))) => true,
            (MessageKind::Heartbeats, Some(Kind::Beat(beat))) => beat.report.is_some(),
            (MessageKind::Raft, Some(Kind::Raft(_))) => true,
            _ => false,
        }
    }
}

type RaftFilter = Box<dyn Fn(usize, &RaftMessage) -> bool>;

/// Sees every message between nodes when it is sent.
#[derive(Default)]
pub(in crate::world) struct Interceptor {
    holds: Option<(Receivers, MessageKind)>,
    /// None: the messages of all senders are held.
    held_sender: Option<usize>,
    /// Oldest first.
    held: Vec<MessageInFlight>,
    loses_raft: Option<RaftFilter>,
    copies_of: Option<MessageKind>,
    copies: Vec<MessageCopy>,
}

impl Interceptor {
    pub(in crate::world) fn is_in_the_way(&self) -> bool {
        self.holds.is_some() || self.loses_raft.is_some()
    }

    /// Returns the message unless it is held back.
    pub(in crate::world) fn pass(&mut self, flight: MessageInFlight) -> Option<MessageInFlight> {
        if let Some(Kind::Raft(raft)) = &flight.message.kind
            && self.loses_raft.as_ref().is_some_and(|is_lost| is_lost(flight.to, raft))
        {
            return None;
        }
        if self.copies_of.is_some_and(|kind| kind.matches(&flight.message)) {
            let message = flight.message.clone();
            self.copies.push(MessageCopy(MessageInFlight { message, fragile: false, ..flight }));
        }
        if let Some((receivers, kind)) = self.holds
            && receivers.contain(flight.to)
            && self.held_sender.is_none_or(|sender| sender == flight.from)
            && kind.matches(&flight.message)
        {
            self.held.push(flight);
            return None;
        }
        Some(flight)
    }
}
