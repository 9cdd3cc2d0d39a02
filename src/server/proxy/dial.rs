//! Keeps a link to a node for as long as the proxy runs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use packmaster_core::admin::model::STARTING_REFUSAL;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::versions;
use packmaster_proto::control::{Hello, Lane};
use slog::{Logger, info, warn};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::net::frame::{ADMIN_BYTES_MAX, FrameError, FrameReader};
use crate::net::route::{ConnectFailure, PeerConnector};
use crate::net::sockets::tune;
use crate::net::{HELLO_TIMEOUT, frame};
use crate::node::clients::proxy_link::ProxyLinks;
use crate::runtime::backoff::Backoff;
use crate::security::{LoadedTlsCredentials, MaybeTlsStream, Role, TransportSecurity, explain};

const RETRY: Backoff = Backoff::from_millis(10, 250);
const NO_NODE_ANSWERS_MESSAGE: &str = "no node answers here: check that this is a peer address, as for ctl, and \
    that listen.allow.peer includes this host";

/// Why there is no link, as a message for the user.
#[derive(Clone, PartialEq, thiserror::Error, Debug)]
pub enum LinkDownReason {
    /// Nothing accepts the connection or answers in time, or the link has ended.
    #[error("{0}")]
    Unreachable(String),
    /// The node's cluster has another name.
    #[error("{0}")]
    OtherCluster(String),
    #[error("{0}")]
    Refused(String),
}

/// Opens and reopens a proxy's links to nodes, and remembers why a link is down.
pub struct Dialer {
    transport_security: TransportSecurity,
    cluster: String,
    link_errors_by_address: Mutex<HashMap<String, LinkDownReason>>,
    log: Logger,
}

impl Dialer {
    pub fn new(transport_security: TransportSecurity, cluster: String, log: Logger) -> Arc<Dialer> {
        let link_errors_by_address = Mutex::default();
        Arc::new(Dialer { transport_security, cluster, link_errors_by_address, log })
    }

