//! The task of one link: it connects, exchanges hellos, and connects again when the connection is lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use packmaster_core::admin::model::STARTING_REFUSAL;
use packmaster_core::admin::render::shell;
use packmaster_core::delays::CREATE_CLUSTER_AFTER_MS;
use packmaster_core::node::io::Input;
use packmaster_proto::control::{Hello, Lane, OddityKind};
use slog::{debug, info};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{
    LinkEnd, OutboundLinkTask, wait_for_queue_overflow, wait_until_port_refuses, write_queued,
};
use crate::net::connection::Connection;
use crate::net::frame::{self, FrameReader, HELLO_BYTES_MAX};
use crate::net::route::ConnectFailure::{
    Other, OtherAuthority, Refused, Reset, Starting, TurnedAway, Unusable,
};
use crate::net::route::{ConnectFailure, PeerConnector};
use crate::node::peers::hello::HelloError;
use crate::node::peers::{agreed, former_members};
use crate::runtime::backoff::Backoff;
use crate::security::{HandshakeError, MaybeTlsStream, explain, handshake_failure_kind};
use crate::system::lock;

const HELLO_REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::from_millis(20, 250);
// A member must reach a node with a new disk before that node forms another cluster.
const _: () = assert!(BACKOFF.longest.as_millis() + 100 < CREATE_CLUSTER_AFTER_MS as u128);
/// Longest pause if the peer answers but refuses the connection. The listener reports when that may have changed
/// (`InboundPeerNotifier::heard`).
const REJECTED_BACKOFF_MAX: Duration = Duration::from_secs(2);
// A member must also reach a `serve` that is about to create an empty database at the peer's address.
const _: () =
    assert!(REJECTED_BACKOFF_MAX.as_millis() + 400 < former_members::LISTEN_DURATION.as_millis());
/// A refusal is logged only after this time: each side is refused until both have connected once (`tokens`).
const LOG_REJECTION_AFTER: Duration = Duration::from_secs(1);
/// A dying process closes its listening socket and its connections one after the other. A connection made in between is
/// reset, and another attempt shows whether the port refuses. Usually the reset comes from closing the listening
/// socket, so the first attempts follow at once: the shortest pause of a timer would be a large part of a failover.
const IMMEDIATE_RETRIES_ON_RESET: u32 = 2;
const RETRIES_ON_RESET_MAX: u32 = IMMEDIATE_RETRIES_ON_RESET + 3;
const RETRY_PAUSE_AFTER_RESET: Duration = Duration::from_millis(2);

impl OutboundLinkTask {
    pub(super) async fn run(mut self) {
        let mut backoff = BACKOFF;
        loop {
            let dialled = tokio::select! {
                dialled = self.dial_with_refusal_probe() => dialled,
                () = self.shutdown.wait_for_shutdown() => return,
            };
            let failure = match dialled {
                Ok(socket) => {
                    backoff = BACKOFF;
                    let opened = Instant::now();
                    self.on_connected();
                    let end = self.send_until_disconnected(socket).await;
                    self.shared_state.is_connected.store(false, Ordering::Release);
                    match end {
                        LinkEnd::Finished => return,
                        LinkEnd::Refused => Refused,
                        LinkEnd::Lost(why) => {
                            self.log_link_event("connection lost", &why);
                            self.shared_state.invalidate_queued_messages();
                            self.drop_queued();
                            // If the process has died, the control lane finds that out. Attempts on the other lanes
                            // would only take processor time from the failover.
                            if self.lane != Lane::Control || opened.elapsed() < BACKOFF.pause {
                                sleep(BACKOFF.pause).await;
                            }
                            continue;
                        }
                    }
                }
                Err(failure) => failure,
            };
            // The peer is no longer a member.
            if self.message_queue.is_closed() {
                return;
            }
            let turned_away = matches!(failure, TurnedAway(..) | OtherAuthority(..));
            // While the control lane is open, the peer is running, so messages for this lane continue to wait.
            if !(turned_away && self.lane != Lane::Control && self.is_control_lane_connected()) {
                self.on_connect_failure(&failure);
            }
            self.try_alternative_address().await;
            backoff.longest = if turned_away { REJECTED_BACKOFF_MAX } else { BACKOFF.longest };
            tokio::select! {
                () = sleep(backoff.pause) => backoff = backoff.doubled(),
                () = self.shared_state.reconnect_now_signal.notified() => {}
                () = self.shutdown.wait_for_shutdown() => return,
            }
        }
    }

