//! Faults that last until an operator acts: stopped nodes, lost hosts and disks, and unfinished changes.
//!
//! Each round has up to three such *mishaps*, with commits between them. They may hit a majority. Then the operator
//! follows the status (`operator`).

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::admin::model::Certainty;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, ConfigSet, Drain, SetPause};

use super::World;
use super::away::{FOR_GOOD_US, name};
use super::claims::host_of;
use super::operator::OperatorResult;
use crate::disk::{Image, LostFile};
use crate::faults::Fault;
use crate::options::Trouble;

const ROUNDS: usize = 3;
/// For how long a cut lasts, and how long the cluster gets to notice a disk that was reset. In microseconds.
const NOTICED_US: u64 = 4_000_000;

#[derive(Default)]
struct Storm {
    /// The disks that were replaced, with their uuids.
    old_disks: BTreeMap<usize, (Image, [u8; 16])>,
    /// The nodes that have lost their host, their disk or a file in this round.
    harmed: BTreeSet<usize>,
    have_voters_changed: bool,
}

impl Storm {
    /// Whether a cluster that had so many data voters must get through the round without a loss.
    fn is_survivable(&self, voters: usize, has_witness: bool) -> bool {
        let may_shrink = self.have_voters_changed || has_witness;
        self.harmed.is_empty() || (!may_shrink && 2 * self.harmed.len() < voters)
    }
}

impl World {
    /// Lets the operator repair the cluster. Returns false if that needs a decision, with which the run ends.
    pub(super) fn call_operator(&mut self, trouble: Trouble) -> bool {
        self.calm_until = u64::MAX;
        self.make_well();
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        let result = self.follow_advice(&Vec::from_iter(0..self.options.nodes));
        assert!(
            result == OperatorResult::Healthy,
            "violated AdviceHeals: a needless decision after the faults"
        );
        let mut storm = Storm::default();
        trouble == Trouble::RandomFaults || (0..ROUNDS).all(|_| self.run_round(&mut storm))
    }

    fn run_round(&mut self, storm: &mut Storm) -> bool {
        self.commit_for(300_000);
        let serves = |world: &World| world.serving_master().is_some();
        assert!(
            serves(self) || self.holds_soon(serves),
            "violated AdviceHeals: no master serves after the repair"
        );
        let (master, _) = self.serving_master().expect("just checked");
        let members = Vec::from_iter(self.ledger.members().all.iter().copied());
        let voters = members.iter().filter(|node| self.ledger.is_voter(**node)).count();
        let has_witness = members.iter().any(|node| self.ledger.is_witness(*node));
        if members.len() < 3 {
            return true;
        }
        storm.harmed.clear();
        storm.have_voters_changed = false;
        match self.rng.below(6) {
            0 => self.try_promised_failover(master, &members),
            1 | 2 => self.bring_back_old_disk(&members, storm),
            3 if self.rng.chance(400) => self.leave_only_stale_node(&members, storm),
            _ => {}
        }
        for _ in 0..self.rng.between(1, 4) {
            let node = members[self.rng.index(members.len())];
            self.cause_mishap(node, master, storm);
            let pause_us = [0, 200_000, 1_200_000][self.rng.index(3)];
            self.until(self.now + pause_us, |_| false);
            self.commit_for(100_000);
        }
        if members.iter().all(|node| self.hosts[*node].refused) {
            return false;
        }
        let result = self.follow_advice(&members);
        if result == OperatorResult::DecisionNeeded {
            self.count("operator must decide");
            assert!(
                !storm.is_survivable(voters, has_witness),
                "violated AdviceHeals: a needless decision"
            );
        }
        result == OperatorResult::Healthy
    }

    pub(super) fn commit_for(&mut self, us: u64) {
        for client in 0..self.options.clients {
            self.clients[client].quiet = false;
            self.clients[client].packs = false;
            self.turn(client, 1000);
        }
        self.until(self.now + us, |_| false);
        self.clients.iter_mut().for_each(|client| client.quiet = true);
    }

    fn kill_for_good(&mut self, node: usize, power: bool) {
        self.dies(node, power, FOR_GOOD_US);
    }

