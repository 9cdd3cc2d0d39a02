//! Admits Durus clients by the rules of their listener: its list of networks, then TLS, then the limits for the number
//! of clients. Until its handshake completes, a connection does not count as a client and is unknown to the core.
//!
//! The core's thread does no cryptography for clients. A task relays between TLS and a pair of local sockets, whose
//! other end `clients` treats like any connection. The relay's buffers are fixed, so all limits for slow clients apply.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use packmaster_core::durus::ListenerPolicy;
use packmaster_core::node::Input;
use packmaster_core::types::ConnId;
use packmaster_proto::admin::NameClient;
use slog::{Logger, info, warn};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, split};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::client_names::{self, LocalClient};
use super::connections as clients;
use super::connections::SharedClientState;
use super::limits::{self, ClientConnectionQuota};
use super::socket_paths;
use crate::config::{DurusAddress, Listener, Networks, UnixSocketPermissions};
use crate::net::activation::SystemdListener;
use crate::net::admission::PortKind;
use crate::net::bind::{AcceptedStream, BoundDurusListener, ClientSocket};
use crate::net::sockets::ShutdownReceiver;
use crate::net::strangers::{Place, UnknownConnectionSlots};
use crate::net::{ACCEPT_PAUSE, ServeError, bind, tls_port};
use crate::security::{AcceptedCallerKind, PortTls};

/// Greatest number of unfinished handshakes on one listener. All clients of a failed node may arrive at once.
pub(crate) const PENDING_HANDSHAKES_MAX: usize = 1024;
/// File descriptors for each TLS client: the connection and the pair of local sockets.
pub(crate) const FDS_PER_TLS_CLIENT: u64 = 3;

/// The access rules of a listener. The default is for `listen.durus`, to which only the node's own rules apply.
#[derive(Default)]
pub(crate) struct ListenerAccessRules {
    allowed_networks: Option<Networks>,
    session_policy: ListenerPolicy,
    client_quota: Option<ClientConnectionQuota>,
    tls: Option<Arc<PortTls>>,
}

impl ListenerAccessRules {
    pub(crate) fn from_config(
        listener: &Listener,
        cluster: &str,
        log: &Logger,
    ) -> Result<ListenerAccessRules, ServeError> {
        let callers = AcceptedCallerKind::Clients;
        Ok(ListenerAccessRules {
            allowed_networks: Some(listener.allow.clone()),
            session_policy: listener.access,
            client_quota: listener.clients_max.map(ClientConnectionQuota::new),
            tls: tls_port::load_and_watch_tls_files(listener.tls.as_ref(), callers, cluster, log)?,
        })
    }
}

/// Binds all Durus listeners. Sockets that systemd has `passed` replace the `plain` addresses.
pub(crate) async fn bind_all(
    (plain, listeners): (&[DurusAddress], &[Listener]),
    passed: Vec<SystemdListener>,
    unix: &UnixSocketPermissions,
    cluster: &str,
    log: &Logger,
) -> Result<Vec<(BoundDurusListener, ListenerAccessRules)>, ServeError> {
    let mut durus = Vec::new();
    if !passed.is_empty() {
        info!(log, "systemd has opened the sockets for Durus clients: listen.durus is not used");
    }
    for (number, one) in (1..).zip(passed) {
        durus.push((bind::adopt_systemd_listener(number, one)?, ListenerAccessRules::default()));
    }
    if durus.is_empty() {
        for address in plain {
            let bound = bind::bind_durus("listen.durus", address, unix).await?;
            durus.push((bound, ListenerAccessRules::default()));
        }
    }
    for listener in listeners {
        let bound = bind::bind_durus("listener.address", &listener.address, unix).await?;
        durus.push((bound, ListenerAccessRules::from_config(listener, cluster, log)?));
    }
    for (bound, _) in &durus {
        info!(log, "listening for Durus clients"; "listener" => &bound.name);
    }
    Ok(durus)
}

/// A connection that the previous process has accepted.
pub(crate) struct InheritedClient {
    pub conn: ConnId,
    pub client_description: String,
    pub socket: OwnedFd,
}

