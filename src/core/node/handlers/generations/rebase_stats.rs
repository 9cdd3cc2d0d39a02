//! Statistics of rebases: which method each one used, how many bytes were received for each method, and the progress of
//! the present one.
//!
//! They serve only operators and their alerts. No decision depends on them.

use std::collections::VecDeque;

use packmaster_proto::control::{RebaseMethod, RebaseProgress, RebaseTally, Rebases};
use serde::{Deserialize, Serialize};

use crate::types::{Generation, Now};

const RATE_WINDOW_MS: u64 = 5000;
const RATE_SAMPLE_MS: u64 = 250;
/// The methods of a rebase. A rebase that uses several of them counts as the one that comes last in this list.
const METHODS: [RebaseMethod; 3] = [RebaseMethod::Local, RebaseMethod::Tail, RebaseMethod::Base];

/// Rebase counters since this process started, and the rebase in progress. Arrays are in the order of `METHODS`.
#[derive(Default, Serialize, Deserialize)]
pub struct RebaseStats {
    finished: [u64; METHODS.len()],
    wire_bytes: [u64; METHODS.len()],
    reused_bytes: u64,
    refused_bytes: u64,
    given_bytes: u64,
    run: Option<RebaseRecord>,
    last: Option<RebaseRecord>,
    last_ms: u64,
}

/// A rebase, in progress or finished.
#[derive(Serialize, Deserialize)]
struct RebaseRecord {
    method: RebaseMethod,
    generation: Generation,
    since: Now,
    /// Bytes of file data that were received from other nodes.
    bytes: u64,
    #[serde(deserialize_with = "crate::replay_log::literal")]
    doing: crate::replay_log::Literal,
    done: u64,
    total: u64,
    /// The progress of the present activity at different times, oldest first.
    samples: VecDeque<(Now, u64)>,
}

impl RebaseRecord {
    fn sample(&mut self, now: Now) {
        if self.samples.back().is_none_or(|(at, _)| now.since_ms(*at) >= RATE_SAMPLE_MS) {
            self.samples.push_back((now, self.done));
        }
        while self.samples.len() > 2 && now.since_ms(self.samples[1].0) >= RATE_WINDOW_MS {
            self.samples.pop_front();
        }
    }

    fn bytes_per_s(&self, now: Now) -> u64 {
        let Some((since, before)) = self.samples.front() else { return 0 };
        let done = self.done.saturating_sub(*before);
        (done * 1000).checked_div(now.since_ms(*since)).unwrap_or(0)
    }

    fn left_ms(&self, now: Now) -> u64 {
        let left = self.total.saturating_sub(self.done);
        (left * 1000).checked_div(self.bytes_per_s(now)).unwrap_or(0)
    }
}

fn place(method: RebaseMethod) -> usize {
    match method {
        RebaseMethod::NoMethod | RebaseMethod::Local => 0,
        RebaseMethod::Tail => 1,
        RebaseMethod::Base => 2,
    }
}

impl RebaseStats {
    /// Records that the rebase to `generation` uses `method`. A rebase that fetches transactions before it builds
    /// counts as a tail fetch.
    pub fn begin(&mut self, method: RebaseMethod, generation: Generation, now: Now) {
        if let Some(run) = self.run.as_mut().filter(|run| run.generation == generation) {
            if place(method) > place(run.method) {
                run.method = method;
            }
            return;
        }
        self.run = Some(RebaseRecord {
            method,
            generation,
            since: now,
            bytes: 0,
            doing: "",
            done: 0,
            total: 0,
            samples: VecDeque::new(),
        });
    }

    /// Sets the present activity, and its progress in bytes.
    pub fn at(&mut self, doing: &'static str, done: u64, total: u64, now: Now) {
        let Some(run) = &mut self.run else { return };
        if run.doing != doing {
            run.samples.clear();
        }
        run.doing = doing;
        run.done = done;
        run.total = total;
        run.sample(now);
    }

    /// Sets the progress of the activity that was begun with `set_progress`.
    pub fn at_permille(&mut self, permille: u32, now: Now) {
        let Some(run) = &mut self.run else { return };
        run.done = run.total / 1000 * u64::from(permille.min(1000));
        run.sample(now);
    }

    pub fn took(&mut self, bytes: u64) {
        let Some(run) = &mut self.run else { return };
        run.bytes += bytes;
        self.wire_bytes[place(run.method)] += bytes;
    }

