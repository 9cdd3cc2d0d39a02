//! What all handlers of the core share during a step: the setup, the time, the parts of the node's state, and the list
//! of actions. The methods of `Context` only queue a handler's output: messages, disk tasks, events and the exit.

use std::collections::VecDeque;

use packmaster_proto::admin::AdminReply;
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;
use serde::{Deserialize, Serialize};
use slog::Logger;

use crate::clock::ClusterClockEstimator;
use crate::control::{Settings, State};
use crate::node::state::local_file::{AcknowledgedPosition, PendingDiskTasks};
use crate::node::state::members::UnconfirmedMembership;
use crate::node::state::stop::Shutdown;
use crate::node::state::{
    Action, Consensus, DamagedBlockTable, DiskTaskPurpose, Event, Jobs, LocalFile, Peers, Setup,
    UnreportedCutTails, Voter,
};
use crate::replication::requests::{self, ReplyEnvelope, RequestEnvelope};
use crate::storage::task::DiskTask;
use crate::types::{NodeId, Now};

/// Why a message of another node was not acted upon, for the log.
#[derive(Debug)]
pub struct BadMessage(String);

pub fn bad<T>(why: impl ToString) -> HandlerResult<T> {
    Err(BadMessage(why.to_string()))
}

impl BadMessage {
    pub fn why(&self) -> &str {
        &self.0
    }
}

/// The result of handling a message. What the handler did before an error is not undone.
pub type HandlerResult<T = ()> = Result<T, BadMessage>;

impl<E: ToString> From<E> for BadMessage {
    fn from(why: E) -> BadMessage {
        BadMessage(why.to_string())
    }
}

/// The state that all handlers share, and the actions that they queue for the shell.
#[derive(Serialize, Deserialize)]
pub struct Context {
    pub setup: Setup,
    #[serde(skip, default = "crate::replay_log::no_log")]
    pub log: Logger,
    /// The time of this step. Its wall time is that of the majority's clocks.
    pub now: Now,
    pub clock: ClusterClockEstimator,
    /// The actions for the shell, in order.
    #[serde(skip)]
    pub out: Vec<Action>,
    /// The replicated state, as far as this node has applied it, and its settings.
    pub control: State,
    pub settings: Settings,
    pub raft: Consensus,
    pub voter: Voter,
    pub peers: Peers,
    pub members: UnconfirmedMembership,
    pub file: LocalFile,
    pub acknowledged: AcknowledgedPosition,
    pub losses: UnreportedCutTails,
    pub damage: DamagedBlockTable,
    pub tasks: PendingDiskTasks,
    pub jobs: Jobs,
    pub archive: super::archive::ArchiveReportState,
    pub releases: super::way_back::PreRestoreReleaseRequest,
    pub stopping: Shutdown,
    pub own: ContextPendingWork,
}

/// State that only `Context` itself uses.
#[derive(Default, Serialize, Deserialize)]
pub struct ContextPendingWork {
    loopback: VecDeque<LoopbackMessage>,
    /// There is news that other nodes wait for: the next heartbeat is sent early.
    heartbeat_soon: bool,
    decide_soon: bool,
    events: VecDeque<Event>,
    exited: bool,
    #[serde(skip)]
    end: Option<PendingExit>,
}

/// A message from this node to itself. Requests of its own clients to the master, and the answers, are not encoded.
#[derive(Serialize, Deserialize)]
pub enum LoopbackMessage {
    Message(PeerMessage),
    Request(RequestEnvelope),
    Reply(ReplyEnvelope),
}

/// The action that makes this process exit, and its place among the queued actions.
struct PendingExit {
    after: usize,
    action: Action,
}

impl Context {
    /// Sends a message to a node. If it is this node, the message is handled in the same step, like any other.
    pub fn send(&mut self, to: NodeId, kind: Kind) {
        let message = PeerMessage { kind: Some(kind) };
        if to == self.setup.id {
            self.own.loopback.push_back(LoopbackMessage::Message(message));
        } else {
            self.out.push(Action::Send { to, message });
        }
    }

    pub fn ask(&mut self, master: NodeId, request: RequestEnvelope) {
        self.peers.flow_mut().on_request(self.now);
        if master == self.setup.id {
            self.own.loopback.push_back(LoopbackMessage::Request(request))
        } else {
            self.send(master, Kind::ClientRequest(requests::put_request(request)))
        }
    }

    pub fn reply(&mut self, to: NodeId, reply: ReplyEnvelope) {
        if to == self.setup.id {
            self.own.loopback.push_back(LoopbackMessage::Reply(reply))
        } else {
            self.send(to, Kind::ClientReply(requests::put_reply(reply)))
        }
    }

    /// Logs that a message was refused. The sender repeats it if necessary.
    pub fn note_refused(&self, from: NodeId, done: HandlerResult) {
        if let Err(why) = done {
            slog::warn!(self.log, "refused a peer's message"; "from" => from.0, "why" => why.0);
        }
    }

    pub fn next_loopback(&mut self) -> Option<LoopbackMessage> {
        self.own.loopback.pop_front()
    }

    /// Gives a task to the disk. Returns its number.
    pub fn disk(&mut self, purpose: DiskTaskPurpose, work: DiskTask) -> u64 {
        let task = self.tasks.begin(purpose, &work, self.now);
        self.out.push(Action::Disk { task, work });
        task
    }

    /// Answers a request of an administrator or a tool. `request` is the shell's number for it.
    pub fn answer_request(&mut self, request: u64, reply: AdminReply) {
        self.out.push(Action::AdminReply { request, reply });
    }

    pub fn heartbeat_soon(&mut self) {
        self.own.heartbeat_soon = true;
    }

    pub fn is_heartbeat_soon(&self) -> bool {
        self.own.heartbeat_soon
    }

    /// Lets the controller run in this step, if this node is the Raft leader.
    pub fn decide_soon(&mut self) {
        self.own.decide_soon = true;
    }

    pub fn take_decide_soon(&mut self) -> bool {
        std::mem::take(&mut self.own.decide_soon)
    }

    pub fn heartbeat_sent(&mut self) {
        self.own.heartbeat_soon = false;
    }

    /// Emits an event for other handlers (see `events`).
    pub fn emit(&mut self, event: Event) {
        self.own.events.push_back(event);
    }

    pub fn next_event(&mut self) -> Option<Event> {
        self.own.events.pop_front()
    }

    /// Makes this process exit. The shell logs the reason. Whatever the step requests after this is dropped.
    pub fn exit(&mut self, reason: &str, failed: bool) {
        self.end_with(Action::Exit { reason: reason.to_string(), failed });
    }

    pub fn start_again(&mut self, reason: &str) {
        self.end_with(Action::StartAgain { reason: reason.to_string() });
    }

    fn end_with(&mut self, action: Action) {
        if !self.own.exited {
            self.own.exited = true;
            self.own.end = Some(PendingExit { after: self.out.len(), action });
        }
    }

    pub fn is_exited(&self) -> bool {
        self.own.exited
    }

    /// Drops the actions queued after `exit`, and returns the action that ends the process; None without an exit.
    pub fn ends(&mut self) -> Option<Action> {
        let PendingExit { after, action } = self.own.end.take()?;
        self.out.truncate(after);
        Some(action)
    }

    /// Passes a large value to the shell, which drops it on another thread, since freeing it takes long.
    pub fn free(&mut self, large: impl Send + 'static) {
        self.out.push(Action::Free(Box::new(large)));
    }
}