    fn on_connected(&mut self) {
        self.log_link_event("connected", "");
        self.report_rejection_to_core(OddityKind::TurnsAway, "");
        self.report_other_ca_to_core(false);
        self.has_logged_connect_failure = false;
        self.refused_by_peer_since = None;
        self.connectors.on_connected();
        self.shared_state.has_overflowed.store(false, Ordering::Release);
        self.shared_state.is_accepting_messages.store(true, Ordering::Release);
        self.shared_state.is_connected.store(true, Ordering::Release);
        let was_up = std::mem::replace(&mut self.was_connected, true);
        if self.lane != Lane::Control {
            if was_up && self.is_control_lane_connected() {
                self.to_core.put(Input::PeerUp { peer: self.peer.id });
            }
            return;
        }
        // The core reacts to `PeerUp` by sending messages, so the other lanes must be ready to queue them.
        for gate in &self.other_lane_states {
            gate.is_accepting_messages.store(true, Ordering::Release);
            gate.reconnect_now_signal.notify_one();
        }
        if was_up {
            self.to_core.put(Input::PeerDown { peer: self.peer.id, refused: false });
        }
        self.to_core.put(Input::PeerUp { peer: self.peer.id });
    }

    fn on_connect_failure(&mut self, failure: &ConnectFailure) {
        self.shared_state.stop_accepting_messages();
        self.drop_queued();
        // If the control lane cannot reach the peer, the other lanes cannot either, but may not have noticed yet.
        for gate in &self.other_lane_states {
            gate.stop_accepting_messages();
        }
        let refused = matches!(failure, Refused | Starting);
        let why = match failure {
            Refused => "connection refused",
            Starting => STARTING_REFUSAL,
            Reset(why)
            | TurnedAway(_, why)
            | OtherAuthority(_, why)
            | Unusable(why)
            | Other(why) => why,
        };
        self.report_other_ca_to_core(matches!(failure, OtherAuthority(..)));
        match failure {
            TurnedAway(cause, _) | OtherAuthority(cause, _) => {
                let (since, is_logged) =
                    self.refused_by_peer_since.get_or_insert_with(|| (Instant::now(), false));
                if since.elapsed() >= LOG_REJECTION_AFTER && !*is_logged {
                    *is_logged = true;
                    self.log_link_event("cannot connect", why);
                    self.report_rejection_to_core(*cause, why);
                }
            }
            Starting => {
                self.refused_by_peer_since = Some((Instant::now(), false));
                self.report_rejection_to_core(OddityKind::IsStarting, STARTING_REFUSAL);
            }
            _ => {
                // A refusal by the previous process says nothing about the next process.
                if refused && self.refused_by_peer_since.is_some() {
                    self.refused_by_peer_since = None;
                    self.report_rejection_to_core(OddityKind::TurnsAway, "");
                }
                if !self.has_logged_connect_failure {
                    self.has_logged_connect_failure = true;
                    self.log_link_event("cannot connect", why);
                }
            }
        }
        if self.lane == Lane::Control {
            self.was_connected = false;
            let peer = self.peer.id;
            let is_down = refused || matches!(failure, Other(_));
            self.to_core.put(if is_down {
                Input::PeerDown { peer, refused }
            } else {
                Input::PeerUnusable { peer }
            });
        }
    }

    /// Reports that the peer refuses this node, with its reason; an empty text means that it has accepted the
    /// connection.
    fn report_rejection_to_core(&self, kind: OddityKind, why: &str) {
        if self.lane == Lane::Control {
            self.to_core.put(Input::PeerOdd { peer: self.peer.id, kind, what: why.to_owned() });
        }
    }

