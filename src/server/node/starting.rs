//! Answers for a node that has no core yet. A start can take minutes, or wait indefinitely for space or the cluster.
//!
//! The HTTP port answers 503, and the peer port and the socket for `ctl` answer a hello, each with the stage of the
//! start. Progress is reported to systemd, the log and a terminal. The Durus ports stay closed. A port that cannot be
//! opened is skipped here; the start reports that error later.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use indicatif::{ProgressBar, ProgressStyle};
use packmaster_core::admin::model::STARTING_REFUSAL;
use packmaster_core::{milestones, versions};
use packmaster_proto::control::Hello;
use packmaster_proto::entry::Reply;
use slog::{Logger, info};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::admin::http_port::HttpPort;
use super::peers::{host_socket, listener};
use crate::config::Config;
use crate::enrolment::home::EnrolmentDirectory;
use crate::net::admission::{IpAllowlistFilter, PortKind};
use crate::net::frame::{self, FrameReader, HELLO_BYTES_MAX};
use crate::net::strangers::UnknownConnectionSlots;
use crate::net::{ACCEPT_PAUSE, HELLO_TIMEOUT, ServeError, bind};
use crate::runtime::STOP_WITHIN;
use crate::runtime::startup::{self, StartupStage};
use crate::security::TransportSecurity;

const PROGRESS_UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Every fourth progress report is also written to the log.
const UPDATES_PER_LOG_LINE: u32 = 4;

/// Answers on the node's ports during the start. Dropping it closes its ports and connections.
pub(super) struct StartupServer {
    runtime: Option<Runtime>,
    config: Config,
    progress_bar: ProgressBar,
}

impl StartupServer {
    /// To be called on the thread that reads the data file.
    pub fn start(
        config: &Config,
        guard: &TransportSecurity,
        log: &Logger,
    ) -> Result<StartupServer, ServeError> {
        let is_enrolled = EnrolmentDirectory::from_node_config(config).is_some();
        if is_enrolled && let TransportSecurity::Tls { keys, .. } = guard {
            keys.enable_enrolment();
        }
        startup::set_stage_preparing();
        milestones::set_file_pass_watcher(Some(startup::set_file_pass_progress));
        let runtime = super::server::runtime()?;
        let quiet = Logger::root(slog::Discard, slog::o!());
        let listen = &config.listen;
        let admission = Arc::new(IpAllowlistFilter::new(&config.listen.allow, log.clone()));
        let http =
            HttpPort::bind(&listen.http, &config.http, &config.cluster, admission.clone(), &quiet);
        if let Ok(port) = runtime.block_on(http) {
            let answer = async || {
                let text = format!("this node is starting: {}\n", startup::current_stage());
                (StatusCode::SERVICE_UNAVAILABLE, text)
            };
            runtime.spawn(port.serve(axum::Router::new().fallback(answer), std::future::pending()));
        }
        if let Ok(port) = runtime.block_on(bind::bind_tcp("listen.peer", &listen.peer)) {
            runtime.spawn(accept(port, admission, guard.clone(), config.cluster.clone()));
        }
        let style = ProgressStyle::with_template("{msg} {bar:30} {bytes}/{total_bytes}")
            .expect("the template is right");
        let bar = ProgressBar::new(0).with_style(style);
        let has_lines = config.log.file.is_some() || !io::stderr().is_terminal();
        runtime.spawn(report_startup_progress(bar.clone(), has_lines, log.clone()));
        let starting =
            StartupServer { runtime: Some(runtime), config: config.clone(), progress_bar: bar };
        starting.answer_on(|| host_socket::bind_abstract(config).ok()?);
        if !host_socket::ctl_socket_path(config).starts_with(&config.data) {
            starting.listen_on_ctl_socket();
        }
        Ok(starting)
    }

    /// Called once the data directory is locked. Only then may a socket be created in it.
    pub fn on_data_directory_locked(&self) {
        startup::set_stage_preparing();
        if host_socket::ctl_socket_path(&self.config).starts_with(&self.config.data) {
            self.listen_on_ctl_socket();
        }
    }

