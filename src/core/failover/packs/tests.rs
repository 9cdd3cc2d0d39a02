//! Tests of the leader's decisions about packs: each sets the state and the heartbeats, and checks what follows.

use std::assert_matches;

use packmaster_proto::control::{self as pb, DamageContent, PackStart, Reason};

use super::super::fixture::{ControllerFixture, bytes20};
use super::*;
use crate::policy::pack_start::{Purpose, Start};

const HOUR_US: u64 = 3_600_000_000;

impl ControllerFixture {
    /// Returns who asked for the pack, if one is proposed.
    fn started(&mut self) -> Option<String> {
        self.controller.on_state_changed();
        self.decide().into_iter().find_map(|decision| match decision {
            ControllerAction::Propose(Kind::PackStart(start)) => Some(start.asked_by),
            _ => None,
        })
    }

    /// The nodes that are told to build.
    fn turns(&mut self) -> Vec<u64> {
        let decisions = self.decide().into_iter();
        let turn = decisions.filter_map(|decision| match decision {
            ControllerAction::PackTurn { node, .. } => Some(node.0),
            _ => None,
        });
        turn.collect()
    }

    pub(crate) fn start_pack(&mut self) {
        let start = PackStart { generation: 2, asked_by: "ann".into(), after: 0 };
        self.ok(Kind::PackStart(start));
    }

    pub(crate) fn seal(&mut self) {
        let cut_chain = bytes20(9);
        self.ok(Kind::PackSeal(pb::PackSeal { generation: 2, cut_chain, ..Default::default() }));
    }

    fn ready(&mut self, node: u64) {
        self.built(node, 7);
        self.says_ready(node, 7);
    }

    fn says_ready(&mut self, node: u64, base: u8) {
        self.ok(Kind::PackReady(pb::PackReady { generation: 2, node, ..Default::default() }));
        let progress = reported_progress(self, "ready", 0);
        self.heartbeat_mut(node).pack =
            progress.map(|it| pb::PackProgress { base_hash: bytes20(base), ..it });
    }

    pub(crate) fn built(&mut self, node: u64, base: u8) {
        let base_hash = bytes20(base);
        let base = pb::PackBase { generation: 2, base_hash, node, ..Default::default() };
        self.ok(Kind::PackBase(base));
    }

    fn cancel(&mut self) {
        let (why, asked_by) = ("a node failed".into(), "automatic".into());
        self.ok(Kind::PackCancel(PackCancel { generation: 2, why, asked_by, pack: 0 }));
    }
}

/// Progress in the first pack of a fixture.
fn reported_progress(
    fixture: &ControllerFixture,
    phase: &str,
    done_bytes: u64,
) -> Option<pb::PackProgress> {
    let pack = fixture.state.pack().unwrap().id.0;
    let phase = phase.into();
    Some(pb::PackProgress { generation: 2, pack, phase, done_bytes, ..Default::default() })
}

impl ControllerFixture {
    fn fails(&mut self, node: u64, phase: &str) {
        self.heartbeat_mut(node).pack = reported_progress(self, phase, 0);
    }

    fn builds(&mut self, node: u64, done_bytes: u64) {
        self.heartbeat_mut(node).pack = reported_progress(self, "build", done_bytes);
    }
}

#[test]
fn the_garbage_share_asks_for_a_pack() {
    let mut fixture = ControllerFixture::new();
    assert_eq!(fixture.started(), None, "off by default");
    fixture.apply_setting("pack.garbage_share", "50");
    assert_eq!(fixture.started(), None, "it is 0 %");
    fixture.heartbeat_mut(2).garbage_bytes = 1 << 30;
    assert_eq!(fixture.started(), None, "the master's word counts");
    fixture.heartbeat_mut(1).garbage_bytes = 560 << 20;
    assert_eq!(fixture.started().as_deref(), Some("automatic, garbage share 54 % >= 50 %"));
}

