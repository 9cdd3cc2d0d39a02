//! The time that this node's decisions use (`crate::clock`).

use packmaster_proto::admin::ClusterTime;
use packmaster_proto::control::NodeReport;

use crate::node::state::Context;
use crate::types::Now;

/// Sets the time for a new step. `own` is what this node's own clocks show.
pub fn set_step_time(own: Now, cx: &mut Context) {
    if cx.clock.set_own_clock(own) {
        let me = cx.setup.id;
        let voters =
            if cx.setup.timing.reports_times { cx.control.raft_voters() } else { vec![me] };
        cx.clock.choose_majority_clock(me, &voters, cx.file.shelf().last_time_us());
    }
    cx.now = cx.clock.now();
}

/// The cluster's time, for the shell and for tools.
pub fn cluster_time(cx: &Context) -> Option<ClusterTime> {
    Some(ClusterTime { wall_us: cx.now.wall_us, ages_wall_us: cx.clock.wall_us_for_ages() })
}

pub fn fill_report(report: &mut NodeReport, cx: &Context) {
    if cx.setup.timing.reports_times {
        report.age_lag_ms = (cx.now.wall_us - cx.clock.wall_us_for_ages()) / 1000;
        report.clock_doubt = cx.clock.why_time_is_in_doubt().unwrap_or_default();
    }
}
