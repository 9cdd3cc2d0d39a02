//! The connections from this node to the others, one for each lane. They only carry our messages; the others' messages
//! arrive on connections that those nodes open.
//!
//! A link is opened again when it closes, the control link at once, and then after increasing pauses. Messages wait for
//! a link until an attempt to connect has failed. Then they are dropped, and so are all that had waited: senders must
//! tolerate the loss of messages, as in any network. A queue is limited in bytes. If it is exceeded, the connection is
//! closed and opened again with an empty queue.
//!
//! When a lost lane is open again, the core gets another `PeerUp`, since messages on it may have been lost.
//!
//! If nothing else waits, the core's thread itself writes the short messages of a round together, because waking the
//! link's task would take about as long. The queue takes long messages and those that the connection does not accept at
//! once.
//!
//! The control link shows that a process has died: its connection closes, and the port refuses new ones. If a peer's
//! own control connection to this node closes, the peer's port is checked at once in the same way, without waiting for
//! a timer.
//!
//! The task of the bulk lane sends a pulse whenever it has been idle for a short time. So the peer can distinguish a
//! stopped process from a busy core (`failover::silence`). Pulses use this lane because the core's thread never
//! writes to it.
//!
//! A peer accepts our connections when they carry the token that it has sent to our address (`tokens`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use packmaster_core::delays::BUSY_PULSE_EVERY_MS;
use packmaster_core::node::io::{LANES, SMALL_COMMIT_BYTES_MAX, is_caused_by_clients, lane};
use packmaster_core::types::NodeId;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Lane, PeerMessage, Pulse};
use prost::Message;
use slog::{Logger, debug};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::address_book::AddressBook;
use super::hello::OwnIdentity;
use crate::config::Member;
use crate::net::commit_frames::DraftFrame;
use crate::net::connection::{Connection, UnsentBytes};
use crate::net::frame;
use crate::net::route::{ConnectFailure, PeerConnector};
use crate::net::sockets::ShutdownReceiver;
use crate::node::clients::limits::{self, LimitHitCounters};
use crate::runtime::pulse_clock::until_next_pulse;
use crate::runtime::reactor::InputSender;
use crate::security::TransportSecurity;
use crate::system::{lock, wall_us};

mod dial;
mod elsewhere;

use elsewhere::MemberConnectors;

const WRITE_BYTES_MAX: usize = 1 << 20;
const BATCH_MESSAGES_MAX: usize = 256;
/// A master counts as busy for about a second after its last message for clients.
const FAST_KEEPALIVES_WHEN_BUSY: u64 = 1000 / BUSY_PULSE_EVERY_MS;
/// The core's thread writes up to this many bytes of short messages per round. Longer messages are left to the link's
/// task.
const DIRECT_WRITE_BYTES_MAX: usize = 64 << 10;

/// All links. The core's thread sends through this. When it is dropped, every link sends its queue and closes.
pub(crate) struct Links {
    links: BTreeMap<NodeId, LinksToPeer>,
    inbound_notifier: InboundPeerNotifier,
    pub(in crate::node) context: SharedLinkContext,
    link_tasks: JoinSet<()>,
}

/// The links to one peer, one for each lane.
struct LinksToPeer {
    agreed_and_configured: Addresses,
    lanes: [LinkSender; LANES.len()],
}

pub(crate) struct SharedLinkContext {
    pub me: OwnIdentity,
    pub guard: TransportSecurity,
    pub to_core: InputSender,
    pub limits: Arc<LimitHitCounters>,
    /// Limit for the data that waits on one link, in bytes.
    pub queued_bytes_max: usize,
    pub stop: ShutdownReceiver,
    pub log: Logger,
    pub runtime: Handle,
}

/// A member's address and, if the member has moved, its address in the configuration if that differs.
type Addresses = (String, Option<String>);

/// The end of one link through which the core's thread sends.
struct LinkSender {
    queue: UnboundedSender<QueuedMessage>,
    shared_state: Arc<SharedLinkState>,
    peer: NodeId,
    lane: Lane,
    limit_counters: Arc<LimitHitCounters>,
    /// The short messages of this round.
    unflushed_frames: BytesMut,
    /// The value of `SharedLinkState::queue_version` when they were added.
    unflushed_queue_version: u64,
}

