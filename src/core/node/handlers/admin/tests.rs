use std::sync::Arc;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AdminReply, AdminRequest, Outcome, Pack, PackVerb, RefusalCode, RemoveMember, Restore,
    SetPause, TryAgain,
};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, Seen};

use super::{Success, leader_answers, local_answers, members, rejection};
use crate::node::state::Context;
use crate::node::{Action, Input, testing};
use crate::storage::mem::MemDisk;
use crate::types::{NodeId, Now};

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 + ms * 1000 }
}

fn replies(actions: Vec<Action>) -> Vec<AdminReply> {
    let replies = actions.into_iter().filter_map(|action| match action {
        Action::AdminReply { reply, .. } => Some(reply),
        _ => None,
    });
    replies.collect()
}

/// No other node can be reached. The request waits as long as an election would take, and then it is definitely
/// refused.
#[test]
fn without_a_leader_a_request_waits_and_is_then_refused() {
    let mut node = testing::first_of_three(Arc::new(MemDisk::default()), at(0));
    let mut out = Vec::new();
    let verb = Some(Verb::SetPause(SetPause { paused: true, ..Default::default() }));
    let message = AdminRequest { id: 7, asked_by: "ann@host".into(), verb };
    node.step(at(0), Input::Admin { request: 70, message }, &mut out);
    for ms in (10..2000).step_by(10) {
        node.step(at(ms), Input::Tick, &mut out);
        // A disk that never answers would extend the wait.
        out = testing::carry_out(&mut node, at(ms), out);
    }
    assert_eq!(replies(std::mem::take(&mut out)), []);
    node.step(at(2000), Input::Tick, &mut out);
    let told = replies(out);
    assert_eq!(told.len(), 1);
    assert_eq!((told[0].id, told[0].outcome()), (7, Outcome::Refused));
    assert!(told[0].message.contains("no Raft leader"), "{}", told[0].message);
}

/// Asks node 1 to remove `name` during an election, when no voter is in step. Only it and `running` are heard.
fn remove_during_an_election(name: &str, running: &[u64]) -> AdminReply {
    let mut node = testing::first_of_three(Arc::new(MemDisk::default()), at(0));
    let generation = testing::own_generation(&node);
    testing::elect_second(&mut node, 1, generation);
    let beat = Beat { takes_part: true, ..Beat::default() };
    for from in running {
        testing::says(&mut node, at(1), *from, Kind::Beat(Box::new(beat.clone())));
    }
    let remove = RemoveMember { node: name.into(), ..Default::default() };
    let asks =
        members::plan_remove_member(&remove, String::new(), &Seen::default(), &beat, &node.cx);
    let request = AdminRequest { verb: Some(Verb::RemoveMember(remove)), ..Default::default() };
    rejection::build_reply(&request, asks.map(|_| Success::Done("accepted".to_owned())))
}

#[test]
fn a_needed_voter_is_not_removed_during_an_election() {
    for (name, running, says) in
        [("n3", &[2, 3][..], "survives no failure"), ("n2", &[2], "would take no commits")]
    {
        let reply = remove_during_an_election(name, running);
        assert!(reply.message.contains(&format!("without {name} it {says}")), "{}", reply.message);
        assert_eq!((reply.outcome(), reply.try_again()), (Outcome::Refused, TryAgain::Soon));
    }
}

#[test]
fn a_lost_voter_can_be_removed_during_an_election() {
    assert_eq!(remove_during_an_election("n3", &[2]).message, "accepted");
}

#[test]
fn a_refusal_by_an_election_has_a_code() {
    let mut node = testing::first_of_three(Arc::new(MemDisk::default()), at(0));
    let generation = testing::own_generation(&node);
    testing::elect_second(&mut node, 1, generation);
    let mut code_of = |verb: Verb| {
        let request = AdminRequest { verb: Some(verb), ..Default::default() };
        let done = leader_answers::answer_as_leader(
            Default::default(),
            request.clone(),
            &Seen::default(),
            &Beat::default(),
            &mut node.cx,
        );
        let reply = rejection::build_reply(&request, done.expect("nothing is proposed"));
        assert_eq!(reply.outcome(), Outcome::Refused);
        reply.refusal_code()
    };
    assert_eq!(code_of(Verb::Pack(Pack { verb: PackVerb::Start.into() })), RefusalCode::Election);
    assert_eq!(code_of(Verb::Restore(Restore::default())), RefusalCode::Election);
    let unknown = RemoveMember { node: "n9".into(), ..Default::default() };
    assert_eq!(code_of(Verb::RemoveMember(unknown)), RefusalCode::NoCode);
}

/// A starting process may reset a connection before it accepts one.
#[test]
fn the_heartbeat_of_an_ended_process_never_counts_again() {
    let peer = NodeId(2);
    let mut core = testing::first_of_three(Arc::new(MemDisk::default()), at(1));
    let counts =
        |cx: &Context| local_answers::cluster_view(&Beat::default(), cx).fresh_beat(peer).is_some();
    core.cx.peers.health_mut().on_heartbeat(peer, Beat::default(), at(1));
    assert!(counts(&core.cx));
    let down = |refused| Input::PeerDown { peer, refused };
    for input in [down(true), down(false), Input::PeerUp { peer }] {
        core.step(at(2), input, &mut Vec::new());
        assert!(!counts(&core.cx));
    }
    core.cx.peers.health_mut().on_heartbeat(peer, Beat::default(), at(3));
    assert!(counts(&core.cx));
}
