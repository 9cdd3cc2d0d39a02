//! Connections of Durus clients: transfers bytes between the clients and the core, which interprets them.
//!
//! All listening addresses serve the same sessions. The core's thread reads all connections in turn (`reactor`), except
//! those from which the core wants no more input at present. The core also limits how much may wait to be sent: it asks
//! to be notified when all of its output has been written.
//!
//! For each connection a task writes what cannot be sent at once, and handles the close. A connection is closed if the
//! client reads nothing for as long as a command may pause, or if more data waits for it than a session may use. A
//! client that has closed its sending side may still read: the core is notified, sends its last answers, and closes.
//! `ClientClosed` is sent exactly once for every `ClientOpened`, after all other inputs of that connection.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use packmaster_core::durus::ListenerPolicy;
use packmaster_core::node::io::Input;
use packmaster_core::types::ConnId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, NameClient};
use slog::{Logger, debug, info};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, RwLock, RwLockWriteGuard, oneshot};
use tokio::time::{sleep, timeout};

use super::limits::{self, ClientConnectionQuota, LimitHitCounters};
use crate::net::admission::IpAllowlistFilter;
use crate::net::bind::ClientSocket;
use crate::net::sockets::ShutdownReceiver;
use crate::runtime::reactor::{self, InputSender, ReadStatus, SocketInputSource, SourceId};
use crate::system::lock;

/// Short answers are collected up to this length in bytes and sent with one write.
const COALESCE_BYTES_MAX: usize = 64 << 10;
/// The core's thread writes up to this many bytes to a client itself. That takes less time than making the answer did.
const DIRECT_WRITE_BYTES_MAX: usize = 1 << 20;
/// Up to this many answers are sent from their own buffers. More are copied into one buffer.
const PARTS_MAX: usize = 16;

/// All open connections. The core's thread sends through this.
#[derive(Clone, Default)]
pub(crate) struct ClientConnectionTable(Arc<Mutex<HashMap<ConnId, ClientConnectionHandle>>>);

/// The handle through which the core's thread sends to one client's connection.
struct ClientConnectionHandle {
    listener_name: Arc<str>,
    write_queue: UnboundedSender<WriteQueueItem>,
    send_backlog: Arc<SendBacklogMeter>,
    stream: Arc<ClientSocket>,
    reactor_source_id: SourceId,
    is_reading_paused: Arc<AtomicBool>,
}

/// Counts the bytes that wait to be sent to one client, and signals when they exceed the limit. Holds no data.
#[derive(Default)]
struct SendBacklogMeter {
    bytes: AtomicUsize,
    queued_bytes_max: usize,
    is_drain_notice_wanted: AtomicBool,
    /// The client uses more memory than allowed; the reason is in `overflow_reason`. Its connection is closed without
    /// sending the rest.
    overflow_signal: Notify,
    overflow_reason: OnceLock<String>,
}

impl SendBacklogMeter {
    /// Whether the core must be notified now that the queue is empty. Called after data was sent, and after the core
    /// has asked. Returns true once for each request.
    fn take_due_drain_notice(&self) -> bool {
        self.bytes.load(Ordering::SeqCst) == 0
            && self.is_drain_notice_wanted.swap(false, Ordering::SeqCst)
    }

    fn signal_overflow(&self, why: String) {
        // Only the first reason is kept.
        let _ = self.overflow_reason.set(why);
        self.overflow_signal.notify_one();
    }
}

enum WriteQueueItem {
    Data(Bytes),
    /// Closes the connection after all earlier data was sent.
    Close(CloseCause),
}

/// Why the core closes a connection.
pub(crate) struct CloseCause {
    pub reason: String,
    /// The key of the limit that was exceeded, if there was one.
    pub limit: Option<&'static str>,
}