/// State that is shared by the sender, the task and the listener.
#[derive(Default)]
struct SharedLinkState {
    /// Whether new messages are queued; otherwise they are dropped.
    is_accepting_messages: AtomicBool,
    /// A counter that grows when queued messages become obsolete. Messages of an earlier version are dropped unless
    /// a part of them was sent: they were meant for a lost connection, and perhaps for a process that is gone.
    queue_version: AtomicU64,
    queued_bytes: AtomicUsize,
    queued_bytes_max: usize,
    is_connected: AtomicBool,
    sends_keepalives: AtomicBool,
    fast_keepalives_left: AtomicU64,
    /// The connection, while the task sends on it.
    connection: Mutex<Option<Arc<Connection>>>,
    /// The queue has exceeded its limit since the connection was opened.
    has_overflowed: AtomicBool,
    overflow_signal: Notify,
    reconnect_now_signal: Notify,
    probe_port_signal: Notify,
}

/// A waiting message. Its length counts towards the queue until this is dropped.
struct QueuedMessage {
    payload: QueuedPayload,
    queue_version: u64,
    queued_bytes_guard: QueuedBytesGuard,
}

enum QueuedPayload {
    Message(Box<PeerMessage>),
    Draft(DraftFrame),
    /// Encoded messages.
    Frames(Bytes),
    /// The rest of messages that this connection has not accepted. It may begin in the middle of a message, so it must
    /// be sent next on the same connection, whatever its version, and is useless for any other.
    Rest(Weak<Connection>, Bytes),
}

/// Counts `bytes` towards the length of a link's queue until it is dropped.
struct QueuedBytesGuard {
    bytes: usize,
    link_state: Arc<SharedLinkState>,
}

