//! Decides who is right when two nodes know different disks of a member.
//!
//! A node that was away has an old state. It accuses members whose disks were replaced since, and ignores their
//! messages. It stops doing both when the accused member's state has a committed replacement of exactly the disk that
//! the accuser knows, later than the accuser's state (`control::replacements`):
//!
//! * The accused member ignores everything that the accuser says about it. This needs only what 0.2.0 sends as well.
//! * The accuser finds the replacement in the member's heartbeats. It withdraws its claims, and listens to the new
//!   disk, which may be the Raft leader or need its vote. That is safe: the model `raft_rejoin` lets a node hear both
//!   disks until it has the replacement.
//!
//! A greater term or index proves nothing. A majority that was rolled back to its old disks soon has greater ones, and
//! then the accuser is right.

use bytes::Bytes;
use packmaster_proto::control::{Beat, PeerView, Replacements};
use serde::{Deserialize, Serialize};

use crate::delays::LEADER_HANDOVER_AGAIN_MS;
use crate::node::state::{Context, members, peers};
use crate::types::NodeId;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct DiskReplacement {
    old_uuid: [u8; 16],
    new_uuid: [u8; 16],
}

/// Whether the sender of `beat` knows a disk of this node that was replaced after the sender's state.
pub(super) fn is_about_former_disk(beat: &Beat, view: &PeerView, cx: &Context) -> bool {
    let me = cx.setup.id;
    let bound = cx.control.member(me).and_then(|member| member.disk_uuid);
    if bound != Some(cx.setup.disk_uuid) || !has_same_rescues(beat, cx) {
        return false;
    }
    if mutant!(ClaimLapsesByIndex) {
        return cx.raft.driver().applied() > beat.raft_applied;
    }
    is_disk_replaced_since(cx.control.replacements(), me, &view.disk_uuid, beat.raft_applied)
}

/// Remembers `disk` if it has replaced the sender's `known` disk by a command that this node has not applied yet.
pub fn record_replacement_disk(
    from: NodeId,
    known: [u8; 16],
    disk: [u8; 16],
    beat: &Beat,
    cx: &mut Context,
) {
    // A sender without a Raft log knows nothing of replacements.
    if beat.rejoins {
        return;
    }
    let applied = cx.raft.driver().applied();
    let is_newer = match &beat.replacements {
        Some(theirs) => is_disk_replaced_since(theirs, from, &known, applied),
        // Version 0.2.0 reports no replacements. A replaced disk never applies the command that replaces it, so such a
        // disk is ahead of this node only after a rollback.
        None => beat.raft_applied > applied && !cx.control.replacements().was_disk_of(from, &disk),
    };
    if is_newer && has_same_rescues(beat, cx) {
        cx.voter.newer_disks.insert(from, DiskReplacement { old_uuid: known, new_uuid: disk });
    } else if unapplied_replacement_disk(from, cx) == Some(disk) {
        cx.voter.newer_disks.remove(&from);
    }
}

/// The disk that has replaced the one in this node's state, by a command that this node has yet to apply.
pub fn unapplied_replacement_disk(id: NodeId, cx: &Context) -> Option<[u8; 16]> {
    let newer = cx.voter.newer_disks.get(&id)?;
    (cx.control.member(id)?.disk_uuid == Some(newer.old_uuid)).then_some(newer.new_uuid)
}

/// Adds to a view the uuid of the disk that it is about, or removes the view's claims if that disk was replaced.
pub(super) fn tag_view_with_disk(view: &mut PeerView, cx: &Context) {
    let id = NodeId(view.node);
    if unapplied_replacement_disk(id, cx).is_some() {
        view.promised = 0;
        view.acked_epoch = 0;
        view.acked_seq = 0;
        return;
    }
    // A node of 0.2.0 believes any accuser. So this node first waits for what the member reports about its disk.
    if peers::live_heartbeat(id, cx).is_some() || members::unexpected_disk_of(id, cx).is_some() {
        let disk = cx.control.member(id).and_then(|member| member.disk_uuid);
        view.disk_uuid = disk.map_or_default(|uuid| Bytes::copy_from_slice(&uuid));
    }
}

/// Transfers Raft leadership to a voter whose disk a stale member knows. A member of 0.2.0 ignores a leader of which it
/// knows only a former disk.
pub(super) fn transfer_lead_for_stale_member(stale: &Beat, cx: &mut Context) {
    if stale.replacements.is_some() || stale.quarantined.is_some() || !cx.raft.driver().is_leader()
    {
        return;
    }
    let is_known = |id: NodeId| {
        let disk = cx.control.member(id).and_then(|member| member.disk_uuid);
        let view = stale.views.iter().find(|view| view.node == id.0);
        view.zip(disk).is_some_and(|(view, disk)| view.disk_uuid[..] == disk)
    };
    let takes_part = |id| peers::live_heartbeat(id, cx).is_some_and(|beat| beat.takes_part);
    let leader = cx.control.raft_voters().into_iter().find(|id| is_known(*id) && takes_part(*id));
    if let Some(leader) = leader
        && cx.voter.stale_member_transfer_timer.take_if_due(LEADER_HANDOVER_AGAIN_MS, cx.now)
    {
        slog::info!(cx.log, "a member does not know this node's disk yet, so another node is asked to lead Raft";
            "to" => cx.control.member_name(leader));
        cx.raft.driver_mut().transfer_leader(leader);
    }
}

/// Whether the sender knows the same rescues. Raft indexes of a cluster and of its successor cannot be compared.
pub(super) fn has_same_rescues(beat: &Beat, cx: &Context) -> bool {
    let ours = cx.control.rescues().iter().map(|id| &id[..]);
    beat.rescues.iter().map(|id| &id[..]).eq(ours)
}

fn is_disk_replaced_since(known: &Replacements, node: NodeId, disk: &[u8], applied: u64) -> bool {
    known.outdates(node, disk, applied) && !mutant!(StaleClaimBelieved)
}

#[cfg(test)]
mod tests;