    pub fn lock_link_errors(&self) -> MutexGuard<'_, HashMap<String, LinkDownReason>> {
        self.link_errors_by_address.lock().expect("a thread panicked while it held the errors")
    }

    pub fn is_refused_by_other_cluster(&self) -> bool {
        self.lock_link_errors().values().any(|why| matches!(why, LinkDownReason::OtherCluster(_)))
    }

    /// The proxy's TLS keys; None without TLS.
    pub fn tls_credentials(&self) -> Option<Arc<LoadedTlsCredentials>> {
        let TransportSecurity::Tls { keys, .. } = &self.transport_security else { return None };
        Some(keys.get())
    }

    pub async fn keep_connected_to_node(self: Arc<Self>, address: String, links: ProxyLinks) {
        let route = PeerConnector::new(&address);
        let mut retry = RETRY;
        loop {
            let began = Instant::now();
            let why = match self.connect(&route).await {
                Ok((mut frames, _)) => {
                    route.clear_silent_addresses();
                    self.lock_link_errors().remove(&address);
                    info!(self.log, "connected to a node"; "address" => &address);
                    let certificate = frames.stream().peer_certificate();
                    LinkDownReason::Unreachable(tokio::select! {
                        why = links.converse(frames, &address) => why,
                        why = self.transport_security.until_refused(&certificate, true) => why,
                    })
                }
                Err(why) => {
                    route.mark_last_address_silent();
                    why
                }
            };
            let previous = self.lock_link_errors().insert(address.clone(), why.clone());
            if previous.as_ref() != Some(&why) {
                warn!(self.log, "no connection to a node"; "address" => &address, "why" => %why);
            }
            retry = if began.elapsed() > RETRY.longest { RETRY } else { retry.doubled() };
            sleep(retry.pause).await;
        }
    }

    /// Fails unless one of these nodes accepts this proxy, and belongs to the cluster with this origin, in hexadecimal.
    /// With `tolerates_nodes_down` it also succeeds if none of them answers at all.
    pub async fn check_any_node_accepts(
        self: Arc<Self>,
        addresses: &[String],
        origin: &str,
        may_be_down: bool,
    ) -> Result<(), String> {
        let mut attempts = JoinSet::from_iter(addresses.iter().map(|address| {
            let dialer = self.clone();
            let address = address.clone();
            async move { (dialer.connect(&PeerConnector::new(&address)).await, address) }
        }));
        let mut reasons = Vec::new();
        let mut is_down = true;
        while let Some(Ok((outcome, address))) = attempts.join_next().await {
            is_down &= matches!(outcome, Err(LinkDownReason::Unreachable(_)));
            reasons.push(match outcome {
                Ok((_, hello)) if origin.is_empty() || format!("{:x}", hello.origin) == origin => {
                    return Ok(());
                }
                Ok(_) => format!(
                    "{address} is in another cluster, and changing clusters needs a restart"
                ),
                Err(why) => format!("{address}: {why}"),
            });
        }
        if is_down && may_be_down { Ok(()) } else { Err(reasons.join("; ")) }
    }

    async fn connect(
        &self,
        route: &PeerConnector,
    ) -> Result<(FrameReader<MaybeTlsStream>, Hello), LinkDownReason> {
        let opened = timeout(HELLO_TIMEOUT, self.connect_and_check_node(route)).await;
        opened.unwrap_or_else(|_| Err(LinkDownReason::Unreachable("no answer".into())))
    }

    async fn connect_and_check_node(
        &self,
        route: &PeerConnector,
    ) -> Result<(FrameReader<MaybeTlsStream>, Hello), LinkDownReason> {
        let stream = route.connect().await.map_err(|failure| match failure {
            ConnectFailure::Refused => LinkDownReason::Unreachable("connection refused".to_owned()),
            ConnectFailure::Starting => LinkDownReason::Unreachable(STARTING_REFUSAL.to_owned()),
            ConnectFailure::Other(why) => LinkDownReason::Unreachable(why),
            ConnectFailure::Reset(why)
            | ConnectFailure::TurnedAway(_, why)
            | ConnectFailure::OtherAuthority(_, why)
            | ConnectFailure::Unusable(why) => LinkDownReason::Refused(why),
        })?;
        tune(&stream).map_err(|error| LinkDownReason::Unreachable(error.to_string()))?;
        let socket = self.transport_security.connect(stream).await;
        let socket = socket.map_err(|error| LinkDownReason::Refused(error.to_string()))?;
        let identity =
            socket.identity().map_err(|error| LinkDownReason::Refused(error.to_string()))?;
        if let Some(identity) = identity
            && (identity.role != Role::Node || identity.cluster != self.cluster)
        {
            let ours = &self.cluster;
            let why =
                format!("its certificate is that of {identity}, not of a node of cluster {ours}");
            return Err(match identity.role {
                Role::Node => LinkDownReason::OtherCluster(why),
                _ => LinkDownReason::Refused(why),
            });
        }
        let mut frames = FrameReader::new(socket);
        let answer = self.exchange_hellos(&mut frames).await;
        let is_other = |hello: &Hello| !self.cluster.is_empty() && hello.cluster != self.cluster;
        let cause = match &answer {
            Ok(Some(hello)) if is_other(hello) => LinkDownReason::OtherCluster,
            _ => LinkDownReason::Refused,
        };
        if matches!(&answer, Ok(Some(hello)) if hello.is_starting && !is_other(hello)) {
            return Err(LinkDownReason::Unreachable(STARTING_REFUSAL.to_owned()));
        }
        let opened = match answer {
            Ok(Some(hello)) if let Err(why) = versions::negotiate(&hello) => Err(why.to_string()),
            Ok(Some(hello)) if hello.needs_tls => Err("it requires TLS: run `packmaster invite --proxy` on a node's \
                host. If the cluster was configured by hand, issue a certificate with `packmaster cert proxy NAME`, \
                and name its directory with --tls".into()),
            Ok(Some(hello)) if !hello.refused.is_empty() =>
                Err(format!("it refuses this proxy: {}", printable(&hello.refused))),
            Ok(Some(hello)) => Ok((frames, hello)),
            Err(FrameError::Io(error)) => Err(explain(&error).unwrap_or_else(|| NO_NODE_ANSWERS_MESSAGE.into())),
            Ok(None) | Err(_) => Err(NO_NODE_ANSWERS_MESSAGE.into()),
        };
        opened.map_err(cause)
    }

    async fn exchange_hellos(
        &self,
        frames: &mut FrameReader<MaybeTlsStream>,
    ) -> Result<Option<Hello>, FrameError> {
        let cluster = self.cluster.clone();
        let lane = Lane::Requests.into();
        frame::send(frames.stream(), &Hello { cluster, lane, proxy: true, ..versions::hello() })
            .await?;
        frames.next(ADMIN_BYTES_MAX).await?.map(|frame| frame::decode("hello", frame)).transpose()
    }
}
