use packmaster_proto::control::NodeDrain;

use super::super::election::{ElectionOutcome, VoterPositionReport, decide_election};
use super::super::fixture::ControllerFixture;
use super::*;
use crate::replication::wire::Position;
use crate::types::{BootId, Chain, Epoch, Generation, Seq, Tip};

const HOUR_US: u64 = 3_600_000_000;

impl ControllerFixture {
    fn drain(&mut self, node: u64) {
        let after = self.state.pause_changed();
        self.ok(Kind::NodeDrain(NodeDrain { node, drained: true, after, ..Default::default() }));
    }

    fn pause_for_an_hour(&mut self, node: u64) {
        let (after, until_wall_us) = (self.state.pause_changed(), self.now.wall_us + HOUR_US);
        let pause = Some(Pause { paused: true, after, until_wall_us, ..Default::default() });
        self.ok(Kind::NodePause(NodePause { node, pause }));
    }

    fn schedule(&mut self, target: u64, at_wall_us: u64) {
        let after = self.state.pause_changed();
        self.ok(Kind::PromoteSchedule(PromoteSchedule {
            target,
            at_wall_us,
            after,
            ..Default::default()
        }));
    }

    /// Applies what the leader proposes after this time, and returns the new entries of the history.
    fn decided_after(&mut self, us: u64) -> String {
        self.advance_us(us);
        let known = self.state.history().count();
        for action in self.decide() {
            let ControllerAction::Propose(kind) = action else { panic!("{action:?}") };
            self.ok(kind);
        }
        let new = self.state.history().skip(known);
        new.map(|it| format!("{} {}", it.kind_name, it.node.unwrap()))
            .collect::<Vec<_>>()
            .join(", ")
    }
}

#[test]
fn a_drained_master_stays_until_a_node_in_service_is_in_step() {
    let mut fixture = ControllerFixture::new();
    fixture.pause_for_an_hour(2);
    fixture.heartbeat_mut(3).in_step = false;
    let refusal =
        fixture.with_view(|_, view| check_successor_for_drain(view, NodeId(1))).unwrap_err();
    assert!(refusal.0.starts_with("no node can take over"), "{refusal}");
    fixture.drain(1);
    assert_eq!(fixture.decided_after(0), "");
    fixture.heartbeat_mut(3).in_step = true;
    assert_eq!(fixture.decided_after(0), "fence 3");
}

#[test]
fn a_paused_master_is_replaced_when_its_pause_has_expired() {
    let mut fixture = ControllerFixture::new();
    fixture.pause_for_an_hour(1);
    fixture.heartbeat_mut(1).failing = "its disk is full".into();
    assert_eq!(fixture.decided_after(HOUR_US - 1), "");
    assert_eq!(fixture.decided_after(1), "resume 1");
    assert_eq!(fixture.decided_after(0), "fence 2");
}

#[test]
fn a_promote_begins_at_its_time_and_not_much_later() {
    for (target, late_us, decided) in
        [(3, 1, "fence 3"), (3, HOUR_US, "promote cancelled 3"), (1, 1, "promote cancelled 1")]
    {
        let mut fixture = ControllerFixture::new();
        fixture.schedule(target, fixture.now.wall_us + HOUR_US);
        assert_eq!(fixture.decided_after(HOUR_US - 1), "");
        assert_eq!(fixture.decided_after(late_us), decided);
        assert_eq!(fixture.state.maintenance().promote, None);
    }
}

#[test]
fn a_promote_when_idle_waits_while_clients_commit() {
    let mut fixture = ControllerFixture::new();
    fixture.schedule(3, 0);
    for seq in 1..5 {
        fixture.heartbeat_mut(1).written_seq = seq;
        assert_eq!(fixture.decided_after(1000), "");
        assert_eq!(fixture.decided_after(IDLE_MS * 1000 - 1000), "");
    }
    assert_eq!(fixture.decided_after(1000), "fence 3");
}

#[test]
fn a_node_that_is_passed_over_gives_the_floor_and_is_the_last_resort() {
    let report = |seq: u64| {
        let tip = Tip { epoch: Epoch(1), seq: Seq(seq), offset: seq, chain: Chain([3; 20]) };
        VoterPositionReport {
            epoch: Epoch(2),
            boot: BootId(7),
            position: Position { generation: Generation(1), base_hash: Chain([1; 20]), tip },
            quarantined: None,
            is_recovering: false,
            is_torn: false,
            ack_bound: None,
            next_generation: None,
            is_file_blank: false,
            is_not_stopping: true,
            first_damaged_offset: None,
            is_failing: false,
        }
    };
    for arrange in [ControllerFixture::drain, ControllerFixture::pause_for_an_hour] {
        for (reason, other, winner) in [
            (Reason::MasterDead, report(8), 3),
            (Reason::MasterDead, VoterPositionReport { is_failing: true, ..report(9) }, 2),
            (Reason::MasterDead, VoterPositionReport { is_not_stopping: false, ..report(9) }, 2),
            (Reason::NotOpened, report(8), 2),
            (Reason::NotOpened, report(9), 3),
        ] {
            let mut fixture = ControllerFixture::new();
            arrange(&mut fixture, 2);
            fixture.ok(Kind::Fence(FenceCommand {
                epoch: 2,
                reason: reason.into(),
                ..Default::default()
            }));
            let reports = [(NodeId(2), report(9)), (NodeId(3), other)].into();
            let outcome = decide_election(
                &fixture.state,
                fixture.state.pending_election().unwrap(),
                &reports,
                true,
            );
            let ElectionOutcome::Elect(elect) = outcome else { panic!("{outcome:?}") };
            assert_eq!(
                (elect.master, elect.floor.unwrap().tip.unwrap().seq),
                (winner, 9),
                "{reason:?} {reports:?}"
            );
        }
    }
}
