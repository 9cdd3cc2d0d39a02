//! The inputs and actions of the core. A proxy's core uses only the variants for clients, links and administrators.

use bytes::Bytes;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{
    CertificateReport, EnrolmentReport, Lane, Member, OddityKind, PeerMessage, RaftRecord,
};
use packmaster_proto::proxy::{LinkMessage, link_message};
use packmaster_proto::replication::ClientReply;
use packmaster_proto::replication::client_reply::Answer;
use packmaster_proto::replication::client_request::Ask;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::durus::{ListenerPolicy, SessionAction};
use crate::pack;
use crate::shelf::{UncachedReadRequest, UncachedReadResult};
use crate::storage::DiskError;
use crate::storage::task::{DiskTask, DiskTaskResult};
use crate::types::{ConnId, LinkId, NodeId};

/// A node answers no further load while this many bytes of records are in flight.
pub(crate) const LOADED_WINDOW_BYTES: u64 = 8 << 20;
/// Greatest number of unanswered loads at a node.
pub(crate) const LOADS_MAX: usize = 256;

/// Something that has happened outside the core.
#[derive(Serialize, Deserialize)]
pub enum Input {
    /// The deadline has passed.
    Tick,
    /// A message from a peer. `from_disk` is the disk's uuid from the hello of the connection on which it arrived.
    Peer {
        /// The member that sent the message.
        from: NodeId,
        /// Shows whether the sender still has the disk that the cluster knows.
        from_disk: [u8; 16],
        /// Decoded, but its content is not checked yet.
        message: PeerMessage,
    },
    /// This node's control connection to the peer is open.
    PeerUp {
        /// The member at the other end.
        peer: NodeId,
    },
    /// The connection was closed, or could not be opened again.
    PeerDown {
        /// The member at the other end.
        peer: NodeId,
        /// The peer's port refuses connections, so its process is gone.
        refused: bool,
    },
    /// Like `PeerDown`, but the peer's port has accepted the connection, so a process runs there. TLS or the hello has
    /// failed.
    PeerUnusable {
        /// The member at the other end.
        peer: NodeId,
    },
    /// Something unusual about a peer that administrators should know. An empty text means that it has ended.
    PeerOdd {
        /// The member that this is about.
        peer: NodeId,
        /// The category under which the status shows it.
        kind: OddityKind,
        /// The description, for people.
        what: String,
    },
    /// The certificate that this node shows to others.
    Certificate(CertificateReport),
    /// A node that is not a member wants to connect, and describes itself.
    Newcomer {
        /// Its id, name and addresses, from its hello.
        member: Member,
        /// The greatest id that a member ever had, as that node knows; 0 if it has no state of a cluster.
        last_node: u64,
    },
    /// A proxy was refused for its version.
    ProxyRefused {
        /// Who it is, as a link would name it.
        name: String,
        /// Its version, fit for a message.
        version: String,
    },
    /// A process wants to connect as a member, and reports that this member has moved. Its connection was refused.
    Moved {
        /// The member that it claims to be.
        node: NodeId,
        /// The disk's uuid from its hello.
        disk: [u8; 16],
        /// Its new address, HOST:PORT.
        peer: String,
        /// Its certificate proves that it is this member.
        certified: bool,
    },
    /// A peer has reported the members that it knows.
    MembersTold {
        /// The members, with their addresses.
        members: Vec<Member>,
        /// The greatest id that a member ever had; 0 if the peer has no state of a cluster.
        last_node: u64,
    },
    /// A Durus client has connected.
    ClientOpened {
        /// The shell's number for the connection, which all further inputs and actions use.
        conn: ConnId,
        /// The access that the client's listener allows.
        access: ListenerPolicy,
    },
    /// Bytes have arrived from a client.
    ClientData {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
        /// Any part of the stream: it may begin and end inside a command.
        bytes: Bytes,
    },
    /// Answers `Action::ClientDrain`.
    ClientDrained {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
    },
    /// The client has closed its sending side. It may still read, or be gone; that shows when something is sent to it.
    ClientFinished {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
    },
    /// A client's connection is gone.
    ClientClosed {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
    },
    /// Answers `Action::Prefetch`.
    Prefetched {
        /// The client that waits for the objects.
        conn: ConnId,
        /// What the other thread has read.
        read: UncachedReadResult,
    },
    /// A request of an administrator or a tool.
    Admin {
        /// The shell's number for the request, which comes back in `Action::AdminReply`.
        request: u64,
        /// What is asked, and by whom.
        message: AdminRequest,
    },
    /// Answers `Action::Disk`.
    DiskDone {
        /// The number from the action.
        task: u64,
        /// `Ok` means that the change is durable.
        result: Result<DiskTaskResult, DiskError>,
    },
    /// Answers `Action::RaftPersist`.
    RaftDone {
        /// The number from the action.
        number: u64,
        /// `Ok` means that the record is durable.
        result: Result<(), DiskError>,
    },
    /// Answers `Action::RaftLook`: whether the Raft log's files had to be put back under their names.
    RaftLooked {
        /// True if they were put back.
        result: Result<bool, DiskError>,
    },
    /// A job has done some steps and continues.
    JobProgress {
        /// The number from the action.
        job: u64,
        /// The estimated progress, for the status.
        permille: u32,
        /// Bytes read and written so far.
        moved: u64,
    },
    /// Answers `Action::Job`.
    JobDone {
        /// The number from the action.
        job: u64,
        /// The job's outcome. A job that has failed has removed what it wrote.
        result: Result<pack::JobOutcome, pack::JobError>,
    },
    /// Hand over the mastership if this node is master, and then exit.
    Stop,
    /// A proxy and a node are connected.
    LinkOpened {
        /// The shell's number for the connection.
        link: LinkId,
        /// The other side: for a proxy, an address from its list; for a node, what the connection proves about the
        /// proxy.
        peer: String,
        /// The proxy and the node are on the same host.
        is_local: bool,
    },
    /// A message from the other side of a link.
    Link {
        /// The link, from `LinkOpened`.
        link: LinkId,
        /// Decoded, but its content is not checked yet.
        message: Box<LinkMessage>,
    },
    /// Proxy only: `true` pauses the sessions for a handover (answered by `Action::StartAgain`), `false` resumes them.
    Hold(bool),
    /// A link is gone.
    LinkClosed {
        /// The link, from `LinkOpened`.
        link: LinkId,
    },
    /// What this node knows of the cluster's own certificate authority (CA).
    Enrolment(EnrolmentReport),
    /// A Unix socket that new clients cannot reach, with the reason. Empty when there is none any more.
    LostSocket(String),
}

