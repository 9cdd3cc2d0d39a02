//! Trouble that an operator met, and that the status did not show.

use super::*;

#[test]
fn the_clock_that_differs_from_most_is_named() {
    for (ahead_s, named) in [
        ([0, 3600], "n3 has a clock that differs from the others by +3600 s"),
        ([90, 90], "n2 has a clock that differs from the others by -90 s"),
    ] {
        let mut view = cluster(3);
        for (id, ahead_s) in [1, 3].into_iter().zip(ahead_s) {
            let report = view.heard.get_mut(&NodeId(id)).unwrap().beat.report_mut();
            (report.wall_us, report.received_wall_us) = ((5 + ahead_s) * 1_000_000, 5_000_000);
        }
        let next = status(&view).next;
        assert!(next.len() == 1 && next[0].contains(named), "{next:?}");
    }
}

#[test]
fn a_failed_pack_is_named_and_a_cancelled_one_is_not() {
    for (asked_by, lines) in [("automatic", 1), ("ann", 0)] {
        let mut view = cluster(3);
        let (what, asked_by, wall_us) = ("pack cancel".into(), asked_by.into(), view.now_wall_us);
        let cancel =
            packmaster_proto::control::Decision { what, asked_by, wall_us, ..Default::default() };
        view.sketch().history.push(cancel);
        assert_eq!(status(&view).next.len(), lines);
    }
}

#[test]
fn conflicts_are_named_only_if_they_are_many_and_frequent() {
    for (outcomes, lines) in
        [((100, 100), 1), ((0, 10), 0), ((5000, 100), 0), ((u64::MAX, u64::MAX), 1)]
    {
        let mut view = cluster(3);
        let report = edit(&mut view, 3).report_mut();
        (report.recent_commits, report.recent_conflicts) = outcomes;
        assert_eq!(status(&view).next.len(), lines, "{outcomes:?}");
    }
}
