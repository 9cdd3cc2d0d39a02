use std::assert_matches;
use std::sync::Arc;

use packmaster_proto::control::command::Kind as Command;
use packmaster_proto::control::peer_message::Kind as Message;
use packmaster_proto::control::{PackCancel, Pause};
use packmaster_proto::replication as pb;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use roaring::RoaringTreemap;

use super::commits::verify_uncommitted_position;
use crate::delays::RetryTimer;
use crate::durus::SessionHost;
use crate::node::ExitCause;
use crate::node::state::{DiskTaskPurpose, consensus};
use crate::node::testing::{asked_for, carry_out, first_of, open_master, says};
use crate::node::{Action, Core, Input};
use crate::shelf::testing::commit;
use crate::shelf::{Shelf, TransactionKind};
use crate::storage::DiskError;
use crate::storage::mem::MemDisk;
use crate::storage::task::{DiskTask, FIRST};
use crate::types::{Epoch, NodeId, Now, Oid, Seq};
use crate::work::StepCostCounters;

/// If the master believed any such claim, it would store a commit whose client was not told of all changes to what it
/// has read: after a failover, other transactions have these seqs.
#[test]
fn transactions_that_a_client_was_told_in_advance_count_only_if_the_master_has_them() {
    let disk = Arc::new(MemDisk::default());
    let mut shelf = Shelf::create(&*disk, FIRST).unwrap();
    commit(&mut shelf, &[(0, b"root", &[])]);
    let at = shelf.tip().offset;
    let start = crate::shelf::testing::append(&mut shelf, TransactionKind::EpochStart, &[]);
    shelf.file().write_at(at, &start).unwrap();
    commit(&mut shelf, &[(1, b"of the later epoch", &[])]);
    let (first, later) = (shelf.tip_at(Seq(1)).unwrap().unwrap().epoch, shelf.tip().epoch);
    let core = first_of(1, disk, Now { mono_us: 1, wall_us: 1 });
    let ahead = |epoch, seq| verify_uncommitted_position(epoch, Seq(seq), &core.cx).unwrap();
    assert_eq!(ahead(first, 1), Some(Seq(1)));
    assert_eq!(ahead(later, 3), Some(Seq(3)));
    assert_eq!(ahead(Epoch(later.0 + 1), 3), None, "another history");
    assert_eq!(ahead(later, 4), None, "not here");
    assert_eq!(ahead(Epoch(0), 0), None, "nothing was told");
}

/// Before, the other nodes could only notice that it did not answer.
#[test]
fn a_node_that_stops_for_lack_of_disk_space_tells_the_others_first() {
    let stops = |error| {
        let (mut core, mut out) = (open_master(7, at(1)), Vec::new());
        let work = DiskTask::Remove { names: Vec::new() };
        let task = core.cx.queue_task(DiskTaskPurpose::Housekeeping, work);
        core.cx.actions.clear();
        core.step(at(1), Input::DiskDone { task, result: Err(error) }, &mut out);
        out
    };
    let error = DiskError::NoSpace { what: "write g".into(), needed: 4_194_399, free: 12 };
    let out = stops(error);
    let words = out.iter().filter_map(|action| match action {
        Action::Send { to, message } => match &message.kind {
            Some(Message::Beat(beat)) => Some((to.0, beat.stopped.clone(), beat.failing.clone())),
            _ => None,
        },
        _ => None,
    });
    let words: Vec<_> = words.collect();
    assert_eq!(words.iter().map(|word| word.0).collect::<Vec<_>>(), [2, 3]);
    for (_, stopped, failing) in words {
        assert!(
            stopped.starts_with("no space on its disk: it needs 4194399 bytes and 12 are free")
        );
        assert!(stopped.contains("it stopped at "), "{stopped}");
        assert_eq!(failing, stopped);
    }
    assert!(
        matches!(out.last(), Some(Action::Exit { cause: ExitCause::Failed, .. })),
        "and then it ends"
    );
    let source = std::io::Error::other("broken");
    let other = DiskError::Io { verb: "write".into(), name: "g".into(), source };
    assert!(matches!(stops(other)[..], [Action::Exit { cause: ExitCause::Failed, .. }]));
}

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + ms * 1000, wall_us: 1 }
}

fn registers(boot: u64) -> Message {
    Message::Register(pb::Register { boot, ..pb::Register::default() })
}

