//! The connections between proxies and nodes after the exchange of hellos. Both sides use this code.
//!
//! The core's thread reads them, and writes what is short and need not wait. A task encrypts and writes the rest. Only
//! one of the two writes at a time, so encrypted bytes leave in their order. `LinkClosed` follows every `LinkOpened`
//! once, after all its messages.
//!
//! While a node's core is busy with a long step, the task sends `Busy` to the proxies that follow the node. So they can
//! distinguish a busy node from a stopped process.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::mem::DropGuard;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use packmaster_core::node::io::Input;
use packmaster_core::types::LinkId;
use packmaster_proto::control::Lane;
use packmaster_proto::proxy::link_message::Kind;
use packmaster_proto::proxy::{Busy, LinkMessage};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::net::bind::{AcceptedStream, ClientSocket};
use crate::net::commit_frames::{DraftFrame, arrival_of_frame, take_frame};
use crate::net::frame::{self, FrameError, FrameReader};
use crate::runtime::pulse_clock::until_next_pulse;
use crate::runtime::reactor::{self, InputSender, ReadStatus, SocketInputSource};
use crate::security::{MaybeTlsStream, TlsRecordCodec};
use crate::system::{lock, wall_us};

/// Bytes that are encrypted and written at a time.
const WRITE_CHUNK_BYTES: usize = 128 << 10;
/// A core that does not doze ends a round every 25 ms. If it has ended none for this long, it is busy.
const CORE_BUSY_THRESHOLD: Duration = Duration::from_millis(30);
const BUSY_MESSAGE_INTERVAL: Duration = Duration::from_millis(15);
/// If proxies have got nothing but pongs for this long, the core may doze, and is only checked with each pulse.
const PROXIES_IDLE_AFTER: Duration = Duration::from_millis(900);
/// A core that has just woken ends an ordinary round within this time.
const SHORT_ROUND: Duration = Duration::from_millis(5);

/// All open links of this process.
#[derive(Clone)]
pub(crate) struct ProxyLinks {
    open_links: Arc<Mutex<HashMap<LinkId, Arc<Link>>>>,
    last_link_id: Arc<AtomicU64>,
    to_core: InputSender,
    unsent_bytes_max: usize,
    frame_bytes_max: u32,
    last_rounds: Arc<Mutex<LastRounds>>,
}

/// When the core has last ended a round.
struct LastRounds {
    any: Instant,
    /// A round that had more than pongs for a proxy.
    with_work: Instant,
}

/// One open connection between a proxy and a node.
struct Link {
    stream: ClientSocket,
    /// The TLS state; None without TLS. The core's thread decrypts while the task encrypts.
    tls_codec: Option<Mutex<TlsRecordCodec>>,
    unsent_bytes: AtomicUsize,
    /// The queue of the writing task. Locked while a message is sent.
    write_queue: Mutex<UnboundedSender<QueuedBytes>>,
    /// Whether this side sends `Busy` messages, as its last `Pong` has announced.
    sends_busy_messages: watch::Sender<bool>,
    close_reason_sender: UnboundedSender<String>,
}

/// Bytes that wait for a link's writing task. `is_encrypted` means that they need no further encryption.
struct QueuedBytes {
    chunks: Box<dyn Iterator<Item = Bytes> + Send>,
    is_encrypted: bool,
}

impl ProxyLinks {
    pub fn new(to_core: InputSender, unsent_bytes_max: usize) -> ProxyLinks {
        ProxyLinks {
            open_links: Arc::default(),
            last_link_id: Arc::default(),
            to_core,
            unsent_bytes_max,
            frame_bytes_max: frame::bytes_max(Lane::Requests),
            last_rounds: Arc::new(Mutex::new(LastRounds {
                any: Instant::now(),
                with_work: Instant::now(),
            })),
        }
    }

    /// For a node with a memory limit. A proxy announces a longer commit first, and is told not to send it.
    pub(crate) fn with_commit_limit(self, commit_bytes: Option<u64>) -> ProxyLinks {
        // The objects that the client has read may take as many bytes as the records.
        let limit = commit_bytes.and_then(|bytes| u32::try_from(bytes.saturating_mul(2)).ok());
        ProxyLinks { frame_bytes_max: self.frame_bytes_max.min(limit.unwrap_or(u32::MAX)), ..self }
    }

    /// Carries messages between the connection and the core. Returns why the link ended.
    pub(crate) async fn converse(&self, frames: FrameReader<MaybeTlsStream>, peer: &str) -> String {
        self.relay_messages(frames, peer, String::new())
            .await
            .unwrap_or_else(|error| error.to_string())
    }