    /// Counts bytes of an unfinished base that an earlier process had already left on the disk.
    pub fn reused(&mut self, bytes: u64) {
        self.reused_bytes += bytes;
    }

    pub fn refused(&mut self, bytes: u64) {
        self.refused_bytes += bytes;
    }

    pub fn gave(&mut self, bytes: u64) {
        self.given_bytes += bytes;
    }

    /// Records that the node has reached the new generation. Returns how many bytes the rebase has received.
    pub fn finish(&mut self, now: Now) -> u64 {
        let Some(run) = self.run.take() else { return 0 };
        self.finished[place(run.method)] += 1;
        self.last_ms = now.since_ms(run.since);
        self.last.insert(run).bytes
    }

    /// The rebase has failed. What it has received stays counted.
    pub fn give_up(&mut self) {
        self.run = None;
    }

    /// The progress as text, for example ", 41 % at 85.0 MiB/s, 3 s left"; empty if nothing is known yet.
    pub fn progress_text(&self, now: Now) -> String {
        let Some(run) = self.run.as_ref().filter(|run| run.total > 0) else {
            return String::new();
        };
        let share = run.done.min(run.total) as f64 / run.total as f64 * 100.0;
        let mut text = format!(", {share:.0} %");
        let rate = run.bytes_per_s(now);
        if rate > 0 {
            let mib = rate as f64 / f64::from(1 << 20);
            text += &format!(" at {mib:.1} MiB/s, {} s left", run.left_ms(now).div_ceil(1000));
        }
        text
    }

    pub fn report(&self, now: Now) -> Rebases {
        let methods = METHODS.iter().enumerate().map(|(at, method)| RebaseTally {
            method: (*method).into(),
            finished: self.finished[at],
            wire_bytes: self.wire_bytes[at],
        });
        let now = self.run.as_ref().map(|run| RebaseProgress {
            method: run.method.into(),
            generation: run.generation.0,
            doing: run.doing.into(),
            done_bytes: run.done,
            total_bytes: run.total,
            bytes_per_s: run.bytes_per_s(now),
            left_ms: run.left_ms(now),
        });
        let last = self.last.as_ref();
        Rebases {
            methods: methods.collect(),
            now,
            last: last.map_or(RebaseMethod::NoMethod, |last| last.method).into(),
            last_generation: last.map_or(0, |last| last.generation.0),
            last_bytes: last.map_or(0, |last| last.bytes),
            last_ms: self.last_ms,
            reused_bytes: self.reused_bytes,
            refused_bytes: self.refused_bytes,
            given_bytes: self.given_bytes,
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
        stats.begin(RebaseMethod::Tail, Generation(2), at_ms(0));
        stats.took(300);
        stats.begin(RebaseMethod::Local, Generation(2), at_ms(50));
        assert_eq!(stats.finish(at_ms(80)), 300);
        stats.begin(RebaseMethod::Local, Generation(3), at_ms(80));
        assert_eq!(stats.finish(at_ms(90)), 0);
        let told = stats.report(at_ms(90));
        let counts: Vec<_> = told.methods.iter().map(|it| (it.finished, it.wire_bytes)).collect();
        assert_eq!(counts, [(1, 0), (1, 300), (0, 0)]);
        assert_eq!((told.last(), told.last_generation, told.last_ms), (RebaseMethod::Local, 3, 10));
        assert_eq!(told.now, None);
    }

    #[test]
    fn the_rate_is_measured_over_the_last_seconds() {
        let mut stats = RebaseStats::default();
        stats.begin(RebaseMethod::Base, Generation(2), at_ms(0));
        // Ten seconds at 1000 bytes per second, then six seconds at 100.
        for tenth in 0..=100 {
            stats.at("fetch", 100 * tenth, 20_000, at_ms(100 * tenth));
        }
        assert_eq!(stats.report(at_ms(10_000)).now.unwrap().bytes_per_s, 1000);
        for tenth in 1..=60 {
            stats.at("fetch", 10_000 + 10 * tenth, 20_000, at_ms(10_000 + 100 * tenth));
        }
        let told = stats.report(at_ms(16_000)).now.unwrap();
        assert_eq!((told.bytes_per_s, told.left_ms), (100, 94_000));
        assert_eq!(stats.progress_text(at_ms(16_000)), ", 53 % at 0.0 MiB/s, 94 s left");
    }
}
