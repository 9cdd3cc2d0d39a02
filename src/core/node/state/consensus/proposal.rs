//! Decides which proposals of other nodes the leader puts into the Raft log.
//!
//! An applied command cannot be taken back, and the replicated state does not know who has sent it. So the leader
//! checks the sender: a node may only speak for itself, only the master decides about its epoch's file and oids, and
//! the leader's own commands are accepted from no other node. Whatever can be checked with the state alone is checked
//! there (`control::apply`).

use packmaster_proto::control::command::Kind;
use packmaster_proto::control::{Command, RestoreSeal};

use crate::node::state::{Context, HandlerResult, consensus, peers, refuse};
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
        None => return refuse("a command of an unknown kind"),
        Some(Kind::Fence(_) | Kind::Elect(_) | Kind::Opened(_) | Kind::Rejoin(_)) => {
            return refuse("only the Raft leader proposes fences, elections and openings");
        }
        Some(Kind::ArchiverNamed(_)) => return refuse("only the Raft leader names the archiver"),
        Some(Kind::MemberStep(_)) => {
            return refuse("only the Raft leader changes the members step by step");
        }
        Some(
            Kind::Setting(_)
            | Kind::SettingBatch(_)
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
            return refuse("only the Raft leader proposes what administrators request");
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
        Some(Kind::TailLost(shown)) if shown.transactions == 0 => {
            return refuse("only the Raft leader says what has become of an unseen tail");
        }
        Some(Kind::TailLost(lost)) => check_sender("node that lost a tail", lost.node, from),
        Some(Kind::RestoreSeal(RestoreSeal { seal: None, .. })) => {
            return refuse("a restore's seal without a seal");
        }
        Some(Kind::PackSeal(seal) | Kind::RestoreSeal(RestoreSeal { seal: Some(seal), .. })) => {
            if !check_sender_is_master(from, command, cx) {
                return Ok(false);
            }
            // The state checks that P is not after F.
            let known = peers::newest_known_seq(from, cx);
            not_far_ahead("F of a seal", seal.cut_seq, known, SEQ_AHEAD_MAX)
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
    Ok(consensus::check_plausible(from, number, cx))
}

/// Whether the command, which only a master may send, comes from the elected master of this epoch. A master that
/// was replaced in the meantime is only late, and a new leader may not have applied the election yet: neither is
/// reported as implausible.
fn check_sender_is_master(from: NodeId, command: &Command, cx: &mut Context) -> bool {
    let master = cx.control.master().map(|(master, _)| master);
    let present = command.on_epoch == cx.control.epoch().0;
    if let Some(ours) = master.filter(|master| *master != from && present) {
        let field = "master of the epoch";
        let number = ImplausibleNumber { field, peer_value: from.0, own_value: ours.0 };
        consensus::report_implausible(from, &number.to_string(), cx);
    }
    present && master == Some(from)
}

fn check_sender(field: &'static str, node: u64, from: NodeId) -> Result<(), ImplausibleNumber> {
    let number = ImplausibleNumber { field, peer_value: node, own_value: from.0 };
    if node == from.0 { Ok(()) } else { Err(number) }
}

#[cfg(test)]
mod tests;
