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
use packmaster_core::admin::model::STARTING;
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
use crate::net::{ACCEPT_PAUSE, HELLO_WITHIN, ServeError, bind};
use crate::runtime::STOP_WITHIN;
use crate::runtime::startup::{self, StartupStage};
use crate::security::TransportSecurity;

const SHOW_EVERY: Duration = Duration::from_millis(250);
/// Every fourth progress report is also written to the log.
const SHOWN_PER_LINE: u32 = 4;

/// Answers on the node's ports during the start. Dropping it closes its ports and connections.
pub(super) struct StartupServer {
    runtime: Option<Runtime>,
    config: Config,
    bar: ProgressBar,
}

impl StartupServer {
    /// To be called on the thread that reads the data file.
    pub fn begin(
        config: &Config,
        guard: &TransportSecurity,
        log: &Logger,
    ) -> Result<StartupServer, ServeError> {
        if let (Some(_), TransportSecurity::Tls { keys, .. }) =
            (EnrolmentDirectory::of_node(config), guard)
        {
            keys.open_entry();
        }
        startup::preparing();
        milestones::watch_passes(Some(startup::passing));
        let runtime = super::server::runtime()?;
        let quiet = Logger::root(slog::Discard, slog::o!());
        let listen = &config.listen;
        let admission = Arc::new(IpAllowlistFilter::new(&config.listen.allow, log.clone()));
        let http =
            HttpPort::bind(&listen.http, &config.http, &config.cluster, admission.clone(), &quiet);
        if let Ok(port) = runtime.block_on(http) {
            let answer = async || {
                let text = format!("this node is starting: {}\n", startup::stage());
                (StatusCode::SERVICE_UNAVAILABLE, text)
            };
            runtime.spawn(port.serve(axum::Router::new().fallback(answer), std::future::pending()));
        }
        if let Ok(port) = runtime.block_on(bind::tcp("listen.peer", &listen.peer)) {
            runtime.spawn(accept(port, admission, guard.clone(), config.cluster.clone()));
        }
        let style = ProgressStyle::with_template("{msg} {bar:30} {bytes}/{total_bytes}")
            .expect("the template is right");
        let bar = ProgressBar::new(0).with_style(style);
        let has_lines = config.log.file.is_some() || !io::stderr().is_terminal();
        runtime.spawn(report(bar.clone(), has_lines, log.clone()));
        let starting = StartupServer { runtime: Some(runtime), config: config.clone(), bar };
        if !host_socket::path(config).starts_with(&config.data) {
            starting.listen_on_host();
        }
        Ok(starting)
    }

    /// Called once the data directory is locked. Only then may a socket be created in it.
    pub fn on_locked(&self) {
        startup::preparing();
        if host_socket::path(&self.config).starts_with(&self.config.data) {
            self.listen_on_host();
        }
    }

    fn listen_on_host(&self) {
        let Some(runtime) = &self.runtime else { return };
        let _inside = runtime.enter();
        let cluster = self.config.cluster.clone();
        let quiet = Logger::root(slog::Discard, slog::o!());
        let Ok(Some(socket)) = host_socket::bind(&self.config, &quiet) else { return };
        runtime.spawn(async move {
            loop {
                match socket.accept().await {
                    Ok(stream) => _ = timeout(HELLO_WITHIN, answer(stream, None, &cluster)).await,
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                }
            }
        });
    }
}

impl Drop for StartupServer {
    fn drop(&mut self) {
        milestones::watch_passes(None);
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(STOP_WITHIN);
        }
        self.bar.finish_and_clear();
    }
}

/// Reports the progress of the start regularly. The bar is visible only on a terminal.
async fn report(bar: ProgressBar, has_lines: bool, log: Logger) {
    for shown in 1.. {
        startup::show();
        sleep(SHOW_EVERY).await;
        let stage = startup::stage();
        if let StartupStage::Passing(pass, done, total) = stage {
            bar.set_message(startup::doing(pass));
            bar.set_length(total);
            bar.set_position(done);
        }
        if has_lines && shown % SHOWN_PER_LINE == 0 && !matches!(stage, StartupStage::Waiting(_)) {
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
                let place = places.take().await.0;
                let guard = guard.clone();
                let cluster = cluster.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        _ = timeout(HELLO_WITHIN, greet(stream, &guard, &cluster)) => {}
                        _ = place => {}
                    }
                });
            }
            Ok(_) => {}
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn greet(stream: TcpStream, guard: &TransportSecurity, cluster: &str) -> Option<()> {
    let socket = guard.accept(stream).await.ok()?;
    if socket.is_entry() {
        let mut frames = FrameReader::new(socket);
        frames.next(HELLO_BYTES_MAX).await.ok()??;
        let refused = STARTING.to_owned();
        let reply = Reply { refused, may_pass: true, is_starting: true, ..Reply::default() };
        return frame::send(frames.stream(), &reply).await.ok();
    }
    let is_stranger = listener::identify(guard, cluster, &socket).is_err();
    let instead = is_stranger.then_some("details are shown only to holders of a certificate");
    answer(socket, instead, cluster).await
}

/// Answers a hello with the stage of the start. A 0.2.0 program gets no answer: it would see a permanent refusal.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    instead: Option<&str>,
    cluster: &str,
) -> Option<()> {
    let mut frames = FrameReader::new(stream);
    let hello: Hello = frame::decode("hello", frames.next(HELLO_BYTES_MAX).await.ok()??).ok()?;
    if !hello.knows_starting {
        return None;
    }
    let starting = instead.map_or_else(|| startup::stage().to_string(), str::to_owned);
    let refused = format!("{STARTING}: {starting}");
    let cluster = cluster.to_owned();
    let answer = Hello { cluster, refused, is_starting: true, ..versions::hello() };
    frame::send(frames.stream(), &answer).await.ok()
}