fn report_damage(fixture: &mut ControllerFixture, contents: [DamageContent; 3]) {
    for (id, content) in (1..).zip(contents) {
        let beat = fixture.heartbeat_mut(id);
        let generation = beat.position.as_ref().map_or(0, |position| position.generation);
        let bad = pb::BadBlocks { generation, content: content.into(), ..Default::default() };
        beat.rot = Some(Box::new(pb::Rot { bad: vec![bad], ..Default::default() }));
    }
}

#[test]
fn damaged_garbage_asks_for_a_pack() {
    use DamageContent::{Examining, Garbage, Needed, NotExamined};
    let cases = [
        ([Garbage, Garbage, NotExamined], true, true),
        ([Garbage, Examining, Needed], false, true),
        ([Needed, Garbage, Garbage], false, true),
    ];
    for (contents, starts, is_permitted) in cases {
        let mut fixture = ControllerFixture::new();
        report_damage(&mut fixture, contents);
        assert_eq!(fixture.started(), None, "a repair may still come");
        fixture.advance_us(2_000_000);
        assert_eq!(fixture.started().is_some(), starts, "{contents:?}");
        assert_eq!(
            fixture.with_view(|_, view| view.pack_facts().check_start(Purpose::Pack).is_ok()),
            is_permitted,
            "{contents:?}"
        );
    }
}

#[test]
fn the_bytes_since_the_last_pack_ask_for_a_pack() {
    let mut fixture = ControllerFixture::new();
    fixture.apply_setting("pack.bytes", "1000");
    fixture.heartbeat_mut(1).tail_bytes = 999;
    assert_eq!(fixture.started(), None);
    fixture.heartbeat_mut(1).tail_bytes = 1000;
    let asked = fixture.started();
    assert_eq!(asked.as_deref(), Some("automatic, 1000 bytes since the last pack >= 1000"));
}

fn due() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    fixture.apply_setting("pack.garbage_share", "50");
    fixture.heartbeat_mut(1).garbage_bytes = 560 << 20;
    fixture
}

#[test]
fn no_automatic_pack_outside_its_hours_while_paused_or_after_an_election() {
    let mut fixture = due();
    fixture.apply_setting("pack.hours", "22-3");
    assert_eq!(fixture.started(), None, "it is three");
    fixture.apply_setting("pack.hours", "3-4");
    fixture.ok(Kind::Pause(pb::Pause {
        paused: true,
        asked_by: "ann".into(),
        after: 0,
        until_wall_us: 0,
    }));
    let waits: Vec<ControllerAction> = fixture.decide();
    assert_matches!(
        &waits[..],
        [ControllerAction::PackWaits { why_blocked: why, .. }] if why.contains("ctl resume")
    );
    assert_eq!(fixture.decide(), [], "said once");
    fixture.ok(Kind::Pause(pb::Pause {
        paused: false,
        asked_by: "ann".into(),
        after: 0,
        until_wall_us: 0,
    }));
    assert!(fixture.started().is_some());
    fixture.elect_node_1_in_epoch(2);
    assert_eq!(fixture.started(), None);
    fixture.advance_us(2_000_000);
    assert!(fixture.started().is_some());
}

#[test]
fn no_automatic_pack_soon_after_the_last_one() {
    let mut fixture = due();
    fixture.apply_setting("pack.min_distance", "2h");
    fixture.start_pack();
    fixture.cancel();
    fixture.decide();
    fixture.advance_us(2 * HOUR_US - 1_000_000);
    assert_eq!(fixture.started(), None);
    // The wall clock may jump; this leader uses its monotonic clock.
    fixture.now.wall_us += 50 * HOUR_US;
    assert_eq!(fixture.started(), None);
    fixture.now.wall_us -= 90 * HOUR_US;
    fixture.advance_us(1_000_000);
    assert!(fixture.started().is_some());
}

#[test]
fn a_new_leader_uses_the_wall_clock_within_limits() {
    let mut fixture = due();
    fixture.apply_setting("pack.min_distance", "2h");
    fixture.start_pack();
    fixture.cancel();
    fixture.advance_us(3 * HOUR_US);
    fixture.controller = Controller::default();
    fixture.decide();
    fixture.advance_us(2_000_000);
    assert!(fixture.started().is_some(), "it has been three hours, and this leader has settled");
    // By this leader's wall clock, the last pack ended in the future.
    fixture.now.wall_us -= 1000 * HOUR_US;
    fixture.controller = Controller::default();
    fixture.decide();
    fixture.advance_us(2 * HOUR_US - 1_000_000);
    assert_eq!(fixture.started(), None);
    fixture.advance_us(1_000_000);
    assert!(fixture.started().is_some());
}

