//! Connects the parts of a node: sockets, disks, and the core between them.
//!
//! The core runs on the thread that calls `serve`. Its actions go to queues that never block it, for a socket's task or
//! a thread of `threads`. The order at shutdown is: stop the core, accept no new connections, send all messages,
//! complete all writes. Each step has a time limit.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use packmaster_core::node::ExitCause;
use packmaster_core::node::io::Action;
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::DiskTask;
use slog::{Logger, error, info, warn};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::admin::admin_gateway::AdminGateway;
use super::admin::http_port::HttpPort;
use super::clients::connections::{CloseCause, ReplyBatcher, SharedClientState};
use super::clients::durus_listener::{self, ListenerAccessRules};
use super::clients::limits::LimitHitCounters;
use super::clients::proxy_link::{Outbox, ProxyLinks};
use super::peers::address_book::{AddressBook, has_this_node_moved};
use super::peers::hello::OwnIdentity;
use super::peers::host_socket::HostListener;
use super::peers::links::{Links, SharedLinkContext};
use super::peers::listener::{LatestConnections, PeerPortContext};
use super::peers::{host_socket, listener};
use crate::bound_fs;
use crate::config::Config;
use crate::config::memory::limit_for_core;
use crate::disk::release::drop_in_background;
pub(crate) use crate::net::ServeError;
use crate::net::activation::SystemdListener;
use crate::net::admission::IpAllowlistFilter;
use crate::net::bind::{self, BoundDurusListener};
use crate::net::no_thread;
use crate::net::sockets::{ShutdownReceiver, ShutdownSender};
use crate::runtime::reactor::{InputSender, Reactor};
use crate::runtime::readers::Readers;
use crate::runtime::run_loop::{ActionSink, Clock, Machine};
use crate::runtime::systemd::Watchdog;
pub(crate) use crate::runtime::threads::RaftStore;
use crate::runtime::threads::{JobThreads, RaftWork, Worker};
use crate::runtime::{STOP_WITHIN, readers, run_loop, systemd, threads};
use crate::security::TransportSecurity;
use crate::telemetry::observer::Observer;

/// Sockets need little time, and everything slow has its own thread.
const SOCKET_THREADS: usize = 2;

/// About as long as a commit waits for a fast disk or a nearby node. Waking a sleeping thread instead makes commits a
/// tenth slower. `timing.busy_poll_us` overrides it.
pub(crate) const BUSY_POLL_US: u64 = 500;

/// How long a node may take to hand over the master role and stop, when the program that started the node is gone.
const STOP_TIMEOUT_AFTER_STDIN_EOF: Duration = Duration::from_secs(10);

/// Why the node stopped.
#[derive(Debug, PartialEq)]
pub(crate) struct NodeExitOutcome {
    pub reason: String,
    pub cause: ExitCause,
    /// The node must be started again.
    pub again: bool,
    /// All data that was to be written is durable.
    pub is_durable: bool,
}

impl NodeExitOutcome {
    pub fn has_failed(&self) -> bool {
        self.cause == ExitCause::Failed
    }
}

/// The pages of the HTTP port.
pub(crate) type Pages = Box<dyn FnOnce(AdminGateway) -> axum::Router + Send>;

/// The configuration, disks, sockets and telemetry that a node needs to run its core.
pub(crate) struct NodeResources {
    pub config: Arc<Config>,
    pub limits: Arc<LimitHitCounters>,
    pub admission: Arc<IpAllowlistFilter>,
    /// Sockets for Durus clients that replace those of the configuration.
    pub passed: Vec<SystemdListener>,
    pub me: OwnIdentity,
    pub guard: TransportSecurity,
    pub disk: Arc<dyn Disk>,
    pub raft_log: Box<dyn RaftStore>,
    pub pages: Pages,
    pub on_members: OnMembers,
    pub clock: Clock,
    pub observer: Observer,
    pub log: Logger,
}

/// Is told the number of members, on the core's thread.
pub(crate) type OnMembers = Box<dyn FnMut(usize) + Send>;

