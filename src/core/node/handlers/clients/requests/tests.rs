use std::assert_matches;
use std::sync::Arc;

use super::*;
use crate::durus::{MasterAnswer, RequestToMaster};
use crate::node::Core;
use crate::node::state::{VotingEligibilityChange, local_file};
use crate::node::testing::{
    asked_for, elect_second, first_of_three, make_open_master, open_master, own_generation, says,
};
use crate::replication::requests;
use crate::storage::mem::MemDisk;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

const CLIENT: ConnId = ConnId(1);

/// A node that serves one client.
fn serving() -> Core {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    core.clients.is_serving = true;
    opens(&mut core, CLIENT);
    core
}

fn opens(core: &mut Core, conn: ConnId) -> Vec<Action> {
    core.clients
        .on_client_input(Input::ClientOpened { conn, access: Default::default() }, &mut core.cx);
    asked_for(core)
}

fn client_says(core: &mut Core, conn: ConnId, bytes: &[u8]) -> Vec<Action> {
    core.clients.on_client_input(
        Input::ClientData { conn, bytes: Bytes::copy_from_slice(bytes) },
        &mut core.cx,
    );
    asked_for(core)
}

/// The bytes that are sent to clients.
fn sent(out: &[Action]) -> Vec<u8> {
    let of = |action: &Action| match action {
        Action::ClientSend { bytes, .. } => bytes.to_vec(),
        _ => Vec::new(),
    };
    out.iter().flat_map(of).collect()
}

fn closed(out: &[Action]) -> Vec<ConnId> {
    let of = |action: &Action| match action {
        Action::ClientClose { conn, .. } => Some(*conn),
        _ => None,
    };
    out.iter().filter_map(of).collect()
}

/// Sends the requests that are due from `node`, which is node 2, to `master`, and delivers the answers.
fn asks(node: &mut Core, ms: u64, master: &mut Core) -> Vec<Action> {
    node.cx.now = at(ms);
    node.clients.send_due_requests(master.cx.voter.promised(), NodeId(2), &mut node.cx);
    let due = asked_for(node);
    tells(node, ms, master, due)
}

fn registers(node: &mut Core, ms: u64, master: &mut Core) -> Vec<Action> {
    node.cx.now = at(ms);
    node.clients.send_registration(master.cx.voter.promised(), NodeId(2), &mut node.cx);
    let due = asked_for(node);
    tells(node, ms, master, due)
}

fn nothing_is_held(epoch: u64) -> Kind {
    Kind::Register(pb::Register { epoch, boot: 11, ..pb::Register::default() })
}

fn tells(node: &mut Core, ms: u64, master: &mut Core, due: Vec<Action>) -> Vec<Action> {
    let kinds = |actions: Vec<Action>| {
        actions.into_iter().filter_map(|action| match action {
            Action::Send { to: NodeId(2), message } => message.kind,
            _ => None,
        })
    };
    for kind in kinds(due) {
        for answer in kinds(says(master, at(ms), 2, kind)) {
            match answer {
                Kind::ClientReply(reply) => {
                    let reply = requests::decode_reply(reply).unwrap();
                    node.clients.on_master_reply(NodeId(2), reply, &mut node.cx);
                }
                Kind::RegisterReply(reply) => {
                    node.clients.on_register_reply(NodeId(2), reply, &mut node.cx).unwrap();
                }
                _ => {}
            }
        }
    }
    asked_for(node)
}

/// Regression: a master that had been suspended answered after another one was
/// elected. A node accepted oids from it, although it had already registered with the new master the oids that its
/// sessions hold. The new master gave out the same oids.
#[test]
fn oids_from_an_older_master_are_refused_after_registering_with_a_newer_one() {
    let now = Now { mono_us: 1, wall_us: 1 };
    let mut core = first_of_three(Arc::new(MemDisk::default()), now);
    let DurusClientHandler { master_requests: requests, sessions, .. } = &mut core.clients;
    requests.add(61, RequestToMaster::NewOids { session: durus::BLOCK_SESSION_ID, count: 16 });
    requests.take_due(Epoch(4), true, 0, sessions, now);
    requests.take_registration_due(Epoch(5), sessions, now);
    let boot = core.cx.setup.boot;
    let grant = |epoch| ReplyEnvelope {
        epoch: Epoch(epoch),
        boot,
        id: 61,
        answer: MasterAnswer::Oids(vec![Oid(16360)]),
    };
    core.clients.on_master_reply(NodeId(2), grant(4), &mut core.cx);
    assert!(!core.clients.master_requests.is_empty(), "the new master is asked");
    core.clients.send_due_requests(Epoch(5), NodeId(2), &mut core.cx);
    core.clients.on_master_reply(NodeId(2), grant(5), &mut core.cx);
    assert!(core.clients.master_requests.is_empty());
}

