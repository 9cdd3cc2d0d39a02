//! A blocking client for administrative requests: both sides send a `Hello` (`greeting`), then come a request and its
//! reply (`frame`). `durus` is a client for the Durus protocol.

pub(crate) mod durus;
mod failure;
#[cfg(test)]
pub(crate) mod fake_node;
mod frame;
mod greeting;
pub(crate) mod host;
mod other_port;
pub(crate) mod process;
pub(crate) mod units;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

pub(crate) use failure::Failure;
pub(crate) use failure::{refused, require_success, unknown_outcome};
pub(crate) use frame::{receive, receive_frame_or_eof, send};
use greeting::GreetingRace;
pub(crate) use greeting::{GreetingError, exchange_hellos, greet};
use packmaster_core::admin::listings::history::History;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{Status, Verdict};
use packmaster_core::admin::problems::DISK_SLOW_CODE;
use packmaster_core::delays::SYNC_MS_MAX;
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome, RefusalCode};
use packmaster_proto::control::Hello;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::security::{Credentials, Stream};
use packmaster_server::system::lock;
use packmaster_server::telemetry::parse_status;
use serde::de::DeserializeOwned;

use self::RequestFailure::{NotSent, Unanswered};
use self::StatusRequestError::{Absent, Running};
pub(crate) use self::greeting::version_mismatch_in;

const STATUS_WITH_ALL_MEMBERS: admin::Status = admin::Status { with_configured_members: true };
/// When one node has sent its status, the others have this much more time to send theirs.
const OTHER_STATUSES_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that greets but does not send its status within this time is skipped.
const READ_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A request that is refused because of an election is repeated for this long, at this interval.
pub(crate) const ELECTION_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
const ELECTION_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time for a change of master on the slowest disks that a cluster supports.
const SLOW_DISK_EXTRA_TIMEOUT: Duration = Duration::from_millis(24 * SYNC_MS_MAX);

/// Sends each request to one of several nodes. Every request has its own connection, so nodes may stop and start in
/// between.
#[derive(Clone)]
pub struct Client {
    node_addresses: Vec<String>,
    timeout: Duration,
    /// The user has given `timeout`.
    is_timeout_chosen: bool,
    /// `OTHER_STATUSES_TIMEOUT`, except in tests, which must not depend on speed.
    other_statuses_timeout: Duration,
    /// Who sends the requests, for nodes without TLS. Other nodes take the name from the certificate.
    asked_by: String,
    credentials: Credentials,
    /// The socket of a node on this host, which may relay requests to `node_addresses`.
    relay_socket: Option<String>,
    /// Nodes that answered the greeting later than a node that was greeted after them.
    slow_nodes: Arc<Mutex<BTreeSet<String>>>,
    /// The newest request has failed, and a node has answered that it is starting.
    has_met_starting_node: Arc<AtomicBool>,
}

/// Why there is no status from an address.
#[derive(Debug)]
pub(super) enum StatusRequestError {
    /// Nothing accepts a connection at the address.
    Absent(String),
    /// Something accepts connections at the address, but has returned no status.
    Running(String),
}

/// At which point a request to one node failed.
enum RequestFailure {
    /// Another node can be asked.
    NotSent(String),
    /// The node may have received the request.
    Unanswered(String),
}

impl Client {
    /// `node_addresses` are peer addresses, HOST:PORT. `timeout` is for one request with all its attempts.
    pub fn new(node_addresses: Vec<String>, timeout: Duration) -> Client {
        Client {
            node_addresses,
            timeout,
            is_timeout_chosen: false,
            other_statuses_timeout: OTHER_STATUSES_TIMEOUT,
            asked_by: user_at_host(),
            credentials: Credentials::default(),
            relay_socket: None,
            slow_nodes: Arc::default(),
            has_met_starting_node: Arc::default(),
        }
    }

