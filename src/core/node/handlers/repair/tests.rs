use std::sync::Arc;

use bytes::Bytes;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use packmaster_proto::{control as pb, replication as rep};
use prost::Message as _;

use super::*;
use crate::delays::DAMAGED_TAIL_PATIENCE_MS;
use crate::node::ExitCause;
use crate::node::handlers::role::{Role, slave};
use crate::node::state::{VotingEligibilityChange, local_file, voter};
use crate::node::testing::{asked_for, carry_out, first_of, says};
use crate::node::{Action, Core, Input};
use crate::pack::blocks::BlockHasher;
use crate::replication::wire;
use crate::shelf::Shelf;
use crate::shelf::testing::commit;
use crate::storage::mirror::ShadowCheckedDisk;
use crate::storage::task::{CURRENT, FIRST};
use crate::storage::{CHECK_BLOCK, Disk};
use crate::types::{BootId, ConnId, Epoch, Generation, Now, Seq, Tip};

const CLIENT: ConnId = ConnId(1);
const OTHER: ConnId = ConnId(2);
const KIB: u64 = 1024;

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 + ms * 1000 }
}

/// A node with 40 objects of 1000 bytes, each in a transaction of its own. All of them are committed, and the disk
/// checks all reads.
struct Fixture {
    core: Core,
    disk: ShadowCheckedDisk,
    good: Vec<u8>,
    now: Now,
}

impl Fixture {
    fn new(nodes: u64) -> Fixture {
        let disk = ShadowCheckedDisk::default();
        let mut shelf = Shelf::create(&disk, FIRST).unwrap();
        for nth in 0..40u64 {
            commit(&mut shelf, &[(nth, &[nth as u8; 1000], &[])]);
        }
        drop(shelf);
        disk.set_link(CURRENT, FIRST).unwrap();
        let mut core = first_of(nodes, Arc::new(disk.clone()), at(0));
        core.cx.file.set_committed(core.cx.file.tip().seq);
        core.cx.voter.change_eligibility(VotingEligibilityChange::Checked);
        core.clients.force_serving_for_test();
        let good = disk.read_file_unchecked(FIRST);
        let mut fixture = Fixture { core, disk, good, now: at(1) };
        for conn in [CLIENT, OTHER] {
            let opened = Input::ClientOpened { conn, access: Default::default() };
            fixture.step(opened);
            // The first command of a session that reads makes it ask the master for the committed position. After that,
            // it reads here.
            assert!(!fixture.load(conn, 39).is_empty());
        }
        fixture
    }

    /// Delivers an input, and carries out the disk tasks and jobs that follow. Returns the other actions.
    fn step(&mut self, input: Input) -> Vec<Action> {
        let mut out = Vec::new();
        self.core.step(self.now, input, &mut out);
        self.carry_out(out)
    }

    fn carry_out(&mut self, out: Vec<Action>) -> Vec<Action> {
        let (mut todo, mut rest) = (out, Vec::new());
        while !todo.is_empty() {
            let mut more = Vec::new();
            for action in carry_out(&mut self.core, self.now, todo) {
                match action {
                    Action::Job { job, work } => {
                        let result = work.run(&self.disk);
                        self.core.step(self.now, Input::JobDone { job, result }, &mut more);
                    }
                    other => rest.push(other),
                }
            }
            todo = more;
        }
        rest
    }

    fn says(&mut self, from: u64, kind: Kind) -> Vec<Action> {
        let out = says(&mut self.core, self.now, from, kind);
        self.carry_out(out)
    }

    fn wait(&mut self, ms: u64) -> Vec<Action> {
        self.now = Now { mono_us: self.now.mono_us + 1000 * ms, ..self.now };
        (2..=5).for_each(|peer| self.core.cx.peers.health_mut().on_heard(NodeId(peer), self.now));
        self.step(Input::Tick)
    }

