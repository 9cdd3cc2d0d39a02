//! What an enrolled node does regularly: it reports what it knows of the CA, keeps its certificate and its
//! configuration current, shares its ledger, and signs the revocations if it has the CA key.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use packmaster_core::admin::model::{NEW_DISK_STATE, NodeStatus, Status};
use packmaster_core::control::setting_with_unit;
use packmaster_core::node::io::Input;
use packmaster_proto::admin::ConfigSet;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::EnrolmentReport;
use slog::{Logger, warn};
use tokio::time::{Instant, sleep, timeout};

use super::console::ReadinessPrinter;
use super::joining::JoinProgressBar;
use super::{
    EnrolmentService, ask_core, clocks, fetch_status, moving, other_ca_key_holders, other_members,
    recovery, sharing,
};
use crate::config::{OneOrMore, host_and_port};
use crate::enrolment::ledger::EnrolmentLedger;
use crate::enrolment::original::Original;
use crate::enrolment::records::Records;
use crate::enrolment::renewal::{self, CERT_REFRESH_INTERVAL, FailureChangeLogger};
use crate::enrolment::{ENVIRONMENT_FILE, EnrolmentError, Result, copy, privacy};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::outln;
use crate::runtime::reactor::InputSender;
use crate::security::issuing::{CertificateFields, TrustBundle};
use crate::system::lock;

/// The pause between rounds of background work while the node is not ready yet.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same while the node gets its first copy of the data.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// For this long a failed refresh is repeated without a warning: the node may not have heard from the others yet.
const NO_WARNINGS_AFTER_START: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the periodic enrolment work until the future is dropped.
pub(in crate::node) async fn run_background(
    this: Arc<EnrolmentService>,
    gateway: AdminGateway,
    to_core: InputSender,
) {
    let note = this.blocking(|this| this.directory.metadata()).await.unwrap_or_default();
    let mut joining = note.is_joining.then(JoinProgressBar::new);
    let mut pack_bytes = note.pack_bytes;
    let mut settings = note.settings;
    let mut console = Some(ReadinessPrinter::new(this.configured_client_address.clone()));
    let mut reported = EnrolmentReport::default();
    let mut failures = FailureChangeLogger::default();
    let mut has_advised_admission = false;
    let began = Instant::now();
    let mut refreshed = None::<(Instant, _)>;
    let resumed = this.blocking(|this| lock(&this.issuer).resume_storing_ca_key()).await;
    failures.log_if_changed(resumed, &this.log);
    loop {
        if let Ok(true) = this.blocking(is_restart_ordered).await {
            return to_core.put(Input::Stop);
        }
        if let Ok(report) = this.blocking(build_enrolment_report).await
            && report != reported
        {
            warn_of_new_problems(&report, &reported, &this.log);
            to_core.put(Input::Enrolment(report.clone()));
            reported = report;
        }
        let status = fetch_status(&gateway).await.ok();
        let admission = status.as_ref().and_then(Status::admission_step);
        if let Some(step) = admission.filter(|_| !has_advised_admission) {
            has_advised_admission = true;
            outln!("{step}");
        }
        let has_epoch = |status: &Status| {
            status.own_node().is_some_and(|own| own.state != NEW_DISK_STATE) && status.epoch > 0
        };
        let Some(status) = status.filter(has_epoch) else {
            if joining.is_none() {
                print_readiness(&mut console, None);
            }
            sleep(STARTUP_POLL_INTERVAL).await;
            continue;
        };
        if let Some(bar) = &joining
            && bar.update_from_status(&status)
        {
            joining = None;
            failures.log_if_changed(this.blocking(record_joined).await, &this.log);
        }
        if !settings.is_empty() && restore_settings(&this, &gateway, &settings).await.is_ok() {
            settings.clear();
        }
        if let Some(bytes) = pack_bytes
            && apply_pack_bytes_setting(&this, &gateway, bytes).await.is_ok()
        {
            pack_bytes = None;
        }
        if joining.is_none() {
            print_readiness(&mut console, Some(&status));
        }
        // A decision may have changed the members, and another member may have revoked a certificate.
        let ledger = this.blocking(|this| EnrolmentLedger::read(&this.directory)).await.ok();
        let answering = other_members(&status).filter(|node| node.answering).count();
        let seen = (status.decisions, ledger, answering);
        refreshed.take_if(|(at, before)| at.elapsed() >= CERT_REFRESH_INTERVAL || *before != seen);
        if refreshed.is_none() || reported.trusts_older {
            refreshed = Some((Instant::now(), seen));
            let is_member = joining.is_none();
            let to_core = to_core.clone();
            let done = this
                .blocking(move |this| maintain_cert_and_config(this, &status, is_member, &to_core));
            match done.await {
                Err(_) if began.elapsed() < NO_WARNINGS_AFTER_START => refreshed = None,
                result => failures.log_if_changed(result, &this.log),
            }
        }
        let pause = match (&joining, &console) {
            (Some(_), _) => JOIN_POLL_INTERVAL,
            (None, Some(_)) => STARTUP_POLL_INTERVAL,
            (None, None) => POLL_INTERVAL,
        };
        let _ = timeout(pause, this.ledger_news.notified()).await;
    }
}

