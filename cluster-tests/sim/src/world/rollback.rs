//! All disks are rolled back to an earlier point in time, while the proxies and their clients keep running.
//!
//! The history up to the rollback is checked at once. Afterwards the ledger knows only what the disks have. A surviving
//! session may see its old cache for a while, so its reads are no longer checked. Its commits and later sessions are.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AcceptLoss, Pack, PackVerb, Promote};

use super::{Event, World};
use crate::disk::Image;
use crate::{judge as history, oids};

/// For how long the node from a snapshot runs alone, in microseconds. No fault of a proxy lasts so long.
const ALONE_US: u64 = 6_000_000;
const ACCEPT_EVERY_US: u64 = 200_000;
/// By then, the faults have ended and every proxy has returned.
const ACCEPTING_S: u64 = 20;

impl World {
    /// Takes simultaneous snapshots of all disks, runs for a while, and rolls the disks back to the snapshots.
    pub(super) fn roll_all_back(&mut self) {
        if !self.roll_all_back_after(World::run_history_that_gets_lost) {
            return;
        }
        self.keep_proxies_away();
        // A single node takes no commits from when a proxy shows it the loss until its operator accepts that.
        if self.hosts.len() == 1 {
            for second in 1..=ACCEPTING_S {
                let verb = Verb::AcceptLoss(AcceptLoss {});
                self.at(second * 1_000_000, Event::Repair { by: 0, verb });
            }
        }
    }

    /// Checks ProxyNeverGoesBack. A single node grows to three voters, and then comes up alone from its snapshot.
    pub(super) fn return_to_single_node(&mut self) {
        self.wait_until("the first commit", |world| world.book.acked > 0);
        let has_rolled_back = self.roll_all_back_after(|world| {
            for spare in 1..world.hosts.len() {
                world.add_spare(spare, "voter");
                world.wait_until("the new member to count", |world| world.ledger.is_voter(spare));
            }
            world.proxies.have_acknowledged.clear();
            world.wait_until("commits through all proxies", World::have_all_proxies_acknowledged);
        });
        if has_rolled_back {
            self.keep_proxies_away();
        }
        self.hosts[1..].iter_mut().for_each(|host| host.refused = true);
        self.proxy_dies(0);
        self.proxies.have_acknowledged.clear();
        assert!(
            !self.until(self.now + ALONE_US, |world| !world.proxies.have_acknowledged.is_empty()),
            "violated ProxyNeverGoesBack: a proxy that has served three voters commits with one of them"
        );
        self.count("proxies refused former voters");
        // A proxy takes the administrator's word only while it reaches the node.
        self.mend();
        for _ in 0..ALONE_US / ACCEPT_EVERY_US {
            self.accept_rollback_at_proxies();
            self.ask(0, Verb::AcceptLoss(AcceptLoss {}));
            self.until(self.now + ACCEPT_EVERY_US, |_| false);
        }
        self.claims.has_lost_members = false;
    }

    fn have_all_proxies_acknowledged(&self) -> bool {
        self.proxies.have_acknowledged.len() == self.options.proxies
    }

    fn run_history_that_gets_lost(&mut self) {
        let lost_us = [3000, 50_000, 300_000, 1_000_000, 2_000_000][self.rng.index(5)];
        self.until(self.now + lost_us, |_| false);
        for to in (0..self.hosts.len()).filter(|_| self.options.loses_epochs).collect::<Vec<_>>() {
            self.ask(
                to,
                Verb::Promote(Promote { node: format!("n{}", to + 1), ..Promote::default() }),
            );
            self.until(self.now + 300_000, |_| false);
        }
    }

    /// Returns false if there is nothing to take snapshots of yet.
    pub(super) fn roll_all_back_after(&mut self, lost_history: impl FnOnce(&mut World)) -> bool {
        let nodes = self.hosts.len();
        if self.ledger.tags.is_empty() || (0..nodes).any(|node| self.ledger.current(node).is_none())
        {
            return false;
        }
        self.trace.line(format_args!("snapshots of all disks;{}", self.ledger.describe()));
        let images: Vec<Image> = self.hosts.iter().map(|host| host.medium.lock().image()).collect();
        let kept = self.ledger.committed_top.map_or(0, |(seq, _)| seq);
        let ledger = self.ledger.of_snapshots();
        let damage =
            Vec::from_iter(self.hosts.iter().map(|host| (host.damage_unseen, host.out.clone())));
        if self.any_recovers() {
            self.count("snapshot of a damaged disk");
        }
        if (0..nodes).any(|node| self.ledger.is_alone(node)) && self.options.witness {
            self.count("snapshot of a sole voter beside a witness");
        }
        let known = (self.commands.clone(), self.raft_leaders.clone());
        lost_history(self);

        for node in 0..nodes {
            let (power, down_us) = (self.rng.chance(300), self.rng.between(1000, 300_000));
            self.dies(node, power, down_us);
            self.hosts[node].medium.lock().disarm();
        }
        self.let_proxies_finish();
        self.give_up_history(kept);
        self.trace.line(format_args!("FAULT all disks are put back, to seq {kept} or later"));
        self.claims.has_lost_members |=
            ledger.members().raft_voters != self.ledger.members().raft_voters;
        self.ledger.begin_again(ledger);
        self.clients.iter_mut().for_each(|client| client.sync_sent = None);
        (self.commands, self.raft_leaders) = known;
        for (host, (is_unseen, out)) in self.hosts.iter_mut().zip(damage) {
            (host.damage_unseen, host.refused, host.out) = (is_unseen, out.is_some(), out);
        }
        for (node, image) in images.iter().enumerate() {
            self.hosts[node].medium.lock().restore(image);
            self.look(node);
        }
        self.askers.on_rescue();
        self.has_rolled_back = true;
        self.count("all disks put back");
        true
    }

    fn give_up_history(&mut self, kept: u64) {
        let tip = self.ledger.newest_tip(0..self.hosts.len()).expect("they had files");
        history::judge(&self.ledger, &self.book, tip);
        oids::judge(&self.ledger, &self.book, tip);
        self.judge_copies(tip);
        let lost = self.book.give_up_after(kept, tip, |tag| self.ledger.tags.contains_key(tag));
        self.book.close_judged();
        self.claims.excuse_earlier_commits();
        World::add(&mut self.sometimes, "acknowledged commit given up", lost);
    }

    /// Keeps some proxies disconnected until the new history has grown past their positions, perhaps through packs.
    fn keep_proxies_away(&mut self) {
        for proxy in 0..self.options.proxies {
            let away_us = [0, 1_500_000, 4_000_000][self.rng.index(3)];
            self.keep_proxy_away(proxy, away_us);
        }
        for nth in 0..[0, 0, 1, 3][self.rng.index(4)] {
            let by = self.rng.index(self.hosts.len());
            let verb = Verb::Pack(Pack { verb: PackVerb::Start.into() });
            self.at(900_000 * (nth + 1), Event::Ask { by, verb });
        }
    }
}