    /// Tells the core when a process with another CA appears at the peer's address, and when it is gone.
    fn report_other_ca_to_core(&mut self, is_met: bool) {
        if self.lane == Lane::Control && self.has_reported_other_ca != is_met {
            self.has_reported_other_ca = is_met;
            let what = if is_met { self.peer.peer.clone() } else { String::new() };
            let kind = OddityKind::OtherAuthority;
            self.to_core.put(Input::PeerOdd { peer: self.peer.id, kind, what });
        }
    }

    fn is_control_lane_connected(&self) -> bool {
        self.control_lane_state.is_connected.load(Ordering::Acquire)
    }

    /// Logs an event of this link. All lanes usually connect and fail together, so only the control lane logs as INFO.
    pub(super) fn log_link_event(&self, what: &str, why: &str) {
        let log = &self.log;
        let address = &self.peer.peer;
        match self.lane {
            Lane::Control => info!(log, "{}", what; "address" => address, "why" => why),
            _ => debug!(log, "{}", what; "address" => address, "why" => why),
        }
    }

    /// Empties the queue to free its memory. The messages are obsolete and would not be sent anyway.
    fn drop_queued(&mut self) {
        while self.message_queue.try_recv().is_ok() {}
    }

    /// Connects, and watches for a refused port after the control connection was lost: a failover may wait for this.
    async fn dial_with_refusal_probe(&self) -> Result<MaybeTlsStream, ConnectFailure> {
        if self.lane == Lane::Control && self.was_connected {
            let connector = self.connectors.active_connector();
            connector.race_with_refusal_probe(self.dial_retrying_resets()).await
        } else {
            self.dial_retrying_resets().await
        }
    }

    async fn dial_retrying_resets(&self) -> Result<MaybeTlsStream, ConnectFailure> {
        for resets in 0..RETRIES_ON_RESET_MAX {
            match self.dial_once().await {
                Err(Reset(_)) if resets < IMMEDIATE_RETRIES_ON_RESET => {}
                Err(Reset(_)) => sleep(RETRY_PAUSE_AFTER_RESET).await,
                other => return other,
            }
        }
        self.dial_once().await
    }

    async fn dial_once(&self) -> Result<MaybeTlsStream, ConnectFailure> {
        let mut hello = self.own_identity.hello(self.lane);
        self.own_identity.tokens.add_tokens_to_hello(self.peer.id, &mut hello);
        let (socket, hello) = self.greet(self.connectors.active_connector(), &hello).await?;
        if self.lane == Lane::Control {
            let members = hello.members.clone();
            self.to_core.put(Input::MembersTold { members, last_node: hello.last_node });
        }
        if !hello.refused.is_empty() && self.own_identity.was_added_after(hello.last_node) {
            let why =
                "it has missed a change of the members, or runs on an old copy of its directory";
            return Err(TurnedAway(OddityKind::HasEarlierMembers, why.to_owned()));
        }
        if !hello.refused.is_empty() {
            let why = shell::printable(&hello.refused);
            return Err(TurnedAway(OddityKind::TurnsAway, why));
        }
        if self.lane == Lane::Control {
            let names = (&*self.own_identity.name, &*self.peer.name);
            let what = agreed::differences(&self.own_identity.agreed, &hello.agreed, names);
            let peer = self.peer.id;
            let kind = OddityKind::Configuration;
            self.to_core.put(Input::PeerOdd { peer, kind, what });
        }
        let sends_keepalives = self.lane == Lane::Bulk;
        self.shared_state.sends_keepalives.store(sends_keepalives, Ordering::Release);
        Ok(socket)
    }

