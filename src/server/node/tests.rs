//! Tests of complete nodes on the loopback interface, with a substitute for the core that records its inputs and
//! performs simple requests.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use packmaster_core::node::ExitCause;
use packmaster_core::node::io::{Action, Input, PollTiming};
use packmaster_core::storage::DiskError;
use packmaster_core::types::{BootId, ConnId, NodeId, Now};
use packmaster_proto::admin::{AdminReply, AdminRequest};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Hello, Lane, Member, PeerMessage, RaftRecord};
use packmaster_proto::replication::{Append, Fetch};
use prost::Message;
use slog::Logger;

use super::clients::limits::LimitHitCounters;
use super::peers::address_book;
use super::peers::hello::OwnIdentity;
use super::peers::tokens::AddressValidationTokens;
use super::server::{CoreInputChannel, NodeExitOutcome, NodeResources, runtime, serve};
use crate::TEST_WAIT_LIMIT;
use crate::config::{ByteSize, Config, RawConfig, RawLimits, RawMember};
use crate::disk::posix::PosixDisk;
use crate::net::admission::IpAllowlistFilter;
use crate::net::frame;
use crate::runtime::reactor::InputSender;
use crate::runtime::run_loop::{Clock, Machine};
use crate::runtime::threads::RaftStore;
use crate::security::TransportSecurity;
use crate::telemetry::testing::Lines;

/// Marks a list of members that the substitute for the core takes over.
const BY_THE_TEST: u64 = u64::MAX;

#[derive(Debug, PartialEq)]
enum Event {
    Up(NodeId),
    Down { peer: NodeId, refused: bool },
    Heard { from: NodeId, disk: u8, kind: &'static str, bytes: usize },
    Opened(ConnId),
    Closed(ConnId),
}

/// Echoes the data of clients, and stops reading from them until they have it ("bye" is answered and then closed).
/// Answers administrators, and sends what arrives as the progress of a job.
struct Echo {
    events: Sender<Event>,
    members: Vec<Member>,
}

impl Machine for Echo {
    fn step(&mut self, _: Now, input: Input, _: PollTiming, out: &mut Vec<Action>) {
        let event = match input {
            Input::PeerUp { peer } => Event::Up(peer),
            Input::PeerDown { peer, refused } => Event::Down { peer, refused },
            Input::PeerUnusable { peer } => Event::Down { peer, refused: false },
            Input::Peer { message: PeerMessage { kind: Some(Kind::Pulse(_)) }, .. } => return,
            Input::Peer { from, from_disk, message } => heard(from, from_disk[0], &message),
            Input::ClientOpened { conn, .. } => Event::Opened(conn),
            Input::ClientClosed { conn } => Event::Closed(conn),
            Input::ClientData { conn, bytes } => {
                let bye = bytes.ends_with(b"bye");
                out.push(Action::ClientSend { conn, bytes });
                out.push(Action::ClientRead { conn, on: false });
                out.push(Action::ClientDrain { conn });
                if bye {
                    out.push(Action::ClientClose {
                        conn,
                        reason: "it said bye".into(),
                        limit: None,
                    });
                }
                return;
            }
            Input::ClientDrained { conn } => {
                return out.push(Action::ClientRead { conn, on: true });
            }
            Input::ClientFinished { conn } => {
                let reason = "it has all its answers".into();
                return out.push(Action::ClientClose { conn, reason, limit: None });
            }
            Input::Admin { request, message } => {
                let reply =
                    AdminReply { id: message.id, message: "hi".into(), ..Default::default() };
                return out.push(Action::AdminReply { request, reply });
            }
            Input::JobProgress { job, permille, .. } => {
                return out.push(Action::Send { to: NodeId(job), message: message(permille) });
            }
            Input::Tick => {
                let members = self.members.clone();
                return out.push(Action::Connect {
                    members,
                    origin: Default::default(),
                    last_node: 0,
                });
            }
            Input::MembersTold { members, last_node: BY_THE_TEST } => {
                return out.push(Action::Connect {
                    members,
                    origin: Default::default(),
                    last_node: 1,
                });
            }
            Input::Stop => {
                return out
                    .push(Action::Exit { reason: "asked".into(), cause: ExitCause::Stopped });
            }
            _ => return,
        };
        // Fails if a test has ended while its node is still stopping.
        let _ = self.events.send(event);
    }