fn is_restart_ordered(this: &EnrolmentService) -> Result<bool> {
    Ok(Records::read(&this.directory).is_new_database_ordered)
}

fn record_joined(this: &EnrolmentService) -> Result<()> {
    this.directory.change_note(|note| note.is_joining = false)
}

/// Drops the printer once it has printed that the node is ready.
fn print_readiness(console: &mut Option<ReadinessPrinter>, status: Option<&Status>) {
    if let Some(printer) = console
        && printer.print_readiness(status)
    {
        *console = None;
    }
}

fn warn_of_new_problems(report: &EnrolmentReport, previous: &EnrolmentReport, log: &Logger) {
    if report.original_used != previous.original_used && !report.original_used.is_empty() {
        warn!(log, "a program has written to the imported file: those commits do NOT reach the cluster. See \
            `packmaster status`"; "file" => &report.original_used);
    }
    if report.key_error != previous.key_error && !report.key_error.is_empty() {
        warn!(log, "this node cannot use its copy of the CA key"; "why" => &report.key_error);
    }
}

fn build_enrolment_report(this: &EnrolmentService) -> Result<EnrolmentReport> {
    let bundle = TrustBundle::read(&this.directory.tls())?;
    let imported = Original::of(&this.directory);
    let imported_if = |is_meant: fn(&Original) -> bool| {
        imported
            .as_ref()
            .filter(|file| is_meant(file))
            .map_or_default(|file| file.path.display().to_string())
    };
    let issuer = lock(&this.issuer);
    let has_key = issuer.has_key();
    let key_error = if has_key { None } else { issuer.ca_key_error() };
    let certificate = CertificateFields::read(&this.directory.files().cert)?;
    let mut clocks = lock(&this.member_clock_readings).clone();
    // An agreeing clock confirms an expiry, which the core may still know of after the renewal.
    clocks.retain(|reading| reading.ahead_s != 0 || !certificate.is_valid_now());
    let refused_caller =
        lock(&this.refused_handshakes).persistently_failing_ip(Instant::now().into_std());
    let original = this.original();
    let is_trusted =
        |ca: &String| HEXLOWER.decode(ca.as_bytes()).is_ok_and(|ca| bundle.has_root(&ca));
    let ledger = EnrolmentLedger::read(&this.directory).unwrap_or_default();
    Ok(EnrolmentReport {
        refused_caller: refused_caller.map_or_default(|caller| caller.to_string()),
        authority: HEXLOWER.encode(&bundle.newest().fingerprint),
        since_s: u64::try_from(bundle.newest().since).unwrap_or(0),
        has_key,
        passes_privacy_on: privacy::passes_privacy_on(&this.directory),
        key_disks: ledger.key_disks.report(is_trusted),
        key_is_damaged: key_error.is_some() && !issuer.is_ca_key_inaccessible(),
        key_error: key_error.unwrap_or_default(),
        clocks,
        is_certified: certificate.is_issued_by(bundle.newest()),
        trusts_older: bundle.has_older_roots(),
        has_originals_address: original
            .as_ref()
            .is_some_and(|it| copy::have_same_address(it, &this.directory)),
        copy_of: original.map_or_default(|home| home.path().display().to_string()),
        original_used: imported_if(Original::has_other_database),
        original_unretired: imported_if(|file| {
            file.awaits_retirement() && std::env::var_os(ENVIRONMENT_FILE).is_some()
        }),
    })
}

async fn restore_settings(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    settings: &[(String, String)],
) -> Result<()> {
    for (name, value) in settings.iter().cloned() {
        let value = setting_with_unit(&name, &value);
        ask_core(gateway, "serve --restore", Verb::ConfigSet(ConfigSet { name, value })).await?;
    }
    this.blocking(|this| this.directory.change_note(|note| note.settings.clear())).await
}

