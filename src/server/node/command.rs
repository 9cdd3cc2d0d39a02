//! `packmaster node`: runs one node in the foreground.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::node::ExitCause;
use packmaster_core::node::io::Input;
use packmaster_core::node::{StartError, take_file_if_untouched};
use packmaster_core::raft::{RaftLog, RaftLogError};
use packmaster_core::recorder::recorded;
use packmaster_core::shelf::Shelf;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::storage::{Disk, DiskError, synced};
use packmaster_core::types::Generation;
use packmaster_proto::control::{self, OddityKind, RaftRecord};
use slog::{Logger, error, info, warn};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use self::core_setup::StartedNode;
pub(super) use self::core_setup::{FormationRule, begin};
use super::admin::archiver;
use super::admin::enrolment::{EnrolmentService, ask_for_admission, run_background};
use super::admin::restore::RestoreHandler;
use super::clients::limits::{self, LimitHitCounters};
use super::datadir::admission::{
    StartPlace, check_kind, refuse_if_directory_is_missing, retire_imported_file,
};
use super::datadir::identity::{self, IdentityError};
use super::datadir::last_commit::LastCommitMark;
use super::datadir::prepare::{PrepareError, PreparedDataDirectory};
use super::datadir::salvage::SalvageHandler;
use super::disk_space::{MaybeDiskFullError, retry_while_disk_full};
use super::exposure;
use super::peers::hello::OwnIdentity;
use super::peers::join;
use super::server::{
    CoreInputChannel, NodeExitOutcome, NodeResources, Pages, notify_on_sighup, runtime, serve,
    stop_on_signals, stop_on_stdin_eof,
};
use super::starting::StartupServer;
use crate::config::{Config, ConfigError, HostConfigProblem, HostSystemFiles, Tls};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::issuer::Issuer;
use crate::enrolment::records::Records;
use crate::enrolment::surrender::{SURRENDER_TIME_MAX, surrender_if_removed};
use crate::enrolment::{EnrolmentError, copy, original};
use crate::errln;
use crate::net::activation::{ActivationError, SystemdListener};
use crate::net::admission::IpAllowlistFilter;
use crate::net::certificate::CertificateWatch;
use crate::net::sockets::{ShutdownReceiver, ShutdownSender};
use crate::net::{ServeError, activation, bind, no_thread};
use crate::node::recording::{RecordedCore, install_abort_on_panic_hook};
use crate::root::{self, RootRefused};
use crate::runtime::first_process::Pid1StartupSignals;
use crate::runtime::last_signals::StopSignalsBeforeExec;
use crate::runtime::reactor::InputSender;
use crate::runtime::run_loop::Clock;
use crate::runtime::threads::{RaftStore, Worker, start_checksum_saver};
use crate::runtime::{STOP_WITHIN, process_info, systemd};
use crate::security::{SecurityError, TransportSecurity};
use crate::system::disk_error;
use crate::telemetry::metrics::{self, Exposition};
use crate::telemetry::monitor::NodeTelemetryState;
use crate::telemetry::observer::Observer;
use crate::telemetry::{self, Logging, TelemetryError};
use futures_util::FutureExt;

mod core_setup;

