//! The limits for clients, and the reasons for closing a connection. If a limit was exceeded, the reason names it.

use serde::{Deserialize, Serialize};

use crate::shelf::RecordError;
use crate::types::{Oid, Seq};

/// The most that this node accepts from, or keeps for, one client or all clients. `[limits]` in the
/// configuration has a key for each field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Client connections to this node.
    pub clients_max: usize,
    /// Bytes of data in one commit.
    pub transaction_bytes_max: u64,
    /// Objects in one commit.
    pub objects_per_transaction_max: usize,
    /// Bytes of one object record, as stored in the file.
    pub record_bytes_max: u64,
    /// Oids in one bulk load.
    pub bulk_oids_max: u32,
    /// Bytes of memory for one client: its unprocessed input, the set of objects that it may have read, the changes
    /// that it has not been told of, and answers that it has not taken. The session pauses while the unsent answers
    /// exceed 4 MiB, or leave no space for another record.
    pub session_bytes_max: u64,
    /// The same for all clients together, without answers and without commits that wait for the master (see
    /// `commits_waiting_bytes_max`). If it is exceeded, the client that uses most is disconnected.
    pub clients_bytes_max: u64,
    /// Bytes that a client may send ahead while its earlier command waits for the master. While a command waits for its
    /// next share of work on this node, nothing more is read from the client.
    pub input_buffered_bytes_max: u64,
    /// Bytes of all commits of this node that wait for the master.
    pub commits_waiting_bytes_max: u64,
    /// Unused oids of one session. At the limit, a session is given the oids of its refused commits again.
    pub unused_oids_max: u64,
    /// Milliseconds that a client may pause inside a command, or take nothing of an answer.
    pub command_max_ms: u64,
    /// Bytes per second that a client must send on average while a command is incomplete, measured over
    /// `command_max_ms`.
    pub command_bytes_per_s_min: u64,
    /// Milliseconds that a command may wait for the master. Then the client is disconnected, and the outcome is
    /// unknown.
    pub wait_max_ms: u64,
    /// Whether `Q` stops the server; if not, it closes the connection.
    pub allow_quit: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            clients_max: 4096,
            transaction_bytes_max: 128 << 20,
            objects_per_transaction_max: 1_000_000,
            record_bytes_max: 128 << 20,
            bulk_oids_max: 100_000,
            session_bytes_max: 1 << 30,
            clients_bytes_max: 2 << 30,
            input_buffered_bytes_max: 16 << 20,
            commits_waiting_bytes_max: 512 << 20,
            unused_oids_max: 1_000_000,
            command_max_ms: 10_000,
            command_bytes_per_s_min: 1 << 10,
            wait_max_ms: 60_000,
            allow_quit: false,
        }
    }
}

impl Limits {
    /// The longest commit reservation, and the longest wait for one. Other clients must not be disconnected meanwhile.
    pub(crate) fn reservation_ms_max(&self) -> u64 {
        self.wait_max_ms / 2
    }

    /// All limits by key, as counts, bytes or seconds.
    pub fn by_key(&self) -> [(&'static str, f64); 13] {
        [
            ("clients_max", self.clients_max as f64),
            ("transaction_bytes_max", self.transaction_bytes_max as f64),
            ("objects_per_transaction_max", self.objects_per_transaction_max as f64),
            ("record_bytes_max", self.record_bytes_max as f64),
            ("bulk_oids_max", f64::from(self.bulk_oids_max)),
            ("session_bytes_max", self.session_bytes_max as f64),
            ("clients_bytes_max", self.clients_bytes_max as f64),
            ("input_buffered_bytes_max", self.input_buffered_bytes_max as f64),
            ("commits_waiting_bytes_max", self.commits_waiting_bytes_max as f64),
            ("unused_oids_max", self.unused_oids_max as f64),
            (COMMAND_MAX, self.command_max_ms as f64 / 1000.0),
            ("command_bytes_per_s_min", self.command_bytes_per_s_min as f64),
            (WAIT_MAX, self.wait_max_ms as f64 / 1000.0),
        ]
    }
}

/// What a listener allows its clients. The default is everything that the node's [`Limits`] allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// A command that could change anything closes the connection.
    pub read_only: bool,
    /// In place of the node's limit.
    pub transaction_bytes_max: Option<u64>,
    /// In place of the node's limit.
    pub bulk_oids_max: Option<u32>,
}

impl Access {
    /// The limits for the input of such a client.
    pub(super) fn limits(&self, node: &Limits) -> Limits {
        Limits {
            transaction_bytes_max: self.transaction_bytes_max.unwrap_or(node.transaction_bytes_max),
            bulk_oids_max: self.bulk_oids_max.unwrap_or(node.bulk_oids_max),
            ..*node
        }
    }
}

/// Upper bound for `transaction_bytes_max`: a commit is sent in one message, and the length of messages is limited.
pub const TRANSACTION_BYTES_MOST: u64 = 1 << 30;

/// Key of `Limits::command_max_ms` in the configuration, where it is a duration.
pub const COMMAND_MAX: &str = "command_max";
/// Key of `Limits::wait_max_ms` in the configuration, where it is a duration.
pub const WAIT_MAX: &str = "wait_max";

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
    /// The client's proxy was asked to stop.
    #[error("this proxy stops")]
    ProxyStops,
    /// The cluster has ended the enrollment of the client's proxy.
    #[error(
        "the cluster has forgotten this proxy: it was away for too long, or commits were given up or lost"
    )]
    ProxyForgotten,
    /// The client's proxy reaches nodes, but none of its own cluster.
    #[error("this proxy reaches only another cluster: see packmaster proxy status")]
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
    /// The protocol has no answer for this. A conflict would make the client try again for ever.
    #[error("client tried to write, but this listener is read-only (listener.read_only)")]
    ReadOnly,
    /// The client has exceeded one of the [`Limits`].
    #[error("limits.{name} = {limit} exceeded: {what}")]
    Limit {
        /// The key in the section `limits` of the configuration.
        name: &'static str,
        /// Its value.
        limit: u64,
        /// What the client did.
        what: String,
    },
    /// A commit's data cannot be parsed. Nothing of it is stored.
    #[error("malformed commit: {0}")]
    Malformed(Malformed),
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
         see packmaster ctl status"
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
        "transactions after seq {after} that were acknowledged here are lost: mastership moved before a majority had them, which \
         durability local permits; this client may have seen them"
    )]
    Lost {
        /// The last transaction before the lost ones.
        after: Seq,
    },
    /// The session holds an oid that belongs to another session now.
    #[error("an oid of this session was given to another session while its node was disconnected")]
    Revoked,
    /// The data file could not be read.
    #[error("read of the data file failed: {0}")]
    Read(String),
    /// The master's answer is invalid or does not fit the request.
    #[error("invalid answer from the master: {0}")]
    Answer(String),
}

impl CloseReason {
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
pub enum Malformed {
    #[error("data ends inside a record's header at byte {0}")]
    Header(usize),
    #[error("record at byte {at} has length {len}, {left} bytes are left")]
    Length { at: usize, len: u32, left: usize },
    #[error("record of oid {oid}: {why}")]
    Record { oid: Oid, why: RecordError },
    #[error("oid {0} twice in one commit")]
    Twice(Oid),
    #[error("commit without a record")]
    Empty,
}
