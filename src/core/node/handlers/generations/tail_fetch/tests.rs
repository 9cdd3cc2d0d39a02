use std::sync::Arc;

use packmaster_proto::control::command::Kind as Command;
use packmaster_proto::control::{Elect, FenceCommand, FenceRequest, GenerationRecord, Reason};

use super::*;
use crate::node::handlers::role::Role;
use crate::node::testing::{asked_for, decide, first_of_three, says};
use crate::node::{Action, Core, Input};
use crate::replication::wire::Position;
use crate::storage::mem::MemDisk;
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::types::Epoch;

const NOW: Now = Now { mono_us: 1, wall_us: 1 };

/// Node 1 promises the epoch and is elected. It must have everything that node 2 has up to `floor`.
fn is_elected(core: &mut Core, epoch: u64, reason: Reason, floor: Tip) -> Vec<Action> {
    let fence = FenceCommand { epoch, reason: reason.into(), ..FenceCommand::default() };
    decide(core, Command::Fence(fence));
    let asked = says(core, NOW, 2, Kind::FenceRequest(FenceRequest { epoch }));
    let promise = asked.iter().find_map(|action| match action {
        Action::Disk { task, work: DiskTask::Promise { .. } } => Some(*task),
        _ => None,
    });
    let (task, result) = (promise.expect("a promise"), Ok(DiskTaskResult::Nothing));
    core.step(NOW, Input::DiskDone { task, result }, &mut Vec::new());
    let elect = Elect {
        epoch,
        master: 1,
        boot: core.cx.setup.boot.0,
        voters: vec![1, 2, 3],
        generation: Some(GenerationRecord {
            number: core.cx.file.generation().0,
            base_hash: wire::put_chain(core.cx.file.base_hash()),
            ..GenerationRecord::default()
        }),
        floor: Some(wire::encode_position(&Position {
            tip: floor,
            ..core.cx.file.durable_position()
        })),
        floor_holder: 2,
        reported: vec![1, 2],
        ..Elect::default()
    };
    decide(core, Command::Elect(elect));
    core.act_on_election_phase(None);
    core.role.poll_master(core.generations.is_fetching_tail(), &mut core.cx);
    asked_for(core)
}

fn probes(actions: &[Action]) -> usize {
    let is_probe = |action: &&Action| {
        matches!(action, Action::Send { message, .. }
            if matches!(message.kind, Some(Kind::Probe(_))))
    };
    actions.iter().filter(is_probe).count()
}

fn has_started(core: &Core) -> bool {
    matches!(&core.role, Role::Master(master) if master.replicator().is_some())
}

/// Regression: an elected node asked the node with the
/// greatest position for its last transaction, which no other node had. Then that node's disk was lost. Every later
/// election chose the same master, whose own position was the greatest by then. But it continued to ask for the floor
/// of the first election, for ever.
#[test]
fn the_floor_of_an_earlier_election_is_not_waited_for() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let own = core.cx.file.tip();
    let lost = Tip { epoch: Epoch(4), seq: Seq(7), ..own };
    assert_eq!(probes(&is_elected(&mut core, 5, Reason::Bootstrap, lost)), 1);
    assert!(!has_started(&core), "it lacks the floor");
    is_elected(&mut core, 6, Reason::NotOpened, own);
    assert!(has_started(&core), "it has everything that this election requires");
}

/// Node 1 asks node 2 for the transactions up to `tip`. Returns the id of the fetch.
fn fetch_floor(core: &mut Core, tip: Tip) -> u64 {
    let id = core.cx.jobs.allocate_job_id() + 1;
    core.generations.fetch_floor(
        Position { tip, ..core.cx.file.durable_position() },
        NodeId(2),
        &mut core.cx,
    );
    id
}

/// The offset that the node asks for.
fn fetches(actions: &[Action]) -> Option<u64> {
    actions.iter().find_map(|action| match action {
        Action::Send { message, .. } => match &message.kind {
            Some(Kind::Fetch(fetch)) => Some(fetch.offset),
            _ => None,
        },
        _ => None,
    })
}

