//! A blocking client for administrative requests: both sides send a `Hello`, then come a request and its reply. Each
//! message is preceded by its length as a big-endian u32.
//!
//! A node may hang or be cut off. So the client greets the first node of its list, and after a short time the others as
//! well. The first one that answers gets the request, and no other does. Nodes that were slow are tried last from then
//! on.

mod failure;
#[cfg(test)]
pub(crate) mod fake_node;
mod other_port;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

pub use failure::Failure;
pub(crate) use failure::{accepted, refused, unknown};
use packmaster_core::admin::history::History;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell;
use packmaster_core::versions;
use packmaster_core::versions::NoSharedProtocol;
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome};
use packmaster_proto::control::{Hello, Lane};
use packmaster_server::security::{Credentials, Stream, explain};
use prost::Message;
use serde::de::DeserializeOwned;

/// Greatest length of a message in bytes. Replies are never longer.
const FRAME_LEN_MAX: usize = 64 << 20;
/// A node that does not accept and greet within this time is skipped: it may be suspended or cut off.
const GREETING_MAX: Duration = Duration::from_secs(2);
/// Time before the next node is greeted as well.
const HEAD_START: Duration = Duration::from_millis(250);
/// When one node has sent its status, the others have this much time.
const OTHERS_MAX: Duration = Duration::from_millis(500);
/// A node that greets but does not send its status within this time is skipped as well.
const READING_MAX: Duration = Duration::from_secs(3);

/// Why a message could not be exchanged. The text is written to follow the node's address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("this user may not connect: use sudo, or see [ctl] in the node's configuration")]
    NotPermitted,
    #[error("no node listens there")]
    NoListener,
    #[error("no answer in time")]
    TimedOut,
    #[error("closed the connection")]
    Closed,
    #[error(transparent)]
    Version(#[from] NoSharedProtocol),
    #[error("sent a message of {0} bytes: this is not a packmaster node")]
    TooLong(usize),
    #[error("sent invalid data: this is not a packmaster node")]
    Undecodable,
    /// With the explanation and the remedy.
    #[error("{0}")]
    Tls(String),
    #[error(transparent)]
    Io(std::io::Error),
}

impl From<std::io::Error> for ConnectionError {
    fn from(error: std::io::Error) -> ConnectionError {
        if let Some(why) = explain(&error) {
            return ConnectionError::Tls(why);
        }
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => ConnectionError::TimedOut,
            ErrorKind::UnexpectedEof => ConnectionError::Closed,
            _ => ConnectionError::Io(error),
        }
    }
}
/// The verdict of a node that considers commits impossible.
const UNAVAILABLE: &str = "unavailable";

/// Sends each request to one of several nodes. Every request has its own connection, so nodes may stop and start in
/// between.
#[derive(Clone)]
pub struct Client {
    nodes: Vec<String>,
    timeout: Duration,
    /// For nodes without TLS; the others take it from the certificate.
    asked_by: String,
    credentials: Credentials,
    /// Nodes that answered later than others after them.
    slow: Arc<Mutex<BTreeSet<String>>>,
}

/// Why a node cannot be asked.
#[derive(Debug)]
pub(crate) enum NoGreeting {
    /// Nothing accepts a connection.
    Unreachable(String),
    /// Something has accepted the connection, but TLS or the exchange of hellos has failed.
    Failed(String),
    /// It runs, but accepts no requests from here.
    TurnedAway(String),
}

/// Why there is no status from an address.
#[derive(Debug)]
pub(super) enum NoStatus {
    /// Nothing accepts a connection there.
    Absent(String),
    /// Something does.
    Running(String),
}

/// At which point a request to one node failed.
enum Trouble {
    /// The request was not sent, so another node can be asked.
    Before(String),
    /// The request was sent, but no answer came.
    After(String),
}

impl Client {
    /// `nodes` are peer addresses, HOST:PORT. `timeout` is for one request with all its attempts.
    pub fn new(nodes: Vec<String>, timeout: Duration) -> Client {
        let (asked_by, credentials) = (whoami(), Credentials::default());
        Client { nodes, timeout, asked_by, credentials, slow: Arc::default() }
    }

