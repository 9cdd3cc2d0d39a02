//! The bounds of the busy world, and what a hardship excuses.
//!
//! * **WorkEnds:** the work ends within a bound that follows from the bytes and the speeds. The status reports a node
//!   that cannot catch up with the clients, and no other one. The time begins anew after an outage, and after a part
//!   was too slow to catch up.
//! * **WorkHarmsNobody:** the work causes no election of its own accord, no node counts as down, no pack is cancelled,
//!   and a small commit waits only for what the product puts ahead of it (`small_commit_us`, `election_us`). A slave
//!   that the commit does not need excuses nothing. Otherwise the bound follows from the slowest parts.

use packmaster_core::admin::model::Status;

use super::{LOOK_EVERY_US, SECOND_US, STARVED_SHARE};
use crate::physics::{self, SCALE, ThroughputLimits, us};
use crate::world::World;
use crate::world::claims::host_of;

/// For the decisions of Raft, and the time that the leader leaves between two of them.
const DECISIONS_US: u64 = 10_000_000;
/// The longest random delays on the way of a commit: four messages between nodes of 3 ms, two batches of a disk of
/// 5 ms, and 5 ms to and from the client. The rest is for the steps of the cores.
const DELAYS_US: u64 = 40_000;
/// The same for the messages to and from a proxy, and for the slave that it may follow.
const PROXY_DELAYS_US: u64 = 20_000;
/// The rounds of an election, each with such delays: the fence, the reports, the decision, and the epoch start.
const ELECTION_ROUNDS: u64 = 4;
/// `Timing::report_grace_ms`: an election waits this long for a voter that the majority does not need.
const REPORT_GRACE_US: u64 = 150_000;
/// What may wait for the next file on the disk's thread (BackgroundIsBounded).
const BACKGROUND_BYTES: u64 = (1 << 20) / SCALE;
/// With a witness, a slave that acknowledges nothing for this long ceases to be a voter.
const DROPPED_AFTER_US: u64 = SECOND_US;
/// The bound of a commit that may wait for a failover or for a node to catch up.
const UNBOUNDED_US: u64 = u64::MAX / 4;
/// What clients that never pause cause between two looks: about 430 events with the smallest commits. While WorkEnds
/// bounds the time, only further events count against `EVENTS_MAX`.
const LOAD_EVENTS_PER_LOOK: u64 = 500;

#[derive(Default)]
pub(super) struct Excuses {
    /// There was a reason for an election that the work does not need, or for a cancelled pack.
    pub(super) has_upheaval: bool,
    /// Until when the work was unable to advance.
    work_until_us: u64,
    /// The greatest bounds since the last small commit.
    small_commit: CommitBound,
    /// The number of small commits whose time was checked.
    small_commits: u64,
}

#[derive(Clone, Copy, Default)]
struct CommitBound {
    usual_us: u64,
    /// What an election adds.
    election_us: u64,
}

/// The numbers of elections and of cancelled packs.
pub(super) struct Upheavals {
    elections: usize,
    cancelled_packs: u64,
}

impl World {
    pub(super) fn note_excuses(&mut self) {
        // A story has a load of its own.
        if self.busy.load.is_none() {
            return;
        }
        let (bound, has_upheaval) = (self.present_commit_bound(), self.is_upheaval_excused());
        let is_work_stopped = self.now < self.busy.hardships.end_us
            && ((0..self.options.nodes).any(|host| self.is_down(host))
                || self.catch_up_rate(self.slowest_speeds()) < self.load().bytes_per_s / 2);
        let excuses = &mut self.busy.excuses;
        excuses.has_upheaval |= has_upheaval;
        excuses.small_commit.usual_us = excuses.small_commit.usual_us.max(bound.usual_us);
        excuses.small_commit.election_us = excuses.small_commit.election_us.max(bound.election_us);
        if is_work_stopped {
            excuses.work_until_us = self.now;
        }
    }

    // ---- WorkEnds ----