/// The input of a running node, for signals and tests.
pub(crate) struct CoreInputChannel {
    pub to_core: InputSender,
    pub(crate) reactor: Reactor,
}

impl CoreInputChannel {
    pub fn new() -> Result<CoreInputChannel, ServeError> {
        let what = "to wait for sockets (epoll)";
        let (to_core, reactor) =
            InputSender::channel().map_err(|source| ServeError::Start { what, source })?;
        Ok(CoreInputChannel { to_core, reactor })
    }
}

/// Runs the node until the core returns the action `Exit`.
pub fn serve<M: Machine>(
    mut parts: NodeResources,
    machine: &mut M,
    inlet: CoreInputChannel,
    runtime: &Runtime,
) -> Result<NodeExitOutcome, ServeError> {
    let CoreInputChannel { to_core, mut reactor } = inlet;
    let clock = parts.clock;
    let log = parts.log.clone();
    let directory = parts.config.data.clone();
    bound_fs::keep_until_exit(&directory);
    let mut observer = std::mem::take(&mut parts.observer);
    let busy_poll_us = parts.config.timing.busy_poll_us.unwrap_or(BUSY_POLL_US);
    reactor.set_busy_poll(Duration::from_micros(busy_poll_us));
    let (stop, seen) = ShutdownSender::pair();
    let mut tasks = JoinSet::new();
    let mut outlets = {
        let _inside = runtime.enter();
        NodeActionDispatcher::start(parts, to_core, runtime, &seen, &mut tasks)?
    };
    info!(log, "node is up");
    let status = "running; `packmaster status` shows the cluster";
    let watchdog = &mut Watchdog::start(status).map_err(no_thread)?;
    let exit =
        run_loop::run(machine, clock, &mut reactor, &mut observer, watchdog, &log, &mut outlets);
    let exit = exit.expect("the outlets hold a sender, so the loop ends only by an exit");
    let exit = fail_if_displaced(exit, &directory);
    if exit.has_failed() {
        error!(log, "node has failed and stops"; "why" => &exit.reason)
    } else {
        observer.finish();
        info!(log, "node stops"; "why" => &exit.reason)
    }
    if exit.again {
        systemd::report_ready_waiting(&format!("starting again: {}", exit.reason))
    } else {
        systemd::report_stopping(&exit.reason)
    }
    stop.request_shutdown();
    let (is_durable, mut links) = outlets.close(!exit.has_failed());
    let ended = async {
        while tasks.join_next().await.is_some() {}
        while links.join_next().await.is_some() {}
    };
    if runtime.block_on(async { timeout(STOP_WITHIN, ended).await }).is_err() {
        warn!(log, "some connections could not be closed in time and are dropped");
    }
    Ok(NodeExitOutcome { is_durable, ..exit })
}

/// A node whose directory is not at its path has not stopped cleanly. Nor may it start again, in another directory.
fn fail_if_displaced(exit: NodeExitOutcome, directory: &Path) -> NodeExitOutcome {
    if exit.has_failed() {
        return exit;
    }
    let Err(why) = bound_fs::check(directory) else { return exit };
    let reason = format!("{}, but {why}", exit.reason);
    NodeExitOutcome { reason, cause: ExitCause::Failed, again: false, ..exit }
}

/// The runtime with the threads for the sockets.
pub fn runtime() -> Result<Runtime, ServeError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(SOCKET_THREADS)
        .thread_name("sockets")
        .enable_all()
        .build()
        .map_err(|source| ServeError::Start { what: "the sockets' threads", source })
}

/// SIGTERM and SIGINT trigger `stop`. At the second signal the process exits at once.
pub(crate) fn stop_on_signals(
    runtime: &Runtime,
    stop: Arc<ShutdownSender>,
    log: Logger,
) -> Result<(), ServeError> {
    let failed = |source| ServeError::Start { what: "to listen for signals", source };
    let _inside = runtime.enter();
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    runtime.spawn(async move {
        for first in [true, false] {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if first {
                info!(log, "asked to stop; after a second signal, this process exits at once");
                stop.request_shutdown();
            }
        }
        std::process::exit(1);
    });
    Ok(())
}