    pub fn with(self, credentials: Credentials) -> Client {
        Client { credentials, ..self }
    }

    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// A client that only asks this node.
    pub fn only(&self, node: &str) -> Client {
        Client { nodes: vec![node.to_owned()], ..self.clone() }
    }

    /// A client that waits no longer than this.
    pub(super) fn within(&self, limit: Duration) -> Client {
        Client { timeout: self.timeout.min(limit), ..self.clone() }
    }

    pub(super) fn has_one_node(&self) -> bool {
        self.nodes.len() == 1
    }

    /// Who types the commands.
    pub fn asked_by(&self) -> &str {
        &self.asked_by
    }

    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sends a request that changes something, to one node only. A missing answer is an unknown outcome.
    pub fn change(&self, verb: Verb) -> Result<AdminReply, Failure> {
        self.ask(verb, true)
    }

    /// The same, but a node's refusal is returned as its reply.
    pub(super) fn try_change(&self, verb: Verb) -> Result<AdminReply, Failure> {
        self.reply_to(verb, true)
    }

    /// Sends a request that changes nothing.
    pub fn look(&self, verb: Verb) -> Result<AdminReply, Failure> {
        self.ask(verb, false)
    }

    pub fn status(&self) -> Result<Status, Failure> {
        understood(self.status_raw()?)
    }

    /// The status of the node at this address.
    pub(super) fn status_of(&self, node: &str) -> Result<Status, NoStatus> {
        let deadline = Instant::now() + self.timeout;
        let (stream, _) =
            greet(node, deadline, &self.credentials).map_err(|error| match error {
                NoGreeting::Unreachable(why) => NoStatus::Absent(why),
                NoGreeting::Failed(why) | NoGreeting::TurnedAway(why) => NoStatus::Running(why),
            })?;
        let reply = self.ask_one(stream, Verb::Status(admin::Status {}), false, deadline);
        let reply =
            reply.map_err(|(Trouble::Before(why) | Trouble::After(why))| NoStatus::Running(why))?;
        let status = accepted(reply)
            .and_then(|reply| serde_json::from_slice(&reply.json).map_err(not_understood));
        status.map_err(|failure| NoStatus::Running(failure.to_string()))
    }

    /// All decisions that are kept; or with a `number` other than 0, those of the epoch of that decision.
    pub fn history(&self, number: u64) -> Result<History, Failure> {
        self.read(Verb::History(admin::History { number }))
    }

    /// Sends a request for data and decodes the answer.
    pub fn read<T: DeserializeOwned>(&self, verb: Verb) -> Result<T, Failure> {
        let reply = self.ask(verb, false)?;
        serde_json::from_slice(&reply.json).map_err(not_understood).and_then(understood)
    }

    /// The JSON as the node wrote it, including fields that this version does not know.
    pub fn raw(&self, verb: Verb) -> Result<serde_json::Value, Failure> {
        self.read(verb)
    }

    /// The status as JSON. A node that is cut off, or whose disk hangs, knows less than the others. So if the first
    /// answer calls the cluster unavailable, all nodes are asked, and the one with the latest epoch is believed.
    pub fn status_raw(&self) -> Result<serde_json::Value, Failure> {
        let status = || Verb::Status(admin::Status {});
        let rank = |status: &serde_json::Value| {
            (status["epoch"].as_u64(), status["verdict"].as_str() != Some(UNAVAILABLE))
        };
        let mut best: serde_json::Value = self.raw(status())?;
        if best["verdict"].as_str() != Some(UNAVAILABLE) || self.nodes.len() == 1 {
            return Ok(best);
        }
        for other in self.ask_all(&status()) {
            if rank(&other) > rank(&best) {
                best = other;
            }
        }
        Ok(best)
    }

    /// The statuses of all nodes that answer soon.
    pub fn statuses(&self) -> Vec<Status> {
        let told = self.ask_all(&Verb::Status(admin::Status {}));
        told.into_iter().filter_map(|status| understood(status).ok()).collect()
    }

