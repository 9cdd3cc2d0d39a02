//! Ends a quarantine that version 0.2.0 stored because the accusing node had an outdated state.
//!
//! That version believed a member that knew a former disk (`disks`), and its marker file `AMNESIAC` gives no reason.
//! If the other nodes have a Raft leader, this node rejoins like any outdated node (`outdated`). If they need its vote
//! to elect a leader, the marker is removed when all of this holds:
//!
//! * This disk has replaced another one, and the replicated state records that. No other disk was accused wrongly.
//! * All other voters answer, and no member that answers accuses this node. An accepted accusation confirms the marker
//!   (`CONFIRMED`), and this version confirms every marker that it writes. Only a rejoin removes a confirmed marker.
//! * This node's Raft log has everything that any of the other voters has applied.
//!
//! An accuser forgets acknowledgements when it restarts, so the marker may still be right. Therefore the node counts as
//! recovering until its file has as much as that of any voter that counts. No election can choose less meanwhile
//! (`failover::election`).

use packmaster_proto::control::Beat;

use crate::node::state::{Context, VotingEligibilityChange, local_file, members, peers, voter};
use crate::replication::wire::{self, Position};
use crate::storage::loss::LossBound;
use crate::storage::task::AMNESIAC;
use crate::types::NodeId;

/// Ends the quarantine if its marker file is unconfirmed and the other voters disprove it.
pub fn end_quarantine_if_disproved(cx: &mut Context) {
    if cx.voter.is_rollback_confirmed() || !voter::may(voter::Act::Report, cx) {
        return;
    }
    let me = cx.setup.id;
    let bound = cx.control.member(me).and_then(|member| member.disk_uuid);
    if bound != Some(cx.setup.disk_uuid) || !cx.control.replacements().may_concern(me) {
        return;
    }
    let Some(beats) = heartbeats_of_voters(cx) else { return };
    if beats.iter().any(|beat| beat.raft_applied > cx.raft.driver().last_index()) {
        return;
    }
    let counting = beats.iter().filter(|beat| beat.quarantined.is_none() && !beat.rejoins);
    let positions =
        counting.filter_map(|beat| wire::decode_position("position", beat.position.as_ref()).ok());
    if let Some(greatest) = positions.max_by_key(|position| position.tip.order()) {
        begin_recovery_up_to(greatest, cx);
    }
    slog::warn!(
        cx.log,
        "the quarantine of this node ends: its disk has replaced another one, and no voter knows of anything that it \
         lacks"
    );
    local_file::remove_files(vec![AMNESIAC.into()], cx);
    voter::resume_taking_part(VotingEligibilityChange::Acquitted, cx);
    cx.request_heartbeat();
}

/// The heartbeats of all other voters; None unless all answer. The only voter asks all other members.
fn heartbeats_of_voters(cx: &Context) -> Option<Vec<&Beat>> {
    let mut voters: Vec<NodeId> = cx.control.raft_voters();
    if voters == [cx.setup.id] {
        voters = cx.control.members().map(|member| member.id).collect();
    }
    voters.retain(|id| *id != cx.setup.id);
    let beat = |id: &NodeId| peers::live_heartbeat(*id, cx);
    voters.iter().map(beat).collect::<Option<Vec<_>>>().filter(|beats| !beats.is_empty())
}

fn begin_recovery_up_to(Position { generation, tip, .. }: Position, cx: &mut Context) {
    let own = cx.voter.unrecovered_loss.map_or(Some(cx.file.durable()), |loss| loss.bound);
    // If a loss without a bound is recorded, the node already waits for all data.
    if members::is_witness(cx) || own.is_none_or(|own| own.order() >= tip.order()) {
        return;
    }
    let epoch = cx.voter.promised.max(tip.epoch);
    let loss = LossBound { epoch, generation, end: tip.offset, bound: Some(tip), is_torn: false };
    voter::record_loss(loss, cx);
}