impl ClientConnectionHandle {
    /// Never waits. Data that the connection does not accept at once is left to its task.
    fn send(&self, mut parts: Vec<Bytes>) {
        let mut bytes: usize = parts.iter().map(Bytes::len).sum();
        if parts.len() > PARTS_MAX && bytes <= COALESCE_BYTES_MAX {
            parts = vec![parts.concat().into()];
        }
        // Nothing waits and nothing is being written: only this thread adds data, and the task subtracts it after
        // writing.
        let idle = self.send_backlog.bytes.load(Ordering::Acquire) == 0;
        let is_short = bytes <= DIRECT_WRITE_BYTES_MAX && parts.len() <= PARTS_MAX;
        let written = if idle && is_short { self.stream.try_write(&parts) } else { 0 };
        bytes -= written;
        if bytes == 0 {
            return;
        }
        let wait = self.send_backlog.bytes.fetch_add(bytes, Ordering::AcqRel) + bytes;
        if wait > self.send_backlog.queued_bytes_max {
            self.send_backlog
                .signal_overflow(format!("it reads too slowly: {wait} bytes are waiting for it"));
        }
        for part in parts_after_written_bytes(parts, written) {
            // Fails only if the connection's task is ending.
            let _ = self.write_queue.send(WriteQueueItem::Data(part));
        }
    }
}

fn parts_after_written_bytes(parts: Vec<Bytes>, mut written: usize) -> impl Iterator<Item = Bytes> {
    parts.into_iter().filter_map(move |mut part| {
        let gone = written.min(part.len());
        part.advance(gone);
        written -= gone;
        (!part.is_empty()).then_some(part)
    })
}

/// The core's answers. All answers of one round are sent together.
pub(crate) struct ReplyBatcher {
    clients: ClientConnectionTable,
    to_core: InputSender,
    /// The answers for each connection, with the connections in the order of their first answer.
    pending_replies: Vec<(ConnId, Vec<Bytes>)>,
    pending_index_by_conn: HashMap<ConnId, usize>,
}

impl ReplyBatcher {
    pub fn new(clients: ClientConnectionTable, to_core: InputSender) -> ReplyBatcher {
        let pending_index_by_conn = HashMap::new();
        ReplyBatcher { clients, to_core, pending_replies: Vec::new(), pending_index_by_conn }
    }

    pub fn send(&mut self, conn: ConnId, bytes: Bytes) {
        let place = *self.pending_index_by_conn.entry(conn).or_insert_with(|| {
            self.pending_replies.push((conn, Vec::new()));
            self.pending_replies.len() - 1
        });
        self.pending_replies[place].1.push(bytes);
    }

    /// Sends everything. Data for closed connections is dropped.
    pub fn flush(&mut self) {
        if self.pending_replies.is_empty() {
            return;
        }
        self.pending_index_by_conn.clear();
        let table = lock(&self.clients.0);
        for (conn, parts) in self.pending_replies.drain(..) {
            if let Some(client) = table.get(&conn) {
                client.send(parts);
            }
        }
    }

    /// Resumes or pauses reading from a client.
    pub fn read(&mut self, conn: ConnId, on: bool) {
        if let Some(client) = lock(&self.clients.0).get(&conn) {
            client.is_reading_paused.store(!on, Ordering::Relaxed);
            if on {
                self.to_core.resume(client.reactor_source_id);
            }
        }
    }

    /// Notifies the core once everything sent to this client so far has been written to the socket.
    pub fn drain(&mut self, conn: ConnId) {
        self.flush();
        let table = lock(&self.clients.0);
        if let Some(client) = table.get(&conn) {
            client.send_backlog.is_drain_notice_wanted.store(true, Ordering::SeqCst);
            if client.send_backlog.take_due_drain_notice() {
                // The table is locked, so that the end of the connection is reported after this.
                self.to_core.put(Input::ClientDrained { conn });
            }
        }
    }

    /// Closes the connection after everything was sent; or at once if too much is waiting.
    pub fn close(&mut self, conn: ConnId, closing: CloseCause) {
        self.flush();
        self.clients.close(conn, closing);
    }

    /// At shutdown: sends the remaining data of all connections and closes them.
    pub(crate) fn close_all(&mut self) {
        self.flush();
        self.clients.close_all();
    }
}

impl ClientConnectionTable {
    /// The clients with output that has not yet been written to the socket.
    pub(crate) fn unflushed(&self) -> HashSet<ConnId> {
        let table = lock(&self.0);
        let behind =
            table.iter().filter(|(_, client)| client.send_backlog.bytes.load(Ordering::SeqCst) > 0);
        behind.map(|(conn, _)| *conn).collect()
    }