    /// The answers of all nodes that answer soon.
    fn ask_all(&self, verb: &Verb) -> Vec<serde_json::Value> {
        let (answers, answered) = mpsc::channel();
        for node in &self.nodes {
            let (client, verb, answers) = (self.only(node), verb.clone(), answers.clone());
            // Fails if the caller no longer waits.
            thread::spawn(move || _ = answers.send(client.raw(verb)));
        }
        drop(answers);
        let mut told = Vec::new();
        let mut until = Instant::now() + self.timeout.min(READING_MAX);
        while let Ok(answer) = answered.recv_timeout(left(until)) {
            if let Ok(answer) = answer {
                told.push(answer);
                until = until.min(Instant::now() + OTHERS_MAX);
            }
        }
        told
    }

    fn ask(&self, verb: Verb, changes: bool) -> Result<AdminReply, Failure> {
        self.reply_to(verb, changes).and_then(accepted)
    }

    fn reply_to(&self, verb: Verb, changes: bool) -> Result<AdminReply, Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut troubles = Vec::new();
        let (mut silent, mut ignorant) = (false, None);
        let mut greeted = self.greet_all(deadline);
        while let Some((node, stream)) = greeted.next(&mut troubles) {
            match self.ask_one(stream, verb.clone(), changes, deadline) {
                Ok(reply) if reply.outcome() == Outcome::Elsewhere => {
                    ignorant.get_or_insert(reply);
                }
                Ok(reply) => return Ok(reply),
                Err(Trouble::After(why)) if changes => {
                    return Err(unknown(&format!("{node}: {why}")));
                }
                Err(Trouble::After(why)) => {
                    self.slow().insert(node.clone());
                    silent = true;
                    troubles.push(format!("{node}: {why}"));
                }
                Err(Trouble::Before(why)) => troubles.push(format!("{node}: {why}")),
            }
        }
        if let Some(reply) = ignorant {
            return Ok(reply);
        }
        if let Some((node, why)) = greeted.turned_away {
            return Err(Failure::Refused(format!("{node}: {why}")));
        }
        let told = troubles.join("; ");
        if silent {
            return Err(Failure::Unknown(format!(
                "no node answered ({told})\nTry a longer --timeout, and see the nodes' logs."
            )));
        }
        Err(Failure::Unreachable(format!(
            "no node could be reached ({told})\nCheck that a node is running, and give the peer addresses with --node \
                 HOST:PORT,... or in PACKMASTER_NODES."
        )))
    }

    fn greet_all(&self, deadline: Instant) -> Greetings<'_> {
        let slow = self.slow().clone();
        let (later, first): (Vec<_>, Vec<_>) =
            self.nodes.iter().cloned().partition(|node| slow.contains(node));
        let waiting = first.into_iter().chain(later).collect();
        let (under_way, ends, turned_away) = (Vec::new(), mpsc::channel(), None);
        Greetings { client: self, waiting, under_way, ends, deadline, turned_away }
    }

    /// In the given order.
    pub fn nodes(&self) -> &[String] {
        &self.nodes
    }

    fn slow(&self) -> std::sync::MutexGuard<'_, BTreeSet<String>> {
        self.slow.lock().expect("no thread panics while it holds this")
    }

    fn ask_one(
        &self,
        mut stream: Stream,
        verb: Verb,
        changes: bool,
        deadline: Instant,
    ) -> Result<AdminReply, Trouble> {
        let request = AdminRequest { id: 1, asked_by: self.asked_by.clone(), verb: Some(verb) };
        let patience = if changes { left(deadline) } else { left(deadline).min(READING_MAX) };
        let limits = stream.set_read_timeout(patience);
        limits.map_err(|error| Trouble::Before(error.to_string()))?;
        // From here on the node may have received the request.
        send(&mut stream, &request).map_err(|error| Trouble::After(error.to_string()))?;
        let reply: AdminReply =
            receive(&mut stream).map_err(|error| Trouble::After(error.to_string()))?;
        match reply.id == request.id {
            true => Ok(reply),
            false => Err(Trouble::After(format!("answered request {} instead", reply.id))),
        }
    }
}

type Greeted = (String, Result<Stream, NoGreeting>);

