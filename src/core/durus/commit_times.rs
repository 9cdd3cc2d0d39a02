//! How long clients wait for their commits, for the status, the page and the log. No decision depends on it.
//!
//! A node counts the clients of its proxies like its own. Its report has sums since its start, so a reader that misses
//! some reports misses no commit.

use std::collections::VecDeque;

use packmaster_proto::control::{CommitLatency, CommitPeak, SlowCommit};
use packmaster_proto::proxy::Ping;
use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::sessions::wait_state::CommitInFlight;
use super::waits::decode_client_name;
use crate::types::{ConnId, Now};

/// The latency is the mean over this time.
const LATENCY_WINDOW_MS: u64 = 1000;
const SLOW_COMMIT_US: u64 = 1_000_000;
/// Peaks and a slow commit are reported for this long.
const REPORTED_MS: u64 = 30_000;
/// A slow commit gives way only to a slower one, until the master has had the time to log it.
const SLOW_COMMIT_STAYS_MS: u64 = 4000;
const PEAKS_MAX: usize = 12;

/// The sum of the latencies of the commits in one time window.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct LatencyWindow {
    first_commit_time: Now,
    last_commit_time: Now,
    sum_us: u64,
    commit_count: u64,
}

/// As [`CommitPeak`].
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Peak {
    nth: u64,
    took_us: u64,
    at: Now,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CommitTimes {
    current_window: LatencyWindow,
    previous_window: LatencyWindow,
    count: u64,
    sum_us: u64,
    peaks: VecDeque<Peak>,
    slow_commit: Option<(SlowCommit, Now)>,
}

impl CommitTimes {
    fn add(&mut self, commits: u32, sum_us: u64, now: Now) {
        let window = &mut self.current_window;
        if window.commit_count == 0 || now.since_ms(window.first_commit_time) >= LATENCY_WINDOW_MS {
            self.previous_window = *window;
            *window = LatencyWindow { first_commit_time: now, ..LatencyWindow::default() };
        }
        window.last_commit_time = now;
        window.sum_us = window.sum_us.saturating_add(sum_us);
        window.commit_count = window.commit_count.saturating_add(commits.into());
        self.sum_us = self.sum_us.saturating_add(sum_us);
        self.count = self.count.saturating_add(commits.into());
    }

    /// Notes the longest time of the commits that were just added.
    fn add_peak(&mut self, mut took_us: u64, now: Now) {
        while self.peaks.pop_back_if(|peak| peak.took_us <= took_us).is_some() {}
        while self.peaks.pop_front_if(|peak| now.since_ms(peak.at) >= REPORTED_MS).is_some() {}
        if self.peaks.len() == PEAKS_MAX {
            took_us = self.peaks.pop_back().map_or(took_us, |peak| peak.took_us);
        }
        self.peaks.push_back(Peak { nth: self.count, took_us, at: now });
    }

    fn add_slow_commit(&mut self, new: SlowCommit, now: Now) {
        let count =
            self.slow_commit.as_ref().map_or(0, |(old, _)| old.count).saturating_add(new.count);
        let stays = |(old, at): &(SlowCommit, Now)| {
            old.took_us > new.took_us && now.since_ms(*at) < SLOW_COMMIT_STAYS_MS
        };
        let (commit, at) = self.slow_commit.take().filter(stays).unwrap_or((new, now));
        self.slow_commit = Some((SlowCommit { count, ..commit }, at));
    }

    /// The mean is that of the last complete window if recent, else of the present one.
    fn report(&self, now: Now) -> Option<CommitLatency> {
        let previous = self.previous_window;
        let age_ms = now.since_ms(previous.last_commit_time);
        let is_recent = previous.commit_count > 0 && age_ms < LATENCY_WINDOW_MS;
        let window = if is_recent { previous } else { self.current_window };
        let peaks = self.peaks.iter().filter(|peak| now.since_ms(peak.at) < REPORTED_MS);
        let slow = self.slow_commit.as_ref().filter(|(_, at)| now.since_ms(*at) < REPORTED_MS);
        Some(CommitLatency {
            mean_us: window.sum_us.checked_div(window.commit_count)?,
            age_ms: now.since_ms(window.last_commit_time),
            count: self.count,
            sum_us: self.sum_us,
            peaks: peaks.map(|peak| CommitPeak { nth: peak.nth, took_us: peak.took_us }).collect(),
            slow_commit: slow.map(|(commit, _)| Box::new(commit.clone())),
        })
    }
}

impl Sessions {
    pub(super) fn time_stored_commit(&mut self, conn: ConnId, commit: &CommitInFlight, now: Now) {
        let session = &self.sessions[&conn];
        let took_us = now.mono_us.saturating_sub(session.commit_timed_since().mono_us);
        self.commit_times.add(1, took_us, now);
        self.commit_times.add_peak(took_us, now);
        if took_us >= SLOW_COMMIT_US {
            let slow = SlowCommit {
                commit_id: self.commit_id_of_request(conn, commit.request_id).0.to_vec().into(),
                seq: commit.seq.unwrap_or_default().0,
                client: self.client_name(conn).to_string(),
                bytes: commit.data_bytes,
                objects: commit.records.len() as u64,
                took_us,
                turn_us: session.commit_command_wait_us,
                count: 1,
            };
            self.commit_times.add_slow_commit(slow, now);
        }
    }

    /// On a proxy: the slow commit for its next ping.
    pub fn take_slow_commit(&mut self) -> Option<Box<SlowCommit>> {
        self.commit_times.slow_commit.take().map(|(commit, _)| Box::new(commit))
    }

    /// On a node: includes the commits of a proxy's clients.
    pub fn add_proxy_commit_times(&mut self, ping: &Ping, now: Now) {
        let times = &mut self.commit_times;
        if let Some(measured) = ping.measured.as_ref().filter(|it| !it.commits.is_empty()) {
            let groups = measured.commits.iter().filter(|group| group.count > 0);
            groups.for_each(|group| times.add(group.count, group.sum_us, now));
            times.add_peak(measured.slowest_commit_us, now);
        }
        if let Some(slow) = ping.slow_commit.as_deref().filter(|slow| slow.commit_id.len() == 16) {
            let client = decode_client_name(&slow.client).to_string();
            let commit_id = slow.commit_id.to_vec().into();
            times.add_slow_commit(SlowCommit { client, commit_id, ..*slow }, now);
        }
    }

    /// None if no client has committed.
    pub fn commit_latency(&self, now: Now) -> Option<CommitLatency> {
        self.commit_times.report(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1000 * ms, wall_us: 0 }
    }

    #[test]
    fn the_latency_is_the_mean_of_the_newest_second() {
        let mut times = CommitTimes::default();
        assert!(times.report(at(0)).is_none());
        for (took_us, answered) in [(2000, 2), (4000, 904), (50_000, 1150)] {
            times.add(1, took_us, at(answered));
        }
        assert_eq!([1200, 9000].map(|now| times.report(at(now)).unwrap().mean_us), [3000, 50_000]);
    }

    #[test]
    fn the_peaks_hide_no_commit_from_a_reader_that_begins_anywhere() {
        let falling = Vec::from_iter((1..40).rev());
        for (all, is_exact) in [(vec![5, 9, 2, 7, 7, 1, 3], true), (falling, false)] {
            let mut times = CommitTimes::default();
            for took_us in &all {
                times.add(1, *took_us, at(0));
                times.add_peak(*took_us, at(0));
            }
            let peaks = times.report(at(1)).unwrap().peaks;
            assert!(peaks.len() <= PEAKS_MAX);
            for seen in 0..all.len() {
                let shown = peaks.iter().find(|peak| peak.nth > seen as u64).unwrap().took_us;
                let slowest = *all[seen..].iter().max().unwrap();
                assert!(shown == slowest || (shown > slowest && !is_exact), "after {seen}");
            }
            assert_eq!(times.report(at(REPORTED_MS)).unwrap().peaks, []);
        }
    }

    #[test]
    fn the_slowest_commit_of_some_seconds_stands_for_the_others() {
        let mut times = CommitTimes::default();
        times.add(1, 1, at(0));
        let shown = [(0, 2), (1, 3), (2, 1), (9000, 1)].map(|(ms, took_us)| {
            times.add_slow_commit(SlowCommit { took_us, count: 1, ..Default::default() }, at(ms));
            times
                .report(at(ms))
                .unwrap()
                .slow_commit
                .map(|slow| (slow.took_us, slow.count))
                .unwrap()
        });
        assert_eq!(shown, [(2, 1), (3, 2), (3, 3), (1, 4)]);
    }
}
