//! Nodes that are in sync, but not current.

use std::assert_matches;

use packmaster_proto::control::CatchUpReport;

use super::*;
use crate::admin::model::Certainty;
use crate::admin::status::catch_up::CatchUpState;
use crate::admin::status::readiness::{ReadinessFailure, check_is_slave, is_master, is_ready};

/// The node lacks 25 MiB, for which its disk needs 33 s.
fn lag(view: &mut ClusterView, id: u64) -> &mut CatchUpReport {
    edit(view, id).report_mut().state = "catching up".into();
    edit(view, id).catch_up.insert(CatchUpReport {
        is_behind: true,
        is_lasting: true,
        needs_ms: 33_000,
        gap_bytes: 25 << 20,
        own_bytes_per_s: 750_000,
        clients_bytes_per_s: 0,
        waits_for_disk: true,
    })
}

fn codes(status: &Status) -> Vec<&str> {
    status.problems.iter().map(|problem| problem.code.as_str()).collect()
}

#[test]
fn a_voter_that_is_not_current_takes_the_claim_away_and_the_advice_names_the_slow_part() {
    let mut view = cluster(3);
    lag(&mut view, 3).clients_bytes_per_s = 1_500_000;
    let told @ Status { claims, catch_up, .. } = &status(&view);
    assert_eq!((told.verdict, told.survives_failures), (Verdict::Degraded, 0));
    assert_eq!(
        [claims.takes_commits, claims.survives_failure],
        [Certainty::Proved, Certainty::Disproved]
    );
    assert_eq!(
        told.summary,
        "Degraded: n1 is master, but n3 falls behind, since its disk is slower than the clients (25.0 MiB, about 33 \
         s). Data is safe: every acknowledged commit is on a majority. After a further failure, commits may have to \
         wait that long."
    );
    assert_eq!((told.nodes[2].in_step, told.nodes[2].state.as_str()), (true, "falling behind"));
    assert_eq!((catch_up[2].state, catch_up[2].seconds), (CatchUpState::FallingBehind, Some(33.0)));
    assert_eq!(codes(told), ["node_not_in_sync", "node_unready"]);
    assert!(
        told.next.len() == 1 && told.next[0].contains("give n3 a faster disk"),
        "{:?}",
        told.next
    );
    edit(&mut view, 3).catch_up.as_mut().unwrap().waits_for_disk = false;
    assert!(status(&view).next[0].contains("give n3 a faster link"));
}

#[test]
fn the_number_of_missing_transactions_says_nothing() {
    let mut view = cluster(3);
    for id in [1, 2] {
        *edit(&mut view, id) = Beat { open: id == 1, ..beat(12_100) };
    }
    edit(&mut view, 3).report_mut().state = "catching up".into();
    assert_eq!(
        (status(&view).verdict, status(&view).nodes[2].state_in_words()),
        (Verdict::Healthy, "in sync")
    );
}

#[test]
fn the_first_line_of_a_healthy_cluster_names_a_learner_that_catches_up() {
    let mut view = cluster(4);
    view.sketch().members[3].role = "learner".into();
    view.sketch().mastership.as_mut().unwrap().voters.pop();
    lag(&mut view, 4);
    let told = status(&view);
    let expected = "Healthy: n1 is master, but n4 is catching up (25.0 MiB, about 33 s).";
    assert!(told.summary.starts_with(expected), "{}", told.summary);
    assert_eq!(codes(&told), ["node_unready"]);
}

#[test]
fn a_slave_is_unready_only_for_its_own_lasting_lag_and_the_master_never() {
    let mut view = cluster(3);
    lag(&mut view, 3);
    assert!(is_ready(&status(&view)).is_ok());
    view.own = NodeId(3);
    assert_matches!(is_ready(&status(&view)), Err(ReadinessFailure::Behind(_)));
    assert!(check_is_slave(&status(&view), None).is_err());
    lag(&mut view, 3).is_lasting = false;
    assert!(is_ready(&status(&view)).is_ok());

    let mut view = ClusterView { own: NodeId(1), ..cluster(3) };
    lag(&mut view, 1);
    let told = status(&view);
    assert!(is_ready(&told).is_ok() && is_master(&told).is_ok());
    assert_eq!(
        told.survives_failures, 0,
        "without one slave, commits would wait for the master's disk"
    );
}

#[test]
fn commits_that_wait_for_a_voter_are_told_with_the_time_left() {
    let setups: [fn(&mut ClusterView); 4] = [
        |view| {
            silence(view, 1);
            (view.sketch().mastership, view.sketch().opened) = (None, false);
            view.sketch().fencing = Some(FenceCommand { epoch: 8, ..Default::default() });
            (edit(view, 3).in_step, edit(view, 3).written_seq) = (false, 101);
        },
        |view| silence(view, 1),
        |view| view.durability = "all".into(),
        |view| {
            silence(view, 1);
            (view.sketch().opened, edit(view, 2).open, edit(view, 2).in_step) =
                (false, false, false);
        },
    ];
    for set_up in setups {
        let mut view = cluster(3);
        view.sketch().mastership.as_mut().unwrap().master = 2;
        (edit(&mut view, 1).open, edit(&mut view, 2).open) = (false, true);
        set_up(&mut view);
        lag(&mut view, 3);
        let told @ Status { claims, catch_up, .. } = &status(&view);
        assert_eq!(catch_up[2].seconds, Some(33.0));
        let expected =
            "Unavailable: commits wait for n3, which has to catch up (25.0 MiB, about 33 s).";
        assert!(told.summary.starts_with(expected), "{}", told.summary);
        assert_eq!(claims.takes_commits, Certainty::Disproved);
        assert_eq!(codes(told)[0], "commits_wait_for_catch_up");
    }
}

#[test]
fn no_commit_waits_for_a_lagging_voter_under_durability_local_or_in_a_majority_without_it() {
    let mut local = ClusterView { durability: "local".into(), ..cluster(3) };
    lag(&mut local, 2);
    lag(&mut local, 3);
    let mut five = cluster(5);
    lag(&mut five, 3);
    assert_eq!(status(&five).survives_failures, 1);
    lag(&mut five, 4);
    assert_eq!([status(&local).verdict, status(&five).verdict], [Verdict::Degraded; 2]);
}
