//! Tests of the replicated state as traces of commands, with the expected refusals. Before every command a second state
//! goes through a snapshot, and must stay equal byte for byte.

use std::assert_matches;

use bytes::Bytes;
use packmaster_proto::replication;

use super::super::legacy::complete_legacy_command;
use super::super::state::Member;
use super::*;
use crate::types::{BlockRoot, BootId, Chain, Generation};

struct Trace {
    state: State,
    /// Goes through a snapshot before every command.
    replica: State,
    index: u64,
}

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        disk_uuid: None,
        durus: format!("host{id}:2972"),
        peer: format!("host{id}:2973"),
        http: format!("host{id}:2974"),
        role: Role::Voter,
        priority: 0,
        may_be_master: id != 3,
        moved: false,
        configured: None,
    }
}

impl Trace {
    fn new() -> Trace {
        let state = State::new((1..=3).map(member));
        Trace { replica: state.clone(), state, index: 0 }
    }

    fn apply_on(&mut self, epoch: Epoch, kind: Kind) -> ApplyOutcome {
        let kind = complete_legacy_command(&self.state, kind);
        self.apply_late(epoch, kind)
    }

    /// Applies a command that was decided in the earlier epoch `epoch`, some Raft entries later.
    fn apply_late(&mut self, epoch: Epoch, kind: Kind) -> ApplyOutcome {
        self.index += 2;
        let command = command(epoch, 1000 + self.index, NodeId(1), kind);
        self.replica = State::decode(&self.replica.encode()).unwrap();
        let replica = self.replica.apply_bytes(self.index, &command.encode_to_vec());
        let applied = self.state.apply(self.index, &command);
        assert_eq!(replica, applied);
        assert_eq!(self.replica, self.state);
        assert_eq!(self.replica.encode(), self.state.encode());
        applied
    }

    #[track_caller]
    fn ok(&mut self, kind: Kind) {
        let applied = self.apply_on(self.state.epoch(), kind);
        assert_eq!(applied, ApplyOutcome::Changed);
    }

    #[track_caller]
    fn no(&mut self, kind: Kind, why: &str) {
        self.no_on(self.state.epoch(), kind, why);
    }

    #[track_caller]
    fn no_on(&mut self, epoch: Epoch, kind: Kind, why: &str) {
        let mut before = self.state.clone();
        match self.apply_on(epoch, kind) {
            ApplyOutcome::Refused(refusal) => {
                assert!(refusal.for_administrator().0.contains(why), "{refusal:?}")
            }
            ApplyOutcome::Changed => panic!("taken, should be refused: {why}"),
        }
        before.applied_index = self.index;
        assert_eq!(before, self.state, "a refusal changes nothing");
    }

    /// Checks that a command that was decided on an earlier state of this epoch is refused and changes nothing.
    #[track_caller]
    fn late(&mut self, kind: &Kind, why: &str) {
        let mut before = self.state.clone();
        match self.apply_late(self.state.epoch(), kind.clone()) {
            ApplyOutcome::Refused(refusal) => {
                assert!(refusal.for_administrator().0.contains(why), "{refusal:?}")
            }
            ApplyOutcome::Changed => panic!("taken, should be refused: {why}"),
        }
        before.applied_index = self.index;
        assert_eq!(before, self.state, "a refusal changes nothing");
    }

    /// Completes a command with the present state and applies it. Returns it, so that the test can repeat it.
    #[track_caller]
    fn now(&mut self, kind: Kind) -> Kind {
        let kind = complete_legacy_command(&self.state, kind);
        self.ok(kind.clone());
        kind
    }

    fn promises(&self) -> [u64; 3] {
        [1, 2, 3].map(|id| self.state.promise_of(NodeId(id)).0)
    }

    fn history(&self) -> Vec<String> {
        self.state.history().map(|decision| decision.kind_name.clone()).collect()
    }

    /// Fences, elects node 1 with this generation, and opens.
    fn mastership(&mut self, epoch: u64, generation: pb::GenerationRecord) {
        let reason = if epoch == 1 { Reason::Bootstrap } else { Reason::GenerationSwitch };
        self.ok(fence(epoch, reason));
        self.ok(elect(epoch, 1, generation));
        self.ok(opened(epoch, 100 * epoch + 1));
    }
}

fn bytes20(fill: u8) -> Bytes {
    Bytes::from(vec![fill; 20])
}

fn up(id: u64, disk: u8) -> Kind {
    let member = pb::Member {
        id,
        name: format!("n{id}"),
        disk_uuid: Bytes::from(vec![disk; 16]),
        peer: "elsewhere:1".into(),
        role: "voter".into(),
        may_be_master: true,
        ..Default::default()
    };
    Kind::MemberUp(pb::MemberUp { member: Some(member) })
}

fn fence(epoch: u64, reason: Reason) -> Kind {
    let (reason, asked_by, why) = (reason as i32, "ann@desk".into(), "a reason".into());
    Kind::Fence(pb::FenceCommand { epoch, reason, asked_by, why, ..Default::default() })
}

fn generation(number: u64, base: u8, pack_seq: u64, cut_seq: u64) -> pb::GenerationRecord {
    pb::GenerationRecord {
        number,
        base_hash: bytes20(base),
        pack_seq,
        cut_seq,
        cut_chain: if number == 1 { bytes20(0) } else { bytes20(9) },
        since_wall_us: 5,
        block_root: Bytes::new(),
    }
}

fn first() -> pb::GenerationRecord {
    generation(1, 1, 0, 0)
}

