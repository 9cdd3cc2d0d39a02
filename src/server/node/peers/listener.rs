//! The peer port: messages of other nodes and of proxies, and requests of administrators.
//!
//! A connection is used only after a matching hello, which must arrive within a few seconds. A member's connection must
//! also come from a process that answers at that member's address (`tokens`). Then the core's thread itself reads its
//! messages (`reactor`), so a peer that sends faster than the core can process waits in its own queue. An error ends
//! only its own connection, with one line in the log that names the origin and the reason.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::node::io::Input;
use packmaster_core::versions;
use packmaster_proto::control::{Hello, Lane};
use slog::{Logger, debug, info, warn};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(in crate::node) use self::admin_requests::serve_admin_requests;
pub(in crate::node) use self::authentication::identity_from_certificate;
use self::authentication::{authenticate_host_user, reason_to_reject_member};
pub(crate) use self::latest_connections::LatestConnections;
use self::read_half::{MessageSource, feed_messages_to_core};
use super::address_book::AddressBook;
use super::hello::{OwnIdentity, PeerKind};
use super::links::InboundPeerNotifier;
use crate::config::CtlSocketConfig;
pub(crate) use crate::net::ACCEPT_PAUSE;
use crate::net::admission::{IpAllowlistFilter, PortKind};
use crate::net::frame::{ADMIN_BYTES_MAX, FrameError, FrameReader, HELLO_BYTES_MAX};
use crate::net::handshakes::TlsHandshakeScheduler;
use crate::net::sockets::{ShutdownReceiver, tune, tune_for_tool};
use crate::net::strangers::{Place, UnknownConnectionSlots};
use crate::net::{HELLO_TIMEOUT, frame};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::node::admin::enrolment::Move;
use crate::node::clients::limits::ClientConnectionQuota;
use crate::node::clients::proxy_link::ProxyLinks;
use crate::runtime::reactor::InputSender;
use crate::security::{
    HandshakeError, Identity, MaybeTlsStream, Principal, Role, TransportSecurity,
};
use crate::telemetry::log::LogThrottle;

mod admin_requests;
mod authentication;
mod latest_connections;
mod read_half;

pub(crate) struct PeerPortContext {
    pub book: AddressBook,
    pub me: OwnIdentity,
    pub guard: TransportSecurity,
    /// For connections without TLS. None: each of them is an administrator's.
    pub local_user_roles: Option<CtlSocketConfig>,
    pub to_core: InputSender,
    pub gateway: AdminGateway,
    /// Tells this node's links when a peer connects or disconnects.
    pub bells: InboundPeerNotifier,
    pub log: Logger,
    pub stop: ShutdownReceiver,
    pub current: LatestConnections,
    pub refusals: RefusalLogThrottles,
    pub handshakes: TlsHandshakeScheduler,
    pub admission: Arc<IpAllowlistFilter>,
    pub proxies: ProxyLinks,
    /// The quota of Durus clients. A proxy counts as one client.
    pub quota: ClientConnectionQuota,
}

impl PeerPortContext {
    fn security_for_new_connections(&self) -> TransportSecurity {
        if self.gateway.enrolment().is_some_and(|enrolment| enrolment.is_loopback_only()) {
            self.guard.also_accepting_plain()
        } else {
            self.guard.clone()
        }
    }

    async fn next_rebind_request(&self) -> Move {
        match self.gateway.enrolment() {
            Some(enrolment) => enrolment.next_peer_port_move().await,
            None => std::future::pending().await,
        }
    }
}

/// Limits how often each kind of invalid connection is logged.
#[derive(Default)]
pub(crate) struct RefusalLogThrottles([LogThrottle; 7]);

impl RefusalLogThrottles {
    fn throttle_for(&self, error: &ProtocolError) -> &LogThrottle {
        &self.0[match error {
            ProtocolError::Frame(_) => 0,
            ProtocolError::Mute => 1,
            ProtocolError::Stranger(_) => 2,
            ProtocolError::UnknownKind => 3,
            ProtocolError::Crowded => 4,
            ProtocolError::Handshake(_) => 5,
            ProtocolError::WrongCertificate(_) => 6,
        }]
    }
}

