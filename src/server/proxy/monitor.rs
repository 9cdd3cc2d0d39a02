//! Answers questions about a running proxy: on an abstract Unix socket for `proxy status`, and on the HTTP port if
//! there is one.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::proxy::Status;
use packmaster_core::types::BootId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, Promote};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::UCred;

use super::dial::Dialer;
use super::handover::HandoverSender;
use crate::enrolment::findable;
use crate::enrolment::home::EnrolmentDirectory;
use crate::net::{ACCEPT_PAUSE, bind};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::node::clients::connections::SharedClientState;
use crate::outln;
use crate::system::wall_us;
use crate::telemetry::metrics::{Exposition, process};

/// The prefix of each proxy's status socket name. The socket needs no configuration, and vanishes with its process.
pub const STATUS_SOCKET_PREFIX: &str = "packmaster-proxy-status.";
/// The request for a reload. The answer is the reason of a failure, or nothing.
pub const RELOAD_REQUEST_BYTE: u8 = b'R';
/// The request of `proxy accept-rollback`. It has no answer.
pub const ACCEPT_ROLLBACK_BYTE: u8 = b'A';
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The readiness check at which "Not ready yet" is printed, after about five seconds.
const PRINT_NOT_READY_AT_POLL: u64 = 25;

/// The core's status, together with facts that only the process knows.
#[derive(Serialize, Deserialize)]
pub struct ProxyStatusReport {
    pub pid: u32,
    pub version: String,
    /// The file that the process runs.
    pub program: Option<String>,
    pub listeners: Vec<String>,
    pub certificate_days_left: Option<i64>,
    /// A Unix socket that new clients cannot reach, and why.
    pub lost_socket: Option<String>,
    #[serde(flatten)]
    pub status: Status,
}

/// To a proxy, a promote that accepts a loss means: follow the master that has former voters.
pub fn is_acceptance_of_rollback(request: &AdminRequest) -> bool {
    matches!(request.verb, Some(Verb::Promote(Promote { accept_loss: true, .. })))
}

/// Serves a proxy's status, on its Unix socket and its HTTP port.
pub struct ProxyStatusServer {
    admin_gateway: AdminGateway,
    dialer: Arc<Dialer>,
    client_state: Arc<SharedClientState>,
    listener_names: Vec<String>,
    started_wall_us: u64,
}

impl ProxyStatusServer {
    pub fn new(
        admin_gateway: AdminGateway,
        dialer: Arc<Dialer>,
        client_state: Arc<SharedClientState>,
        listener_names: Vec<String>,
    ) -> Arc<ProxyStatusServer> {
        let started_wall_us = wall_us();
        Arc::new(Self { admin_gateway, dialer, client_state, listener_names, started_wall_us })
    }

    /// Fails if the core does not answer.
    async fn report(&self) -> Result<ProxyStatusReport, StatusCode> {
        let reply = self.admin_gateway.ask(Default::default()).await;
        let mut status: Status =
            serde_json::from_slice(&reply.json).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        for node in &mut status.nodes {
            node.error = self.dialer.lock_link_errors().get(&node.address).map(ToString::to_string);
        }
        let lost_socket = self.client_state.lost_socket();
        status.ready &= lost_socket.is_none();
        Ok(ProxyStatusReport {
            lost_socket,
            pid: std::process::id(),
            version: env!("CARGO_PKG_VERSION").into(),
            program: std::env::current_exe().ok().map(|path| path.to_string_lossy().into_owned()),
            listeners: self.listener_names.clone(),
            certificate_days_left: self.dialer.tls_credentials().map(|keys| keys.days_left()),
            status,
        })
    }

    async fn report_as_json(&self) -> Result<Vec<u8>, StatusCode> {
        Ok(serde_json::to_vec(&self.report().await?).expect("a report is always representable"))
    }