    /// Waits until the work is done. `within_us` gives the bound at the present speeds and size of the file.
    pub(super) fn await_work(
        &mut self,
        what: &str,
        within_us: impl Fn(&World) -> u64,
        mut is_done: impl FnMut(&mut World) -> bool,
    ) {
        let began = self.now;
        let (mut counted_from, mut speeds) = (began, self.slowest_speeds());
        let mut end = began + within_us(self);
        while !is_done(self) {
            let excused_until = self.busy.excuses.work_until_us;
            if excused_until > counted_from || self.slowest_speeds() != speeds {
                (counted_from, speeds) = (self.now, self.slowest_speeds());
                end = self.now + within_us(self);
            }
            assert!(
                self.now < end,
                "violated WorkEnds: {what} has not ended after {} s;{}",
                (end - counted_from) / SECOND_US,
                self.ledger.describe()
            );
            self.watch_for(LOOK_EVERY_US);
            self.events = self.events.saturating_sub(LOAD_EVENTS_PER_LOOK);
        }
        let [took_ms, allowed_ms] = [self.now, end].map(|at| (at - began) / 1000);
        self.trace.line(format_args!("{what} took {took_ms} of {allowed_ms} ms"));
    }

    /// Twice the time in which one node after the other can build, and then catch up with what the clients have added.
    pub(super) fn pack_us(&self) -> u64 {
        let (clients, limit) = (self.load().bytes_per_s, self.busy.job_rate.unwrap_or(u64::MAX));
        let slowest = self.slowest_speeds();
        let can_catch_up = self.catch_up_rate(slowest) >= clients / 2;
        let speeds = if can_catch_up { slowest } else { self.usual_speeds() };
        let share = if self.busy.are_processors_busy { STARVED_SHARE } else { 1 };
        let speed = limit.min(job_rate(speeds) / share);
        let catch_up_rate = (limit / 2).min(self.catch_up_rate(speeds));
        let mut took_us = us(self.longest_file() + self.bytes_to_keep(), speed);
        for _ in 0..self.options.data_nodes() {
            took_us += us(self.longest_file() + 5 * self.bytes_to_keep(), speed);
            took_us += us(took_us * clients / SECOND_US, catch_up_rate);
        }
        2 * took_us + DECISIONS_US
    }

    /// How fast a gap shrinks while the clients write. A job reads and writes each byte.
    fn catch_up_rate(&self, speeds: ThroughputLimits) -> u64 {
        (job_rate(speeds) / 2).min(speeds.line).saturating_sub(self.load().bytes_per_s)
    }

    // ---- what the status says ----

    pub(super) fn check_nobody_is_accused(&self, asked: usize, status: &Status) {
        if self.is_down(asked) {
            return;
        }
        let [down, behind] = ["node_down", "falling_behind"].map(|code| subjects_of(code, status));
        assert!(
            down.iter().all(|node| self.is_down(*node)),
            "violated WorkHarmsNobody: n{} takes the nodes {down:?} for down (counted from 0)",
            asked + 1
        );
        assert!(
            behind.iter().all(|node| self.is_hindered(*node)),
            "violated WorkEnds: n{} says that the nodes {behind:?} (counted from 0) fall behind, although they can \
             catch up",
            asked + 1
        );
    }

    // ---- elections ----

    pub(super) fn count_upheavals(&self) -> Upheavals {
        let cancelled_packs = self.trace.said("pack: cancelled");
        Upheavals { elections: self.fences.len(), cancelled_packs }
    }

    pub(super) fn check_upheavals(&mut self, before: Upheavals, needed_elections: usize) {
        if self.busy.excuses.has_upheaval {
            return;
        }
        let now = self.count_upheavals();
        let elections = now.elections - before.elections;
        assert!(
            elections == needed_elections && now.cancelled_packs == before.cancelled_packs,
            "violated WorkHarmsNobody: {elections} elections instead of {needed_elections}, or a cancelled pack"
        );
    }

    fn is_upheaval_excused(&self) -> bool {
        let master = self.last_master();
        let data_nodes = || 0..self.options.data_nodes();
        let may_be_dropped = |node| {
            let rate = self.disk_rate(node).min(self.link_rate((master, node)));
            // A job takes half of the disk.
            self.is_hindered(node)
                && 2 * us(self.load().commit_bytes_max(), rate) >= DROPPED_AFTER_US
        };
        self.is_down(master)
            // The voters change.
            || (self.options.witness && data_nodes().any(|node| self.is_down(node) || may_be_dropped(node)))
            // The master may hand over.
            || self.disk_rate(master) < 2 * self.load().bytes_per_s
    }

    // ---- small commits ----