    /// Sends a load, and answers the session's questions about the committed position. Returns the actions.
    fn load(&mut self, conn: ConnId, oid: u64) -> Vec<Action> {
        let bytes = [&b"L"[..], &oid.to_be_bytes()].concat();
        let mut out = self.step(Input::ClientData { conn, bytes: bytes.into() });
        // The session asks once when it begins, and once for its command.
        for _ in 0..3 {
            self.core.clients.send_due_requests(Epoch(9), NodeId(2), &mut self.core.cx);
            let asked = asked_for(&mut self.core);
            for request in messages(&asked) {
                let Kind::ClientRequest(request) = request else { continue };
                let rep::ClientRequest { id, ask: Some(Ask::Sync(_)), .. } = request else {
                    continue;
                };
                let answer = Some(Answer::SyncedSeq(self.core.cx.file.tip().seq.0));
                let reply =
                    rep::ClientReply { epoch: 9, boot: 11, id, answer, ..Default::default() };
                let master = if self.core.cx.setup.members.len() > 1 { 2 } else { 1 };
                out.extend(self.says(master, Kind::ClientReply(reply)));
            }
        }
        out
    }

    /// An offset inside the record of this object.
    fn place(&self, oid: u64) -> u64 {
        let pattern = [oid as u8; 1000];
        let found = self.good.windows(1000).position(|window| window == pattern);
        found.expect("stored") as u64 + 500
    }

    fn flip(&mut self, offset: u64) {
        self.disk.flip_file_bit(FIRST, offset);
    }

    /// Node `from` sends what `bytes` has at the requested place.
    fn gives(&mut self, from: u64, request: &rep::RepairRequest, bytes: &[u8]) -> Vec<Action> {
        let place = request.offset as usize..(request.offset + u64::from(request.len)) as usize;
        let data = Bytes::copy_from_slice(&bytes[place]);
        let reply =
            rep::RepairReply { id: request.id, offset: request.offset, data, ..Default::default() };
        self.says(from, Kind::RepairReply(reply))
    }

    fn refuses(&mut self, from: u64, request: &rep::RepairRequest, why: &str) -> Vec<Action> {
        let reply = rep::RepairReply {
            id: request.id,
            offset: request.offset,
            refused: why.into(),
            ..Default::default()
        };
        self.says(from, Kind::RepairReply(reply))
    }

    fn is_healed(&self) -> bool {
        self.disk.read_file_unchecked(FIRST) == self.good
            && local_file::corruption_report(&self.core.cx).is_none_or(|rot| rot.bad.is_empty())
    }

    fn kept(&self) -> Vec<String> {
        let names = self.disk.list().unwrap();
        names.into_iter().filter(|name| name.starts_with("orphans/rot-")).collect()
    }
}

fn messages(out: &[Action]) -> Vec<Kind> {
    let of = |action: &Action| match action {
        Action::Send { message, .. } => message.kind.clone(),
        _ => None,
    };
    out.iter().filter_map(of).collect()
}

/// The requests for blocks, and which node each one is sent to.
fn asked(out: &[Action]) -> Vec<(u64, rep::RepairRequest)> {
    let of = |action: &Action| match action {
        Action::Send { to, message } => match &message.kind {
            Some(Kind::RepairRequest(request)) => Some((to.0, request.clone())),
            _ => None,
        },
        _ => None,
    };
    out.iter().filter_map(of).collect()
}

fn replies(out: &[Action]) -> Vec<rep::RepairReply> {
    let of = |kind: Kind| match kind {
        Kind::RepairReply(reply) => Some(reply),
        _ => None,
    };
    messages(out).into_iter().filter_map(of).collect()
}

fn sent_to(out: &[Action], conn: ConnId) -> Vec<u8> {
    let of = |action: &Action| match action {
        Action::ClientSend { conn: to, bytes } if *to == conn => bytes.to_vec(),
        _ => Vec::new(),
    };
    out.iter().flat_map(of).collect()
}

fn closed(out: &[Action]) -> Vec<(ConnId, String)> {
    let of = |action: &Action| match action {
        Action::ClientClose { conn, reason, .. } => Some((*conn, reason.clone())),
        _ => None,
    };
    out.iter().filter_map(of).collect()
}

