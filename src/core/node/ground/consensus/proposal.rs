//! Decides which proposals of other nodes the leader puts into the Raft log.
//!
//! An applied command cannot be taken back, and the replicated state does not know who has sent it. So the leader
//! checks the sender: a node may only speak for itself, only the master decides about its epoch's file and oids, and
//! the leader's own commands are accepted from no other node. Whatever can be checked with the state alone is checked
//! there (`control::apply`).

use packmaster_proto::control::Command;
use packmaster_proto::control::command::Kind;

use crate::node::ground::context::{Context, Handled};
use crate::plausible::{Disbelieved, OID_AHEAD_MAX, SEQ_AHEAD_MAX, within};
use crate::types::NodeId;

impl Context {
    /// Whether to propose the command. If not, its sender will repeat it. `ctl status` names the sender of an
    /// implausible one.
    pub fn believes_proposal(&mut self, from: NodeId, command: &Command) -> Handled<bool> {
        let number = match command.kind.as_ref() {
            None => {
                return Err("a command of an unknown kind".into());
            }
            Some(Kind::Fence(_) | Kind::Elect(_) | Kind::Opened(_) | Kind::Rejoin(_)) => {
                return Err("only the Raft leader proposes fences, elections and openings".into());
            }
            Some(Kind::MemberStep(_)) => {
                return Err("only the Raft leader changes the members step by step".into());
            }
            Some(
                Kind::Setting(_)
                | Kind::Pause(_)
                | Kind::NodePause(_)
                | Kind::NodeDrain(_)
                | Kind::HookRan(_)
                | Kind::PromoteSchedule(_)
                | Kind::DiskReplaced(_)
                | Kind::LossAccepted(_)
                | Kind::MemberAdded(_)
                | Kind::MemberLeaves(_)
                | Kind::MemberSet(_),
            ) => {
                return Err("only the Raft leader proposes what administrators request".into());
            }
            Some(Kind::MemberUp(up)) => {
                let node = up.member.as_ref().map_or(0, |member| member.id);
                speaks_for("member that comes up", node, from)
            }
            Some(Kind::Barrier(barrier)) => {
                speaks_for("node that lost its promise", barrier.node, from)
            }
            Some(Kind::PackBase(base)) => speaks_for("node that built a base", base.node, from),
            Some(Kind::PackReady(ready)) => speaks_for("node that is ready", ready.node, from),
            Some(Kind::TailLost(lost)) => speaks_for("node that lost a tail", lost.node, from),
            Some(Kind::PackSeal(seal)) => {
                if !self.is_of_master(from, command) {
                    return Ok(false);
                }
                // The state checks that P is not after F.
                let told = self.peers.health.beat(from).map_or(0, |beat| beat.written_seq);
                let known = told.max(self.file.shelf.tip().seq.0);
                within("F of a seal", seal.cut_seq, known, SEQ_AHEAD_MAX)
            }
            Some(Kind::OidBlock(block)) => {
                if !self.is_of_master(from, command) {
                    return Ok(false);
                }
                // The first block begins above the oids of an imported file.
                let known = self.control.oid_limit().max(self.file.shelf.next_free()).0;
                within("oid limit", block.below, known, OID_AHEAD_MAX)
            }
            Some(Kind::ProxyEnrolled(_) | Kind::ProxyForgotten(_)) => {
                return Ok(self.is_of_master(from, command));
            }
            Some(Kind::PackStart(_) | Kind::PackCancel(_)) => Ok(()),
        };
        if let Err(number) = &number {
            self.disbelieve(from, &number.to_string());
        }
        Ok(number.is_ok())
    }

    /// Whether the command, which only a master may send, comes from the elected master of this epoch. A master that
    /// was replaced in the meantime is only late, and a new leader may not have applied the election yet: neither is
    /// reported as implausible.
    fn is_of_master(&mut self, from: NodeId, command: &Command) -> bool {
        let master = self.control.master().map(|(master, _)| master);
        let present = command.on_epoch == self.control.epoch().0;
        if let Some(ours) = master.filter(|master| *master != from && present) {
            let number = Disbelieved { what: "master of the epoch", theirs: from.0, ours: ours.0 };
            self.disbelieve(from, &number.to_string());
        }
        present && master == Some(from)
    }
}

fn speaks_for(what: &'static str, node: u64, from: NodeId) -> Result<(), Disbelieved> {
    match node == from.0 {
        true => Ok(()),
        false => Err(Disbelieved { what, theirs: node, ours: from.0 }),
    }
}

#[cfg(test)]
mod tests;