/// The floor is at seq 100 * epoch.
fn elect(epoch: u64, master: u64, generation: pb::GenerationRecord) -> Kind {
    Kind::Elect(elect_message(epoch, master, generation))
}

fn elect_message(epoch: u64, master: u64, generation: pb::GenerationRecord) -> pb::Elect {
    let tip = replication::Tip { seq: 100 * epoch, chain: bytes20(3), ..Default::default() };
    let base_hash = generation.base_hash.clone();
    pb::Elect {
        epoch,
        master,
        boot: 77,
        voters: vec![3, 1, 2],
        floor: Some(replication::Position {
            generation: generation.number,
            base_hash,
            tip: Some(tip),
        }),
        generation: Some(generation),
        floor_holder: 2,
        why: "n1 has most".into(),
        reported: vec![1, 2],
        lives: 0,
    }
}

fn opened(epoch: u64, seq: u64) -> Kind {
    Kind::Opened(pb::Opened { epoch, seq, clients_waited_us: 1234 })
}

fn pack_start(generation: u64) -> Kind {
    Kind::PackStart(pb::PackStart { generation, asked_by: "bob@desk".into(), after: 0 })
}

fn pack_seal(generation: u64, pack_seq: u64, cut_seq: u64) -> Kind {
    let (cut_chain, dead_count) = (bytes20(9), 4);
    let seal =
        pb::PackSeal { generation, pack_seq, cut_seq, cut_chain, dead_count, ..Default::default() };
    let (file_bytes, kept_bytes, tail_bytes) = (300_000_000, 149_000_000, 200_000_000);
    Kind::PackSeal(pb::PackSeal { file_bytes, kept_bytes, tail_bytes, ..seal })
}

fn pack_base(generation: u64, base: u8) -> Kind {
    built(generation, 2, base)
}

fn built(generation: u64, node: u64, base: u8) -> Kind {
    let (base_hash, base_len, block_root) = (bytes20(base), 4096, Bytes::new());
    Kind::PackBase(pb::PackBase { generation, base_hash, node, base_len, block_root, pack: 0 })
}

fn pack_ready(generation: u64, node: u64) -> Kind {
    Kind::PackReady(pb::PackReady { generation, node, ..Default::default() })
}

fn pack_cancel(generation: u64) -> Kind {
    let (why, asked_by) = ("not now".into(), "bob@desk".into());
    Kind::PackCancel(pb::PackCancel { generation, why, asked_by, pack: 0 })
}

/// Who asked for the pack that starts again.
fn again(state: &State) -> Option<&str> {
    state.pack_again().map(|again| again.asked_by.as_str())
}

fn oids(epoch: u64, below: u64) -> Kind {
    Kind::OidBlock(pb::OidBlock { epoch, below, from: 0 })
}

fn pause(paused: bool) -> Kind {
    Kind::Pause(pb::Pause { paused, asked_by: "ann@desk".into(), after: 0, until_wall_us: 0 })
}

#[test]
fn a_new_cluster_elects_its_first_master() {
    let mut trace = Trace::new();
    assert_eq!(trace.state.phase(), ElectionPhase::None);
    assert_eq!(trace.state.voters(), [1, 2, 3].map(NodeId));
    trace.no(elect(0, 1, first()), "not being fenced");
    trace.no(opened(0, 5), "does not wait");
    trace.no(oids(0, 100), "no master");
    trace.no(pack_start(2), "no master is serving");
    trace.no_on(Epoch(1), fence(2, Reason::Bootstrap), "decided in epoch 1, but the epoch is 0");
    trace.no(fence(0, Reason::Bootstrap), "cannot follow");
    trace.no(fence(u64::MAX, Reason::Bootstrap), "cannot follow");
    trace.no(fence(1, Reason::None), "unknown reason 0");

    trace.ok(fence(1, Reason::Bootstrap));
    assert_eq!(trace.state.phase(), ElectionPhase::Fencing { epoch: Epoch(1) });
    assert_eq!(trace.state.master(), None);
    trace.no(fence(1, Reason::Bootstrap), "cannot follow epoch 1");
    trace.no_on(Epoch(0), fence(2, Reason::Bootstrap), "decided in epoch 0");
    trace.no(elect(2, 1, first()), "epoch 2 is not being fenced");
    trace.no(oids(1, 100), "no master");

    trace.ok(elect(1, 1, first()));
    assert_eq!(trace.state.phase(), ElectionPhase::Elected { opened: false });
    assert_eq!(trace.state.master(), Some((NodeId(1), BootId(77))));
    assert_eq!(trace.state.generation().unwrap().base_hash, Chain([1; 20]));
    trace.no(elect(1, 2, first()), "epoch 1 is not being fenced");
    trace.no(pack_start(2), "no master is serving");
    trace.ok(oids(1, 100));

    trace.no(opened(2, 101), "does not wait");
    trace.no(opened(1, 100), "does not follow the floor");
    trace.ok(opened(1, 101));
    assert!(trace.state.is_open());
    assert_eq!(trace.state.opened_seq(), Some(Seq(101)));
    trace.no(opened(1, 102), "does not wait");
    assert_eq!(trace.history(), ["fence", "elect", "generation", "opened"]);
    let last = trace.state.history().next_back().unwrap();
    assert_eq!((last.number, last.clients_waited_us, last.node), (4, 1234, Some(NodeId(1))));
    trace.no(fence(2, Reason::Bootstrap), "has had a master before");
}