#[test]
fn a_client_that_needs_a_damaged_block_is_answered_after_the_repair_and_others_at_once() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(20);
    fixture.flip(place);
    let out = fixture.load(CLIENT, 20);
    assert!(sent_to(&out, CLIENT).is_empty() && closed(&out).is_empty(), "it waits");
    let requests = asked(&out);
    let [(2, request)] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(request.offset, place - place % CHECK_BLOCK);
    let anchor = wire::decode_tip("anchor", request.anchor.as_ref()).unwrap();
    assert!(
        anchor.seq <= fixture.core.cx.file.committed()
            && fixture.core.cx.file.shelf().has_tip(&anchor).unwrap()
    );

    let out = fixture.load(OTHER, 3);
    assert!(sent_to(&out, OTHER).len() > 1000, "another object, meanwhile");
    assert!(asked(&out).is_empty(), "and no node is asked again");

    let good = fixture.good.clone();
    let out = fixture.gives(2, request, &good);
    let answer = sent_to(&out, CLIENT);
    assert!(answer.windows(1000).any(|window| window == [20; 1000]), "{} bytes", answer.len());
    assert!(fixture.is_healed());
    assert_eq!(
        (fixture.core.cx.damage.found_block_count(), fixture.core.cx.damage.repaired_block_count()),
        (1, 1)
    );
    // The damaged bytes are kept, with their offset.
    let kept = fixture.kept();
    let [name] = &kept[..] else { panic!("{kept:?}") };
    let bytes = fixture.disk.read_file_unchecked(name);
    let mut damaged = good[request.offset as usize..][..4096].to_vec();
    damaged[(place - request.offset) as usize] ^= 0x10;
    assert!(bytes.ends_with(&damaged));
    let header = String::from_utf8_lossy(&bytes[..bytes.len() - 4096]).to_string();
    assert!(header.contains(&format!("block {} 4096\n", request.offset)), "{header}");
}

#[test]
fn a_block_that_is_reconstructed_during_its_repair_counts_once() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(20);
    fixture.flip(place);
    let (peer, request) = asked(&fixture.load(CLIENT, 20)).remove(0);

    let (generation, block) = (fixture.core.cx.file.generation(), [request.offset]);
    fixture.core.cx.damage.count_as_repaired(generation, block.into_iter());
    fixture.core.cx.damage.mark_blocks_intact(generation, block.into_iter(), fixture.now);
    let good = fixture.good.clone();
    fixture.gives(peer, &request, &good);

    assert!(fixture.is_healed());
    assert_eq!(fixture.core.cx.damage.repaired_block_count(), 1);
}

#[test]
fn peers_that_refuse_send_wrong_bytes_or_are_silent_are_replaced_by_the_next_one() {
    let mut fixture = Fixture::new(5);
    let place = fixture.place(20);
    fixture.flip(place);
    let out = fixture.load(CLIENT, 20);
    let (first, request) = asked(&out).remove(0);
    assert_eq!(first, 2);
    let out = fixture.refuses(2, &request, "it lacks the file of generation 1");
    let (second, request) = asked(&out).remove(0);
    assert_eq!(second, 3);
    // This peer has another history at the same place. SHA-1 shows that, and nothing is written.
    let mut other = fixture.good.clone();
    other[place as usize + 3] ^= 1;
    let before = fixture.disk.read_file_unchecked(FIRST);
    let out = fixture.gives(3, &request, &other);
    assert_eq!(fixture.disk.read_file_unchecked(FIRST), before);
    // Now everything that the hashes cover is requested, since more may be damaged than the checksums show.
    let (mut peer, mut request) = asked(&out).remove(0);
    assert_eq!(peer, 3);
    while peer == 3 {
        let out = fixture.gives(3, &request, &other);
        (peer, request) = asked(&out).remove(0);
    }
    assert_eq!((peer, fixture.disk.read_file_unchecked(FIRST) == before), (4, true));
    let out = fixture.wait(2100);
    let (fourth, last) = asked(&out).remove(0);
    assert_eq!(fourth, 5);
    // A late answer does no harm.
    let good = fixture.good.clone();
    assert!(asked(&fixture.gives(4, &request, &good)).is_empty());
    let mut requests = vec![(5, last)];
    let mut answer = Vec::new();
    while let Some((peer, request)) = requests.pop() {
        let out = fixture.gives(peer, &request, &good);
        requests.extend(asked(&out));
        answer.extend(sent_to(&out, CLIENT));
    }
    assert!(answer.len() > 1000 && fixture.is_healed());
}

