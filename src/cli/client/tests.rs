use std::assert_matches;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::TEST_WAIT_LIMIT;
use crate::client::fake_node::{FakeNode, closed_port, stuck_port};

fn client(nodes: &[&str]) -> Client {
    let nodes = nodes.iter().map(|&node| node.to_owned()).collect();
    Client { other_statuses_timeout: TEST_WAIT_LIMIT, ..Client::new(nodes, TEST_WAIT_LIMIT) }
}

fn pause() -> Verb {
    Verb::SetPause(admin::SetPause { paused: true, ..Default::default() })
}

#[test]
fn the_next_address_is_tried_when_one_refuses() {
    let node = FakeNode::start(|request| {
        assert!(request.asked_by.contains('@'));
        Some(FakeNode::success_reply(request.id, "so be it"))
    });
    let reply = client(&[&closed_port(), &node.address]).change(pause()).unwrap();
    assert_eq!(reply.message, "so be it");
}

#[test]
fn a_node_that_accepts_but_does_not_answer_is_skipped() {
    let node = FakeNode::start(|request| Some(FakeNode::success_reply(request.id, "here")));
    let (stuck, also) = (stuck_port(), stuck_port());
    let nodes = vec![stuck.1, also.1, node.address.clone()];
    let client = Client::new(nodes, TEST_WAIT_LIMIT);
    assert_eq!(client.change(pause()).unwrap().message, "here");
    let next_time = GreetingRace::new(&client, Instant::now()).ungreeted_nodes;
    assert_eq!(next_time[0], node.address, "the others are tried last");
}

#[test]
fn no_reachable_node_gives_status_3_and_the_remedy() {
    let failure = client(&[&closed_port()]).status().unwrap_err();
    assert_eq!(failure.code(), 3);
    assert!(failure.to_string().contains("PACKMASTER_NODES"), "{failure}");
}

/// Regression: a Raft leader whose disk hung sent heartbeats but applied nothing.
/// The leader did not know that it had been replaced. `ctl status` asked it first, and reported that commits wait.
#[test]
fn other_nodes_are_asked_if_one_calls_the_cluster_unavailable() {
    let node = |epoch: u64, verdict: &'static str| {
        FakeNode::start(move |request| {
            let json = format!(r#"{{"epoch":{epoch},"verdict":"{verdict}"}}"#);
            Some(AdminReply { json: json.into(), ..FakeNode::success_reply(request.id, "") })
        })
    };
    let told = |nodes: &[&FakeNode]| {
        let nodes: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
        let status = client(&nodes).status_raw().unwrap();
        (status["epoch"].as_u64().unwrap(), status["verdict"].as_str().unwrap().to_owned())
    };
    let (stuck, fine) = (node(5, "unavailable"), node(6, "degraded"));
    assert_eq!(told(&[&stuck, &fine]), (6, "degraded".into()));
    // A slave that is cut off has the same epoch.
    let same_epoch = node(5, "healthy");
    assert_eq!(told(&[&stuck, &same_epoch]), (5, "healthy".into()));
}

#[test]
fn nobody_else_is_asked_if_a_node_calls_the_cluster_healthy() {
    let requests = Arc::new(AtomicUsize::new(0));
    let [one, two] = [requests.clone(), requests.clone()].map(|requests| {
        FakeNode::start(move |request| {
            requests.fetch_add(1, Ordering::SeqCst);
            let json = br#"{"epoch":5,"verdict":"healthy"}"#.to_vec();
            Some(AdminReply { json: json.into(), ..FakeNode::success_reply(request.id, "") })
        })
    });
    assert_eq!(client(&[&one.address, &two.address]).status_raw().unwrap()["epoch"], 5);
    assert_eq!(requests.load(Ordering::SeqCst), 1);
}

#[test]
fn a_change_without_an_answer_is_unknown_and_never_sent_twice() {
    let mute = FakeNode::start(|_| None);
    let other = FakeNode::start(|_| panic!("a change must not be sent twice"));
    let failure = client(&[&mute.address, &other.address]).change(pause()).unwrap_err();
    assert_eq!(failure.code(), 4);
}