fn asks(boot: u64, id: u64, ask: Ask) -> Message {
    Message::ClientRequest(pb::ClientRequest { incarnation: 0, epoch: 0, boot, id, ask: Some(ask) })
}

/// Boot and number of each request that was answered, except with "register first".
fn answered(actions: &[Action]) -> Vec<(u64, u64)> {
    let answers = actions.iter().filter_map(|action| match action {
        Action::Send { message, .. } => match &message.kind {
            Some(Message::ClientReply(reply)) => Some(reply),
            _ => None,
        },
        _ => None,
    });
    answers
        .filter(|reply| !matches!(reply.answer, Some(Answer::RegisterFirst(_))))
        .map(|reply| (reply.boot, reply.id))
        .collect()
}

/// Regression: a request for oids waited for the next block while its node was restarted.
/// Then a session of the ended process got the oids, with the root's oid among them, and no client could ever store the
/// root.
#[test]
fn requests_for_oids_of_an_ended_process_are_dropped() {
    let mut core = open_master(0, at(0));
    let oids = |session| Ask::NewOids(pb::NewOids { session, count: 2 });
    says(&mut core, at(1), 2, registers(21));
    says(&mut core, at(2), 2, asks(21, 1, oids(8)));
    says(&mut core, at(3), 2, registers(22));
    let mut out = says(&mut core, at(4), 2, asks(22, 1, oids(3)));
    core.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut core.cx);
    out.append(&mut asked_for(&mut core));
    assert_eq!(answered(&out), [(22, 1)]);
    let owner = core.role.as_open_master_mut().unwrap().oids().session_holding(Oid::ROOT).unwrap();
    assert_eq!((owner.host, owner.conn_number), (SessionHost::Node(NodeId(2)), 3));
}

#[test]
fn removed_oids_wait_for_the_oldest_connection_of_any_node_and_other_unused_ones_do_not() {
    let mut core = open_master(0, at(0));
    let generation = core.cx.file.generation();
    let mut base = crate::durus::FileOidBounds::default();
    base.removals.add(generation, [1, 3, 4].into());
    *core.role.as_open_master_mut().unwrap().oids.pool_mut() =
        crate::durus::OidPool::new(base, Oid(100));
    let without_clients =
        pb::Register { boot: 11, oldest_generation: generation.0, ..Default::default() };
    says(&mut core, at(1), 1, Message::Register(without_clients));
    says(&mut core, at(1), 2, registers(21));
    let mut oids = |from, message| {
        let mut granted = answers(says(&mut core, at(2), from, message)).into_iter();
        granted.find_map(|(_, answer)| match answer {
            Answer::Oids(grant) => Some(grant.oids),
            _ => None,
        })
    };
    let wants = |id| asks(21, id, Ask::NewOids(pb::NewOids { session: 1, count: 3 }));
    let ended = || Ask::OldestConnection(pb::OldestConnection { generation: generation.0 });
    assert_eq!(oids(2, wants(1)), None, "nothing is known of the clients of node 3");
    assert_eq!(oids(3, registers(31)), Some(vec![0, 2, 5]));
    oids(2, asks(21, 2, ended()));
    assert_eq!(oids(2, wants(3)), Some(vec![6, 7, 8]), "node 3 still has older connections");
    oids(3, asks(31, 1, ended()));
    assert_eq!(oids(2, wants(4)), Some(vec![1, 3, 4]));
}

/// Regression: the answer named the process that had registered last. Its numbers begin
/// again, so it could take this for the answer to its own read or commit.
#[test]
fn an_answer_goes_to_the_process_that_asked() {
    let mut core = open_master(0, at(0));
    says(&mut core, at(1), 2, registers(21));
    says(&mut core, at(2), 2, asks(21, 1, Ask::Sync(pb::Sync::default())));
    says(&mut core, at(3), 2, registers(22));
    let confirm = pb::ConfirmReply { epoch: 0, boot: 11, round: 1 };
    let out = says(&mut core, at(4), 3, Message::ConfirmReply(confirm));
    assert_eq!(answered(&out), [(21, 1)]);
}