    fn deadline(&self) -> u64 {
        u64::MAX
    }
}

fn heard(from: NodeId, disk: u8, message: &PeerMessage) -> Event {
    let kind = match &message.kind {
        Some(Kind::Beat(_)) => "beat",
        Some(Kind::Append(_)) => "append",
        Some(Kind::Fetch(_)) => "fetch",
        _ => "something else",
    };
    Event::Heard { from, disk, kind, bytes: message.encoded_len() }
}

/// 0: a heartbeat, 1: a fetch, otherwise an append of this many KiB.
fn message(what: u32) -> PeerMessage {
    let kind = match what {
        0 => Kind::Beat(Box::default()),
        1 => Kind::Fetch(Fetch::default()),
        kib => Kind::Append(Append {
            transactions: Bytes::from(vec![b'x'; kib as usize * 1024]),
            ..Append::default()
        }),
    };
    PeerMessage { kind: Some(kind) }
}

/// A Raft log that stores nothing.
struct Forgets;

impl RaftStore for Forgets {
    fn append(&mut self, _: &RaftRecord) -> Result<(), DiskError> {
        Ok(())
    }

    fn keep_names(&mut self) -> Result<bool, DiskError> {
        Ok(false)
    }
}

struct Node {
    config: Config,
    to_core: InputSender,
    events: Receiver<Event>,
    thread: Option<JoinHandle<NodeExitOutcome>>,
    log: Lines,
}

impl Node {
    fn start(configs: &[Config], number: usize) -> Node {
        let config = configs[number - 1].clone();
        let inlet = CoreInputChannel::new().unwrap();
        let to_core = inlet.to_core.clone();
        let (sender, events) = mpsc::channel();
        let log = Lines::default();
        let parts = NodeResources {
            on_members: Box::new(drop),
            config: Arc::new(config.clone()),
            limits: LimitHitCounters::new(&config.limits, Logger::root(slog::Discard, slog::o!())),
            admission: Arc::new(IpAllowlistFilter::new(&config.listen.allow, log.logger())),
            passed: Vec::new(),
            me: me(number as u64),
            guard: TransportSecurity::Plain,
            disk: Arc::new(PosixDisk::new("/nonexistent")),
            raft_log: Box::new(Forgets),
            pages: Box::new(|_| axum::Router::new()),
            clock: Clock::start(),
            observer: Default::default(),
            log: log.logger(),
        };
        let members = config.members.iter().map(address_book::member_to_protobuf).collect();
        to_core.put(Input::Tick);
        let thread = std::thread::spawn(move || {
            let runtime = runtime().unwrap();
            serve(parts, &mut Echo { events: sender, members }, inlet, &runtime).unwrap()
        });
        let node = Node { config, to_core, events, thread: Some(thread), log };
        node.peer_port();
        node
    }

    fn wait_for(&self, wanted: &Event) {
        let mut others = Vec::new();
        loop {
            match self.events.recv_timeout(TEST_WAIT_LIMIT) {
                Ok(event) if event == *wanted => return,
                Ok(event) => others.push(event),
                Err(error) => panic!("no {wanted:?}: {error}; only {others:?}"),
            }
        }
    }

    fn send(&self, to: u64, what: u32) {
        self.to_core.put(Input::JobProgress { job: to, permille: what, moved: 0 });
    }

    fn stop(&mut self) -> NodeExitOutcome {
        self.to_core.put(Input::Stop);
        self.thread.take().unwrap().join().unwrap()
    }

    fn peer_port(&self) -> TcpStream {
        connect(&self.config.listen.peer)
    }

