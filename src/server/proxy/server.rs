//! Connects the parts of a proxy. Its core runs on the calling thread.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use packmaster_core::durus::BLOCK_OIDS_MAX;
use packmaster_core::node::io::{Action, Input, PollTiming, SMALL_COMMIT_BYTES_MAX};
use packmaster_core::proxy::{HandoverError, Proxy, Setup};
use packmaster_core::types::Now;
use packmaster_proto::proxy::link_message::Kind;
use slog::{Logger, info, warn};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::dial::Dialer;
use super::handover::{self, HandoverSender, InheritedProxyState, TrialRunParameters};
use super::members::{self, LearnedMembers, MembersFile};
use super::monitor::{ProxyStatusServer, is_acceptance_of_rollback};
use super::signals::ReloadSafeSignals;
use super::trouble::TroubleReporter;
use crate::config::{ConfigError, HostConfigProblem, HostSystemFiles, ProxyConfig, memory};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::{privacy, renewal};
use crate::net::activation::{ActivationError, SystemdListener};
use crate::net::admission::IpAllowlistFilter;
use crate::net::bind::BoundDurusListener;
use crate::net::certificate::CertificateWatch;
use crate::net::sockets::{ShutdownReceiver, ShutdownSender};
use crate::net::{ServeError, activation, bind, no_thread};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::node::admin::http_port::HttpPort;
use crate::node::clients::connections::{CloseCause, ReplyBatcher, SharedClientState};
use crate::node::clients::durus_listener::{self, ListenerAccessRules};
use crate::node::clients::limits::{LimitHitCounters, fit_to_open_files};
use crate::node::clients::proxy_link::{Outbox, ProxyLinks};
use crate::node::datadir::identity::{IdentityError, new_boot_id};
use crate::node::peers::hello::HelloError;
use crate::node::recording::install_abort_on_panic_hook;
use crate::node::server::{self, BUSY_POLL_US, CoreInputChannel};
use crate::outln;
use crate::runtime::reactor::{InputSender, Reactor};
use crate::runtime::run_loop::{ActionSink, Clock, Machine};
use crate::runtime::systemd::Watchdog;
use crate::runtime::{STOP_WITHIN, run_loop, systemd};
use crate::security::{AcceptedCallerKind, PortTls, Role, SecurityError, TransportSecurity};
use crate::system::us_since_boot;
use crate::telemetry::observer::{Observer, UnreportedProxyMetrics};
use crate::telemetry::{self, TelemetryError};