/// Exit status: 0 stopped as requested; 1 could not start, or failed, with the reason.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: packmaster node --config /etc/packmaster.toml --set node=n2\n\nOn SIGTERM or SIGINT, \
    a master hands over to another node, and then the node stops. A second signal stops it at once.\nSIGHUP reloads \
    the certificate."
)]
pub struct Args {
    /// Configuration file; `packmaster config example` prints one
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Override a key of the configuration
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Stop when standard input ends, for programs that start nodes and must not leave any running
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Host(String),
    /// The node must never start again. That is no failure.
    #[error("{0}")]
    Ended(String),
    #[error(transparent)]
    Root(#[from] RootRefused),
    #[error("tls: {0}")]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Activation(#[from] ActivationError),
    #[error(transparent)]
    Enrolment(#[from] EnrolmentError),
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(
        "{error}. With a backup made since the last pack, run `packmaster shelf repair {dir}/current.durus --from \
         BACKUP`. If no backup has these bytes, this command lists what is lost, and keeps the rest: packmaster ctl \
         salvage {dir}"
    )]
    Damaged { error: StartError, dir: String },
    #[error(transparent)]
    Serve(#[from] ServeError),
}

pub fn run(mut args: Args) -> ExitCode {
    // Once an upgrade has replaced the executable, the kernel no longer reports its path.
    let program = std::env::current_exe().unwrap_or_else(|_| "packmaster".into());
    let (passed, logging, config, place) = match load_config_and_start_log(&mut args) {
        Ok(all) => all,
        Err(NodeError::Ended(notice)) => return report_end(&notice),
        Err(error) => {
            errln!("packmaster: {error}");
            systemd::report_start_failure(&error);
            return ExitCode::FAILURE;
        }
    };
    let log = logging.log.clone();
    install_abort_on_panic_hook(log.clone());
    // The logging is dropped last, since dropping it writes all queued records.
    let mut process =
        process_info::describe_this_process(&args.config, &args.overrides, &config.data);
    process_info::prefer_own_unit_name(&mut process, &config.cluster, &config.me().name);
    let has_log_file = config.log.file.is_some();
    let has_passed = !passed.is_empty();
    let home = EnrolmentDirectory::from_node_config(&config);
    match run_node(config.clone(), &place, process, passed, &args, &logging) {
        Ok(exit) if exit.again => {
            drop(logging);
            re_exec_process(&program, has_passed)
        }
        Ok(exit) if !exit.has_failed() => {
            if exit.cause == ExitCause::Removed
                && let Some(Err(error)) = home.as_ref().map(EnrolmentDirectory::mark_removed)
            {
                warn!(log, "cannot record that this node was removed"; "why" => %error);
            }
            home.iter().for_each(|home| surrender_if_removed(home, SURRENDER_TIME_MAX));
            let notice = home.as_ref().and_then(EnrolmentDirectory::removal_notice);
            notice.map_or(ExitCode::SUCCESS, |notice| report_end(&notice))
        }
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            error!(log, "cannot start"; "why" => %error);
            systemd::report_start_failure(&error);
            // Neither a terminal nor systemd's journal shows the log file.
            if has_log_file {
                errln!("packmaster: cannot start: {error}");
            }
            ExitCode::FAILURE
        }
    }
}

fn report_end(notice: &str) -> ExitCode {
    errln!("packmaster: {notice}");
    // systemd restarts a service that exits before it was ready.
    systemd::report_ready_waiting(notice);
    ExitCode::SUCCESS
}

fn load_config_and_start_log(
    args: &mut Args,
) -> Result<(Vec<SystemdListener>, Logging, Config, StartPlace), NodeError> {
    let refuse_end = |notice: Option<String>| notice.map(NodeError::Ended).map_or(Ok(()), Err);
    refuse_if_directory_is_missing(&args.config)?;
    if let Some(home) = EnrolmentDirectory::of_configuration(&args.config) {
        root::refuse_in_directory_of_user(home.path())?;
        surrender_if_removed(&home, Duration::ZERO);
        refuse_end(check_kind(&home, None)?)?;
        copy::settle(&home)?;
        original::refuse_if_replaced(&home)?;
    }
    let mut config = Config::load(&args.config, &args.overrides)?;
    root::refuse_in_directory_of_user(&config.data)?;
    let place = StartPlace::new(&config, &args.config)?;
    refuse_end(place.check(Some(&super::init::command_line(
        "cluster init",
        &args.config,
        &args.overrides,
    )))?)?;
    // A deployment may switch or delete its links while the node runs.
    if let Some(home) = EnrolmentDirectory::of_configuration(&args.config) {
        args.config = home.resolved().configuration();
    }
    if let Some(real) = config.data.canonicalize().ok().filter(|real| real != place.home.path()) {
        config.data = real;
    }
    let passed = activation::take_systemd_listeners()?;
    let has_console = EnrolmentDirectory::from_node_config(&config).is_some();
    let logging = telemetry::log::start_with_console(&config.log, &config.me().name, has_console)?;
    Ok((passed, logging, config, place))
}

/// Replaces this process by a new one of `program`, with the same arguments and process id. Returns only if that is not
/// possible; then whoever supervises the node must start it again. systemd has to do it if it has passed sockets, since
/// it passes them only to processes that it starts.
fn re_exec_process(program: &Path, has_passed: bool) -> ExitCode {
    if !has_passed {
        let error = process::Command::new(program).args(std::env::args_os().skip(1)).exec();
        errln!("packmaster: cannot start again by itself: {error}. Restart this node");
    }
    ExitCode::FAILURE
}

impl MaybeDiskFullError for NodeError {
    fn space_needed(&self) -> Option<u64> {
        match self {
            NodeError::Prepare(error) => error.space_needed(),
            NodeError::Identity(IdentityError::Disk(error)) => error.space_needed(),
            NodeError::Start(error) => error.space_needed(),
            _ => None,
        }
    }
}

pub(super) fn load_transport_security(
    tls: &Tls,
) -> Result<(TransportSecurity, Option<CertificateWatch>), SecurityError> {
    let (files, also_plain) = match tls {
        Tls::Absent | Tls::Unprotected => return Ok((TransportSecurity::Plain, None)),
        Tls::Both(files) => (files, true),
        Tls::Required(files) => (files, false),
    };
    let (keys, watch) = CertificateWatch::open(files)?;
    Ok((TransportSecurity::Tls { keys, also_plain }, Some(watch)))
}

/// The state that survives when the node restarts within the same process.
struct StateAcrossRestarts {
    runtime: Runtime,
    sighup_notifier: Arc<Notify>,
    /// Handed to the signal handlers when the first core is ready. Until then, a signal terminates the process.
    stop_sender: Option<Arc<ShutdownSender>>,
    pid1_exit_on_signal: Pid1StartupSignals,
    signals_before_exec: StopSignalsBeforeExec,
    stop_receiver: ShutdownReceiver,
    /// The directory and the verified file, which the next core need not read again.
    reusable_directory_and_file: Option<(PreparedDataDirectory, Shelf)>,
}

fn run_node(
    mut config: Config,
    place: &StartPlace,
    process: control::Process,
    mut passed: Vec<SystemdListener>,
    args: &Args,
    logging: &Logging,
) -> Result<NodeExitOutcome, NodeError> {
    let log = &logging.log;
    let early_signals = Pid1StartupSignals::install_exit_handlers();
    let runtime = runtime()?;
    let sighup_notifier = Arc::new(Notify::new());
    notify_on_sighup(&runtime, sighup_notifier.clone(), log.clone())?;
    let (stop, stop_receiver) = ShutdownSender::pair();
    let stop = Arc::new(stop);
    if args.exit_with_stdin {
        let early_signals = early_signals.clone();
        stop_on_stdin_eof(stop.clone(), move || early_signals.are_fatal(), log.clone())?;
    }
    let mut lasting = StateAcrossRestarts {
        runtime,
        sighup_notifier,
        stop_sender: Some(stop),
        pid1_exit_on_signal: early_signals,
        signals_before_exec: StopSignalsBeforeExec::default(),
        stop_receiver,
        reusable_directory_and_file: None,
    };
    ask_for_admission(&config, log).map_err(no_thread)?;
    // Sockets from systemd are closed when their core ends, so a node that has any cannot restart within this process.
    let can_stay = passed.is_empty();
    loop {
        let passed = std::mem::take(&mut passed);
        let exit = run_core(config.clone(), place, &process, passed, &mut lasting, logging)?;
        if !can_stay || lasting.reusable_directory_and_file.is_none() {
            // A task that hangs must not keep the process alive.
            lasting.runtime.shutdown_background();
            if exit.again && lasting.signals_before_exec.make_fatal_and_check_arrived() {
                info!(log, "asked to stop, so this node does not start again");
                return Ok(NodeExitOutcome { again: false, cause: ExitCause::Stopped, ..exit });
            }
            return Ok(exit);
        }
        info!(log, "starting again with the verified file");
        // A node created by `serve` or `join` rewrites its configuration while it runs.
        if EnrolmentDirectory::from_node_config(&config).is_some() {
            config = Config::load(&args.config, &args.overrides)?;
        }
    }
}

impl StateAcrossRestarts {
    /// Passes changes of the certificate and requests to stop on to a core, until the returned tasks are dropped.
    fn forward_cert_and_stop(
        &mut self,
        certificate: Option<CertificateWatch>,
        to_core: &InputSender,
        log: &Logger,
    ) -> Result<JoinSet<()>, ServeError> {
        let mut tasks = JoinSet::new();
        if let Some(watch) = certificate {
            let watching = watch.run(self.sighup_notifier.clone(), to_core.clone(), log.clone());
            tasks.spawn_on(watching, self.runtime.handle());
        }
        let stop_request = self.stop_receiver.clone();
        let to_core = to_core.clone();
        let forward_stop = async move {
            stop_request.wait_for_shutdown().await;
            to_core.put(Input::Stop);
        };
        tasks.spawn_on(forward_stop, self.runtime.handle());
        if let Some(stop) = self.stop_sender.take() {
            stop_on_signals(&self.runtime, stop, log.clone())?;
            self.signals_before_exec.start_recording();
            self.pid1_exit_on_signal.stop_exiting_on_signals();
        }
        Ok(tasks)
    }
}

/// Runs one core from its start to its end.
fn run_core(
    mut config: Config,
    place: &StartPlace,
    process: &control::Process,
    passed: Vec<SystemdListener>,
    lasting: &mut StateAcrossRestarts,
    logging: &Logging,
) -> Result<NodeExitOutcome, NodeError> {
    let log = &logging.log;
    place.home.path().clone_into(&mut config.named_data);
    log_start_and_renew_certificate(&config, log)?;
    let host = check_host(&config, log)?;
    let exposure = exposure::of_client_ports(&config, &passed, &host);
    let has_only_sockets = exposure.has_only_sockets;
    let process = &control::Process { exposure: Some(exposure.into()), ..process.clone() };
    let (guard, certificate) = load_transport_security(&config.tls)?;
    let starting = StartupServer::start(&config, &guard, log)?;
    let formation = lasting.runtime.block_on(resolve_membership(&mut config, &guard, log))?;
    let open = config.peer_port_is_open(&host).then(|| (config.node, config.listen.peer.clone()));
    crate::config::memory::log_limit(&config.limits, log);
    limits::fit_to_open_files(&mut config.limits, &config.listeners, log);
    let limits = LimitHitCounters::new(&config.limits, log.clone());
    let admission = Arc::new(IpAllowlistFilter::new(&config.listen.allow, log.clone()));
    let clock = Clock::start();
    let (telemetry, observer) =
        start_telemetry(&config, logging, &limits, &admission, &lasting.runtime)?;
    let on_locked = || starting.on_data_directory_locked();
    let kept = &mut lasting.reusable_directory_and_file;
    let begin = || begin(&config, process, formation, kept.take(), &on_locked, clock, log);
    let started = restore_trusted_time(retry_while_disk_full(&config, log, begin)?, &config);
    place.leave_markers(log);
    let last_commits = LastCommitMark::all_of(&config);
    let StartedNode { data_directory: prepared, boot_id, core, raft_log } = started;
    let mut recorded_core = RecordedCore::new(core, &config, process, log.clone());
    let me = OwnIdentity::new(&config, boot_id, prepared.known.disk_uuid)?;
    let inlet = CoreInputChannel::new()?;
    let to_core = &inlet.to_core;
    let salvage = SalvageHandler::new(prepared.disk.clone(), me.disk_uuid, to_core.clone());
    let enrolment = EnrolmentService::new_if_enrolled(&config, &guard, has_only_sockets, log)?;
    let handlers = AdminHandlers { enrolment, salvage: salvage.clone(), telemetry };
    let (pages, _stop_handlers) = handlers.into_start_callback(&config, &prepared, to_core, log);
    let home = EnrolmentDirectory::from_node_config(&config);
    let (own_home, own_log) = (home.clone(), log.clone());
    // The pages are made when all ports are bound, and before the first client is accepted.
    let pages: Pages = Box::new(move |gateway| {
        own_home.iter().for_each(|home| retire_imported_file(home, &own_log));
        pages(gateway)
    });
    let data = config.data.clone();
    let parts = NodeResources {
        config: Arc::new(config),
        limits,
        admission,
        passed,
        me,
        guard,
        disk: recorded(prepared.disk.clone()),
        raft_log: Box::new(raft_log),
        pages,
        on_members: place.follow_members(log),
        clock,
        observer,
        log: log.clone(),
    };
    if let Some((peer, what)) = open {
        to_core.put(Input::PeerOdd { peer, kind: OddityKind::Unprotected, what });
    }
    let _forwarders = lasting.forward_cert_and_stop(certificate, to_core, log)?;
    let tables = start_checksum_saver(prepared.disk.clone(), log.clone()).map_err(no_thread)?;
    drop(starting);
    let started_us = crate::system::wall_us();
    let exit = serve(parts, &mut recorded_core, inlet, &lasting.runtime)?;
    save_exit_files(&exit, &mut recorded_core, tables, &*prepared.disk, log);
    if exit.is_durable {
        archiver::LastRun::write(&*prepared.disk, started_us);
    }
    // After a failure of the disk, the end of the file may not be on it.
    if exit.is_durable || crate::bound_fs::check(&data).is_err() {
        last_commits.iter().for_each(|mark| mark.write(&prepared));
    }
    let has_order = salvage.has_stored_decision()
        || home.iter().any(|home| Records::read(home).is_new_database_ordered);
    if has_order && !exit.has_failed() {
        return Ok(NodeExitOutcome { again: true, ..exit });
    }
    if exit.again && exit.is_durable {
        lasting.reusable_directory_and_file =
            take_file_if_untouched(recorded_core.core).map(|shelf| (prepared, shelf));
    }
    Ok(exit)
}

/// Saves the flight recording after a failure, and otherwise the block checksums. Records a clean shutdown.
fn save_exit_files(
    exit: &NodeExitOutcome,
    core: &mut RecordedCore,
    checksum_saver: Worker<()>,
    disk: &dyn Disk,
    log: &Logger,
) {
    if exit.has_failed() {
        core.save_recording("failure", STOP_WITHIN);
    } else {
        checksum_saver.give(());
        checksum_saver.finish(STOP_WITHIN);
    }
    if exit.is_durable {
        record_clean_shutdown(disk, core.core.generation(), log);
    }
}

fn log_start_and_renew_certificate(config: &Config, log: &Logger) -> Result<(), NodeError> {
    let version = env!("CARGO_PKG_VERSION");
    info!(log, "packmaster"; "version" => version, "node" => &config.me().name, "cluster" => &config.cluster);
    if let Some(home) = EnrolmentDirectory::from_node_config(config)
        && Issuer::new(home).renew_own_cert_if_invalid()?
    {
        info!(log, "the certificate was not valid at this time, and has been renewed");
    }
    Ok(())
}

/// Completes a configuration that has `join`. Returns the rule and the disk uuid for an empty data directory.
async fn resolve_membership(
    config: &mut Config,
    guard: &TransportSecurity,
    log: &Logger,
) -> Result<(FormationRule, [u8; 16]), NodeError> {
    let new_disk = identity::new_uuid()?;
    if config.join.is_none() {
        return Ok((FormationRule::WithAllListed, new_disk));
    }
    Ok((FormationRule::Never, join::fill_in_id_and_members(config, new_disk, guard, log).await?))
}

/// Gives the core the trusted time that the previous process has stored.
fn restore_trusted_time(mut node: StartedNode, config: &Config) -> StartedNode {
    if let Some(believed_us) = super::datadir::believed_time::stored_trusted_time_us(&config.data) {
        node.core.remember_believed_time(believed_us);
    }
    node
}

fn start_telemetry(
    config: &Config,
    logging: &Logging,
    limits: &Arc<LimitHitCounters>,
    admission: &Arc<IpAllowlistFilter>,
    runtime: &Runtime,
) -> Result<(Arc<NodeTelemetryState>, Observer), TelemetryError> {
    let limits = limits.clone();
    let admission = admission.clone();
    let refusal_metrics = move |out: &mut Exposition| {
        metrics::process::add_limit_metrics(&limits.values_and_hit_counts(), out);
        metrics::process::add_denied_connections(&admission.denied_counts_by_port(), out);
    };
    let _inside = runtime.enter();
    NodeTelemetryState::start(config, logging, Box::new(refusal_metrics))
}

/// The handlers that answer administrators beside the core.
struct AdminHandlers {
    enrolment: Option<Arc<EnrolmentService>>,
    salvage: Arc<SalvageHandler>,
    telemetry: Arc<NodeTelemetryState>,
}

impl AdminHandlers {
    /// Returns the function that starts the handlers. Their tasks end when the returned senders are dropped.
    fn into_start_callback(
        self,
        config: &Config,
        prepared: &PreparedDataDirectory,
        to_core: &InputSender,
        log: &Logger,
    ) -> (Pages, [oneshot::Sender<()>; 3]) {
        let AdminHandlers { enrolment, salvage, telemetry: monitor } = self;
        let to_core = to_core.clone();
        let (stop_sampling, sampling_ends) = oneshot::channel();
        let (stop_readiness, readiness_ends) = oneshot::channel();
        let (stop_background, background_ends) = oneshot::channel();
        let disk = prepared.disk.clone();
        let directory = config.data.clone();
        let own_node = archiver::OwnNode::new(config);
        let log = log.clone();
        let pages: Pages = Box::new(move |gateway| {
            gateway.set_monitor(monitor.clone());
            gateway.set_salvage_handler(salvage);
            gateway.set_restore_handler(RestoreHandler::new(&directory, disk.clone()));
            archiver::start(gateway.clone(), own_node, disk, log);
            if let Some(enrolment) = enrolment {
                gateway.set_enrolment_service(enrolment.clone());
                let duties = Box::pin(run_background(enrolment, gateway.clone(), to_core));
                tokio::spawn(futures_util::future::select(duties, background_ends).map(drop));
            }
            let ask = move |request| {
                let gateway = gateway.clone();
                async move { gateway.ask(request).await }
            };
            tokio::spawn(monitor.clone().sample(ask.clone(), sampling_ends));
            tokio::spawn(systemd::keep_status_text_current(ask.clone(), readiness_ends));
            telemetry::http::router(ask, monitor)
        });
        (pages, [stop_background, stop_readiness, stop_sampling])
    }
}

/// Checks this host for problems before the data file is read, which can take minutes.
fn check_host(config: &Config, log: &Logger) -> Result<HostSystemFiles, NodeError> {
    let host = HostSystemFiles::this();
    for finding in config.findings(&host) {
        match finding {
            HostConfigProblem::Odd(text) => warn!(log, "{}", text),
            HostConfigProblem::Wrong(text) => return Err(NodeError::Host(text)),
        }
    }
    let checked = bind::check_local("listen.peer", &config.listen.peer);
    match (checked, EnrolmentDirectory::from_node_config(config)) {
        (Ok(()), _) => Ok(host),
        (Err(error), None) => Err(ServeError::from(error).into()),
        (Err(error), Some(home)) => Err(NodeError::Host(format!(
            "{error}. If this host has a new address, repeat its `serve` or `join` command with --advertise NEW, or \
             run: packmaster join --data {} --advertise NEW{}",
            quoted(&home.path().to_string_lossy()),
            if std::env::var_os("NOTIFY_SOCKET").is_some() { " --service" } else { "" }
        ))),
    }
}

/// Records that all data is synced, so that the next start need not rewrite it. If recording fails, the next start
/// rewrites the data.
fn record_clean_shutdown(disk: &dyn Disk, generation: Generation, log: &Logger) {
    let len = disk.open(CURRENT).and_then(|file| file.len());
    let record = |len| {
        // If another program has truncated the file, only the old record shows that commits are missing.
        let is_whole = len >= synced::recorded_offset(disk, generation)?;
        if is_whole { synced::record_clean_exit(disk, generation, len) } else { Ok(()) }
    };
    if let Err(error) = len.and_then(record) {
        warn!(log, "cannot record that all data is on the disk: the next start writes again what is not recorded as \
                    synced";
            "why" => %error);
    }
}

impl RaftStore for RaftLog {
    fn append(&mut self, record: &RaftRecord) -> Result<(), DiskError> {
        RaftLog::append(self, record).map_err(to_disk_error)
    }

    fn keep_names(&mut self) -> Result<bool, DiskError> {
        RaftLog::repair_files_if_needed(self).map_err(to_disk_error)
    }
}

fn to_disk_error(error: RaftLogError) -> DiskError {
    match error {
        RaftLogError::Disk(error) => error,
        other => disk_error("append to", "the Raft log", io::Error::other(other)),
    }
}