    fn client(&self) -> TcpStream {
        connect(&self.config.listen.durus[0].to_string())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.thread.is_some() {
            self.stop();
        }
    }
}

fn connect(address: &str) -> TcpStream {
    let until = Instant::now() + TEST_WAIT_LIMIT;
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => {
                stream.set_read_timeout(Some(TEST_WAIT_LIMIT)).unwrap();
                return stream;
            }
            Err(error) => assert!(Instant::now() < until, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn me(node: u64) -> OwnIdentity {
    let disk_uuid = [node as u8; 16];
    let (cluster, node, boot) = ("test".into(), NodeId(node), BootId(node));
    let tokens = AddressValidationTokens::new((1..=3).map(NodeId)).unwrap();
    let name = format!("n{node}");
    let (member, agreed, last_node) = (Arc::default(), Arc::default(), Arc::default());
    let moved = Arc::default();
    OwnIdentity {
        cluster,
        node,
        name,
        boot,
        disk_uuid,
        agreed,
        tokens,
        last_node,
        origin: Arc::default(),
        moved,
        member,
    }
}

/// A loopback address that no other test uses, also in another process. A port is free only until its node binds it,
/// and on 127.0.0.1 any listener or outgoing connection could take it meanwhile.
fn own_loopback_address() -> Ipv4Addr {
    static CLUSTERS: AtomicU8 = AtomicU8::new(2);
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high, low, CLUSTERS.fetch_add(1, Ordering::Relaxed))
}

/// Configurations of a cluster on free ports.
fn configs(count: usize) -> Vec<Config> {
    let host = own_loopback_address();
    let sockets: Vec<TcpListener> =
        (0..3 * count).map(|_| TcpListener::bind((host, 0)).unwrap()).collect();
    let address = |at: usize| sockets[at].local_addr().unwrap().to_string();
    let member = |n: usize| RawMember {
        id: n as u64 + 1,
        name: format!("n{}", n + 1),
        durus: address(3 * n),
        peer: address(3 * n + 1),
        http: address(3 * n + 2),
        ..RawMember::default()
    };
    let of_node = |n: usize| RawConfig {
        cluster: "test".into(),
        node: format!("n{}", n + 1),
        data: "/nonexistent".into(),
        member: (0..count).map(member).collect(),
        limits: RawLimits {
            record_bytes_max: Some(ByteSize(1 << 20)),
            transaction_bytes_max: Some(ByteSize(1 << 20)),
            commits_waiting_bytes_max: Some(ByteSize(2 << 20)),
            peer_queue_bytes_max: Some(ByteSize(4 << 20)),
            ..RawLimits::default()
        },
        ..RawConfig::default()
    };
    (0..count).map(|n| of_node(n).check().unwrap()).collect()
}

fn send(stream: &mut TcpStream, message: &impl Message) {
    let mut out = BytesMut::new();
    frame::encode(message, &mut out);
    stream.write_all(&out).unwrap();
}

fn receive<M: Message + Default>(stream: &mut TcpStream) -> M {
    let mut head = [0; 4];
    stream.read_exact(&mut head).unwrap();
    let mut body = vec![0; u32::from_be_bytes(head) as usize];
    stream.read_exact(&mut body).unwrap();
    M::decode(&body[..]).unwrap()
}

/// Reads until the other side closes. A reset counts as well.
fn rest(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("not closed: {error}"),
        _ => all,
    }
}

#[test]
fn the_reason_for_the_end_is_logged_once() {
    let mut node = Node::start(&configs(1), 1);
    node.stop();
    let text = node.log.text();
    assert_eq!(text.matches("asked").count(), 1, "{text}");
}

#[test]
fn a_client_is_served_and_closed_after_its_last_answer() {
    let node = Node::start(&configs(1), 1);
    let mut client = node.client();
    for piece in [&b"a"[..], b"bc", &[7; 300_000]] {
        client.write_all(piece).unwrap();
        let mut back = vec![0; piece.len()];
        client.read_exact(&mut back).unwrap();
        assert_eq!(back, piece);
    }
    client.write_all(b"good bye").unwrap();
    assert_eq!(rest(&mut client), b"good bye");
    node.wait_for(&Event::Opened(ConnId(1)));
    node.wait_for(&Event::Closed(ConnId(1)));
    drop(node.client());
    node.wait_for(&Event::Opened(ConnId(2)));
    node.wait_for(&Event::Closed(ConnId(2)));
}

/// Some clients, such as `nc -N`, close their sending side early. They must get all answers, not a truncated bulk
/// load with a clean end.
#[test]
fn a_client_that_has_ended_its_side_gets_all_its_answers() {
    let node = Node::start(&configs(1), 1);
    for (nth, bytes) in (1..).zip([vec![7; 3], vec![8; 3 << 20]]) {
        let mut client = node.client();
        let mut says = client.try_clone().unwrap();
        let said = bytes.clone();
        let saying = std::thread::spawn(move || {
            says.write_all(&said).unwrap();
            says.shutdown(std::net::Shutdown::Write).unwrap();
        });
        std::thread::sleep(Duration::from_millis(50));
        assert!(rest(&mut client) == bytes, "client {nth} did not get all");
        saying.join().unwrap();
        node.wait_for(&Event::Closed(ConnId(nth)));
    }
}

#[test]
fn a_client_that_does_not_read_stops_only_itself() {
    let node = Node::start(&configs(1), 1);
    let mut greedy = node.client();
    greedy.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    let chunk = [1; 1 << 20];
    let mut taken = 0;
    // When the kernel's buffers, ours, and the allowed queue are full, the node reads no more from it.
    while greedy.write_all(&chunk).is_ok() {
        taken += chunk.len();
        assert!(taken < 64 << 20, "the node takes everything");
    }
    let mut other = node.client();
    other.write_all(b"bye").unwrap();
    assert_eq!(rest(&mut other), b"bye");
}

#[test]
fn an_administrator_is_answered() {
    ask(&Node::start(&configs(1), 1));
}

fn ask(node: &Node) {
    let mut tool = node.peer_port();
    send(&mut tool, &packmaster_core::versions::hello());
    let hello: Hello = receive(&mut tool);
    assert_eq!((hello.cluster.as_str(), hello.node), ("test", 1));
    for id in [5, 6] {
        send(&mut tool, &AdminRequest { id, ..AdminRequest::default() });
        let reply: AdminReply = receive(&mut tool);
        assert_eq!((reply.id, reply.message.as_str()), (id, "hi"));
    }
}

#[test]
fn invalid_data_closes_only_its_own_connection() {
    let configs = configs(2);
    let node = Node::start(&configs, 1);
    let frames = |message: &dyn Fn(&mut BytesMut)| {
        let mut out = BytesMut::new();
        message(&mut out);
        out.to_vec()
    };
    let hello = me(2).hello(Lane::Control);
    let good = frames(&|out| frame::encode(&hello, out));
    let with = |mut start: Vec<u8>, more: &[u8]| {
        start.extend_from_slice(more);
        start
    };
    let cases = [
        b"GET /status HTTP/1.1\r\n\r\n".to_vec(),
        b"\xff\xff\xff\xff".to_vec(),
        b"\0\0\0\x05\xff\xff\xff\xff\xff".to_vec(),
        b"\0\0\0\0".to_vec(),
        frames(&|out| frame::encode(&Hello { protocol_version: 9, ..hello.clone() }, out)),
        frames(&|out| frame::encode(&Hello { cluster: "other".into(), ..hello.clone() }, out)),
        frames(&|out| frame::encode(&Hello { node: 3, ..hello.clone() }, out)),
        with(good.clone(), b"\x7f\0\0\0"),
        with(good.clone(), b"\0\0\0\0"),
        with(good.clone(), b"\0\0\0\x03\x0a\x7f\x00"),
        with(frames(&|out| frame::encode(&Hello { node: 0, ..hello.clone() }, out)), b"\xff\0\0\0"),
    ];
    for bytes in &cases {
        let mut stranger = node.peer_port();
        stranger.write_all(bytes).unwrap();
        rest(&mut stranger);
    }
    // The frame is incomplete.
    let mut stranger = node.peer_port();
    stranger.write_all(&with(good.clone(), b"\0\0\x01\0abc")).unwrap();
    drop(stranger);

    let mut client = node.client();
    client.write_all(b"bye").unwrap();
    assert_eq!(rest(&mut client), b"bye");
    let peer = Node::start(&configs, 2);
    node.wait_for(&Event::Up(NodeId(2)));
    peer.wait_for(&Event::Up(NodeId(1)));
}

#[test]
fn messages_arrive_on_every_lane_and_a_stopped_peer_is_noticed() {
    let configs = configs(2);
    let one = Node::start(&configs, 1);
    one.wait_for(&Event::Down { peer: NodeId(2), refused: true });
    let mut two = Node::start(&configs, 2);
    two.wait_for(&Event::Up(NodeId(1)));
    one.wait_for(&Event::Up(NodeId(2)));
    for (what, kind) in [(0, "beat"), (1, "fetch"), (2, "append"), (20 << 10, "append")] {
        one.send(2, what);
        let bytes = message(what).encoded_len();
        two.wait_for(&Event::Heard { from: NodeId(1), disk: 1, kind, bytes });
    }
    one.send(9, 0);
    for _ in 0..3 {
        assert_eq!(
            two.stop(),
            NodeExitOutcome {
                reason: "asked".into(),
                cause: ExitCause::Stopped,
                again: false,
                is_durable: true
            }
        );
        one.wait_for(&Event::Down { peer: NodeId(2), refused: true });
        two = Node::start(&configs, 2);
        one.wait_for(&Event::Up(NodeId(2)));
        // As soon as the control link is up, the other lanes queue messages.
        one.send(2, 2);
        let bytes = message(2).encoded_len();
        two.wait_for(&Event::Heard { from: NodeId(1), disk: 1, kind: "append", bytes });
    }
}

/// A node that the configuration lists is accepted until the core has said who the members are. If its connection
/// outlived that, it would never ask to join, and `ctl member add` would not find it.
#[test]
fn a_node_that_turns_out_to_be_no_member_loses_its_connections() {
    let configs = configs(2);
    let (one, two) = (Node::start(&configs, 1), Node::start(&configs, 2));
    two.wait_for(&Event::Up(NodeId(1)));
    one.to_core.put(Input::MembersTold { members: Vec::new(), last_node: BY_THE_TEST });
    two.wait_for(&Event::Down { peer: NodeId(1), refused: false });
}

/// A simulated peer: it accepts connections and answers hellos with `answer`.
struct FakePeer {
    stop: Sender<()>,
    thread: JoinHandle<()>,
}

impl FakePeer {
    fn start(address: &str, answer: Hello) -> FakePeer {
        let listener = TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut held = Vec::new();
            while stopped.try_recv().is_err() {
                if let Ok((mut stream, _)) = listener.accept() {
                    stream.set_nonblocking(false).unwrap();
                    let hello: Hello = receive(&mut stream);
                    send(&mut stream, &Hello { lane: hello.lane, ..answer.clone() });
                    held.push(stream);
                }
                std::thread::sleep(Duration::from_micros(200));
            }
        });
        FakePeer { stop, thread }
    }

    /// Closes the listening socket and the connections one after the other, as the kernel does for a killed process.
    fn kill(self) {
        self.stop.send(()).unwrap();
        self.thread.join().unwrap();
    }
}

