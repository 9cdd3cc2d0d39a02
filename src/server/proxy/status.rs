//! `packmaster proxy status`, `reload` and `accept-rollback`.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use packmaster_core::admin::render::bytes;
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::admin::render::wrap;
use packmaster_core::admin::status::proxies::clients;
use packmaster_core::next_step::{self, NextStep, ctl};
use packmaster_core::proxy::{CacheStatus, NodeStatus};

use super::monitor::{ACCEPT_ROLLBACK_BYTE, ProxyStatusReport, RELOAD_REQUEST_BYTE};
use super::search::{ANSWER_BYTES_MAX, find_local_proxies, report_of_pid};
use crate::config::{OutputFormat, host_and_port};
use crate::system::is_same_file;
use crate::terminal::EscapingWriter;
use crate::{errln, procfs};

const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a reloaded proxy gets to become ready if it was not before.
const BECOME_READY_TIMEOUT: Duration = Duration::from_secs(2);

pub fn run(address: Option<&str>, output: OutputFormat) -> ExitCode {
    let (found, errors) = find_local_proxies(address);
    let reports = Vec::from_iter(found.into_iter().map(|(report, _)| report));
    let text = match output {
        OutputFormat::Json => {
            serde_json::to_string_pretty(&reports).expect("reports are always representable") + "\n"
        }
        OutputFormat::Table => Vec::from_iter(reports.iter().map(format_status_report)).join("\n"),
    };
    // The reader may have closed the pipe.
    let _ = EscapingWriter(io::stdout()).write_all(text.as_bytes());
    errors.iter().for_each(|why| errln!("packmaster proxy status: {why}"));
    let are_all_ready = reports.iter().all(|report| report.status.ready);
    ExitCode::from(u8::from(!errors.is_empty() || !are_all_ready))
}

/// A proxy that runs on this host.
pub struct LocalProxyStatus {
    pub pid: u32,
    pub is_ready: bool,
    /// What `packmaster proxy status` prints.
    pub text: String,
}

/// The proxies of this host that answer the current user's status request.
pub fn local_proxies() -> Vec<LocalProxyStatus> {
    let describe = |(report, _): (ProxyStatusReport, _)| LocalProxyStatus {
        pid: report.pid,
        is_ready: report.status.ready,
        text: format_status_report(&report),
    };
    find_local_proxies(None).0.into_iter().map(describe).collect()
}

/// The result of a command for several proxies, as `ReportOption` takes it.
fn outcome(command: &str, has_changed: bool, errors: &[String]) -> Result<bool, String> {
    let lines = errors.iter().map(|why| format!("packmaster proxy {command}: {why}"));
    if errors.is_empty() { Ok(has_changed) } else { Err(Vec::from_iter(lines).join("\n")) }
}

pub fn reload(address: Option<&str>) -> Result<bool, String> {
    let (found, mut errors) = find_local_proxies(address);
    let has_changed = found.iter().any(|(report, _)| !report.status.draining);
    for (ProxyStatusReport { pid, status, .. }, stream) in found {
        if status.draining {
            errln!("process {pid} is draining, and stays as it is");
            continue;
        }
        match reload_proxy_and_wait(pid, status.ready, stream) {
            Ok(report) if let Some(other) = other_program_of(&report) => errors.push(format!(
                "process {pid} has reloaded, and now runs {other}, which is not this program. If it is a service, \
                 run `packmaster service`. Otherwise restart it with the program that you want"
            )),
            Ok(ProxyStatusReport { version, status, .. }) => {
                let unready = ". It is still not ready: see `packmaster proxy status`";
                let note = if status.ready { "" } else { unready };
                let version = printable(&version);
                let clients = clients(status.clients);
                errln!("process {pid} is reloaded: version {version}, {clients}{note}");
            }
            Err(why) => errors.push(format!("process {pid} {why}")),
        }
    }
    outcome("reload", has_changed, &errors)
}

/// What the proxy runs, unless that has the same bytes as this program. It has started the path of its command line.
fn other_program_of(report: &ProxyStatusReport) -> Option<String> {
    let own = procfs::own_program();
    let has_same_bytes =
        |path| fs::read(path).is_ok_and(|theirs| fs::read(own).is_ok_and(|own| own == theirs));
    match &report.program {
        Some(path) if is_same_file(path.as_ref(), own) || has_same_bytes(path) => None,
        Some(path) => Some(printable(path)),
        None => Some(format!("version {}", printable(&report.version))),
    }
}