/// Accepts connections until the signal `until`. Closes them when the port stops, and waits for them to end.
pub(crate) async fn accept(
    port: Arc<SharedClientState>,
    listener: Arc<BoundDurusListener>,
    access_rules: ListenerAccessRules,
    inherited: Vec<InheritedClient>,
    until: ShutdownReceiver,
) {
    let name = listener.name.as_str().into();
    let gate = Arc::new(ListenerContext { client_state: port.clone(), name, access_rules });
    let mut connections = JoinSet::new();
    let mut handshakes = UnknownConnectionSlots::new(PENDING_HANDSHAKES_MAX);
    for InheritedClient { conn, client_description: from, socket } in inherited {
        // A lower limit applies to new clients only.
        let own = gate.access_rules.client_quota.iter().filter_map(ClientConnectionQuota::take);
        let counted =
            own.chain(port.quota.take().or_else(|| port.inherited_over_quota.take())).collect();
        let Ok(stream) = ClientSocket::new(socket) else {
            port.to_core.put(Input::ClientClosed { conn });
            continue;
        };
        connections.spawn(gate.clone().serve(conn, Ok(stream), counted, from, None));
    }
    let mut path_keeper = Box::pin(socket_paths::keep_path(&port, &listener));
    loop {
        let _accepting = port.accept_pause_lock.read().await;
        let accepted = tokio::select! {
            () = port.accept_interrupt.notified() => continue,
            () = &mut path_keeper => continue,
            accepted = listener.accept() => accepted,
            Some(ended) = connections.join_next() => match ended {
                Ok(Err(error)) => Err(error),
                _ => continue,
            },
            () = until.wait_for_shutdown() => break,
        };
        let local = accepted.as_ref().ok().and_then(|(stream, ..)| LocalClient::of(stream));
        match (accepted, gate.access_rules.tls.clone()) {
            (Ok((_, Some(from), _)), _) if !gate.admits_ip(from) => {}
            (Ok((AcceptedStream::Tcp(stream), _, from)), Some(tls)) => {
                let (place, _) = handshakes.acquire_evicting_oldest().await;
                connections.spawn(gate.clone().serve_tls_client(tls, stream, place, from, local));
            }
            (Ok((accepted, _, from)), _) => {
                if let Some(counted) = gate.acquire_client_quota(&from) {
                    let stream = ClientSocket::of(accepted);
                    connections.spawn(gate.clone().serve(
                        port.next_conn(),
                        stream,
                        counted,
                        from,
                        local,
                    ));
                }
            }
            (Err(error), _) => {
                warn!(port.log, "cannot accept Durus clients"; "listener" => &*gate.name, "why" => %error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    // From now on no new client can connect and expect to be served.
    drop(path_keeper);
    drop(listener);
    port.stop.wait_for_shutdown().await;
    // A connection that was accepted just now is not in the table until its task runs.
    while !connections.is_empty() {
        port.clients.close_all();
        let _ = timeout(Duration::from_millis(10), connections.join_next()).await;
    }
}

/// What the connections of one listener share.
struct ListenerContext {
    client_state: Arc<SharedClientState>,
    name: Arc<str>,
    access_rules: ListenerAccessRules,
}

/// A client's part of the quotas of its listener and of the node.
type QuotaShare = Vec<OwnedSemaphorePermit>;

impl ListenerContext {
    fn admits_ip(&self, from: IpAddr) -> bool {
        let admission = &self.client_state.admission;
        let Some(own) = &self.access_rules.allowed_networks else {
            return admission.admits(PortKind::Durus, from);
        };
        let list = format_args!("allow of listener {}", self.name);
        admission.admits_by_networks(PortKind::Durus, from, own, &list)
    }

    fn acquire_client_quota(&self, from: &str) -> Option<QuotaShare> {
        let take = |(quota, place): (&ClientConnectionQuota, &str)| {
            let taken = quota.take();
            if taken.is_none() {
                let why = format!("there are already {} at this {place}", quota.max);
                let caller = format!("{from} at {}", self.name);
                self.client_state.limits.record_exceeded(limits::CLIENTS_MAX, &caller, &why);
            }
            taken
        };
        let own = self.access_rules.client_quota.iter().map(|quota| (quota, "listener"));
        own.chain([(&self.client_state.quota, "node")]).map(take).collect()
    }

    async fn serve(
        self: Arc<Self>,
        conn: ConnId,
        stream: io::Result<ClientSocket>,
        _counted: QuotaShare,
        from: String,
        local: Option<LocalClient>,
    ) -> io::Result<()> {
        let policy = self.access_rules.session_policy;
        let from = client_names::complete(from, local).await;
        let client = NameClient { connection: conn.0, from, is_undo: false };
        clients::serve(&self.client_state, client, stream?, policy, &self.name).await;
        Ok(())
    }

    async fn serve_tls_client(
        self: Arc<Self>,
        tls: Arc<PortTls>,
        stream: TcpStream,
        mut place: Place,
        from: String,
        local: Option<LocalClient>,
    ) -> io::Result<()> {
        let ListenerContext { client_state: port, name, access_rules } = &*self;
        let caller = format!("{from} at {name}");
        let admission = (&*port.admission, PortKind::Durus);
        let accepted = tokio::select! {
            accepted = tls_port::handshake(&tls, stream, &mut place, admission, &caller) => accepted,
            () = port.stop.wait_for_shutdown() => None,
        };
        drop(place);
        let Some((socket, identity)) = accepted else { return Ok(()) };
        let from =
            identity.map_or(from.clone(), |principal| format!("{} from {from}", principal.name));
        let Some(_counted) = self.acquire_client_quota(&from) else { return Ok(()) };
        let (inner, outer) = UnixStream::pair()?;
        let inner = ClientSocket::of(AcceptedStream::Unix(inner))?;
        let certificate = socket.peer_certificate();
        let policy = access_rules.session_policy;
        let from = client_names::complete(from, local).await;
        let client =
            NameClient { connection: port.next_conn().0, from: from.clone(), is_undo: false };
        let mut session = pin!(clients::serve(port, client, inner, policy, name));
        let mut relayed = pin!(async {
            tokio::select! {
                () = relay_to_session_socket(socket, outer) => {}
                why = tls.until_refused(certificate) => port.admission.record_tls_denial(PortKind::Durus, &from, &why),
            }
        });
        tokio::select! {
            // The last answers may still be in the relay.
            () = &mut session => timeout(port.stalled, relayed).await.unwrap_or(()),
            // The session must report its end to the core.
            () = &mut relayed => session.await,
        }
        Ok(())
    }
}

/// Serves the connection of `ctl undo` as a Durus client. No quota applies, since such connections are few.
pub(in crate::node) async fn serve_administrator(
    port: Arc<SharedClientState>,
    socket: impl AsyncRead + AsyncWrite,
    from: String,
) -> io::Result<()> {
    let (inner, outer) = UnixStream::pair()?;
    let inner = ClientSocket::of(AcceptedStream::Unix(inner))?;
    // A separate task reports the session's end to the core even if this future is dropped.
    tokio::spawn(async move {
        let from = format!("undo by {from}");
        let client = NameClient { connection: port.next_conn().0, from, is_undo: true };
        clients::serve(&port, client, inner, ListenerPolicy::default(), &"ctl".into()).await
    });
    relay_to_session_socket(socket, outer).await;
    Ok(())
}

/// Copies bytes both ways until the session has ended and its answers are sent. The session sees any error as a close.
async fn relay_to_session_socket(socket: impl AsyncRead + AsyncWrite, mut session: UnixStream) {
    let (mut from_client, mut to_client) = split(socket);
    let (mut from_session, mut to_session) = session.split();
    let commands = async {
        let _ = copy(&mut from_client, &mut to_session).await;
        let _ = to_session.shutdown().await;
        std::future::pending().await
    };
    let answers = async {
        let _ = copy(&mut from_session, &mut to_client).await;
        let _ = to_client.shutdown().await;
    };
    tokio::select! {
        () = commands => {}
        () = answers => {}
    }
}
