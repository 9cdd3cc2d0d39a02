//! Collects this node's heartbeat and report from the handlers. `handlers::heartbeats` decides when to send them.

use packmaster_proto::control::Beat;

use super::Core;
use crate::node::handlers::heartbeats;
use crate::node::state::{archive, time, way_back};

/// The heartbeat that elections and packs need. Each handler fills in its own fields.
pub(super) fn own_heartbeat(core: &Core) -> Beat {
    let cx = &core.cx;
    let mut beat = heartbeats::beat(cx);
    core.role.fill_heartbeat(&mut beat, cx);
    core.generations.fill_heartbeat(&mut beat, cx);
    core.leader.fill_heartbeat(&mut beat);
    beat.archive_failed = archive::has_failed(cx);
    beat
}

/// The heartbeat for this node's own status. It adds what each node notices itself, and so need not send.
pub(super) fn status_heartbeat(core: &Core) -> Beat {
    let mut beat = full_heartbeat(core);
    beat.report_mut().troubled_proxies.extend(core.proxies.silent());
    beat
}

pub fn full_heartbeat(core: &Core) -> Beat {
    let cx = &core.cx;
    let mut report = heartbeats::report(cx);
    core.role.put_report(&mut report, cx);
    core.generations.put_report(&mut report, cx);
    core.leader.put_report(&mut report);
    archive::put_report(&mut report, cx);
    time::put_report(&mut report, cx);
    report.released_restore = way_back::released(cx);
    report.proxies = core.proxies.report(cx);
    let of_proxies = report.proxies.iter().map(|proxy| proxy.clients);
    report.clients = of_proxies.fold(core.clients.count() as u64, u64::saturating_add);
    report.lacking = core.heartbeats.lacking();
    report.stray_proxies = core.proxies.strays(cx);
    report.troubled_proxies = core.proxies.troubles();
    report.commit_latency = core.clients.commit_latency(cx);
    report.scrub = Some(core.scrub.scrubbing(cx));
    report.unrestored_from = cx.voter.unrestored_at().map_or(0, |offset| offset + 1);
    report.files = core.file_checker.files_report(cx);
    if cx.setup.timing.reports_times {
        (report.recent_commits, report.recent_conflicts) =
            core.proxies.add_outcomes(core.clients.recent_outcomes(cx));
    }
    report.state = heartbeats::unsound_text(cx)
        .or_else(|| core.generations.rebase_text(cx))
        .or_else(|| heartbeats::busy_text(cx))
        .unwrap_or_else(|| core.role.text(core.generations.is_fetching_tail(), cx));
    Beat { report: Some(Box::new(report)), ..own_heartbeat(core) }
}
