//! The table `[limits]`: its keys, their checks, and the example configuration, which lists them. The rows for clients
//! are in the core (`durus/limits.rs`, which explains a row); those of the node itself are here.

use std::ops::RangeInclusive;

use packmaster_core::durus::{self, LimitUnit};
use serde::{Deserialize, Serialize};

use super::check::bad_key;
use super::{ByteSize, ConfigError, DurationValue};

type Result<T> = std::result::Result<T, ConfigError>;

/// For each unit, the type of a value as it is written, and the number in it.
macro_rules! written {
    (Count) => {
        u64
    };
    (Bytes) => {
        ByteSize
    };
    (Time) => {
        DurationValue
    };
    (Count $given:expr) => {
        $given
    };
    (Bytes $given:expr) => {
        $given.map(|size| size.0)
    };
    (Time $given:expr) => {
        $given.map(|span| u64::try_from(span.0.as_millis()).unwrap_or(u64::MAX))
    };
}

macro_rules! declare {
    // A row's key is the name of its field, unless the row has another one.
    (numbers { $($(#[doc = $help:literal])* $field:ident $(as $key:ident)?: $type:ty = $unit:ident $default:literal,
        $range:expr;)* }
     $($rest:tt)*) => {
        declare! { { $([$($help)*] [$($key)? $field] $field $type, $unit $default $range;)* } $($rest)* }
    };
    ({ $([$($help:literal)*] [$key:ident $($unused:ident)?] $field:ident $type:ty,
        $unit:ident $default:literal $range:expr;)* }
     flags { $($(#[doc = $flag_help:literal])* $flag:ident = $flag_default:literal;)* }
     node { $($(#[doc = $own_help:literal])* $own:ident: $own_type:ty = $own_unit:ident $own_default:literal,
              $own_range:expr $(, or $off:literal)?;)* }) => {
        #[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
        #[serde(deny_unknown_fields)]
        #[serde(expecting = "a table, such as [limits] with clients_max = 100")]
        pub struct RawLimits {
            $(pub $key: Option<written!($unit)>,)*
            $(pub $flag: Option<bool>,)*
            $(pub $own: Option<written!($own_unit)>,)*
        }

        #[derive(Clone, Debug, PartialEq)]
        pub struct Limits {
            /// Limits for Durus clients.
            pub clients: durus::Limits,
            $($(#[doc = $own_help])* pub $own: $own_type,)*
        }

        fn check_ranges(raw: RawLimits) -> Result<Limits> {
            let clients = durus::Limits {
                $($field: limit_or_default(stringify!($key), written!($unit raw.$key), LimitUnit::$unit,
                    stringify!($default), $range)? as $type,)*
                $($flag: raw.$flag.unwrap_or($flag_default),)*
            };
            Ok(Limits { clients, $($own: match written!($own_unit raw.$own) {
                $(Some($off) => $off,)?
                given => limit_or_default(stringify!($own), given, LimitUnit::$own_unit, stringify!($own_default),
                    $own_range)? as $own_type,
            },)* })
        }

        /// A complete configuration with comments, as `packmaster config example` prints it.
        pub const EXAMPLE: &str = concat!(
            include_str!("example.toml"),
            $($("#", $help, "\n",)* "# ", stringify!($key), " = ", stringify!($default), "\n",)*
            $($("#", $flag_help, "\n",)* "# ", stringify!($flag), " = ", $flag_default, "\n",)*
            $($("#", $own_help, "\n",)* "# ", stringify!($own), " = ", stringify!($own_default), "\n",)*
            include_str!("example_end.toml"),
        );
    };
}

packmaster_core::client_limits! { declare node {
    /// Data that may wait for one connection to another node: at least one and a half times commits_waiting_bytes_max.
    peer_queue_bytes_max: usize = Bytes "1 GiB", 1 << 20..=1 << 62;
    /// Bytes per second for fetching a packed file from other nodes, when this node cannot build it. 0: no limit.
    /// Commits use separate connections and have priority in any case.
    fetch_bytes_per_s_max: u64 = Bytes 0, 0..=u64::MAX;
    /// Memory for the flight recorder (packmaster ctl record); 0 switches it off.
    recording_bytes_max: usize = Bytes "16 MiB", 1 << 20..=1 << 30, or 0;
    /// Memory for the records of recently loaded objects, at most 1 GiB. With 0, every load reads the file.
    record_cache_bytes_max: usize = Bytes "32 MiB", 0..=1 << 30;
} }

pub(super) fn check_limits(raw: RawLimits, members: usize) -> Result<Limits> {
    let is_record_given = raw.record_bytes_max.is_some();
    let mut limits = check_ranges(raw)?;
    if !is_record_given {
        let durus::Limits { record_bytes_max, transaction_bytes_max, .. } = &mut limits.clients;
        *record_bytes_max = (*record_bytes_max).min(*transaction_bytes_max);
    }
    check_limits_consistent(&limits.clients)?;
    check_peer_queue_size(&limits.clients, limits.peer_queue_bytes_max as u64, members)?;
    Ok(limits)
}

fn limit_or_default(
    key: &str,
    given: Option<u64>,
    unit: LimitUnit,
    default: &str,
    range: RangeInclusive<u64>,
) -> Result<u64> {
    let value = given.unwrap_or_else(|| unit.read(default));
    let (least, most) = range.into_inner();
    let why = match unit {
        _ if (least..=most).contains(&value) => return Ok(value),
        LimitUnit::Time => format!("is out of range: {least}ms to {}d", most / 86_400_000),
        LimitUnit::Count | LimitUnit::Bytes => {
            format!("{value} is out of range: {least} to {most}")
        }
    };
    Err(bad_key(format!("limits.{key}"), why))
}

/// Commits of clients wait in the queue to the master. If the queue were too short for all that may wait, the
/// connection would be closed and opened again repeatedly.
fn check_peer_queue_size(limits: &durus::Limits, queue: u64, members: usize) -> Result<()> {
    let waiting = limits.commits_waiting_bytes_max;
    if members > 1 && waiting.saturating_add(waiting / 2) > queue {
        let why = format!(
            "{queue} is less than one and a half times limits.commits_waiting_bytes_max ({waiting}), so waiting \
             commits may not fit into the queue: raise the first limit or lower the second"
        );
        return Err(bad_key("limits.peer_queue_bytes_max", why));
    }
    Ok(())
}

/// Rejects a limit that can never be reached because another limit is lower.
fn check_limits_consistent(limits: &durus::Limits) -> Result<()> {
    let session = ("session_bytes_max", limits.session_bytes_max);
    let clients = ("clients_bytes_max", limits.clients_bytes_max);
    let waiting = ("commits_waiting_bytes_max", limits.commits_waiting_bytes_max);
    let transaction = ("transaction_bytes_max", limits.transaction_bytes_max);
    let record = ("record_bytes_max", limits.record_bytes_max);
    for ((less, is), (more, most)) in [
        (transaction, session),
        (transaction, clients),
        (transaction, waiting),
        (record, transaction),
    ] {
        if is > most {
            let why = format!(
                "{is} is more than limits.{more} ({most}), which includes it: lower the first limit or raise the second"
            );
            return Err(bad_key(format!("limits.{less}"), why));
        }
    }
    Ok(())
}
