//! Decides which proposals of other nodes the leader puts into the Raft log.
//!
//! An applied command cannot be taken back, and the replicated state does not know who has sent it. So the leader
//! checks the sender: a node may only speak for itself, only the master decides about its epoch's file and oids, and
//! the leader's own commands are accepted from no other node. Whatever can be checked with the state alone is checked
//! there (`control::apply`).

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Command, RestoreSeal};

use crate::node::state::{Context, HandlerResult, consensus, peers};
use crate::plausible::{ImplausibleNumber, OID_AHEAD_MAX, SEQ_AHEAD_MAX, not_far_ahead};
use crate::types::NodeId;

/// Whether the leader may propose another node's command. If not, the sender will repeat it. `ctl status` names the
/// sender of an implausible command.
pub fn check_peer_proposal(
    from: NodeId,
    command: &Command,
    cx: &mut Context,
) -> HandlerResult<bool> {
    let number = match command.kind.as_ref() {
        None => return Err("a command of an unknown kind".into()),
        Some(Kind::Fence(_) | Kind::Elect(_) | Kind::Opened(_) | Kind::Rejoin(_)) => {
            return Err("only the Raft leader proposes fences, elections and openings".into());
        }
        Some(Kind::ArchiverNamed(_)) => {
            return Err("only the Raft leader names the archiver".into());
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
            | Kind::MemberSet(_)
            | Kind::RestoreStart(_),
        ) => {
            return Err("only the Raft leader proposes what administrators request".into());
        }
        Some(Kind::MemberUp(up)) => {
            let node = up.member.as_ref().map_or(0, |member| member.id);
            check_sender("member that comes up", node, from)
        }
        Some(Kind::Barrier(barrier)) => {
            check_sender("node that lost its promise", barrier.node, from)
        }
        Some(Kind::PackBase(base)) => check_sender("node that built a base", base.node, from),
        Some(Kind::PackReady(ready)) => check_sender("node that is ready", ready.node, from),
        Some(Kind::TailLost(lost)) => check_sender("node that lost a tail", lost.node, from),
        Some(Kind::RestoreSeal(RestoreSeal { seal: None, .. })) => {
            return Err("a restore's seal without a seal".into());
        }
        Some(Kind::PackSeal(seal) | Kind::RestoreSeal(RestoreSeal { seal: Some(seal), .. })) => {
            if !check_sender_is_master(from, command, cx) {
                return Ok(false);
            }
            // The state checks that P is not after F.
            not_far_ahead(
                "F of a seal",
                seal.cut_seq,
                peers::newest_known_seq(from, cx),
                SEQ_AHEAD_MAX,
            )
        }
        Some(Kind::OidBlock(block)) => {
            if !check_sender_is_master(from, command, cx) {
                return Ok(false);
            }
            // The first block begins above the oids of an imported file.
            let known = cx.control.oid_limit().max(cx.file.shelf().next_free()).0;
            not_far_ahead("oid limit", block.below, known, OID_AHEAD_MAX)
        }
        Some(Kind::ProxyEnrolled(_) | Kind::ProxyForgotten(_)) => {
            return Ok(check_sender_is_master(from, command, cx));
        }
        Some(Kind::PackStart(_) | Kind::PackCancel(_)) => Ok(()),
    };
    if let Err(number) = &number {
        consensus::report_implausible(from, &number.to_string(), cx);
    }
    Ok(number.is_ok())
}

/// Whether the command, which only a master may send, comes from the elected master of this epoch. A master that
/// was replaced in the meantime is only late, and a new leader may not have applied the election yet: neither is
/// reported as implausible.
fn check_sender_is_master(from: NodeId, command: &Command, cx: &mut Context) -> bool {
    let master = cx.control.master().map(|(master, _)| master);
    let present = command.on_epoch == cx.control.epoch().0;
    if let Some(ours) = master.filter(|master| *master != from && present) {
        let number = ImplausibleNumber {
            field: "master of the epoch",
            peer_value: from.0,
            own_value: ours.0,
        };
        consensus::report_implausible(from, &number.to_string(), cx);
    }
    present && master == Some(from)
}

fn check_sender(field: &'static str, node: u64, from: NodeId) -> Result<(), ImplausibleNumber> {
    if node == from.0 {
        Ok(())
    } else {
        Err(ImplausibleNumber { field, peer_value: node, own_value: from.0 })
    }
}

#[cfg(test)]
mod tests;