    /// Opens the status socket. Root and the proxy's user get the report as one line on connecting, and may then ask
    /// for a reload. Other users get nothing.
    pub fn listen(
        self: &Arc<Self>,
        id: BootId,
        home: Option<EnrolmentDirectory>,
        handover: Arc<HandoverSender>,
    ) -> io::Result<()> {
        let suffix = home.map_or_default(|home| findable::name_suffix(home.path()));
        let name =
            SocketAddr::from_abstract_name(format!("{STATUS_SOCKET_PREFIX}{:016x}{suffix}", id.0))?;
        let listener = bind::unix(UnixListener::bind_addr(&name)?)?;
        let monitor = self.clone();
        let allowed = [0, rustix::process::geteuid().as_raw()];
        let is_allowed = move |peer: UCred| allowed.contains(&peer.uid());
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) if stream.peer_cred().is_ok_and(is_allowed) => {
                        tokio::spawn(monitor.clone().serve_status_client(stream, handover.clone()));
                    }
                    Ok(_) => {}
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                }
            }
        });
        Ok(())
    }

    /// Sends the report, and carries out the client's request, if one follows.
    async fn serve_status_client(
        self: Arc<Self>,
        mut stream: UnixStream,
        handover: Arc<HandoverSender>,
    ) -> io::Result<()> {
        let json = self.report_as_json().await.unwrap_or_default();
        stream.write_all(&[&json[..], b"\n"].concat()).await?;
        let request = stream.read_u8().await?;
        if request == ACCEPT_ROLLBACK_BYTE {
            let verb = Some(Verb::Promote(Promote { accept_loss: true, ..Promote::default() }));
            self.admin_gateway.ask(AdminRequest { verb, ..AdminRequest::default() }).await;
        } else if request == RELOAD_REQUEST_BYTE {
            let why = match self.report().await {
                Ok(report) => handover.attempt_reload(&report.status).await,
                Err(_) => "it is too busy; try again".into(),
            };
            slog::warn!(self.client_state.log, "not reloaded"; "why" => &why);
            stream.write_all(why.as_bytes()).await?;
        }
        Ok(())
    }

    /// Prints a line as soon as the proxy serves clients, and says once if that takes long.
    pub async fn print_when_ready(self: Arc<Self>, cluster: String) {
        for attempt in 1.. {
            if self.report().await.is_ok_and(|report| report.status.ready) {
                break;
            }
            if attempt == PRINT_NOT_READY_AT_POLL {
                outln!(
                    "Not ready yet: the proxy reaches no master. `packmaster proxy status` has the details."
                );
            }
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
        let listeners = printable(&self.listener_names.join(", "));
        outln!("Ready: the proxy serves {} on {listeners}.", printable(&cluster));
    }

    pub fn http_router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/ready", get(serve_ready_page))
            .route("/status", get(serve_status_page))
            .route("/metrics", get(serve_metrics_page))
            .with_state(self)
    }
}

async fn serve_ready_page(
    State(monitor): State<Arc<ProxyStatusServer>>,
) -> Result<&'static str, StatusCode> {
    monitor.report().await?.status.ready.then_some("ready\n").ok_or(StatusCode::SERVICE_UNAVAILABLE)
}

async fn serve_status_page(
    State(monitor): State<Arc<ProxyStatusServer>>,
) -> Result<impl IntoResponse, StatusCode> {
    Ok(([(CONTENT_TYPE, "application/json")], monitor.report_as_json().await?))
}

async fn serve_metrics_page(
    State(monitor): State<Arc<ProxyStatusServer>>,
) -> Result<impl IntoResponse, StatusCode> {
    let ProxyStatusReport { status, certificate_days_left, .. } = monitor.report().await?;
    let Status { syncs, lost_snapshots, .. } = &status;
    let mut out = Exposition::default();
    let usable = status.nodes.iter().filter(|node| node.is_ready()).count();
    crate::metrics! { out;
        "proxy_ready", "1 if the proxy can serve clients." => status.ready;
        "proxy_nodes_ready", "Nodes that the proxy could follow." => usable;
        "proxy_node_changes_total", "How often the proxy has chosen a node." => status.node_changes;
        "proxy_clients", "Connected Durus clients." => status.clients;
        "proxy_cache_hits_total", "Objects loaded from the cache." => status.cache.hits;
        "proxy_cache_misses_total", "Objects loaded from a node." => status.cache.misses;
        "proxy_cache_bytes", "Memory of the cache." => status.cache.bytes;
        "proxy_local_syncs_total", "Syncs answered without the cluster, by max_staleness." => syncs.local;
        "proxy_direct_syncs_total", "Syncs that the master and a voter confirmed directly." => syncs.direct;
        "proxy_forwarded_syncs_total", "Syncs that went through the followed node." => syncs.forwarded;
        "proxy_lost_snapshots_total", "Snapshots whose client has had a read conflict all the same.",
            for (cause, count) in lost_snapshots.by_cause() => {"cause": cause} count;
        "proxy_certificate_left_seconds", "Time until the certificate expires, rounded down to days."
            => certificate_days_left.map(|days| days as f64 * 86_400.0);
    }
    let SharedClientState { limits, admission, .. } = &*monitor.client_state;
    process::add_limit_metrics(&limits.values_and_hit_counts(), &mut out);
    process::add_denied_connections(&admission.denied_counts_by_port(), &mut out);
    process::add_process_metrics(monitor.started_wall_us, &mut out);
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], out.text(None)))
}
