//! What all machines of the core share during a step: the setup, the time, the node's state, and the list of actions.

use std::collections::VecDeque;

use packmaster_proto::admin::AdminReply;
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{CertificateReport, PeerMessage};
use serde::{Deserialize, Serialize};
use slog::Logger;

use crate::admin::rfc3339;
use crate::control::{Settings, State};
use crate::failover::health::PeerStatus;
use crate::node::ground::consensus::Consensus;
use crate::node::ground::events::Event;
use crate::node::ground::io::Action;
use crate::node::ground::jobs::Jobs;
use crate::node::ground::local_file::LocalFile;
use crate::node::ground::local_file::acknowledged::Acknowledged;
use crate::node::ground::local_file::damage::Damage;
use crate::node::ground::local_file::losses::Losses;
use crate::node::ground::local_file::tasks::{Purpose, Tasks};
use crate::node::ground::peers::Peers;
use crate::node::ground::setup::Setup;
use crate::node::ground::voter::Voter;
use crate::replication::requests::{self, Reply, Request};
use crate::storage::DiskError;
use crate::storage::task::DiskTask;
use crate::types::{NodeId, Now};

/// Why a message of another node was not acted upon, for the log.
#[derive(Debug)]
pub struct BadMessage(String);

/// The message is not acted upon.
pub fn bad<T>(why: impl ToString) -> Handled<T> {
    Err(BadMessage(why.to_string()))
}

impl BadMessage {
    pub fn why(&self) -> &str {
        &self.0
    }
}

/// What a handler of messages returns. What it did before the error stays done.
pub type Handled<T = ()> = Result<T, BadMessage>;

impl<E: ToString> From<E> for BadMessage {
    fn from(why: E) -> BadMessage {
        BadMessage(why.to_string())
    }
}

#[derive(Serialize, Deserialize)]
pub(in crate::node) struct Context {
    pub(in crate::node) setup: Setup,
    #[serde(skip, default = "crate::tape::no_log")]
    pub(in crate::node) log: Logger,
    pub(in crate::node) now: Now,
    /// The actions for the shell, in order.
    #[serde(skip)]
    pub(in crate::node) out: Vec<Action>,
    /// The replicated state, as far as this node has applied it, and its settings.
    pub(in crate::node) control: State,
    pub(in crate::node) settings: Settings,
    pub(in crate::node) raft: Consensus,
    pub(in crate::node) voter: Voter,
    pub(in crate::node) peers: Peers,
    pub(in crate::node) file: LocalFile,
    pub(in crate::node) acknowledged: Acknowledged,
    pub(in crate::node) losses: Losses,
    pub(in crate::node) damage: Damage,
    pub(in crate::node) jobs: Jobs,
    /// Free bytes on the disk when it was last checked; None if that is unknown.
    pub(in crate::node) free_bytes: Option<u64>,
    pub(in crate::node) own: Own,
}

/// State that only `Context` itself uses.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct Own {
    /// What the disk is doing.
    tasks: Tasks,
    /// Messages from this node to itself.
    loopback: VecDeque<FromUs>,
    /// There is news that other nodes wait for: the next heartbeat is sent early.
    beat_soon: bool,
    /// The controller must run again, if this node is the Raft leader.
    decide_soon: bool,
    /// When this process was asked to stop.
    leaving: Option<Now>,
    /// Why and when the disk has stopped this process, for the other nodes; None if it has not.
    stopped: Option<String>,
    /// None without TLS.
    certificate: Option<CertificateReport>,
    events: VecDeque<Event>,
    exited: bool,
    #[serde(skip)]
    end: Option<End>,
}

/// A message from this node to itself. Requests of its own clients to the master, and the answers, are not encoded.
#[derive(Serialize, Deserialize)]
pub(in crate::node) enum FromUs {
    Message(PeerMessage),
    Request(Request),
    Reply(Reply),
}

struct End {
    /// The number of actions before the end.
    after: usize,
    action: Action,
}

impl Context {
    /// Sends a message to a node. If it is this node, the message is handled in the same step, like any other.
    pub(in crate::node) fn send(&mut self, to: NodeId, kind: Kind) {
        let message = PeerMessage { kind: Some(kind) };
        if to == self.setup.id {
            self.own.loopback.push_back(FromUs::Message(message));
        } else {
            self.out.push(Action::Send { to, message });
        }
    }

    /// Sends a session's request to the master.
    pub(in crate::node) fn ask(&mut self, master: NodeId, request: Request) {
        match master == self.setup.id {
            true => self.own.loopback.push_back(FromUs::Request(request)),
            false => self.send(master, Kind::ClientRequest(requests::put_request(request))),
        }
    }

    pub(in crate::node) fn reply(&mut self, to: NodeId, reply: Reply) {
        match to == self.setup.id {
            true => self.own.loopback.push_back(FromUs::Reply(reply)),
            false => self.send(to, Kind::ClientReply(requests::put_reply(reply))),
        }
    }

    /// Logs that a message was refused. The sender repeats it if necessary.
    pub(in crate::node) fn note_refused(&self, from: NodeId, done: Handled) {
        if let Err(why) = done {
            slog::warn!(self.log, "refused a peer's message"; "from" => from.0, "why" => why.0);
        }
    }

    pub(in crate::node) fn next_from_us(&mut self) -> Option<FromUs> {
        self.own.loopback.pop_front()
    }

    /// Gives a task to the disk. Returns its number.
    pub(in crate::node) fn disk(&mut self, purpose: Purpose, work: DiskTask) -> u64 {
        let task = self.own.tasks.begin(purpose, &work, self.now);
        self.out.push(Action::Disk { task, work });
        task
    }

