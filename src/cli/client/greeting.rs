//! Connects to nodes and exchanges hellos.
//!
//! A node may hang or be cut off. So the client greets the first node of its list, and after a short time the others as
//! well. The first one that answers gets the request, and no other does. Nodes that were slow are tried last from then
//! on.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use packmaster_core::admin::render::shell;
use packmaster_core::versions;
use packmaster_core::versions::VersionMismatch;
use packmaster_proto::control::{Hello, Lane};
use packmaster_server::enrolment::findable;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::security::{Credentials, Stream};
use packmaster_server::sudo;
use packmaster_server::system::lock;

use self::GreetingError::{Failed, OtherVersion, Starting, TurnedAway, Unreachable};
use super::frame::{ConnectionError, receive, send};
use super::process::Listener;
use super::{Client, is_unix_socket, other_port, time_until};

/// A node that does not accept and greet within this time is skipped: it may be suspended or cut off.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// A frozen node delays the inventory of its host by this much.
pub(super) const LOCAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time before the next node is greeted as well.
const NEXT_GREETING_DELAY: Duration = Duration::from_millis(250);

/// Why a node cannot be asked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GreetingError {
    /// Nothing accepts a connection.
    #[error("{0}")]
    Unreachable(String),
    /// Something has accepted the connection, but TLS or the exchange of hellos has failed.
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Starting(String),
    /// The node runs, but accepts no requests from this client.
    #[error("{0}")]
    TurnedAway(String),
    /// The node runs a version that this program cannot talk to.
    #[error("{0}")]
    OtherVersion(String),
}

impl GreetingError {
    fn from_refusal(refusal: &Hello) -> GreetingError {
        let why = shell::printable(&refusal.refused);
        if refusal.is_starting { Starting(why) } else { TurnedAway(why) }
    }
}

type GreetingResult = (String, Result<Stream, GreetingError>);

/// The nodes, in the order in which they answer the greeting.
pub(super) struct GreetingRace<'a> {
    client: &'a Client,
    pub(super) ungreeted_nodes: VecDeque<String>,
    pending_nodes: Vec<String>,
    result_sender: mpsc::Sender<GreetingResult>,
    result_receiver: mpsc::Receiver<GreetingResult>,
    deadline: Instant,
    /// The first node that has turned this client away, and why.
    pub(super) first_refusal: Option<(String, String)>,
    /// The first node that runs a version which this program cannot talk to, and what to do.
    pub(super) first_other_version: Option<String>,
    pub(super) has_met_starting_node: bool,
}

impl<'a> GreetingRace<'a> {
    pub(super) fn new(client: &'a Client, deadline: Instant) -> Self {
        let slow = lock(&client.slow_nodes).clone();
        let (later, first): (Vec<_>, Vec<_>) =
            client.node_addresses.iter().cloned().partition(|node| slow.contains(node));
        let (result_sender, result_receiver) = mpsc::channel();
        GreetingRace {
            client,
            ungreeted_nodes: first.into_iter().chain(later).collect(),
            pending_nodes: Vec::new(),
            result_sender,
            result_receiver,
            deadline,
            first_refusal: None,
            first_other_version: None,
            has_met_starting_node: false,
        }
    }

    /// The next node that answers; None after the last. Failures are added to `troubles`.
    pub(super) fn next_answering_node(
        &mut self,
        troubles: &mut Vec<String>,
    ) -> Option<(String, Stream)> {
        loop {
            if let Some(node) = self.ungreeted_nodes.pop_front() {
                let sender = self.result_sender.clone();
                let deadline = self.deadline;
                let address = node.clone();
                let client = self.client.clone();
                self.pending_nodes.push(node);
                thread::spawn(move || {
                    let greeted = client.greet(&address, deadline);
                    // Fails if the caller no longer waits.
                    let _ = sender.send((address, greeted));
                });
            }
            if self.pending_nodes.is_empty() {
                return None;
            }
            let is_last = self.ungreeted_nodes.is_empty();
            let patience = if is_last { GREETING_TIMEOUT * 2 } else { NEXT_GREETING_DELAY };
            let Ok((node, greeted)) = self.result_receiver.recv_timeout(patience) else {
                if is_last {
                    return None;
                }
                continue;
            };
            let place = self.pending_nodes.iter().position(|pending| *pending == node).unwrap_or(0);
            self.pending_nodes.remove(place);
            match greeted {
                Ok(stream) => {
                    let overtaken = self.pending_nodes.iter().take(place).cloned();
                    lock(&self.client.slow_nodes).extend(overtaken);
                    return Some((node, stream));
                }
                Err(TurnedAway(why)) => {
                    self.first_refusal.get_or_insert((node, why));
                }
                Err(OtherVersion(why)) => {
                    self.first_other_version.get_or_insert(format!("{node}: {why}"));
                }
                Err(error) => {
                    self.has_met_starting_node |= matches!(error, Starting(_));
                    troubles.push(format!("{node}: {error}"));
                }
            }
        }
    }
}