/// SIGHUP notifies `hung_up`. SIGUSR1 and SIGUSR2 do nothing, instead of ending the process.
pub(crate) fn notify_on_sighup(
    runtime: &Runtime,
    hung_up: Arc<Notify>,
    log: Logger,
) -> Result<(), ServeError> {
    let failed = |source| ServeError::Start { what: "to listen for signals", source };
    let _inside = runtime.enter();
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    for unused in [SignalKind::user_defined1(), SignalKind::user_defined2()] {
        let _ = signal(unused).map_err(failed)?;
    }
    runtime.spawn(async move {
        while hangup.recv().await.is_some() {
            info!(log, "SIGHUP: reading the files of the certificate; the configuration is read only at the start");
            hung_up.notify_one();
        }
    });
    Ok(())
}

/// Triggers `stop` when standard input ends, and exits if the node does not stop in time: the program that started the
/// node is gone and can no longer kill it. A process that `is_starting` exits at once.
pub(crate) fn stop_on_stdin_eof(
    stop: Arc<ShutdownSender>,
    is_starting: impl Fn() -> bool + Send + 'static,
    log: Logger,
) -> Result<(), ServeError> {
    let wait = move || {
        // An error counts as the end.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        info!(
            log,
            "standard input has ended: stopping together with the program that started this node"
        );
        if !is_starting() {
            stop.request_shutdown();
            std::thread::sleep(STOP_TIMEOUT_AFTER_STDIN_EOF);
        }
        std::process::exit(1);
    };
    let failed = |source| ServeError::Start { what: "to watch standard input", source };
    std::thread::Builder::new().name("stdin".into()).spawn(wait).map(drop).map_err(failed)
}

/// Passes each action of the core to the link, client or thread that carries it out.
struct NodeActionDispatcher {
    config: Arc<Config>,
    address_book: AddressBook,
    on_members: OnMembers,
    peer_links: Links,
    client_replies: ReplyBatcher,
    proxy_outbox: Outbox,
    admin_gateway: AdminGateway,
    disk_worker: Worker<Vec<(u64, DiskTask)>>,
    /// The tasks of this round. The disk's thread gets them together, so that they share a sync.
    pending_disk_tasks: Vec<(u64, DiskTask)>,
    raft_log_worker: Worker<RaftWork>,
    prefetch_queue: Readers,
    job_threads: JobThreads,
    log: Logger,
}

impl NodeActionDispatcher {
    /// Binds the ports, and starts the threads and the tasks that serve them.
    fn start(
        parts: NodeResources,
        to_core: InputSender,
        runtime: &Runtime,
        stop: &ShutdownReceiver,
        tasks: &mut JoinSet<()>,
    ) -> Result<NodeActionDispatcher, ServeError> {
        let NodeResources { config, limits, admission, me, guard, disk, log, on_members, .. } =
            parts;
        let NodeListeners { durus, peer_listener, http_port, ctl_socket } =
            runtime.block_on(bind_all(&config, &*disk, parts.passed, &admission, &log))?;
        let syncs = Default::default();
        let prefetch_queue = readers::start_reader_threads(&to_core, &syncs).map_err(no_thread)?;
        let disk_worker =
            threads::start_disk_worker(disk.clone(), to_core.clone(), syncs).map_err(no_thread)?;
        let raft_log_worker =
            threads::start_raft_log(parts.raft_log, to_core.clone()).map_err(no_thread)?;
        let gateway = AdminGateway::new(to_core.clone());
        let pages = (parts.pages)(gateway.clone());
        let wiring = SharedLinkContext {
            me,
            guard,
            to_core: to_core.clone(),
            limits: limits.clone(),
            queued_bytes_max: config.limits.peer_queue_bytes_max,
            stop: stop.clone(),
            log: log.clone(),
            runtime: runtime.handle().clone(),
        };
        let peer_links = Links::new(wiring);
        let client_limits = &config.limits.clients;
        let port = SharedClientState::new(client_limits, limits, admission, &to_core, stop, &log);
        gateway.set_durus_client_state(port.clone());
        for (bound, rules) in durus {
            let stop = stop.clone();
            tasks.spawn(durus_listener::accept(port.clone(), bound.into(), rules, vec![], stop));
        }
        let peer_port = Arc::new(peer_port_context(&config, &peer_links, &gateway, &port));
        if let Some(host) = ctl_socket {
            tasks.spawn(host_socket::run_accept_loop(peer_port.clone(), host));
        }
        tasks.spawn(listener::run_accept_loop(peer_port.clone(), peer_listener));
        tasks.spawn(serve_http_pages(pages, http_port, stop.clone(), log.clone()));
        super::admin::hooks::start(&config.hooks, &gateway, stop, &log, tasks);
        Ok(NodeActionDispatcher {
            config,
            address_book: peer_port.book.clone(),
            on_members,
            peer_links,
            client_replies: ReplyBatcher::new(port.clients.clone(), to_core.clone()),
            proxy_outbox: Outbox::new(peer_port.proxies.clone()),
            admin_gateway: gateway,
            disk_worker,
            pending_disk_tasks: Vec::new(),
            raft_log_worker,
            prefetch_queue,
            job_threads: JobThreads::new(disk, to_core, log.clone()),
            log,
        })
    }