#[test]
fn an_epoch_has_one_master_and_late_commands_are_refused() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    // Two controllers fence on the same state: the second one is refused, and all its later commands.
    trace.ok(fence(2, Reason::MasterDead));
    trace.no_on(Epoch(1), fence(2, Reason::MasterSilent), "decided in epoch 1");
    trace.ok(elect(2, 2, first()));
    trace.no_on(Epoch(1), elect(2, 1, first()), "decided in epoch 1");
    trace.no(elect(2, 1, first()), "not being fenced");
    assert_eq!(trace.state.master().unwrap().0, NodeId(2));
    // The elected master does not open in time, and reports that it is open after a new epoch is fenced.
    trace.ok(fence(5, Reason::NotOpened));
    trace.no_on(Epoch(2), opened(2, 201), "decided in epoch 2");
    trace.no(opened(2, 201), "does not wait");
    assert!(!trace.state.is_open());
    assert_eq!(trace.state.mastership().unwrap().master, NodeId(2), "what was");
    trace.no(elect(2, 2, first()), "epoch 2 is not being fenced");
    trace.ok(elect(5, 1, first()));
    trace.ok(opened(5, 501));
}

#[test]
fn who_may_be_elected() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(fence(2, Reason::Promote));
    let mut with = |spoil: fn(&mut pb::Elect), why: &str| {
        let mut elect = elect_message(2, 1, first());
        spoil(&mut elect);
        trace.no(Kind::Elect(elect), why);
    };
    with(|it| it.master = 0, "node 0");
    with(|it| it.master = 4, "node 4 is not a member");
    with(|it| it.master = 3, "node 3 may not be master");
    with(|it| it.boot = 0, "no boot id");
    with(|it| it.voters = vec![2, 3], "not among the voters");
    with(|it| it.voters = vec![1, 2, 2], "not distinct");
    with(|it| it.voters = vec![1, 2, 3, 4], "node 4 cannot be a data voter");
    with(|it| it.reported = vec![1], "less than half");
    with(|it| it.floor = None, "no floor");
    with(|it| it.floor.as_mut().unwrap().tip = None, "no tip");
    with(|it| it.floor.as_mut().unwrap().base_hash = Bytes::new(), "0 bytes, not 20");
    with(|it| it.floor_holder = 9, "node 9 is not a member");
    with(|it| it.generation = None, "no generation");
    with(|it| it.generation.as_mut().unwrap().number = 2, "neither 1 nor being packed");
    with(|it| it.generation.as_mut().unwrap().number = 0, "numbered from 1");
    with(
        |it| it.generation.as_mut().unwrap().base_hash = bytes20(2),
        "differs from the agreed one",
    );
    with(|it| it.generation.as_mut().unwrap().base_hash = Bytes::new(), "0 bytes, not 20");
    let mut two = elect_message(2, 1, first());
    two.voters = vec![2, 1];
    trace.ok(Kind::Elect(two));
    assert_eq!(trace.state.mastership().unwrap().voters, [NodeId(1), NodeId(2)]);
    assert_eq!(trace.state.mastership().unwrap().generation.since_wall_us, 1004);
}

/// Regression: several elections whose masters never open,
/// each with other voters, lead to a majority that lacks committed data.
#[test]
fn elections_read_the_old_voters_until_the_new_ones_have_opened() {
    let with = |epoch, voters: &[u64], reported: &[u64]| {
        let (voters, reported) = (voters.to_vec(), reported.to_vec());
        Kind::Elect(pb::Elect { voters, reported, ..elect_message(epoch, 1, first()) })
    };
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(fence(2, Reason::Promote));
    trace.ok(with(2, &[1], &[1, 2]));
    trace.ok(fence(3, Reason::NotOpened));
    trace.no(opened(2, 201), "does not wait for its master");
    trace.no(with(3, &[1], &[1]), "less than half");
    trace.ok(with(3, &[1], &[1, 3]));
    assert_eq!(State::decode(&trace.state.encode()).unwrap().voters().len(), 3);
    trace.ok(opened(3, 301));
    trace.ok(fence(4, Reason::Promote));
    trace.no(with(4, &[1, 2, 3], &[2, 3]), "less than half");
    trace.ok(with(4, &[1, 2, 3], &[1]));
}