#[test]
fn no_automatic_pack_soon_after_a_failed_one() {
    let mut fixture = due();
    fixture.apply_setting("pack.min_distance", "0s");
    fixture.start_pack();
    fixture.cancel();
    fixture.decide();
    fixture.advance_us(599_000_000);
    assert_eq!(fixture.started(), None);
    fixture.advance_us(1_000_000);
    assert!(fixture.started().is_some());
}

#[test]
fn a_pack_that_an_election_cancelled_starts_again_in_its_hours() {
    let mut fixture = due();
    fixture.apply_setting("pack.hours", "3-4");
    let asked_by = fixture.started().unwrap();
    fixture.ok(Kind::PackStart(PackStart { generation: 2, asked_by: asked_by.clone(), after: 0 }));
    fixture.elect_node_1_in_epoch(2);
    fixture.decide();
    fixture.advance_us(2_000_000);
    assert_eq!(fixture.started(), Some(asked_by), "the distance between packs is not meant for it");
    fixture.advance_us(HOUR_US);
    assert_eq!(fixture.started(), None);
    fixture.advance_us(23 * HOUR_US);
    assert!(fixture.started().is_some());
}

#[test]
fn slaves_build_one_by_one_and_the_master_last() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    assert_eq!(fixture.turns(), [0; 0], "it is being marked");
    fixture.seal();
    assert_eq!(fixture.turns(), [2]);
    assert_eq!(fixture.turns(), [0; 0]);
    fixture.advance_us(100_000);
    assert_eq!(fixture.turns(), [2], "told again: it may have been lost");
    fixture.ready(2);
    assert_eq!(fixture.turns(), [3]);
    fixture.ready(3);
    assert_eq!(fixture.turns(), [1]);
    fixture.ready(1);
    let decisions = fixture.decide();
    assert!(
        matches!(&decisions[..], [ControllerAction::Propose(Kind::Fence(fence))]
            if fence.reason() == Reason::GenerationSwitch && fence.target == 1),
        "{decisions:?}"
    );
}

#[test]
fn as_many_nodes_build_at_once_as_the_setting_allows() {
    let mut fixture = ControllerFixture::new();
    fixture.apply_setting("pack.builders", "3");
    fixture.start_pack();
    fixture.seal();
    assert_eq!(fixture.turns(), [2, 3], "the master is the last in any case");
    fixture.ready(3);
    fixture.ready(2);
    assert_eq!(fixture.turns(), [1]);
}

#[test]
fn others_do_not_wait_for_a_node_without_progress() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    fixture.builds(2, 1);
    assert_eq!(fixture.turns(), [2]);
    fixture.advance_us(9_000_000);
    fixture.builds(2, 2);
    assert_eq!(fixture.turns(), [2], "slow, and going on");
    fixture.advance_us(10_000_000);
    assert_eq!(fixture.turns(), [2, 3], "it keeps its turn");
    fixture.ready(3);
    assert_eq!(fixture.turns(), [1]);
}

#[test]
fn a_pack_that_cannot_succeed_is_cancelled() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    fixture.fails(3, "failed: its disk");
    assert_eq!(fixture.turns(), [2], "a majority is left");
    fixture.fails(1, "failed: another base");
    let decisions = fixture.decide();
    let [ControllerAction::Propose(Kind::PackCancel(cancel))] = &decisions[..] else {
        panic!("{decisions:?}");
    };
    let why = "2 of 3 nodes could not build the new generation \
        (n1: another base; n3: its disk)";
    assert_eq!(cancel.why, why);
}