fn reload_proxy_and_wait(
    pid: u32,
    was_ready: bool,
    mut stream: UnixStream,
) -> Result<ProxyStatusReport, String> {
    let mut why = String::new();
    stream
        .set_read_timeout(Some(RELOAD_TIMEOUT))
        .and_then(|()| stream.write_all(&[RELOAD_REQUEST_BYTE]))
        .and_then(|()| stream.take(ANSWER_BYTES_MAX).read_to_string(&mut why))
        .map_err(|error| format!("does not answer: {error}"))?;
    if !why.is_empty() {
        let why = Vec::from_iter(why.lines().map(printable)).join("\n");
        return Err(format!("continues unchanged: {why}"));
    }
    let began = Instant::now();
    while began.elapsed() < RELOAD_TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
        let is_done = |report: &ProxyStatusReport| {
            report.status.ready || !was_ready && began.elapsed() >= BECOME_READY_TIMEOUT
        };
        if let Some(report) = report_of_pid(pid).filter(is_done) {
            return Ok(report);
        }
    }
    Err("has started the new program, but is not ready: see `packmaster proxy status` and its log"
        .into())
}

pub fn accept_rollback(address: &str) -> Result<bool, String> {
    let (found, mut errors) = find_local_proxies(Some(address));
    let has_changed = found.iter().any(|(report, _)| report.status.refuses_rollback);
    for (ProxyStatusReport { pid, status, .. }, mut stream) in found {
        if status.ready || status.draining {
            errln!("process {pid} refuses no master: nothing has changed");
        } else if !status.refuses_rollback {
            errors.push(format!(
                "process {pid} reaches no outdated master: see `packmaster proxy status`"
            ));
        } else if stream.write_all(&[ACCEPT_ROLLBACK_BYTE]).is_ok() && becomes_ready(pid) {
            errln!(
                "process {pid} now serves the older state. Do not start the later members with their old disks"
            );
        } else {
            errors.push(format!("process {pid} is still not ready: see `packmaster proxy status`"));
        }
    }
    outcome("accept-rollback", has_changed, &errors)
}