/// The slave may have died. Then the held commits are only late.
#[test]
fn commits_held_for_a_hand_over_continue_after_a_timeout() {
    let mut core = open_master(0, at(0));
    says(&mut core, at(1), 2, registers(21));
    let oids = Ask::NewOids(pb::NewOids { session: 3, count: 1 });
    says(&mut core, at(2), 2, asks(21, 1, oids));
    core.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut core.cx);
    let tip = core.cx.file.tip().seq;
    core.cx.now = at(10);
    core.role.as_open_master_mut().unwrap().hold_commits_for_handover(NodeId(2), &mut core.cx);
    let record = crate::shelf::testing::record(0, b"root", &[]);
    let commit = Ask::Commit(pb::Commit {
        commit_id: vec![7; 16].into(),
        session: 3,
        base_seq: tip.0,
        records: vec![pb::ObjectRecord { oid: 0, record }],
        ..pb::Commit::default()
    });
    says(&mut core, at(11), 2, asks(21, 2, commit));
    let mut seq_at = |ms| {
        core.cx.now = at(ms);
        core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
        (core.cx.file.tip().seq, core.role.as_open_master_mut().unwrap().waiting_clients_due_us())
    };
    let due = at(310).mono_us;
    assert_eq!(seq_at(309), (tip, Some(due)));
    assert_eq!(seq_at(310), (tip.next(), None));
}

/// Delivers a message of node `from`, and checks delayed commits after it.
fn hears(core: &mut Core, now: Now, from: u64, message: Message) -> Vec<Action> {
    let mut out = says(core, now, from, message);
    core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
    out.append(&mut asked_for(core));
    out
}

/// A master with the objects 0 and 1, which sessions 3 and 4 of node 2 may have read.
fn two_sessions() -> Core {
    let mut core = open_master(0, at(0));
    hears(&mut core, at(1), 2, registers(21));
    let oids = Ask::NewOids(pb::NewOids { session: 3, count: 2 });
    hears(&mut core, at(1), 2, asks(21, 1, oids));
    core.role.as_open_master_mut().unwrap().add_oid_block(Oid(0), Oid(100), &mut core.cx);
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(1), 2, stores(2, 3, &[0, 1], base));
    core.cx.file.set_committed(base.next());
    core.cx.file.shelf_mut().index_to(base.next());
    core
}

/// A commit of a client that was told of everything up to `base`.
fn stores(id: u64, session: u64, oids: &[u64], base: Seq) -> Message {
    let mut touched = Vec::new();
    RoaringTreemap::from_iter([0, 1]).serialize_into(&mut touched).unwrap();
    let record = |oid: &u64| pb::ObjectRecord {
        oid: *oid,
        record: crate::shelf::testing::record(*oid, b"it", &[]),
    };
    let commit = pb::Commit {
        commit_id: vec![id as u8; 16].into(),
        session,
        base_seq: base.0,
        records: oids.iter().map(record).collect(),
        touched: touched.into(),
        has_touched: true,
        ..pb::Commit::default()
    };
    asks(21, id, Ask::Commit(commit))
}

fn turn(id: u64, session: u64, touched: Option<u64>) -> Message {
    let mut bytes = Vec::new();
    RoaringTreemap::from_iter(touched).serialize_into(&mut bytes).unwrap();
    let has_touched = touched.is_some();
    let touched = bytes.into();
    asks(21, id, Ask::Reserve(pb::Reserve { session, touched, has_touched, ..Default::default() }))
}

fn long_turn(id: u64, session: u64, touched: Option<u64>, hold_ms: u64) -> Message {
    let Message::ClientRequest(mut request) = turn(id, session, touched) else { panic!() };
    let Some(Ask::Reserve(reserve)) = &mut request.ask else { panic!() };
    reserve.hold_ms = hold_ms;
    Message::ClientRequest(request)
}

/// The answers to node 2, with the numbers of their requests.
fn answers(actions: Vec<Action>) -> Vec<(u64, Answer)> {
    let answer = |action| match action {
        Action::Send { message, .. } => match message.kind {
            Some(Message::ClientReply(reply)) => Some((reply.id, reply.answer.unwrap())),
            _ => None,
        },
        _ => None,
    };
    actions.into_iter().filter_map(answer).collect()
}