    /// The socket of a connection, and the name of its listener.
    pub fn socket(&self, conn: ConnId) -> Option<(Arc<ClientSocket>, Arc<str>)> {
        lock(&self.0).get(&conn).map(|client| (client.stream.clone(), client.listener_name.clone()))
    }

    fn close(&self, conn: ConnId, closing: CloseCause) {
        if let Some(client) = lock(&self.0).get(&conn) {
            if closing.limit == Some(limits::SESSION_BYTES_MAX) {
                return client.send_backlog.signal_overflow(closing.reason);
            }
            let _ = client.write_queue.send(WriteQueueItem::Close(closing));
        }
    }

    pub(in crate::node) fn close_all(&self) {
        lock(&self.0).clear();
    }
}

pub(crate) struct SharedClientState {
    pub clients: ClientConnectionTable,
    /// Limit for the data that waits for one client, in bytes.
    pub session_bytes_max: usize,
    /// How long a client may read nothing while data waits for it.
    pub stalled: Duration,
    pub limits: Arc<LimitHitCounters>,
    pub to_core: InputSender,
    pub log: Logger,
    pub stop: ShutdownReceiver,
    /// Limits the connections of all listeners together.
    pub quota: ClientConnectionQuota,
    /// Counts clients inherited from the previous program that do not fit into `quota`.
    pub(in crate::node) inherited_over_quota: ClientConnectionQuota,
    pub accepted: AtomicU64,
    /// Listeners accept only while they hold this for reading. `accept_interrupt` makes them release it.
    pub(in crate::node) accept_pause_lock: RwLock<()>,
    pub(in crate::node) accept_interrupt: Notify,
    pub admission: Arc<IpAllowlistFilter>,
    /// By the name of a listener: why its path does not lead to it.
    pub(super) lost_sockets: std::sync::Mutex<std::collections::BTreeMap<String, String>>,
}

impl SharedClientState {
    pub fn new(
        client_limits: &packmaster_core::durus::Limits,
        limits: Arc<LimitHitCounters>,
        admission: Arc<IpAllowlistFilter>,
        to_core: &InputSender,
        stop: &ShutdownReceiver,
        log: &Logger,
    ) -> Arc<SharedClientState> {
        Arc::new(SharedClientState {
            clients: ClientConnectionTable::default(),
            quota: ClientConnectionQuota::new(client_limits.clients_max),
            inherited_over_quota: ClientConnectionQuota::new(tokio::sync::Semaphore::MAX_PERMITS),
            session_bytes_max: usize::try_from(client_limits.session_bytes_max)
                .unwrap_or(usize::MAX),
            stalled: Duration::from_millis(client_limits.command_max_ms),
            limits,
            to_core: to_core.clone(),
            log: log.clone(),
            stop: stop.clone(),
            accepted: Default::default(),
            accept_pause_lock: RwLock::default(),
            accept_interrupt: Notify::new(),
            admission,
            lost_sockets: Default::default(),
        })
    }

    pub(in crate::node) fn next_conn(&self) -> ConnId {
        ConnId(1 + self.accepted.fetch_add(1, Ordering::Relaxed))
    }

    /// Stops accepting until the guard is dropped: new clients wait in the kernel. The core knows of all accepted ones.
    pub async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        const LOOK: Duration = Duration::from_millis(1);
        let mut exclusive = std::pin::pin!(self.accept_pause_lock.write());
        let paused = loop {
            match timeout(LOOK, &mut exclusive).await {
                Ok(paused) => break paused,
                Err(_) => self.accept_interrupt.notify_waiters(),
            }
        };
        while lock(&self.clients.0).len() < self.quota.taken() + self.inherited_over_quota.taken() {
            sleep(LOOK).await;
        }
        paused
    }
}

