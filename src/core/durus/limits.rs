//! The limits for clients. Each limit is one row of a table. The row generates its field in [`Limits`], its default
//! and its metric, and in the server its key in `[limits]`, its check and its lines in the example configuration.

use serde::{Deserialize, Serialize};

use crate::parse;

/// Gives the table to the macro `$declare`, followed by any further tokens. A row is
/// `field [as key]: type = unit default, range;`, with the default as a configuration writes it. The row's
/// documentation is the comment in the example. Lengths and counts in the client protocol have 32 bits.
#[macro_export]
macro_rules! client_limits {
    ($declare:ident $($more:tt)*) => { $declare! {
    numbers {
        /// Number of Durus clients connected to this node at the same time. Each needs a file descriptor: see
        /// `ulimit -n`, or LimitNOFILE= in systemd.
        clients_max: usize = Count 4096, 1..=1 << 20;
        /// Size of the data of one commit (at most 1 GiB). A commit of 100 MiB keeps a node busy for about 0.2 s:
        /// consider timing.silence_ms before you raise this.
        transaction_bytes_max: u64 = Bytes "128 MiB", 1024..=$crate::durus::TRANSACTION_BYTES_MOST;
        /// Number of objects in one commit.
        objects_per_transaction_max: usize = Count 1000000, 1..=u32::MAX as u64;
        /// Size of one object's record in a commit.
        record_bytes_max: u64 = Bytes "128 MiB", 1024..=u32::MAX as u64;
        /// Number of objects in one bulk load.
        bulk_oids_max: u32 = Count 100000, 1..=u32::MAX as u64;
        /// Memory for one client: unprocessed input, answers that it has not read, and the lists of objects that it has
        /// loaded or that have changed since. A client that has about 4 MiB of unread answers gets no further ones
        /// until it reads them.
        session_bytes_max: u64 = Bytes "1 GiB", 1024..=1 << 62;
        /// The same for all clients of this node together, without answers and without commits that wait (see below).
        /// If it is exceeded, the client that uses the most memory is disconnected.
        clients_bytes_max: u64 = Bytes "2 GiB", 1024..=1 << 62;
        /// Input that a client may send in advance while an earlier command waits.
        input_buffered_bytes_max: u64 = Bytes "16 MiB", 1024..=1 << 62;
        /// Commits of all clients of this node that wait for the master.
        commits_waiting_bytes_max: u64 = Bytes "512 MiB", 1024..=1 << 62;
        /// Number of object ids that a client may reserve without using them.
        // A single command can ask for 255 oids.
        unused_oids_max: u64 = Count 1000000, 255..=1 << 62;
        /// How long a client may pause inside a command, or leave an answer unread. Idle clients are not disconnected.
        command_max_ms as command_max: u64 = Time "10s", 10..=365 * 86_400_000;
        /// Average number of bytes per second that a client must send during this time while it is inside a command. 0:
        /// one byte is enough.
        command_bytes_per_s_min: u64 = Bytes "1 KiB", 0..=u64::MAX;
        /// How long a command waits while there is no master with a majority, or while its data makes no progress. Then
        /// its client is disconnected, and does not learn whether its commit was stored.
        wait_max_ms as wait_max: u64 = Time "60s", 10..=365 * 86_400_000;
    }
    flags {
        /// Whether the Q command of a client (`durus -s --stop`) stops this node. Otherwise it only closes the
        /// connection.
        allow_quit = false;
    }
    $($more)*
    } };
}

macro_rules! declare {
    (
        numbers { $($(#[$help:meta])* $field:ident $(as $key:ident)?: $type:ty = $unit:ident $default:literal,
            $range:expr;)* }
        flags { $($(#[$flag_help:meta])* $flag:ident = $flag_default:literal;)* }
    ) => {
        /// The most that this node accepts from, or keeps for, one client or all clients.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub struct Limits {
            $($(#[$help])* pub $field: $type,)*
            $($(#[$flag_help])* pub $flag: bool,)*
        }

        impl Default for Limits {
            fn default() -> Limits {
                Limits { $($field: LimitUnit::$unit.read(stringify!($default)) as $type,)* $($flag: $flag_default,)* }
            }
        }

        impl Limits {
            /// All limits by key, as counts, bytes or seconds.
            pub fn by_key(&self) -> [(&'static str, f64); [$(LimitUnit::$unit),*].len()] {
                [$((
                    [$(stringify!($key),)? stringify!($field)][0],
                    LimitUnit::$unit.to_metric_value(self.$field as u64),
                )),*]
            }
        }
    };
}
client_limits!(declare);

impl Limits {
    /// The longest turn, and the longest wait for one. Other clients must not be disconnected meanwhile.
    pub(crate) fn turn_ms_max(&self) -> u64 {
        self.wait_max_ms / 2
    }
}

/// What a limit measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitUnit {
    /// A number of things.
    Count,
    /// A size, or bytes per second.
    Bytes,
    /// A duration. Its field and its range are in milliseconds.
    Time,
}

impl LimitUnit {
    /// The value of a row's default. Panics if that is not written in this unit.
    pub fn read(self, default: &str) -> u64 {
        let text = default.trim_matches('"');
        let value = match self {
            LimitUnit::Count => text.parse().ok(),
            LimitUnit::Bytes => parse::byte_size(text).ok(),
            LimitUnit::Time => parse::duration(text).ok().map(|time| time.as_millis() as u64),
        };
        value.expect("a default is written in the unit of its row")
    }

    fn to_metric_value(self, value: u64) -> f64 {
        value as f64 / if self == LimitUnit::Time { 1000.0 } else { 1.0 }
    }
}

/// What a listener allows its clients. The default is everything that the node's [`Limits`] allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerPolicy {
    /// A command that could change anything closes the connection.
    pub read_only: bool,
    /// If set, overrides the node's `transaction_bytes_max`.
    pub transaction_bytes_max: Option<u64>,
    /// If set, overrides the node's `bulk_oids_max`.
    pub bulk_oids_max: Option<u32>,
}

impl ListenerPolicy {
    /// The input limits for a client of this listener.
    pub(super) fn effective_limits(&self, node: &Limits) -> Limits {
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
pub(crate) const WAIT_MAX: &str = "wait_max";
