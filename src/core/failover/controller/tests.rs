//! Tests of the leader's decisions during elections.

use packmaster_proto::control as pb;

use super::super::fixture::{ControllerFixture, bytes20};
use super::*;
use crate::replication::wire::Position;
use crate::types::{BootId, Chain, Generation, Seq, Tip};

fn report(epoch: u64, boot: u64, is_not_stopping: bool) -> VoterPositionReport {
    let chain = |fill| Chain(bytes20(fill)[..].try_into().unwrap());
    let tip = Tip { epoch: Epoch(1), seq: Seq(9), offset: 900, chain: chain(3) };
    VoterPositionReport {
        epoch: Epoch(epoch),
        boot: BootId(boot),
        position: Position { generation: Generation(1), base_hash: chain(1), tip },
        quarantined: None,
        is_recovering: false,
        is_torn: false,
        ack_bound: None,
        next_generation: None,
        is_file_blank: false,
        is_not_stopping,
        first_damaged_offset: None,
        is_failing: false,
    }
}

/// Regression: two intact nodes were shutting down when they reported, and the third was
/// damaged. The alarm said that a person must act, and after their restart the two were never asked again.
#[test]
fn a_node_that_is_shutting_down_is_asked_again_after_its_restart() {
    let mut fixture = ControllerFixture::new();
    let reason = Reason::Promote.into();
    fixture.ok(Kind::Fence(pb::FenceCommand { epoch: 2, reason, ..Default::default() }));
    for id in 1..=3 {
        fixture.heartbeat_mut(id).promised = 2;
    }
    fixture.decide();
    let damaged = VoterPositionReport { quarantined: Some("damaged".into()), ..report(2, 3, true) };
    fixture.controller.on_position_report(NodeId(3), damaged);
    fixture.controller.on_position_report(NodeId(1), report(2, 1, false));
    fixture.controller.on_position_report(NodeId(2), report(2, 2, false));
    fixture.advance_us(1_000_000);
    let asked = |decisions: &[ControllerAction]| -> Vec<u64> {
        let asked = decisions.iter().map(|decision| match decision {
            ControllerAction::AskFence { voter, .. } => voter.0,
            other => panic!("{other:?}"),
        });
        asked.collect()
    };
    assert_eq!(asked(&fixture.decide()), [3]);
    // Node 2 has restarted.
    fixture.heartbeat_mut(2).boot = 20;
    fixture.advance_us(1_000_000);
    assert_eq!(asked(&fixture.decide()), [2, 3]);
    fixture.controller.on_position_report(NodeId(2), report(2, 20, true));
    fixture.advance_us(1_000_000);
    let elected = fixture.decide().into_iter().find_map(|decision| match decision {
        ControllerAction::Propose(Kind::Elect(elect)) => Some((elect.master, elect.boot)),
        _ => None,
    });
    assert_eq!(elected, Some((2, 20)));
}

/// Regression: on an overloaded machine, the report of the target came after 320 ms, and `ctl promote n1` elected n2.
#[test]
fn a_promote_waits_longer_for_its_target_than_for_other_voters() {
    let elected_after = |target: u64, waited_ms: u64, reports_late: bool| {
        let mut fixture = ControllerFixture::new();
        let reason = Reason::Promote.into();
        fixture.ok(Kind::Fence(pb::FenceCommand {
            epoch: 2,
            reason,
            target,
            ..Default::default()
        }));
        fixture.decide();
        for id in [1, 2] {
            fixture.controller.on_position_report(NodeId(id), report(2, id, true));
        }
        fixture.advance_us(waited_ms * 1000);
        let mut decisions = fixture.decide();
        if reports_late {
            fixture.controller.on_position_report(NodeId(3), report(2, 3, true));
            decisions.extend(fixture.decide());
        }
        decisions.into_iter().find_map(|decision| match decision {
            ControllerAction::Propose(Kind::Elect(elect)) => Some(elect.master),
            _ => None,
        })
    };
    assert_eq!(elected_after(2, 320, false), Some(2), "node 3 is not awaited");
    assert_eq!(elected_after(3, 320, true), Some(3));
    assert_eq!(elected_after(3, 1999, false), None);
    assert!(elected_after(3, 2000, false).is_some(), "clients do not wait for ever");
}
