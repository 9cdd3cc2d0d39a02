//! Counts how often each limit of this process was exceeded, for /metrics and the log, and checks that the process may
//! open as many files as its limits require.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use slog::{Logger, info, warn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::durus_listener::{FDS_PER_TLS_CLIENT, PENDING_HANDSHAKES_MAX};
use crate::config::{self, Listener};
use crate::net::strangers::{SLOTS_PER_PORT, reduce_slots_per_port};
pub(crate) use crate::telemetry::log::LogThrottle;

/// Files that are reserved for the process itself: data files, logs, and the connections of peers.
const RESERVED_FDS: u64 = 256;
/// The connection slots of the peer port, the HTTP port and the socket for `ctl`.
const CONNECTION_SLOT_FDS: u64 = 3 * SLOTS_PER_PORT as u64;

pub(crate) const CLIENTS_MAX: &str = "clients_max";
pub(crate) const SESSION_BYTES_MAX: &str = "session_bytes_max";
pub(crate) const COMMAND_MAX: &str = packmaster_core::durus::COMMAND_MAX;
pub(crate) const PEER_QUEUE_BYTES_MAX: &str = "peer_queue_bytes_max";

/// Counts and logs how often each limit was exceeded, by its key in `[limits]`. Enforces none of them.
pub(crate) struct LimitHitCounters {
    log: Logger,
    by_key: BTreeMap<&'static str, LimitHitCounter>,
}

/// The value of one limit, and how often it was exceeded.
#[derive(Default)]
struct LimitHitCounter {
    /// A count, bytes or seconds.
    limit_value: f64,
    exceeded_count: AtomicU64,
    log_throttle: LogThrottle,
}

/// A limit for the number of connected clients.
#[derive(Clone)]
pub(crate) struct ClientConnectionQuota {
    free_permits: Arc<Semaphore>,
    pub max: usize,
}

impl ClientConnectionQuota {
    pub fn new(max: usize) -> ClientConnectionQuota {
        ClientConnectionQuota { free_permits: Arc::new(Semaphore::new(max)), max }
    }

    pub fn taken(&self) -> usize {
        self.max - self.free_permits.available_permits()
    }

    /// Counts a client until the result is dropped. None if there are too many.
    pub fn take(&self) -> Option<OwnedSemaphorePermit> {
        self.free_permits.clone().try_acquire_owned().ok()
    }
}

impl LimitHitCounters {
    pub fn new(limits: &config::Limits, log: Logger) -> Arc<LimitHitCounters> {
        let peers = (PEER_QUEUE_BYTES_MAX, limits.peer_queue_bytes_max as f64);
        let all = limits.clients.by_key().into_iter().chain([peers]);
        let limit = |value| LimitHitCounter { limit_value: value, ..LimitHitCounter::default() };
        let by_key = all.map(|(key, value)| (key, limit(value))).collect();
        Arc::new(LimitHitCounters { log, by_key })
    }

    /// Counts and logs an exceeded limit. `whom` is the connection that was closed for it, and `why` the reason.
    pub(crate) fn record_exceeded(&self, key: &'static str, whom: &str, why: &str) {
        let limit = self.by_key.get(key).unwrap_or_else(|| panic!("limit {key} is not listed"));
        limit.exceeded_count.fetch_add(1, Ordering::Relaxed);
        let Some(left_out) = limit.log_throttle.admit_line() else { return };
        warn!(self.log, "a limit was exceeded: connection closed";
            "limit" => format!("limits.{key}"), "whom" => whom, "why" => why, "lines_left_out" => left_out);
    }

    /// For each limit: its key, its value, and how often it was exceeded.
    pub(crate) fn values_and_hit_counts(&self) -> Vec<(&'static str, f64, u64)> {
        let hits = |limit: &LimitHitCounter| limit.exceeded_count.load(Ordering::Relaxed);
        self.by_key.iter().map(|(key, limit)| (*key, limit.limit_value, hits(limit))).collect()
    }
}

/// Lowers `clients_max` to the result of [`raise_fd_limit`].
pub(crate) fn fit_to_open_files(limits: &mut config::Limits, listeners: &[Listener], log: &Logger) {
    let tls_listeners = listeners.iter().filter(|listener| listener.tls.is_some()).count();
    limits.clients.clients_max = raise_fd_limit(limits.clients.clients_max, tls_listeners, log);
}

/// Raises the number of files that this process may open, so that it is enough for `clients_max`. If the system does
/// not allow so many, returns a lower number of clients and logs that. Other connections then get fewer places as well,
/// so that no number of connections can take the files that the process needs for its data.
pub(crate) fn raise_fd_limit(clients_max: usize, tls_listeners: usize, log: &Logger) -> usize {
    // systemd allows this call in every filter: it is in the set @default.
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let [may, most] = [current, maximum].map(|limit| limit.unwrap_or(u64::MAX));
    let each = if tls_listeners > 0 { FDS_PER_TLS_CLIENT } else { 1 };
    let places = CONNECTION_SLOT_FDS + (tls_listeners * PENDING_HANDSHAKES_MAX) as u64;
    let needed = clients_max as u64 * each + places + RESERVED_FDS;
    let mut have = may;
    if may < needed {
        let wanted = needed.min(most);
        match setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: Some(most) }) {
            Ok(()) => {
                have = wanted;
                info!(log, "raised the number of files that this process may open"; "before" => may, "now" => wanted);
            }
            Err(error) => warn!(log, "cannot raise how many files this process may open";
                "now" => may, "wanted" => wanted, "why" => %error),
        }
    }
    if have >= needed {
        return clients_max;
    }
    let spare = have - RESERVED_FDS.min(have / 2);
    let for_places = places.min((spare / 4).max(spare.saturating_sub(clients_max as u64 * each)));
    reduce_slots_per_port((1000 * for_places / places) as usize);
    let fits = (((spare - for_places) / each) as usize).max(1);
    if fits >= clients_max {
        return clients_max;
    }
    warn!(log, "limits.clients_max cannot be met: this process may not open that many files. Raise its hard limit \
                (LimitNOFILE= in its systemd unit, `ulimit -Hn`), or lower limits.clients_max";
        "clients_max" => clients_max, "files_allowed" => have, "files_needed" => needed, "clients_let_in" => fits);
    fits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, EXAMPLE};
    use crate::telemetry::testing::Lines;

    #[test]
    fn every_case_is_counted_but_many_share_one_line() {
        let lines = Lines::default();
        let config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        let limits = LimitHitCounters::new(&config.limits, lines.logger());
        for _ in 0..50 {
            limits.record_exceeded("bulk_oids_max", "10.0.0.9:4711 at 0.0.0.0:2972", "too many");
        }
        limits.record_exceeded(PEER_QUEUE_BYTES_MAX, "node 2", "it is slow");
        let told = limits.values_and_hit_counts();
        assert!(told.contains(&("bulk_oids_max", 100_000.0, 50)), "{told:?}");
        assert!(told.contains(&(PEER_QUEUE_BYTES_MAX, f64::from(1 << 30), 1)), "{told:?}");
        assert!(told.contains(&("wait_max", 60.0, 0)), "{told:?}");
        let text = lines.text();
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("limits.bulk_oids_max, whom: 10.0.0.9:4711 at"), "{text}");
    }

    #[test]
    fn there_are_files_for_a_few_clients() {
        let log = Logger::root(slog::Discard, slog::o!());
        assert_eq!(raise_fd_limit(3, 0, &log), 3);
    }
}
