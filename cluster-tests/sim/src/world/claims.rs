//! Checks StatusIsTrue: no status keeps up a claim that the disks, processes and links contradict.
//!
//! In every world, the status of a random node is read at random moments. That takes no step of the node and no number
//! from the world's generator, so it does not change the run. A claim that is false is read again until it is
//! withdrawn or has become true, which must happen within `LAG_US_MAX`.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::admin::model::Certainty::{Disproved, Proved, Unknown};
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{Status, StatusReport};

use super::World;
use crate::client_log::Tag;
use crate::rng::Rng;

/// For how long a claim may be false, beside the time that messages take. In microseconds.
const LAG_US_MAX: u64 = 2_000_000;
/// The longest pause between two readings while there are faults, and afterwards.
const PAUSE_US_MAX: u64 = 400_000;
const CALM_PAUSE_US_MAX: u64 = 4_000_000;
const RECHECK_US: u64 = 100_000;

pub(super) struct ClaimChecker {
    rng: Rng,
    next_reading_us: u64,
    /// Since when a node has made a false claim, by node and claim.
    false_since_us: BTreeMap<(usize, &'static str), u64>,
    /// The acknowledged commit with the greatest seq, and when a commit was last acknowledged.
    newest_commit: Option<(u64, Tag)>,
    last_commit_us: Option<u64>,
}

impl ClaimChecker {
    pub(super) fn new(seed: u64) -> ClaimChecker {
        ClaimChecker {
            rng: Rng::new(seed ^ 0x636c_6169_6d73),
            next_reading_us: 0,
            false_since_us: BTreeMap::new(),
            newest_commit: None,
            last_commit_us: None,
        }
    }

    /// Exception: a commit that a master has acknowledged alone is left out, since it can vanish without a trace.
    pub(super) fn on_acknowledged_by_majority(&mut self, seq: u64, tag: Tag, now_us: u64) {
        self.newest_commit = self.newest_commit.max(Some((seq, tag)));
        self.last_commit_us = Some(now_us);
    }

    /// Exceptions: an administrator has accepted a loss, or all disks were reset (TESTING.md, "Rollback of a disk").
    pub(super) fn excuse_earlier_commits(&mut self) {
        self.newest_commit = None;
    }
}

/// The host of the member with this name.
pub(super) fn host_of(name: &str) -> usize {
    name[1..].parse::<usize>().expect("a member's name has its number") - 1
}

impl World {
    /// The status of a node that runs.
    pub(super) fn read_status(&self, node: usize) -> Option<StatusReport> {
        let process = self.hosts[node].process.as_ref().filter(|_| self.is_awake(node))?;
        Some(process.core.status())
    }

    pub(super) fn check_claims_if_due(&mut self) {
        // The enumeration repeats each story with thousands of crashes. The story's run without one is checked.
        let is_repetition = self.scenario.as_ref().is_some_and(|hooks| hooks.has_crash_point());
        if self.now < self.claims.next_reading_us || is_repetition {
            return;
        }
        let before = std::mem::take(&mut self.claims.false_since_us);
        let mut nodes = BTreeSet::from_iter(before.keys().map(|(node, _)| *node));
        nodes.insert(self.claims.rng.index(self.hosts.len()));
        for node in nodes {
            let Some(report) = self.read_status(node) else { continue };
            for claim in self.false_claims(node, &report) {
                let since_us = before.get(&(node, claim)).copied().unwrap_or(self.now);
                assert!(
                    self.now - since_us <= LAG_US_MAX + 2 * (self.lag_us + self.round_trip_us),
                    "violated StatusIsTrue: {claim} is wrong at n{}: {:?}: {};{}",
                    node + 1,
                    report.claims,
                    report.status.summary,
                    self.ledger.describe()
                );
                self.claims.false_since_us.insert((node, claim), since_us);
            }
        }
        let pause_us = match self.claims.false_since_us.len() {
            0 if self.mending => self.claims.rng.below(CALM_PAUSE_US_MAX),
            0 => self.claims.rng.below(PAUSE_US_MAX),
            _ => RECHECK_US,
        };
        self.claims.next_reading_us = self.now + pause_us;
    }