    /// Closes all outlets, and with `finish` waits for the disks; after a failure there is nothing to wait for. Returns
    /// whether all data that was to be written is durable, and the tasks that still send queued messages.
    fn close(mut self, finish: bool) -> (bool, JoinSet<()>) {
        self.job_threads.cancel_all();
        self.client_replies.close_all();
        self.admin_gateway.close();
        let links = self.peer_links.close();
        if !finish {
            return (false, links);
        }
        let ended =
            [self.disk_worker.finish(STOP_WITHIN), self.raft_log_worker.finish(STOP_WITHIN)];
        if ended.contains(&None) {
            warn!(self.log, "the disk did not finish in time");
        }
        (ended == [Some(true); 2], links)
    }
}

fn peer_port_context(
    config: &Config,
    links: &Links,
    gateway: &AdminGateway,
    durus_port: &SharedClientState,
) -> PeerPortContext {
    let SharedLinkContext { me, guard, to_core, stop, log, .. } = &links.context;
    PeerPortContext {
        book: AddressBook::new(config),
        me: me.clone(),
        guard: guard.clone(),
        local_user_roles: super::exposure::roles_at_peer_port(config),
        to_core: to_core.clone(),
        gateway: gateway.clone(),
        bells: links.inbound_notifier(),
        log: log.clone(),
        stop: stop.clone(),
        current: LatestConnections::default(),
        refusals: Default::default(),
        handshakes: Default::default(),
        proxies: ProxyLinks::new(to_core.clone(), config.limits.peer_queue_bytes_max)
            .with_commit_limit(limit_for_core(&config.limits, "").map(|limit| limit.commit_bytes)),
        quota: durus_port.quota.clone(),
        admission: durus_port.admission.clone(),
    }
}

