mod numbers;

use std::sync::Arc;

use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Pulse, RaftMessage};

use crate::node::state::VotingEligibilityChange;
use crate::node::testing::{carry_out, first_of_three, says};
use crate::node::{Action, Core, Input};
use crate::replication::quorum::Durability;
use crate::storage::mem::MemDisk;
use crate::types::{NodeId, Now};

// Message types of raft-rs.
const REQUEST_VOTE: u32 = 5;
const VOTE: u32 = 6;
const HEARTBEAT: u32 = 8;
const REQUEST_PRE_VOTE: u32 = 17;
const PRE_VOTE: u32 = 18;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

fn raft(from: u64, msg_type: u32, term: u64) -> Kind {
    Kind::Raft(RaftMessage { msg_type, to: 1, from, term, ..RaftMessage::default() })
}

/// Node 1, which takes part and follows node 2, the Raft leader.
fn follower() -> Core {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    for from in [2, 3] {
        let out = says(&mut core, at(1), from, Kind::Beat(Box::default()));
        carry_out(&mut core, at(1), out);
    }
    let out = says(&mut core, at(2), 2, raft(2, HEARTBEAT, 1));
    carry_out(&mut core, at(2), out);
    assert_eq!(core.cx.raft.driver.leader(), Some(NodeId(2)));
    core
}

/// The answers of node 1 to node 3: message type, and whether it is a refusal.
fn answers(core: &mut Core, now: Now, kind: Kind) -> Vec<(u32, bool)> {
    let out = says(core, now, 3, kind);
    let said = |action: Action| match action {
        Action::Send { to: NodeId(3), message } => match message.kind {
            Some(Kind::Raft(message)) => Some((message.msg_type, message.reject)),
            _ => None,
        },
        _ => None,
    };
    carry_out(core, now, out).into_iter().filter_map(said).collect()
}

fn refuses(core: &mut Core, now: Now, peer: u64) {
    let mut out = Vec::new();
    core.step(now, Input::PeerDown { peer: NodeId(peer), refused: true }, &mut out);
    carry_out(core, now, out);
}

/// Measured with real processes: a quarter of the failovers took 40 ms instead of 10 ms. Node 2 is killed. Node 3
/// notices it first, and hears from node 1 that its port is closed. Then it requests votes, and the request arrives
/// before its heartbeat.
#[test]
fn a_follower_of_a_dead_leader_votes_before_the_candidates_heartbeat_arrives() {
    let mut core = follower();
    refuses(&mut core, at(3), 2);
    assert_eq!(
        core.cx.raft.driver.leader(),
        Some(NodeId(2)),
        "only one of three nodes finds the port closed"
    );
    let yes = answers(&mut core, at(4), raft(3, REQUEST_PRE_VOTE, 2));
    assert_eq!(yes, [(PRE_VOTE, false)]);
    assert_eq!(answers(&mut core, at(5), raft(3, REQUEST_VOTE, 2)), [(VOTE, false)]);
}

#[test]
fn a_follower_of_a_living_leader_ignores_vote_requests() {
    let mut core = follower();
    assert_eq!(answers(&mut core, at(4), raft(3, REQUEST_PRE_VOTE, 2)), []);
    assert_eq!(answers(&mut core, at(4), raft(3, REQUEST_VOTE, 2)), []);
    // The end of another node changes nothing.
    refuses(&mut core, at(5), 3);
    assert_eq!(answers(&mut core, at(6), raft(3, REQUEST_PRE_VOTE, 2)), []);
    assert_eq!(core.cx.raft.driver.leader(), Some(NodeId(2)));
}

/// A node that refuses its vote because its own log is longer must campaign itself, and soon.
#[test]
fn a_node_that_forgets_a_dead_leader_plans_its_own_campaign() {
    let mut core = follower();
    refuses(&mut core, at(3), 2);
    answers(&mut core, at(4), raft(3, REQUEST_PRE_VOTE, 2));
    let due_ms = core.cx.raft.campaign_due_us.map(|due| (due - at(4).mono_us) / 1000);
    assert_eq!(due_ms, Some(crate::delays::CAMPAIGN_STEP_MS));
}

/// Regression: the campaign stayed due, so the run loop never slept again.
#[test]
fn a_node_that_may_not_campaign_is_not_woken_for_it() {
    let mut core = follower();
    refuses(&mut core, at(3), 2);
    answers(&mut core, at(4), raft(3, REQUEST_PRE_VOTE, 2));
    core.cx.voter.change_eligibility(VotingEligibilityChange::Contradicted(Default::default()));
    for _ in 0..3 {
        core.step(at(100), Input::Tick, &mut Vec::new());
    }
    assert!(core.cx.raft.campaign_due_us.is_some_and(|due| due < at(100).mono_us));
    assert!(core.deadline() > at(100).mono_us);
}

#[test]
fn no_node_is_overdue_while_an_election_could_lose_commits() {
    let is_overdue = |durability| {
        let mut core = follower();
        core.cx.settings.durability = durability;
        for ms in (10..11_300).step_by(10) {
            if ms <= 11_000 && ms % 50 == 0 {
                says(&mut core, at(ms), 2, Kind::Pulse(Pulse::default()));
            }
            core.step(at(ms), Input::Tick, &mut Vec::new());
        }
        core.cx.peers.health().is_overdue(NodeId(2))
    };
    assert!(is_overdue(Durability::Majority) && is_overdue(Durability::All));
    assert!(!is_overdue(Durability::Local));
}