#[test]
fn a_failed_repair_is_reported_and_repeated_after_increasing_pauses() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(20);
    fixture.flip(place);
    let out = fixture.load(CLIENT, 20);
    let (_, request) = asked(&out).remove(0);
    let reply = rep::RepairReply {
        id: request.id,
        offset: request.offset,
        data: vec![7; 100].into(),
        ..Default::default()
    };
    let out = fixture.says(2, Kind::RepairReply(reply));
    let (third, request) = asked(&out).remove(0);
    assert_eq!(third, 3, "the answer was too short, so the next peer is asked");
    let out = fixture.refuses(3, &request, "no \x1b[2J");
    assert!(asked(&out).is_empty(), "all peers were asked");
    let report = local_file::corruption_report(&fixture.core.cx).unwrap();
    assert_eq!((report.bad.len(), &report.bad[0].waits_for[..]), (1, &[2, 3][..]));
    assert!(report.bad[0].why.contains("n3: no") && !report.bad[0].why.contains('\x1b'));
    // From now on the pauses increase. When a peer connects, it is asked at once.
    let mut times = Vec::new();
    for ms in 0..4000u64 {
        let out = fixture.wait(1);
        let mut requests = asked(&out);
        while let Some((to, request)) = requests.pop() {
            times.push(ms);
            requests.extend(asked(&fixture.refuses(to, &request, "no")));
        }
    }
    assert!((4..12).contains(&times.len()), "{times:?}");
    let out = fixture.step(Input::PeerUp { peer: NodeId(2) });
    let (_, request) = asked(&out).remove(0);
    let good = fixture.good.clone();
    let out = fixture.gives(2, &request, &good);
    assert!(sent_to(&out, CLIENT).len() > 1000, "no session was closed for it");
}

/// Files differ between nodes after the committed position.
#[test]
fn blocks_that_may_be_uncommitted_are_not_repaired_from_other_nodes() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(38);
    fixture.core.cx.file.set_committed(Seq(20));
    fixture.flip(place);
    let out = fixture.load(CLIENT, 38);
    assert!(asked(&out).is_empty());
    let out = fixture.wait(100);
    assert!(asked(&out).is_empty());
    assert!(local_file::first_suspect_offset(&fixture.core.cx).is_some(), "the damage is reported");
    fixture.core.cx.file.set_committed(fixture.core.cx.file.tip().seq);
    let out = fixture.wait(100);
    let (_, request) = asked(&out).remove(0);
    let good = fixture.good.clone();
    let out = fixture.gives(2, &request, &good);
    assert!(sent_to(&out, CLIENT).len() > 1000 && fixture.is_healed());
}

/// A slave of node 2, whose file differs from the master's after seq 20, and is damaged at `offset`. Before the file
/// can be cut back, the transactions that it has shown must be read again.
fn fork(committed: Seq, offset: impl Fn(&Shelf) -> u64) -> (Fixture, Kind) {
    let mut fixture = Fixture::new(3);
    let base_hash = wire::put_chain(fixture.core.cx.file.base_hash());
    let generation = pb::GenerationRecord { number: 1, base_hash, ..Default::default() };
    fixture.core.cx.control = agreed(generation.clone());
    fixture.core.role.become_slave_of(Epoch(1), NodeId(2), BootId(22), &mut fixture.core.cx);
    fixture.core.cx.voter.set_promised_epoch(Epoch(1));
    voter::on_promise_durable(Epoch(1), &mut fixture.core.cx);
    fixture.core.cx.file.set_committed(committed);
    let tip =
        |seq| Some(wire::encode_tip(&fixture.core.cx.file.shelf().tip_at(seq).unwrap().unwrap()));
    let common = rep::CommonPoint {
        epoch: 1,
        boot: 22,
        generation: 1,
        base_hash: generation.base_hash,
        point: tip(Seq(20)),
        newer_mismatch: tip(Seq(21)),
    };
    let offset = offset(fixture.core.cx.file.shelf());
    fixture.core.cx.file.shelf_mut().clear_undo_log();
    fixture.flip(offset);
    (fixture, Kind::CommonPoint(common))
}