    fn listen_on_ctl_socket(&self) {
        let quiet = Logger::root(slog::Discard, slog::o!());
        self.answer_on(|| host_socket::bind_file(&self.config, None, &quiet).ok()?);
    }

    fn answer_on(&self, bind: impl FnOnce() -> Option<host_socket::HostListener>) {
        let Some(runtime) = &self.runtime else { return };
        let _inside = runtime.enter();
        let cluster = self.config.cluster.clone();
        let Some(socket) = bind() else { return };
        runtime.spawn(async move {
            loop {
                let Ok(stream) = socket.accept().await else {
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                };
                _ = timeout(HELLO_TIMEOUT, answer_hello_with_stage(stream, None, &cluster)).await;
            }
        });
    }
}

impl Drop for StartupServer {
    fn drop(&mut self) {
        milestones::set_file_pass_watcher(None);
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(STOP_WITHIN);
        }
        self.progress_bar.finish_and_clear();
    }
}

/// Reports the progress of the start regularly. The bar is visible only on a terminal.
async fn report_startup_progress(bar: ProgressBar, has_lines: bool, log: Logger) {
    for shown in 1..=u32::MAX {
        startup::report_stage_to_systemd();
        sleep(PROGRESS_UPDATE_INTERVAL).await;
        let stage = startup::current_stage();
        if let StartupStage::Passing(pass, done, total) = stage {
            bar.set_message(startup::describe_file_pass(pass));
            bar.set_length(total);
            bar.set_position(done);
        }
        let is_waiting = matches!(stage, StartupStage::Waiting(_));
        if has_lines && shown % UPDATES_PER_LOG_LINE == 0 && !is_waiting {
            info!(log, "starting"; "stage" => %stage);
        }
    }
}

async fn accept(
    port: TcpListener,
    admission: Arc<IpAllowlistFilter>,
    guard: TransportSecurity,
    cluster: String,
) {
    let mut places = UnknownConnectionSlots::default();
    loop {
        match port.accept().await {
            Ok((stream, from)) if admission.admits(PortKind::Peer, from.ip()) => {
                let place = places.acquire_evicting_oldest().await.0;
                let guard = guard.clone();
                let cluster = cluster.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = timeout(HELLO_TIMEOUT, reply_starting(stream, &guard, &cluster)) => {}
                        _ = place => {}
                    }
                });
            }
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn reply_starting(stream: TcpStream, guard: &TransportSecurity, cluster: &str) -> Option<()> {
    let socket = guard.accept(stream).await.ok()?;
    if socket.is_enrolment_connection() {
        let mut frames = FrameReader::new(socket);
        frames.next(HELLO_BYTES_MAX).await.ok()??;
        let refused = STARTING_REFUSAL.to_owned();
        let reply = Reply { refused, may_pass: true, is_starting: true, ..Reply::default() };
        return frame::send(frames.stream(), &reply).await.ok();
    }
    let is_stranger = listener::identity_from_certificate(guard, cluster, &socket).is_err();
    let instead = is_stranger.then_some("details are shown only to holders of a certificate");
    answer_hello_with_stage(socket, instead, cluster).await
}

/// Answers a hello with the stage of the start.
async fn answer_hello_with_stage(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    instead: Option<&str>,
    cluster: &str,
) -> Option<()> {
    let mut frames = FrameReader::new(stream);
    frame::decode::<Hello>("hello", frames.next(HELLO_BYTES_MAX).await.ok()??).ok()?;
    let starting = instead.map_or_else(|| startup::current_stage().to_string(), str::to_owned);
    let refused = format!("{STARTING_REFUSAL}: {starting}");
    let cluster = cluster.to_owned();
    let answer = Hello { cluster, refused, is_starting: true, ..versions::hello() };
    frame::send(frames.stream(), &answer).await.ok()
}