#[test]
fn a_pack_goes_through_to_the_switch() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.no(pack_seal(2, 105, 110), "no pack to generation 2");
    trace.no(pack_start(3), "does not follow 1");
    trace.no(pack_start(1), "does not follow 1");
    trace.ok(pack_start(2));
    trace.no(pack_start(2), "in progress");
    trace.no(pack_base(2, 7), "not sealed");
    trace.no(pack_ready(2, 2), "no base is agreed");
    trace.no(pack_seal(2, 110, 105), "not in order");
    trace.no(pack_seal(3, 105, 110), "no pack to generation 3");
    trace.ok(pack_seal(2, 105, 110));
    assert_eq!(trace.state.garbage_permille(), 755);
    trace.no(pack_seal(2, 105, 111), "sealed already");
    trace.no(pack_ready(2, 2), "no base is agreed");
    trace.ok(pack_base(2, 7));
    trace.no(pack_base(2, 7), "has already reported this base");
    trace.ok(pack_ready(2, 2));
    trace.no(pack_ready(2, 2), "already ready");
    trace.no(pack_ready(2, 4), "not a member");
    trace.no(pack_ready(2, 1), "node 1 has base");
    trace.ok(built(2, 1, 7));
    trace.ok(pack_ready(2, 1));
    assert_eq!(trace.state.pack().unwrap().ready.len(), 2);

    trace.ok(fence(2, Reason::GenerationSwitch));
    trace.no(pack_ready(2, 3), "the pack belongs to epoch 1, but the epoch is 2");
    trace.no(elect(2, 1, generation(2, 8, 105, 110)), "agreed as");
    trace.no(elect(2, 1, generation(2, 7, 104, 110)), "agreed as");
    trace.no(elect(2, 1, generation(2, 7, 105, 111)), "agreed as");
    let mut other_cut = generation(2, 7, 105, 110);
    other_cut.cut_chain = bytes20(8);
    trace.no(elect(2, 1, other_cut), "agreed as");
    trace.ok(elect(2, 1, generation(2, 7, 105, 110)));
    assert_eq!(trace.state.pack(), None);
    assert_eq!(trace.state.pack_again(), None);
    assert_eq!(trace.state.generation().unwrap().number, Generation(2));
    assert_eq!(trace.state.generation_record(Generation(1)).unwrap().base_hash, Chain([1; 20]));
    trace.no(pack_start(3), "no master is serving");
    trace.ok(opened(2, 201));
    trace.ok(pack_start(3));
    trace.no(pack_seal(3, 109, 200), "not in order after 110");
    let packs = ["pack start", "pack seal", "pack base", "fence", "elect", "generation", "opened"];
    assert_eq!(trace.history()[4..11], packs);
    let ended =
        trace.state.history().find(|it| it.kind_name == "generation" && it.number > 4).unwrap();
    let how = ": mark 0.0 s, build 0.0 s, switch 0.0 s; a file of 286.1 MiB became 4.0 KiB of packed data";
    assert!(ended.why.ends_with(how), "{}", ended.why);
    assert_eq!(trace.state.rested(), LastPackEnd { ended_wall_us: ended.wall_us, failed: false });
    let mut history = trace.state.history();
    assert!(history.any(|it| it.kind_name == "generation" && it.asked_by == "bob@desk"));
}

/// The root of the block hashes is agreed with the base hash and kept with the generation, even if the election is
/// proposed by an older version that does not know it.
#[test]
fn a_root_of_block_hashes_is_agreed_with_the_base() {
    let packed = |root: Bytes| {
        let mut trace = Trace::new();
        trace.mastership(1, first());
        trace.ok(pack_start(2));
        trace.ok(pack_seal(2, 105, 110));
        let Kind::PackBase(base) = pack_base(2, 7) else { unreachable!() };
        let short = pb::PackBase { block_root: Bytes::from_static(&[1; 19]), ..base.clone() };
        trace.no(Kind::PackBase(short), "19 bytes, not 20");
        trace.ok(Kind::PackBase(pb::PackBase { block_root: root, ..base }));
        trace.ok(fence(2, Reason::GenerationSwitch));
        trace
    };
    let record = |root: Bytes| {
        elect(2, 1, pb::GenerationRecord { block_root: root, ..generation(2, 7, 105, 110) })
    };
    let agreed = |trace: &Trace| {
        let state = State::decode(&trace.state.encode()).unwrap();
        assert_eq!(state, trace.state);
        state.generation().unwrap().block_root
    };
    let mut trace = packed(bytes20(4));
    trace.no(record(bytes20(5)), "agreed as");
    trace.ok(record(bytes20(4)));
    assert_eq!(agreed(&trace), Some(BlockRoot([4; 20])));
    let mut trace = packed(bytes20(4));
    trace.ok(record(Bytes::new()));
    assert_eq!(agreed(&trace), Some(BlockRoot([4; 20])));
    // No root was reported when the base was agreed, so a later one does not count.
    let mut trace = packed(Bytes::new());
    trace.ok(record(bytes20(4)));
    assert_eq!(agreed(&trace), None);
}

#[test]
fn any_other_election_cancels_the_pack_and_it_starts_again() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(pack_start(2));
    trace.ok(pack_seal(2, 105, 110));
    trace.ok(fence(2, Reason::MasterDead));
    assert!(trace.state.pack().is_some(), "a fence alone does not cancel it");
    trace.no(pack_base(2, 7), "the pack belongs to epoch 1, but the epoch is 2");
    trace.no(elect(2, 2, generation(2, 7, 105, 110)), "no agreed base");
    trace.ok(elect(2, 2, first()));
    assert_eq!((trace.state.pack(), again(&trace.state)), (None, Some("bob@desk")));
    trace.no(pack_base(2, 7), "no pack");
    trace.ok(opened(2, 201));
    trace.ok(pack_start(2));
    assert_eq!(trace.state.pack_again(), None);
    // The switch failed: the old generation is elected although the new one was complete.
    trace.ok(pack_seal(2, 205, 210));
    trace.ok(pack_base(2, 7));
    trace.ok(fence(3, Reason::GenerationSwitch));
    trace.ok(fence(4, Reason::MasterDead));
    trace.ok(elect(4, 1, first()));
    trace.ok(fence(5, Reason::MasterDead));
    trace.no(elect(5, 1, generation(2, 7, 205, 210)), "neither 1 nor being packed");
    assert_eq!(again(&trace.state), Some("bob@desk"));
    // A person cancels it.
    trace.no(pack_cancel(3), "no pack to generation 3");
    trace.ok(pack_cancel(2));
    assert_eq!(trace.state.pack_again(), None);
    trace.no(pack_cancel(2), "no pack to generation 2");
}

#[test]
fn a_pack_is_cancelled() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.no(pack_cancel(2), "no pack");
    trace.ok(pack_start(2));
    trace.no(pack_cancel(3), "no pack to generation 3");
    trace.ok(pack_cancel(2));
    assert_eq!((trace.state.pack(), trace.state.pack_again()), (None, None));
    trace.no(pack_seal(2, 105, 110), "no pack");
    trace.ok(pack_start(2));
}

