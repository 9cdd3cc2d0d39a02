//! Timestamps the core's milestones, and turns them into measures, log lines and spans.
//!
//! This runs on the core's thread after every step. It reads no clock of its own, and formats nothing for a commit
//! unless somebody has asked for details or traces.

mod commits;
mod decisions;
mod proxied;

use std::sync::Arc;

use commits::CommitTracer;
use decisions::DecisionLogger;
use packmaster_core::control::DecisionKind;
use packmaster_core::milestones;
use packmaster_core::milestones::{DurusCommandKind, Milestone};
use packmaster_core::types::Now;
use prometheus_client::metrics::histogram::Histogram;
pub(crate) use proxied::UnreportedProxyMetrics;
use slog::{Level, Logger};

use super::authors::AuthorLog;
use super::log::SharedLogState;
use super::metrics::EventMetrics;
use super::otlp::Exporter;

/// Turns the core's steps and milestones into metrics, log lines and spans.
pub(crate) struct Observer {
    sinks: TelemetrySinks,
    /// The histogram for each kind of input, cached so that a step need not look it up in the shared family.
    steps: Vec<(&'static str, Histogram)>,
    commit_tracer: CommitTracer,
    decision_logger: DecisionLogger,
    /// On a proxy, the milestones go here instead.
    unreported_proxy_metrics: Option<UnreportedProxyMetrics>,
}

pub(super) struct TelemetrySinks {
    pub metrics: Arc<EventMetrics>,
    pub log: Logger,
    pub control: Arc<SharedLogState>,
    pub traces: Option<Exporter>,
    pub authors: Option<Arc<AuthorLog>>,
}

/// The default observer discards its results.
impl Default for Observer {
    fn default() -> Observer {
        let log = Logger::root(slog::Discard, slog::o!());
        let control = SharedLogState::new("", Level::Info);
        let sinks =
            TelemetrySinks { metrics: Arc::default(), log, control, traces: None, authors: None };
        Observer::new("", sinks)
    }
}

impl Observer {
    pub(super) fn new(node: &str, sinks: TelemetrySinks) -> Observer {
        let decision_logger = DecisionLogger::new(node, sinks.metrics.started_wall_us);
        let commit_tracer = CommitTracer::default();
        Observer {
            sinks,
            steps: Vec::new(),
            commit_tracer,
            decision_logger,
            unreported_proxy_metrics: None,
        }
    }

    pub(crate) fn of_proxy(unreported: UnreportedProxyMetrics) -> Observer {
        Observer { unreported_proxy_metrics: Some(unreported), ..Observer::default() }
    }

    /// Writes what is still in memory, before a clean exit.
    pub(crate) fn finish(&self) {
        self.sinks.authors.iter().for_each(|log| log.write());
    }

    /// Records a step in which the core has handled an input of this kind, and the milestones of that step.
    pub(crate) fn on_step(&mut self, input: &'static str, began: Now, ended: Now) {
        let at = self.steps.iter().position(|(kind, _)| *kind == input).unwrap_or_else(|| {
            self.steps.push((input, self.sinks.metrics.step(input)));
            self.steps.len() - 1
        });
        self.steps[at].1.observe(seconds_between(began, ended));
        milestones::drain_milestones(|milestone| self.on_milestone(milestone, began, ended));
        self.sinks.metrics.add_turn_waits(milestones::take_turn_waits());
    }

    /// Milestones that the input brings are dated at the step's beginning, and those that the step causes at its end.
    fn on_milestone(&mut self, milestone: Milestone, began: Now, ended: Now) {
        if let Some(unreported) = &self.unreported_proxy_metrics {
            return unreported.add_milestone(&milestone, ended);
        }
        let Observer { sinks, commit_tracer: commits, decision_logger, .. } = self;
        match milestone {
            Milestone::Answered(DurusCommandKind::Load(objects), since) => {
                sinks.metrics.load.observe(seconds_between(since, ended));
                sinks.metrics.loads.inc_by(objects as u64);
            }
            Milestone::Answered(DurusCommandKind::Sync, since) => {
                sinks.metrics.sync.observe(seconds_between(since, ended))
            }
            Milestone::Answered(DurusCommandKind::Commit(id, seq), since) => {
                commits.on_answered(id, seq, (since, ended), sinks)
            }
            Milestone::Proxied(measured) => proxied::add_to_metrics(&measured, &sinks.metrics),
            Milestone::Arrived(id) => commits.on_arrived(id, began),
            Milestone::Appended(id, seq) => commits.on_appended(id, seq, ended, sinks),
            Milestone::Authored(id, name) => {
                sinks.authors.iter().for_each(|log| log.add(id, &name))
            }
            Milestone::Durable(seq) => commits.on_durable(seq, began, sinks),
            Milestone::Acknowledged(seq) => commits.on_acknowledged(seq, began, sinks),
            Milestone::Conflict(id, why) => commits.on_conflict(id, why, sinks),
            Milestone::Decided(decided) => {
                if DecisionKind::of(&decided.what) == DecisionKind::Fence {
                    commits.on_fenced();
                }
                decision_logger.on_decided(&decided, began, sinks);
            }
        }
    }
}

fn micros_between(from: Now, until: Now) -> u64 {
    until.mono_us.saturating_sub(from.mono_us)
}

fn seconds_between(from: Now, until: Now) -> f64 {
    micros_between(from, until) as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use packmaster_core::control::Reason;
    use packmaster_core::milestones::DecisionMilestone;
    use packmaster_core::types::{BootId, CommitId, Seq};

    use super::*;
    use crate::telemetry::metrics::Exposition;

    /// The metrics after milestones at these seconds must have these lines.
    #[track_caller]
    fn check(milestones: Vec<(u64, Milestone)>, expected: &[&str]) {
        let mut observer = Observer::default();
        for (second, milestone) in milestones {
            let now = Now { mono_us: second * 1_000_000, wall_us: 0 };
            observer.on_milestone(milestone, now, now);
        }
        let text = Exposition::default().text(&*observer.sinks.metrics);
        for line in expected {
            assert!(
                text.contains(&format!("\npackmaster_{line}\n")),
                "{line} is missing in\n{text}"
            );
        }
    }

    #[test]
    fn the_parts_of_a_commit_add_up() {
        use Milestone::*;
        let [a, b] = [1, 2].map(|nth| CommitId::new(BootId(1), nth));
        let repeated = [
            (0, Arrived(a)),
            (1, Arrived(a)),
            (2, Appended(a, Seq(5))),
            (5, Durable(Seq(5))),
            (12, Acknowledged(Seq(5))),
        ];
        let slaves_are_faster = [
            (20, Arrived(b)),
            (20, Appended(b, Seq(6))),
            (30, Acknowledged(Seq(6))),
            (99, Durable(Seq(6))),
        ];
        check(
            [&repeated[..], &slaves_are_faster].concat(),
            &[
                "commit_part_duration_seconds_sum{part=\"queue\"} 2.0",
                "commit_part_duration_seconds_sum{part=\"disk\"} 13.0",
                "commit_part_duration_seconds_sum{part=\"quorum\"} 7.0",
            ],
        );
    }

    #[test]
    fn decisions_from_before_the_start_do_not_count_again() {
        let fence = |wall_us| {
            let reason = Some(Reason::MasterDead);
            (
                0,
                Milestone::Decided(Box::new(DecisionMilestone {
                    what: "fence".into(),
                    wall_us,
                    reason,
                    ..DecisionMilestone::default()
                })),
            )
        };
        check(vec![fence(1), fence(u64::MAX)], &["elections_total{reason=\"master_dead\"} 1"]);
    }
}