/// The files begin to differ inside the damaged block. The chains of the transactions are known from memory, but not
/// their content.
#[test]
fn a_damaged_end_that_differs_from_the_masters_is_cut_off_or_left_to_the_next_start() {
    let end_of_20 = |shelf: &Shelf| shelf.end_of(Seq(20)).unwrap() - 5;
    for (committed, goes_on) in [(Seq(3), true), (Seq(20), false)] {
        let (mut fixture, common) = fork(committed, end_of_20);
        let tip = fixture.core.cx.file.tip();
        fixture.says(2, common);
        assert_eq!(fixture.core.cx.file.tip(), tip, "what it would keep can't be read");
        fixture.wait(DAMAGED_TAIL_PATIENCE_MS - 100);
        assert!(
            fixture.core.cx.voter.unrecovered_loss().is_none() && !fixture.core.cx.has_exited()
        );
        let out = fixture.wait(200);
        let exits = out
            .iter()
            .any(|action| matches!(action, Action::Exit { cause: ExitCause::Failed, .. }));
        assert_eq!((exits, fixture.core.cx.has_exited()), (!goes_on, !goes_on));
        if goes_on {
            assert_eq!(fixture.core.cx.voter.unrecovered_loss().unwrap().bound, Some(tip));
            assert!(fixture.core.cx.file.tip().seq < Seq(20), "all of it is fetched again");
        }
    }
}

#[test]
fn a_wrong_table_is_corrected_without_other_nodes() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(20);
    fixture.disk.flip_shadow_bit(FIRST, place);
    let out = fixture.load(CLIENT, 20);
    assert!(asked(&out).is_empty());
    assert!(sent_to(&out, CLIENT).len() > 1000);
    assert_eq!(
        (
            fixture.core.cx.damage.vouched_block_count(),
            fixture.core.cx.damage.repaired_block_count()
        ),
        (1, 0)
    );
    assert!(fixture.is_healed() && fixture.kept().is_empty());
}

/// The table can only be corrected for complete blocks.
#[test]
fn a_wrong_table_of_the_last_block_is_corrected_by_writing_the_same_bytes() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(39);
    fixture.disk.flip_shadow_bit(FIRST, place);
    let out = fixture.load(CLIENT, 39);
    assert!(asked(&out).is_empty());
    assert!(sent_to(&out, CLIENT).len() > 1000 && fixture.is_healed());
}

#[test]
fn a_node_alone_disconnects_only_the_client_that_needs_the_damaged_block() {
    let mut fixture = Fixture::new(1);
    let place = fixture.place(20);
    fixture.flip(place);
    let out = fixture.load(CLIENT, 20);
    let closed = closed(&out);
    let [(CLIENT, why)] = &closed[..] else { panic!("{closed:?}") };
    assert!(why.contains("the only node") && why.contains("backup"), "{why}");
    assert!(sent_to(&fixture.load(OTHER, 3), OTHER).len() > 1000);
    let report = local_file::corruption_report(&fixture.core.cx).unwrap();
    assert!(report.bad[0].why.contains("backup"), "{}", report.bad[0].why);
}