/// Regression: one node was dead, another had no disk space, and the third had built. No node could build, and the
/// pack stayed forever, while commits that referred to its dead objects were refused.
#[test]
fn a_pack_that_no_remaining_node_can_build_is_cancelled() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    let third = fixture.beats.remove(&NodeId(3)).unwrap();
    fixture.fails(2, "failed: no space");
    assert_eq!(fixture.turns(), [1]);
    fixture.ready(1);
    assert_eq!(fixture.decide(), []);
    fixture.advance_us(9_000_000);
    assert_eq!(fixture.decide(), []);
    // The third node may return in time, but quarantined.
    fixture.beats.insert(NodeId(3), third);
    assert_eq!(fixture.turns(), [3]);
    fixture.advance_us(9_000_000);
    fixture.heartbeat_mut(3).quarantined = Some("its disk has forgotten".into());
    fixture.decide();
    fixture.advance_us(9_999_000);
    assert!(cancelled(&mut fixture).is_none());
    fixture.beats.remove(&NodeId(3));
    fixture.advance_us(1000);
    let why = "1 of 3 nodes have built the new generation, and no other node can build it (n2: no space; n3 \
               does not take part)";
    assert_eq!(cancelled(&mut fixture).as_deref(), Some(why));
}

/// The reason, if the pack is cancelled.
fn cancelled(fixture: &mut ControllerFixture) -> Option<String> {
    fixture.decide().into_iter().find_map(|decision| match decision {
        ControllerAction::Propose(Kind::PackCancel(cancel)) => Some(cancel.why),
        _ => None,
    })
}

#[test]
fn impossible_packs_are_refused_with_the_reason() {
    let mut fixture = ControllerFixture::new();
    let why = |spoil: &dyn Fn(&mut ControllerFixture)| {
        let mut fixture = ControllerFixture::new();
        spoil(&mut fixture);
        fixture
            .with_view(|_, view| view.pack_facts().check_start(Purpose::Pack))
            .unwrap_err()
            .to_string()
    };
    assert!(
        why(&|it| it.heartbeat_mut(3).free_bytes = 1 << 30)
            .starts_with("n3 has 1.0 GiB free and needs")
    );
    assert!(why(&ControllerFixture::start_pack).contains("a pack to generation 2 is in progress"));
    let pause =
        Kind::Pause(pb::Pause { paused: true, asked_by: "ann".into(), after: 0, until_wall_us: 0 });
    assert!(why(&|it| it.ok(pause.clone())).contains("ctl resume"));
    let alone = why(&|it| {
        it.heartbeat_mut(2).in_step = false;
        it.heartbeat_mut(3).in_step = false;
    });
    assert!(alone.starts_with("too few nodes are in sync: only 1 of 3"), "{alone}");
    assert_eq!(
        fixture.with_view(|_, view| view.pack_facts().check_start(Purpose::Pack)),
        Ok(Start::Now)
    );
}

/// A pack is sealed, and the setting asks the master to hand over.
fn handing_over() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    fixture.apply_setting("pack.master", "hand_over");
    fixture
}

/// The slaves have built and the master has not: it is told to hold commits until the heir has all of them. Then the
/// heir is elected in the new generation, and the master is never told to build.
#[test]
fn a_master_that_does_not_build_hands_over() {
    let mut fixture = handing_over();
    fixture.ready(2);
    fixture.advance_us(200_000);
    assert_eq!(fixture.turns(), [3]);
    fixture.ready(3);
    fixture.advance_us(200_000);
    let generation = crate::types::Generation(2);
    let transfer_target = Some(NodeId(2));
    let pack = fixture.state.pack().unwrap().id;
    let hold = ControllerAction::PackTurn { node: NodeId(1), pack, generation, transfer_target };
    assert_eq!(fixture.decide(), [hold]);
    fixture.fails(1, "wait");
    fixture.heartbeat_mut(1).drained_for = 2;
    fixture.advance_us(10_000);
    let fences: Vec<ControllerAction> = fixture.decide();
    let [ControllerAction::Propose(Kind::Fence(fence))] = &fences[..] else { panic!("{fences:?}") };
    assert_eq!((fence.reason(), fence.target), (Reason::GenerationSwitch, 2));
    assert!(fence.why.ends_with("n1 hands over to n2"), "{}", fence.why);
}