impl ActionSink<NodeExitOutcome> for NodeActionDispatcher {
    fn dispatch(&mut self, action: Action) -> ControlFlow<NodeExitOutcome> {
        match action {
            Action::Send { to, message } => self.peer_links.send(to, message, &self.log),
            Action::Connect { members, origin, last_node } => {
                self.peer_links.set_origin(origin);
                let moved = has_this_node_moved(&members, &self.config);
                (self.on_members)(members.len());
                self.address_book.update(members, &self.config);
                self.peer_links.connect(&self.address_book);
                // Only after the members are updated: otherwise a new member would conclude that it was removed.
                self.peer_links.set_hello_fields(last_node, moved);
            }
            Action::ClientSend { conn, bytes } => self.client_replies.send(conn, bytes),
            Action::ClientRead { conn, on } => self.client_replies.read(conn, on),
            Action::ClientDrain { conn } => self.client_replies.drain(conn),
            Action::ClientClose { conn, reason, limit } => {
                self.client_replies.close(conn, CloseCause { reason, limit });
            }
            Action::Prefetch { conn, read } => {
                let sent = self.prefetch_queue.send((conn, read));
                sent.expect("readers end only when their queue is closed");
            }
            Action::LinkSend { link, message } => self.proxy_outbox.send(link, &message),
            Action::LinkClose { link, reason } => self.proxy_outbox.close(link, reason),
            Action::AdminReply { request, reply } => self.admin_gateway.answer(request, reply),
            Action::Disk { task, work } => self.pending_disk_tasks.push((task, work)),
            Action::RaftPersist { number, record } => {
                self.raft_log_worker.give(RaftWork::Append(number, record));
            }
            Action::RaftLook => self.raft_log_worker.give(RaftWork::CheckFiles),
            Action::Job { job, work } => {
                if let Err(error) = self.job_threads.start(job, work) {
                    let reason = format!("cannot start a thread for a job: {error}");
                    return break_with_exit(reason, ExitCause::Failed, false);
                }
            }
            Action::CancelJob { job } => self.job_threads.cancel(job),
            Action::JobRates(rates) => self.job_threads.set_rates(rates),
            Action::Free(large) => drop_in_background(large),
            Action::Exit { reason, cause } => return break_with_exit(reason, cause, false),
            Action::StartAgain { reason } => {
                return break_with_exit(reason, ExitCause::Stopped, true);
            }
        }
        ControlFlow::Continue(())
    }

    fn set_urgent_jobs(&mut self, jobs: Vec<u64>) {
        self.job_threads.set_urgent(jobs);
    }

    fn flush(&mut self) {
        if !self.pending_disk_tasks.is_empty() {
            self.disk_worker.give(std::mem::take(&mut self.pending_disk_tasks));
        }
        self.peer_links.flush();
        self.proxy_outbox.flush();
        self.client_replies.flush();
    }
}

fn break_with_exit(reason: String, cause: ExitCause, again: bool) -> ControlFlow<NodeExitOutcome> {
    ControlFlow::Break(NodeExitOutcome { reason, cause, again, is_durable: false })
}

struct NodeListeners {
    durus: Vec<(BoundDurusListener, ListenerAccessRules)>,
    peer_listener: TcpListener,
    http_port: HttpPort,
    ctl_socket: Option<HostListener>,
}

async fn bind_all(
    config: &Config,
    disk: &dyn Disk,
    passed: Vec<SystemdListener>,
    admission: &Arc<IpAllowlistFilter>,
    log: &Logger,
) -> Result<NodeListeners, ServeError> {
    let listen = &config.listen;
    let peer_listener = bind::bind_tcp("listen.peer", &listen.peer).await?;
    let http_port =
        HttpPort::bind(&listen.http, &config.http, &config.cluster, admission.clone(), log).await?;
    let ctl_socket = host_socket::bind(config, Some(disk), log)?;
    let addresses = (&listen.durus[..], &config.listeners[..]);
    let durus =
        durus_listener::bind_all(addresses, passed, &listen.unix, &config.cluster, log).await?;
    info!(log, "listening for nodes and ctl"; "listener" => &listen.peer);
    info!(log, "listening for HTTP"; "listener" => &listen.http);
    Ok(NodeListeners { durus, peer_listener, http_port, ctl_socket })
}

pub(crate) async fn serve_http_pages(
    pages: axum::Router,
    readers: HttpPort,
    stop: ShutdownReceiver,
    log: Logger,
) {
    let stopped = stop.clone();
    let serving = readers.serve(pages, async move { stopped.wait_for_shutdown().await });
    // A client that does not read its page must not keep the node running, so serving ends shortly after the node was
    // asked to stop.
    let result = tokio::select! {
        result = serving => result,
        () = async { stop.wait_for_shutdown().await; tokio::time::sleep(STOP_WITHIN / 4).await } => Ok(()),
    };
    if let Err(error) = result {
        warn!(log, "the HTTP port no longer works"; "why" => %error);
    }
}