    /// Kills as many nodes as the status says that the cluster survives, the master first.
    fn try_promised_failover(&mut self, master: usize, members: &[usize]) {
        self.until(self.now + NOTICED_US, |_| false);
        let Some(report) = self.read_status(master) else { return };
        let status = &report;
        let winner = status.if_master_died.winner.as_deref().map(host_of);
        if report.claims.survives_failure != Certainty::Proved
            || status.master != Some(name(master))
        {
            return;
        }
        let others =
            members.iter().copied().filter(|node| *node != master && Some(*node) != winner);
        for node in [master].into_iter().chain(others).take(status.survives_failures as usize) {
            self.kill_for_good(node, false);
        }
        assert!(
            self.holds_soon(|world| world
                .serving_master()
                .is_some_and(|(node, _)| Some(node) == winner)),
            "violated StatusIsTrue: the promised successor does not take over: {:?}",
            status.if_master_died
        );
        self.count("promised successor took over");
    }

    /// One node misses commits, and returns when two others are harmed.
    fn leave_only_stale_node(&mut self, members: &[usize], storm: &mut Storm) {
        let stale = members[self.rng.index(members.len())];
        self.kill_for_good(stale, false);
        self.commit_for(1_200_000);
        for node in members.iter().filter(|node| **node != stale).take(2) {
            self.harm(*node, storm);
        }
        self.start(stale);
        self.until(self.now + NOTICED_US, |_| false);
    }

    /// A host boots with the disk that was replaced, or from a snapshot.
    fn bring_back_old_disk(&mut self, members: &[usize], storm: &mut Storm) {
        let node = match storm.old_disks.pop_first().filter(|(node, _)| members.contains(node)) {
            Some((node, (image, uuid))) => {
                self.trace.line(format_args!("FAULT {} has its old disk again", name(node)));
                self.dies(node, true, 1_000_000);
                self.roll_back(node, &image);
                self.hosts[node].disk_uuid = uuid;
                self.count("replaced disk returns");
                node
            }
            None => {
                let node = members[self.rng.index(members.len())];
                self.inject(&Fault::Image { node });
                self.commit_for(200_000);
                self.swap_disk(node, &Fault::Rollback { node });
                node
            }
        };
        storm.harmed.insert(node);
        self.until(self.now + NOTICED_US, |_| false);
    }

    fn cause_mishap(&mut self, node: usize, master: usize, storm: &mut Storm) {
        let kind = self.rng.below(20);
        let verb = match kind {
            0..4 => return self.kill_for_good(node, false),
            // A cluster whose disks are all new is a new cluster.
            4..12 if storm.harmed.len() < 2 => return self.harm(node, storm),
            4..13 => {
                self.inject(&Fault::CrashAll { power: true });
                return;
            }
            13 => {
                let ways = (0..self.hosts.len())
                    .flat_map(|other| [(node, other), (other, node)])
                    .collect();
                self.inject(&Fault::Cut { ways, us: NOTICED_US });
                return self.commit_for(NOTICED_US);
            }
            14 => Verb::SetPause(SetPause { paused: true, ..SetPause::default() }),
            15 => Verb::Drain(Drain { node: name(node), ..Drain::default() }),
            16 => Verb::ConfigSet(ConfigSet { name: "durability".into(), value: "all".into() }),
            17 => self.removal_or_demotion(node),
            _ => {
                let spare = self.options.nodes + self.rng.index(self.options.spares);
                Verb::AddMember(AddMember {
                    node: name(spare),
                    role: "voter".into(),
                    ..AddMember::default()
                })
            }
        };
        storm.have_voters_changed |= kind >= 17;
        self.trace.line(format_args!("FAULT {verb:?}"));
        self.ask(master, verb);
    }

    /// The node loses its host, its disk or a file.
    fn harm(&mut self, node: usize, storm: &mut Storm) {
        if self.hosts[node].refused || !storm.harmed.insert(node) {
            return;
        }
        let down_us = if self.rng.chance(500) { 200_000 } else { FOR_GOOD_US };
        self.dies(node, true, down_us);
        let lost = match self.rng.below(8) {
            0 | 1 => {
                self.hosts[node].refused = true;
                "its host"
            }
            2 if self.lose(node, LostFile::RaftLog, false) => "its Raft log",
            3 if self.lose(node, LostFile::Data, false) => "its data file",
            _ => {
                let image = self.hosts[node].medium.lock().image();
                storm.old_disks.insert(node, (image, self.hosts[node].disk_uuid));
                self.wipe(node);
                self.hosts[node].damaged = true;
                self.look(node);
                "its disk"
            }
        };
        self.trace.line(format_args!("FAULT {} loses {lost}", name(node)));
    }
}
