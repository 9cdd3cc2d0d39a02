//! **ClaimKeepsItsTime:** after a failure that the status said the cluster would survive, and at a slave that says it
//! is ready, no client waits longer than 5 s for a node to catch up.
//!
//! That is checked twice. At each look, the status of every node is compared with the disks (`lag`), as if any node
//! could fail now. And the clients show what really happens: the small writer after a failure, and a reader at each
//! node.
//!
//! **LagIsNotOverstated:** only a slave's own lag makes it unready, and only after some seconds. While all voters are
//! near, the claim stays.

use std::collections::BTreeMap;

use packmaster_core::admin::model::Certainty::Proved;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::status::readiness::{ReadinessFailure, is_ready};

use super::SECOND_US;
use super::lag::CATCH_UP_US;
use crate::physics::us;
use crate::switches::Ending;
use crate::world::World;

/// A slave stays ready for this long after it has noticed that it is too far behind.
const READY_GRACE_US: u64 = 3 * SECOND_US;
/// That time by a clock that runs fast, and between two looks.
const READY_GRACE_US_MIN: u64 = 2_700_000;
/// Until a node's heartbeat has reached the others, or they have noticed its silence.
const NEWS_US: u64 = 700_000;
/// Until the status of all nodes has settled after an election, or after a process has ended or started.
const SETTLED_US: u64 = 3 * SECOND_US;
/// From the end of a process until a client has connected to the next master, if no bytes have to be moved.
const FAILOVER_US: u64 = 2 * SECOND_US;
/// A client may need this long to notice that a machine has lost its power.
const POWER_FAILURE_US: u64 = 2 * SECOND_US;
/// The small writer's sync, load and commit may each wait for a large commit.
const WAITS_PER_COMMIT: u64 = 3;

#[derive(Default)]
pub(super) struct CatchUpChecker {
    /// The reader of each node.
    readers: BTreeMap<usize, Reader>,
    failure: Option<SurvivedFailure>,
    /// When a process has last ended or a part has become slow.
    pub(super) hardship_at_us: u64,
    /// When an election was last seen, or a process that had just ended or started.
    unsettled_at_us: u64,
    /// Since when each of these findings has held at every look.
    suspected_since_us: BTreeMap<String, u64>,
}

struct Reader {
    client: usize,
    readiness: ReadinessDuringWait,
}

/// When a node has first said that it is ready although its client had waited through the time of grace.
#[derive(Default)]
struct ReadinessDuringWait(Option<u64>);

impl ReadinessDuringWait {
    /// Takes one look at the node. Returns whether its client has waited too long since it said that.
    fn is_refuted(&mut self, is_ready: bool, grace_ends_us: u64, now_us: u64) -> bool {
        self.0.take_if(|at_us| *at_us <= grace_ends_us);
        if is_ready && now_us > grace_ends_us {
            self.0.get_or_insert(now_us);
        }
        self.0.is_some_and(|at_us| now_us > at_us + CATCH_UP_US)
    }
}

/// A failure that the status said the cluster would survive, until a client commits again.
#[derive(Clone, Copy)]
struct SurvivedFailure {
    node: usize,
    at_us: u64,
    allowed_us: u64,
}

/// What is wrong with a status, and for how long that is allowed.
struct Finding {
    text: String,
    allowed_us: u64,
}

impl World {
    pub(super) fn add_readers_at_nodes(&mut self) {
        for node in 0..self.options.data_nodes() {
            let reader = Reader { client: self.add_reader(node), readiness: Default::default() };
            self.busy.catch_up.readers.insert(node, reader);
        }
    }

    /// Takes the status of each node that runs.
    pub(super) fn check_catch_up(&mut self, reports: &[(usize, Status)]) {
        if self.is_unsettled() {
            self.busy.catch_up.unsettled_at_us = self.now;
        }
        let mut findings = Vec::new();
        for (node, report) in reports {
            self.check_claim_against_disks(*node, report);
            self.check_readiness_against_disk(*node, report);
            self.check_reader(*node, report);
            findings.extend(self.find_untold_wait(*node, report));
            findings.extend(self.find_needless_unreadiness(*node, report));
            findings.extend(self.find_needless_denial(*node, report));
        }
        let before = std::mem::take(&mut self.busy.catch_up.suspected_since_us);
        for Finding { text, allowed_us } in findings {
            let since_us = before.get(&text).copied().unwrap_or(self.now);
            assert!(
                self.now - since_us <= allowed_us,
                "violated {text}: {:?};{}",
                Vec::from_iter(reports.iter().map(|(_, report)| &report.summary)),
                self.ledger.describe()
            );
            self.busy.catch_up.suspected_since_us.insert(text, since_us);
        }
        self.check_commits_resume();
    }

