//! Logs each decision, and follows elections. On every node, an election's `trace` is its fence's time and epoch.

use packmaster_core::control::{DecisionKind, Reason};
use packmaster_core::milestones::DecisionMilestone;
use packmaster_core::types::Now;

use super::TelemetrySinks;
use crate::telemetry::metrics::election_reason_name;
use crate::telemetry::otlp::Span;

/// Logs the cluster's decisions, and follows the election in progress.
pub(super) struct DecisionLogger {
    node: String,
    /// The time at which this process started. Older decisions are replayed from the Raft log, and an earlier process
    /// has already logged and counted them.
    started_wall_us: u64,
    current_election: Option<ElectionTrace>,
}

/// What is known of the election in progress, for its trace.
struct ElectionTrace {
    trace_id: u128,
    reason: Reason,
    fence_decision: DecisionMilestone,
    /// When this node applied the fence and the choice of the master, by its wall clock.
    fenced_wall_us: u64,
    elected_wall_us: u64,
}

impl DecisionLogger {
    pub fn new(node: &str, started_wall_us: u64) -> DecisionLogger {
        DecisionLogger { node: node.to_owned(), started_wall_us, current_election: None }
    }

    pub fn on_decided(&mut self, decided: &DecisionMilestone, now: Now, sinks: &TelemetrySinks) {
        use DecisionKind::{Elect, Fence, Generation, Opened, PackCancel, PackInterrupted};
        let kind = DecisionKind::of(&decided.what);
        if kind == Fence {
            self.current_election = Some(ElectionTrace {
                trace_id: u128::from(decided.wall_us) << 64 | u128::from(decided.epoch.0),
                reason: decided.reason.unwrap_or_default(),
                fence_decision: decided.clone(),
                fenced_wall_us: now.wall_us,
                elected_wall_us: now.wall_us,
            });
        }
        if decided.wall_us < self.started_wall_us {
            return;
        }
        let election = self.current_election.as_mut();
        let election = election.filter(|election| election.fence_decision.epoch == decided.epoch);
        log_decision(decided, election.as_deref(), sinks);
        match (kind, election) {
            (Fence, Some(election)) => _ = sinks.metrics.election(election.reason).inc(),
            (Elect, Some(election)) => election.elected_wall_us = now.wall_us,
            (Opened, Some(election)) => {
                if election.reason != Reason::Bootstrap {
                    sinks.metrics.failover.observe(decided.clients_waited_us as f64 / 1e6);
                }
                election.export(decided, decided.node.as_ref() == Some(&self.node), now, sinks);
                self.current_election = None;
            }
            // The first generation comes from no pack.
            (Generation, Some(ElectionTrace { reason: Reason::Bootstrap, .. })) => {}
            (Generation, _) => _ = sinks.metrics.pack("done").inc(),
            (PackCancel, _) => _ = sinks.metrics.pack("cancelled").inc(),
            (PackInterrupted, _) => _ = sinks.metrics.pack("interrupted").inc(),
            _ => {}
        }
        match kind {
            Generation | PackCancel => _ = sinks.metrics.pack_interruptions.set(0),
            PackInterrupted => _ = sinks.metrics.pack_interruptions.inc(),
            _ => {}
        }
    }
}

fn log_decision(
    decided: &DecisionMilestone,
    election: Option<&ElectionTrace>,
    sinks: &TelemetrySinks,
) {
    let mut log = sinks.log.clone();
    if let Some(ElectionTrace { trace_id: trace, reason, .. }) = election {
        log = log.new(
            slog::o!("reason" => election_reason_name(*reason), "trace" => format!("{trace:032x}")),
        );
    }
    if let Some(node) = &decided.node {
        log = log.new(slog::o!("member" => node.clone()));
    }
    if decided.clients_waited_us != 0 {
        log = log.new(slog::o!("clients_waited_us" => decided.clients_waited_us));
    }
    slog::info!(log, "decision: {}", decided.what;
        "number" => decided.number, "epoch" => decided.epoch.0, "why" => &decided.why,
        "asked_by" => &decided.asked_by);
}

impl ElectionTrace {
    fn export(
        &self,
        opened: &DecisionMilestone,
        is_master: bool,
        now: Now,
        sinks: &TelemetrySinks,
    ) {
        let Some(traces) = &sinks.traces else { return };
        let put = |name, wall_us| {
            let attributes = vec![
                ("packmaster.epoch", opened.epoch.to_string()),
                ("packmaster.reason", election_reason_name(self.reason)),
                ("packmaster.why", self.fence_decision.why.clone()),
            ];
            let is_root = name == "failover";
            let trace_id = self.trace_id;
            traces.enqueue_span(Span { trace_id, name, is_root, wall_us, attributes });
        };
        if is_master {
            let began_us =
                now.wall_us.saturating_sub(opened.clients_waited_us).min(self.fenced_wall_us);
            put("failover", (began_us, now.wall_us));
            put("detect", (began_us, self.fenced_wall_us));
        }
        put("elect", (self.fenced_wall_us, self.elected_wall_us));
        put("open", (self.elected_wall_us, now.wall_us));
    }
}