/// The link must find the closed port in its first attempt. Any other failure would be reported first, and be followed
/// by a pause.
#[test]
fn the_first_report_of_a_killed_peer_is_its_refusal() {
    let configs = configs(2);
    let one = Node::start(&configs, 1);
    for _ in 0..5 {
        let peer = FakePeer::start(&configs[1].listen.peer, me(2).hello(Lane::Control));
        one.wait_for(&Event::Up(NodeId(2)));
        // A link that loses a very young connection pauses before it connects again.
        std::thread::sleep(Duration::from_millis(50));
        peer.kill();
        let mut events = std::iter::from_fn(|| one.events.recv_timeout(TEST_WAIT_LIMIT).ok());
        let first = events.find(|event| matches!(event, Event::Down { .. }));
        assert_eq!(first, Some(Event::Down { peer: NodeId(2), refused: true }));
    }
}

#[test]
fn another_node_at_the_address_does_not_count_as_the_peer() {
    let configs = configs(3);
    let peer = FakePeer::start(&configs[1].listen.peer, me(3).hello(Lane::Control));
    let one = Node::start(&configs, 1);
    let down = Event::Down { peer: NodeId(2), refused: false };
    one.wait_for(&down);
    one.wait_for(&down);
    peer.kill();
    one.wait_for(&Event::Down { peer: NodeId(2), refused: true });
}

