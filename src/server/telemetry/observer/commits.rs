//! Follows commits through this node. The commit id is their `trace` on every node.

use std::collections::{BTreeMap, VecDeque};

use packmaster_core::milestones::ConflictCause;
use packmaster_core::types::{CommitId, Now, Seq};
use slog::debug;

use super::{TelemetrySinks, micros_between, seconds_between};
use crate::system::lock;
use crate::telemetry::otlp::Span;
use crate::telemetry::slow_commits::SlowCommitLog;

/// Greatest length of each list. Some commits never reach their next milestone, for example those that are refused.
const TRACKED_COMMITS_MAX: usize = 16_384;

/// Follows the commits in progress, to measure, log and trace their phases.
#[derive(Default)]
pub(super) struct CommitTracer {
    /// On the master: commits that are not appended yet.
    arrival_times: BTreeMap<CommitId, Now>,
    /// On the master: commits that are not acknowledged yet, in the order of the file.
    unacknowledged_commits: VecDeque<CommitTrace>,
    /// On a slave: commits that are not durable yet, but only those that are logged or traced.
    unsynced_slave_commits: VecDeque<SlaveCommitTrace>,
}

struct SlaveCommitTrace {
    id: CommitId,
    seq: Seq,
    appended_at: Now,
}

/// The times at which one commit has reached each phase on the master.
struct CommitTrace {
    id: CommitId,
    seq: Seq,
    arrived_at: Now,
    appended_at: Now,
    durable_at: Option<Now>,
}

impl CommitTracer {
    pub fn on_fenced(&mut self) {
        *self = CommitTracer::default();
    }

    pub fn on_arrived(&mut self, id: CommitId, now: Now) {
        if self.arrival_times.len() >= TRACKED_COMMITS_MAX {
            self.arrival_times.clear();
        }
        self.arrival_times.entry(id).or_insert(now);
    }

    pub fn on_conflict(&mut self, id: CommitId, why: ConflictCause, sinks: &TelemetrySinks) {
        self.arrival_times.remove(&id);
        sinks.metrics.conflict(why).inc();
    }

    pub fn on_appended(&mut self, id: CommitId, seq: Seq, now: Now, sinks: &TelemetrySinks) {
        let is_wanted = || {
            sinks.control.is_debug_enabled()
                || sinks.traces.as_ref().is_some_and(|traces| traces.is_commit_traced(id))
        };
        match self.arrival_times.remove(&id) {
            Some(arrived_at) => push_bounded(
                &mut self.unacknowledged_commits,
                CommitTrace { id, seq, arrived_at, appended_at: now, durable_at: None },
            ),
            None if is_wanted() && id != CommitId::NONE => push_bounded(
                &mut self.unsynced_slave_commits,
                SlaveCommitTrace { id, seq, appended_at: now },
            ),
            None => {}
        }
    }

    pub fn on_durable(&mut self, upto: Seq, now: Now, sinks: &TelemetrySinks) {
        let from = self.unacknowledged_commits.partition_point(|open| open.durable_at.is_some());
        let unsynced = self.unacknowledged_commits.range_mut(from..);
        for open in unsynced.take_while(|open| open.seq <= upto) {
            open.durable_at = Some(now);
        }
        while let Some(SlaveCommitTrace { id, seq, appended_at }) =
            self.unsynced_slave_commits.pop_front_if(|copy| copy.seq <= upto)
        {
            debug!(sinks.log, "commit: copied"; "trace" => %id, "seq" => seq.0,
                "disk_us" => micros_between(appended_at, now));
            export_commit_span(id, Some(seq), "copy", (appended_at, now), sinks);
        }
    }

    pub fn on_acknowledged(&mut self, seq: Seq, now: Now, sinks: &TelemetrySinks) {
        let at = self.unacknowledged_commits.binary_search_by_key(&seq, |open| open.seq).ok();
        let Some(commit) = at.and_then(|at| self.unacknowledged_commits.remove(at)) else { return };
        let CommitTrace { id, arrived_at: arrived, appended_at: appended, .. } = commit;
        // The slaves can be a majority before the master's own disk is done.
        let durable = commit.durable_at.unwrap_or(now);
        let times = [(arrived, appended), (appended, durable), (durable, now)];
        for ((part, histogram), (from, until)) in sinks.metrics.parts.iter().zip(times) {
            histogram.observe(seconds_between(from, until));
            export_commit_span(id, Some(seq), part, (from, until), sinks);
        }
        let parts = times.map(|(from, until)| micros_between(from, until));
        if SlowCommitLog::is_worth_remembering(parts) {
            lock(&sinks.metrics.slow_commits).remember(id, parts);
        }
        if sinks.control.is_debug_enabled() {
            debug!(sinks.log, "commit: acknowledged";
                "trace" => %id, "seq" => seq.0, "queue_us" => micros_between(arrived, appended),
                "disk_us" => micros_between(appended, durable), "quorum_us" => micros_between(durable, now));
        }
    }

    pub fn on_answered(
        &self,
        id: CommitId,
        seq: Option<Seq>,
        (since, now): (Now, Now),
        sinks: &TelemetrySinks,
    ) {
        if seq.is_some() {
            sinks.metrics.commits.inc();
            sinks.metrics.commit.observe(seconds_between(since, now));
        }
        if sinks.control.is_debug_enabled() {
            debug!(sinks.log, "commit: answered"; "trace" => %id, "seq" => seq.map(|seq| seq.0),
                "stored" => seq.is_some(), "took_us" => micros_between(since, now));
        }
        export_commit_span(id, seq, "commit", (since, now), sinks);
    }
}

fn push_bounded<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() >= TRACKED_COMMITS_MAX {
        list.pop_front();
    }
    list.push_back(item);
}

fn export_commit_span(
    id: CommitId,
    seq: Option<Seq>,
    name: &'static str,
    (from, until): (Now, Now),
    sinks: &TelemetrySinks,
) {
    let Some(traces) = sinks.traces.as_ref().filter(|traces| traces.is_commit_traced(id)) else {
        return;
    };
    let attribute = match seq {
        Some(seq) => ("packmaster.seq", seq.to_string()),
        None => ("packmaster.outcome", "conflict".to_owned()),
    };
    let trace_id = u128::from_be_bytes(id.0);
    let wall_us = (from.wall_us, until.wall_us);
    let is_root = name == "commit";
    traces.enqueue_span(Span { trace_id, name, is_root, wall_us, attributes: vec![attribute] });
}