/// Why a connection was ended by this node.
#[derive(Debug, thiserror::Error)]
pub(in crate::node) enum ProtocolError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("no hello within {} s", HELLO_TIMEOUT.as_secs())]
    Mute,
    #[error("{0}")]
    Stranger(String),
    /// The certificate is not valid for what its owner claims to be, or no longer valid.
    #[error("{0}")]
    WrongCertificate(String),
    #[error("the message is of an unknown kind")]
    UnknownKind,
    #[error(
        "too many connections from non-members are open, and newer ones have displaced this connection"
    )]
    Crowded,
}

/// Accepts connections until the node stops. Each connection notices the stop by itself.
pub(crate) async fn run_accept_loop(port: Arc<PeerPortContext>, mut listener: TcpListener) {
    let mut connections = JoinSet::new();
    let mut places = UnknownConnectionSlots::default();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            (address, answer) = port.next_rebind_request() => {
                let Some(moved) = rebind_listener(listener, &address, answer).await else { break };
                listener = moved;
                continue;
            }
            () = port.stop.wait_for_shutdown() => break,
        };
        match accepted {
            Ok((_, from)) if !port.admission.admits(PortKind::Peer, from.ip()) => {}
            Ok((stream, from)) => {
                let (place, _) = places.acquire_evicting_oldest().await;
                connections.spawn(serve_and_log_errors(port.clone(), stream, from, place));
            }
            Err(error) => {
                warn!(port.log, "cannot accept on the peer port"; "why" => %error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

/// Moves the listener to `address`. Closes the old one first, since the two may overlap, and reopens it on failure.
async fn rebind_listener(
    old: TcpListener,
    address: &str,
    answer: oneshot::Sender<io::Result<()>>,
) -> Option<TcpListener> {
    let before = old.local_addr().ok()?;
    drop(old);
    let (listener, outcome) = match TcpListener::bind(address).await {
        Ok(listener) => (Some(listener), Ok(())),
        Err(error) => (TcpListener::bind(before).await.ok(), Err(error)),
    };
    // Fails if the administrator has left.
    let _ = answer.send(outcome);
    listener
}

async fn serve_and_log_errors(
    port: Arc<PeerPortContext>,
    stream: TcpStream,
    from: SocketAddr,
    place: Place,
) {
    let ended = tokio::select! {
        ended = authenticate_and_dispatch(&port, stream, from, place) => ended,
        () = port.stop.wait_for_shutdown() => Ok(()),
    };
    match ended {
        Ok(()) => {}
        // The usual end of the connection of a killed process.
        Err(
            ProtocolError::Frame(FrameError::Io(error))
            | ProtocolError::Handshake(HandshakeError::Io(error)),
        ) => {
            debug!(port.log, "connection on the peer port lost"; "from" => from, "why" => %error);
        }
        Err(error) => {
            if let ProtocolError::Handshake(HandshakeError::Refused(_)) = error
                && let Some(enrolment) = port.gateway.enrolment()
            {
                enrolment.record_refused_handshake(from.ip().to_canonical());
            }
            // Invalid frames also come from admitted members.
            if !matches!(error, ProtocolError::Frame(_) | ProtocolError::UnknownKind) {
                port.admission.count_denial(PortKind::Peer);
            }
            if let Some(left_out) = port.refusals.throttle_for(&error).admit_line() {
                warn!(port.log, "connection on the peer port closed"; "from" => from, "why" => %error,
                    "lines_left_out" => left_out);
            }
        }
    }
}

async fn authenticate_and_dispatch(
    port: &PeerPortContext,
    stream: TcpStream,
    from: SocketAddr,
    mut place: Place,
) -> Result<(), ProtocolError> {
    tune(&stream).map_err(FrameError::Io)?;
    let ends = (from, stream.local_addr().map_err(FrameError::Io)?);
    let greeted = tokio::select! {
        greeted = timeout(HELLO_TIMEOUT, handshake_and_read_first_frame(port, stream)) => greeted,
        _ = &mut place => return Err(ProtocolError::Crowded),
    };
    let (mut frames, first) = greeted.map_err(|_| ProtocolError::Mute)??;
    // Without a first message, somebody has only checked whether the port is open.
    let Some(first) = first else { return Ok(()) };
    if frames.stream().is_enrolment_connection() {
        return tokio::select! {
            ended = super::entry::converse(port, frames, first, from.ip().to_canonical()) => ended,
            _ = place => Err(ProtocolError::Crowded),
        };
    }
    let hello: Hello = frame::decode("hello", first)?;
    let (identity, user) = authenticate(port, frames.stream(), &hello, ends).await?;
    // A relayed user comes with the certificate of a member, which `authenticate_host_user` has checked.
    let unchecked = if user.is_none() { identity.as_ref() } else { None };
    let admitted = check_hello_and_certificate(port, &hello, unchecked);
    let counted = matches!(admitted, Ok(PeerKind::Proxy)).then(|| port.quota.take()).flatten();
    let refused = match &admitted {
        Ok(PeerKind::Proxy) if counted.is_none() => {
            Some("this node has reached limits.clients_max".to_owned())
        }
        Ok(PeerKind::Proxy) => port.gateway.enrolment().and_then(|own| own.refusal_of_copy()),
        Ok(PeerKind::Admin) => None,
        Ok(PeerKind::Peer { node, disk_uuid, .. }) => {
            reason_to_reject_member(port, (*node, *disk_uuid), &hello, from, identity.is_some())
        }
        Ok(PeerKind::Newcomer(member)) => Some(not_a_member_message(&member.name)),
        Err(why) => Some(why.to_string()),
    };
    let certificate = frames.stream().peer_certificate();
    let answer = hello_in_reply(port, &hello, refused.clone().unwrap_or_default());
    frame::send(frames.stream(), &answer).await.map_err(FrameError::Io)?;
    let address = from.ip().to_canonical();
    let certified = identity.map(|identity| Principal::Certificate(identity, address));
    // The status of a cluster that is configured by hand names a proxy without a certificate by its address.
    let user = user.filter(|_| !hello.proxy || port.gateway.enrolment().is_some());
    let principal = user.or(certified).unwrap_or(Principal::Address(address));
    if let Ok(PeerKind::Admin) = admitted {
        tune_for_tool(frames.stream().tcp_stream()).map_err(FrameError::Io)?;
    }
    if hello.proxy && versions::negotiate(&hello).is_err() {
        let (name, version) = (proxy_name(&principal), versions::release_of(&hello));
        port.to_core.put(Input::ProxyRefused { name, version });
    }
    match admitted? {
        PeerKind::Newcomer(member) => {
            // The newcomer's ids are meaningful only if it belongs to this cluster.
            let is_ours = port.me.origin.get().is_none_or(|origin| hello.origin == origin);
            let last_node = if is_ours { hello.last_node } else { 0 };
            port.to_core.put(Input::Newcomer { member, last_node });
            Ok(())
        }
        PeerKind::Peer { .. } | PeerKind::Proxy if refused.is_some() => Ok(()),
        PeerKind::Proxy => {
            drop(place);
            serve_proxy(port, frames, &principal, versions::release_of(&hello)).await
        }
        PeerKind::Admin => tokio::select! {
            ended = serve_admin_requests(port, frames, principal) => ended,
            why = port.guard.until_refused(&certificate, false) => Err(ProtocolError::WrongCertificate(why)),
            _ = place => Err(ProtocolError::Crowded),
        },
        PeerKind::Peer { node, lane, disk_uuid } => {
            // Members do not occupy the limited slots for unidentified connections.
            drop(place);
            serve_member(port, frames, MessageSource { node, disk_uuid, lane }, from).await
        }
    }
}

/// Returns whom the certificate names, and the host's user behind the connection. Sends a refusal if that fails.
async fn authenticate(
    port: &PeerPortContext,
    socket: &mut MaybeTlsStream,
    hello: &Hello,
    ends: (SocketAddr, SocketAddr),
) -> Result<(Option<Identity>, Option<Principal>), ProtocolError> {
    let security = port.security_for_new_connections();
    let (why, needs_tls) = match identity_from_certificate(&security, &port.me.cluster, socket) {
        Ok(identity) => match authenticate_host_user(port, hello, identity.as_ref(), ends).await {
            Ok(user) => return Ok((identity, user)),
            Err(refusal) => refusal,
        },
        Err(refusal) => refusal,
    };
    // An unauthenticated caller learns only what it needs to connect correctly.
    let answer = Hello {
        cluster: port.me.cluster.clone(),
        node: port.me.node.0,
        refused: why.clone(),
        needs_tls,
        program_version: String::new(),
        ..versions::hello()
    };
    frame::send(socket, &answer).await.map_err(FrameError::Io)?;
    Err(ProtocolError::Stranger(why))
}

/// Checks the hello, and that the certificate of `identity` allows what the hello claims.
fn check_hello_and_certificate(
    port: &PeerPortContext,
    hello: &Hello,
    identity: Option<&Identity>,
) -> Result<PeerKind, ProtocolError> {
    let admitted = port.me.admit(hello, &port.book);
    let visitor = admitted.map_err(|why| ProtocolError::Stranger(why.to_string()))?;
    if let Some(identity) = identity {
        let certified = port.me.certify(&visitor, identity, &port.book);
        certified.map_err(|why| ProtocolError::WrongCertificate(why.to_string()))?;
    }
    Ok(visitor)
}

fn proxy_name(principal: &Principal) -> String {
    match principal {
        Principal::Address(address) => address.to_string(),
        certified => certified.asked_by(""),
    }
}

fn not_a_member_message(name: &str) -> String {
    let command = format!("packmaster ctl member add {}", quoted(name));
    format!("{} is not a member of this cluster. To add it: {command}", printable(name))
}

fn hello_in_reply(port: &PeerPortContext, hello: &Hello, refused: String) -> Hello {
    let lane = Lane::try_from(hello.lane).unwrap_or(Lane::Control);
    // Build the hello before reading the members: its greatest member id must be no newer than that list.
    let mut own = port.me.hello(lane);
    let moved_to = port.gateway.enrolment().and_then(|enrolment| enrolment.new_peer_address());
    if let Some((member, peer)) = own.member.as_mut().zip(moved_to) {
        member.peer = peer;
    }
    let members = if lane == Lane::Control { port.book.members_for_hello() } else { Vec::new() };
    Hello { refused, members, proxy: hello.proxy, ..own }
}

async fn serve_member(
    port: &PeerPortContext,
    mut frames: FrameReader<MaybeTlsStream>,
    source: MessageSource,
    from: SocketAddr,
) -> Result<(), ProtocolError> {
    let MessageSource { node, lane, .. } = source;
    let certificate = frames.stream().peer_certificate();
    debug!(port.log, "a peer has connected"; "from" => from, "node" => node.0, "lane" => lane.as_str_name());
    let (number, replaced) = port.current.register_replacing_older(node, lane);
    if lane == Lane::Control {
        port.bells.opened(node);
    }
    let ended = tokio::select! {
        ended = feed_messages_to_core(port, frames, source) => ended,
        () = replaced.notified() => Ok(()),
        // The peer was only configured, or assumed to be a newer member. It asks to join when it reconnects.
        () = port.book.until_unlisted(node) => Ok(()),
        why = port.guard.until_refused(&certificate, true) => Err(ProtocolError::WrongCertificate(why)),
    };
    let was_newest = port.current.unregister_if_newest(node, lane, number);
    // The end of a replaced connection says nothing about the peer.
    if was_newest && lane == Lane::Control {
        info!(port.log, "a peer's control connection has closed"; "node" => node.0);
        port.bells.closed(node);
    }
    ended
}

async fn serve_proxy(
    port: &PeerPortContext,
    mut frames: FrameReader<MaybeTlsStream>,
    principal: &Principal,
    version: String,
) -> Result<(), ProtocolError> {
    let certificate = frames.stream().peer_certificate();
    let peer = proxy_name(principal);
    tokio::select! {
        ended = port.proxies.relay_messages(frames, &peer, version) => {
            let why = ended.unwrap_or_else(|error| error.to_string());
            info!(port.log, "a proxy's connection has closed"; "from" => &peer, "why" => why);
            Ok(())
        }
        why = port.guard.until_refused(&certificate, false) => Err(ProtocolError::WrongCertificate(why)),
    }
}

/// Performs the handshake, and reads the first message. The caller limits the time.
async fn handshake_and_read_first_frame(
    port: &PeerPortContext,
    stream: TcpStream,
) -> Result<(FrameReader<MaybeTlsStream>, Option<Bytes>), ProtocolError> {
    let socket = port.handshakes.accept(port.security_for_new_connections(), stream).await?;
    let mut frames = FrameReader::new(socket);
    // A node sends its revocation lists on an enrolment connection.
    let is_node = |identity: Option<Identity>| identity.is_some_and(|own| own.role == Role::Node);
    let is_long =
        frames.stream().is_enrolment_connection() && frames.stream().identity().is_ok_and(is_node);
    let first = frames.next(if is_long { ADMIN_BYTES_MAX } else { HELLO_BYTES_MAX }).await?;
    Ok((frames, first))
}