pub(in crate::node) async fn serve(
    port: &SharedClientState,
    client: NameClient,
    stream: ClientSocket,
    access: ListenerPolicy,
    listener: &Arc<str>,
) {
    let (conn, from) = (ConnId(client.connection), &*client.from);
    let message =
        AdminRequest { verb: Some(Verb::NameClient(client.clone())), ..Default::default() };
    port.to_core.put(Input::Admin { request: u64::MAX, message });
    let ended = run_client_connection(port, conn, access, stream, listener.clone()).await;
    let listener = &**listener;
    let limit =
        |key, why: &str| port.limits.record_exceeded(key, &format!("{from} at {listener}"), why);
    match ended {
        ConnectionEnd::Left => {
            debug!(port.log, "client left"; "from" => from, "listener" => listener, "conn" => conn.0)
        }
        ConnectionEnd::Lost(why) => {
            debug!(port.log, "client lost"; "from" => from, "listener" => listener, "conn" => conn.0, "why" => why)
        }
        ConnectionEnd::Closed(CloseCause { reason, limit: Some(key) }) => limit(key, &reason),
        ConnectionEnd::Closed(CloseCause { reason, limit: None }) => {
            info!(port.log, "client closed"; "from" => from, "listener" => listener, "conn" => conn.0, "why" => reason)
        }
        ConnectionEnd::Stalled => {
            limit(limits::COMMAND_MAX, "it does not read the data that waits for it")
        }
        ConnectionEnd::Full(why) => limit(limits::SESSION_BYTES_MAX, &why),
    }
}

async fn run_client_connection(
    port: &SharedClientState,
    conn: ConnId,
    access: ListenerPolicy,
    stream: ClientSocket,
    listener_name: Arc<str>,
) -> ConnectionEnd {
    let (write_queue, queued) = unbounded_channel();
    let queued_bytes_max = port.session_bytes_max;
    let unsent = Arc::new(SendBacklogMeter { queued_bytes_max, ..SendBacklogMeter::default() });
    let stream = Arc::new(stream);
    let reactor_source_id = port.to_core.allocate_source_id();
    let is_reading_paused = Arc::new(AtomicBool::new(false));
    let finished = Arc::new(AtomicBool::new(false));
    let client = ClientConnectionHandle {
        listener_name,
        write_queue,
        send_backlog: unsent.clone(),
        stream: stream.clone(),
        reactor_source_id,
        is_reading_paused: is_reading_paused.clone(),
    };
    {
        // The lock ensures that the core has been notified of every client that is found in the table.
        let mut table = lock(&port.clients.0);
        table.insert(conn, client);
        port.to_core.put(Input::ClientOpened { conn, access });
    }
    let (end_sender, end_receiver) = oneshot::channel();
    let read_half = ReadHalf {
        conn,
        stream: stream.clone(),
        is_reading_paused,
        has_client_closed: finished.clone(),
        conn_lost_sender: Some(end_sender),
    };
    let attached = port.to_core.attach_as(reactor_source_id, Box::new(read_half));
    let writing = WriteHalf { shared_state: port, conn, stream: &stream, send_backlog: &unsent };
    let ended = tokio::select! {
        ended = writing.write_until_closed(queued, &finished) => ended,
        Ok(ended) = end_receiver => ended,
        () = unsent.overflow_signal.notified() => {
            ConnectionEnd::Full(unsent.overflow_reason.get().cloned().unwrap_or_default())
        }
    };
    lock(&port.clients.0).remove(&conn);
    drop(attached);
    port.to_core.put(Input::ClientClosed { conn });
    ended
}

/// The part of a connection that the core's thread reads.
struct ReadHalf {
    conn: ConnId,
    stream: Arc<ClientSocket>,
    is_reading_paused: Arc<AtomicBool>,
    has_client_closed: Arc<AtomicBool>,
    /// Reports a lost connection to its task. None after that.
    conn_lost_sender: Option<oneshot::Sender<ConnectionEnd>>,
}