#[test]
fn a_turn_delays_commits_that_would_conflict_with_it() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    let out = hears(&mut core, at(2), 2, turn(3, 3, Some(1)));
    assert_eq!(answers(out), [(3, Answer::ReservedSeq(base.0))]);
    // The next turn waits, and so does a commit that stores what the first session may have read. Other commits
    // do not wait.
    assert_eq!(answers(hears(&mut core, at(3), 2, turn(4, 4, None))), []);
    let (one, other) = (stores(5, 5, &[1], base), stores(6, 6, &[0], base));
    assert_eq!(answers(hears(&mut core, at(4), 2, one)), []);
    assert_eq!(core.cx.file.tip().seq, base);
    hears(&mut core, at(5), 2, other);
    assert_eq!(core.cx.file.tip().seq, base.next());
    // The node asks for the delayed commit again, by its id only. The master has it.
    let again = pb::Commit { commit_id: vec![5; 16].into(), again: true, ..pb::Commit::default() };
    assert_eq!(answers(hears(&mut core, at(5), 2, asks(21, 5, Ask::Commit(again)))), []);
    // The first session's commit ends its turn. Then the delayed commit is checked, and is in conflict.
    let out = hears(&mut core, at(6), 2, stores(7, 3, &[1], base.next()));
    assert_eq!(core.cx.file.tip().seq, base.next().next());
    let [(5, Answer::Conflict(_)), (4, Answer::ReservedSeq(seq))] = answers(out)[..] else {
        panic!()
    };
    assert_eq!(Seq(seq), core.cx.file.tip().seq, "the client of the next turn is told of all that");
    // The session gives up its turn, and no commit is delayed any more.
    let over = asks(21, 8, Ask::Release(pb::Release { session: 4, ..pb::Release::default() }));
    assert_eq!(answers(hears(&mut core, at(7), 2, over)), [(8, Answer::Done(true))]);
    let before = core.cx.file.tip().seq;
    hears(&mut core, at(8), 2, stores(9, 5, &[1], before));
    assert_eq!(core.cx.file.tip().seq, before.next());
}

#[test]
fn an_unused_turn_expires() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(2), 2, turn(3, 3, None));
    hears(&mut core, at(3), 2, stores(4, 4, &[1], base));
    hears(&mut core, at(4), 2, turn(5, 5, None));
    assert_eq!(
        (core.cx.file.tip().seq, core.role.as_open_master_mut().unwrap().held.next_turn_end_us()),
        (base, Some(at(32).mono_us))
    );
    let mut tick = |ms| {
        core.cx.now = at(ms);
        core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
        (answers(asked_for(&mut core)), core.cx.file.tip().seq)
    };
    assert_eq!(tick(31), (vec![], base));
    let (said, tip) = tick(32);
    assert_eq!((said, tip), (vec![(5, Answer::ReservedSeq(tip.0))], base.next()));
}

/// The node of the session may have died, so only the master can end the turn.
#[test]
fn a_turn_lasts_as_long_as_requested_up_to_a_limit() {
    for (asked_ms, lasts_ms) in [(700, 700), (60_000, 30_000)] {
        let mut core = two_sessions();
        let base = core.cx.file.tip().seq;
        hears(&mut core, at(2), 2, long_turn(3, 3, None, asked_ms));
        // The node repeats the delayed commit.
        for ms in [3, 303, 603] {
            hears(&mut core, at(ms), 2, stores(4, 4, &[1], base));
        }
        assert_eq!(core.role.as_open_master_mut().unwrap().held.count(), 1);
        let mut tip_at = |ms| {
            core.cx.now = at(ms);
            core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
            core.cx.file.tip().seq
        };
        assert_eq!([tip_at(1 + lasts_ms), tip_at(2 + lasts_ms)], [base, base.next()]);
    }
}

#[test]
fn a_repeated_commit_that_names_its_thread_is_told_that_it_still_waits() {
    for thread in [Some(5), None] {
        let mut core = two_sessions();
        let base = core.cx.file.tip().seq;
        hears(&mut core, at(2), 2, long_turn(3, 3, None, 5000));
        let Message::ClientRequest(mut request) = stores(4, 4, &[1], base) else { panic!() };
        let Some(Ask::Commit(commit)) = &mut request.ask else { panic!() };
        commit.thread = thread;
        let mut ask =
            |ms| answers(hears(&mut core, at(ms), 2, Message::ClientRequest(request.clone())));
        assert_eq!(ask(3), []);
        assert_eq!(ask(303), Vec::from_iter(thread.map(|_| (4, Answer::StillWaiting(true)))));
    }
}

