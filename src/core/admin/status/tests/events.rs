use packmaster_proto::control::Decision;

use super::*;
use crate::admin::events::EventDetector;
use crate::admin::listings::history::history;
use crate::types::Now;

fn at(ms: u64) -> Now {
    Now { mono_us: 1000 * ms, wall_us: 1000 * ms }
}

fn step(events: &mut EventDetector, view: &ClusterView, ms: u64) -> String {
    let events = events.detect_events(
        &status(view),
        &history("", &view.state, 0).unwrap().decisions,
        at(ms),
    );
    events
        .iter()
        .map(|it| format!("{} {}", it.event.name(), it.state))
        .collect::<Vec<_>>()
        .join(", ")
}

#[test]
fn changes_of_state_are_events_unless_they_pass_with_an_election() {
    let (mut events, well) = (EventDetector::new(at(0)), cluster(3));
    let (mut fenced, mut ill) = (well.clone(), well.clone());
    fenced.sketch().fencing = Some(FenceCommand::default());
    edit(&mut ill, 3).quarantined = Some("its log is gone".into());
    for (ms, view, wanted) in [
        (0, &well, "role slave"),
        (200, &fenced, ""),
        (400, &well, ""),
        (2000, &fenced, ""),
        (3000, &fenced, "role none, verdict unavailable"),
        (4000, &ill, "role slave, quarantine quarantined"),
        (5000, &ill, "verdict degraded"),
        (6000, &well, "quarantine released"),
        (7000, &well, "verdict healthy"),
    ] {
        assert_eq!(step(&mut events, view, ms), wanted, "at {ms}");
    }
}

#[test]
fn each_decision_since_the_start_is_one_event() {
    let (mut events, mut view) = (EventDetector::new(at(100)), cluster(3));
    for (what, node, wanted) in [
        ("opened", 1, "role slave"),
        // From now on, the clock of the leader does not matter.
        ("generation", 0, "pack done"),
        ("opened", 1, ""),
        ("opened", 3, "promote master"),
        ("hook", 3, ""),
        ("member added", 3, "member added"),
    ] {
        view.sketch().decisions += 1;
        let number = view.state.decision_count();
        view.sketch().history.push(Decision {
            number,
            what: what.into(),
            node,
            wall_us: 1000,
            ..Default::default()
        });
        assert_eq!(step(&mut events, &view, 200), wanted, "{what}");
    }
}