#[test]
fn the_oid_limit_only_grows_and_only_in_its_own_epoch() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(oids(1, 1000));
    trace.no(oids(1, 1000), "does not raise");
    trace.no(oids(1, 999), "does not raise");
    trace.no(oids(1, u64::MAX), "does not raise");
    trace.ok(fence(2, Reason::MasterDead));
    trace.no_on(Epoch(1), oids(1, 2000), "decided in epoch 1");
    trace.no(oids(2, 2000), "no master");
    trace.ok(elect(2, 2, first()));
    trace.no(oids(1, 2000), "epoch 1 has no master");
    trace.ok(oids(2, 2000));
    assert_eq!(trace.state.oid_limit(), Oid(2000));
}

#[test]
fn a_disk_is_bound_to_its_node_for_good() {
    let mut trace = Trace::new();
    trace.ok(up(1, 0xaa));
    assert_eq!(trace.state.member(NodeId(1)).unwrap().disk_uuid, Some([0xaa; 16]));
    assert_eq!(trace.state.member_by_name("n1").unwrap().peer, "elsewhere:1");
    trace.ok(up(1, 0xaa));
    assert_eq!(trace.history(), ["member up"]);
    trace.no(up(2, 0xaa), "node 2 reports the disk of node 1");
    trace.no(up(4, 0xbb), "node 4 is not a member");
    trace.no_on(Epoch(1), up(2, 0xbb), "decided in epoch 1");
    for _ in 0..3 {
        let applied = trace.apply_on(Epoch(0), up(1, 0xcc));
        assert_matches!(
            applied,
            ApplyOutcome::Refused(why) if why.reason.0.contains("another disk")
        );
    }
    assert_eq!(trace.history(), ["member up", "member refused"], "once");
    let Kind::MemberUp(mut renamed) = up(2, 0xbb) else { unreachable!() };
    renamed.member.as_mut().unwrap().name = "n1".into();
    trace.no(Kind::MemberUp(renamed), "node 2 reports the name of node 1");
    let Kind::MemberUp(mut bare) = up(2, 0xbb) else { unreachable!() };
    bare.member.as_mut().unwrap().disk_uuid = Bytes::new();
    trace.no(Kind::MemberUp(bare), "does not report its disk");
    trace.no(Kind::MemberUp(pb::MemberUp { member: None }), "no member");
}

#[test]
fn pause_and_settings_in_any_phase() {
    let mut trace = Trace::new();
    let setting = |name: &str, value: &str| {
        let (name, value) = (name.to_string(), value.to_string());
        Kind::Setting(pb::Setting { name, value, asked_by: "ann@desk".into(), after: 0 })
    };
    trace.ok(pause(true));
    trace.no(pause(true), "paused already");
    trace.ok(fence(1, Reason::Bootstrap));
    trace.ok(pause(false));
    trace.no(pause(false), "not paused");
    trace.ok(setting("pack.rate", "10MiB"));
    assert_eq!(trace.state.setting("pack.rate"), Some("10485760"), "kept in its canonical form");
    trace.no_on(Epoch(0), setting("pack.rate", "1"), "decided in epoch 0");
    trace.no(setting("pack.rate", "10485760"), "10MiB already");
    trace.no(setting("pack.rate", "fast"), "a number of bytes");
    trace.no(setting("pack.rate", &"9".repeat(TEXT_BYTES_MAX + 1)), "too long");
    trace.no(setting("pack.colour", "red"), "the settings are pack.garbage_share, ");
    trace.ok(setting("pack.rate", "default"));
    assert_eq!(trace.state.setting("pack.rate"), None);
    trace.no(setting("pack.rate", "default"), "default already");
    let last = trace.state.history().next_back().unwrap();
    assert_eq!((last.kind_name.as_str(), last.asked_by.as_str()), ("setting", "ann@desk"));
    assert_eq!(last.why, "pack.rate = default, was 10MiB");
}

#[test]
fn history_and_generations_have_limits() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    for number in 2..=70 {
        let epoch = number;
        trace.ok(pack_start(number));
        trace.ok(pack_seal(number, 10 * number, 10 * number));
        trace.ok(pack_base(number, 7));
        trace.mastership(epoch, generation(number, 7, 10 * number, 10 * number));
    }
    assert_eq!(trace.state.generations().count(), GENERATIONS_MAX);
    assert_eq!(trace.state.generations().next().unwrap().number, Generation(7));
    assert_eq!(trace.state.history().count(), HISTORY_MAX);
    let newest = trace.state.history().next_back().unwrap().number;
    assert_eq!(newest, 4 + 69 * 7);
    let long = "é".repeat(TEXT_BYTES_MAX);
    let Kind::PackStart(mut start) = pack_start(71) else { unreachable!() };
    start.asked_by = long;
    trace.ok(Kind::PackStart(start));
    assert_eq!(trace.state.pack().unwrap().asked_by, "é".repeat(TEXT_BYTES_MAX / 2));
}

#[test]
fn invalid_bytes_are_refused() {
    let mut state = State::new((1..=3).map(member));
    let refused = state.apply_bytes(4, b"\xff\xff");
    assert_matches!(refused, ApplyOutcome::Refused(why) if why.reason.0.contains("not a command"));
    let empty = state.apply_bytes(5, b"");
    assert_matches!(empty, ApplyOutcome::Refused(why) if why.reason.0.contains("unknown kind"));
    assert_eq!(state.applied(), 5);
}