#[test]
fn no_commit_waits_if_turns_are_turned_off() {
    let mut core = two_sessions();
    let texts = [("turn.max".to_owned(), "0s".to_owned())].into();
    core.cx.settings = crate::control::settings::Settings::from_texts(&texts);
    let base = core.cx.file.tip().seq;
    let out = hears(&mut core, at(2), 2, long_turn(3, 3, None, 5000));
    assert_eq!(answers(out), [(3, Answer::ReservedSeq(base.0))]);
    hears(&mut core, at(3), 2, stores(4, 4, &[1], base));
    assert_eq!(core.cx.file.tip().seq, base.next());
}

/// Otherwise it would wait for the end of its own turn, and then lose against the commits that have waited for
/// it.
#[test]
fn a_commit_with_a_turn_that_was_delayed_for_another_reason_goes_first() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(2), 2, long_turn(3, 3, Some(1), 5000));
    hears(&mut core, at(3), 2, stores(4, 4, &[1], base));
    core.role.as_open_master_mut().unwrap().hold_commits_for_handover(NodeId(2), &mut core.cx);
    hears(&mut core, at(4), 2, stores(5, 3, &[1], base));
    assert_eq!(core.cx.file.tip().seq, base);
    core.role.as_open_master_mut().unwrap().end_handover_hold();
    core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
    let [(4, Answer::Conflict(_))] = answers(asked_for(&mut core))[..] else { panic!() };
    assert_eq!(core.cx.file.tip().seq, base.next());
}

/// Regression: a commit was delayed while its node was restarted, and its oids were given to another session.
#[test]
fn delayed_commits_of_an_ended_process_are_dropped() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(2), 3, registers(31));
    let turn = pb::Reserve { session: 1, ..pb::Reserve::default() };
    hears(&mut core, at(2), 3, asks(31, 1, Ask::Reserve(turn)));
    hears(&mut core, at(3), 2, stores(4, 4, &[1], base));
    hears(&mut core, at(4), 2, registers(22));
    let over = asks(31, 2, Ask::Release(pb::Release { session: 1, ..pb::Release::default() }));
    hears(&mut core, at(5), 3, over);
    assert_eq!(
        (core.cx.file.tip().seq, core.role.as_open_master_mut().unwrap().held.count()),
        (base, 0)
    );
    // Its turn ends, too.
    let turn = |session| Ask::Reserve(pb::Reserve { session, ..pb::Reserve::default() });
    hears(&mut core, at(6), 2, asks(22, 1, turn(7)));
    hears(&mut core, at(7), 3, asks(31, 3, turn(1)));
    let out = hears(&mut core, at(8), 2, registers(23));
    assert_eq!(answered(&out), [(31, 3)]);
}

/// The oids that a commit claims would stay with a session that does not exist.
#[test]
fn a_commit_of_an_impossible_session_is_ignored() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(2), 2, stores(4, u64::MAX, &[1], base));
    assert_eq!(core.cx.file.tip().seq, base);
    hears(&mut core, at(3), 2, stores(4, 3, &[1], base));
    assert_eq!(core.cx.file.tip().seq, base.next());
}

/// The only node of a cluster. Its clients ask for packs.
struct Alone {
    core: Core,
    ms: u64,
    asked: u64,
}

impl Alone {
    fn open() -> Alone {
        let core = first_of(1, Arc::new(MemDisk::default()), at(0));
        let mut alone = Alone { core, ms: 0, asked: 1000 };
        alone.until("the first election", &|core| core.cx.control.is_open());
        alone
    }

    fn until(&mut self, what: &str, is_so: &dyn Fn(&Core) -> bool) {
        let end = self.ms + 10_000;
        while !is_so(&self.core) {
            assert!(self.ms < end, "{what} takes too long");
            self.ms += 10;
            let mut out = Vec::new();
            self.core.step(at(self.ms), Input::Tick, &mut out);
            carry_out(&mut self.core, at(self.ms), out);
        }
    }

    fn decide(&mut self, command: Command, what: &str, is_so: &dyn Fn(&Core) -> bool) {
        consensus::propose(command, &mut self.core.cx);
        self.until(what, is_so);
    }