/// The nodes, in the order in which they answer the greeting.
struct Greetings<'a> {
    client: &'a Client,
    waiting: std::collections::VecDeque<String>,
    under_way: Vec<String>,
    ends: (mpsc::Sender<Greeted>, mpsc::Receiver<Greeted>),
    deadline: Instant,
    /// The first node that has turned this client away, and why.
    turned_away: Option<(String, String)>,
}

impl Greetings<'_> {
    /// The next node that answers; None after the last. Failures are added to `troubles`.
    fn next(&mut self, troubles: &mut Vec<String>) -> Option<(String, Stream)> {
        loop {
            if let Some(node) = self.waiting.pop_front() {
                let (ends, deadline, address) = (self.ends.0.clone(), self.deadline, node.clone());
                let credentials = self.client.credentials.clone();
                self.under_way.push(node);
                thread::spawn(move || {
                    let greeted = greet(&address, deadline, &credentials).map(|(stream, _)| stream);
                    // Fails if the caller no longer waits.
                    let _ = ends.send((address, greeted));
                });
            }
            if self.under_way.is_empty() {
                return None;
            }
            let patience = if self.waiting.is_empty() { GREETING_MAX * 2 } else { HEAD_START };
            let Ok((node, greeted)) = self.ends.1.recv_timeout(patience) else {
                if self.waiting.is_empty() {
                    return None;
                }
                continue;
            };
            let place = self.under_way.iter().position(|it| *it == node).unwrap_or(0);
            self.under_way.remove(place);
            match greeted {
                Ok(stream) => {
                    let overtaken = self.under_way.iter().take(place).cloned();
                    self.client.slow().extend(overtaken);
                    return Some((node, stream));
                }
                Err(NoGreeting::Unreachable(why) | NoGreeting::Failed(why)) => {
                    troubles.push(format!("{node}: {why}"));
                }
                Err(NoGreeting::TurnedAway(why)) => {
                    self.turned_away.get_or_insert((node, why));
                }
            }
        }
    }
}

fn understood<T: DeserializeOwned>(json: serde_json::Value) -> Result<T, Failure> {
    serde_json::from_value(json).map_err(not_understood)
}

fn not_understood(error: serde_json::Error) -> Failure {
    Failure::Refused(format!("cannot read the answer ({error}): use the ctl of the node's version"))
}

/// Connects to HOST:PORT, or to the Unix socket at a path, and exchanges hellos. Returns the node's hello, too.
pub(crate) fn greet(
    node: &str,
    deadline: Instant,
    credentials: &Credentials,
) -> Result<(Stream, Hello), NoGreeting> {
    if node.starts_with('/') {
        let stream = connect_here(node, left(deadline).min(GREETING_MAX));
        let mut stream = stream.map_err(|error| NoGreeting::Unreachable(error.to_string()))?;
        return match hello(&mut stream) {
            Ok(accepted) if accepted.refused.is_empty() => Ok((stream, accepted)),
            Ok(refused) => Err(NoGreeting::TurnedAway(shell::printable(&refused.refused))),
            Err(error) => Err(NoGreeting::Failed(error.to_string())),
        };
    }
    let addresses = node.to_socket_addrs();
    let addresses: Vec<_> =
        addresses.map_err(|error| NoGreeting::Unreachable(error.to_string()))?.collect();
    let mut why = "the name has no address".to_owned();
    let mut is_mute = false;
    // An address that does not answer leaves time for the others.
    let share = GREETING_MAX / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    for address in addresses {
        let patience = left(deadline).min(share);
        let stream = match connect(&address, patience) {
            Ok(stream) => stream,
            Err(error) => {
                why = error.to_string();
                continue;
            }
        };
        match introduce(stream, node, credentials) {
            Ok((stream, accepted)) if accepted.refused.is_empty() => return Ok((stream, accepted)),
            Ok((_, turned_away)) => {
                return Err(NoGreeting::TurnedAway(shell::printable(&turned_away.refused)));
            }
            // The node may have another address.
            Err(ConnectionError::TimedOut) => is_mute = true,
            Err(ConnectionError::Version(why)) => {
                return Err(NoGreeting::Failed(why.to_string()));
            }
            Err(why) => {
                let why = other_port::recognise(node, &address).unwrap_or_else(|| why.to_string());
                return Err(NoGreeting::Failed(why));
            }
        }
    }
    if is_mute {
        return Err(NoGreeting::Failed(ConnectionError::TimedOut.to_string()));
    }
    Err(NoGreeting::Unreachable(why))
}