    // ---- the status against the disks ----

    /// With at most four voters, some failure makes commits wait for any one of them.
    fn check_claim_against_disks(&self, asked: usize, status: &Status) {
        let mut voters = self.data_hosts().into_iter().filter(|node| self.ledger.is_voter(*node));
        let lagging = voters.find(|node| self.is_known_to_be_too_far(*node, 0, NEWS_US));
        if let Some(lagging) = lagging.filter(|_| status.claims.survives_failure == Proved) {
            panic!(
                "violated ClaimKeepsItsTime: n{} claims to survive a failure, but n{} is too far behind;{}",
                asked + 1,
                lagging + 1,
                self.ledger.describe()
            );
        }
    }

    fn check_readiness_against_disk(&mut self, node: usize, status: &Status) {
        if node == self.last_master() || !self.is_known_to_be_too_far(node, READY_GRACE_US, 0) {
            return;
        }
        assert!(
            is_ready(status).is_err(),
            "violated ClaimKeepsItsTime: n{} says that it is ready, but is too far behind;{}",
            node + 1,
            self.ledger.describe()
        );
        self.count("slave unready for its lag");
    }

    /// Whether the node must have noticed `grace_us` ago that it is too far behind, or has been so since its start and
    /// for `after_start_us`.
    fn is_known_to_be_too_far(&self, node: usize, grace_us: u64, after_start_us: u64) -> bool {
        let lag = self.lag_of(node);
        let Some(since_us) = lag.too_far_since_us else { return false };
        let started_us = self.hosts[node].process.as_ref().map(|process| process.started_us);
        self.now > since_us + lag.unnoticed_us() + grace_us
            || started_us.is_some_and(|at| since_us <= at && at + after_start_us <= self.now)
    }

    fn find_untold_wait(&mut self, asked: usize, status: &Status) -> Option<Finding> {
        let runs = |node: usize| self.hosts[node].process.is_some();
        let is_near = |node| runs(node) && !self.is_known_to_be_too_far(node, 0, 0);
        if !self.is_majority(runs) || self.is_majority(is_near) {
            return None;
        }
        self.count("commits wait for a node that catches up");
        let mut codes = status.problems.iter().map(|problem| &problem.code);
        let is_told = status.claims.takes_commits != Proved
            && codes.any(|code| code == "commits_wait_for_catch_up");
        let text = format!(
            "ClaimKeepsItsTime: commits wait for a node that catches up, and n{} does not say so",
            asked + 1
        );
        (!is_told).then_some(Finding { text, allowed_us: SETTLED_US })
    }

    fn find_needless_unreadiness(&self, node: usize, status: &Status) -> Option<Finding> {
        let why = is_ready(status).err()?;
        let is_serving = status.master.as_ref() == Some(&status.answered_by);
        let since_us = self.lag_of(node).may_lag_since_us;
        // After an election, a node has to show again that it is near.
        let has_lasted = since_us.is_some_and(|since_us| {
            since_us + READY_GRACE_US_MIN <= self.now
                || since_us <= self.busy.catch_up.unsettled_at_us + SETTLED_US
        });
        let works = |node| !self.is_down(node) && !self.may_seem_stuck(node);
        let is_excused = match why {
            ReadinessFailure::Witness => true,
            ReadinessFailure::Behind(_) if is_serving => false,
            _ if !self.has_settled() || self.is_down(node) || (has_lasted && !is_serving) => true,
            ReadinessFailure::Behind(_) => false,
            _ => !works(node) || !works(self.last_master()) || !self.is_majority(works),
        };
        let text = format!("LagIsNotOverstated: n{} is not ready", node + 1);
        (!is_excused).then_some(Finding { text, allowed_us: NEWS_US })
    }

    fn find_needless_denial(&self, asked: usize, status: &Status) -> Option<Finding> {
        let is_needless = status.claims.survives_failure != Proved
            && self.has_settled()
            && self.surely_survived_failures(asked) > 0;
        let text = format!(
            "LagIsNotOverstated: all voters are near, and n{} does not say that the cluster survives a failure",
            asked + 1
        );
        is_needless.then_some(Finding { text, allowed_us: NEWS_US })
    }

    fn is_unsettled(&self) -> bool {
        let is_new = |at_us: u64| self.now < at_us + NEWS_US;
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        !self.ledger.says(self.last_master()).is_master
            || self.fences.last().is_some_and(|(at_us, _)| is_new(*at_us))
            || self.hosts.iter().any(|host| host.stopping)
            || processes.any(|process| is_new(process.started_us))
    }

    fn has_settled(&self) -> bool {
        self.now > self.busy.catch_up.unsettled_at_us + SETTLED_US
    }

    // ---- the clients ----