    /// Like `converse`, for a proxy of this `version`.
    pub(crate) async fn relay_messages(
        &self,
        frames: FrameReader<MaybeTlsStream>,
        peer: &str,
        version: String,
    ) -> io::Result<String> {
        let (socket, mut partial_frame) = frames.into_parts();
        let (stream, codec) = socket.into_reader(&mut partial_frame)?;
        let other = stream.peer_addr()?.ip();
        let is_local = other.is_loopback() || other == stream.local_addr()?.ip();
        let (unsent, queued) = unbounded_channel();
        let (close_reason_sender, mut ended) = unbounded_channel();
        let link = Arc::new(Link {
            stream: ClientSocket::of(AcceptedStream::Tcp(stream))?,
            tls_codec: codec.map(Mutex::new),
            unsent_bytes: AtomicUsize::new(0),
            write_queue: Mutex::new(unsent),
            sends_busy_messages: watch::Sender::new(false),
            close_reason_sender,
        });
        let id = LinkId(1 + self.last_link_id.fetch_add(1, Ordering::Relaxed));
        lock(&self.open_links).insert(id, link.clone());
        // Reports the end of the link to the core, even if the task is cancelled.
        let _entered = DropGuard::new(id, |link| {
            lock(&self.open_links).remove(&link);
            self.to_core.put(Input::LinkClosed { link });
        });
        self.to_core.put(Input::LinkOpened { link: id, peer: peer.to_owned(), is_local });
        let read_half = ReadHalf {
            link_id: id,
            link: link.clone(),
            partial_frame,
            version,
            frame_bytes_max: self.frame_bytes_max,
        };
        let _attached = self.to_core.attach(Box::new(read_half));
        tokio::select! {
            Some(why) = ended.recv() => Ok(why),
            Err(error) = link.write_queued(queued) => Err(error),
            Err(error) = self.send_busy_while_core_stalls(&link) => Err(error),
        }
    }

    async fn send_busy_while_core_stalls(&self, link: &Link) -> io::Result<()> {
        let mut busy = BytesMut::new();
        let mut sends_busy = link.sends_busy_messages.subscribe();
        frame::encode(
            &LinkMessage { incarnation: 0, arrival: None, kind: Some(Kind::Busy(Busy {})) },
            &mut busy,
        );
        let busy = busy.freeze();
        while sends_busy.wait_for(|sends| *sends).await.is_ok() {
            if lock(&self.last_rounds).with_work.elapsed() < PROXIES_IDLE_AFTER {
                sleep(BUSY_MESSAGE_INTERVAL).await;
            } else {
                sleep(until_next_pulse(wall_us())).await;
                if self.to_core.is_core_asleep() {
                    continue;
                }
                sleep(SHORT_ROUND).await;
            }
            if lock(&self.last_rounds).any.elapsed() >= CORE_BUSY_THRESHOLD {
                link.send(busy.clone(), self.unsent_bytes_max)?;
            }
        }
        Ok(())
    }
}

impl Link {
    fn close(&self, why: impl ToString) {
        // Fails if the link has ended for another reason.
        let _ = self.close_reason_sender.send(why.to_string());
    }

    fn encrypt_if_tls(&self, plain: Bytes) -> io::Result<Bytes> {
        let Some(records) = &self.tls_codec else { return Ok(plain) };
        let mut sealed = BytesMut::new();
        lock(records).seal(&plain, &mut sealed)?;
        Ok(sealed.freeze())
    }

    /// Writes or queues the bytes. Never waits.
    fn send(&self, mut bytes: Bytes, unsent_bytes_max: usize) -> io::Result<()> {
        let unsent = lock(&self.write_queue);
        let waiting = self.unsent_bytes.load(Ordering::Acquire);
        if waiting > unsent_bytes_max {
            let why = format!("{waiting} bytes wait to be sent (limits.peer_queue_bytes_max)");
            return Err(io::Error::other(why));
        }
        let is_encrypted = waiting == 0 && bytes.len() <= WRITE_CHUNK_BYTES;
        if is_encrypted {
            bytes = self.encrypt_if_tls(bytes)?;
            bytes.advance(self.stream.try_write(std::slice::from_ref(&bytes)));
        }
        if !bytes.is_empty() {
            self.unsent_bytes.fetch_add(bytes.len(), Ordering::AcqRel);
            let next_chunk = move || {
                (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(WRITE_CHUNK_BYTES)))
            };
            // Fails only if the task is ending.
            let _ = unsent.send(QueuedBytes {
                chunks: Box::new(std::iter::from_fn(next_chunk)),
                is_encrypted,
            });
        }
        Ok(())
    }

    /// The next `send` checks the length of the queue.
    fn queue_draft(&self, frame: DraftFrame) {
        let unsent = lock(&self.write_queue);
        self.unsent_bytes.fetch_add(frame.unsent_bytes, Ordering::AcqRel);
        let _ = unsent.send(QueuedBytes { chunks: Box::new(frame), is_encrypted: false });
    }

    async fn write_queued(&self, mut queued: UnboundedReceiver<QueuedBytes>) -> io::Result<()> {
        while let Some(QueuedBytes { chunks, is_encrypted }) = queued.recv().await {
            for piece in chunks {
                let len = piece.len();
                let mut piece = if is_encrypted { piece } else { self.encrypt_if_tls(piece)? };
                while !piece.is_empty() {
                    piece.advance(self.stream.write(&piece).await?);
                }
                self.unsent_bytes.fetch_sub(len, Ordering::AcqRel);
            }
        }
        Ok(())
    }
}