/// Why a proxy cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("there is no address for clients: name one, such as --listen /tmp/proxy.sock")]
    NoListener,
    #[error(
        "cluster: is missing, but a port checks certificates: set `cluster` to the cluster name in those certificates"
    )]
    NoCluster,
    #[error("it would reach no node: {0}")]
    NoNode(String),
    #[error("cannot take over from the previous process: {0}")]
    Inherit(#[from] std::io::Error),
    #[error(transparent)]
    Handover(#[from] HandoverError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("tls: {0}")]
    Security(#[from] SecurityError),
    #[error("tls: {0}")]
    Certificate(Box<HelloError>),
    #[error(transparent)]
    Activation(#[from] ActivationError),
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Serve(#[from] ServeError),
}

/// The core, with what only the process knows: why some links cannot be opened, and how long commands have taken.
struct ProxyDriver {
    proxy_core: Proxy,
    dialer: Arc<Dialer>,
    unreported_metrics: UnreportedProxyMetrics,
    allows_stale_reads: bool,
    /// As in its pings.
    default_port_in: String,
    trouble_reporter: TroubleReporter,
    learned_members: watch::Sender<LearnedMembers>,
}

impl ProxyDriver {
    fn new(
        config: &mut ProxyConfig,
        name: String,
        dialer: Arc<Dialer>,
        inherited: Option<&InheritedProxyState>,
        log: &Logger,
    ) -> Result<ProxyDriver, ProxyError> {
        let trouble_reporter = TroubleReporter::new(name.clone());
        let mut proxy_core = create_proxy_core(config, name, inherited, log)?;
        let stored =
            MembersFile::for_config(config).and_then(|file| file.read(log)).unwrap_or_default();
        proxy_core.remember(stored.origin.clone(), stored.addresses.clone());
        if let Some(voters) = stored.voters.clone() {
            proxy_core.remember_voters(voters);
        }
        let allows_stale_reads = config.max_staleness.is_some();
        let unreported_metrics = UnreportedProxyMetrics::default();
        Ok(ProxyDriver {
            proxy_core,
            dialer,
            unreported_metrics,
            allows_stale_reads,
            default_port_in: String::new(),
            trouble_reporter,
            learned_members: watch::Sender::new(stored),
        })
    }

    /// Runs the core, and continues after each handover that fails.
    fn run_until_exit(
        &mut self,
        reactor: &mut Reactor,
        outlets: &mut ProxyActionDispatcher,
        signals: &ReloadSafeSignals,
        log: &Logger,
    ) -> Result<(), ServeError> {
        let clock = Clock::start();
        let observer = &mut Observer::of_proxy(self.unreported_metrics.clone());
        let status = "running; `packmaster proxy status` shows its nodes";
        let watchdog = &mut Watchdog::start(status).map_err(no_thread)?;
        while let Some(RunLoopExit::Handover) = signals.run_with_signals_unblocked(|| {
            run_loop::run(self, clock, reactor, observer, watchdog, log, outlets)
        }) {
            outlets.reload_handover.hand_over_and_exec(&mut self.proxy_core, signals);
        }
        Ok(())
    }
}

impl Machine for ProxyDriver {
    fn step(&mut self, now: Now, input: Input, _: PollTiming, out: &mut Vec<Action>) {
        if matches!(input, Input::Tick) {
            self.proxy_core.set_refused_by_other_cluster(self.dialer.is_refused_by_other_cluster());
        }
        if self.allows_stale_reads {
            self.proxy_core.set_boot_time_us(us_since_boot());
        }
        if matches!(&input, Input::Admin { message, .. } if is_acceptance_of_rollback(message)) {
            self.proxy_core.accept_rollback();
        }
        let before = out.len();
        self.proxy_core.step(now, input, out);
        if let Some(voters) = self.proxy_core.take_changed_voters() {
            self.learned_members.send_modify(|learned| learned.voters = voters);
        }
        for action in &mut out[before..] {
            if let Action::LinkSend { message, .. } = action
                && let Some(Kind::Ping(ping)) = &mut message.kind
            {
                ping.trouble = self.trouble_reporter.trouble_for_ping(&self.proxy_core, ping, now);
                if !ping.follows {
                    continue;
                }
                ping.default_port_in.clone_from(&self.default_port_in);
                ping.measured = self.unreported_metrics.take();
                if let Some(keys) = self.dialer.tls_credentials() {
                    ping.certificate_name.clone_from(&keys.identity.name);
                    ping.certificate_expires_s = u64::try_from(keys.expires).unwrap_or(1);
                }
            }
        }
    }

    fn deadline(&self) -> u64 {
        self.proxy_core.deadline()
    }
}

pub fn run(mut config: ProxyConfig, exit_with_stdin: bool) -> Result<(), ProxyError> {
    let signals = ReloadSafeSignals::block_signals();
    let passed = activation::take_systemd_listeners()?;
    let inherited = handover::receive_inherited_state()?;
    let home = config.tls.as_ref().and_then(EnrolmentDirectory::containing_cert_files);
    let invited_as = home.as_ref().and_then(|home| home.identity().ok()).map(|own| own.name);
    let name = config.name.clone().or(invited_as).unwrap_or_else(HostSystemFiles::name);
    let logging = telemetry::log::start_with_console(&config.log, &name, home.is_some())?;
    let (guard, cluster, watch) = load_transport_security(&config)?;
    if let Some(trial) = handover::trial_parameters_from_env() {
        return run_reload_trial(&config, guard, cluster, &trial, &logging.log);
    }
    let log = &logging.log;
    install_abort_on_panic_hook(log.clone());
    let runtime = server::runtime()?;
    let CoreInputChannel { to_core, mut reactor } = CoreInputChannel::new()?;
    let (drain, drain_signal) = ShutdownSender::pair();
    let (stop, stop_signal) = ShutdownSender::pair();
    let drain = Arc::new(drain);
    let hung_up = Arc::new(Notify::new());
    server::notify_on_sighup(&runtime, hung_up.clone(), log.clone())?;
    server::stop_on_signals(&runtime, drain.clone(), log.clone())?;
    if exit_with_stdin {
        server::stop_on_stdin_eof(drain.clone(), || false, log.clone())?;
    }
    if let Some(watch) = watch {
        watch.log_startup_warnings(log);
        runtime.spawn(watch.run(hung_up, to_core.clone(), log.clone()));
    }
    let prints_ready_message = home.is_some();
    let has_default_port = |home: &&EnrolmentDirectory| {
        passed.is_empty() && privacy::has_default_port(home, &config.durus, &config.allow)
    };
    let default_port_in = home.as_ref().filter(has_default_port);
    let default_port_in = default_port_in.map_or_default(|home| home.path().display().to_string());
    if let (Some(home), TransportSecurity::Tls { keys, .. }) = (home, &guard) {
        let keys = keys.clone();
        let log = log.clone();
        let thread = std::thread::Builder::new().name("certificate".into());
        thread.spawn(move || renewal::keep(&home, &keys, &log)).map_err(no_thread)?;
    }
    reactor.set_busy_poll(Duration::from_micros(config.busy_poll_us.unwrap_or(BUSY_POLL_US)));
    let dialer = Dialer::new(guard, cluster.clone(), log.clone());
    let mut driver = ProxyDriver::new(&mut config, name, dialer.clone(), inherited.as_ref(), log)?;
    driver.default_port_in = default_port_in;
    let wiring = ProxyResources {
        config,
        dialer,
        learned_members: driver.learned_members.clone(),
        prints_ready_message,
        cluster_name: cluster,
        to_core,
        drain_signal,
        stop_signal,
        log: log.clone(),
    };
    let mut outlets = runtime.block_on(wiring.open(passed, inherited.unwrap_or_default()))?;
    driver.run_until_exit(&mut reactor, &mut outlets, &signals, log)?;
    systemd::report_stopping("closing the last connections");
    drain.request_shutdown();
    stop.request_shutdown();
    // Answers that a client does not read in time are lost, like its connection.
    let flushed = async { timeout(STOP_WITHIN, outlets.listener_tasks.join_all()).await };
    let _ = signals.run_with_signals_unblocked(|| runtime.block_on(flushed));
    runtime.shutdown_background();
    Ok(())
}

/// The first step of a reload: fails if this program could not serve the clients of the running proxy.
fn run_reload_trial(
    config: &ProxyConfig,
    guard: TransportSecurity,
    cluster: String,
    trial: &TrialRunParameters,
    log: &Logger,
) -> Result<(), ProxyError> {
    for files in config.http.iter().flat_map(|http| &http.1.tls) {
        PortTls::open(files, AcceptedCallerKind::Administrators, &cluster)?;
    }
    let runtime = server::runtime()?;
    let dialer = Dialer::new(guard, cluster, log.clone());
    let mut nodes = config.nodes.clone();
    nodes.extend(trial.learned.iter().filter(|address| !config.nodes.contains(address)).cloned());
    let reached = runtime.block_on(dialer.check_any_node_accepts(
        &nodes,
        &trial.cluster_id_hex,
        trial.tolerates_nodes_down,
    ));
    runtime.shutdown_background();
    reached.map_err(ProxyError::NoNode)?;
    outln!("{}", trial.success_output(config));
    Ok(())
}

/// Creates the core. Lowers the number of clients in the configuration if the process cannot open enough files.
fn create_proxy_core(
    config: &mut ProxyConfig,
    name: String,
    inherited: Option<&InheritedProxyState>,
    log: &Logger,
) -> Result<Proxy, ProxyError> {
    info!(log, "packmaster proxy"; "version" => env!("CARGO_PKG_VERSION"), "name" => &name);
    let findings = config.findings(&HostSystemFiles::this());
    for HostConfigProblem::Odd(text) | HostConfigProblem::Wrong(text) in findings {
        warn!(log, "{}", text);
    }
    fit_to_open_files(&mut config.limits, &config.listeners, log);
    memory::log_limit(&config.limits, log);
    let memory_limit = memory::limit_for_core(&config.limits, &format!("the proxy {name}"));
    let setup = Setup {
        id: new_boot_id()?,
        name,
        nodes: config.nodes.clone(),
        limits: config.limits.clients.clone(),
        cache_bytes_max: config.cache_bytes_max,
        piece_bytes: 256 << 10,
        block_oids: BLOCK_OIDS_MAX,
        sent_again_bytes_max: SMALL_COMMIT_BYTES_MAX,
        drain_ms: u64::try_from(config.drain.as_millis()).unwrap_or(u64::MAX),
        log: log.clone(),
    };
    let mut proxy = match inherited {
        None => Proxy::new(setup),
        Some(inherited) => {
            info!(log, "reloaded: continuing the sessions of the previous program";
                "clients" => inherited.clients.len());
            Proxy::restore(setup, &inherited.serialized_sessions)?
        }
    };
    proxy.always_unenroll_on_stop();
    proxy.set_memory_limit(memory_limit);
    if let Some(max_staleness) = config.max_staleness {
        info!(log, "local reads are on: clients may see commits made elsewhere with a delay";
            "max_staleness" => %humantime::format_duration(max_staleness));
        proxy.allow_local_reads(max_staleness.as_micros() as u64);
    }
    if let Some(reach) = config.snapshot_age_limit {
        info!(log, "snapshot reads are on: transactions read the state in which they began";
            "snapshot_reads" => %humantime::format_duration(reach));
        proxy.allow_snapshot_reads(reach.as_millis() as u64);
    }
    Ok(proxy)
}

/// Loads the TLS settings for links. Also returns the name of the cluster, which is empty if any is accepted.
fn load_transport_security(
    config: &ProxyConfig,
) -> Result<(TransportSecurity, String, Option<CertificateWatch>), ProxyError> {
    let ProxyConfig { cluster, listeners, http, tls, .. } = config;
    let Some(files) = tls else {
        let http_files = http.iter().flat_map(|(_, rules)| &rules.tls);
        let mut ports = listeners.iter().flat_map(|listener| &listener.tls).chain(http_files);
        if cluster.is_none() && ports.any(|files| files.ca.is_some()) {
            return Err(ProxyError::NoCluster);
        }
        return Ok((TransportSecurity::Plain, cluster.clone().unwrap_or_default(), None));
    };
    let (keys, watch) = CertificateWatch::open(files)?;
    let own = keys.get().identity.clone();
    if own.role != Role::Proxy {
        return Err(ProxyError::Certificate(HelloError::NotProxy(own).into()));
    }
    let guard = TransportSecurity::Tls { keys, also_plain: false };
    Ok((guard, cluster.clone().unwrap_or(own.cluster), Some(watch)))
}

/// What a proxy needs to open its listeners and links.
struct ProxyResources {
    config: ProxyConfig,
    dialer: Arc<Dialer>,
    learned_members: watch::Sender<LearnedMembers>,
    /// `join` has set this proxy up, so the proxy prints a line when it is ready.
    prints_ready_message: bool,
    cluster_name: String,
    to_core: InputSender,
    drain_signal: ShutdownReceiver,
    stop_signal: ShutdownReceiver,
    log: Logger,
}

impl ProxyResources {
    async fn bind_or_inherit_listeners(
        &self,
        passed: Vec<SystemdListener>,
        inherited: &mut InheritedProxyState,
    ) -> Result<Vec<(Arc<BoundDurusListener>, ListenerAccessRules)>, ProxyError> {
        let ProxyResources { config, cluster_name, log, .. } = self;
        let mut all = Vec::new();
        for (name, socket) in inherited.listeners.drain(..) {
            let own = config.listeners.iter().find(|listener| listener.address.to_string() == name);
            let rules = own
                .map(|listener| ListenerAccessRules::from_config(listener, cluster_name, log))
                .transpose()?;
            all.push((
                bind::adopt_inherited_listener(name, socket, &config.unix)?,
                rules.unwrap_or_default(),
            ));
        }
        if all.is_empty() {
            let addresses = (&config.durus[..], &config.listeners[..]);
            all = durus_listener::bind_all(addresses, passed, &config.unix, cluster_name, log)
                .await?;
        }
        if all.is_empty() {
            return Err(ProxyError::NoListener);
        }
        Ok(all.into_iter().map(|(bound, rules)| (Arc::new(bound), rules)).collect())
    }

    async fn open(
        self,
        passed: Vec<SystemdListener>,
        mut inherited: InheritedProxyState,
    ) -> Result<ProxyActionDispatcher, ProxyError> {
        let bound = self.bind_or_inherit_listeners(passed, &mut inherited).await?;
        let ProxyResources { config, dialer, cluster_name, to_core, drain_signal, log, .. } = self;
        let limits = LimitHitCounters::new(&config.limits, log.clone());
        let admission = Arc::new(IpAllowlistFilter::new(&config.allow, log.clone()));
        let gateway = AdminGateway::new(to_core.clone());
        let quotas = &config.limits.clients;
        let stop = &self.stop_signal;
        let port = SharedClientState::new(quotas, limits, admission, &to_core, stop, &log);
        port.accepted.store(inherited.accepted_connection_count, Ordering::Relaxed);
        for conn in inherited.just_closed_connections {
            to_core.put(Input::ClientClosed { conn });
        }
        let links = ProxyLinks::new(to_core.clone(), config.limits.peer_queue_bytes_max);
        let names = bound.iter().map(|(listener, _)| listener.name.clone()).collect();
        let sockets = bound.iter().map(|(listener, _)| Arc::downgrade(listener)).collect();
        let reload_handover = HandoverSender::new(&config, port.clone(), sockets);
        let monitor = ProxyStatusServer::new(gateway.clone(), dialer.clone(), port.clone(), names);
        let failed = |source| ServeError::Start { what: "to listen for `proxy status`", source };
        let home = config.tls.as_ref().and_then(EnrolmentDirectory::containing_cert_files);
        monitor.listen(new_boot_id()?, home, reload_handover.clone()).map_err(failed)?;
        if self.prints_ready_message {
            tokio::spawn(monitor.clone().print_when_ready(cluster_name.clone()));
        }
        if let Some((address, rules)) = &config.http {
            let admission = port.admission.clone();
            let http = HttpPort::bind(address, rules, &cluster_name, admission, &log).await?;
            let pages = monitor.http_router();
            tokio::spawn(server::serve_http_pages(pages, http, drain_signal.clone(), log.clone()));
        }
        connect_to_nodes(config, self.learned_members.subscribe(), dialer, &links, &log);
        let mut listener_tasks = JoinSet::new();
        for (bound, rules) in bound {
            let own = inherited.clients.extract_if(.., |(listener, _)| *listener == bound.name);
            let clients = own.map(|(_, client)| client).collect();
            let until = drain_signal.clone();
            let accepting = durus_listener::accept(port.clone(), bound, rules, clients, until);
            listener_tasks.spawn(accepting);
        }
        let client_replies = ReplyBatcher::new(port.clients.clone(), to_core.clone());
        tokio::spawn(async move {
            drain_signal.wait_for_shutdown().await;
            to_core.put(Input::Stop);
        });
        Ok(ProxyActionDispatcher {
            client_replies,
            node_outbox: Outbox::new(links),
            learned_members_sender: self.learned_members,
            admin_gateway: gateway,
            listener_tasks,
            reload_handover,
            log,
        })
    }
}

/// Keeps links to the configured nodes, and to the learned ones in `news`.
fn connect_to_nodes(
    config: ProxyConfig,
    news: watch::Receiver<LearnedMembers>,
    dialer: Arc<Dialer>,
    links: &ProxyLinks,
    log: &Logger,
) {
    for address in &config.nodes {
        tokio::spawn(dialer.clone().keep_connected_to_node(address.clone(), links.clone()));
    }
    if let Some(file) = MembersFile::for_config(&config) {
        tokio::spawn(file.save_on_each_change(news.clone(), log.clone()));
    }
    tokio::spawn(members::sync_links_with_learned(news, dialer, links.clone()));
}

enum RunLoopExit {
    Handover,
    End,
}

/// Passes each action of a proxy's core to the client, link or task that carries it out.
struct ProxyActionDispatcher {
    client_replies: ReplyBatcher,
    node_outbox: Outbox,
    learned_members_sender: watch::Sender<LearnedMembers>,
    admin_gateway: AdminGateway,
    listener_tasks: JoinSet<()>,
    reload_handover: Arc<HandoverSender>,
    log: Logger,
}

impl ActionSink<RunLoopExit> for ProxyActionDispatcher {
    fn dispatch(&mut self, action: Action) -> ControlFlow<RunLoopExit> {
        match action {
            Action::ClientSend { conn, bytes } => self.client_replies.send(conn, bytes),
            Action::ClientRead { conn, on } => self.client_replies.read(conn, on),
            Action::ClientDrain { conn } => self.client_replies.drain(conn),
            Action::ClientClose { conn, reason, limit } => {
                self.client_replies.close(conn, CloseCause { reason, limit })
            }
            Action::LinkSend { link, message } => self.node_outbox.send_to_node(link, message),
            Action::LinkClose { link, reason } => self.node_outbox.close(link, reason),
            Action::Connect { members, origin, .. } => {
                let addresses = members.into_iter().map(|member| member.peer).collect();
                self.learned_members_sender.send_modify(|learned| {
                    learned.origin = origin;
                    learned.addresses = addresses;
                });
            }
            Action::AdminReply { request, reply } => self.admin_gateway.answer(request, reply),
            Action::Exit { reason, .. } => {
                info!(self.log, "proxy stops"; "why" => reason);
                return ControlFlow::Break(RunLoopExit::End);
            }
            Action::StartAgain { .. } => return ControlFlow::Break(RunLoopExit::Handover),
            _ => unreachable!("a proxy has neither peers nor a disk"),
        }
        ControlFlow::Continue(())
    }

    fn flush(&mut self) {
        self.node_outbox.flush();
        self.client_replies.flush();
    }
}
