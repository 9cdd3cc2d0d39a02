//! Statistics of rebases: which method each one used, how many bytes were received for each method, and the progress of
//! the present one.
//!
//! They serve only operators and their alerts. No decision depends on them.

use std::collections::VecDeque;

use packmaster_proto::control::{RebaseMethod, RebaseProgress, RebaseTally, Rebases};
use serde::{Deserialize, Serialize};

use crate::node::state::Context;
use crate::types::{Generation, Now};

const RATE_WINDOW_MS: u64 = 5000;
const RATE_SAMPLE_EVERY_MS: u64 = 250;
/// The methods of a rebase. A rebase that uses several of them counts as the one that comes last in this list.
const METHODS: [RebaseMethod; 3] = [RebaseMethod::Local, RebaseMethod::Tail, RebaseMethod::Base];

/// Rebase counters since this process started, and the rebase in progress. Arrays are in the order of `METHODS`.
#[derive(Default, Serialize, Deserialize)]
pub struct RebaseStats {
    finished_count_by_method: [u64; METHODS.len()],
    received_bytes_by_method: [u64; METHODS.len()],
    resumed_partial_bytes: u64,
    bad_block_bytes: u64,
    base_bytes_served: u64,
    current_rebase: Option<RebaseRecord>,
    last_finished: Option<RebaseRecord>,
    last_duration_ms: u64,
    /// How the last rebase was done, for the status.
    last_summary: String,
}

/// A rebase, in progress or finished.
#[derive(Serialize, Deserialize)]
struct RebaseRecord {
    method: RebaseMethod,
    generation: Generation,
    started_at: Now,
    /// Bytes of file data that were received from other nodes.
    received_bytes: u64,
    #[serde(deserialize_with = "crate::replay_log::deserialize_literal")]
    activity: crate::replay_log::Literal,
    done_bytes: u64,
    total_bytes: u64,
    /// The progress of the present activity at different times, oldest first.
    samples: VecDeque<(Now, u64)>,
}

impl RebaseRecord {
    fn record_progress_sample(&mut self, now: Now) {
        if self.samples.back().is_none_or(|(at, _)| now.since_ms(*at) >= RATE_SAMPLE_EVERY_MS) {
            self.samples.push_back((now, self.done_bytes));
        }
        while self.samples.len() > 2 && now.since_ms(self.samples[1].0) >= RATE_WINDOW_MS {
            self.samples.pop_front();
        }
    }

    fn bytes_per_s(&self, now: Now) -> u64 {
        let Some((since, before)) = self.samples.front() else { return 0 };
        let done = self.done_bytes.saturating_sub(*before);
        (done * 1000).checked_div(now.since_ms(*since)).unwrap_or(0)
    }

    fn estimated_remaining_ms(&self, now: Now) -> u64 {
        let left = self.total_bytes.saturating_sub(self.done_bytes);
        (left * 1000).checked_div(self.bytes_per_s(now)).unwrap_or(0)
    }
}

fn method_index(method: RebaseMethod) -> usize {
    match method {
        RebaseMethod::NoMethod | RebaseMethod::Local => 0,
        RebaseMethod::Tail => 1,
        RebaseMethod::Base => 2,
    }
}

impl RebaseStats {
    /// Records that the rebase to `generation` uses `method`. A rebase that fetches transactions before it builds
    /// counts as a tail fetch.
    pub fn record_rebase_start(&mut self, method: RebaseMethod, generation: Generation, now: Now) {
        if let Some(run) = self.current_rebase.as_mut().filter(|run| run.generation == generation) {
            if method_index(method) > method_index(run.method) {
                run.method = method;
            }
            return;
        }
        self.current_rebase = Some(RebaseRecord {
            method,
            generation,
            started_at: now,
            received_bytes: 0,
            activity: "",
            done_bytes: 0,
            total_bytes: 0,
            samples: VecDeque::new(),
        });
    }

    /// Sets the present activity, and its progress in bytes.
    pub fn set_progress(&mut self, doing: &'static str, done: u64, total: u64, now: Now) {
        let Some(run) = &mut self.current_rebase else { return };
        if run.activity != doing {
            run.samples.clear();
        }
        run.activity = doing;
        run.done_bytes = done;
        run.total_bytes = total;
        run.record_progress_sample(now);
    }

    /// Sets the progress of the activity that was begun with `set_progress`.
    pub fn set_progress_permille(&mut self, permille: u32, now: Now) {
        let Some(run) = &mut self.current_rebase else { return };
        run.done_bytes = run.total_bytes / 1000 * u64::from(permille.min(1000));
        run.record_progress_sample(now);
    }

    pub fn count_received_bytes(&mut self, bytes: u64) {
        let Some(run) = &mut self.current_rebase else { return };
        run.received_bytes += bytes;
        self.received_bytes_by_method[method_index(run.method)] += bytes;
    }

    /// Counts bytes of an unfinished base that an earlier process had already left on the disk.
    pub fn count_resumed_bytes(&mut self, bytes: u64) {
        self.resumed_partial_bytes += bytes;
    }

    pub fn count_bad_block_bytes(&mut self, bytes: u64) {
        self.bad_block_bytes += bytes;
    }

    pub fn count_base_bytes_served(&mut self, bytes: u64) {
        self.base_bytes_served += bytes;
    }