    pub fn with(self, credentials: Credentials) -> Client {
        Client { credentials, ..self }
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// A client that only asks this node.
    pub(crate) fn only(&self, node: &str) -> Client {
        let given_socket = self.node_addresses.iter().find(|given| is_unix_socket(given));
        let socket = self.relay_socket.as_ref().or(given_socket);
        let relay_socket = if is_unix_socket(node) { None } else { socket.cloned() };
        Client { node_addresses: vec![node.to_owned()], relay_socket, ..self.clone() }
    }

    /// A client that also tries these peer addresses or sockets, after its own.
    pub(crate) fn with_more_nodes(&self, peers: impl Iterator<Item = String>) -> Client {
        let mut client = self.clone();
        client.node_addresses.extend(peers.filter(|peer| !self.node_addresses.contains(peer)));
        client
    }

    /// A client that also reaches the next process of the local node. The socket that was found belongs to one process,
    /// but that in the data directory does not.
    pub(super) fn outlasting_restart(&self, status: &Status) -> Client {
        let own = status.own_node().filter(|_| self.asks_only_this_host());
        let directory = own.and_then(|node| node.data_dir.as_ref());
        let home = directory.and_then(|path| EnrolmentDirectory::new(path.as_ref()).ok());
        self.with_more_nodes(home.as_ref().and_then(process::socket_inside).into_iter())
    }

    pub(crate) fn asks_only_this_host(&self) -> bool {
        self.node_addresses.iter().all(|address| is_unix_socket(address))
    }

    /// Connects to `node`. A client with a certificate bypasses the relay, since the certificate may grant more rights
    /// than the user has on the local socket.
    pub(crate) fn greet(&self, node: &str, deadline: Instant) -> Result<Stream, GreetingError> {
        self.greet_for_hello(node, deadline).map(|(stream, _)| stream)
    }

    /// Like `greet`, and also returns the hello. Through the relay, that is the hello of the node on this host, with
    /// `node` in `relay_to`.
    pub(crate) fn greet_for_hello(
        &self,
        node: &str,
        deadline: Instant,
    ) -> Result<(Stream, Hello), GreetingError> {
        let began = Instant::now();
        if self.credentials.is_empty()
            && let Some(socket) = &self.relay_socket
            && let Some(greeted) = greeting::connect_through_relay(socket, node, deadline)
        {
            return Ok(greeted);
        }
        // A node that does not relay says so at once. One that has tried in vain leaves a user who needs no
        // certificate.
        let has_relay_timed_out = began.elapsed() >= greeting::LOCAL_TIMEOUT;
        match greet(node, deadline, &self.credentials) {
            Err(GreetingError::TurnedAway(_)) if has_relay_timed_out => Err(GreetingError::Failed(
                "the node on this host has not reached it in time; the link may be slow or full"
                    .into(),
            )),
            greeted => greeted,
        }
    }

    /// Takes the value of `--timeout`, if there is one.
    pub(super) fn with_chosen_timeout(self, chosen: Option<Duration>) -> Client {
        let timeout = chosen.unwrap_or(self.timeout);
        Client { timeout, is_timeout_chosen: chosen.is_some(), ..self }
    }

    pub(super) fn is_timeout_chosen(&self) -> bool {
        self.is_timeout_chosen
    }

    pub(super) fn with_timeout(self, timeout: Duration) -> Client {
        Client { timeout, ..self }
    }

    /// A client for a change that takes many syncs, such as a promote. It waits longer if the status names a slow disk.
    pub(super) fn with_slow_disk_timeout(&self, status: &Status) -> Client {
        let is_slow = status.problems.iter().any(|problem| problem.code == DISK_SLOW_CODE);
        let extra = if is_slow { SLOW_DISK_EXTRA_TIMEOUT } else { Duration::ZERO };
        self.clone().with_timeout(self.timeout + extra)
    }

    pub(super) fn within(&self, limit: Duration) -> Client {
        Client { timeout: self.timeout.min(limit), ..self.clone() }
    }

    pub(super) fn has_met_starting_node(&self) -> bool {
        self.has_met_starting_node.load(Ordering::Relaxed)
    }

    pub(super) fn has_one_address(&self) -> bool {
        self.node_addresses.len() == 1
    }

    /// The user who runs the commands.
    pub(crate) fn asked_by(&self) -> &str {
        &self.asked_by
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sends a request that changes something, to one node only. A missing answer is an unknown outcome.
    pub(crate) fn change(&self, verb: Verb) -> Result<AdminReply, Failure> {
        require_success(self.send_with_election_retry(verb, true)?)
    }

    /// Like `change`, but waits for as long as the node measures its garbage, and calls `on_wait` if that takes long.
    pub(crate) fn change_after_measuring(
        &self,
        verb: Verb,
        on_wait: impl FnOnce(),
    ) -> Result<AdminReply, Failure> {
        let mut on_wait = Some(on_wait);
        loop {
            let reply = self.send_with_election_retry(verb.clone(), true)?;
            if reply.refusal_code() != RefusalCode::Measuring {
                return require_success(reply);
            }
            if let Some(on_wait) = on_wait.take() {
                on_wait();
            }
        }
    }

    /// Like `change`, but a node's refusal is returned as its reply.
    pub(super) fn request_change_unchecked(&self, verb: Verb) -> Result<AdminReply, Failure> {
        self.send_to_any_node(verb, true)
    }

    /// Sends a request that changes nothing.
    pub fn look(&self, verb: Verb) -> Result<AdminReply, Failure> {
        require_success(self.query_unchecked(verb)?)
    }

    /// Like `look`, but a node's refusal is returned as its reply.
    pub(super) fn query_unchecked(&self, verb: Verb) -> Result<AdminReply, Failure> {
        self.send_with_election_retry(verb, false)
    }

    /// Sends a request, and repeats it while an election may be in progress, or the node measures its garbage. A
    /// refused request has changed nothing.
    fn send_with_election_retry(&self, verb: Verb, is_change: bool) -> Result<AdminReply, Failure> {
        let began = Instant::now();
        loop {
            let reply = self.send_to_any_node(verb.clone(), is_change)?;
            let patience = match reply.refusal_code() {
                RefusalCode::Election => self.timeout.min(ELECTION_RETRY_TIMEOUT),
                RefusalCode::Measuring => self.timeout,
                _ => return Ok(reply),
            };
            if began.elapsed() >= patience {
                return Ok(reply);
            }
            thread::sleep(ELECTION_RETRY_INTERVAL);
        }
    }

    /// The status for commands that act on the members. If [`Status::knows_members`] is false, its `nodes` come from a
    /// configuration.
    pub fn status(&self) -> Result<Status, Failure> {
        decode_status(&self.best_status(STATUS_WITH_ALL_MEMBERS)?)
    }

    /// The cluster's wall clock time in microseconds. `None` if no node answers.
    pub(crate) fn cluster_time_us(&self) -> Option<u64> {
        let reply = self.look(Verb::Status(admin::Status::default())).ok()?;
        let time = <admin::ClusterTime as prost::Message>::decode(reply.data).ok()?;
        Some(time.wall_us).filter(|wall_us| *wall_us > 0)
    }

    pub(super) fn status_of_node(&self, node: &str) -> Result<Status, StatusRequestError> {
        let deadline = Instant::now() + self.timeout;
        let stream = self.greet(node, deadline).map_err(|error| match error {
            GreetingError::Unreachable(why) => Absent(why),
            other => Running(other.to_string()),
        })?;
        let reply =
            self.request_on_stream(stream, Verb::Status(STATUS_WITH_ALL_MEMBERS), false, deadline);
        let reply = reply.map_err(|(NotSent(why) | Unanswered(why))| Running(why))?;
        let reply = require_success(reply).map_err(|failure| Running(failure.to_string()))?;
        parse_status(&reply.json).map_err(|error| Running(not_understood(error).to_string()))
    }

    /// All decisions that are kept; or with a `number` other than 0, those of the epoch of that decision.
    pub fn history(&self, number: u64) -> Result<History, Failure> {
        self.read(Verb::History(admin::History { number }))
    }

    /// Sends a request for data and decodes the answer.
    pub fn read<T: DeserializeOwned>(&self, verb: Verb) -> Result<T, Failure> {
        let reply = self.look(verb)?;
        serde_json::from_slice(&reply.json).map_err(not_understood)
    }

    /// The JSON as the node wrote it, including fields that this version does not know.
    pub(crate) fn raw(&self, verb: Verb) -> Result<serde_json::Value, Failure> {
        self.read(verb)
    }

    /// The status as JSON. A node that is cut off, or whose disk hangs, knows less than the others. So if the first
    /// answer calls the cluster unavailable, all nodes are asked, and the status with the latest epoch is returned.
    pub fn status_raw(&self) -> Result<serde_json::Value, Failure> {
        self.best_status(admin::Status::default())
    }

    fn best_status(&self, request: admin::Status) -> Result<serde_json::Value, Failure> {
        let status = || Verb::Status(request);
        let is_available =
            |status: &serde_json::Value| status["verdict"] != Verdict::Unavailable.as_str();
        let rank = |status: &serde_json::Value| (status["epoch"].as_u64(), is_available(status));
        let mut best = self.raw(status())?;
        if is_available(&best) || self.has_one_address() {
            return Ok(best);
        }
        for other in self.query_all_nodes(&status()) {
            if rank(&other) > rank(&best) {
                best = other;
            }
        }
        Ok(best)
    }

    /// The answers of all nodes that answer soon.
    fn query_all_nodes(&self, verb: &Verb) -> Vec<serde_json::Value> {
        let (answers, answered) = mpsc::channel();
        for node in &self.node_addresses {
            let client = self.only(node);
            let verb = verb.clone();
            let answers = answers.clone();
            // Fails if the caller no longer waits.
            thread::spawn(move || _ = answers.send(client.raw(verb)));
        }
        drop(answers);
        let mut replies = Vec::new();
        let mut until = Instant::now() + self.timeout.min(READ_REQUEST_TIMEOUT);
        while let Ok(answer) = answered.recv_timeout(time_until(until)) {
            if let Ok(answer) = answer {
                replies.push(answer);
                until = until.min(Instant::now() + self.other_statuses_timeout);
            }
        }
        replies
    }

    fn send_to_any_node(&self, verb: Verb, is_change: bool) -> Result<AdminReply, Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut troubles = Vec::new();
        let mut has_met_silent_node = false;
        let mut redirection = None;
        let mut race = GreetingRace::new(self, deadline);
        while let Some((node, stream)) = race.next_answering_node(&mut troubles) {
            match self.request_on_stream(stream, verb.clone(), is_change, deadline) {
                Ok(reply) if reply.outcome() == Outcome::Elsewhere => {
                    redirection.get_or_insert(reply);
                }
                Ok(reply) => {
                    if reply.refusal_code() == admin::RefusalCode::RoleTooLow {
                        suggest_sudo_if_local(&node);
                    }
                    return Ok(reply);
                }
                Err(Unanswered(why)) if is_change => {
                    return Err(unknown_outcome(&format!("{node}: {why}")));
                }
                Err(Unanswered(why)) => {
                    lock(&self.slow_nodes).insert(node.clone());
                    has_met_silent_node = true;
                    troubles.push(format!("{node}: {why}"));
                }
                Err(NotSent(why)) => troubles.push(format!("{node}: {why}")),
            }
        }
        if let Some(reply) = redirection {
            return Ok(reply);
        }
        if let Some((node, why)) = race.first_refusal {
            suggest_sudo_if_local(&node);
            return Err(Failure::Refused(format!("{node}: {why}")));
        }
        if let Some(why) = race.first_other_version {
            return Err(Failure::Refused(why));
        }
        let causes = troubles.join("; ");
        if has_met_silent_node {
            return Err(Failure::Unknown(format!(
                "no node answered ({causes})\nTry a longer --timeout, and see the nodes' logs."
            )));
        }
        self.has_met_starting_node.store(race.has_met_starting_node, Ordering::Relaxed);
        if race.has_met_starting_node {
            let why = format!("no node is up yet ({causes})\nAsk again in a moment.");
            return Err(Failure::Unreachable(why));
        }
        Err(Failure::Unreachable(format!(
            "no node could be reached ({causes})\nCheck that a node is running, and give the peer addresses with \
             --node HOST:PORT,... or in PACKMASTER_NODES."
        )))
    }

    /// A connection to the first node that serves clients, on which the protocol of Durus follows.
    pub(crate) fn open_durus_session(&self) -> Result<Stream, Failure> {
        let serves = |node: &&String| {
            self.status_of_node(node).is_ok_and(|status| {
                status.own_node().is_some_and(|own| own.in_step && !own.is(NodeRole::Witness))
            })
        };
        let Some(node) = self.node_addresses.iter().find(serves) else {
            self.status()?;
            let why = "none of these nodes has data and is in sync: see `packmaster status`";
            return Err(refused(why));
        };
        let lost = |why: &dyn std::fmt::Display| Failure::Unreachable(format!("{node}: {why}"));
        let mut stream =
            self.greet(node, Instant::now() + self.timeout).map_err(|error| lost(&error))?;
        let request = self.new_request(Verb::OpenSession(admin::OpenSession {}));
        stream.set_silence_timeout(self.timeout).map_err(|error| lost(&error))?;
        send(&mut stream, &request).map_err(|error| lost(&error))?;
        require_success(receive(&mut stream).map_err(|error| lost(&error))?)?;
        Ok(stream)
    }

    /// The addresses of the nodes, in the order in which they were given.
    pub fn nodes(&self) -> &[String] {
        &self.node_addresses
    }

    fn new_request(&self, verb: Verb) -> AdminRequest {
        AdminRequest { id: 1, asked_by: self.asked_by.clone(), verb: Some(verb) }
    }

    fn request_on_stream(
        &self,
        mut stream: Stream,
        verb: Verb,
        is_change: bool,
        deadline: Instant,
    ) -> Result<AdminReply, RequestFailure> {
        let request = self.new_request(verb);
        let time_left = time_until(deadline);
        let patience = if is_change { time_left } else { time_left.min(READ_REQUEST_TIMEOUT) };
        stream.set_silence_timeout(patience).map_err(|error| NotSent(error.to_string()))?;
        // From here on the node may have received the request.
        send(&mut stream, &request).map_err(|error| Unanswered(error.to_string()))?;
        let reply: AdminReply = receive(&mut stream).map_err(|why| Unanswered(why.to_string()))?;
        if reply.id != request.id {
            return Err(Unanswered(format!("answered request {} instead", reply.id)));
        }
        Ok(reply)
    }
}

pub(crate) fn decode_status(status: &serde_json::Value) -> Result<Status, Failure> {
    parse_status(status.to_string().as_bytes()).map_err(not_understood)
}

pub(crate) fn not_understood(error: serde_json::Error) -> Failure {
    Failure::Refused(format!("cannot read the answer ({error}): use the ctl of the node's version"))
}

/// Whether `address` is the path of a Unix socket, or `@` and the name of an abstract one.
pub(crate) fn is_unix_socket(address: &str) -> bool {
    address.starts_with(['/', '@'])
}

/// A node on this host has refused this user. On its Unix socket, root has every role.
fn suggest_sudo_if_local(node: &str) {
    if is_unix_socket(node) {
        packmaster_server::sudo::note_needs_root();
    }
}

/// The time until `deadline`. Never zero, which would mean "no timeout" for sockets.
fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

/// user@host, for the history.
fn user_at_host() -> String {
    let user = ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
    let host = packmaster_server::config::HostSystemFiles::name();
    format!("{}@{host}", user.as_deref().unwrap_or("unknown"))
}

#[cfg(test)]
mod tests;
