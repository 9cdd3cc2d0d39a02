//! Scripts in which messages of one kind are held back, for schedules that random seeds hardly ever reach.
//!
//! * `LATE_SEAL`: the seal of a cancelled pack reaches the Raft leader during the next pack of the same epoch. This
//!   needs five things in order: a master that does not lead Raft, a seal that is delayed, a cancel, a client that
//!   links garbage again, and a new pack before the old seal arrives.
//! * `LOST_ELSEWHERE`: with durability `local`, the master has the commit of another node's client on its own disk
//!   only, and dies.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{ConfigSet, Pack, PackVerb, Promote};
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::command::Kind as Command;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication::client_request::Ask;

use super::{Script, ScriptTargetNode, Step};
use crate::world::World;
use crate::world::events::MessageInFlight;

/// The client that unlinks an object and links it again.
pub(super) const HOLDER: usize = 0;
/// Time for the answer to reach the client's node after the master's disk has the commit, in microseconds.
const ANSWERED_US: u64 = 30_000;
/// Counted when the old seal is released in the intended situation.
pub const SEAL_RELEASED: &str = "a cancelled pack's seal released during the next pack";
/// Counted when only the master's disk has a commit for which another node's client waits.
pub const ALONE_ELSEWHERE: &str =
    "another node's client waits for a commit that only the master has";

/// Expected outcome: the old seal is refused, and the second pack completes with its own seal.
pub const LATE_SEAL: Script = {
    use Step::*;
    Script {
        name: "a cancelled pack's seal arrives during the next pack",
        steps: &[
            Commits(6),
            Apart,
            Unlink,
            Hold(MessageKind::Seals),
            Pack,
            SomeHeld,
            CancelPack,
            LinkAgain,
            Pack,
            Packing,
            Release,
            PackSealed,
            Switched,
            Commits(2),
            Equal,
        ],
        reaches: &[SEAL_RELEASED, "generation switch"],
    }
};

/// Expected outcome: the client gets its answer after the next master has stored the commit.
pub const LOST_ELSEWHERE: Script = {
    use Step::*;
    Script {
        name: "a commit that only a dead master has is not acknowledged elsewhere",
        steps: &[
            Commits(6),
            Local,
            Equal,
            Hold(MessageKind::Appends),
            CommitOnSlave,
            Down(ScriptTargetNode::Master),
            Drop,
            Commits(2),
            Back,
            Equal,
        ],
        reaches: &[ALONE_ELSEWHERE, "commit carried over by another election", "orphan made"],
    }
};

/// The kinds of messages that a script can hold back.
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
}

impl MessageKind {
    pub(super) fn is_it(self, message: &PeerMessage) -> bool {
        match (self, &message.kind) {
            (MessageKind::Appends, Some(Kind::Append(_))) => true,
            (MessageKind::Acks, Some(Kind::AppendReply(reply))) => reply.matched,
            (MessageKind::Reports, Some(Kind::FenceReport(_))) => true,
            (MessageKind::CommonPoints, Some(Kind::CommonPoint(_))) => true,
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
            (MessageKind::Raft, Some(Kind::Raft(_))) => true,
            _ => false,
        }
    }
}

/// The messages that are held back, and what has happened meanwhile.
#[derive(Default)]
pub(in crate::world) struct HeldMessages {
    what: Option<MessageKind>,
    /// Oldest first.
    flights: Vec<MessageInFlight>,
    pack_cancelled: bool,
    linked_again: bool,
}

impl World {
    /// Keeps the message if the script holds back this kind, and returns it otherwise.
    pub(in crate::world) fn hold(&mut self, flight: MessageInFlight) -> Option<MessageInFlight> {
        self.keep_copy(&flight);
        let holds = |run: &&mut super::ScriptRunState| {
            let held = run.holding.what.is_some_and(|what| what.is_it(&flight.message));
            held && run.forks.holds_to(flight.to)
        };
        let Some(run) = self.script.as_mut().filter(holds) else { return Some(flight) };
        run.holding.flights.push(flight);
        None
    }

