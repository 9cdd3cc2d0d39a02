use std::assert_matches;

use packmaster_core::durus;
use packmaster_proto::control::Beat;
use packmaster_proto::control::peer_message::Kind;
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_send_buffer_size};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::*;
use crate::TEST_WAIT_LIMIT;
use crate::config;
use crate::net::frame::FrameReader;
use crate::node::clients::limits::LimitHitCounters;
use crate::security::MaybeTlsStream;

const SMALL: usize = 4 << 10;

/// A connection that accepts little data at once, and its other end.
async fn narrow() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    set_socket_recv_buffer_size(&listener, SMALL).unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    set_socket_send_buffer_size(&stream, SMALL).unwrap();
    (stream, listener.accept().await.unwrap().0)
}

fn link(gate: &Arc<SharedLinkState>) -> (LinkSender, UnboundedReceiver<QueuedMessage>) {
    let (queue, queued) = unbounded_channel();
    let config = config::Limits {
        clients: durus::Limits::default(),
        fetch_bytes_per_s_max: 0,
        recording_bytes_max: 0,
        record_cache_bytes_max: 0,
        peer_queue_bytes_max: gate.queued_bytes_max,
    };
    let limit_counters = LimitHitCounters::new(&config, Logger::root(slog::Discard, slog::o!()));
    let (unflushed_frames, unflushed_queue_version) = (BytesMut::new(), 0);
    let (peer, lane, gate) = (NodeId(2), Lane::Control, gate.clone());
    (
        LinkSender {
            queue,
            shared_state: gate,
            peer,
            lane,
            limit_counters,
            unflushed_frames,
            unflushed_queue_version,
        },
        queued,
    )
}

fn beat(failing: String) -> PeerMessage {
    PeerMessage { kind: Some(Kind::Beat(Box::new(Beat { failing, ..Beat::default() }))) }
}

#[tokio::test]
async fn an_idle_link_sends_pulses_without_the_core() {
    let (stream, mut other_end) = narrow().await;
    let line = Arc::new(Connection::new(MaybeTlsStream::Plain(stream)));
    let gate = Arc::new(SharedLinkState::new(1 << 20));
    gate.sends_keepalives.store(true, Ordering::Release);
    let (_link, mut queued) = link(&gate);
    let mut frames = FrameReader::new(&mut other_end);
    let frame = tokio::select! {
        _ = write_queued(&mut queued, &gate, &line) => panic!("the link has ended"),
        frame = timeout(TEST_WAIT_LIMIT, frames.next(1 << 20)) => frame.unwrap().unwrap().unwrap(),
    };
    let message: PeerMessage = frame::decode("message", frame).unwrap();
    assert_matches!(
        message.kind,
        Some(Kind::Pulse(Pulse { after_ms: 20..=50, asks: false, answers: false }))
    );
}

/// Regression: the control lane fails, and messages that wait on other lanes are dropped, although their
/// connections may still work. The rest of a partly sent message was dropped as well, and the next message followed in
/// the middle of it.
#[tokio::test]
async fn a_partly_sent_message_is_completed_whatever_its_era() {
    let (stream, mut other_end) = narrow().await;
    let line = Arc::new(Connection::new(MaybeTlsStream::Plain(stream)));
    let gate = Arc::new(SharedLinkState::new(1 << 20));
    let (mut link, mut queued) = link(&gate);
    *lock(&gate.connection) = Some(line.clone());
    link.send(beat("x".repeat(DIRECT_WRITE_BYTES_MAX - 1000)));
    link.flush();
    let left = gate.queued_bytes.load(Ordering::Acquire);
    assert!(0 < left && left < DIRECT_WRITE_BYTES_MAX - 1000, "{left} bytes are left");
    link.send(beat("dropped".into()));
    link.flush();
    gate.invalidate_queued_messages();
    link.send(beat("next".into()));
    link.flush();
    drop(link);
    let (end, mut heard) = (write_queued(&mut queued, &gate, &line), Vec::new());
    let hears = async {
        let mut frames = FrameReader::new(&mut other_end);
        while let Some(frame) = frames.next(1 << 20).await.unwrap() {
            let message: PeerMessage = frame::decode("message", frame).unwrap();
            let Some(Kind::Beat(beat)) = message.kind else { panic!("{message:?}") };
            heard.push(beat.failing.len());
        }
    };
    let both = timeout(TEST_WAIT_LIMIT, async { tokio::join!(end, hears) });
    assert!(matches!(both.await.unwrap().0, LinkEnd::Finished));
    assert_eq!(heard, [DIRECT_WRITE_BYTES_MAX - 1000, "next".len()]);
}

/// The rest of a message is useless for any other connection.
#[tokio::test]
async fn the_rest_of_a_message_is_not_sent_on_another_connection() {
    let gate = Arc::new(SharedLinkState::new(1 << 20));
    let (mut link, mut queued) = link(&gate);
    let (lost, _its_end) = narrow().await;
    *lock(&gate.connection) = Some(Arc::new(Connection::new(MaybeTlsStream::Plain(lost))));
    link.send(beat("x".repeat(DIRECT_WRITE_BYTES_MAX - 1000)));
    link.flush();
    assert!(gate.queued_bytes.load(Ordering::Acquire) > 0);
    *lock(&gate.connection) = None;
    gate.invalidate_queued_messages();
    link.send(beat("next".into()));
    link.flush();
    drop(link);
    let (stream, mut other_end) = narrow().await;
    let end =
        write_queued(&mut queued, &gate, &Arc::new(Connection::new(MaybeTlsStream::Plain(stream))))
            .await;
    assert!(matches!(end, LinkEnd::Finished));
    let frame = FrameReader::new(&mut other_end).next(1 << 20).await.unwrap().unwrap();
    let wanted = beat("next".into());
    assert_eq!(frame::decode::<PeerMessage>("message", frame).unwrap(), wanted);
}