    fn present_commit_bound(&self) -> CommitBound {
        let master = self.last_master();
        let home = self.clients[self.load().small_writer].probing.expect("the writer has a home");
        let home_node =
            home.checked_sub(self.hosts.len()).map_or(home, |proxy| self.node_followed_by(proxy));
        let is_free = |host| !self.is_hindered(host);
        if [master, home, home_node].into_iter().all(is_free) && self.is_majority(is_free) {
            let speeds = self.usual_speeds();
            return CommitBound {
                usual_us: self.small_commit_us(speeds),
                election_us: self.election_us(speeds),
            };
        }
        // Some majority has all that is committed, so no commit waits for a gap unless a node has failed.
        let may_wait_for_gap = (0..self.options.nodes).chain([home]).any(|host| self.is_down(host))
            || (home_node != master && self.is_hindered(home_node));
        let speeds = self.slowest_speeds();
        // A job takes half of the disk.
        let queue_us = 2 * us(self.unwritten_bytes(master), speeds.disk);
        let usual_us = self.small_commit_us(speeds) + queue_us;
        CommitBound {
            usual_us: if may_wait_for_gap { UNBOUNDED_US } else { usual_us },
            election_us: UNBOUNDED_US,
        }
    }

    /// A small commit may wait for a large one, and for two batches of a disk: the running one and its own. Each batch
    /// may have bytes for the next file.
    pub(super) fn small_commit_us(&self, speeds: ThroughputLimits) -> u64 {
        let load = self.load();
        let bytes =
            if speeds == self.usual_speeds() { load.commit_bytes } else { load.commit_bytes_max() };
        let proxy_us = match self.options.proxies {
            0 => 0,
            _ => PROXY_DELAYS_US + us(bytes, speeds.line) + physics::stored_us(bytes),
        };
        DELAYS_US + proxy_us + speeds.commit_us(bytes) + 2 * rechain_us(BACKGROUND_BYTES, speeds)
    }

    /// What an election adds to that. It waits until a large commit is durable and has reached the new file.
    fn election_us(&self, speeds: ThroughputLimits) -> u64 {
        let bytes = self.load().commit_bytes;
        let rounds_us = ELECTION_ROUNDS * DELAYS_US + REPORT_GRACE_US;
        rounds_us + speeds.commit_us(bytes) + rechain_us(bytes, speeds)
    }

    /// Checks the time of a commit of the small writer, which is acknowledged now.
    pub(in crate::world) fn check_small_commit(&mut self, sent_at: u64) {
        if self.busy.load.is_none() {
            return;
        }
        self.note_excuses();
        self.note_commit_after_failure(sent_at);
        self.busy.excuses.small_commits += 1;
        let CommitBound { usual_us, election_us } = self.busy.excuses.small_commit;
        let lasts_us = election_us.min(self.election_us(self.slowest_speeds()));
        let meets_election = self.fences.last().is_some_and(|(at, _)| sent_at < at + lasts_us);
        let allowed_us = usual_us + if meets_election { election_us } else { 0 };
        assert!(
            self.now - sent_at <= allowed_us,
            "violated WorkHarmsNobody: a small commit took {} ms beside the work; {} ms are allowed",
            (self.now - sent_at) / 1000,
            allowed_us / 1000
        );
        self.busy.excuses.small_commit = self.present_commit_bound();
    }

    /// Most work ends with an election, so the commit that has waited for it is acknowledged only after the work.
    pub(super) fn await_small_commits(&mut self) {
        let wanted = self.busy.excuses.small_commits + 2;
        let end = self.now + self.commit_within_us();
        assert!(
            self.until(end, |world| world.busy.excuses.small_commits >= wanted),
            "violated WorkHarmsNobody: small commits do not continue after the work;{}",
            self.ledger.describe()
        );
    }
}

/// The nodes that have this problem.
pub(super) fn subjects_of(code: &str, status: &Status) -> Vec<usize> {
    let found = status.problems.iter().filter(|problem| problem.code == code);
    found.filter_map(|problem| problem.subject.as_deref()).map(host_of).collect()
}

/// The bytes that a job reads and writes in a second.
fn job_rate(speeds: ThroughputLimits) -> u64 {
    SECOND_US * SECOND_US / physics::job_us(SECOND_US, speeds.disk)
}

/// Each byte is read and written.
fn rechain_us(bytes: u64, speeds: ThroughputLimits) -> u64 {
    physics::job_us(2 * bytes, speeds.disk)
}
