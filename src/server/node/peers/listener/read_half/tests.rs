use std::io::Write;
use std::net::{SocketAddr, TcpStream as Stream};
use std::sync::Arc;

use bytes::BufMut;
use packmaster_proto::control::{Beat, Hello};
use rustls::ClientConnection;
use tokio::net::TcpListener;

use super::*;
use crate::TEST_WAIT_LIMIT;
use crate::net::frame::HELLO_BYTES_MAX;
use crate::runtime::reactor::InputSender;
use crate::security::{
    Authority, DAY, LoadedTlsCredentials, PemFilePaths, ReloadableTlsCredentials, Role,
    TransportSecurity,
};

fn keys() -> Arc<ReloadableTlsCredentials> {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("certs");
    Authority::create(&dir, "shop").unwrap();
    let made = Authority::open(&dir).unwrap().certify(Role::Node, "n1", DAY).unwrap();
    Arc::new(ReloadableTlsCredentials::open(PemFilePaths::of_directory(&made.directory)).unwrap())
}

fn beat(text: String) -> PeerMessage {
    PeerMessage { kind: Some(Kind::Beat(Box::new(Beat { failing: text, ..Beat::default() }))) }
}

/// Opens a connection, and sends all of `plain` in the same write as the end of the handshake.
fn send_at_once(
    to: SocketAddr,
    keys: &LoadedTlsCredentials,
    plain: &[u8],
) -> (Stream, ClientConnection) {
    let mut stream = Stream::connect(to).unwrap();
    let name = "node".try_into().unwrap();
    let mut tls = ClientConnection::new(keys.client.clone(), name).unwrap();
    tls.set_buffer_limit(None);
    while tls.is_handshaking() {
        while tls.wants_write() {
            tls.write_tls(&mut stream).unwrap();
        }
        tls.read_tls(&mut stream).unwrap();
        tls.process_new_packets().unwrap();
    }
    assert!(tls.wants_write(), "the last message of the handshake is not sent yet");
    tls.writer().write_all(plain).unwrap();
    write_once(&mut stream, &mut tls);
    (stream, tls)
}

fn write_once(stream: &mut Stream, tls: &mut ClientConnection) {
    let mut sealed = BytesMut::new().writer();
    while tls.wants_write() {
        tls.write_tls(&mut sealed).unwrap();
    }
    stream.write_all(&sealed.into_inner()).unwrap();
}

fn is_partial(input: &Input) -> bool {
    matches!(input, Input::Peer { message: PeerMessage { kind: Some(Kind::Keepalive(keepalive)) }, .. }
        if keepalive.is_partial)
}

fn heard(inputs: &[Input]) -> Vec<usize> {
    let texts = inputs.iter().filter(|input| !is_partial(input)).map(|input| match input {
        Input::Peer { message: PeerMessage { kind: Some(Kind::Beat(beat)) }, .. } => {
            beat.failing.len()
        }
        _ => panic!("an unexpected input"),
    });
    texts.collect()
}

/// Such bytes are in the buffers of TLS when the core's thread takes the socket, which never becomes readable for them.
#[tokio::test]
async fn messages_that_came_with_the_end_of_the_handshake_are_heard() {
    let (keys, listener) = (keys(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = listener.local_addr().unwrap();
    let mut plain = BytesMut::new();
    frame::encode(&Hello { cluster: "shop".into(), ..Hello::default() }, &mut plain);
    // Several records of TLS, and more than one read of the handshake.
    for len in [1, 40_000, 3] {
        frame::encode(&beat("x".repeat(len)), &mut plain);
    }
    // Half of a further message.
    let mut next = BytesMut::new();
    frame::encode(&beat("y".repeat(1000)), &mut next);
    let later = next.split_off(500);
    plain.extend_from_slice(&next);

    let guard = TransportSecurity::Tls { keys: keys.clone(), also_plain: false };
    let client = tokio::task::spawn_blocking(move || send_at_once(address, &keys.get(), &plain));
    let (stream, _) = listener.accept().await.unwrap();
    let mut frames = FrameReader::new(guard.accept(stream).await.unwrap());
    let hello = frames.next(HELLO_BYTES_MAX).await.unwrap().unwrap();
    assert_eq!(frame::decode::<Hello>("hello", hello).unwrap().cluster, "shop");
    let (mut stream, mut tls) = client.await.unwrap();

    let from = MessageSource { node: NodeId(2), disk_uuid: [7; 16], lane: Lane::Live };
    let (to_core, mut reactor) = InputSender::channel().unwrap();
    let (says_end, mut end_said) = oneshot::channel();
    let _attached = to_core.attach(Box::new(ReadHalf::new(frames, from, says_end).unwrap()));
    let mut receive = |wanted: usize| {
        let (mut inputs, began) = (Vec::new(), Instant::now());
        while heard(&inputs).len() < wanted {
            assert!(began.elapsed() < TEST_WAIT_LIMIT, "only heard {:?}", heard(&inputs));
            assert!(reactor.poll_inputs(TEST_WAIT_LIMIT, &mut inputs));
        }
        heard(&inputs)
    };
    assert_eq!(receive(3), [1, 40_000, 3]);
    tls.writer().write_all(&later).unwrap();
    write_once(&mut stream, &mut tls);
    assert_eq!(receive(1), [1000]);

    // After much data the sender changes its key. The answer to that is never sent, and nobody waits for it.
    for len in [5, 6, 7] {
        tls.refresh_traffic_keys().unwrap();
        let mut plain = BytesMut::new();
        frame::encode(&beat("z".repeat(len)), &mut plain);
        tls.writer().write_all(&plain).unwrap();
        write_once(&mut stream, &mut tls);
        assert_eq!(receive(1), [len]);
    }

    // A message that arrives slowly is reported before it is complete.
    let (mut slow, mut inputs) = (BytesMut::new(), Vec::new());
    frame::encode(&beat("s".repeat(10)), &mut slow);
    for byte in slow.chunks(1) {
        tls.writer().write_all(byte).unwrap();
        write_once(&mut stream, &mut tls);
        reactor.poll_inputs(PARTIAL_REPORT_INTERVAL / 4, &mut inputs);
        std::thread::sleep(PARTIAL_REPORT_INTERVAL / 4);
    }
    assert!(inputs.first().is_some_and(is_partial));

    // A record that nobody with the key has written ends the connection.
    stream.write_all(b"\x17\x03\x03\x00\x20 these bytes are not encrypted..").unwrap();
    let ended = loop {
        reactor.poll_inputs(TEST_WAIT_LIMIT, &mut Vec::new());
        if let Ok(ended) = end_said.try_recv() {
            break ended;
        }
    };
    let why = ended.unwrap_err().to_string();
    assert!(why.contains("cannot decrypt peer's message"), "{why}");
}