impl Drop for QueuedBytesGuard {
    fn drop(&mut self) {
        self.link_state.queued_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The listener uses this to report what it sees of the peers' own connections.
#[derive(Clone, Default)]
pub(crate) struct InboundPeerNotifier(Arc<Mutex<BTreeMap<NodeId, Arc<SharedLinkState>>>>);

impl InboundPeerNotifier {
    /// The peer has opened its control connection, so it is running.
    pub fn opened(&self, peer: NodeId) {
        if let Some(gate) = lock(&self.0).get(&peer) {
            gate.reconnect_now_signal.notify_one();
        }
    }

    /// The peer has sent a new token, so it may accept our connections now.
    pub fn heard(&self, peer: NodeId) {
        self.opened(peer);
    }

    /// The peer's control connection has closed, so its port must be checked.
    pub fn closed(&self, peer: NodeId) {
        if let Some(gate) = lock(&self.0).get(&peer) {
            gate.probe_port_signal.notify_one();
        }
    }
}

impl Links {
    /// Creates no links until the first `connect`. The core requests that at its start, when it knows
    /// who has moved.
    pub fn new(context: SharedLinkContext) -> Links {
        let inbound_notifier = InboundPeerNotifier::default();
        Links { links: BTreeMap::new(), inbound_notifier, context, link_tasks: JoinSet::new() }
    }

    pub(crate) fn inbound_notifier(&self) -> InboundPeerNotifier {
        self.inbound_notifier.clone()
    }

    /// Follows a change of the members: opens links to new or moved members, and closes those to former members.
    pub fn connect(&mut self, book: &AddressBook) {
        let members = book.members();
        for peer in &members {
            let addresses = (peer.peer.clone(), book.configured(peer.id));
            match self.links.get(&peer.id) {
                Some(lanes) if lanes.agreed_and_configured == addresses => continue,
                // A process at the old address must not be accepted any more.
                Some(_) => self.context.me.tokens.replace_token(peer.id),
                None => {}
            }
            self.open_links_to_peer(peer, addresses, book);
        }
        self.links.retain(|id, _| members.iter().any(|member| member.id == *id));
        lock(&self.inbound_notifier.0).retain(|id, _| self.links.contains_key(id));
    }

    /// Sets the origin, so that nodes of another cluster with the same name are refused. Empty means not known yet.
    pub(crate) fn set_origin(&self, origin: Bytes) {
        if !origin.is_empty() {
            self.context.me.origin.get_or_init(|| origin);
        }
    }

    /// Sets what later hellos report: the greatest id that a member ever had, and whether this node has moved.
    pub(crate) fn set_hello_fields(&self, last_node: u64, moved: bool) {
        self.context.me.last_node.store(last_node, Ordering::Release);
        self.context.me.moved.store(moved, Ordering::Release);
    }

    fn open_links_to_peer(
        &mut self,
        peer: &Member,
        agreed_and_configured: Addresses,
        book: &AddressBook,
    ) {
        let SharedLinkContext { me, guard, to_core, limits, queued_bytes_max, stop, log, runtime } =
            &self.context;
        me.tokens.create_token_if_missing(peer.id);
        let gates: [Arc<SharedLinkState>; LANES.len()] =
            std::array::from_fn(|_| Arc::new(SharedLinkState::new(*queued_bytes_max)));
        let uses_configured = Arc::new(AtomicBool::new(false));
        let lanes = LANES.map(|lane| {
            let (queue, message_queue) = unbounded_channel();
            let shared_state = gates[lane as usize].clone();
            let (agreed, configured) = &agreed_and_configured;
            let connectors =
                MemberConnectors::new(agreed, configured.as_deref(), uses_configured.clone());
            let other_lane_states =
                if lane == Lane::Control { gates[1..].to_vec() } else { Vec::new() };
            let lane_name = lane.as_str_name().to_lowercase();
            let dialler = OutboundLinkTask {
                address_book: book.clone(),
                own_identity: me.clone(),
                transport_security: guard.clone(),
                peer_lacks_tls: AtomicBool::new(false),
                connectors,
                peer: peer.clone(),
                lane,
                shared_state: shared_state.clone(),
                message_queue,
                control_lane_state: gates[Lane::Control as usize].clone(),
                other_lane_states,
                to_core: to_core.clone(),
                shutdown: stop.clone(),
                log: log.new(slog::o!("peer" => peer.name.clone(), "lane" => lane_name)),
                was_connected: false,
                has_logged_connect_failure: false,
                has_reported_other_ca: false,
                refused_by_peer_since: None,
            };
            self.link_tasks.spawn_on(dialler.run(), runtime);
            LinkSender {
                queue,
                shared_state,
                peer: peer.id,
                lane,
                limit_counters: limits.clone(),
                unflushed_frames: BytesMut::new(),
                unflushed_queue_version: 0,
            }
        });
        lock(&self.inbound_notifier.0).insert(peer.id, gates[Lane::Control as usize].clone());
        self.links.insert(peer.id, LinksToPeer { agreed_and_configured, lanes });
    }

    /// Closes all links. Their tasks first send the queued messages.
    pub fn close(self) -> JoinSet<()> {
        self.link_tasks
    }

    /// Queues a message without waiting; it is sent by the next `flush`. Messages to unknown nodes are dropped.
    pub fn send(&mut self, to: NodeId, message: PeerMessage, log: &Logger) {
        let Some(links) = self.links.get_mut(&to) else {
            debug!(log, "dropped a message to a node that is not a member"; "node" => to.0);
            return;
        };
        if is_caused_by_clients(&message) {
            let bulk = &links.lanes[Lane::Bulk as usize].shared_state;
            bulk.fast_keepalives_left.store(FAST_KEEPALIVES_WHEN_BUSY, Ordering::Relaxed);
        }
        links.lanes[lane(&message, SMALL_COMMIT_BYTES_MAX) as usize].send(message);
    }

    /// Sends the messages of this round.
    pub fn flush(&mut self) {
        self.links.values_mut().flat_map(|links| &mut links.lanes).for_each(LinkSender::flush);
    }
}

impl LinkSender {
    fn send(&mut self, mut message: PeerMessage) {
        if !self.shared_state.is_accepting_messages.load(Ordering::Acquire) {
            return;
        }
        let era = self.shared_state.queue_version.load(Ordering::Acquire);
        if let Some(frame) = DraftFrame::take_from(&mut message) {
            self.flush();
            let bytes = frame.unsent_bytes;
            return self.enqueue(QueuedPayload::Draft(frame), bytes, era);
        }
        let bytes = message.encoded_len();
        if self.lane == Lane::Bulk || bytes > DIRECT_WRITE_BYTES_MAX {
            self.flush();
            return self.enqueue(QueuedPayload::Message(Box::new(message)), bytes, era);
        }
        let is_full = self.unflushed_frames.len() + bytes > DIRECT_WRITE_BYTES_MAX;
        if era != self.unflushed_queue_version || is_full {
            self.flush();
        }
        self.unflushed_queue_version = era;
        frame::encode(&message, &mut self.unflushed_frames);
    }

    fn flush(&mut self) {
        if self.unflushed_frames.is_empty() {
            return;
        }
        let frames = self.unflushed_frames.split().freeze();
        let gate = &self.shared_state;
        // Nothing waits and nothing is being written: only this thread adds data, and the task subtracts it after
        // writing.
        let (bytes, payload) = if gate.queued_bytes.load(Ordering::Acquire) == 0
            && gate.queue_version.load(Ordering::Acquire) == self.unflushed_queue_version
            && let Some(line) = &*lock(&gate.connection)
        {
            match line.try_send(frames) {
                UnsentBytes::Nothing => return,
                UnsentBytes::All(frames) => (frames.len(), QueuedPayload::Frames(frames)),
                UnsentBytes::Rest(rest) => {
                    (rest.len(), QueuedPayload::Rest(Arc::downgrade(line), rest))
                }
            }
        } else {
            (frames.len(), QueuedPayload::Frames(frames))
        };
        self.enqueue(payload, bytes, self.unflushed_queue_version);
    }

    fn enqueue(&self, payload: QueuedPayload, bytes: usize, queue_version: u64) {
        let gate = &self.shared_state;
        let before = gate.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        let queued_bytes_guard = QueuedBytesGuard { bytes, link_state: gate.clone() };
        let queued = QueuedMessage { payload, queue_version, queued_bytes_guard };
        // A message longer than the limit may enter an empty queue.
        if before > 0 && before + bytes > gate.queued_bytes_max {
            if !gate.has_overflowed.swap(true, Ordering::AcqRel) {
                let why = format!("{before} bytes are waiting to be sent; reconnecting");
                let node = format!("node {}", self.peer);
                self.limit_counters.record_exceeded(limits::PEER_QUEUE_BYTES_MAX, &node, &why);
            }
            gate.overflow_signal.notify_one();
            return;
        }
        // Fails only if the link's task has ended at shutdown.
        let _ = self.queue.send(queued);
    }
}

impl SharedLinkState {
    fn invalidate_queued_messages(&self) {
        self.queue_version.fetch_add(1, Ordering::AcqRel);
    }

    /// Drops the queued messages, and also later ones.
    fn stop_accepting_messages(&self) {
        self.is_accepting_messages.store(false, Ordering::Release);
        self.invalidate_queued_messages();
    }

    fn new(queued_bytes_max: usize) -> SharedLinkState {
        let is_accepting_messages = AtomicBool::new(true);
        SharedLinkState { is_accepting_messages, queued_bytes_max, ..Default::default() }
    }
}

/// The task of one link. It ends when the queue is closed and everything is sent, or at shutdown if it has no
/// connection.
struct OutboundLinkTask {
    address_book: AddressBook,
    own_identity: OwnIdentity,
    transport_security: TransportSecurity,
    /// While the cluster changes to TLS: this peer does not use TLS yet.
    peer_lacks_tls: AtomicBool,
    peer: Member,
    connectors: MemberConnectors,
    lane: Lane,
    shared_state: Arc<SharedLinkState>,
    message_queue: UnboundedReceiver<QueuedMessage>,
    control_lane_state: Arc<SharedLinkState>,
    /// On the control link: the states of the other lanes.
    other_lane_states: Vec<Arc<SharedLinkState>>,
    to_core: InputSender,
    shutdown: ShutdownReceiver,
    log: Logger,
    /// The link has been open. On the control link: the core considers the peer connected.
    was_connected: bool,
    has_logged_connect_failure: bool,
    /// The last attempt has met a certificate of another CA, and the core knows that.
    has_reported_other_ca: bool,
    /// Since when the peer answers but refuses this connection, and whether that was reported.
    refused_by_peer_since: Option<(Instant, bool)>,
}

enum LinkEnd {
    /// This node has closed the queue, and everything was sent.
    Finished,
    Lost(String),
    Refused,
}

/// Waits for messages, sending pulses meanwhile if enabled. Fills `batch`, which stays empty if the queue is closed.
async fn wait_for_batch_with_pulses(
    queued: &mut UnboundedReceiver<QueuedMessage>,
    batch: &mut Vec<QueuedMessage>,
    gate: &SharedLinkState,
    line: &Connection,
) -> std::io::Result<()> {
    while gate.sends_keepalives.load(Ordering::Acquire) {
        let is_busy = gate.fast_keepalives_left.load(Ordering::Relaxed) > 0;
        gate.fast_keepalives_left.fetch_sub(is_busy.into(), Ordering::Relaxed);
        let pause = if is_busy {
            Duration::from_millis(BUSY_PULSE_EVERY_MS)
        } else {
            until_next_pulse(wall_us())
        };
        if timeout(pause, queued.recv_many(batch, BATCH_MESSAGES_MAX)).await.is_ok() {
            return Ok(());
        }
        let mut pulse = BytesMut::new();
        let kind =
            Some(Kind::Pulse(Pulse { after_ms: pause.as_millis() as u32, ..Pulse::default() }));
        frame::encode(&PeerMessage { kind }, &mut pulse);
        line.send(&pulse).await?;
    }
    queued.recv_many(batch, BATCH_MESSAGES_MAX).await;
    Ok(())
}

async fn write_queued(
    queued: &mut UnboundedReceiver<QueuedMessage>,
    gate: &SharedLinkState,
    line: &Arc<Connection>,
) -> LinkEnd {
    let mut batch = Vec::with_capacity(BATCH_MESSAGES_MAX);
    let mut out = BytesMut::new();
    let mut charges = Vec::new();
    loop {
        if let Err(error) = wait_for_batch_with_pulses(queued, &mut batch, gate, line).await {
            return LinkEnd::Lost(error.to_string());
        }
        if batch.is_empty() {
            line.shut_down_sending();
            return LinkEnd::Finished;
        }
        let mut rest = batch.drain(..).peekable();
        while let Some(next) = rest.next() {
            let is_due = match &next.payload {
                QueuedPayload::Rest(begun, _) => begun.as_ptr() == Arc::as_ptr(line),
                _ => next.queue_version == gate.queue_version.load(Ordering::Acquire),
            };
            if is_due {
                match next.payload {
                    QueuedPayload::Message(message) => frame::encode(&*message, &mut out),
                    QueuedPayload::Draft(frame) => {
                        for chunk in [out.split().freeze()].into_iter().chain(frame) {
                            if let Err(error) = line.send(&chunk).await {
                                return LinkEnd::Lost(error.to_string());
                            }
                        }
                    }
                    QueuedPayload::Frames(frames) => out.extend_from_slice(&frames),
                    QueuedPayload::Rest(_, rest) => {
                        // The queue was empty when this remainder was left over, so it comes first.
                        debug_assert!(out.is_empty(), "the rest of a message follows another one");
                        if let Err(error) = line.send_raw(&rest).await {
                            return LinkEnd::Lost(error.to_string());
                        }
                    }
                }
                charges.push(next.queued_bytes_guard);
            }
            if rest.peek().is_some() && out.len() < WRITE_BYTES_MAX {
                continue;
            }
            if let Err(error) = line.send(&out).await {
                return LinkEnd::Lost(error.to_string());
            }
            charges.clear();
            out.clear();
            if out.capacity() > 4 * WRITE_BYTES_MAX {
                out = BytesMut::new();
            }
        }
    }
}

async fn wait_for_queue_overflow(gate: &SharedLinkState) {
    loop {
        gate.overflow_signal.notified().await;
        // The notification may be left over from the last connection.
        if gate.has_overflowed.load(Ordering::Acquire) {
            return;
        }
    }
}

/// Checks the peer's port on each request, and returns once the port refuses connections.
async fn wait_until_port_refuses(gate: &SharedLinkState, route: &PeerConnector) {
    loop {
        gate.probe_port_signal.notified().await;
        if matches!(route.connect().await, Err(ConnectFailure::Refused)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