    /// The reader has waited through the time in which its node may still say that it is ready. If the node says so
    /// even then, the rest of the wait must keep the bound.
    fn check_reader(&mut self, node: usize, status: &Status) {
        let (now, is_master) = (self.now, node == self.last_master());
        let grace_us = self.lag_of(node).unnoticed_us() + READY_GRACE_US + NEWS_US;
        let checker = &mut self.busy.catch_up;
        let Some(reader) = checker.readers.get_mut(&node) else { return };
        let client = &self.clients[reader.client];
        let Some(pace) = client.pace.as_ref().filter(|_| !client.is_idle()) else { return };
        let since_us = pace.asked_us.max(checker.hardship_at_us).max(checker.unsettled_at_us);
        let is_ready = is_ready(status).is_ok() && !is_master;
        assert!(
            !reader.readiness.is_refuted(is_ready, since_us + grace_us, now),
            "violated ClaimKeepsItsTime: n{} has said that it is ready, and its client waits for {} ms ({})",
            node + 1,
            (now - pace.asked_us) / 1000,
            client.waits_for()
        );
    }

    /// Asks all nodes whether the cluster survives a failure, just before this node fails.
    pub(super) fn ask_before_failure(&mut self, node: usize, ending: Ending) {
        let mut reports = (0..self.hosts.len()).filter_map(|asked| self.read_status(asked));
        let is_claimed = reports.any(|report| report.claims.survives_failure == Proved);
        // The check against the disks decides whether the status could have known.
        let is_unnoticed =
            self.data_hosts().into_iter().any(|node| self.lag_of(node).too_far_since_us.is_some());
        let is_first = !(0..self.options.nodes).any(|node| self.hosts[node].process.is_none());
        self.busy.catch_up.failure = (is_claimed && is_first && !is_unnoticed).then(|| {
            let power_us = if ending == Ending::PowerFailure { POWER_FAILURE_US } else { 0 };
            let own_us = WAITS_PER_COMMIT * self.small_commit_us(self.slowest_speeds());
            let allowed_us =
                FAILOVER_US + power_us + CATCH_UP_US + own_us + self.unused_links_us(node);
            SurvivedFailure { node, at_us: self.now, allowed_us }
        });
    }

    /// The time for the gaps on the links of the next master. They have carried no data, so nobody knows their rates.
    fn unused_links_us(&self, failing: usize) -> u64 {
        let others = || self.data_hosts().into_iter().filter(|node| *node != failing);
        let ways = others().flat_map(|from| others().map(move |to| (from, to)));
        let unused = ways.filter(|(from, to)| {
            failing == self.last_master()
                && self.link_rate((*from, *to)) < self.link_rate((failing, *to))
        });
        let gap_bytes = |node| self.ledger.bytes_lacking(node, self.committed_seq()).unwrap_or(0);
        unused.map(|way| us(gap_bytes(way.1), self.link_rate(way))).max().unwrap_or(0)
    }

    /// Takes note of a commit of the small writer, which is acknowledged now.
    pub(super) fn note_commit_after_failure(&mut self, sent_at: u64) {
        let failure = self.busy.catch_up.failure;
        if failure.is_some_and(|it| it.at_us < sent_at && self.hosts[it.node].process.is_none()) {
            self.busy.catch_up.failure = None;
            self.count("commit after a failure that was said to be survived");
        }
    }

    fn check_commits_resume(&mut self) {
        let checker = &mut self.busy.catch_up;
        // The claim says nothing about a further hardship, or about the time after the node's return.
        checker.failure.take_if(|failure| {
            let host = &self.hosts[failure.node];
            failure.at_us < checker.hardship_at_us || (host.process.is_some() && !host.stopping)
        });
        let Some(SurvivedFailure { node, at_us, allowed_us }) = checker.failure else { return };
        assert!(
            self.now <= at_us + allowed_us,
            "violated ClaimKeepsItsTime: the cluster was said to survive a failure, and commits have waited for {} ms \
             since that of n{};{}",
            allowed_us / 1000,
            node + 1,
            self.ledger.describe()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second at which the checker objects to a wait whose grace ends after 6 s.
    fn first_objection(is_ready_at: impl Fn(u64) -> bool) -> Option<u64> {
        let mut readiness = ReadinessDuringWait::default();
        (0..60).find(|s| readiness.is_refuted(is_ready_at(*s), 6 * SECOND_US, s * SECOND_US))
    }

    #[test]
    fn the_bound_counts_from_the_first_readiness_after_the_grace() {
        assert_eq!(first_objection(|_| true), Some(13));
        assert_eq!(first_objection(|second| second == 7), Some(13));
        assert_eq!(first_objection(|second| second >= 15), Some(21));
        assert_eq!(first_objection(|second| second <= 6), None);
    }
}