    /// Records and logs that this node has reached `generation`. `built`: the base was built locally, not fetched.
    pub fn note_rebased(&mut self, generation: Generation, built: bool, cx: &Context) {
        let is_local =
            self.current_rebase.as_ref().is_some_and(|run| run.method == RebaseMethod::Local);
        let bytes = self.record_rebase_finished(cx.now);
        self.last_summary = if built || is_local {
            format!("built generation {generation} locally, {bytes} bytes fetched")
        } else {
            format!("fetched the base of generation {generation}, {bytes} bytes")
        };
        slog::info!(cx.log, "rebased"; "how" => &self.last_summary);
    }

    pub fn last_summary(&self) -> &str {
        &self.last_summary
    }

    /// Returns how many bytes the rebase has received.
    fn record_rebase_finished(&mut self, now: Now) -> u64 {
        let Some(run) = self.current_rebase.take() else { return 0 };
        self.finished_count_by_method[method_index(run.method)] += 1;
        self.last_duration_ms = now.since_ms(run.started_at);
        self.last_finished.insert(run).received_bytes
    }

    /// The rebase has failed. What it has received stays counted.
    pub fn record_rebase_abandoned(&mut self) {
        self.current_rebase = None;
    }

    /// The progress as text, for example ", 41 % at 85.0 MiB/s, 3 s left"; empty if nothing is known yet.
    pub fn progress_text(&self, now: Now) -> String {
        let Some(run) = self.current_rebase.as_ref().filter(|run| run.total_bytes > 0) else {
            return String::new();
        };
        let share = run.done_bytes.min(run.total_bytes) as f64 / run.total_bytes as f64 * 100.0;
        let mut text = format!(", {share:.0} %");
        let rate = run.bytes_per_s(now);
        if rate > 0 {
            let left_s = run.estimated_remaining_ms(now).div_ceil(1000);
            text += &format!(" at {}/s, {left_s} s left", crate::types::bytes_text(rate));
        }
        text
    }

    pub fn report(&self, now: Now) -> Rebases {
        let methods = METHODS.iter().enumerate().map(|(at, method)| RebaseTally {
            method: (*method).into(),
            finished: self.finished_count_by_method[at],
            wire_bytes: self.received_bytes_by_method[at],
        });
        let now = self.current_rebase.as_ref().map(|run| RebaseProgress {
            method: run.method.into(),
            generation: run.generation.0,
            doing: run.activity.into(),
            done_bytes: run.done_bytes,
            total_bytes: run.total_bytes,
            bytes_per_s: run.bytes_per_s(now),
            left_ms: run.estimated_remaining_ms(now),
        });
        let last = self.last_finished.as_ref();
        Rebases {
            methods: methods.collect(),
            now,
            last: last.map_or(RebaseMethod::NoMethod, |last| last.method).into(),
            last_generation: last.map_or(0, |last| last.generation.0),
            last_bytes: last.map_or(0, |last| last.received_bytes),
            last_ms: self.last_duration_ms,
            reused_bytes: self.resumed_partial_bytes,
            refused_bytes: self.bad_block_bytes,
            given_bytes: self.base_bytes_served,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_ms(ms: u64) -> Now {
        Now { mono_us: 1 + 1000 * ms, wall_us: 0 }
    }

    #[test]
    fn a_tail_fetch_followed_by_a_build_counts_as_a_tail_fetch() {
        let mut stats = RebaseStats::default();
        stats.record_rebase_start(RebaseMethod::Tail, Generation(2), at_ms(0));
        stats.count_received_bytes(300);
        stats.record_rebase_start(RebaseMethod::Local, Generation(2), at_ms(50));
        assert_eq!(stats.record_rebase_finished(at_ms(80)), 300);
        stats.record_rebase_start(RebaseMethod::Local, Generation(3), at_ms(80));
        assert_eq!(stats.record_rebase_finished(at_ms(90)), 0);
        let told = stats.report(at_ms(90));
        let counts: Vec<_> = told.methods.iter().map(|it| (it.finished, it.wire_bytes)).collect();
        assert_eq!(counts, [(1, 0), (1, 300), (0, 0)]);
        assert_eq!((told.last(), told.last_generation, told.last_ms), (RebaseMethod::Local, 3, 10));
        assert_eq!(told.now, None);
    }

    #[test]
    fn the_rate_is_measured_over_the_last_seconds() {
        let mut stats = RebaseStats::default();
        stats.record_rebase_start(RebaseMethod::Base, Generation(2), at_ms(0));
        // Ten seconds at 1000 bytes per second, then six seconds at 100.
        for tenth in 0..=100 {
            stats.set_progress("fetch", 100 * tenth, 20_000, at_ms(100 * tenth));
        }
        assert_eq!(stats.report(at_ms(10_000)).now.unwrap().bytes_per_s, 1000);
        for tenth in 1..=60 {
            stats.set_progress("fetch", 10_000 + 10 * tenth, 20_000, at_ms(10_000 + 100 * tenth));
        }
        let told = stats.report(at_ms(16_000)).now.unwrap();
        assert_eq!((told.bytes_per_s, told.left_ms), (100, 94_000));
        assert_eq!(stats.progress_text(at_ms(16_000)), ", 53 % at 100 B/s, 94 s left");
    }
}