/// Collects the core's outgoing messages, so that those of one round are sent together.
pub(crate) struct Outbox {
    links: ProxyLinks,
    pending_frames_by_link: BTreeMap<LinkId, BytesMut>,
    has_more_than_pongs: bool,
}

impl Outbox {
    pub fn new(links: ProxyLinks) -> Outbox {
        Outbox { links, pending_frames_by_link: BTreeMap::new(), has_more_than_pongs: false }
    }

    pub fn send(&mut self, link: LinkId, message: &LinkMessage) {
        if let Some(Kind::Pong(pong)) = &message.kind
            && let Some(link) = lock(&self.links.open_links).get(&link)
        {
            link.sends_busy_messages
                .send_if_modified(|sends| std::mem::replace(sends, pong.sends_busy) != *sends);
        }
        self.has_more_than_pongs |= !matches!(message.kind, Some(Kind::Pong(_)));
        frame::encode(message, self.pending_frames_by_link.entry(link).or_default());
    }

    /// Like `send`, but does not copy a long commit.
    pub(crate) fn send_to_node(&mut self, link: LinkId, mut message: Box<LinkMessage>) {
        let Some(frame) = DraftFrame::take_from(&mut *message) else {
            return self.send(link, &message);
        };
        self.flush();
        if let Some(link) = lock(&self.links.open_links).get(&link) {
            link.queue_draft(frame);
        }
    }

    /// Closes the link at once. Later messages must not arrive, since earlier ones may be lost.
    pub fn close(&self, link: LinkId, why: impl ToString) {
        if let Some(link) = lock(&self.links.open_links).remove(&link) {
            link.close(why);
        }
    }

    pub fn flush(&mut self) {
        let mut rounds = lock(&self.links.last_rounds);
        rounds.any = Instant::now();
        if std::mem::take(&mut self.has_more_than_pongs) {
            rounds.with_work = rounds.any;
        }
        drop(rounds);
        while let Some((id, bytes)) = self.pending_frames_by_link.pop_first() {
            let link = lock(&self.links.open_links).get(&id).cloned();
            if let Some(link) = link
                && let Err(error) = link.send(bytes.freeze(), self.links.unsent_bytes_max)
            {
                self.close(id, error);
            }
        }
    }
}

/// The part of a link that the core's thread reads.
struct ReadHalf {
    /// Of the proxy at the other end, if there is one.
    version: String,
    link_id: LinkId,
    link: Arc<Link>,
    partial_frame: BytesMut,
    frame_bytes_max: u32,
}

impl ReadHalf {
    fn read_and_decode_messages(
        &mut self,
        buf: &mut [u8],
        out: &mut Vec<Input>,
    ) -> Result<Option<usize>, FrameError> {
        let read = reactor::read(self.fd(), buf)?;
        let bytes = &buf[..read.unwrap_or(0)];
        let link = self.link_id;
        let before = out.len();
        match &self.link.tls_codec {
            None => self.partial_frame.extend_from_slice(bytes),
            Some(records) => lock(records).open(bytes, &mut self.partial_frame)?,
        }
        while let Some(frame) = take_frame(&mut self.partial_frame, self.frame_bytes_max)? {
            let mut message: Box<LinkMessage> = frame::decode("message of a link", frame)?;
            if let Some(Kind::Follow(follow)) = &mut message.kind {
                follow.version.clone_from(&self.version);
            }
            out.push(Input::Link { link, message });
        }
        if out.len() == before && !bytes.is_empty() {
            let part = LinkMessage {
                arrival: arrival_of_frame(&self.partial_frame),
                ..LinkMessage::default()
            };
            out.push(Input::Link { link, message: part.into() });
        }
        Ok(read)
    }
}

impl SocketInputSource for ReadHalf {
    fn fd(&self) -> BorrowedFd<'_> {
        self.link.stream.as_fd()
    }

    fn read_inputs(&mut self, buf: &mut [u8], ending: bool, out: &mut Vec<Input>) -> ReadStatus {
        match self.read_and_decode_messages(buf, out) {
            Ok(Some(0)) => self.link.close("closed by the other side"),
            Ok(Some(len)) if ending || len == buf.len() => return ReadStatus::More,
            Ok(_) => return ReadStatus::Enough,
            Err(error) => self.link.close(error),
        }
        ReadStatus::Ended
    }
}