/// If the deadline is long past, the run loop concludes that the process was suspended, and waits for what has arrived
/// in the meantime. With a deadline of 0, it did so after every share of a bulk load.
#[test]
fn a_bulk_load_continues_at_once_and_its_deadline_is_not_in_the_past() {
    let now = Now { mono_us: 1_000_000, wall_us: 1 };
    let mut core = first_of_three(Arc::new(MemDisk::default()), now);
    core.step(now, Input::Tick, &mut Vec::new());
    assert!(core.deadline() > now.mono_us);
    let conn = ConnId(1);
    core.clients.is_serving = true;
    core.clients
        .on_client_input(Input::ClientOpened { conn, access: Default::default() }, &mut core.cx);
    let oids = (0..300u64).flat_map(u64::to_be_bytes);
    let bulk = [&b"B"[..], &300u32.to_be_bytes()].concat().into_iter().chain(oids);
    core.clients.on_client_input(Input::ClientData { conn, bytes: bulk.collect() }, &mut core.cx);
    for id in 1..=2 {
        core.clients.call_sessions_with_view(&mut core.cx, |sessions, now, view, actions| {
            sessions.on_sync_answer(id, Seq(0), now, view, actions)
        });
    }
    let mut out = asked_for(&mut core);
    let answered = |out: &[Action]| -> usize {
        let of = |action: &Action| match action {
            Action::ClientSend { bytes, .. } => bytes.len(),
            _ => 0,
        };
        out.iter().map(of).sum()
    };
    assert!(core.clients.sessions.has_queued_work() && answered(&out) < 300);
    assert_eq!(core.deadline(), now.mono_us);
    core.step(now, Input::Tick, &mut out);
    assert!(!core.clients.sessions.has_queued_work());
    assert_eq!(answered(&out), 300, "a byte for each object that is not there");
}

/// Regression: every `P` became a request of its own, and all of them waited for a master. One read can contain
/// 131,072 of them.
#[test]
fn only_one_request_for_a_pack_is_open_at_a_time() {
    let mut core = serving();
    let asked = |core: &Core| -> Vec<u64> {
        let packs = core
            .clients
            .master_requests
            .iter()
            .filter(|(_, ask)| matches!(ask, RequestToMaster::Pack));
        packs.map(|(id, _)| id).collect()
    };
    let out = client_says(&mut core, CLIENT, b"PPP");
    assert_eq!(sent(&out), b"OOO");
    let [first] = asked(&core)[..] else { panic!("{:?}", asked(&core)) };
    opens(&mut core, ConnId(2));
    assert_eq!(sent(&client_says(&mut core, ConnId(2), b"P")), b"O");
    // This holds across masters, too.
    for epoch in [4, 5] {
        core.clients.send_due_requests(Epoch(epoch), NodeId(2), &mut core.cx);
        client_says(&mut core, CLIENT, b"P");
        assert_eq!(asked(&core), [first]);
    }
    let boot = core.cx.setup.boot;
    let reply = ReplyEnvelope { epoch: Epoch(5), boot, id: first, answer: MasterAnswer::Done };
    core.clients.on_master_reply(NodeId(2), reply, &mut core.cx);
    assert!(asked(&core).is_empty());
    client_says(&mut core, CLIENT, b"P");
    assert_matches!(asked(&core)[..], [next] if next > first);
}

/// Regression: a master that has heard of the end of a session does not answer its request for oids, so the
/// request was repeated again and again. The next master gave oids to the session that had ended, the root's oid among
/// them. In an empty database no client could ever store the root after that.
#[test]
fn a_request_for_oids_ends_with_its_session() {
    let mut node = serving();
    client_says(&mut node, CLIENT, b"M\x02");
    let mut second = open_master(4, at(0));
    says(&mut second, at(1), 2, nothing_is_held(4));
    asks(&mut node, 2, &mut second);
    node.clients.on_client_input(Input::ClientClosed { conn: CLIENT }, &mut node.cx);
    asks(&mut node, 3, &mut second);
    second.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut second.cx);
    assert_eq!(
        second.role.as_open_master_mut().unwrap().oids().session_holding(Oid::ROOT),
        None,
        "it has heard of it"
    );
    let mut third = open_master(5, at(400));
    says(&mut third, at(400), 2, nothing_is_held(5));
    third.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut third.cx);
    asks(&mut node, 401, &mut third);
    assert_eq!(third.role.as_open_master_mut().unwrap().oids().session_holding(Oid::ROOT), None);
    let wanted = node.clients.master_requests.iter();
    assert_eq!(wanted.filter(|(_, ask)| matches!(ask, RequestToMaster::NewOids { .. })).count(), 0);
}

/// Tests the messages between this node and its masters. `durus::session_tests` has the part of the sessions.
#[test]
fn a_commit_that_a_dead_master_has_stored_is_acknowledged_by_the_next_one() {
    let (mut node, mut master) = with_unsent_commit();
    asks(&mut node, 5, &mut master);
    // The answer is lost. The next master has the whole file.
    let stored = master.cx.file.tip().seq;
    assert_eq!(stored, Seq(1));
    let end = master.cx.file.tip().offset;
    master.cx.file.shelf_mut().written_to(end);
    master.cx.file.shelf_mut().index_to(stored);
    master.cx.file.set_committed(stored);
    local_file::learn_acknowledged(stored, &mut master.cx);
    make_open_master(&mut master, 5);
    let generation = own_generation(&node);
    elect_second(&mut node, 5, generation);
    node.cx.voter.set_promised_epoch(Epoch(5));
    assert_eq!(closed(&registers(&mut node, 10, &mut master)), []);
    node.cx.file.set_applied_epoch(Epoch(5));
    assert_eq!(closed(&asks(&mut node, 11, &mut master)), []);
    assert!(node.clients.master_requests.is_empty(), "it was found by its id");
}