#[test]
fn many_blocks_of_one_transaction_are_repaired_together() {
    let mut fixture = Fixture::new(3);
    let first = fixture.place(5);
    // Neighbouring blocks, and the chains of the transactions between them.
    for at in (first..first + 20 * KIB).step_by(700) {
        fixture.flip(at);
    }
    let out = fixture.load(CLIENT, 5);
    let good = fixture.good.clone();
    let mut requests = asked(&out);
    let mut answered = 0;
    while let Some((peer, request)) = requests.pop() {
        assert!(u64::from(request.len) <= REPAIR_REPLY_BYTES_MAX);
        let out = fixture.gives(peer, &request, &good);
        requests.extend(asked(&out));
        answered += sent_to(&out, CLIENT).len();
    }
    for _ in 0..10 {
        let out = fixture.wait(20);
        for (peer, request) in asked(&out) {
            fixture.gives(peer, &request, &good);
        }
    }
    assert!(
        answered > 1000 && fixture.is_healed(),
        "{:?}",
        local_file::corruption_report(&fixture.core.cx)
    );
}

/// The state after an election: node 2 is the master of this generation.
fn agreed(generation: pb::GenerationRecord) -> crate::control::State {
    let member = |id: u64| pb::Member {
        id,
        name: format!("n{id}"),
        disk_uuid: vec![id as u8; 16].into(),
        role: "voter".into(),
        may_be_master: true,
        ..Default::default()
    };
    let floor = rep::Position {
        generation: generation.number,
        base_hash: generation.base_hash.clone(),
        tip: Some(wire::encode_tip(&Tip::default())),
    };
    let elect = pb::Elect {
        epoch: 1,
        master: 2,
        boot: 22,
        voters: vec![1, 2, 3],
        generation: Some(generation.clone()),
        floor: Some(floor),
        floor_holder: 2,
        ..Default::default()
    };
    let state = pb::ControlState {
        format: 1,
        members: (1..=3).map(member).collect(),
        epoch: 1,
        mastership: Some(elect),
        opened: true,
        generations: vec![generation],
        ..Default::default()
    };
    crate::control::State::decode(&state.encode_to_vec()).unwrap()
}

#[test]
fn a_base_is_checked_with_the_agreed_list_from_a_peer() {
    let mut fixture = Fixture::new(3);
    let end = fixture.core.cx.file.shelf().base_end();
    let mut lister = BlockHasher::new(64);
    lister.push(&fixture.good[..end as usize]);
    let list = lister.finish();
    let record = pb::GenerationRecord {
        number: 1,
        base_hash: wire::put_chain(fixture.core.cx.file.base_hash()),
        block_root: wire::encode_block_root(Some(list.root())),
        ..Default::default()
    };
    fixture.core.cx.control = agreed(record);
    fixture.flip(10);
    local_file::mark_block_suspect(Generation(1), 0, &mut fixture.core.cx);
    let out = fixture.step(Input::Tick);
    let lists: Vec<_> = messages(&out)
        .into_iter()
        .filter_map(|kind| match kind {
            Kind::BlockListRequest(request) => Some(request),
            _ => None,
        })
        .collect();
    let [request] = &lists[..] else { panic!("{lists:?}") };
    let answer = rep::BlockList {
        id: request.id,
        has_file: true,
        base_len: list.base_len(),
        block_bytes: 64,
        hashes: list.part(0, 1000),
        ..Default::default()
    };
    let out = fixture.says(2, Kind::BlockList(answer));
    let (peer, request) = asked(&out).remove(0);
    let good = fixture.good.clone();
    fixture.gives(peer, &request, &good);
    assert!(fixture.is_healed(), "{:?}", local_file::corruption_report(&fixture.core.cx));
    // The list is kept, for this node and for others.
    assert!(
        fixture
            .core
            .cx
            .file
            .block_hashes_of_base(Generation(1), fixture.core.cx.file.base_hash())
            .is_some()
    );
}

/// Without a list of blocks, the whole base is hashed.
#[test]
fn the_base_of_the_first_generation_is_checked_by_its_hash() {
    let mut fixture = Fixture::new(3);
    fixture.flip(10);
    local_file::mark_block_suspect(Generation(1), 0, &mut fixture.core.cx);
    let out = fixture.step(Input::Tick);
    let (peer, request) = asked(&out).remove(0);
    let good = fixture.good.clone();
    fixture.gives(peer, &request, &good);
    assert!(fixture.is_healed(), "{:?}", local_file::corruption_report(&fixture.core.cx));
}