fn connect(address: &SocketAddr, patience: Duration) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(address, patience)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    Ok(stream)
}

fn connect_here(path: &str, patience: Duration) -> Result<Stream, ConnectionError> {
    let stream = UnixStream::connect(path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => ConnectionError::NotPermitted,
        ErrorKind::ConnectionRefused | ErrorKind::NotFound => ConnectionError::NoListener,
        _ => ConnectionError::Io(error),
    })?;
    let limits = stream.set_read_timeout(Some(patience));
    limits.and_then(|()| stream.set_write_timeout(Some(patience))).map_err(ConnectionError::Io)?;
    Ok(Stream::Unix(stream))
}

fn introduce(
    stream: TcpStream,
    node: &str,
    credentials: &Credentials,
) -> Result<(Stream, Hello), ConnectionError> {
    let mut stream = credentials.connect(node, stream)?;
    let theirs = hello(&mut stream)?;
    Ok((stream, theirs))
}

/// Exchanges hellos, and returns that of the other side.
pub(crate) fn hello(stream: &mut (impl Read + Write)) -> Result<Hello, ConnectionError> {
    let ours = Hello { node: 0, lane: Lane::Control.into(), ..versions::hello() };
    send(stream, &ours)?;
    let theirs: Hello = receive(stream)?;
    versions::negotiate(&theirs)?;
    Ok(theirs)
}

/// Never zero, which would mean "no timeout" for sockets.
fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

pub(crate) fn send(stream: &mut impl Write, message: &impl Message) -> Result<(), ConnectionError> {
    let body = message.encode_to_vec();
    let mut frame = (body.len() as u32).to_be_bytes().to_vec();
    frame.extend_from_slice(&body);
    Ok(stream.write_all(&frame)?)
}

pub(crate) fn receive<M: Message + Default>(stream: &mut impl Read) -> Result<M, ConnectionError> {
    receive_next(stream)?.ok_or(ConnectionError::Closed)
}

/// The next message; None if the other side has closed the connection.
pub(crate) fn receive_next<M: Message + Default>(
    stream: &mut impl Read,
) -> Result<Option<M>, ConnectionError> {
    let mut len = [0; 4];
    match stream.read(&mut len[..1])? {
        0 => return Ok(None),
        _ => stream.read_exact(&mut len[1..])?,
    }
    let len = u32::from_be_bytes(len) as usize;
    if len > FRAME_LEN_MAX {
        return Err(ConnectionError::TooLong(len));
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body)?;
    let message = M::decode(bytes::Bytes::from(body));
    message.map(Some).map_err(|_| ConnectionError::Undecodable)
}