/// Regression: a slow line carried one commit once for each epoch, and once for each question that
/// had waited behind a copy.
#[test]
fn a_commit_that_an_earlier_master_has_missed_waits_for_the_epoch_start() {
    let (mut node, _) = with_unsent_commit();
    let is_commit = |ask: &RequestToMaster| matches!(ask, RequestToMaster::Commit(_));
    let DurusClientHandler { master_requests: requests, sessions, .. } = &mut node.clients;
    let (id, _) = requests.iter().find(|(_, ask)| is_commit(ask)).unwrap();
    requests.take_due(Epoch(4), true, 0, sessions, at(5));
    requests.on_answer(Epoch(4), id, MasterAnswer::RegisterFirst, sessions, &mut Vec::new());
    let mut is_sent = |has_epoch_start| {
        let due = requests.take_due(Epoch(5), has_epoch_start, 0, sessions, at(6));
        due.iter().any(|(_, ask)| is_commit(ask))
    };
    assert!(!is_sent(false) && is_sent(true));
}

#[test]
fn a_large_commit_is_sent_again_only_if_its_last_copy_is_missing() {
    let (mut node, _) = with_unsent_commit();
    let is_commit = |ask: &RequestToMaster| matches!(ask, RequestToMaster::Commit(_));
    let (id, _) = node.clients.master_requests.iter().find(|(_, ask)| is_commit(ask)).unwrap();
    // Whether the whole commit is sent, after the master has said that this copy is missing.
    let mut sends = |epoch, ms, missing: Option<u32>| {
        let DurusClientHandler { master_requests, sessions, .. } = &mut node.clients;
        if let Some(copy) = missing {
            let answer = MasterAnswer::SendRecords { copy };
            master_requests.on_answer(Epoch(epoch), id, answer, sessions, &mut Vec::new());
        }
        let due = master_requests.take_due(Epoch(epoch), true, 0, sessions, at(ms));
        due.iter().any(|(_, ask)| is_commit(ask))
    };
    assert_eq!([4, 5, 6].map(|epoch| sends(epoch, 5, None)), [true, false, false]);
    assert_eq!([1, 1, 0].map(|copy| sends(6, 6, Some(copy))), [true, false, false]);
    assert!(!sends(6, 1000, None), "this asks about the second copy");
    assert_eq!([1, 2, 2].map(|copy| sends(6, 1001, Some(copy))), [false, true, false]);
}

/// A node whose client has sent all data of a commit, and the master of epoch 4.
fn with_unsent_commit() -> (Core, Core) {
    let mut node = serving();
    let mut master = open_master(4, at(0));
    says(&mut master, at(1), 2, nothing_is_held(4));
    master.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut master.cx);
    client_says(&mut node, CLIENT, b"N");
    assert_eq!(sent(&asks(&mut node, 2, &mut master)), [0; 8]);
    client_says(&mut node, CLIENT, b"C");
    let mut out = Vec::new();
    for ms in [3, 4] {
        asks(&mut node, ms, &mut master);
        let id = node
            .clients
            .master_requests
            .iter()
            .find(|(_, ask)| **ask == RequestToMaster::Sync)
            .unwrap()
            .0;
        let (boot, answer) = (node.cx.setup.boot, MasterAnswer::Synced(Seq(0)));
        let reply = ReplyEnvelope { epoch: Epoch(4), boot, id, answer };
        node.clients.on_master_reply(NodeId(2), reply, &mut node.cx);
        out.append(&mut asked_for(&mut node));
    }
    assert_eq!(sent(&out), [0; 4], "nothing has changed");
    let record = crate::shelf::testing::record(0, b"root", &[]);
    let len = 8 + record.len() as u32;
    let object = [&len.to_be_bytes()[..], &[0; 8], &record].concat();
    let data = [&(object.len() as u32).to_be_bytes()[..], &object].concat();
    client_says(&mut node, CLIENT, &data);
    (node, master)
}

/// Regression: a quarantined node still accepted clients. Their first read waited for an answer that it no longer
/// takes from any master.
#[test]
fn a_quarantined_node_rejects_new_clients() {
    let mut core = serving();
    core.cx.voter.change_eligibility(VotingEligibilityChange::Contradicted(
        "its disk was rolled back".into(),
    ));
    assert_eq!(closed(&opens(&mut core, ConnId(2))), [ConnId(2)]);
    assert_eq!(sent(&client_says(&mut core, ConnId(2), b"P")), b"", "it is gone");
    assert_eq!(sent(&client_says(&mut core, CLIENT, b"P")), b"O");
}