/// The transaction is longer than what is asked for at a time. Sent at once, it would take longer than the node waits
/// for an answer.
#[test]
fn a_long_transaction_is_fetched_in_pieces() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let own = core.cx.file.tip();
    let record = |len: usize| {
        let head = [&7u64.to_be_bytes()[..], &(len as u32).to_be_bytes()].concat();
        Bytes::from([head, vec![b'x'; len]].concat())
    };
    let meta = |seq| shelf::TxMeta {
        kind: shelf::TransactionKind::Commit,
        epoch: Epoch(1),
        seq,
        time_us: 1,
        commit_id: crate::types::CommitId::NONE,
    };
    let long =
        shelf::build(&own.chain, &meta(own.seq.next()), &[(crate::types::Oid(7), record(5000))]);
    let short_seq = own.seq.next().next();
    let short = shelf::build(&long.chain, &meta(short_seq), &[(crate::types::Oid(7), record(9))]);
    let theirs = [&long.bytes[..], &short.bytes[..]].concat();
    let file_len = own.offset + theirs.len() as u64;
    let floor = Tip { epoch: Epoch(1), seq: short_seq, offset: file_len, chain: short.chain };
    let id = fetch_floor(&mut core, floor);
    let found = pb::ProbeReply {
        id,
        has_file: true,
        r#match: Some(wire::encode_tip(&own)),
        next: Some(wire::encode_tip(&Tip {
            epoch: Epoch(1),
            seq: own.seq.next(),
            offset: own.offset + long.bytes.len() as u64,
            chain: long.chain,
        })),
        file_len,
        ..pb::ProbeReply::default()
    };
    let mut out = says(&mut core, NOW, 2, Kind::ProbeReply(found));
    let mut taken = 0;
    while let Some(offset) = fetches(&out) {
        assert_eq!(offset, own.offset + taken, "what follows is asked for");
        let from = taken as usize;
        let piece = Bytes::copy_from_slice(&theirs[from..theirs.len().min(from + 520)]);
        let reply = pb::FetchReply { id, offset, data: piece };
        // An answer that the network has duplicated changes nothing.
        let next = says(&mut core, NOW, 2, Kind::FetchReply(reply.clone()));
        out = says(&mut core, NOW, 2, Kind::FetchReply(reply));
        assert_eq!(fetches(&out), None);
        out = next;
        taken += 520;
        assert!(taken < 2 * theirs.len() as u64);
    }
    // The second transaction is incomplete, and is fetched again after the disk has written the first one.
    assert_eq!(core.cx.file.tip().chain, long.chain);
    let is_append = |action: &Action| {
        matches!(action, Action::Disk { work: DiskTask::Append { bytes, .. }, .. }
            if *bytes == long.bytes)
    };
    assert!(out.iter().any(is_append));
}

/// The former master's appends were still on their way, ahead of its answer.
#[test]
fn a_request_that_appends_have_overtaken_does_not_wait_for_its_timeout() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), NOW);
    let own = core.cx.file.tip();
    let end = Tip { epoch: Epoch(1), seq: own.seq.next(), offset: own.offset + 5000, ..own };
    let id = fetch_floor(&mut core, end);
    let found = Kind::ProbeReply(pb::ProbeReply {
        id,
        has_file: true,
        r#match: Some(wire::encode_tip(&own)),
        next: Some(wire::encode_tip(&end)),
        file_len: end.offset,
        ..pb::ProbeReply::default()
    });
    assert_eq!(fetches(&says(&mut core, NOW, 2, found.clone())), Some(own.offset));

    let (generation, base_hash) = (core.cx.file.generation(), core.cx.file.base_hash());
    let key = TransactionKey { generation, base_hash, prev: own, end };
    core.cx.file.incoming_pieces_mut().add_piece(&key, 0, &[7; 900]).unwrap();
    let data = Bytes::from_static(&[7; 520]);
    let answer = Kind::FetchReply(pb::FetchReply { id, offset: own.offset, data });
    assert_eq!(probes(&says(&mut core, NOW, 2, answer.clone())), 1);
    assert_eq!(fetches(&says(&mut core, NOW, 2, found)), Some(own.offset + 900));

    let after_duplicate = says(&mut core, NOW, 2, answer);
    assert_eq!((probes(&after_duplicate), fetches(&after_duplicate)), (0, None));
}

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