#[test]
#[should_panic(expected = "command 4 after command 4")]
fn a_command_is_not_applied_twice() {
    let mut state = State::new((1..=3).map(member));
    state.apply_bytes(4, b"");
    state.apply_bytes(4, b"");
}

#[test]
fn invalid_snapshots_are_refused() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    let good = trace.state.encode();
    let spoilt = |spoil: fn(&mut pb::ControlState)| {
        let mut state = pb::ControlState::decode(&good[..]).unwrap();
        spoil(&mut state);
        State::decode(&state.encode_to_vec()).unwrap_err().to_string()
    };
    assert!(spoilt(|it| it.format = 2).contains("newer version"));
    assert!(
        spoilt(|it| it.command_level = crate::control::COMMAND_LEVEL + 1).contains("newer version")
    );
    assert!(spoilt(|it| it.members[0].id = 0).contains("node 0"));
    assert!(spoilt(|it| it.members[0].role = "king".into()).contains("king"));
    assert!(spoilt(|it| it.generations[0].base_hash = Bytes::new()).contains("20"));
    assert!(spoilt(|it| it.mastership.as_mut().unwrap().floor = None).contains("floor"));
    assert!(spoilt(|state| state.epoch = 1 << 62).contains("impossibly large"));
    assert!(spoilt(|state| state.decisions = u64::MAX).contains("impossibly large"));
    assert!(spoilt(|state| state.oid_limit = u64::MAX).contains("oid limit"));
    // The start of the next pack would have panicked, since an open master always has a generation.
    assert!(spoilt(|state| state.generations.clear()).contains("generation"));
    assert!(State::decode(&good[..good.len() - 1]).is_err());
    assert!(State::decode(b"").is_err());
}

/// Regression: the next election did not count node 1, and the others were restarted. So no
/// node knew what node 1 had promised when it returned with an older disk.
#[test]
fn a_promise_that_was_counted_is_remembered_over_elections_without_that_node() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    assert_eq!(trace.promises(), [1, 1, 0]);
    trace.ok(fence(2, Reason::MasterDead));
    let without = pb::Elect { reported: vec![2, 3, 9], ..elect_message(2, 1, first()) };
    trace.ok(Kind::Elect(without));
    assert_eq!(trace.promises(), [1, 2, 2]);
    assert_eq!(trace.state.promise_of(NodeId(9)), Epoch(0), "no member");

    // The state of an older version knows only the promises of its newest election.
    let mut old = pb::ControlState::decode(&trace.state.encode()[..]).unwrap();
    old.promises.clear();
    let old = State::decode(&old.encode_to_vec()).unwrap();
    assert_eq!([1, 2, 3].map(|id| old.promise_of(NodeId(id)).0), [0, 2, 2]);
    for nonsense in [(9, 1), (1, 3)] {
        let mut made = pb::ControlState::decode(&trace.state.encode()[..]).unwrap();
        made.promises.extend([nonsense]);
        assert!(State::decode(&made.encode_to_vec()).is_err(), "{nonsense:?}");
    }
}

/// Regression: the seal of a cancelled pack arrived 2.3 s late and was taken for that of the next pack in the same
/// epoch. Objects that clients had linked in between were dropped.
#[test]
fn commands_for_a_cancelled_pack_do_not_affect_the_next_one() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    let start = trace.now(pack_start(2));
    let first_id = trace.state.pack().unwrap().id;
    let seal = complete_legacy_command(&trace.state, pack_seal(2, 105, 110));
    let cancel = trace.now(pack_cancel(2));
    trace.late(&start, "another pack was started, ended or cancelled");
    trace.ok(pack_start(2));
    assert!(trace.state.pack().unwrap().id > first_id);
    let is_of = format!("the command is for pack {first_id}, but pack ");
    trace.late(&seal, &is_of);
    trace.late(&cancel, &format!("the request was to cancel pack {first_id}"));
    let seal = trace.now(pack_seal(2, 111, 112));
    let base = trace.now(pack_base(2, 7));
    let ready = trace.now(pack_ready(2, 2));
    let switch = complete_legacy_command(&trace.state, fence(2, Reason::GenerationSwitch));
    trace.ok(pack_cancel(2));
    trace.late(&switch, "but none is in progress");
    trace.ok(pack_start(2));
    for late in [&seal, &base, &ready] {
        trace.late(late, "the command is for pack ");
    }
    trace.late(&switch, "the switch is for pack ");
    let nameless = |kind: &Kind| match kind.clone() {
        Kind::PackSeal(it) => Kind::PackSeal(pb::PackSeal { pack: 0, ..it }),
        Kind::PackBase(it) => Kind::PackBase(pb::PackBase { pack: 0, ..it }),
        Kind::PackCancel(it) => Kind::PackCancel(pb::PackCancel { pack: 0, ..it }),
        other => other,
    };
    for command in [&seal, &base, &cancel] {
        trace.late(&nameless(command), "does not say which pack");
    }
}

/// A pack that is due to start again has an identity as well: a cancel names it, and a start that was decided before
/// the cancel is refused.
#[test]
fn a_pack_that_will_start_again_can_be_cancelled() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(pack_start(2));
    let id = trace.state.pack().unwrap().id;
    trace.mastership(2, first());
    assert_eq!(trace.state.pack_again().map(|again| again.id), Some(id));
    let again = complete_legacy_command(&trace.state, pack_start(2));
    let cancel = complete_legacy_command(&trace.state, pack_cancel(2));
    trace.ok(pack_cancel(2));
    trace.late(&again, "since this one was asked for");
    trace.ok(pack_start(2));
    trace.late(&cancel, "is in progress now");
}