/// Why a process exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// It was asked to.
    Stopped,
    /// The node is no longer a member.
    Removed,
    /// It cannot continue.
    Failed,
}

/// Something that the shell must do.
pub enum Action {
    /// Send a message to a peer. It may be lost.
    Send {
        /// The member that receives the message.
        to: NodeId,
        /// Its content decides which connection carries it ([`lane`]).
        message: PeerMessage,
    },
    /// From now on, keep connections to these members, and accept theirs.
    Connect {
        /// The members, with their addresses.
        members: Vec<Member>,
        /// Distinguishes this cluster from others with the same name; empty before its first election.
        origin: Bytes,
        /// The greatest id that a member ever had; 0 while this node has no state of the cluster.
        last_node: u64,
    },
    /// Write to a client, after everything that was sent to it before.
    ClientSend {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
        /// Answers in the Durus protocol, or a part of one.
        bytes: Bytes,
    },
    /// Whether to read more from the client. Data that was already read may still arrive.
    ClientRead {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
        /// False pauses reading, true resumes it.
        on: bool,
    },
    /// Answer with `ClientDrained` as soon as everything is written that was sent to the client before this, unless it
    /// disconnects.
    ClientDrain {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
    },
    /// End a client's connection.
    ClientClose {
        /// The connection, from `ClientOpened`.
        conn: ConnId,
        /// For the log.
        reason: String,
        /// The key of the limit that was exceeded, if this is the reason.
        limit: Option<&'static str>,
    },
    /// Read objects from the disk that a client needs. Any thread may do this, in any order. Answered by `Prefetched`.
    Prefetch {
        /// The client that waits for the objects.
        conn: ConnId,
        /// Which records to read, and from which file.
        read: UncachedReadRequest,
    },
    /// Send a message between a proxy and a node. It is lost only together with the link.
    LinkSend {
        /// The link, from `LinkOpened`.
        link: LinkId,
        /// The message, which arrives after all earlier ones on the link.
        message: Box<LinkMessage>,
    },
    /// End a link.
    LinkClose {
        /// The link, from `LinkOpened`.
        link: LinkId,
        /// For the log.
        reason: String,
    },
    /// Answers `Input::Admin`.
    AdminReply {
        /// The number from the input.
        request: u64,
        /// To be sent to the administrator as it is.
        reply: AdminReply,
    },
    /// Run a disk task. One thread runs all of them, in order. Answered by `DiskDone`.
    Disk {
        /// The core's number for the task, which the answer repeats.
        task: u64,
        /// The change to make durable.
        work: DiskTask,
    },
    /// Write a Raft record. Another thread writes all of them, in order. Answered by `RaftDone`.
    RaftPersist {
        /// The core's number for the record, which the answer repeats.
        number: u64,
        /// To be appended to the Raft log and synced.
        record: RaftRecord,
    },
    /// Check that the Raft log still exists under its names, on the thread that writes it. Answered by `RaftLooked`.
    RaftLook,
    /// Run the job on a thread of its own. Answered by `JobDone`, unless it is cancelled. A job that fails or is
    /// cancelled removes what it has written.
    Job {
        /// The core's number for the job, which the answer repeats.
        job: u64,
        /// To be called in steps until it is done.
        work: pack::Job,
    },
    /// Stop a job whose result is no longer needed.
    CancelJob {
        /// The number from `Action::Job`.
        job: u64,
    },
    /// From now on, all jobs keep to these rates for reading and writing (`pack::JobRateLimiter`).
    JobRates(pack::JobRateLimits),
    /// Drop this value on another thread. Freeing an index of millions of objects takes longer than a step may.
    Free(Box<dyn Send>),
    /// Exit the process, and log the reason.
    Exit {
        /// For the log.
        reason: String,
        /// Decides the exit status.
        cause: ExitCause,
    },
    /// Like `Exit`, but then start the node again.
    StartAgain {
        /// For the log.
        reason: String,
    },
}

