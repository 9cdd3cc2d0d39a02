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
use crate::delays::MASTER_GONE_MS;
use crate::node::state::io::ExitCause;
use crate::node::state::local_file::{AcknowledgedPosition, PendingDiskTasks};
use crate::node::state::loss_signs::LossSigns;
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

pub fn refuse<T>(why: impl ToString) -> HandlerResult<T> {
    Err(BadMessage(why.to_string()))
}

impl BadMessage {
    pub fn reason(&self) -> &str {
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
    #[serde(skip, default = "crate::replay_log::discarding_logger")]
    pub log: Logger,
    /// The time of this step. Its wall time is that of the majority's clocks.
    pub now: Now,
    pub clock: ClusterClockEstimator,
    /// The actions for the shell, in order.
    #[serde(skip)]
    pub actions: Vec<Action>,
    /// The replicated state, as far as this node has applied it, and its settings.
    pub control: State,
    pub settings: Settings,
    pub raft: Consensus,
    pub voter: Voter,
    pub peers: Peers,
    pub members: UnconfirmedMembership,
    pub file: LocalFile,
    pub acknowledged_position: AcknowledgedPosition,
    pub unreported_cut_tails: UnreportedCutTails,
    pub loss_signs: LossSigns,
    pub missing_commits: super::missing_commits::MissingCommits,
    pub pack_history: super::pack_history::PackHistory,
    pub memory: super::memory::ClusterMemory,
    pub damage: DamagedBlockTable,
    pub tasks: PendingDiskTasks,
    pub jobs: Jobs,
    pub archive: super::archive::ArchiveReportState,
    pub readers: super::readers::Readers,
    pub pre_restore_release: super::way_back::PreRestoreReleaseRequest,
    pub shutdown: Shutdown,
    pub pending_work: ContextPendingWork,
}

/// State that only `Context` itself uses.
#[derive(Default, Serialize, Deserialize)]
pub struct ContextPendingWork {
    loopback_messages: VecDeque<LoopbackMessage>,
    /// There is news that other nodes wait for: the next heartbeat is sent early.
    is_heartbeat_requested: bool,
    is_controller_run_requested: bool,
    events: VecDeque<Event>,
    has_exited: bool,
    #[serde(skip)]
    pending_exit: Option<PendingExit>,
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
    preceding_action_count: usize,
    action: Action,
}

impl Context {
    /// Sends a message to a node. If it is this node, the message is handled in the same step, like any other.
    pub fn send(&mut self, to: NodeId, kind: Kind) {
        let message = PeerMessage { kind: Some(kind) };
        if to == self.setup.id {
            self.pending_work.loopback_messages.push_back(LoopbackMessage::Message(message));
        } else {
            self.actions.push(Action::Send { to, message });
        }
    }

    pub fn send_request_to_master(&mut self, master: NodeId, request: RequestEnvelope) {
        self.peers.stall_detector_mut().on_request_to_master(self.now);
        if master == self.setup.id {
            self.pending_work.loopback_messages.push_back(LoopbackMessage::Request(request))
        } else {
            self.send_unless_gone(master, Kind::ClientRequest(requests::encode_request(request)))
        }
    }

    /// Sends a request or a registration, which its origin repeats until it is answered. While no election can replace
    /// a lost master, that would have no end. So nothing goes to a master that has long been silent.
    pub(crate) fn send_unless_gone(&mut self, master: NodeId, request: Kind) {
        let silent_ms =
            self.peers.health().peer(master).map(|peer| self.now.since_ms(peer.last_heard));
        let is_gone = master != self.setup.id && silent_ms.is_some_and(|ms| ms >= MASTER_GONE_MS);
        if !is_gone || mutant!(GoneMasterStillAsked) {
            self.send(master, request);
        }
    }

    pub fn send_master_reply(&mut self, to: NodeId, reply: ReplyEnvelope) {
        if to == self.setup.id {
            self.pending_work.loopback_messages.push_back(LoopbackMessage::Reply(reply))
        } else {
            self.send(to, Kind::ClientReply(requests::encode_reply(reply)))
        }
    }

    /// Logs that a message was refused. The sender repeats it if necessary.
    pub fn log_if_message_refused(&self, from: NodeId, done: HandlerResult) {
        if let Err(why) = done {
            slog::warn!(self.log, "refused a peer's message"; "from" => from.0, "why" => why.0);
        }
    }

    pub fn pop_loopback(&mut self) -> Option<LoopbackMessage> {
        self.pending_work.loopback_messages.pop_front()
    }

    /// Gives a task to the disk. Returns its number.
    pub fn queue_task(&mut self, purpose: DiskTaskPurpose, work: DiskTask) -> u64 {
        let task = self.tasks.register_task(purpose, &work, self.now);
        self.actions.push(Action::Disk { task, work });
        task
    }

    /// Answers a request of an administrator or a tool. `request` is the shell's number for it.
    pub fn answer_request(&mut self, request: u64, reply: AdminReply) {
        self.actions.push(Action::AdminReply { request, reply });
    }

    pub fn request_heartbeat(&mut self) {
        self.pending_work.is_heartbeat_requested = true;
    }

    pub fn is_heartbeat_requested(&self) -> bool {
        self.pending_work.is_heartbeat_requested
    }

    /// Lets the controller run in this step, if this node is the Raft leader.
    pub fn request_controller_run(&mut self) {
        self.pending_work.is_controller_run_requested = true;
    }

    pub fn take_controller_run_request(&mut self) -> bool {
        std::mem::take(&mut self.pending_work.is_controller_run_requested)
    }

    pub fn clear_heartbeat_request(&mut self) {
        self.pending_work.is_heartbeat_requested = false;
    }

    /// Emits an event for other handlers (see `events`).
    pub fn emit(&mut self, event: Event) {
        self.pending_work.events.push_back(event);
    }

    pub fn pop_event(&mut self) -> Option<Event> {
        self.pending_work.events.pop_front()
    }

    /// Makes this process exit. The shell logs the reason. Whatever the step requests after this is dropped.
    pub fn exit(&mut self, reason: &str, cause: ExitCause) {
        self.schedule_exit(Action::Exit { reason: reason.to_string(), cause });
    }

    pub fn fail(&mut self, reason: &str) {
        self.exit(reason, ExitCause::Failed);
    }

    pub fn exit_and_restart(&mut self, reason: &str) {
        self.schedule_exit(Action::StartAgain { reason: reason.to_string() });
    }

    fn schedule_exit(&mut self, action: Action) {
        if !self.pending_work.has_exited {
            self.pending_work.has_exited = true;
            self.pending_work.pending_exit =
                Some(PendingExit { preceding_action_count: self.actions.len(), action });
        }
    }

    pub fn has_exited(&self) -> bool {
        self.pending_work.has_exited
    }

    /// Drops the actions queued after `exit`, and returns the action that ends the process; None without an exit.
    pub fn take_exit_action(&mut self) -> Option<Action> {
        let exit = self.pending_work.pending_exit.take()?;
        self.actions.truncate(exit.preceding_action_count);
        Some(exit.action)
    }

    /// Passes a large value to the shell, which drops it on another thread, since freeing it takes long.
    pub fn drop_on_other_thread(&mut self, large: impl Send + 'static) {
        self.actions.push(Action::Free(Box::new(large)));
    }
}
