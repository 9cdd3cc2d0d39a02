//! Checks StatusIsTrue: no status keeps up a claim that the disks, processes and links contradict.
//!
//! In every world, the status of a random node is read at random moments. That takes no step of the node and no number
//! from the world's generator, so it does not change the run. A claim that is false is read again until it is
//! withdrawn or has become true, which must happen within `LAG_US_MAX`.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::admin::model::Certainty::{Disproved, Proved, Unknown};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::model::words::NodeRole;

use super::World;
use crate::client_log::Tag;
use crate::rng::Rng;

/// For how long a claim may be false, beside the time that messages take. In microseconds.
const LAG_US_MAX: u64 = 2_000_000;
/// The longest pause between two readings while there are faults, and afterwards.
const PAUSE_US_MAX: u64 = 400_000;
const CALM_PAUSE_US_MAX: u64 = 4_000_000;
const RECHECK_US: u64 = 100_000;
/// After this time, a proxy that reaches only one node denies the claim that a failure is survived.
const SOLE_NODE_US: u64 = 20_000_000;

pub(super) struct ClaimChecker {
    rng: Rng,
    next_reading_us: u64,
    /// Since when a node has made a false claim, by node and claim.
    false_since_us: BTreeMap<(usize, &'static str), u64>,
    /// The acknowledged commit with the greatest seq, and when a commit was last acknowledged.
    newest_commit: Option<(u64, Tag)>,
    last_commit_us: Option<u64>,
    /// The epochs whose acknowledged commits a later epoch may overwrite: durability was `local` in them.
    pub(super) lossy_epochs: BTreeSet<u64>,
    /// The end of such an epoch was cut off, or an administrator has accepted a loss or has reset all disks.
    has_discarded: bool,
    /// An administrator has accepted a loss, or has reset all disks.
    pub(super) has_excused_loss: bool,
    /// A reset of all disks has undone a change of the members, and the proxies have not been told to accept that.
    pub(super) has_lost_members: bool,
}

impl ClaimChecker {
    pub(super) fn new(seed: u64) -> ClaimChecker {
        ClaimChecker {
            rng: Rng::new(seed ^ 0x636c_6169_6d73),
            next_reading_us: 0,
            false_since_us: BTreeMap::new(),
            newest_commit: None,
            last_commit_us: None,
            lossy_epochs: BTreeSet::new(),
            has_discarded: false,
            has_excused_loss: false,
            has_lost_members: false,
        }
    }

    /// Exception: a commit that a master has acknowledged alone is left out, since it can vanish without a trace.
    pub(super) fn on_acknowledged_by_majority(&mut self, seq: u64, tag: Tag, now_us: u64) {
        self.newest_commit = self.newest_commit.max(Some((seq, tag)));
        self.last_commit_us = Some(now_us);
    }

    /// Exceptions: an administrator has accepted a loss, or all disks were reset (TESTING.md, "Rollback of a disk").
    pub(super) fn excuse_earlier_commits(&mut self) {
        self.has_discarded = true;
        self.has_excused_loss = true;
        self.newest_commit = None;
    }
}

/// The host of the member with this name.
pub(super) fn host_of(name: &str) -> usize {
    name[1..].parse::<usize>().expect("a member's name has its number") - 1
}

impl World {
    /// The status of a node that runs.
    pub(super) fn read_status(&self, node: usize) -> Option<Status> {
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
                    report.summary,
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

    fn false_claims(&self, node: usize, status: &Status) -> Vec<&'static str> {
        let Status { claims, .. } = status;
        let listed = BTreeSet::from_iter(status.nodes.iter().map(|row| row.id as usize - 1));
        let knows_members = listed == self.ledger.members().all;
        let is_committing =
            self.claims.last_commit_us.is_some_and(|at| self.now - at < 3 * RECHECK_US);
        let surely_survived =
            if allows_failover(status) { self.surely_survived_failures(node) } else { 0 };
        let safety = match claims.commits_are_safe {
            Proved => self.is_newest_commit_on_running_node(),
            Disproved => self.has_lost_commits(),
            Unknown => true,
        };
        let commits = match claims.takes_commits {
            Proved => status
                .master
                .as_deref()
                .is_some_and(|name| self.may_commit(host_of(name), status.epoch)),
            // Exception: the members that the node knows are gone, and it has never heard of their successors.
            Disproved => !is_committing || !knows_members,
            Unknown => true,
        };
        let survived = status.survives_failures as usize;
        let is_proxy_at_risk = self.firewall_us() >= SOLE_NODE_US;
        let survival = match claims.survives_failure {
            Proved if is_proxy_at_risk => false,
            Disproved if is_proxy_at_risk => true,
            Proved => self.may_survive(survived) && survived >= surely_survived.max(1),
            Disproved => survived == 0 && surely_survived == 0,
            Unknown => surely_survived == 0,
        };
        let master = status.nodes.iter().find(|row| row.is(NodeRole::Master));
        let successor = match (claims.has_successor, &status.if_master_died.winner) {
            (Proved, Some(winner)) => {
                self.may_take_over(host_of(winner), master.map(|row| host_of(&row.name)))
            }
            (Proved, None) | (Disproved, Some(_)) => false,
            (Disproved, None) | (Unknown, _) => surely_survived == 0,
        };
        let members = match claims.members_are_current {
            Proved => knows_members,
            Disproved => {
                self.ledger.raft_committed_on(node) < self.ledger.members().raft_index
                    || self.claims.has_lost_members
            }
            Unknown => true,
        };
        let names = claims.by_name().map(|(name, _)| name);
        let judged = names.into_iter().zip([safety, commits, survival, successor, members]);
        judged.filter(|(_, is_true)| !is_true).map(|(name, _)| name).collect()
    }

    fn is_newest_commit_on_running_node(&self) -> bool {
        let Some((seq, tag)) = self.claims.newest_commit else { return true };
        (0..self.hosts.len()).filter(|node| self.is_awake(*node)).any(|node| {
            let host = &self.hosts[node];
            // Exception: damage that no read has met (TESTING.md, "Disks").
            let cannot_know = host.damage_unseen && host.medium.lock().is_current_rotten();
            cannot_know || self.ledger.still_has_commit(node, seq, &tag)
        })
    }

    /// The ledger never sees a transaction that one batch of disk tasks appends and cuts off again.
    pub(super) fn note_cut_back(&mut self, node: usize) {
        let epoch = self.ledger.current(node).map(|(_, tip)| self.ledger.txs[&tip].epoch);
        self.claims.has_discarded |=
            epoch.is_some_and(|epoch| self.claims.lossy_epochs.contains(&epoch));
    }

    fn has_lost_commits(&self) -> bool {
        let is_on_no_disk = |(seq, tag)| {
            !(0..self.hosts.len()).any(|node| self.ledger.still_has_commit(node, seq, &tag))
        };
        self.claims.has_discarded
            || self.claims.newest_commit.is_some_and(is_on_no_disk)
            || self.ledger.has_overwritten(&self.claims.lossy_epochs)
    }
}

/// Exception: these settings come from the status. ToldTheTruth checks that they are what was asked for.
fn allows_failover(status: &Status) -> bool {
    !status.paused && status.maintenance.paused.is_empty() && status.durability != "all"
}