    /// Asks for a pack. The caller must carry out the returned actions.
    fn ask(&mut self) -> Vec<Action> {
        self.asked += 1;
        let (epoch, boot) = (self.core.cx.voter.promised().0, self.core.cx.setup.boot.0);
        let ask = Some(Ask::Pack(pb::Pack {}));
        let request = pb::ClientRequest { incarnation: 0, epoch, boot, id: self.asked, ask };
        says(&mut self.core, at(self.ms), 1, Message::ClientRequest(request))
    }

    fn ask_once(&mut self) {
        let out = self.ask();
        carry_out(&mut self.core, at(self.ms), out);
    }
}

/// Regression: if the master was also the Raft leader, a client's request for a pack went into the log without a
/// check. So a pack began while elections were paused, or without enough disk space.
#[test]
fn a_clients_pack_must_pass_the_same_checks_as_an_administrators() {
    let mut alone = Alone::open();
    let pause = |alone: &Alone, paused| {
        let after = alone.core.cx.control.pause_changed();
        Command::Pause(Pause { paused, asked_by: "ann".into(), after, until_wall_us: 0 })
    };
    let pauses = pause(&alone, true);
    alone.decide(pauses, "a pause", &|core| core.cx.control.paused());
    alone.ask_once();
    assert!(alone.core.cx.control.pack().is_none(), "elections are paused, and a pack ends in one");
    let resumes = pause(&alone, false);
    alone.decide(resumes, "its end", &|core| !core.cx.control.paused());
    alone.ask_once();
    assert!(alone.core.cx.control.pack().is_some());
}

/// Regression: each `P` became a command in the Raft log until the first of them was applied, and a single read
/// can contain 131,072 of them.
#[test]
fn many_requests_for_a_pack_become_one_raft_command() {
    let mut alone = Alone::open();
    let before = alone.core.cx.control.applied();
    let out: Vec<Action> = (0..100).flat_map(|_| alone.ask()).collect();
    carry_out(&mut alone.core, at(alone.ms), out);
    let begun = alone.core.cx.control.pack().expect("it has begun");
    let (pack, generation) = (begun.id.0, begun.generation.0);
    let commands = alone.core.cx.control.applied() - before;
    assert!(commands < 10, "{commands} commands");
    // After the end of this pack, the next one can begin.
    let cancel = PackCancel { pack, generation, why: "no".into(), asked_by: "ann".into() };
    let cancel = Command::PackCancel(cancel);
    alone.decide(cancel, "its end", &|core| core.cx.control.pack().is_none());
    alone.ask_once();
    assert!(alone.core.cx.control.pack().is_some());
}

/// The proposal may be lost on its way to the leader.
#[test]
fn a_clients_pack_is_proposed_again_if_the_proposal_was_lost() {
    let mut core = open_master(0, at(0));
    says(&mut core, at(1), 2, registers(21));
    for (ms, proposed_ms) in [(2, 2), (301, 2), (302, 302)] {
        let out = says(&mut core, at(ms), 2, asks(21, ms, Ask::Pack(pb::Pack {})));
        assert_eq!(answered(&out), [(21, ms)]);
        assert_eq!(
            core.role.as_open_master_mut().unwrap().pack_proposal_timer,
            RetryTimer::since(at(proposed_ms))
        );
    }
}

/// Regression: a node had sent a commit twice. The first copy was in conflict with the dead objects of a pack, and
/// its client was told so. Then the pack was cancelled, and the second copy was stored.
#[test]
fn a_repeated_commit_gets_the_same_refusal() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    let first = hears(&mut core, at(2), 2, stores(5, 4, &[1], Seq(base.0 - 1)));
    let told = answers(first);
    let [(5, Answer::Conflict(_))] = &told[..] else { panic!("{told:?}") };
    // If it were checked again, it would be stored.
    let again = || stores(5, 4, &[1], base);
    assert_eq!(answers(hears(&mut core, at(3), 2, again())), told);
    assert_eq!(core.cx.file.tip().seq, base);
    let id_alone = pb::Commit { commit_id: vec![5; 16].into(), again: true, ..Default::default() };
    assert_eq!(answers(hears(&mut core, at(4), 2, asks(21, 5, Ask::Commit(id_alone)))), told);
    // The session's next commit is another request.
    hears(&mut core, at(5), 2, stores(6, 4, &[1], base));
    assert_eq!(core.cx.file.tip().seq, base.next());
}