#[test]
fn a_peer_that_does_not_read_gets_a_new_connection_and_an_empty_queue() {
    let configs = configs(2);
    let peer = FakePeer::start(&configs[1].listen.peer, me(2).hello(Lane::Control));
    let one = Node::start(&configs, 1);
    one.wait_for(&Event::Up(NodeId(2)));
    // More than the limit of 4 MiB and all kernel buffers. The link must connect again and limit its queue each time.
    for _ in 0..200 {
        one.send(2, 1 << 10);
    }
    // The answer arrives after all messages were passed on.
    ask(&one);
    peer.kill();
    one.wait_for(&Event::Down { peer: NodeId(2), refused: true });
    let two = Node::start(&configs, 2);
    let until = Instant::now() + TEST_WAIT_LIMIT;
    let first = loop {
        // The lane for appends may open after the control lane. It drops messages until then, and the core is told
        // again.
        if one.events.try_iter().any(|event| event == Event::Up(NodeId(2))) {
            one.send(2, 2);
        }
        if let Some(heard) =
            two.events.try_iter().find(|event| matches!(event, Event::Heard { .. }))
        {
            break heard;
        }
        assert!(Instant::now() < until, "nothing arrives");
        std::thread::sleep(Duration::from_millis(5));
    };
    let bytes = message(2).encoded_len();
    let wanted = Event::Heard { from: NodeId(1), disk: 1, kind: "append", bytes };
    assert_eq!(first, wanted, "nothing from before the new connection arrives");
}

#[test]
fn stopping_does_not_wait_for_idle_connections() {
    let configs = configs(2);
    let mut one = Node::start(&configs, 1);
    let _two = Node::start(&configs, 2);
    one.wait_for(&Event::Up(NodeId(2)));
    let mut client = one.client();
    client.write_all(b"x").unwrap();
    client.read_exact(&mut [0; 1]).unwrap();
    let _mute = one.peer_port();
    one.stop();
    let text = one.log.text();
    assert!(!text.contains("could not be closed in time"), "{text}");
    assert_eq!(rest(&mut client), b"");
}