    pub(super) fn hold_back(&mut self, what: MessageKind) {
        self.script().holding = HeldMessages { what: Some(what), ..HeldMessages::default() };
    }

    pub(super) fn wait_for_held(&mut self) {
        self.wait(|world| !world.script().holding.flights.is_empty());
    }

    /// Sends the messages in their original order, so the seal of the cancelled pack comes before any seal of the next
    /// one.
    pub(super) fn release(&mut self) {
        let packing = self.ledger.is_packing();
        let HeldMessages { flights, pack_cancelled, linked_again, .. } =
            std::mem::take(&mut self.script().holding);
        if !flights.is_empty() && pack_cancelled && linked_again && packing {
            self.count(SEAL_RELEASED);
        }
        flights.into_iter().for_each(|flight| self.fly(flight));
    }

    /// Discards the messages that were held back.
    pub(super) fn drop_held(&mut self) {
        self.script().holding = HeldMessages::default();
    }

    pub(super) fn set_local(&mut self) {
        let by = self.somebody();
        let (name, value) = ("durability".to_string(), "local".to_string());
        self.ask(by, Verb::ConfigSet(ConfigSet { name, value }));
        self.wait(|world| world.local_at.is_some());
    }

    /// A client of a slave commits. Waits until the master's disk has the commit.
    pub(super) fn commit_on_slave(&mut self) {
        let client = self.who(ScriptTargetNode::Slave);
        self.commit_alone(client);
    }

    /// Lets `client` commit, and waits until the master's disk has the commit.
    pub(super) fn commit_alone(&mut self, client: usize) {
        self.clients[client].quiet = false;
        self.clients[client].change();
        self.turn(client, 1000);
        let tag = |world: &World| world.clients[client].awaits_commit();
        self.wait(|world| tag(world).is_some_and(|tag| world.ledger.tags.contains_key(&tag)));
        let Some(tag) = tag(self) else { return };
        if self.ledger.tags.contains_key(&tag) && !self.script().holding.flights.is_empty() {
            self.count(ALONE_ELSEWHERE);
        }
        self.wait_for(ANSWERED_US, |_| false);
    }

    /// Promotes a node that is not the Raft leader. A master that leads Raft proposes to itself, so there would be no
    /// message to hold back.
    pub(super) fn move_apart(&mut self) {
        let master = self.ledger.master();
        if !master.is_some_and(|master| self.ledger.says(master).leads) {
            return;
        }
        let to = self.who(ScriptTargetNode::Slave);
        let node = format!("n{}", to + 1);
        self.ask(to, Verb::Promote(Promote { node, ..Promote::default() }));
        self.wait(|world| world.ledger.says(to).is_master && !world.ledger.says(to).leads);
    }

    /// A client removes the last link to an object, and stays connected so that it can link the object again.
    pub(super) fn unlink(&mut self) {
        self.clients[HOLDER].quiet = false;
        self.clients[HOLDER].unlink();
        self.turn(HOLDER, 1000);
        self.wait(|world| world.clients[HOLDER].plans_are_done());
    }

    pub(super) fn link_again(&mut self) {
        let wanted = self.book.acked + 1;
        let holds = self.clients[HOLDER].link_again();
        self.wait(|world| world.clients[HOLDER].plans_are_done());
        self.script().holding.linked_again = holds && self.book.acked == wanted;
    }

    /// Cancels the pack, and waits until no node takes part in it.
    pub(super) fn cancel_pack(&mut self) {
        let by = self.somebody();
        self.ask(by, Verb::Pack(Pack { verb: PackVerb::Cancel.into() }));
        self.wait(|world| !world.ledger.is_packing());
        self.script().holding.pack_cancelled = !self.ledger.is_packing();
    }

    /// Waits until the master takes part in a pack.
    pub(super) fn wait_for_pack(&mut self) {
        let packing = |world: &World| {
            let master = world.ledger.master();
            master.is_some_and(|master| !world.ledger.says(master).phase.is_empty())
        };
        self.wait(|world| packing(world));
    }
}