/// No slave takes over for too long, so the master builds after all.
#[test]
fn without_an_heir_the_master_builds_itself() {
    let mut fixture = handing_over();
    fixture.ready(2);
    fixture.ready(3);
    fixture.advance_us(200_000);
    assert_eq!(fixture.turns(), [1], "told to hold");
    fixture.advance_us(31_000_000);
    let told = fixture.decide();
    let turn = |told: &ControllerAction| match told {
        ControllerAction::PackTurn { node, transfer_target: None, .. } => Some(node.0),
        _ => None,
    };
    assert_eq!(told.iter().filter_map(turn).collect::<Vec<_>>(), [1], "{told:?}");
}

/// Four of five nodes build, and the third of them is ready, which is a majority.
fn three_of_five_are_ready() -> ControllerFixture {
    let mut fixture = ControllerFixture::with_node_count(5);
    fixture.start_pack();
    fixture.seal();
    fixture.apply_setting("pack.master", "hand_over");
    for node in 2..=4 {
        fixture.ready(node);
    }
    assert_eq!(fixture.turns(), [5]);
    fixture
}

fn is_told_to_hold(fixture: &mut ControllerFixture) -> bool {
    let decisions = fixture.decide();
    let hold = |told: &ControllerAction| {
        matches!(told, ControllerAction::PackTurn { transfer_target: Some(_), .. })
    };
    decisions.iter().any(hold)
}

/// Regression: the last slave was left behind after the waiting time although it made progress, and had to build
/// again afterwards.
#[test]
fn a_node_that_makes_progress_is_waited_for() {
    let mut fixture = three_of_five_are_ready();
    for done in 1..=5 {
        fixture.advance_us(9_000_000);
        fixture.builds(5, done);
        assert!(!is_told_to_hold(&mut fixture), "{done}");
    }
    fixture.advance_us(10_000_000);
    assert!(is_told_to_hold(&mut fixture), "it has stopped");
    fixture.advance_us(29_000_000);
    assert!(is_told_to_hold(&mut fixture), "the heir's time begins only now");
}

#[test]
fn a_slow_node_is_not_waited_for_forever() {
    let mut fixture = three_of_five_are_ready();
    let mut waited_s = 0;
    while !is_told_to_hold(&mut fixture) {
        waited_s += 5;
        fixture.advance_us(5_000_000);
        fixture.builds(5, waited_s);
    }
    assert_eq!(waited_s, 3600);
}

/// The first base was wrong, and the pack could not end: the other nodes' bases were refused one by one.
#[test]
fn the_master_builds_to_settle_a_disagreement_even_if_it_should_hand_over() {
    let mut fixture = handing_over();
    assert_eq!(fixture.turns(), [2]);
    fixture.built(2, 8);
    fixture.advance_us(200_000);
    assert_eq!(fixture.turns(), [2], "it goes on to be ready");
    fixture.says_ready(2, 8);
    assert_eq!(fixture.turns(), [3]);
    fixture.built(3, 7);
    fixture.advance_us(200_000);
    assert_eq!(fixture.turns(), [1], "who differs waits, and the master builds");
    fixture.built(1, 7);
    fixture.advance_us(200_000);
    assert_eq!(fixture.turns(), [3], "its base is the agreed one now");
    for node in [3, 1] {
        fixture.says_ready(node, 7);
    }
    fixture.fails(2, "failed: outvoted");
    let decisions = fixture.decide();
    let [ControllerAction::Propose(Kind::Fence(fence))] = &decisions[..] else {
        panic!("{decisions:?}")
    };
    assert_eq!((fence.reason(), fence.target), (Reason::GenerationSwitch, 1));
    assert_eq!(fence.pack, fixture.state.pack().unwrap().id.0);
}

