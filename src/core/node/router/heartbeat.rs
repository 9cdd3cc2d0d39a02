//! Collects this node's heartbeat and report from the handlers. `handlers::heartbeats` decides when to send them.

use packmaster_proto::control::{Beat, NodeReport};

use super::Core;
use crate::node::handlers::heartbeats;
use crate::node::state::{archive, time, way_back};

/// The heartbeat that elections and packs need. Each handler fills in its own fields.
pub(super) fn basic_heartbeat(core: &Core) -> Beat {
    let cx = &core.cx;
    let mut beat = heartbeats::base_heartbeat(cx);
    core.role.fill_heartbeat(&mut beat, cx);
    core.generations.fill_heartbeat(&mut beat, cx);
    core.controller_runner.fill_heartbeat(&mut beat);
    core.heartbeat_sender.fill_heartbeat(&mut beat);
    beat.lacks_commits = cx.missing_commits.stops_commits();
    beat.archive_failed = archive::has_archiving_failed_recently(cx);
    beat.lacks_archive_directory = archive::is_directory_unusable(cx);
    beat
}

/// The heartbeat for this node's own status. It adds what each node notices itself, and so need not send.
pub(super) fn heartbeat_for_own_status(core: &Core) -> Beat {
    let mut beat = heartbeat_with_report(core);
    beat.report_mut().troubled_proxies.extend(core.proxies.silent_proxy_troubles());
    beat
}

pub fn heartbeat_with_report(core: &Core) -> Beat {
    Beat { report: Some(node_report(core)), ..basic_heartbeat(core) }
}

pub(super) fn node_report(core: &Core) -> Box<NodeReport> {
    let cx = &core.cx;
    let mut report = heartbeats::base_node_report(cx);
    core.role.fill_report(&mut report, cx);
    core.generations.fill_node_report(&mut report, cx);
    core.controller_runner.fill_node_report(&mut report);
    archive::fill_report(&mut report, cx);
    report.outruns.extend(core.indexer.outrun());
    time::fill_report(&mut report, cx);
    report.oversized_commit = cx.memory.recent_oversized(cx.now);
    report.released_restore = way_back::released(cx);
    report.proxies = core.proxies.follower_reports(cx);
    let of_proxies = report.proxies.iter().map(|proxy| proxy.clients);
    report.clients = of_proxies.fold(core.clients.session_count() as u64, u64::saturating_add);
    report.lacking = core.heartbeat_sender.oldest_missing_report();
    report.stray_proxies = core.proxies.foreign_proxy_names(cx);
    report.troubled_proxies = core.proxies.reported_troubles(cx);
    report.commit_latency = core.clients.commit_latency(cx);
    report.scrub = Some(core.scrub.status_report(cx));
    report.unrestored_from = cx.voter.unrepairable_offset().map_or(0, |offset| offset + 1);
    report.files = core.file_checker.files_report(cx);
    if cx.setup.timing.reports_times {
        report.turn_stall = core.clients.recent_turn_stall(cx);
        (report.recent_commits, report.recent_conflicts) =
            core.proxies.outcome_counts_with_proxies(core.clients.recent_outcome_counts(cx));
    }
    report.state = heartbeats::node_problem_text(cx)
        .or_else(|| core.generations.rebase_status_text(cx))
        .or_else(|| heartbeats::node_activity_text(cx))
        .unwrap_or_else(|| core.role.status_text(core.generations.is_fetching_tail(), cx));
    Box::new(report)
}