/// user@host, for the history.
fn whoami() -> String {
    let user = ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    let host = packmaster_server::config::Host::name();
    format!("{}@{host}", user.as_deref().unwrap_or("unknown"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake_node::{FakeNode, closed_port, stuck_port};

    const SHORT: Duration = Duration::from_millis(400);

    fn client(nodes: &[&str]) -> Client {
        Client::new(nodes.iter().map(|&node| node.to_owned()).collect(), SHORT)
    }

    fn pause() -> Verb {
        Verb::SetPause(admin::SetPause { paused: true, ..Default::default() })
    }

    #[test]
    fn the_next_address_is_tried_when_one_refuses() {
        let node = FakeNode::start(|request| {
            assert!(request.asked_by.contains('@'));
            Some(FakeNode::done(request.id, "so be it"))
        });
        let reply = client(&[&closed_port(), &node.address]).change(pause()).unwrap();
        assert_eq!(reply.message, "so be it");
    }

    #[test]
    fn a_node_that_accepts_but_does_not_answer_is_skipped() {
        let node = FakeNode::start(|request| Some(FakeNode::done(request.id, "here")));
        let (stuck, also) = (stuck_port(), stuck_port());
        let nodes = vec![stuck.1, also.1, node.address.clone()];
        let client = Client::new(nodes, Duration::from_secs(5));
        for longest in [3 * HEAD_START, HEAD_START] {
            let began = Instant::now();
            assert_eq!(client.change(pause()).unwrap().message, "here");
            assert!(began.elapsed() < longest, "{:?}", began.elapsed());
        }
    }

    #[test]
    fn no_reachable_node_gives_status_3_and_the_remedy() {
        let failure = client(&[&closed_port()]).status().unwrap_err();
        assert_eq!(failure.code(), 3);
        assert!(failure.to_string().contains("PACKMASTER_NODES"), "{failure}");
    }

    /// Regression: a Raft leader whose disk hung sent heartbeats but applied nothing.
    /// It did not know that it had been replaced, and `ctl status`, which asked it first, reported that commits wait.
    #[test]
    fn other_nodes_are_asked_if_one_calls_the_cluster_unavailable() {
        let node = |epoch: u64, verdict: &'static str| {
            FakeNode::start(move |request| {
                let json = format!(r#"{{"epoch":{epoch},"verdict":"{verdict}"}}"#);
                Some(AdminReply { json: json.into(), ..FakeNode::done(request.id, "") })
            })
        };
        let told = |nodes: &[&FakeNode]| {
            let nodes: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
            let status = client(&nodes).status_raw().unwrap();
            (status["epoch"].as_u64().unwrap(), status["verdict"].as_str().unwrap().to_owned())
        };
        let (stuck, fine) = (node(5, UNAVAILABLE), node(6, "degraded"));
        assert_eq!(told(&[&stuck, &fine]), (6, "degraded".into()));
        // A slave that is cut off has the same epoch.
        let same_epoch = node(5, "healthy");
        assert_eq!(told(&[&stuck, &same_epoch]), (5, "healthy".into()));
        assert_eq!(told(&[&same_epoch, &fine]), (5, "healthy".into()), "nobody else is asked");
    }

    #[test]
    fn a_change_without_an_answer_is_unknown_and_never_sent_twice() {
        let mute = FakeNode::start(|_| None);
        let other = FakeNode::start(|_| panic!("a change must not be sent twice"));
        let failure = client(&[&mute.address, &other.address]).change(pause()).unwrap_err();
        assert_eq!(failure.code(), 4);
    }

    /// Regression: a node that had lost its Raft log answered with an empty history.
    #[test]
    fn nodes_that_cannot_know_are_skipped() {
        let lost = FakeNode::start(|request| {
            let outcome = Outcome::Elsewhere.into();
            Some(AdminReply { outcome, ..FakeNode::done(request.id, "it has lost its memory") })
        });
        let other = FakeNode::start(|request| Some(FakeNode::done(request.id, "here")));
        let reply = client(&[&lost.address, &other.address]).change(pause()).unwrap();
        assert_eq!(reply.message, "here");
        let failure = client(&[&lost.address]).change(pause()).unwrap_err();
        assert_eq!((failure.code(), failure.to_string().contains("lost its memory")), (1, true));
    }

    #[test]
    fn a_question_without_an_answer_goes_to_the_next() {
        let mute = FakeNode::start(|_| None);
        let other = FakeNode::start(|request| {
            let json = br#"{"version":1,"cluster":"c","decisions":[]}"#.to_vec();
            Some(AdminReply { json: json.into(), ..FakeNode::done(request.id, "") })
        });
        let history = client(&[&mute.address, &other.address]).history(0).unwrap();
        assert_eq!(history.cluster, "c");
    }

    #[test]
    fn a_refusal_gives_status_1_and_no_other_node_is_asked() {
        let node = FakeNode::start(|request| {
            let message = "no such node: see `packmaster ctl status`".to_owned();
            let outcome = Outcome::Refused.into();
            Some(AdminReply { outcome, message, ..FakeNode::done(request.id, "") })
        });
        let failure = client(&[&node.address]).change(pause()).unwrap_err();
        assert_eq!((failure.code(), failure.to_string().starts_with("no such node")), (1, true));
    }

    #[test]
    fn something_else_on_the_port_is_recognised() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        });
        let failure = client(&[&address]).status().unwrap_err();
        assert!(failure.to_string().contains("not a packmaster node"), "{failure}");
    }
}
