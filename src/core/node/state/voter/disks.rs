//! Decides who is right when two nodes know different disks of a member.
//!
//! A node that was away has an old state. It accuses members whose disks were replaced since, and ignores their
//! messages. It stops doing both when the accused member's state has a committed replacement of exactly the disk that
//! the accuser knows, later than the accuser's state (`control::replacements`):
//!
//! * The accused member ignores everything that the accuser says about it.
//! * The accuser finds the replacement in the member's heartbeats. It withdraws its claims, and listens to the new
//!   disk, which may be the Raft leader or need its vote. That is safe: the model `raft_rejoin` lets a node hear both
//!   disks until it has the replacement.
//!
//! A greater term or index proves nothing. A majority that was rolled back to its old disks soon has greater ones, and
//! then the accuser is right.

use bytes::Bytes;
use packmaster_proto::control::{Beat, PeerView, Replacements};
use serde::{Deserialize, Serialize};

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
    let is_replaced = |theirs| is_disk_replaced_since(theirs, from, &known, applied);
    let is_newer = beat.replacements.as_ref().is_some_and(is_replaced);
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
    // The member's heartbeat may show that its disk was replaced, so this node makes no claim before it has one.
    if peers::live_heartbeat(id, cx).is_some() || members::unexpected_disk_of(id, cx).is_some() {
        let disk = cx.control.member(id).and_then(|member| member.disk_uuid);
        view.disk_uuid = disk.map_or_default(|uuid| Bytes::copy_from_slice(&uuid));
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