// ---- blocks for other nodes ----

fn request(fixture: &Fixture, seq: Seq, offset: u64, len: u32) -> rep::RepairRequest {
    let anchor = fixture.core.cx.file.shelf().tip_at(seq).unwrap().unwrap();
    rep::RepairRequest {
        id: 5,
        generation: 1,
        base_hash: wire::put_chain(fixture.core.cx.file.base_hash()),
        offset,
        len,
        anchor: Some(wire::encode_tip(&anchor)),
    }
}

#[test]
fn other_nodes_get_only_bytes_that_are_committed_and_equal_in_both_files() {
    let mut fixture = Fixture::new(3);
    let asks = request(&fixture, Seq(30), 8192, 4096);
    let out = fixture.says(2, Kind::RepairRequest(asks.clone()));
    assert_eq!(replies(&out)[0].data[..], fixture.good[8192..12288]);

    let refused = |fixture: &mut Fixture, asks: rep::RepairRequest, why: &str| {
        let out = fixture.says(2, Kind::RepairRequest(asks));
        let replies = replies(&out);
        assert!(
            replies.iter().all(|it| it.data.is_empty() && it.refused.contains(why)),
            "{replies:?}"
        );
        replies.len()
    };
    let mut other = asks.clone();
    other.anchor.as_mut().unwrap().chain = vec![1; 20].into();
    assert_eq!(refused(&mut fixture, other, "another transaction"), 1);
    let beyond = request(&fixture, Seq(3), 8192, 4096);
    assert_eq!(
        refused(&mut fixture, beyond, "does not know"),
        1,
        "its anchor comes before the bytes"
    );
    let mut base = asks.clone();
    base.anchor = None;
    assert_eq!(refused(&mut fixture, base, "not all in the base"), 1);
    let mut stranger = asks.clone();
    stranger.base_hash = vec![1; 20].into();
    assert_eq!(refused(&mut fixture, stranger, "it lacks the file"), 1);
    let long = rep::RepairRequest { len: (64 << 10) + 1, ..asks.clone() };
    assert_eq!(refused(&mut fixture, long, ""), 0, "no answer, and a line in the log");
    fixture.core.cx.file.set_committed(Seq(29));
    assert_eq!(refused(&mut fixture, asks, "does not know that seq 30 is committed"), 1);
}

#[test]
fn a_node_with_damage_at_the_requested_place_refuses() {
    let mut fixture = Fixture::new(3);
    fixture.flip(8200);
    let asks = request(&fixture, Seq(30), 8192, 4096);
    let out = fixture.says(2, Kind::RepairRequest(asks));
    assert!(replies(&out)[0].data.is_empty() && replies(&out)[0].refused.contains("can't read"));
    // It asks for the block itself.
    assert_eq!(asked(&out).len(), 1);
}

#[test]
fn a_read_of_an_older_file_for_another_node_starts_no_repair() {
    use crate::node::state::{JobPurpose, jobs};
    let mut fixture = Fixture::new(3);
    let mut old = Shelf::create(&fixture.disk, "old").unwrap();
    for nth in 0..40u64 {
        commit(&mut old, &[(nth, &[nth as u8; 1000], &[])]);
    }
    fixture.core.cx.file.add_old_shelf(Generation(7), old);
    fixture.disk.flip_file_bit("old", 8200);
    for (purpose, found) in [(JobPurpose::ServeBlocks, 0), (JobPurpose::Copy, 1)] {
        let read =
            crate::pack::blocks::ReadBlockJob { file_name: "old".into(), offset: 8192, len: 4096 };
        jobs::start_job(purpose, crate::pack::Job::Read(read), &mut fixture.core.cx);
        let out = asked_for(&mut fixture.core);
        fixture.carry_out(out);
        assert_eq!(fixture.core.cx.damage.found_block_count(), found);
    }
}