async fn apply_pack_bytes_setting(
    this: &Arc<EnrolmentService>,
    gateway: &AdminGateway,
    bytes: u64,
) -> Result<()> {
    let set = ConfigSet { name: "pack.bytes".to_owned(), value: format!("{bytes}B") };
    ask_core(gateway, "serve --gcbytes", Verb::ConfigSet(set)).await?;
    this.blocking(|this| this.directory.change_note(|note| note.pack_bytes = None)).await
}

/// Every step runs, even after an earlier one has failed. Returns the first failure.
fn maintain_cert_and_config(
    this: &EnrolmentService,
    status: &Status,
    is_member: bool,
    to_core: &InputSender,
) -> Result<()> {
    let reachable = keep_self_reachable(this, status, to_core);
    if !is_member {
        return reachable;
    }
    let refreshed = reachable.and(refresh_from_ca_holders(this, status));
    refreshed.and(save_members_to_config(this, status)).and(inherit_privacy(this, status))
}

/// A node that has got its socket later keeps the database private too, when the first node is gone.
fn inherit_privacy(this: &EnrolmentService, status: &Status) -> Result<()> {
    if !status.private || !this.has_only_sockets || privacy::passes_privacy_on(&this.directory) {
        return Ok(());
    }
    this.directory.change_note(|note| note.has_joined_private = true)
}

/// Gets a new certificate or announces a new address if that is needed. Stops this node if it was removed.
fn keep_self_reachable(
    this: &EnrolmentService,
    status: &Status,
    to_core: &InputSender,
) -> Result<()> {
    if lock(&this.issuer).renew_own_cert_if_invalid()? {
        renewal::use_files(&this.credentials, true, &this.log)?;
    }
    let is_removed = recovery::renew_or_detect_removal(this, status);
    if let Ok(true) = is_removed {
        this.directory.mark_removed()?;
        to_core.put(Input::Stop);
    }
    clocks::read_refusing_members_clocks(this, status);
    moving::announce_own_address(this, status).and(is_removed.map(drop))
}

/// Refreshes from all holders of the CA key, so that each learns what the others have revoked.
pub(super) fn refresh_from_ca_holders(this: &EnrolmentService, status: &Status) -> Result<()> {
    lock(&this.issuer).sync_ledger_and_ca(status)?;
    sharing::exchange_ledgers(this, status, false)?;
    let has_key = lock(&this.issuer).has_key();
    let others = Vec::from_iter(other_ca_key_holders(status));
    if has_key {
        let issuer = lock(&this.issuer);
        let own = CertificateFields::read(&this.directory.files().cert)?;
        let lists = TrustBundle::read(&this.directory.tls())?.crls_pem();
        this.apply_refresh_reply(&issuer.answer_refresh(&own, &lists, status)?)?;
    } else if others.is_empty() {
        return Err(EnrolmentError::NotNow("no reachable member has the CA key".to_owned()));
    }
    let ask = |node: &&NodeStatus| -> Result<()> {
        let reply = renewal::request_refresh(&this.directory, &node.addresses.peer)?;
        // Take the lock, since `ctl authority --replace` writes the same files.
        let _turn = lock(&this.issuer);
        if reply.is_elsewhere { Ok(()) } else { this.apply_refresh_reply(&reply) }
    };
    Vec::from_iter(others.iter().map(ask)).into_iter().collect()
}

/// Writes the other members into `join`. A node that lists only itself would create a new cluster if it lost its Raft
/// log.
fn save_members_to_config(this: &EnrolmentService, status: &Status) -> Result<()> {
    let others = Vec::from_iter(other_members(status).map(|node| node.addresses.peer.clone()));
    if others.is_empty() || !status.own_node().is_some_and(|own| own.in_step) {
        return Ok(());
    }
    let mut raw = this.directory.read_node()?;
    if let Some(me) = raw.member.drain(..).find(|member| member.name == raw.node) {
        raw.advertise = host_and_port(&me.peer).map(|(host, _)| host.to_owned());
        raw.listen.durus.get_or_insert(OneOrMore(vec![me.durus]));
        raw.listen.peer.get_or_insert(me.peer);
        raw.listen.http.get_or_insert(me.http);
    }
    raw.join = Some(others);
    raw.import = None;
    this.directory.write_node(&raw)
}