    /// The disk has finished a task, or failed. None: it belongs to nobody.
    pub(in crate::node) fn end_task(&mut self, task: u64) -> Option<Purpose> {
        self.own.tasks.end(task, self.now, self.setup.timing.disk_bytes_per_s_min)
    }

    /// Whether the disk still works on a task with such a purpose.
    pub(in crate::node) fn has_task(&self, is_it: impl Fn(&Purpose) -> bool) -> bool {
        self.own.tasks.has(is_it)
    }

    /// How long appends take, if that is worth a report.
    pub(in crate::node) fn slow_disk_ms(&self) -> Option<u64> {
        self.own.tasks.slow_ms(self.now).filter(|_| self.setup.timing.reports_times)
    }

    /// For how long the disk has been too slow.
    pub(in crate::node) fn disk_late_ms(&self) -> u64 {
        self.own.tasks.late_ms(self.now, self.setup.timing.disk_bytes_per_s_min)
    }

    /// Answers a request of an administrator or a tool. `request` is the shell's number for it.
    pub(in crate::node) fn answer_request(&mut self, request: u64, reply: AdminReply) {
        self.out.push(Action::AdminReply { request, reply });
    }

    pub(in crate::node) fn beat_soon(&mut self) {
        self.own.beat_soon = true;
    }

    pub(in crate::node) fn is_beat_soon(&self) -> bool {
        self.own.beat_soon
    }

    /// Lets the controller run in this step, if this node is the Raft leader.
    pub(in crate::node) fn decide_soon(&mut self) {
        self.own.decide_soon = true;
    }

    /// Whether the controller must run, once.
    pub(in crate::node) fn take_decide_soon(&mut self) -> bool {
        std::mem::take(&mut self.own.decide_soon)
    }

    /// An administrator or the system has asked this process to stop.
    pub(in crate::node) fn leave(&mut self) {
        self.own.leaving.get_or_insert(self.now);
    }

    pub(in crate::node) fn is_leaving(&self) -> bool {
        self.own.leaving.is_some()
    }

    /// Since when this process is to stop.
    pub(in crate::node) fn leaving_since(&self) -> Option<Now> {
        self.own.leaving
    }

    /// Why and when the disk has stopped this process, for the other nodes; None if it has not.
    pub(in crate::node) fn stopped(&self) -> Option<&str> {
        self.own.stopped.as_deref()
    }

    pub(in crate::node) fn on_certificate(&mut self, report: CertificateReport) {
        self.own.certificate = Some(report);
        self.beat_soon();
    }

    pub(in crate::node) fn certificate(&self) -> Option<&CertificateReport> {
        self.own.certificate.as_ref()
    }

    pub(in crate::node) fn beat_sent(&mut self) {
        self.own.beat_soon = false;
    }

    /// Emits an event for other machines (see `events`).
    pub(in crate::node) fn tell(&mut self, event: Event) {
        self.own.events.push_back(event);
    }

    pub(in crate::node) fn next_event(&mut self) -> Option<Event> {
        self.own.events.pop_front()
    }

    /// Ends this process. The shell logs the reason. Whatever the step requests after this is dropped.
    pub(in crate::node) fn exit(&mut self, reason: &str, failed: bool) {
        self.end_with(Action::Exit { reason: reason.to_string(), failed });
    }

    /// Ends this process, and starts the node again.
    pub(in crate::node) fn start_again(&mut self, reason: &str) {
        self.end_with(Action::StartAgain { reason: reason.to_string() });
    }

    fn end_with(&mut self, action: Action) {
        let first = !std::mem::replace(&mut self.own.exited, true);
        if first {
            self.own.end = Some(End { after: self.out.len(), action });
        }
    }

    pub(in crate::node) fn is_exited(&self) -> bool {
        self.own.exited
    }

    /// Drops the actions after `exit`, and returns the action that ends the process. None if it does not end.
    pub(in crate::node) fn ends(&mut self) -> Option<Action> {
        let End { after, action } = self.own.end.take()?;
        self.out.truncate(after);
        Some(action)
    }

    /// The task is never repeated: after a failed sync it is unknown what the disk has. The next start reads and
    /// verifies it.
    pub(in crate::node) fn on_disk_failed(&mut self, error: &DiskError) {
        if error.is_no_space() {
            let when = rfc3339(self.now.wall_us).unwrap_or_default();
            self.own.stopped = Some(format!("{error}; it stopped at {when}"));
        }
        self.exit(&format!("disk failed: {error}"), true);
    }

    /// Checks that no position is after the end of the current file.
    pub fn assert_frontiers(&self) {
        let tip = self.file.shelf.tip();
        assert!(
            self.file.shelf.cut() <= tip.seq
                && self.file.durable.seq <= tip.seq
                && self.file.committed <= tip.seq
                && self.acknowledged() <= tip.seq,
            "positions out of order: cut {} committed {} acknowledged {} durable {} tip {}",
            self.file.shelf.cut(),
            self.file.committed,
            self.acknowledged(),
            self.file.durable,
            tip
        );
    }

    /// Whether this node votes in Raft only. Its data file stays empty.
    pub fn is_witness(&self) -> bool {
        self.control.is_witness(self.setup.id)
    }

    /// Whether the peer was heard from recently, and its port does not refuse connections.
    pub fn is_heard(&self, peer: NodeId) -> bool {
        self.peers.health.peer_status(peer, self.setup.timing.silence_ms, self.now)
            == PeerStatus::Alive
    }

    /// Whether this node's file has the generation and the base that were elected last.
    pub fn is_current_file(&self) -> bool {
        !self.is_witness()
            && self.control.generation().is_some_and(|current| {
                (current.number, current.base_hash)
                    == (self.file.shelf.generation(), self.file.shelf.base_hash())
            })
    }
}
