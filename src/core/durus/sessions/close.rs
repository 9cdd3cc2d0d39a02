//! The reasons for closing a connection. If a limit was exceeded, the reason names it.

use crate::durus::limits::{COMMAND_MAX, WAIT_MAX};
use crate::shelf::RecordError;
use crate::types::{Oid, Seq};

/// Why this node closes a client's connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The client has sent the command to disconnect.
    #[error("client said goodbye")]
    Goodbye,
    /// The client's input has ended, and nothing remains to be answered.
    #[error("client has closed its sending side, and all its commands are answered")]
    Finished,
    /// An administrator has drained this node.
    #[error("this node is drained: connect to another node")]
    Drained,
    /// This slave has had no space for commits that the client's next sync must show.
    #[error("the disk of this node is full, so it lacks commits: connect to another node")]
    DiskFull,
    /// The client's proxy was asked to stop.
    #[error("this proxy is stopping")]
    ProxyStops,
    /// The cluster has ended the enrollment of the client's proxy.
    #[error(
        "the cluster has forgotten this proxy: it was away for too long, or commits were discarded or lost"
    )]
    ProxyForgotten,
    /// The client's proxy reaches nodes, but none of its own cluster.
    #[error("this proxy reaches only nodes of another cluster: see packmaster proxy status")]
    ProxyInOtherCluster,
    /// This byte begins no Durus command.
    #[error("unknown command byte {0:#04x}")]
    UnknownCommand(u8),
    /// The client has announced this unsupported protocol version.
    #[error("client speaks protocol version {0}, we speak 1")]
    Version(u32),
    /// The client has sent `Q`, and `limits.allow_quit` is off.
    #[error("client asked the server to quit, which is not allowed here (limits.allow_quit)")]
    QuitNotAllowed,
    /// A write on a read-only listener. The protocol has no answer for it, and a conflict would cause endless retries.
    #[error("client tried to write, but this listener is read-only (listener.read_only)")]
    ReadOnly,
    /// The client has exceeded one of the [`Limits`](crate::durus::Limits).
    #[error("limits.{name} = {limit} exceeded: {what}")]
    Limit {
        /// The key in the section `limits` of the configuration.
        name: &'static str,
        /// The value of the limit.
        limit: u64,
        /// What the client did.
        what: String,
    },
    /// A commit's data cannot be parsed. Nothing of it is stored.
    #[error("malformed commit: {0}")]
    Malformed(MalformedCommitError),
    /// The master did not answer in time. The request may still have taken effect.
    #[error(
        "no answer from the master for {waited_ms} ms (limits.wait_max); outcome of {what} unknown"
    )]
    Unanswered {
        /// The kind of request.
        what: &'static str,
        /// How long the client has waited.
        waited_ms: u64,
    },
    /// A load needs a damaged block that was not repaired in time.
    #[error(
        "the requested data is damaged on this node's disk and was not repaired for {waited_ms} ms (limits.wait_max); \
         see packmaster status"
    )]
    Damaged {
        /// How long the client has waited.
        waited_ms: u64,
    },
    /// The client left a command incomplete for this many milliseconds.
    #[error("client stalled inside a command for {0} ms (limits.command_max)")]
    Stalled(u64),
    /// The master has refused a request for this reason.
    #[error("refused by the master: {0}")]
    Refused(String),
    /// The client may have seen transactions that were lost under durability `local`.
    #[error(
        "transactions after seq {after} that were acknowledged here are lost: mastership moved before a majority had \
         them, which durability local permits; this client may have seen them"
    )]
    Lost {
        /// The last transaction before the lost ones.
        after: Seq,
    },
    /// After a restore, the client may hold an object whose oid now belongs to a different object.
    #[error(
        "a restore has reassigned oids to their earlier objects, and this client may still cache newer objects with \
         those oids"
    )]
    Restored,
    /// The session holds an oid that belongs to another session now.
    #[error(
        "an oid of this session was given to another session while its node was disconnected, or a restore has brought \
         back its object"
    )]
    Revoked,
    /// The data file could not be read.
    #[error("read of the data file failed: {0}")]
    Read(String),
    /// The master's answer is invalid or does not fit the request.
    #[error("invalid answer from the master: {0}")]
    Answer(String),
}

impl CloseReason {
    pub(in crate::durus) fn limit_exceeded(
        name: &'static str,
        limit: u64,
        what: String,
    ) -> CloseReason {
        CloseReason::Limit { name, limit, what }
    }

    /// The key of the limit that was exceeded, if this is the reason.
    pub fn limit(&self) -> Option<&'static str> {
        match self {
            CloseReason::Limit { name, .. } => Some(name),
            CloseReason::Unanswered { .. } | CloseReason::Damaged { .. } => Some(WAIT_MAX),
            CloseReason::Stalled(_) => Some(COMMAND_MAX),
            _ => None,
        }
    }
}

/// What is wrong with a commit's data. Nothing of such a commit is stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedCommitError {
    #[error("data ends inside a record's header at byte {0}")]
    Header(usize),
    #[error("record at byte {offset} has length {len}, {remaining_bytes} bytes are left")]
    Length { offset: usize, len: u32, remaining_bytes: usize },
    #[error("record of oid {oid}: {why}")]
    Record { oid: Oid, why: RecordError },
    #[error("oid {0} twice in one commit")]
    Twice(Oid),
    #[error("commit without a record")]
    Empty,
}