#[test]
fn reads_for_peers_are_bounded() {
    let mut fixture = Fixture::new(3);
    let asks = request(&fixture, Seq(30), 8192, 4096);
    let mut busy = 0;
    for _ in 0..5 {
        // The jobs of these requests have not ended.
        let out = says(&mut fixture.core, fixture.now, 2, Kind::RepairRequest(asks.clone()));
        busy += replies(&out).iter().filter(|reply| reply.busy).count();
    }
    assert_eq!(busy, 3);
}

// ---- appends ----

/// The file and its table are both wrong. Only the chain check of a slave finds that.
#[test]
fn a_master_whose_slave_reports_wrong_data_repairs_its_own_file() {
    let mut fixture = Fixture::new(3);
    let place = fixture.place(20);
    fixture.flip(place);
    fixture.disk.flip_shadow_bit(FIRST, place);
    crate::node::testing::make_open_master(&mut fixture.core, 0);
    // Object 20 is stored by the transaction after this one.
    let before = (0..40).map(|seq| fixture.core.cx.file.shelf().tip_at(Seq(seq)).unwrap().unwrap());
    let before = before.filter(|tip| tip.offset <= place).last().unwrap();
    let Role::Master(master) = &mut fixture.core.role else { panic!("no master") };
    master.replicator_mut().unwrap().match_followers_to_members(&fixture.core.cx);
    let reply = rep::AppendReply {
        boot: 11,
        generation: 1,
        base_hash: wire::put_chain(fixture.core.cx.file.base_hash()),
        durable: Some(wire::encode_tip(&before)),
        bad_after: Some(Box::new(wire::encode_tip(&before))),
        ..Default::default()
    };
    let out = fixture.says(2, Kind::AppendReply(reply));
    // The checksum is right, so the single block is not enough. Then everything that the chain covers is requested.
    let good = fixture.good.clone();
    let mut requests = asked(&out);
    assert!(!requests.is_empty());
    while let Some((peer, request)) = requests.pop() {
        let out = fixture.gives(peer, &request, &good);
        requests.extend(asked(&out));
    }
    assert_eq!(fixture.disk.read_file_unchecked(FIRST), fixture.good);
}

#[test]
fn a_slave_that_receives_the_same_wrong_data_twice_tells_its_master() {
    let mut fixture = Fixture::new(3);
    let tip = fixture.core.cx.file.tip();
    fixture.core.role.become_slave_of(Epoch(1), NodeId(2), BootId(22), &mut fixture.core.cx);
    fixture.core.cx.voter.set_promised_epoch(Epoch(1));
    voter::on_promise_durable(Epoch(1), &mut fixture.core.cx);
    let meta = crate::shelf::TxMeta {
        kind: crate::shelf::TransactionKind::Commit,
        epoch: Epoch(1),
        seq: tip.seq.next(),
        time_us: u64::MAX,
        commit_id: crate::types::CommitId::NONE,
    };
    let mut bytes = crate::shelf::build(&tip.chain, &meta, &[]).bytes.to_vec();
    let middle = bytes.len() - 60;
    bytes[middle] ^= 1;
    let append = rep::Append {
        epoch: 1,
        boot: 22,
        generation: 1,
        base_hash: wire::put_chain(fixture.core.cx.file.base_hash()),
        prev: Some(wire::encode_tip(&tip)),
        transactions: bytes.into(),
        commit: Some(wire::encode_tip(&tip)),
        number: 3,
        ..Default::default()
    };
    let told = |out: &[Action]| {
        let of = |kind: Kind| match kind {
            Kind::AppendReply(reply) => reply.bad_after,
            _ => None,
        };
        messages(out).into_iter().find_map(of)
    };
    let out = fixture.says(2, Kind::Append(append.clone()));
    assert_eq!(told(&out), None, "once may be a fault of the network");
    let out = fixture.says(2, Kind::Append(append));
    assert_eq!(told(&out), Some(Box::new(wire::encode_tip(&tip))));
    assert!(matches!(fixture.core.role, Role::Slave(slave::Slave { .. })));
}
