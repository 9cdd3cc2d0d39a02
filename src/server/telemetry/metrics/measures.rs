//! The histograms and counters of events.

use std::sync::atomic::AtomicU64;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use packmaster_core::control::Reason;
use packmaster_core::milestones::{ConflictCause, TurnWaitTotals};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::telemetry::slow_commits::SlowCommitLog;
use crate::telemetry::wall_us;

pub(in crate::telemetry) const BUCKET_BOUNDS_S: [f64; 19] = [
    0.00001, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
    0.5, 1.0, 2.5, 5.0, 10.0, 60.0,
];
/// Bucket bounds for steps of the core. There are few, since each kind of input has its own histogram.
const STEP_BUCKET_BOUNDS_S: [f64; 6] = [0.00001, 0.0001, 0.001, 0.01, 0.1, 1.0];

type Labelled<M> = Family<[(&'static str, &'static str); 1], M>;

/// The durations of syncs. Global, since files are opened in many places.
static FSYNC_DURATIONS: LazyLock<Labelled<Histogram>> =
    LazyLock::new(|| Labelled::new_with_constructor(new_duration_histogram));

/// From now on, the syncs of this process are measured.
pub(in crate::telemetry) fn install_fsync_observer() {
    crate::disk::posix::SYNC_OBSERVER.get_or_init(|| record_fsync_duration);
}

pub(super) fn record_fsync_duration(name: &str, took: Duration) {
    let file = match name {
        _ if name.ends_with(".durus") => "data",
        _ if name.starts_with("raft") => "raft",
        _ => "other",
    };
    FSYNC_DURATIONS.get_or_create(&[("file", file)]).observe(took.as_secs_f64());
}

fn new_duration_histogram() -> Histogram {
    Histogram::new(BUCKET_BOUNDS_S)
}

pub fn election_reason_name(reason: Reason) -> String {
    match reason {
        Reason::None => "unknown".to_owned(),
        known => known.as_str_name().to_ascii_lowercase(),
    }
}