    /// Connects, and returns the peer's hello, which may be a refusal. Fails if another process answers.
    pub(super) async fn greet(
        &self,
        route: &PeerConnector,
        hello: &Hello,
    ) -> Result<(MaybeTlsStream, Hello), ConnectFailure> {
        let stream = route.connect().await?;
        let answered = timeout(HELLO_REPLY_TIMEOUT, async {
            let mut socket = self.start_tls_if_supported(stream).await?;
            frame::send(&mut socket, hello).await?;
            let mut frames = FrameReader::new(&mut socket);
            match frames.next(HELLO_BYTES_MAX).await {
                Ok(Some(answer)) => Ok((socket, answer)),
                Ok(None) => Err(Reset("it closed the connection without an answer".into())),
                Err(frame::FrameError::Io(error)) => match explain(&error) {
                    Some(why) => Err(TurnedAway(handshake_failure_kind(&error), why)),
                    None => Err(error.into()),
                },
                Err(error) => Err(Unusable(error.to_string())),
            }
        });
        let (socket, answer) = answered.await.map_err(|_| {
            route.mark_last_address_silent();
            Unusable("no answer to the hello".into())
        })??;
        let other = |why: frame::FrameError| Unusable(why.to_string());
        let hello: Hello = frame::decode("hello", answer).map_err(other)?;
        if hello.is_starting && hello.cluster == self.own_identity.cluster {
            return Err(Starting);
        }
        self.own_identity.check_answer(&hello, &self.peer).map_err(|error| match error {
            HelloError::OtherOrigin | HelloError::Version(_) => {
                TurnedAway(OddityKind::TurnsAway, error.to_string())
            }
            _ => Other(error.to_string()),
        })?;
        if let Some(identity) = socket.identity().map_err(|why| Unusable(why.to_string()))? {
            let name = self.address_book.certified_name(self.peer.id, &identity.name);
            let checked = self.own_identity.check_certificate(&identity, &name);
            checked.map_err(|why| Unusable(why.to_string()))?;
        } else if hello.needs_tls && self.transport_security.uses_tls() {
            self.peer_lacks_tls.store(false, Ordering::Relaxed);
            return Err(Reset(hello.refused));
        }
        route.clear_silent_addresses();
        Ok((socket, hello))
    }

    async fn start_tls_if_supported(
        &self,
        stream: TcpStream,
    ) -> Result<MaybeTlsStream, ConnectFailure> {
        if self.peer_lacks_tls.load(Ordering::Relaxed) {
            return Ok(MaybeTlsStream::Plain(stream));
        }
        let error = match self.transport_security.connect_with_io_error(stream).await {
            Ok(socket) => return Ok(socket),
            Err(error) => error,
        };
        let cause = handshake_failure_kind(&error);
        let is_other_authority = HandshakeError::is_untrusted_issuer(&error);
        let error = HandshakeError::from_io_error(error);
        if is_other_authority {
            return Err(OtherAuthority(cause, error.to_string()));
        }
        // A version without TLS closes the connection without an answer.
        let has_none = matches!(error, HandshakeError::Missing | HandshakeError::Io(_));
        if has_none && !self.transport_security.is_strict() {
            self.peer_lacks_tls.store(true, Ordering::Relaxed);
            return Err(Reset(error.to_string()));
        }
        match error {
            HandshakeError::Io(error) => Err(error.into()),
            other => Err(TurnedAway(cause, other.to_string())),
        }
    }

    async fn send_until_disconnected(&mut self, socket: MaybeTlsStream) -> LinkEnd {
        let certificate = socket.peer_certificate();
        let gate = self.shared_state.clone();
        let line = Arc::new(Connection::new(socket));
        *lock(&gate.connection) = Some(line.clone());
        let end = tokio::select! {
            end = write_queued(&mut self.message_queue, &gate, &line) => end,
            why = line.wait_until_closed() => LinkEnd::Lost(why),
            why = self.transport_security.until_refused(&certificate, true) => LinkEnd::Lost(why),
            () = wait_for_queue_overflow(&gate) => LinkEnd::Lost("too much data was waiting to be sent".into()),
            () = wait_until_port_refuses(&gate, self.connectors.active_connector()) => LinkEnd::Refused,
        };
        *lock(&gate.connection) = None;
        end
    }
}
