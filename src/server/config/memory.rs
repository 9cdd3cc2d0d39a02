//! Lowers the defaults of `[limits]` to what fits into the memory limit of this process. Given values stay.

use std::sync::OnceLock;

use packmaster_core::durus::COMMITS_IN_MEMORY;
use packmaster_core::types::bytes_text;
use packmaster_proto::control::MemoryLimit;
use slog::{Logger, info, warn};

use super::cgroup;
use super::limits::{Limits, RawLimits};

/// For the program itself and its small tables.
const BASE_BYTES: u64 = 32 << 20;
const USABLE_BYTES_MIN: u64 = 4 << 20;
/// The tables for one object of a commit take about as much memory as so many bytes of its data.
const BYTES_PER_OBJECT: u64 = 128;

static PROCESS_LIMIT: OnceLock<Option<u64>> = OnceLock::new();

/// From now on, configurations get the defaults for this process's cgroup. For the start of a node or a proxy.
pub fn adopt_cgroup_limit() {
    PROCESS_LIMIT.get_or_init(cgroup::memory_limit);
}

pub(crate) fn process_limit() -> Option<u64> {
    *PROCESS_LIMIT.get()?
}

fn fitting_commit_bytes(memory: u64) -> u64 {
    memory.saturating_sub(BASE_BYTES).max(USABLE_BYTES_MIN) / COMMITS_IN_MEMORY
}

/// The limits that apply. A listener's own limit was checked before, so a configuration is valid with any memory.
pub(super) fn fitted(mut limits: Limits, given: &RawLimits) -> Limits {
    if let Some(memory) = process_limit() {
        lower_defaults(&mut limits, given, memory);
    }
    limits
}

/// Keeps the relations between the limits that `check_limits` has checked.
fn lower_defaults(limits: &mut Limits, given: &RawLimits, memory: u64) {
    macro_rules! lower {
        ($table:expr, $key:ident, $most:expr) => {
            if given.$key.is_none() {
                $table.$key = $table.$key.min(($most) as _);
            }
        };
    }
    let sizes = given.transaction_bytes_max.iter().chain(&given.record_bytes_max);
    let commit = sizes.map(|size| size.0).fold(fitting_commit_bytes(memory), u64::max);
    let clients = &mut limits.clients;
    lower!(clients, transaction_bytes_max, commit);
    lower!(clients, record_bytes_max, commit);
    lower!(clients, objects_per_transaction_max, commit / BYTES_PER_OBJECT);
    lower!(clients, input_buffered_bytes_max, commit / 2);
    lower!(clients, commits_waiting_bytes_max, 2 * commit);
    lower!(clients, clients_bytes_max, 2 * commit);
    lower!(clients, session_bytes_max, 4 * commit);
    lower!(limits, peer_queue_bytes_max, 2 * clients.commits_waiting_bytes_max.max(2 * commit));
    lower!(limits, record_cache_bytes_max, memory / 16);
    lower!(limits, recording_bytes_max, (memory / 32).max(1 << 20));
}

/// The default size of a proxy's cache.
pub(super) fn lowered_cache_bytes(default: u64) -> u64 {
    process_limit().map_or(default, |memory| default.min(memory / 8))
}

/// What the core must know of this process's limit. `holder` names the process for people.
pub(crate) fn limit_for_core(limits: &Limits, holder: &str) -> Option<MemoryLimit> {
    let bytes = process_limit()?;
    let commit_bytes = fitting_commit_bytes(bytes).max(limits.clients.transaction_bytes_max);
    let commit_objects =
        (commit_bytes / BYTES_PER_OBJECT).max(limits.clients.objects_per_transaction_max as u64);
    Some(MemoryLimit { bytes, commit_bytes, commit_objects, holder: holder.to_owned() })
}

pub(crate) fn log_limit(limits: &Limits, log: &Logger) {
    let Some(memory) = process_limit() else { return };
    let (allowed, fitting) = (limits.clients.transaction_bytes_max, fitting_commit_bytes(memory));
    if allowed > fitting {
        warn!(log, "limits.transaction_bytes_max allows commits that may not fit into the memory limit";
            "memory" => bytes_text(memory), "allowed" => bytes_text(allowed), "safe" => bytes_text(fitting));
    } else {
        info!(log, "this process has a memory limit";
            "memory" => bytes_text(memory), "limits.transaction_bytes_max" => bytes_text(allowed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::limits::check_limits;

    fn limits(text: &str, memory_mib: u64) -> Limits {
        let given: RawLimits = toml::from_str(text).unwrap();
        let mut limits = check_limits(given.clone(), 3).unwrap();
        lower_defaults(&mut limits, &given, memory_mib << 20);
        limits
    }

    #[test]
    fn defaults_follow_the_memory_and_given_values_stay() {
        let commit_mib =
            |text, memory_mib| limits(text, memory_mib).clients.transaction_bytes_max >> 20;
        assert_eq!([16, 128, 544, 4096].map(|memory| commit_mib("", memory)), [1, 24, 128, 128]);
        assert_eq!(commit_mib("transaction_bytes_max = '2 MiB'", 128), 2);
        assert_eq!(commit_mib("record_bytes_max = '60 MiB'", 128), 60);
        assert_eq!(
            limits("transaction_bytes_max = '60 MiB'", 128).clients.commits_waiting_bytes_max,
            120 << 20
        );
        assert_eq!(limits("", 8192), check_limits(RawLimits::default(), 3).unwrap());
    }
}