/// Other tests use these numbers to limit the work of a step.
#[test]
fn the_work_of_a_step_is_counted() {
    let mut core = two_sessions();
    hears(&mut core, at(2), 3, registers(31));
    assert_eq!(core.work(), StepCostCounters::default());
    let base = core.cx.file.tip();
    hears(&mut core, at(3), 2, stores(5, 4, &[1], base.seq));
    let bytes = core.cx.file.tip().offset - base.offset;
    let work = core.work();
    assert!((bytes - 28..2 * bytes).contains(&work.hashed_bytes), "{work:?}, {bytes} bytes");
    assert!(
        (1..2 * bytes).contains(&work.copied_bytes) && (1..20).contains(&work.records),
        "{work:?}"
    );
}

/// A commit that is so long that it is built in four steps.
fn stores_much(core: &Core, id: u64, base: Seq) -> Message {
    let Message::ClientRequest(mut request) = stores(id, 3, &[0], base) else { panic!() };
    let Some(Ask::Commit(commit)) = &mut request.ask else { panic!() };
    let data = vec![b'x'; 3 * core.cx.setup.pacing.piece_max as usize];
    commit.records[0].record = crate::shelf::testing::record(0, &data, &[]);
    Message::ClientRequest(request)
}

/// Regression: a large commit was copied and hashed in the step in which it arrived. A commit of 51 MB blocked the node
/// for 0.4 s.
#[test]
fn a_large_commit_is_built_in_steps_and_others_wait_for_it() {
    let mut core = two_sessions();
    let base = core.cx.file.tip();
    let piece = core.cx.setup.pacing.piece_max;
    let large = stores_much(&core, 5, base.seq);
    let mut most = StepCostCounters::default();
    let mut note = |core: &Core| {
        let work = core.work();
        most.hashed_bytes = most.hashed_bytes.max(work.hashed_bytes);
        most.copied_bytes = most.copied_bytes.max(work.copied_bytes);
    };
    assert_eq!(answers(hears(&mut core, at(2), 2, large)), []);
    note(&core);
    assert_eq!(answers(hears(&mut core, at(2), 2, stores(6, 4, &[1], base.seq))), []);
    // The node asks for the commit again, by its id only. The master has it.
    let again = pb::Commit { commit_id: vec![5; 16].into(), again: true, ..pb::Commit::default() };
    assert_eq!(answers(hears(&mut core, at(2), 2, asks(21, 5, Ask::Commit(again)))), []);
    let mut out = Vec::new();
    for step in 0..4 {
        assert!(core.cx.file.tip() == base && core.deadline() <= at(2).mono_us, "step {step}");
        core.step(at(2), Input::Tick, &mut out);
        note(&core);
    }
    assert!(most.hashed_bytes <= piece + 1000 && most.copied_bytes <= piece + 1000, "{most:?}");
    // The other commit is checked after the large one, which has changed an object that its client may have read.
    core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
    out.append(&mut asked_for(&mut core));
    let [(6, Answer::Conflict(_))] = answers(out)[..] else { panic!() };
    assert_eq!(core.cx.file.tip().seq, base.seq.next());
    let bytes = core.cx.file.shelf().read_range(base.offset, u64::MAX).unwrap();
    assert_eq!(
        crate::shelf::verify(&base.chain, &bytes).unwrap().tip(base.offset),
        core.cx.file.tip()
    );
}

/// Regression: another session's turn began while the commit was being built. The commit
/// was delayed because of that, built again, and never stored.
#[test]
fn no_turn_begins_while_a_large_commit_is_built() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    hears(&mut core, at(2), 2, turn(3, 4, None));
    let large = stores_much(&core, 5, base);
    hears(&mut core, at(2), 2, large);
    assert_eq!(answers(hears(&mut core, at(2), 2, turn(6, 5, None))), []);
    let over = asks(21, 7, Ask::Release(pb::Release { session: 4, ..pb::Release::default() }));
    assert_eq!(answers(hears(&mut core, at(2), 2, over)), [(7, Answer::Done(true))]);
    let mut out = Vec::new();
    (0..5).for_each(|_| core.step(at(2), Input::Tick, &mut out));
    core.role.as_open_master_mut().unwrap().poll_held_commits_and_turns(&mut core.cx);
    out.append(&mut asked_for(&mut core));
    assert_eq!(core.cx.file.tip().seq, base.next());
    assert_eq!(answers(out), [(6, Answer::ReservedSeq(base.next().0))]);
}