/// When the core polls its handlers after an input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PollTiming {
    /// At the end of this step.
    Now,
    /// At the end of a later step of the same round. So the commits of a round share one append for each slave, and its
    /// finished writes share one acknowledgement.
    Later,
}

impl Input {
    /// Returns when to poll the handlers after this input, if `next` is the following input of this round. Only the
    /// traffic of loads and commits shares a poll. Every other input finds the handlers up to date, and has its effects
    /// at once.
    pub fn poll_before(&self, next: Option<&Input>) -> PollTiming {
        if self.is_load_or_commit_traffic() && next.is_some_and(Input::is_load_or_commit_traffic) {
            PollTiming::Later
        } else {
            PollTiming::Now
        }
    }

    fn is_load_or_commit_traffic(&self) -> bool {
        let kind = match self {
            Input::ClientData { .. } | Input::DiskDone { result: Ok(_), .. } => return true,
            Input::Peer { message, .. } => &message.kind,
            _ => return false,
        };
        matches!(kind, Some(Kind::Append(_) | Kind::AppendReply(_)))
            || matches!(kind, Some(Kind::ClientRequest(_) | Kind::ClientReply(_)))
            || matches!(kind, Some(Kind::Confirm(_) | Kind::ConfirmReply(_)))
    }
}

impl Action {
    /// Converts a session's action for the client's socket. Any other action is returned as the error.
    pub(crate) fn from_session_action(action: SessionAction) -> Result<Action, SessionAction> {
        Ok(match action {
            SessionAction::Send { conn, bytes } => Action::ClientSend { conn, bytes },
            SessionAction::Read { conn, is_enabled: on } => Action::ClientRead { conn, on },
            SessionAction::Drain { conn } => Action::ClientDrain { conn },
            SessionAction::Close { conn, reason } => {
                Action::ClientClose { conn, reason: reason.to_string(), limit: reason.limit() }
            }
            other => return Err(other),
        })
    }

    pub(crate) fn link_send(link: LinkId, incarnation: u64, kind: link_message::Kind) -> Action {
        Action::LinkSend {
            link,
            message: Box::new(LinkMessage { incarnation, arrival: None, kind: Some(kind) }),
        }
    }
}

/// All lanes, in the order of their numbers.
pub const LANES: [Lane; 4] = [Lane::Control, Lane::Live, Lane::Bulk, Lane::Requests];

/// A commit whose request is longer than this many bytes is sent on the lane of the appends.
pub const SMALL_COMMIT_BYTES_MAX: u64 = 64 << 10;