fn probes_of(core: &mut Core, mut out: Vec<Action>) -> usize {
    core.generations.poll_tail_fetch(TailFetchInput::Poll, &mut core.cx);
    out.append(&mut asked_for(core));
    probes(&out)
}

/// Regression: the node with the floor was damaged, and said that it does not have the file.
/// It was asked again at once, and each answer that the network had duplicated caused another question.
#[test]
fn a_node_that_lacks_the_floor_is_asked_again_once_after_a_pause() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    let floor = Tip { epoch: Epoch(1), seq: Seq(9), ..core.cx.file.tip() };
    let id = fetch_floor(&mut core, floor);
    assert_eq!(probes_of(&mut core, Vec::new()), 1);
    for ms in 1..4 {
        let no = Kind::ProbeReply(pb::ProbeReply { id, ..pb::ProbeReply::default() });
        let out = says(&mut core, at(ms), 2, no);
        assert_eq!(probes_of(&mut core, out), 0, "after {ms} ms");
    }
    core.cx.now = at(1 + ASK_HOLDER_AGAIN_MS);
    assert_eq!(probes_of(&mut core, Vec::new()), 1);
    assert_eq!(probes_of(&mut core, Vec::new()), 0);

    // If there is no answer, the question may be lost, and is repeated.
    core.cx.now = at(1 + ASK_HOLDER_AGAIN_MS + TAIL_FETCH_PATIENCE_MS);
    probes_of(&mut core, Vec::new());
    core.cx.now = at(1 + 2 * ASK_HOLDER_AGAIN_MS + TAIL_FETCH_PATIENCE_MS);
    assert_eq!(probes_of(&mut core, Vec::new()), 1);
}

/// Which nodes the fetch asks after this input.
fn asked(core: &mut Core, fetch: &mut TailFetch, ms: u64, input: TailFetchInput) -> Vec<u64> {
    core.cx.now = at(ms);
    for input in [input, TailFetchInput::Poll] {
        assert!(matches!(fetch.step(input, &mut RebaseStats::default(), &mut core.cx), Ok(None)));
    }
    let probe = |action: &Action| match action {
        Action::Send { to, message } if matches!(message.kind, Some(Kind::Probe(_))) => Some(to.0),
        _ => None,
    };
    asked_for(core).iter().filter_map(probe).collect()
}

/// Regression: a restarted node has its older files closed. It said so at the first question, and the next node
/// was asked instead. If all nodes had been restarted, a whole base was fetched instead of a few transactions.
#[test]
fn a_peer_that_is_opening_the_file_is_asked_again() {
    let mut core = first_of_three(Arc::new(MemDisk::default()), at(0));
    let (generation, base_hash) = (core.cx.file.generation(), core.cx.file.base_hash());
    let goal = TailFetchGoal::OldTail { cut_seq: Seq(9), cut_chain: Chain([9; 20]) };
    let mut fetch = TailFetch::start(goal, generation, base_hash, NodeId(2), &mut core.cx);
    let reply = pb::ProbeReply { id: fetch.id, opening: true, ..pb::ProbeReply::default() };
    let opening = || TailFetchInput::ProbeReply(NodeId(2), Box::new(reply.clone()));
    let mut asked = |ms, input| asked(&mut core, &mut fetch, ms, input);
    assert_eq!(asked(0, TailFetchInput::Poll), [2]);
    let mut ms = 1;
    while ms < OPENING_PATIENCE_MS {
        assert_eq!(asked(ms, opening()), [0; 0], "after {ms} ms");
        assert_eq!(asked(ms + ASK_OPENING_AGAIN_MS - 1, TailFetchInput::Poll), [0; 0]);
        ms += ASK_OPENING_AGAIN_MS;
        assert_eq!(asked(ms, TailFetchInput::Poll), [2], "after {ms} ms");
    }
    assert_eq!(asked(ms, opening()), [3], "no file takes that long to open");
}