impl SocketInputSource for ReadHalf {
    fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    fn read_inputs(&mut self, buf: &mut [u8], ending: bool, out: &mut Vec<Input>) -> ReadStatus {
        if self.is_reading_paused.load(Ordering::Relaxed) {
            return ReadStatus::Enough;
        }
        let end = match reactor::read(self.stream.as_fd(), buf) {
            Ok(None) => return ReadStatus::Enough,
            Ok(Some(0)) => {
                self.has_client_closed.store(true, Ordering::Relaxed);
                out.push(Input::ClientFinished { conn: self.conn });
                return ReadStatus::Ended;
            }
            Ok(Some(len)) => {
                let bytes = Bytes::copy_from_slice(&buf[..len]);
                out.push(Input::ClientData { conn: self.conn, bytes });
                let more = ending || len == buf.len();
                return if more { ReadStatus::More } else { ReadStatus::Enough };
            }
            Err(error) => ConnectionEnd::Lost(error.to_string()),
        };
        if let Some(end_sender) = self.conn_lost_sender.take() {
            // Fails if the task has ended for another reason.
            let _ = end_sender.send(end);
        }
        ReadStatus::Ended
    }
}

enum ConnectionEnd {
    /// The client has closed its side and got all answers, or the node is stopping.
    Left,
    Lost(String),
    /// The core has closed the connection.
    Closed(CloseCause),
    Stalled,
    /// Too much data waits to be sent to the client.
    Full(String),
}

struct WriteHalf<'a> {
    shared_state: &'a SharedClientState,
    conn: ConnId,
    stream: &'a ClientSocket,
    send_backlog: &'a SendBacklogMeter,
}

impl WriteHalf<'_> {
    async fn write_until_closed(
        &self,
        queued: UnboundedReceiver<WriteQueueItem>,
        finished: &AtomicBool,
    ) -> ConnectionEnd {
        let end = match self.write_queued(queued).await {
            Ok(ConnectionEnd::Closed(CloseCause { limit: None, .. }))
                if finished.load(Ordering::Relaxed) =>
            {
                ConnectionEnd::Left
            }
            Ok(end) => end,
            Err(end) => return end,
        };
        // Shut down only after the reason is known, since the client reacts by closing its own side.
        self.stream.shutdown();
        end
    }

    /// Returns `Ok` if everything was sent.
    async fn write_queued(
        &self,
        mut queued: UnboundedReceiver<WriteQueueItem>,
    ) -> Result<ConnectionEnd, ConnectionEnd> {
        let mut collected = BytesMut::new();
        while let Some(first) = queued.recv().await {
            let mut next = Some(first);
            while let Some(outgoing) = next {
                match outgoing {
                    WriteQueueItem::Data(bytes)
                        if collected.len() + bytes.len() > COALESCE_BYTES_MAX =>
                    {
                        self.write_with_stall_timeout(&collected).await?;
                        collected.clear();
                        // Long data is sent without copying.
                        self.write_with_stall_timeout(&bytes).await?;
                    }
                    WriteQueueItem::Data(bytes) => collected.extend_from_slice(&bytes),
                    WriteQueueItem::Close(closing) => {
                        self.write_with_stall_timeout(&collected).await?;
                        return Ok(ConnectionEnd::Closed(closing));
                    }
                }
                next = queued.try_recv().ok();
            }
            self.write_with_stall_timeout(&collected).await?;
            // An idle client uses no buffer.
            collected = BytesMut::new();
        }
        Ok(ConnectionEnd::Left)
    }

    async fn write_with_stall_timeout(&self, mut bytes: &[u8]) -> Result<(), ConnectionEnd> {
        let WriteHalf { shared_state, conn, stream, send_backlog } = *self;
        while !bytes.is_empty() {
            let written = timeout(shared_state.stalled, stream.write(bytes)).await;
            let written = written.map_err(|_| ConnectionEnd::Stalled)?;
            let written = written.map_err(|error| ConnectionEnd::Lost(error.to_string()))?;
            bytes = &bytes[written..];
            send_backlog.bytes.fetch_sub(written, Ordering::SeqCst);
            if send_backlog.take_due_drain_notice() {
                shared_state.to_core.put(Input::ClientDrained { conn });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: when a socket took only some of several parts, bytes of the later parts were left out.
    #[test]
    fn a_short_write_loses_no_byte() {
        let parts = ["head", "a longer record", "", "end"].map(Bytes::from).to_vec();
        let all = parts.concat();
        for written in 0..=all.len() {
            let rest: Vec<Bytes> = parts_after_written_bytes(parts.clone(), written).collect();
            assert_eq!(rest.concat(), all[written..], "after {written} bytes");
        }
    }
}