/// A single faulty node cancelled every pack while it was master.
#[test]
fn a_master_whose_base_is_outvoted_hands_over() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    fixture.ready(2);
    fixture.built(1, 8);
    fixture.ready(3);
    fixture.fails(1, "failed: outvoted");
    let decisions = fixture.decide();
    let hold = |told: &ControllerAction| match told {
        ControllerAction::PackTurn { node: NodeId(1), transfer_target, .. } => *transfer_target,
        _ => None,
    };
    assert_eq!(decisions.iter().find_map(hold), Some(NodeId(2)), "{decisions:?}");
    // No node can take over.
    for node in [2, 3] {
        fixture.heartbeat_mut(node).in_step = false;
    }
    fixture.decide();
    fixture.advance_us(10_000_000);
    let why = cancelled(&mut fixture).unwrap();
    assert!(why.contains("n1 is master and built another base"), "{why}");
}

#[test]
fn a_pack_is_cancelled_if_all_bases_differ() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    fixture.built(2, 7);
    fixture.built(3, 8);
    assert!(cancelled(&mut fixture).is_none(), "the master has yet to build");
    fixture.built(1, 9);
    let why = cancelled(&mut fixture).unwrap();
    assert!(why.starts_with("every node built a different base (n1: 0909"), "{why}");
}

/// What a node reported about an earlier pack of the same generation does not count for this one.
#[test]
fn a_restarted_pack_ignores_reports_about_the_earlier_one() {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    assert_eq!(fixture.turns(), [2]);
    for node in 1..=3 {
        fixture.fails(node, "failed: its disk");
    }
    fixture.cancel();
    fixture.start_pack();
    fixture.seal();
    assert_eq!(fixture.turns(), [2], "nobody has failed in this one, and nobody was told");
}

impl ControllerFixture {
    /// Decides, and returns what the leader reports afterwards.
    pub(crate) fn leaders_report(&mut self) -> NodeReport {
        self.decide();
        let mut report = NodeReport::default();
        self.controller.report_waits(&mut report);
        report
    }

    fn is_fencing(&mut self) -> bool {
        self.controller.on_state_changed();
        matches!(&self.decide()[..], [ControllerAction::Propose(Kind::Fence(_))])
    }
}

fn all_are_ready() -> ControllerFixture {
    let mut fixture = ControllerFixture::new();
    fixture.start_pack();
    fixture.seal();
    (1..=3).for_each(|node| fixture.ready(node));
    fixture
}

#[test]
fn a_node_that_has_restarted_is_no_longer_ready_and_gets_another_turn() {
    let mut fixture = all_are_ready();
    fixture.fails(3, "wait");
    assert_eq!(fixture.turns(), [3]);
    fixture.advance_us(10_000_000);
    assert!(fixture.is_fencing(), "the others are a majority, and it makes no progress");
    fixture.fails(2, "wait");
    fixture.advance_us(10_000_000);
    assert!(!fixture.is_fencing(), "the state alone makes no majority");
    assert!(fixture.leaders_report().pack_waits.contains("has made no progress"));
}

#[test]
fn a_lag_delays_the_switch_only_if_the_switch_leaves_a_voter_out() {
    let mut fixture = all_are_ready();
    fixture.set_needs_ms(2, 3000);
    fixture.set_needs_ms(3, 3000);
    assert!(fixture.is_fencing(), "commits wait for one of them in any case");
    fixture.fails(3, "failed: its disk");
    assert!(fixture.leaders_report().pack_waits.starts_with("the switch needs n2"));
    fixture.set_needs_ms(2, 100);
    assert!(fixture.is_fencing());
}

#[test]
fn the_leader_reports_why_a_pack_does_not_start() {
    let mut fixture = due();
    fixture.apply_setting("pack.hours", "22-3");
    assert!(fixture.leaders_report().pack_waits.contains("pack.hours"));
    fixture.apply_setting("pack.hours", "3-4");
    fixture.start_pack();
    fixture.cancel();
    let report = fixture.leaders_report();
    assert_eq!(report.pack_pause, Some(pb::PackPause { left_ms: 600_000, is_for_space: false }));
    fixture.advance_us(600_000_000);
    let report = fixture.leaders_report();
    assert!(report.pack_pause.is_none() && report.pack_waits.contains("pack.min_distance"));
    fixture.heartbeat_mut(1).garbage_bytes = 0;
    assert_eq!(fixture.leaders_report().pack_waits, "", "no pack is due");
}
