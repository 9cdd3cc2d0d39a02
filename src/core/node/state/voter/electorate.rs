//! Who votes in Raft, as seen by a node that takes no part yet.
//!
//! Such a node waits for the others to elect a leader. Its own log may lack changes of the members, and only a leader
//! can send them. If it counted by that log, it could wait for an election that needs its own vote. So it counts by the
//! voters in the others' heartbeats, and also hears members that it does not know yet. Model: `started_voter`.

use packmaster_proto::control::{Beat, PeerView};

use super::disks::has_same_rescues;
use crate::control::MEMBERS_MAX;
use crate::delays::VIEW_VALID_MS;
use crate::node::state::{Context, peers, voter};
use crate::replication::quorum::majority;
use crate::types::{NodeId, Now};

/// A running node, with its last heartbeat.
struct LivePeer<'a> {
    id: NodeId,
    beat: &'a Beat,
    arrived_at: Now,
}

impl LivePeer<'_> {
    /// The voters by which it counts. If it does not say, they are assumed to be this node's.
    fn raft_voters(&self, cx: &Context) -> Vec<NodeId> {
        let reported = &self.beat.raft_voters;
        if (1..=MEMBERS_MAX).contains(&reported.len()) && has_same_rescues(self.beat, cx) {
            reported.iter().copied().map(NodeId).collect()
        } else {
            cx.control.raft_voters()
        }
    }

    fn hears(&self, other: NodeId, cx: &Context) -> bool {
        let is_alive =
            |view: &PeerView| !view.refused && view.silent_ms < cx.setup.timing.silence_ms;
        let view = self.beat.views.iter().find(|view| view.node == other.0);
        cx.now.since_ms(self.arrived_at) <= VIEW_VALID_MS && view.is_some_and(is_alive)
    }
}

fn live_peers(cx: &Context) -> impl Iterator<Item = LivePeer<'_>> {
    let members = cx.control.members().filter(|member| peers::is_peer_alive(member.id, cx));
    let known = members
        .filter_map(|member| Some((&member.id, cx.peers.health().peer(member.id)?.beat.as_ref()?)));
    let newer = cx.members.hinted_heartbeats().iter();
    let newer = newer.filter(|(_, (_, at))| cx.now.since_ms(*at) < cx.setup.timing.silence_ms);
    known.chain(newer).map(|(id, (beat, at))| LivePeer { id: *id, beat, arrived_at: *at })
}

/// Raft's voters for this node's heartbeat. Empty while they are the founders, which every member knows.
pub fn raft_voters_to_report(cx: &Context) -> Vec<u64> {
    if cx.control.members_changed() == 0 {
        return Vec::new();
    }
    cx.control.raft_voters().into_iter().map(|id| id.0).collect()
}

/// Handles the heartbeat of a node that may have been added by commands that this node has not applied.
pub fn on_newer_member_heartbeat(from: NodeId, beat: Beat, cx: &mut Context) {
    let is_waiting = cx.voter.rollback_check.is_some() || cx.voter.has_rollback_marker();
    let is_ahead = beat.raft_applied > cx.raft.driver().applied() && has_same_rescues(&beat, cx);
    if is_waiting && is_ahead && !cx.voter.is_awaiting_raft_log() && !mutant!(NewerMemberUnheard) {
        voter::check_disk_against_heartbeat(from, &beat, cx);
        cx.members.record_hinted_heartbeat(from, beat, cx.now);
    }
}

/// Raft's voters according to the running node that has applied the most.
pub(super) fn newest_raft_voters(cx: &Context) -> Vec<NodeId> {
    let ahead = live_peers(cx).filter(|peer| peer.beat.raft_applied > cx.raft.driver().applied());
    match ahead.max_by_key(|peer| peer.beat.raft_applied) {
        Some(newest) if !mutant!(OldMajorityAwaited) => newest.raft_voters(cx),
        _ => cx.control.raft_voters(),
    }
}

/// Whether the other nodes can elect a Raft leader without this one. A candidate counts by its own voters, and which
/// candidate has the longest log is not known. So the voters of each must suffice.
pub(super) fn can_others_elect_leader(cx: &Context) -> bool {
    // A node that does not campaign cannot be relied on: if its log is the longest, it votes for nobody.
    let may_campaign = |peer: &LivePeer<'_>| {
        peer.beat.takes_part
            && (peer.raft_voters(cx).contains(&peer.id) || mutant!(LearnersVotersCount))
    };
    let active = Vec::from_iter(live_peers(cx).filter(may_campaign));
    let can_elect = |voters: Vec<NodeId>| {
        let voting = || active.iter().filter(|peer| voters.contains(&peer.id));
        voting().any(|candidate| {
            let votes =
                voting().filter(|peer| peer.id == candidate.id || candidate.hears(peer.id, cx));
            votes.count() >= majority(voters.len())
        })
    };
    if mutant!(OldVotersElect) {
        return can_elect(cx.control.raft_voters());
    }
    let sufficient = active.iter().filter(|peer| can_elect(peer.raft_voters(cx))).count();
    sufficient > 0 && (sufficient == active.len() || mutant!(AnyPeersVotersElect))
}

/// Whether another node leads Raft, and has a majority without this one.
pub(super) fn others_have_a_leader(cx: &Context) -> bool {
    can_others_elect_leader(cx) && live_peers(cx).any(|peer| peer.beat.raft_leader == peer.id.0)
}