/// The oids of its session may belong to another session by then.
#[test]
fn a_large_commit_of_an_ended_process_is_not_stored() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    let large = stores_much(&core, 5, base);
    hears(&mut core, at(2), 2, large);
    hears(&mut core, at(2), 2, registers(22));
    (0..5).for_each(|_| core.step(at(2), Input::Tick, &mut Vec::new()));
    assert_eq!(
        (
            core.cx.file.tip().seq,
            core.role.as_open_master_mut().unwrap().is_building_large_commit()
        ),
        (base, false)
    );
}

/// A delayed registration of an ended process would release the oids that the sessions of the next process hold.
#[test]
fn a_late_registration_of_an_ended_process_is_ignored() {
    let mut core = open_master(0, at(0));
    let beat = |boot| {
        Message::Beat(Box::new(packmaster_proto::control::Beat { boot, ..Default::default() }))
    };
    let is_served = |core: &mut Core, boot| {
        let request =
            asks(boot, 1, Ask::Release(pb::Release { session: 1, ..pb::Release::default() }));
        answered(&says(core, core.cx.now, 2, request)) == [(boot, 1)]
    };
    says(&mut core, at(1), 2, beat(22));
    says(&mut core, at(2), 2, registers(22));
    says(&mut core, at(3), 2, registers(21));
    assert!(is_served(&mut core, 22) && !is_served(&mut core, 21));
    says(&mut core, at(4), 2, beat(23));
    says(&mut core, at(5), 2, registers(23));
    assert!(is_served(&mut core, 23) && !is_served(&mut core, 22));
}

/// The master remembers only a limited number of refused commits, so a late copy could otherwise be stored after its
/// client was told of a conflict.
#[test]
fn what_a_proxy_has_sent_through_its_former_node_is_refused() {
    let mut core = open_master(0, at(0));
    let enroll = Command::ProxyEnrolled(packmaster_proto::control::ProxyEnrolled { proxy: 77 });
    core.cx.control.apply(5, &crate::control::command(Epoch(0), 0, NodeId(1), enroll));
    let registers = |incarnation| {
        let proxy =
            Some(pb::Enrollment { incarnation, enrolled: 5, leaves: false, ..Default::default() });
        Message::Register(pb::Register { boot: 77, proxy, ..Default::default() })
    };
    let is_served = |core: &mut Core, node, incarnation| {
        let ask = Some(Ask::Release(pb::Release { session: 1, ..pb::Release::default() }));
        let request = pb::ClientRequest { epoch: 0, boot: 77, incarnation, id: 1, ask };
        answered(&says(core, at(1), node, Message::ClientRequest(request))) == [(77, 1)]
    };
    says(&mut core, at(1), 2, registers(1));
    assert!(is_served(&mut core, 2, 1) && !is_served(&mut core, 3, 2));
    says(&mut core, at(1), 3, registers(2));
    says(&mut core, at(1), 2, registers(1));
    assert!(!is_served(&mut core, 2, 1) && is_served(&mut core, 3, 2));
}

#[test]
fn a_sync_that_its_sender_confirms_needs_no_round() {
    let mut core = open_master(0, at(0));
    says(&mut core, at(1), 2, registers(21));
    let sync = |id, sender_confirms| asks(21, id, Ask::Sync(pb::Sync { sender_confirms }));
    assert_eq!(answered(&says(&mut core, at(2), 2, sync(1, true))), [(21, 1)]);
    assert_eq!(answered(&says(&mut core, at(3), 2, sync(2, false))), []);
}

/// A proxy that changes its node repeats its commit in another request, and may have missed the first answer.
#[test]
fn a_commit_that_was_refused_for_lack_of_space_is_refused_again_for_that_cause() {
    let mut core = two_sessions();
    let base = core.cx.file.tip().seq;
    core.cx.file.remember_refused_commit(
        crate::types::CommitId([4; 16]),
        crate::durus::FinalRefusal::NoSpace,
    );
    let said = answers(hears(&mut core, at(3), 2, stores(4, 4, &[1], base)));
    assert_matches!(said[..], [(4, Answer::Conflict(pb::Conflict { no_space: true, .. }))]);
    assert_eq!(core.cx.file.tip().seq, base);
}