fn becomes_ready(pid: u32) -> bool {
    let began = Instant::now();
    while began.elapsed() < RELOAD_TIMEOUT {
        if report_of_pid(pid).is_some_and(|report| report.status.ready) {
            return true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

/// The two ways for a proxy that refuses a rollback.
fn rollback_steps(report: &ProxyStatusReport) -> Vec<NextStep> {
    let absent = report.status.nodes.iter().filter(|node| node.round_trip_us.is_none());
    let start = |node: &NodeStatus| {
        let host = host_and_port(&node.address).map_or(&*node.address, |(host, _)| host);
        next_step::run(
            "packmaster status",
            "shows how to start that node, which may have later commits",
        )
        .on(host)
    };
    let accept = |listener: &String| {
        let why = "only if the disks of the later members are gone for good: gives up all commits since that copy";
        next_step::run(format!("packmaster proxy accept-rollback {}", quoted(listener)), why)
    };
    absent.map(start).chain(report.listeners.first().map(accept)).collect()
}

fn format_status_report(report: &ProxyStatusReport) -> String {
    let ProxyStatusReport { pid, version, listeners, certificate_days_left, status, .. } = report;
    let syncs = &status.syncs;
    let followed = status.nodes.iter().find(|node| node.followed);
    let spare = status.nodes.iter().filter(|node| !node.followed && node.is_ready()).count();
    let clients = clients(status.clients);
    let mut lines = vec![match followed.and_then(|node| node.name.as_ref()) {
        _ if status.draining => {
            format!("Draining: accepts no new clients, and still has {clients}.")
        }
        _ if let Some(why) = &report.lost_socket => {
            format!("Not ready: new clients cannot connect to {why}.")
        }
        _ if status.other_cluster => {
            "Not ready: the proxy reaches only another cluster, so it disconnects its clients."
                .to_owned()
        }
        _ if status.refuses_rollback => {
            "Not ready: the only master that the proxy reaches has outdated members, so clients wait. That node seems \
             to run on an old copy of its disk."
                .to_owned()
        }
        Some(node) if status.ready => {
            format!("Ready: {clients} through {node}. Other nodes that could take over: {spare}.")
        }
        Some(_) if followed.is_some_and(|node| node.lacks_majority()) => {
            "Not ready: the master has no majority of the voters, so clients wait.".to_owned()
        }
        Some(_) if followed.is_some_and(|node| node.is_ready()) && status.clients > 0 => {
            "Not ready: a node answers, but the requests of clients do not get through. If the cluster is healthy, \
             check the MTU of the network between this host and the nodes."
                .to_owned()
        }
        Some(_) => "Not ready: the proxy reaches no master, so its clients wait.".to_owned(),
        None if status.nodes.iter().any(|node| node.round_trip_us.is_some() && !node.is_in_other_cluster()) => {
            "Not ready: the proxy reaches only nodes with outdated members, so its clients wait.".to_owned()
        }
        None => "Not ready: the proxy reaches no node, so its clients wait.".to_owned(),
    }];
    if let Some(node) = followed
        && !status.ready
        && !status.draining
        && report.lost_socket.is_none()
    {
        // The proxy's certificate does not allow it to read the cluster's status.
        let why = "shows the state of the cluster";
        let step = match (&node.name, certificate_days_left) {
            (Some(name), Some(_)) => {
                next_step::run("packmaster status", why).on(format!("the host of {name}"))
            }
            _ => ctl(format!("status --node {}", quoted(&node.address)), why),
        };
        lines.push(format!("next    {}", step.shell_line()));
    }
    if status.refuses_rollback {
        lines.extend(
            rollback_steps(report).iter().map(|step| format!("next    {}", step.shell_line())),
        );
    } else if status.other_cluster || status.nodes.iter().any(|node| node.is_in_other_cluster()) {
        let advice = "correct the list of nodes, or restart the proxy if the cluster was replaced";
        lines.push(format!("next    {advice}"));
    } else if followed.is_none() && certificate_days_left.is_some() && !status.draining {
        let why = "if the cluster runs, check the network; if it has replaced this proxy's cluster, the proxy needs a \
            new certificate or invitation";
        let step = next_step::run("packmaster status", why).on("a node's host");
        lines.push(format!("next    {}", step.shell_line()));
    }
    lines.push(format!("proxy   {}, process {pid}, version {version}", status.name));
    lines.push(format!("listens {}", listeners.join(", ")));
    lines.extend(status.nodes.iter().map(format_node_line));
    lines.push(format_cache_line(&status.cache));
    lines.extend(syncs.max_staleness_us.map(|us| {
        let limit = humantime::format_duration(Duration::from_micros(us));
        let local = syncs.local;
        format!("reads   may be up to {limit} old (max_staleness); {local} syncs answered locally")
    }));
    lines.extend(syncs.snapshot_age_ms_max.map(|ms| {
        let limit = humantime::format_duration(Duration::from_millis(ms));
        format!(
            "reads   see the state in which their transaction began, for {limit} (snapshot_reads)"
        )
    }));
    let lost = status.lost_snapshots.by_cause().into_iter().filter(|(_, count)| *count > 0);
    let lost = Vec::from_iter(lost.map(|(cause, count)| format!("{cause} {count}")));
    if !lost.is_empty() {
        lines.push(format!("reads   lost snapshots, by cause: {}", lost.join(", ")));
    }
    if let Some(days) = certificate_days_left {
        lines.push(format!("tls     days until the certificate expires: {days}"));
    }
    // Escape the text, since any user of this host can create a socket that poses as a proxy's.
    wrap::labelled(&lines.iter().map(|line| printable(line) + "\n").collect::<String>(), 80)
}

fn format_node_line(node: &NodeStatus) -> String {
    let name = node.name.as_ref().map_or(String::new(), |name| format!("{name} at "));
    let mut facts = vec![node.error.clone().unwrap_or_else(|| node.state.clone())];
    facts.extend(node.master.then(|| "master".to_owned()));
    facts.extend(node.round_trip_us.map(|us| format!("round trip {:.2} ms", us as f64 / 1000.0)));
    facts.extend(node.learned.then(|| "learned".to_owned()));
    facts.extend(node.followed.then(|| "followed".to_owned()));
    format!("node    {name}{}: {}", node.address, facts.join(", "))
}

fn format_cache_line(cache: &CacheStatus) -> String {
    let loads = cache.hits.saturating_add(cache.misses);
    let percent = 100.0 * cache.hits as f64 / loads.max(1) as f64;
    format!(
        "cache   objects: {}; {} of {}; {percent:.0} % of {loads} loads",
        cache.objects,
        bytes(cache.bytes),
        bytes(cache.bytes_max)
    )
}