#[test]
fn a_late_change_of_a_setting_or_of_oids_is_refused() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    let paused = trace.now(pause(true));
    trace.ok(pause(false));
    trace.late(&paused, "packmaster status");
    let set = |value: &str| {
        let (name, value, asked_by) = ("pack.rate".into(), value.into(), "ann@desk".into());
        Kind::Setting(pb::Setting { name, value, asked_by, after: 0 })
    };
    let first_rate = trace.now(set("1000"));
    trace.ok(set("2000"));
    trace.late(&first_rate, "packmaster ctl config show");
    let block = complete_legacy_command(&trace.state, oids(1, 5000));
    trace.ok(oids(1, 1000));
    trace.late(&block, "decided on oid limit 0, but it is 1000");
}

/// The first base was wrong. Two equal ones outvote it; the node that built it is no longer ready, and the history
/// names it.
#[test]
fn two_equal_bases_outvote_the_first_one() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(pack_start(2));
    trace.ok(pack_seal(2, 105, 110));
    trace.ok(built(2, 2, 8));
    let ready = trace.now(pack_ready(2, 2));
    trace.ok(built(2, 3, 7));
    let pack = trace.state.pack().unwrap();
    assert_eq!(
        (pack.base_hash, pack.count_builders_of(&pack.agreed_base().unwrap())),
        (Some(Chain([8; 20])), 1)
    );
    assert!(pack.has_disputed_base(NodeId(3)) && !pack.is_outvoted(NodeId(3)));
    trace.no(pack_ready(2, 3), "node 3 has base");
    trace.ok(built(2, 1, 7));
    let pack = trace.state.pack().unwrap();
    assert_eq!(pack.base_hash, Some(Chain([7; 20])));
    assert!(
        pack.ready.is_empty() && pack.is_outvoted(NodeId(2)) && !pack.has_disputed_base(NodeId(3))
    );
    let odd: Vec<NodeId> = trace.state.outvoted_builds().map(|(node, _)| node).collect();
    assert_eq!(odd, [NodeId(2)]);
    let told = trace.state.history().next_back().unwrap();
    assert_eq!((told.kind_name.as_str(), told.node), ("pack base outvoted", Some(NodeId(2))));
    assert!(
        told.why.contains("n1 and n3 built") && told.why.contains("memory of n2"),
        "{}",
        told.why
    );
    trace.late(&ready, "node 2 has base");
    trace.ok(pack_ready(2, 1));
    trace.ok(pack_ready(2, 3));
    trace.ok(fence(2, Reason::GenerationSwitch));
    trace.no(built(2, 1, 8), "the pack belongs to epoch 1, but the epoch is 2");
    trace.ok(elect(2, 1, generation(2, 7, 105, 110)));
    trace.ok(opened(2, 201));
    // In the next pack it builds the same base as the others.
    trace.ok(pack_start(3));
    trace.ok(pack_seal(3, 205, 210));
    trace.ok(built(3, 2, 9));
    assert_eq!(trace.state.outvoted_builds().count(), 1, "nobody else has built it yet");
    trace.ok(built(3, 3, 9));
    assert_eq!(trace.state.outvoted_builds().count(), 0);
}

/// However often a broken node reports a base, it has one vote.
#[test]
fn one_node_cannot_outvote_another() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(pack_start(2));
    trace.ok(pack_seal(2, 105, 110));
    trace.ok(built(2, 2, 7));
    for base in [8, 9, 8] {
        trace.ok(built(2, 3, base));
        trace.no(built(2, 3, base), "has already reported this base");
    }
    assert_eq!(trace.state.pack().unwrap().base_hash, Some(Chain([7; 20])));
    assert_eq!(trace.state.outvoted_builds().count(), 0, "nobody knows which is right");
    trace.ok(built(2, 1, 7));
    assert!(trace.state.pack().unwrap().is_outvoted(NodeId(3)));
}

/// A pack in the state of an older version has no id. It gets one, and can be cancelled by it.
#[test]
fn an_older_program_s_pack_gets_an_identity() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace.ok(pack_start(2));
    let mut old = pb::ControlState::decode(&trace.state.encode()[..]).unwrap();
    old.pack.as_mut().unwrap().id = 0;
    (old.packs_changed, old.pack_again, old.pack_again_id) = (0, "ann".into(), 0);
    let mut state = State::decode(&old.encode_to_vec()).unwrap();
    assert_ne!(state.pack().unwrap().id, PackId(0));
    assert_ne!(state.pack_again().unwrap().id, PackId(0));
    let cancel =
        command(state.epoch(), 1, NodeId(1), complete_legacy_command(&state, pack_cancel(2)));
    assert_eq!(state.apply(trace.index + 1, &cancel), ApplyOutcome::Changed);
    assert_eq!((state.pack(), state.pack_again()), (None, None));
}

/// No cluster has so many transactions or bytes. Such numbers in a seal or an `Opened` come from a fault.
#[test]
fn impossibly_large_numbers_are_refused() {
    let mut trace = Trace::new();
    trace.ok(fence(1, Reason::Bootstrap));
    trace.ok(elect(1, 1, first()));
    trace.no(opened(1, COUNTER_MAX), "does not follow the floor");
    trace.ok(opened(1, 101));
    trace.ok(pack_start(2));
    trace.no(pack_seal(2, 105, COUNTER_MAX), "impossibly large");
    trace.no(pack_seal(2, 105, 104), "not in order");
    let Kind::PackSeal(good) = pack_seal(2, 105, 110) else { panic!("a seal") };
    for bad in [
        pb::PackSeal { dead_count: u64::MAX, ..good.clone() },
        pb::PackSeal { file_bytes: u64::MAX, ..good.clone() },
        pb::PackSeal { kept_bytes: u64::MAX, ..good.clone() },
        pb::PackSeal { tail_bytes: u64::MAX, ..good.clone() },
    ] {
        trace.no(Kind::PackSeal(bad), "impossibly large");
    }
    trace.ok(Kind::PackSeal(good));
    trace.no(fence(u64::MAX, Reason::MasterDead), "cannot follow");
    trace.no(oids(1, u64::MAX), "does not raise");
}