/// The connection that carries the message. A heartbeat never waits behind a file, and a read never behind a
/// transaction: a sync is a small request, a round of confirmations and a small answer. An acknowledgement does not
/// wait behind a large commit of the slave's client. Otherwise, if only one slave is left, no commit could be
/// acknowledged in that time.
///
/// Messages only keep their order on the same lane. Between the lanes:
///
/// * A node sends requests after it has received the answer to its registration, so they cannot overtake that.
/// * Later messages of a session can overtake its large commit. This can only be the end of the session
///   (`FreeSession`). Then its oids belong to no session or to another one, and the commit is checked accordingly. A
///   second copy of the commit can arrive during the session's next commit reservation, and end that; nothing depends
///   on a reservation (`durus::ReservationQueue`).
/// * The question what became of a large commit (`again`) must not overtake the commit, so both use the same lane.
/// * An answer can arrive before the appends that it refers to. Sessions wait until these are applied. The answer that
///   a commit is stored always needs an append with the new committed position, so both leave in one write.
///
/// `small_max` is [`SMALL_COMMIT_BYTES_MAX`], except in the simulator.
pub fn lane(message: &PeerMessage, small_max: u64) -> Lane {
    match &message.kind {
        Some(Kind::Append(_) | Kind::CommonPoint(_)) => Lane::Live,
        Some(Kind::ClientReply(ClientReply { answer: Some(Answer::CommittedSeq(_)), .. })) => {
            Lane::Live
        }
        Some(Kind::ClientRequest(request)) => match &request.ask {
            Some(Ask::Commit(commit))
                if commit.again || request.encoded_len() as u64 > small_max =>
            {
                Lane::Live
            }
            _ => Lane::Requests,
        },
        Some(Kind::Keepalive(keepalive)) => keepalive.lane(),
        Some(Kind::Pulse(pulse)) if pulse.asks || pulse.answers => Lane::Requests,
        Some(
            Kind::AppendReply(_)
            | Kind::Confirm(_)
            | Kind::ConfirmReply(_)
            | Kind::Register(_)
            | Kind::RegisterReply(_)
            | Kind::ClientReply(_),
        ) => Lane::Requests,
        Some(
            Kind::Pulse(_)
            | Kind::Probe(_)
            | Kind::ProbeReply(_)
            | Kind::Fetch(_)
            | Kind::FetchReply(_)
            | Kind::BlockListRequest(_)
            | Kind::BlockList(_)
            | Kind::CompareRequest(_)
            | Kind::CompareReply(_)
            | Kind::RepairRequest(_)
            | Kind::RepairReply(_),
        ) => Lane::Bulk,
        _ => Lane::Control,
    }
}

/// Whether this is a message that a master sends because of client activity.
pub fn is_caused_by_clients(message: &PeerMessage) -> bool {
    matches!(message.kind, Some(Kind::Append(_) | Kind::Confirm(_) | Kind::ClientReply(_)))
}

#[cfg(test)]
mod tests {
    use packmaster_proto::replication as pb;

    use super::*;

    fn request(ask: Ask) -> Kind {
        Kind::ClientRequest(pb::ClientRequest { ask: Some(ask), ..Default::default() })
    }

    fn commit(bytes: u64) -> pb::Commit {
        let record = pb::ObjectRecord { oid: 1, record: vec![7; bytes as usize].into() };
        pb::Commit { records: vec![record], ..Default::default() }
    }

    /// On one connection, small requests and confirmations of reads would wait behind large commits.
    #[test]
    fn reads_and_acknowledgements_never_wait_behind_a_transaction() {
        let max = SMALL_COMMIT_BYTES_MAX;
        let again = pb::Commit { again: true, ..Default::default() };
        let turn = pb::Reserve { touched: vec![7; max as usize].into(), ..Default::default() };
        let cases = [
            (request(Ask::Sync(pb::Sync::default())), Lane::Requests),
            (Kind::Confirm(pb::Confirm::default()), Lane::Requests),
            (Kind::ConfirmReply(pb::ConfirmReply::default()), Lane::Requests),
            (Kind::ClientReply(pb::ClientReply::default()), Lane::Requests),
            (Kind::Register(pb::Register::default()), Lane::Requests),
            (Kind::RegisterReply(pb::RegisterReply::default()), Lane::Requests),
            (request(Ask::Commit(commit(max - 1000))), Lane::Requests),
            // Its order among the other requests of the session matters, and it is rarely long.
            (request(Ask::Reserve(turn)), Lane::Requests),
            (request(Ask::Commit(commit(max))), Lane::Live),
            // It must arrive after the commit that it asks about.
            (request(Ask::Commit(again)), Lane::Live),
            (Kind::Append(pb::Append::default()), Lane::Live),
            (Kind::AppendReply(pb::AppendReply::default()), Lane::Requests),
            (Kind::Fetch(pb::Fetch::default()), Lane::Bulk),
            (Kind::RepairRequest(pb::RepairRequest::default()), Lane::Bulk),
            (Kind::RepairReply(pb::RepairReply::default()), Lane::Bulk),
            (Kind::Beat(Default::default()), Lane::Control),
        ];
        for (kind, wanted) in cases {
            let message = PeerMessage { kind: Some(kind) };
            assert_eq!(lane(&message, max), wanted, "{:.200}", format!("{message:?}"));
        }
        assert!(LANES.iter().enumerate().all(|(number, lane)| *lane as usize == number));
    }
}
