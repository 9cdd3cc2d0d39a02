use super::*;

/// Node 1 is master, and node 3 may not be.
fn running() -> Trace {
    let mut trace = Trace::new();
    trace.mastership(1, first());
    trace
}

fn drain(trace: &Trace, node: u64, drained: bool) -> Kind {
    let after = trace.state.pause_changed();
    Kind::NodeDrain(pb::NodeDrain { node, drained, after, ..Default::default() })
}

fn schedule(trace: &Trace, target: u64) -> Kind {
    let after = trace.state.pause_changed();
    Kind::PromoteSchedule(pb::PromoteSchedule { target, after, ..Default::default() })
}

fn timed(trace: &Trace, node: u64, until: Option<u64>) -> Kind {
    let (paused, until_wall_us, after) =
        (until.is_some(), until.unwrap_or(0), trace.state.pause_changed());
    let pause = pb::Pause { paused, until_wall_us, after, asked_by: "ann".into() };
    match node {
        0 => Kind::Pause(pause),
        _ => Kind::NodePause(pb::NodePause { node, pause: Some(pause) }),
    }
}

#[test]
fn the_last_possible_master_is_not_drained() {
    let mut trace = running();
    trace.no(drain(&trace, 9, true), "not a member");
    let repeated = drain(&trace, 1, true);
    trace.ok(repeated.clone());
    trace.no(drain(&trace, 2, true), "no node would be left");
    trace.ok(drain(&trace, 3, true));
    assert_eq!(
        [1, 2, 3].map(|id| trace.state.sends_clients_away(NodeId(id))),
        [false, false, true]
    );
    trace.ok(drain(&trace, 1, false));
    trace.no(repeated, "in the meantime");
    trace.ok(drain(&trace, 2, true));
}

#[test]
fn the_expiry_of_a_pause_does_not_end_its_extension() {
    for node in [0, 2] {
        let mut trace = running();
        trace.ok(timed(&trace, node, Some(60_000_000)));
        assert_eq!(trace.state.history().next_back().unwrap().why, "for 1m");
        assert_eq!(
            (trace.state.paused(), trace.state.maintenance().is_paused(NodeId(2))),
            (node == 0, node == 2)
        );
        let expiry = timed(&trace, node, None);
        trace.ok(timed(&trace, node, Some(120_000_000)));
        trace.no(expiry, "in the meantime");
        trace.ok(timed(&trace, node, None));
        assert_eq!(*trace.state.maintenance(), pb::Maintenance::default());
    }
}

#[test]
fn a_scheduled_promote_is_carried_out_once_and_not_after_it_was_cancelled() {
    let mut trace = running();
    let fence = |trace: &Trace, scheduled| {
        let (epoch, reason) = (trace.state.epoch().0 + 1, Reason::Promote.into());
        Kind::Fence(pb::FenceCommand { epoch, reason, target: 2, scheduled, ..Default::default() })
    };
    trace.no(schedule(&trace, 3), "may not be master");
    trace.no(schedule(&trace, 0), "no promote is scheduled");
    trace.ok(schedule(&trace, 2));
    let cancelled = trace.index;
    trace.no(schedule(&trace, 1), "promote n2 --cancel");
    trace.no(drain(&trace, 2, true), "promote n2 --cancel");
    trace.ok(schedule(&trace, 0));
    trace.ok(schedule(&trace, 2));
    let id = trace.index;
    trace.no(fence(&trace, cancelled), "no longer scheduled");
    // Another election does not use it up.
    trace.ok(fence(&trace, 0));
    trace.ok(fence(&trace, id));
    trace.no(fence(&trace, id), "no longer scheduled");
}

#[test]
fn hooks_do_not_displace_decisions() {
    let mut trace = running();
    let ran = |node| Kind::HookRan(pb::HookRan { node, ..Default::default() });
    trace.no(ran(9), "not a member");
    (0..HISTORY_MAX).for_each(|_| trace.ok(ran(2)));
    assert_eq!(trace.state.history().next().unwrap().number, 1);
    assert_eq!(trace.state.history().filter(|it| it.kind_name == "hook").count(), HISTORY_MAX / 4);
}