/// Regression, with a data directory of 0.1.0: its seals and bases named no pack. They were refused when its log
/// was read again, and so was everything that depended on them.
#[test]
fn a_log_of_a_program_without_identities_comes_to_the_same_state() {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    let mut earlier = |kind: Kind| {
        trace.index += 1;
        let mut command = command(trace.state.epoch(), 1000 + trace.index, NodeId(1), kind);
        command.format = 0;
        assert_eq!(trace.state.apply(trace.index, &command), ApplyOutcome::Changed, "{command:?}");
    };
    earlier(oids(1, 1000));
    earlier(pause(true));
    earlier(pause(false));
    earlier(pack_start(2));
    earlier(pack_cancel(2));
    earlier(pack_start(2));
    earlier(pack_seal(2, 105, 110));
    earlier(pack_base(2, 7));
    earlier(pack_ready(2, 2));
    earlier(pack_ready(2, 3));
    earlier(fence(2, Reason::GenerationSwitch));
    earlier(elect(2, 1, generation(2, 7, 105, 110)));
    earlier(opened(2, 201));
    assert_eq!(trace.state.generation().unwrap().number, Generation(2));
    assert!(trace.state.pack().is_none() && trace.state.is_open());
}

fn added(id: u64, after: u64) -> Kind {
    let disk_uuid = vec![id as u8 + 100; 16].into();
    let member = pb::Member {
        id,
        name: format!("n{id}"),
        disk_uuid,
        role: "voter".into(),
        may_be_master: true,
        ..pb::Member::default()
    };
    let member = Some(member);
    Kind::MemberAdded(pb::MemberAdded {
        member,
        asked_by: "ann".into(),
        after,
        ..Default::default()
    })
}

fn step(node: u64, role: pb::MemberRole, after: u64) -> Kind {
    Kind::MemberStep(pb::MemberStep { node, role: role.into(), after })
}

#[test]
fn members_change_one_after_the_other_and_ids_are_never_used_again() {
    use pb::MemberRole::{NoMember, RaftLearner, RaftVoter};
    let mut trace = Trace::new();
    trace.no(added(4, 0), "has not had its first election");
    trace.no(step(3, RaftVoter, 0), "no master is serving");
    trace.mastership(1, first());
    trace.no(added(3, 0), "give n3 the id 4");
    trace.ok(added(4, 0));
    trace.no(added(5, 0), "changed by another request");
    let changed = |trace: &Trace| trace.state.members_changed();
    assert_eq!(trace.state.raft_voters().len(), 3);
    assert_eq!(trace.state.raft_learners(), [NodeId(4)]);
    trace.no(step(4, NoMember, changed(&trace)), "not the time for this step");
    trace.ok(step(4, RaftVoter, changed(&trace)));
    assert_eq!(trace.state.raft_voters().len(), 4);
    let after = changed(&trace);
    trace.ok(Kind::MemberLeaves(pb::MemberLeaves { node: 4, after, ..Default::default() }));
    trace.no(step(4, RaftVoter, changed(&trace)), "not the time for this step");
    trace.ok(step(4, RaftLearner, changed(&trace)));
    trace.ok(step(4, NoMember, changed(&trace)));
    assert!(trace.state.member(NodeId(4)).is_none());
    trace.no(added(4, changed(&trace)), "give n4 the id 5");

    // A snapshot of 0.9.0 has the removed name only in its history.
    let older = pb::ControlState { former_names: Vec::new(), ..trace.state.to_protobuf() };
    for state in [&trace.state, &State::from_protobuf(older).unwrap()] {
        assert_eq!(["n4", "n9"].map(|name| state.former_owner_of(name)), [Some(NodeId(4)), None]);
    }
}

#[test]
fn a_replaced_disk_is_named_and_only_the_new_one_counts() {
    let mut trace = Trace::new();
    trace.ok(up(2, 2));
    let replaced = |was: u8, disk: u8| {
        let (was, disk_uuid) = (vec![was; 16].into(), vec![disk; 16].into());
        Kind::DiskReplaced(pb::DiskReplaced { node: 2, was, disk_uuid, ..Default::default() })
    };
    trace.ok(replaced(2, 9));
    trace.no(replaced(2, 8), "replaced by another request");
    assert_eq!(trace.state.member(NodeId(2)).unwrap().disk_uuid, Some([9; 16]));
    trace.ok(up(1, 1));
    trace.no(replaced(9, 1), "belongs to n1");
}

mod maintenance;
mod member_set;

#[test]
fn a_user_whose_name_begins_like_automatic_is_a_person() {
    use crate::control::Requester;
    for (text, requester) in [
        ("automatic", Requester::Cluster(None)),
        ("automatic, the file has doubled", Requester::Cluster(Some("the file has doubled"))),
        ("automatic-deploy@web1", Requester::Named("automatic-deploy@web1")),
        ("ann, automatic", Requester::Named("ann, automatic")),
    ] {
        assert_eq!(Requester::of(text), requester);
        assert_eq!(requester.to_string(), text);
    }
}