/// Regression: a node that had lost its Raft log answered with an empty history.
#[test]
fn nodes_that_cannot_know_are_skipped() {
    let lost = FakeNode::start(|request| {
        let outcome = Outcome::Elsewhere.into();
        Some(AdminReply {
            outcome,
            ..FakeNode::success_reply(request.id, "it has lost its memory")
        })
    });
    let other = FakeNode::start(|request| Some(FakeNode::success_reply(request.id, "here")));
    let reply = client(&[&lost.address, &other.address]).change(pause()).unwrap();
    assert_eq!(reply.message, "here");
    let failure = client(&[&lost.address]).change(pause()).unwrap_err();
    assert_eq!((failure.code(), failure.to_string().contains("lost its memory")), (1, true));
}

#[test]
fn a_question_without_an_answer_goes_to_the_next() {
    let mute = FakeNode::start(|_| None);
    let other = FakeNode::start(|request| {
        let json = br#"{"version":1,"cluster":"c","decisions":[]}"#.to_vec();
        Some(AdminReply { json: json.into(), ..FakeNode::success_reply(request.id, "") })
    });
    let history = client(&[&mute.address, &other.address]).history(0).unwrap();
    assert_eq!(history.cluster, "c");
}

#[test]
fn a_refusal_gives_status_1_and_no_other_node_is_asked() {
    let node = FakeNode::start(|request| {
        let message = "no such node: see `packmaster status`".to_owned();
        let outcome = Outcome::Refused.into();
        Some(AdminReply { outcome, message, ..FakeNode::success_reply(request.id, "") })
    });
    let failure = client(&[&node.address]).change(pause()).unwrap_err();
    assert_eq!((failure.code(), failure.to_string().starts_with("no such node")), (1, true));
}

#[test]
fn something_else_on_the_port_is_recognised() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    });
    let failure = client(&[&address]).status().unwrap_err();
    assert!(failure.to_string().contains("not a packmaster node"), "{failure}");
}

/// Fails once, as a socket with a timeout does after Ctrl-Z and `fg`, and then has no more data.
struct InterruptedOnce(bool);

impl Read for InterruptedOnce {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        if std::mem::replace(&mut self.0, true) {
            Ok(0)
        } else {
            Err(io::ErrorKind::Interrupted.into())
        }
    }
}

#[test]
fn an_interrupted_wait_for_a_reply_continues() {
    let (reply, mut sent) = (FakeNode::success_reply(7, "accepted"), Vec::new());
    frame::send(&mut sent, &reply).unwrap();
    let mut stream = InterruptedOnce(false).chain(&sent[..]);
    assert_eq!(frame::receive::<AdminReply>(&mut stream).unwrap(), reply);
}

/// A node that refuses the first `refusals` requests with this code.
fn refusing(refusals: usize, code: RefusalCode) -> FakeNode {
    let requests = AtomicUsize::new(0);
    FakeNode::start(move |request| {
        Some(if requests.fetch_add(1, Ordering::Relaxed) < refusals {
            let refusal = packmaster_core::admin::refusal(request.id, "not now");
            AdminReply { refusal_code: code.into(), ..refusal }
        } else {
            FakeNode::success_reply(request.id, "accepted")
        })
    })
}

#[test]
fn a_request_that_meets_an_election_waits_for_the_master() {
    let pack = || Verb::Pack(admin::Pack::default());
    for ask in [Client::change, Client::look] {
        let electing = refusing(1, RefusalCode::Election);
        assert_eq!(ask(&client(&[&electing.address]), pack()).unwrap().message, "accepted");

        let busy = refusing(1, RefusalCode::NoCode);
        assert_matches!(ask(&client(&[&busy.address]), pack()), Err(Failure::Refused(_)));
    }
}

#[test]
fn the_wait_for_a_master_ends_with_the_refusal() {
    let node = refusing(usize::MAX, RefusalCode::Election);
    let failure = client(&[&node.address]).change(Verb::Pack(admin::Pack::default())).unwrap_err();
    assert_matches!(&failure, Failure::Refused(why) if why == "not now", "{failure}");
}
