//! The order of the last checks. Every run ends with ComesToRest and with the check of its history.

use packmaster_core::admin::model::Certainty;

use super::World;
use crate::parse::Hash;
use crate::{judge as history, oids};

impl World {
    /// Ends the run: all faults are healed, the cluster must settle, and the history is checked.
    pub(super) fn come_to_rest(&mut self) {
        self.mend();
        self.end_maintenance();
        self.check_restored();
        self.settle_members();
        if self.options.faults && self.rng.chance(self.options.siege_permille) {
            self.siege();
            self.mend();
        }
        self.check_liveness();
        self.check_answered();
        self.check_recovers_as_said();
        self.rot_everywhere();
        self.last_late_beats();
        // A dangling reference must be refused, although stock Durus would store it. And the client of a commit that
        // has waited cannot be told of the changes meanwhile.
        let excuses = [crate::trace::REFUSED_FOR_PACK, crate::trace::REFUSED_AFTER_WAIT];
        let needless =
            self.book.refused.saturating_sub(excuses.map(|it| self.trace.said(it)).iter().sum());
        assert!(
            !self.options.is_exact || needless == 0,
            "violated OnlyNodeIsExact: {needless} commits were refused"
        );
        self.last_starving();
        self.last_slow_job();
        self.last_filling();
        self.last_crowding();
        self.last_busy_work();
        self.last_hindrance();
        self.last_large();
        self.last_pack();
        self.check_told();
        self.last_stalls();
        self.last_restart();
        self.last_archiver();
        self.last_copies();
        self.check_nothing_is_set_aside();
        // The enumeration repeats each story with thousands of crashes. The story's run without one is checked.
        if self.scenario.as_ref().is_none_or(|hooks| !hooks.has_crash_point()) {
            self.check_comes_to_rest(false);
        }
        // An election or a pack may be in progress, so the files need not be equal any more.
        let nodes = (0..self.hosts.len()).filter(|node| self.takes_part(*node));
        let tip = self.ledger.newest_tip(nodes).expect("a node with a file takes part");
        self.check_history(tip);
    }

    /// Ends a run whose cluster waits for a person to decide. What clients saw until then must be right all the same.
    pub(super) fn end_before_decision(&mut self) {
        // The copiers are clients too.
        self.mending = true;
        // The nodes probe their links as long as a client waits. A node ends such a wait soon, but a proxy does not.
        self.reset_clients_of_proxies();
        self.check_comes_to_rest(true);
        // The disks that are left may lack the end of the history.
        let tip = self.ledger.newest_tip_ever().expect("a node has had a file");
        for node in (0..self.hosts.len()).filter(|_| self.local_at.is_some()) {
            if let Some((_, own_tip)) = self.ledger.current(node) {
                self.book.left(node, own_tip, |_| false);
            }
        }
        self.check_history(tip);
    }

    /// Checks LeftoversAreKnown: crashes, restarts and cancelled packs leave no file that a node cannot account for.
    fn check_nothing_is_set_aside(&self) {
        for (node, host) in self.hosts.iter().enumerate() {
            let disk = host.medium.lock();
            let aside = disk.durable_names().keys().find(|name| name.contains("-unaccounted-"));
            assert!(
                aside.is_none() || host.damaged || disk.has_misread() || self.has_rolled_back,
                "violated LeftoversAreKnown: n{} has a sound disk, and has set aside {aside:?}",
                node + 1
            );
        }
    }

    /// Checks LossIsTold, after commits that a master had acknowledged alone are gone from the history.
    fn check_loss_is_told(&self, count: u64) {
        let members = (0..self.hosts.len()).filter(|node| self.takes_part(*node));
        for status in members.filter_map(|node| self.read_status(node)) {
            let told = &status.durability_now;
            // Without a serving master, it is not decided yet what is lost.
            let is_open = status.claims.takes_commits == Certainty::Proved;
            assert!(
                told.lost_transactions > 0
                    || !told.possible_losses.is_empty()
                    || !is_open
                    || self.claims.has_excused_loss,
                "violated LossIsTold: {count} acknowledged commits are lost, and {} says: {}",
                status.answered_by,
                status.summary
            );
        }
    }

    fn check_history(&mut self, tip: Hash) {
        (0..self.hosts.len()).for_each(|node| self.check_replay(node));
        let judged = history::judge(&self.ledger, &self.book, tip);
        self.judge_copies(tip);
        oids::judge(&self.ledger, &self.book, tip);
        if judged.lost > 0 {
            self.check_loss_is_told(judged.lost);
        }
        let packs = judged.generations as u64 - 1;
        World::add(&mut self.sometimes, "generation switch", packs);
        let restores = self
            .ledger
            .history(tip)
            .1
            .iter()
            .filter(|seal| self.ledger.txs[*seal].restores().is_some())
            .count();
        World::add(&mut self.sometimes, "restore", restores as u64);
        World::add(&mut self.sometimes, "in-doubt commit found", judged.unknown_found);
        World::add(&mut self.sometimes, "in-doubt commit absent", judged.unknown_absent);
        World::add(&mut self.sometimes, "acknowledged locally and lost", judged.lost);
        self.trace.line(format_args!("judged: {judged:?}"));
    }
}