    fn false_claims(&self, node: usize, report: &StatusReport) -> Vec<&'static str> {
        let StatusReport { status, claims, .. } = report;
        let knows_members = self.lists_present_members(status);
        let is_committing =
            self.claims.last_commit_us.is_some_and(|at| self.now - at < 3 * RECHECK_US);
        let safety = match claims.commits_are_safe {
            Proved => self.is_newest_commit_on_running_node(),
            Disproved => {
                self.local_at.is_some()
                    || self.has_rolled_back
                    || self.hosts.iter().any(|host| host.damaged)
            }
            Unknown => true,
        };
        let commits = match claims.takes_commits {
            Proved => self.can_commit(status),
            // Exception: the members that the node knows are gone, and it has never heard of their successors.
            Disproved => !is_committing || !knows_members,
            Unknown => true,
        };
        let survival = match claims.survives_failure {
            Proved => self.has_spare_voters(status, status.survives_failures as usize, None),
            Disproved => status.survives_failures == 0,
            Unknown => true,
        };
        let successor = match (claims.has_successor, &status.if_master_died.winner) {
            (Proved, Some(winner)) => self.could_take_over(host_of(winner), status),
            (Proved, None) | (Disproved, Some(_)) => false,
            (Disproved, None) | (Unknown, _) => true,
        };
        let members = match claims.members_are_current {
            Proved => knows_members,
            Disproved => self.present_raft_leader() != Some(node) || self.has_rolled_back,
            Unknown => true,
        };
        let names = claims.by_name().map(|(name, _)| name);
        let judged = names.into_iter().zip([safety, commits, survival, successor, members]);
        judged.filter(|(_, is_true)| !is_true).map(|(name, _)| name).collect()
    }

    fn is_awake(&self, node: usize) -> bool {
        self.hosts[node].process.is_some() && !self.hosts[node].stalled
    }

    fn can_vote(&self, node: usize) -> bool {
        self.is_awake(node) && !self.ledger.has_forgotten_votes(node)
    }

    fn are_linked(&self, one: usize, other: usize) -> bool {
        let count = self.hosts.len();
        !self.links[one * count + other].cut && !self.links[other * count + one].cut
    }

    fn is_newest_commit_on_running_node(&self) -> bool {
        let Some((seq, tag)) = self.claims.newest_commit else { return true };
        (0..self.hosts.len()).filter(|node| self.is_awake(*node)).any(|node| {
            let host = &self.hosts[node];
            // Exceptions in TESTING.md: damage that no read has met ("Disks"), and a lost end ("A single node").
            let cannot_know = host.damage_unseen || (self.hosts.len() == 1 && host.damaged);
            cannot_know || self.ledger.still_has_commit(node, seq, &tag)
        })
    }

    /// Whether the master that the status names runs, and reaches a majority that has promised no later epoch.
    fn can_commit(&self, status: &Status) -> bool {
        let Some(master) = status.master.as_deref().map(host_of) else { return false };
        let follows = |node: &&usize| {
            self.can_vote(**node)
                && self.are_linked(master, **node)
                && self.ledger.promise(**node) <= status.epoch
        };
        let has_majority =
            |voters: &BTreeSet<usize>| 2 * voters.iter().filter(follows).count() > voters.len();
        self.is_awake(master) && self.ledger.possible_voters().any(has_majority)
    }

    fn could_take_over(&self, winner: usize, status: &Status) -> bool {
        let master = status.nodes.iter().find(|row| row.is(NodeRole::Master));
        self.can_vote(winner)
            && self.ledger.possible_voters().any(|voters| voters.contains(&winner))
            && self.has_spare_voters(status, 0, master.map(|row| host_of(&row.name)))
    }

    /// Whether Raft and an election have `spare` more voters than they need, apart from the node `without`.
    fn has_spare_voters(&self, status: &Status, spare: usize, without: Option<usize>) -> bool {
        let working = |voters: &BTreeSet<usize>| {
            voters.iter().filter(|node| Some(**node) != without && self.can_vote(**node)).count()
        };
        let in_raft = || status.nodes.iter().filter(|row| row.raft_voter);
        let raft_voters = BTreeSet::from_iter(in_raft().map(|row| host_of(&row.name)));
        let suffices = |voters: &BTreeSet<usize>| {
            let may_have_witness = raft_voters.len() > voters.len();
            let needed =
                if may_have_witness { voters.len().div_ceil(2) } else { voters.len() / 2 + 1 };
            working(voters) >= needed + spare
        };
        working(&raft_voters) > raft_voters.len() / 2 + spare
            && self.ledger.possible_voters().any(suffices)
    }

    /// The node that has sent entries in the newest term, if it still leads.
    fn present_raft_leader(&self) -> Option<usize> {
        let (_, &leader) = self.raft_leaders.last_key_value()?;
        (self.is_awake(leader) && self.ledger.says(leader).leads).then_some(leader)
    }

    /// Whether the status lists the hosts with which the Raft leader keeps connections.
    fn lists_present_members(&self, status: &Status) -> bool {
        let Some(leader) = self.present_raft_leader() else { return true };
        let members = BTreeSet::from_iter(self.hosts[leader].book.iter().copied().chain([leader]));
        members == status.nodes.iter().map(|row| row.id as usize - 1).collect()
    }
}
