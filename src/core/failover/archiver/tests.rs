use packmaster_proto::control::CatchUpReport;

use super::*;
use crate::failover::fixture::ControllerFixture;

/// Node 1 is the master, and node 3 the archiver.
fn with_archive() -> ControllerFixture {
    let mut cluster = ControllerFixture::new();
    cluster.apply_setting(ARCHIVE_URL, "/archive");
    assert_eq!(archiver_after(&mut cluster, 0), 3);
    cluster
}

fn set_lag(cluster: &mut ControllerFixture, node: u64, is_behind: bool) {
    let report = CatchUpReport { is_behind, waits_for_disk: true, ..CatchUpReport::default() };
    cluster.heartbeat_mut(node).catch_up = Some(report);
}

/// Lets the leader decide now, and again after this time.
fn archiver_after(cluster: &mut ControllerFixture, ms: u64) -> u64 {
    for step_ms in [0, ms] {
        cluster.advance_us(step_ms * 1000);
        for action in cluster.decide() {
            if let ControllerAction::Propose(named @ Kind::ArchiverNamed(_)) = action {
                cluster.ok(named);
            }
        }
    }
    cluster.state.archiver().map_or(0, |id| id.0)
}

#[test]
fn only_a_lag_that_lasts_moves_the_role() {
    let mut cluster = with_archive();
    set_lag(&mut cluster, 3, true);
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAG_PATIENCE_MS - 1), 3);
    set_lag(&mut cluster, 3, false);
    assert_eq!(archiver_after(&mut cluster, 1000), 3);
    set_lag(&mut cluster, 3, true);
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAG_PATIENCE_MS - 1), 3);
    assert_eq!(archiver_after(&mut cluster, 1), 2);
}

#[test]
fn the_master_takes_over_and_does_not_soon_give_the_role_back() {
    let mut cluster = with_archive();
    set_lag(&mut cluster, 2, true);
    set_lag(&mut cluster, 3, true);
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAG_PATIENCE_MS), 1);
    set_lag(&mut cluster, 3, false);
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAGGED_MS - 1), 1);
    cluster.advance_us(1000);
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_PATIENCE_MS), 3);
}

#[test]
fn a_node_that_lags_is_better_than_one_that_cannot_write() {
    let mut cluster = with_archive();
    set_lag(&mut cluster, 3, true);
    cluster.heartbeat_mut(1).lacks_archive_directory = true;
    cluster.heartbeat_mut(2).archive_failed = true;
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAGGED_MS), 3);
    set_lag(&mut cluster, 2, true);
    cluster.heartbeat_mut(2).archive_failed = false;
    assert_eq!(archiver_after(&mut cluster, ARCHIVER_LAGGED_MS), 3);
}
