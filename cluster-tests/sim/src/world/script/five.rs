//! Scripts for five nodes, in which a master and one slave have a transaction that is cut off later.
//!
//! `LATE_ACK`: an acknowledgement from an earlier epoch reaches the same master process late.
//! With three nodes this is harmless, since a transaction that master and slave have is on a majority and stays. With
//! five nodes another master in between, which has never heard of the transaction, can cut it off from the slave's
//! file. The first master keeps it, and is elected again. The slave's old acknowledgement is no longer true by then. If
//! the master believed it, it would conclude that the slave has forgotten what it acknowledged.
//!
//! `FAR_COMMIT`: the slave gets an append whose committed position is far ahead.

use packmaster_proto::control::peer_message::Kind;

use super::forks::ScenarioSpecificStep;
use super::{FOR_NOW_US, MessageKind, Script, ScriptTargetNode, Step};
use crate::world::World;

/// Time after which a node that was cut off counts as alive again, in microseconds.
const HEARD_US: u64 = 400_000;
/// Time in which messages are repeated and take effect, in microseconds.
const REPEATED_US: u64 = 3_000_000;
/// Counted when the acknowledgement reaches the master after the slave has lost what it acknowledged.
pub const OLD_ACK: &str = "an acknowledgement of an earlier epoch came late";

/// Expected outcome: the late acknowledgement is ignored.
pub const LATE_ACK: Script = {
    use Step::*;
    Script {
        name: "an acknowledgement of an earlier epoch comes to the same process",
        steps: &[
            Fork(ScenarioSpecificStep::Five),
            Commits(6),
            Equal,
            Fork(ScenarioSpecificStep::LateAck),
            Back,
            Commits(2),
            Equal,
        ],
        reaches: &[OLD_ACK, "orphan made"],
    }
};

/// Expected outcome: the slave rejects the position as implausible, and can cut the transaction off.
pub const FAR_COMMIT: Script = {
    use Step::*;
    Script {
        name: "an append says that far more is committed than was written",
        steps: &[
            Fork(ScenarioSpecificStep::Five),
            Commits(6),
            Equal,
            Fork(ScenarioSpecificStep::FarCommit),
            Commits(2),
            Equal,
        ],
        reaches: &["number not believed", "orphan made"],
    }
};

impl World {
    pub(super) fn commit_position_is_forged(&mut self) {
        let (master, slave) =
            (self.who(ScriptTargetNode::Master), self.who(ScriptTargetNode::Slave));
        self.hold_back(MessageKind::Appends);
        self.script().forks.spared = Some(slave);
        self.script().forks.copies_of = Some(MessageKind::Appends);
        self.commit_alone(master);
        self.script().forks.copies_of = None;
        let copies = std::mem::take(&mut self.script().forks.copies);
        for mut flight in copies.into_iter().filter(|flight| flight.to == slave) {
            if let Some(Kind::Append(append)) = &mut flight.message.kind {
                append.commit.iter_mut().for_each(|commit| commit.seq += 1 << 40);
            }
            self.fly(flight);
        }
        self.wait_for(HEARD_US / 10, |_| false);
        let (all, top) = (Vec::from_iter(0..self.hosts.len()), self.ledger.committed_top);
        [master, slave].into_iter().for_each(|away| self.separate(away, &all));
        self.drop_held();
        self.wait(|world| world.ledger.committed_top > top);
        [master, slave].into_iter().for_each(|away| self.join(away, &all));
    }

    pub(super) fn ack_comes_late(&mut self) {
        let (first, slave) =
            (self.who(ScriptTargetNode::Master), self.who(ScriptTargetNode::Slave));
        let others: Vec<usize> =
            (0..self.hosts.len()).filter(|node| ![first, slave].contains(node)).collect();
        // The first master and one slave have a commit that no other node has.
        self.hold_back(MessageKind::Appends);
        self.script().forks.spared = Some(slave);
        self.script().forks.copies_of = Some(MessageKind::Acks);
        self.commit_alone(first);
        self.script().forks.copies_of = None;
        let seq = self.ledger.last_seq(first);
        // The other nodes elect one of them. No node has its epoch start yet.
        for away in [first, slave] {
            self.separate(away, &[&others[..], &[first, slave]].concat());
        }
        self.drop_held();
        self.hold_back(MessageKind::Appends);
        self.script().forks.spared = None;
        self.wait(|world| world.ledger.master().is_some_and(|master| others.contains(&master)));
        let second = self.who(ScriptTargetNode::Master);
        // The second master makes the slave cut its file back, but sends it nothing new.
        self.script().forks.spared = Some(slave);
        self.join(slave, &others);
        self.wait(|world| world.ledger.last_seq(slave) < seq);
        // The first master can reach all nodes again except the second one, which would make it cut its file back too.
        let but: Vec<usize> = (0..self.hosts.len()).filter(|node| *node != second).collect();
        self.join(first, &but);
        self.wait_for(HEARD_US, |_| false);
        self.script().away = Some(second);
        self.dies(second, false, FOR_NOW_US);
        // The first master is elected again. Its appends to the slave are held back.
        self.drop_held();
        self.hold_back(MessageKind::Appends);
        self.script().forks.only = Some(slave);
        let top = self.ledger.committed_top;
        self.wait(|world| world.ledger.master() == Some(first) && world.ledger.committed_top > top);
        let copies = std::mem::take(&mut self.script().forks.copies);
        let lacks = self.ledger.last_seq(slave) < seq;
        if lacks && self.ledger.master() == Some(first) && !copies.is_empty() {
            self.count(OLD_ACK);
        }
        copies.into_iter().for_each(|flight| self.fly(flight));
        self.wait_for(REPEATED_US, |_| false);
        self.script().forks.only = None;
        self.release();
    }

    fn separate(&mut self, node: usize, others: &[usize]) {
        for other in others {
            self.cut((node, *other), FOR_NOW_US);
            self.cut((*other, node), FOR_NOW_US);
        }
    }

    fn join(&mut self, node: usize, others: &[usize]) {
        for other in others {
            self.uncut((node, *other));
            self.uncut((*other, node));
        }
    }
}
