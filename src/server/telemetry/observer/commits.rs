//! Follows commits through this node. The commit id is their `trace` on every node.

use std::collections::{BTreeMap, VecDeque};

use packmaster_core::milestones::ConflictCause;
use packmaster_core::types::{CommitId, Now, Seq};
use slog::debug;

use super::{TelemetrySinks, micros, seconds};
use crate::telemetry::otlp::Span;

/// Greatest length of each list. Some commits never reach their next milestone, for example those that are refused.
const FOLLOWED_MAX: usize = 16_384;

/// Follows the commits in progress, to measure, log and trace their phases.
#[derive(Default)]
pub(super) struct CommitTracer {
    /// On the master: commits that are not appended yet.
    arrived: BTreeMap<CommitId, Now>,
    /// On the master: commits that are not acknowledged yet, in the order of the file.
    open: VecDeque<CommitTrace>,
    /// On a slave: commits that are not durable yet, but only those that are logged or traced.
    copies: VecDeque<SlaveCommitTrace>,
    pub is_master: bool,
}

struct SlaveCommitTrace {
    id: CommitId,
    seq: Seq,
    appended: Now,
}

/// The times at which one commit has reached each phase on the master.
struct CommitTrace {
    id: CommitId,
    seq: Seq,
    arrived: Now,
    appended: Now,
    durable: Option<Now>,
}

impl CommitTracer {
    pub fn on_fenced(&mut self) {
        *self = CommitTracer::default();
    }

    pub fn on_arrived(&mut self, id: CommitId, now: Now) {
        if self.arrived.len() >= FOLLOWED_MAX {
            self.arrived.clear();
        }
        self.arrived.entry(id).or_insert(now);
        self.is_master = true;
    }

    pub fn on_conflict(&mut self, id: CommitId, why: ConflictCause, sinks: &TelemetrySinks) {
        self.arrived.remove(&id);
        sinks.measures.conflict(why).inc();
    }

    pub fn on_appended(&mut self, id: CommitId, seq: Seq, now: Now, sinks: &TelemetrySinks) {
        let is_wanted = || {
            sinks.control.may_debug()
                || sinks.traces.as_ref().is_some_and(|traces| traces.wants(id))
        };
        match self.arrived.remove(&id) {
            Some(arrived) => {
                push(&mut self.open, CommitTrace { id, seq, arrived, appended: now, durable: None })
            }
            None if is_wanted() && id != CommitId::NONE => {
                push(&mut self.copies, SlaveCommitTrace { id, seq, appended: now })
            }
            None => {}
        }
    }

    pub fn on_durable(&mut self, upto: Seq, now: Now, sinks: &TelemetrySinks) {
        let from = self.open.partition_point(|open| open.durable.is_some());
        for open in self.open.range_mut(from..).take_while(|open| open.seq <= upto) {
            open.durable = Some(now);
        }
        while let Some(SlaveCommitTrace { id, seq, appended }) =
            self.copies.pop_front_if(|copy| copy.seq <= upto)
        {
            debug!(sinks.log, "commit: copied"; "trace" => %id, "seq" => seq.0, "disk_us" => micros(appended, now));
            span(id, Some(seq), "copy", (appended, now), sinks);
        }
    }

    pub fn on_acknowledged(&mut self, seq: Seq, now: Now, sinks: &TelemetrySinks) {
        let at = self.open.binary_search_by_key(&seq, |open| open.seq).ok();
        let Some(CommitTrace { id, arrived, appended, durable, .. }) =
            at.and_then(|at| self.open.remove(at))
        else {
            return;
        };
        // The slaves can be a majority before the master's own disk is done.
        let durable = durable.unwrap_or(now);
        let times = [(arrived, appended), (appended, durable), (durable, now)];
        for ((part, histogram), (from, until)) in sinks.measures.parts.iter().zip(times) {
            histogram.observe(seconds(from, until));
            span(id, Some(seq), part, (from, until), sinks);
        }
        sinks.measures.note_latency(micros(arrived, now));
        if sinks.control.may_debug() {
            debug!(sinks.log, "commit: acknowledged";
                "trace" => %id, "seq" => seq.0, "queue_us" => micros(arrived, appended),
                "disk_us" => micros(appended, durable), "quorum_us" => micros(durable, now));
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
            sinks.measures.commits.inc();
            sinks.measures.commit.observe(seconds(since, now));
            if self.is_master {
                // The commit was counted when acknowledged, but may have waited for an election before it arrived.
                sinks.measures.note_slowest(micros(since, now))
            } else {
                sinks.measures.note_latency(micros(since, now))
            }
        }
        if sinks.control.may_debug() {
            debug!(sinks.log, "commit: answered"; "trace" => %id, "seq" => seq.map(|seq| seq.0),
                "stored" => seq.is_some(), "took_us" => micros(since, now));
        }
        span(id, seq, "commit", (since, now), sinks);
    }
}

fn push<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() >= FOLLOWED_MAX {
        list.pop_front();
    }
    list.push_back(item);
}

fn span(
    id: CommitId,
    seq: Option<Seq>,
    name: &'static str,
    (from, until): (Now, Now),
    sinks: &TelemetrySinks,
) {
    let Some(traces) = sinks.traces.as_ref().filter(|traces| traces.wants(id)) else { return };
    let attribute = match seq {
        Some(seq) => ("packmaster.seq", seq.to_string()),
        None => ("packmaster.outcome", "conflict".to_owned()),
    };
    let trace = u128::from_be_bytes(id.0);
    let wall_us = (from.wall_us, until.wall_us);
    let is_root = name == "commit";
    traces.put(Span { trace, name, is_root, wall_us, attributes: vec![attribute] });
}