/// Connects to HOST:PORT, or to the Unix socket at a path, and exchanges hellos. Returns the node's hello, too.
pub(crate) fn greet(
    node: &str,
    deadline: Instant,
    credentials: &Credentials,
) -> Result<(Stream, Hello), GreetingError> {
    if is_unix_socket(node) {
        let stream = connect_local_socket(node, time_until(deadline).min(GREETING_TIMEOUT));
        let mut stream = stream.map_err(|error| Unreachable(error.to_string()))?;
        return match exchange_hellos(&mut stream) {
            Ok(accepted) if accepted.refused.is_empty() => Ok((stream, accepted)),
            Ok(refused) => Err(GreetingError::from_refusal(&refused)),
            Err(ConnectionError::Version(why)) => Err(OtherVersion(why.to_string())),
            Err(error) => Err(Failed(error.to_string())),
        };
    }
    let addresses = node.to_socket_addrs().map_err(|why| Unreachable(why.to_string()))?;
    let addresses = Vec::from_iter(addresses);
    let mut why = "the name has no address".to_owned();
    let mut has_timed_out = false;
    // An address that does not answer leaves time for the others.
    let share = GREETING_TIMEOUT / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    for address in addresses {
        let patience = time_until(deadline).min(share);
        let stream = match connect_tcp(&address, patience) {
            Ok(stream) => stream,
            Err(error) => {
                why = error.to_string();
                continue;
            }
        };
        let greeted = credentials.connect(node, stream).map_err(ConnectionError::from);
        match greeted.and_then(|mut stream| Ok((exchange_hellos(&mut stream)?, stream))) {
            Ok((accepted, stream)) if accepted.refused.is_empty() => return Ok((stream, accepted)),
            Ok((refused, _)) => return Err(GreetingError::from_refusal(&refused)),
            // The node may have another address.
            Err(ConnectionError::TimedOut) => has_timed_out = true,
            Err(ConnectionError::Version(why)) => return Err(OtherVersion(why.to_string())),
            Err(why) => {
                let why = other_port::explain_wrong_port(node, &address, other_port::PROBE_TIMEOUT)
                    .unwrap_or_else(|| why.to_string());
                return Err(Failed(why));
            }
        }
    }
    if has_timed_out {
        return Err(Failed(ConnectionError::TimedOut.to_string()));
    }
    Err(Unreachable(why))
}

/// A connection to the member at `node`, relayed by the local node at `socket`. `None` if that node does not relay.
pub(super) fn connect_through_relay(
    socket: &str,
    node: &str,
    deadline: Instant,
) -> Option<(Stream, Hello)> {
    let patience = time_until(deadline).min(GREETING_TIMEOUT);
    let mut stream = connect_local_socket(socket, patience).ok()?;
    let answer = exchange_hellos_with_relay(&mut stream, node).ok()?;
    (answer.relay_to == node).then_some((stream, answer))
}

/// The hello of the local node at this socket, even if the node refuses this user.
pub(super) fn fetch_local_hello(socket: &str) -> Option<Hello> {
    exchange_hellos(&mut connect_local_socket(socket, LOCAL_TIMEOUT).ok()?).ok()
}

/// Why this program cannot talk to the node that runs in `home`, if its version is the cause.
pub(crate) fn version_mismatch_in(home: &EnrolmentDirectory) -> Option<VersionMismatch> {
    let socket = Listener::inside(home)?.address;
    match exchange_hellos(&mut connect_local_socket(&socket, LOCAL_TIMEOUT).ok()?) {
        Err(ConnectionError::Version(why)) => Some(why),
        _ => None,
    }
}

fn connect_tcp(address: &SocketAddr, patience: Duration) -> std::io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(address, patience)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    Ok(stream)
}

fn connect_local_socket(path: &str, patience: Duration) -> Result<Stream, ConnectionError> {
    let stream = findable::connect(path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => {
            sudo::note_needs_root();
            ConnectionError::NotPermitted
        }
        ErrorKind::ConnectionRefused | ErrorKind::NotFound => ConnectionError::NoListener,
        _ => ConnectionError::Io(error),
    })?;
    stream.set_read_timeout(Some(patience)).map_err(ConnectionError::Io)?;
    stream.set_write_timeout(Some(patience)).map_err(ConnectionError::Io)?;
    Ok(Stream::Unix(stream))
}

/// Exchanges hellos, and returns that of the other side.
pub(crate) fn exchange_hellos(stream: &mut (impl Read + Write)) -> Result<Hello, ConnectionError> {
    exchange_hellos_with_relay(stream, "")
}

fn exchange_hellos_with_relay(
    stream: &mut (impl Read + Write),
    relay_to: &str,
) -> Result<Hello, ConnectionError> {
    let lane = Lane::Control.into();
    let ours = Hello { node: 0, lane, relay_to: relay_to.to_owned(), ..versions::hello() };
    send(stream, &ours)?;
    let theirs: Hello = receive(stream)?;
    versions::negotiate(&theirs)?;
    Ok(theirs)
}
