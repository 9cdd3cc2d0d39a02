//! All disks are rolled back to an earlier point in time, while the proxies and their clients keep running.
//!
//! The history up to the rollback is checked at once. Afterwards the ledger knows only what the disks have. A surviving
//! session may see its old cache for a while, so its reads are no longer checked. Its commits and later sessions are.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{Pack, PackVerb, Promote};

use super::{Event, World};
use crate::disk::Image;
use crate::{judge as history, oids};

impl World {
    /// Takes simultaneous snapshots of all disks, runs for a while, and rolls the disks back to the snapshots.
    pub(super) fn roll_all_back(&mut self) {
        let nodes = self.hosts.len();
        if self.ledger.tags.is_empty() || (0..nodes).any(|node| self.ledger.current(node).is_none())
        {
            return;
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
        let lost_us = [3000, 50_000, 300_000, 1_000_000, 2_000_000][self.rng.index(5)];
        self.until(self.now + lost_us, |_| false);
        for to in (0..nodes).filter(|_| self.options.loses_epochs).collect::<Vec<_>>() {
            self.ask(
                to,
                Verb::Promote(Promote { node: format!("n{}", to + 1), ..Promote::default() }),
            );
            self.until(self.now + 300_000, |_| false);
        }

        for node in 0..nodes {
            let (power, down_us) = (self.rng.chance(300), self.rng.between(1000, 300_000));
            self.dies(node, power, down_us);
            self.hosts[node].medium.lock().disarm();
        }
        self.let_proxies_finish();
        self.give_up_history(kept);
        self.trace.line(format_args!("FAULT all disks are put back, to seq {kept} or later"));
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
        self.keep_proxies_away();
    }

    fn give_up_history(&mut self, kept: u64) {
        let tip = self.ledger.newest_tip(0..self.hosts.len()).expect("they had files");
        history::judge(&self.ledger, &self.book, tip);
        oids::judge(&self.ledger, &self.book, tip);
        self.judge_copies(tip);
        let lost = self.book.give_up_after(kept, tip, |tag| self.ledger.tags.contains_key(tag));
        self.book.close_judged();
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