/// The histograms and counters of a node. `register` describes each one.
pub struct EventMetrics {
    pub started_wall_us: u64,
    pub commit: Histogram,
    /// The histograms in `commit_phase_durations`, one for each phase of a commit, in the order of the phases.
    pub parts: [(&'static str, Histogram); 3],
    pub load: Histogram,
    pub sync: Histogram,
    pub failover: Histogram,
    pub commits: Counter,
    pub loads: Counter,
    pub spans_dropped: Counter,
    pub(in crate::telemetry) pack_interruptions: Gauge,
    commit_phase_durations: Labelled<Histogram>,
    step_durations: Labelled<Histogram>,
    conflicts: Labelled<Counter>,
    turn_waits: Labelled<Counter<f64, AtomicU64>>,
    packs_by_outcome: Labelled<Counter>,
    elections_by_reason: Family<[(&'static str, String); 1], Counter>,
    pub(in crate::telemetry) slow_commits: Mutex<SlowCommitLog>,
}

impl Default for EventMetrics {
    fn default() -> EventMetrics {
        let commit_phase_durations = Labelled::new_with_constructor(new_duration_histogram);
        let part = |name| (name, commit_phase_durations.get_or_create_owned(&[("part", name)]));
        let measures = EventMetrics {
            started_wall_us: wall_us(),
            commit: new_duration_histogram(),
            parts: ["queue", "disk", "quorum"].map(part),
            load: new_duration_histogram(),
            sync: new_duration_histogram(),
            failover: Histogram::new(BUCKET_BOUNDS_S.into_iter().filter(|bound| *bound >= 0.01)),
            commits: Counter::default(),
            loads: Counter::default(),
            spans_dropped: Counter::default(),
            pack_interruptions: Gauge::default(),
            commit_phase_durations,
            step_durations: Labelled::new_with_constructor(|| Histogram::new(STEP_BUCKET_BOUNDS_S)),
            conflicts: Family::default(),
            turn_waits: Family::default(),
            packs_by_outcome: Family::default(),
            elections_by_reason: Family::default(),
            slow_commits: Mutex::default(),
        };
        // Create all counters now: Prometheus sees no increase in a counter that appears with its first event.
        use ConflictCause::*;
        for why in [Write, Read, Packed, TooOld, Aborted, StaleLoad] {
            measures.conflict(why);
        }
        for turn in ["commit", "transaction"] {
            measures.turn_waits.get_or_create_owned(&[("turn", turn)]);
        }
        for outcome in ["done", "cancelled", "interrupted"] {
            measures.pack(outcome);
        }
        for reason in (0..100).filter_map(|number| Reason::try_from(number).ok()) {
            measures.election(reason);
        }
        measures
    }
}

impl EventMetrics {
    pub fn step(&self, input: &'static str) -> Histogram {
        self.step_durations.get_or_create_owned(&[("input", input)])
    }

    pub(crate) fn conflict(&self, why: ConflictCause) -> Counter {
        let reason = match why {
            ConflictCause::Write => "write",
            ConflictCause::Read => "read",
            ConflictCause::Packed => "packed",
            ConflictCause::TooOld => "too_old",
            ConflictCause::Aborted => "aborted",
            ConflictCause::StaleLoad => "stale_load",
        };
        self.conflicts.get_or_create_owned(&[("reason", reason)])
    }

    pub(in crate::telemetry) fn add_turn_waits(&self, waits: TurnWaitTotals) {
        let by_turn = [("commit", waits.for_commit_us), ("transaction", waits.for_transaction_us)];
        for (turn, us) in by_turn.into_iter().filter(|(_, us)| *us > 0) {
            self.turn_waits.get_or_create(&[("turn", turn)]).inc_by(us as f64 / 1e6);
        }
    }

    pub fn pack(&self, outcome: &'static str) -> Counter {
        self.packs_by_outcome.get_or_create_owned(&[("outcome", outcome)])
    }

    pub fn election(&self, reason: Reason) -> Counter {
        self.elections_by_reason.get_or_create_owned(&[("reason", election_reason_name(reason))])
    }

    /// The registry adds a full stop to each text, and `_total` to the names of counters.
    pub(super) fn register(&self, to: &mut Registry) {
        macro_rules! rows {
            ($($name:literal, $help:literal => $metric:expr;)*) => { $(to.register($name, $help, $metric.clone());)* };
        }
        rows! {
            "commit_duration_seconds", "Stored commits of the clients of this node and its proxies, with their waits \
                for turns"
                => self.commit;
            "commit_part_duration_seconds", "Commits on the master, in three parts: queue, disk and quorum"
                => self.commit_phase_durations;
            "load_duration_seconds", "Loads of one or many objects, from the command to the last answer" => self.load;
            "sync_duration_seconds", "Syncs of clients, with which their transactions begin" => self.sync;
            "fsync_duration_seconds", "Calls of fdatasync, by file: data, raft or other" => FSYNC_DURATIONS;
            "step_duration_seconds", "Steps of the event loop, during which a node does nothing else"
                => self.step_durations;
            "failover_duration_seconds", "How long clients waited for a new master, planned or not" => self.failover;
            "commits", "Stored commits of the clients of this node and its proxies" => self.commits;
            "loads", "Objects that the clients of this node and its proxies have asked for" => self.loads;
            "conflicts", "Conflicts that this node and its proxies have found" => self.conflicts;
            "turn_wait_seconds", "On the master: the sum of all waits for the turns of other clients"
                => self.turn_waits;
            "elections", "Elections that began in the cluster" => self.elections_by_reason;
            "packs", "Packs of the cluster: done, cancelled, or interrupted by an election" => self.packs_by_outcome;
            "pack_interruptions", "How often elections have interrupted the present pack" => self.pack_interruptions;
            "spans_dropped", "Spans that did not reach the OpenTelemetry collector" => self.spans_dropped;
        }
    }
}
