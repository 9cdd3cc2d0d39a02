//! What each step does.

use super::super::log::Log;
use super::state::{Disk, Step, ViolatedProperty, World};
use super::{CoveragePoint, DataVoters, Rule};
use crate::bit;

/// How many of `size` voters must acknowledge a commit.
pub fn write_quorum(size: u32) -> u32 {
    size / 2 + 1
}

/// How many reports an election needs in order to overlap every write quorum.
pub fn read_quorum(size: u32) -> u32 {
    size + 1 - write_quorum(size)
}

impl DataVoters {
    pub(super) fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Fence => w.fenced = true,
            Step::Report(node) => self.report(w, node),
            Step::Elect { winner, reports, voters } => self.elect(w, winner, reports, voters),
            Step::Open(epoch) => self.open(w, epoch),
            Step::Write(node) => {
                w.written += 1;
                self.push(w, node);
            }
            Step::Sync(node) => self.sync(w, node),
            Step::Follow { node, epoch } => self.follow(w, node, epoch),
            Step::Crash(node) => {
                w.crashes += 1;
                self.crash(w, node);
            }
            Step::Damage { node, upto, bound } => self.damage(w, node, upto, bound),
            Step::LosePromise(node) => {
                w.losses += 1;
                self.crash(w, node);
                let agreed = w.epoch + u8::from(w.fenced);
                let agreed = if self.on(Rule::PromiseByBarrier) { agreed } else { 0 };
                w.nodes[usize::from(node)].promise = agreed;
            }
            Step::AcceptLoss(node) => self.accept_loss(w, node),
            Step::Retire { node, successor } => self.retire(w, node, successor),
        }
        self.commit(w);
    }

    fn broke(&self, w: &mut World, what: ViolatedProperty) {
        w.broken |= what as u8;
    }

    /// The voters of an epoch, a bit each.
    pub(super) fn voters(&self, w: &World, epoch: u8) -> u8 {
        self.mask(|node| w.nodes[usize::from(node)].votes & bit(epoch) != 0)
    }

    pub(super) fn mask(&self, is_in: impl Fn(u8) -> bool) -> u8 {
        (0..self.scope.nodes as u8)
            .filter(|node| is_in(*node))
            .fold(0, |mask, node| mask | bit(node))
    }

    /// The position that a node reports to an election, if it counts.
    pub(super) fn claim(&self, w: &World, node: u8) -> Option<u8> {
        let member = &w.nodes[usize::from(node)];
        match member.disk {
            Disk::Whole => Some(member.log.order()),
            Disk::Damaged { bound: 0, .. } if self.on(Rule::UnknownNotCounted) => None,
            Disk::Damaged { bound, .. } if bound != 0 && self.on(Rule::BoundIsEnd) => {
                Some(bound - 1)
            }
            Disk::Damaged { .. } => Some(member.log.order()),
            Disk::Retired => None,
        }
    }

    /// Whether this node is the newest master, whose report suffices alone.
    pub(super) fn is_newest_master(&self, w: &World, node: u8) -> bool {
        let member = &w.nodes[usize::from(node)];
        if self.on(Rule::BootCounts) {
            member.master == w.epoch
        } else {
            member.was_master == w.epoch && member.log.last_epoch() == w.epoch
        }
    }

    /// Promises the fenced epoch and reports the node's position, in one durable step.
    fn report(&self, w: &mut World, node: u8) {
        let position = self.claim(w, node).expect("enabled");
        let is_newest = self.is_newest_master(w, node);
        let voter = &mut w.nodes[usize::from(node)];
        (voter.report, voter.report_newest) = (position + 1, is_newest);
        (voter.promise, voter.master) = (w.epoch + 1, 0);
    }

    /// The greatest position that was reported, and a file that has it.
    pub(super) fn floor(&self, w: &World, reports: u8) -> Option<Log> {
        let counted = (0..).zip(&w.nodes).filter(|(node, _)| reports & bit(*node) != 0);
        let positions = counted.map(|(_, voter)| {
            if self.on(Rule::FloorHeld) { voter.report - 1 } else { voter.log.order() }
        });
        let floor = positions.max()?;
        let files = w.nodes[..self.scope.nodes].iter().filter(|node| node.disk != Disk::Retired);
        files.map(|node| node.log).find(|log| log.has(floor)).map(|log| log.prefix(floor & 15))
    }

    fn elect(&self, w: &mut World, winner: u8, reports: u8, voters: u8) {
        let floor = self.floor(w, reports).expect("enabled");
        let settled = self.voters(w, w.settled);
        self.see_election(w, reports, settled);
        w.epoch += 1;
        w.fenced = false;
        let epoch = w.epoch;
        for (place, member) in (0..).zip(&mut w.nodes[..self.scope.nodes]) {
            (member.report, member.report_newest) = (0, false);
            if voters & bit(place) != 0 {
                member.votes |= bit(epoch);
            }
        }
        if voters == settled {
            w.settled = epoch;
            w.opened |= bit(epoch);
        } else {
            w.changes += 1;
        }
        if !w.committed.begins(floor) {
            self.broke(w, ViolatedProperty::LeaderCompleteness);
        }
        let elected = &mut w.nodes[usize::from(winner)];
        (elected.disk, elected.log) = (Disk::Whole, floor);
        (elected.promise, elected.master) = (epoch, epoch);
        elected.acks[usize::from(epoch)] = floor.len();
        if !self.on(Rule::BootCounts) {
            elected.was_master = epoch;
        }
        self.push(w, winner);
    }

    fn see_election(&self, w: &World, reports: u8, settled: u8) {
        let is_damaged = |node: u8| matches!(w.nodes[usize::from(node)].disk, Disk::Damaged { .. });
        if reports.count_ones() < read_quorum(settled.count_ones()) {
            self.saw(CoveragePoint::ElectedAlone);
        }
        if reports & self.mask(is_damaged) != 0 {
            self.saw(CoveragePoint::BoundCounted);
        }
        if w.settled != w.epoch {
            self.saw(CoveragePoint::UnopenedIgnored);
        }
    }

    fn open(&self, w: &mut World, epoch: u8) {
        let before = self.voters(w, w.settled);
        w.settled = epoch;
        w.opened |= bit(w.settled);
        let now = self.voters(w, w.settled);
        if before & now == 0 {
            self.saw(CoveragePoint::AllReplaced);
        }
        let retired = self.mask(|node| w.nodes[usize::from(node)].disk == Disk::Retired);
        if before & retired != 0 && now & retired == 0 && now.count_ones() == before.count_ones() {
            self.saw(CoveragePoint::RetiredReplaced);
        }
        if before.count_ones() == 2 && now.count_ones() == 1 {
            self.saw(CoveragePoint::Shrunk);
        }
        if before.count_ones() == 1 && now.count_ones() > 1 {
            self.saw(CoveragePoint::Grown);
        }
    }

    /// Appends the master's next transaction to its file and sends it to all nodes, in one step.
    fn push(&self, w: &mut World, node: u8) {
        let master = &mut w.nodes[usize::from(node)];
        master.log = master.log.push(master.master);
        w.sent[usize::from(master.master)] = master.log;
        if self.scope.crashes == 0 {
            self.sync(w, node);
        }
    }

    fn sync(&self, w: &mut World, node: u8) {
        let master = &mut w.nodes[usize::from(node)];
        master.acks[usize::from(master.master)] = master.log.len();
    }

    fn follow(&self, w: &mut World, node: u8, epoch: u8) {
        let sent = w.sent[usize::from(epoch)];
        let slave = &mut w.nodes[usize::from(node)];
        slave.promise = epoch;
        slave.master = 0;
        let common = slave.log.common(sent);
        slave.log = sent.prefix(if slave.log.len() > common { common } else { common + 1 });
        if let Disk::Damaged { since, bound } = slave.disk {
            let has_bound = bound != 0 && slave.log.has(bound - 1);
            let is_later = epoch > since || !self.on(Rule::RecoveredLater);
            let is_whole = has_bound || (is_later && slave.log.start_of(epoch).is_some());
            if !is_whole {
                return;
            }
            slave.disk = Disk::Whole;
            self.saw(CoveragePoint::Recovered);
        }
        let acked = &mut slave.acks[usize::from(epoch)];
        *acked = slave.log.len().max(*acked);
    }

    /// Kills a master's process, which loses its unsynced data.
    fn crash(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        if member.master != 0 {
            member.log = member.log.prefix(member.acks[usize::from(member.master)]);
            member.master = 0;
        }
    }

    fn damage(&self, w: &mut World, node: u8, upto: u8, bound: bool) {
        w.losses += 1;
        self.crash(w, node);
        let member = &mut w.nodes[usize::from(node)];
        let bound = if bound { member.log.order() + 1 } else { 0 };
        member.disk = Disk::Damaged { since: member.promise, bound };
        member.log = member.log.prefix(upto);
    }

    /// Makes `node` the only settled voter, in an epoch without a master. The other nodes keep their files.
    fn accept_loss(&self, w: &mut World, node: u8) {
        w.losses += 1;
        w.epoch += 1;
        (w.settled, w.fenced) = (w.epoch, true);
        for member in &mut w.nodes {
            (member.report, member.report_newest) = (0, false);
        }
        let survivor = &mut w.nodes[usize::from(node)];
        survivor.votes |= bit(w.epoch);
        if !w.committed.begins(survivor.log) {
            self.saw(CoveragePoint::GivenUp);
        }
        w.committed = w.committed.prefix(w.committed.common(survivor.log));
    }

    fn retire(&self, w: &mut World, node: u8, successor: Option<u8>) {
        w.losses += 1;
        self.crash(w, node);
        let member = &mut w.nodes[usize::from(node)];
        let file = member.log;
        member.disk = Disk::Retired;
        (member.promise, member.report, member.report_newest) = (0, 0, false);
        if self.on(Rule::RetiredSilent) {
            member.log = Log::default();
        }
        if let Some(successor) = successor {
            w.nodes[usize::from(successor)].log = file;
        }
    }

    /// The length of the master's history that is durable on a write quorum of its voters.
    pub(super) fn quorum_has(&self, w: &World, node: u8) -> u8 {
        let epoch = w.nodes[usize::from(node)].master;
        let voters =
            w.nodes[..self.scope.nodes].iter().filter(|member| member.votes & bit(epoch) != 0);
        let mut has = [0u8; super::state::NODES_MAX];
        let mut size = 0;
        for voter in voters {
            has[size] = voter.acks[usize::from(epoch)];
            size += 1;
        }
        has[..size].sort_unstable();
        let mut enough = write_quorum(size as u32) as usize;
        if !self.on(Rule::OwnWriteQuorum) && w.opened & bit(epoch) != 0 {
            enough = enough.min(write_quorum(self.scope.voters as u32) as usize);
        }
        if !self.on(Rule::AloneOnlyByRaft) {
            enough = 1;
        }
        has[size - enough]
    }

    /// Every master acknowledges all that it may at once. A delay would only acknowledge less.
    fn commit(&self, w: &mut World) {
        for node in 0..self.scope.nodes as u8 {
            let member = w.nodes[usize::from(node)];
            let Some(start) = member.log.start_of(member.master).filter(|_| member.master != 0)
            else {
                continue;
            };
            let upto = self.quorum_has(w, node);
            if upto < start {
                continue;
            }
            w.ready |= bit(member.master);
            let is_open = w.opened & bit(member.master) != 0;
            if is_open || !self.on(Rule::NothingBeforeOpened) {
                if !is_open {
                    self.broke(w, ViolatedProperty::NothingBeforeOpened);
                }
                self.commit_upto(w, member.master, member.log.prefix(upto));
            }
        }
    }

    fn commit_upto(&self, w: &mut World, epoch: u8, log: Log) {
        if !log.begins(w.committed) && !w.committed.begins(log) {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
        if log.len() > w.committed.len() {
            w.committed = log;
            let later = &w.sent[usize::from(epoch) + 1..];
            if later.iter().any(|sent| !sent.is_empty() && !log.begins(*sent)) {
                self.broke(w, ViolatedProperty::LeaderCompleteness);
            }
        }
    }

    /// Clears state that has no further effect, and sorts the nodes, so that equivalent states are merged.
    pub(super) fn tidy(&self, w: &mut World) {
        let nodes = &mut w.nodes[..self.scope.nodes];
        // `Opened` may be under way after its master has ended.
        w.ready &= !w.opened;
        if self.on(Rule::LateOpenedRefused) {
            w.ready &= bit(w.epoch);
        }
        for epoch in 1..=w.epoch {
            if nodes.iter().any(|node| node.master == epoch) {
                continue;
            }
            let is_read = epoch == w.epoch && !self.on(Rule::SettledReads);
            let keeps_votes = epoch == w.settled || w.ready & bit(epoch) != 0 || is_read;
            for node in nodes.iter_mut() {
                node.acks[usize::from(epoch)] = 0;
                if !keeps_votes {
                    node.votes &= !bit(epoch);
                }
            }
            if epoch != w.settled {
                w.opened &= !bit(epoch);
            }
            let forgets = self.on(Rule::PromiseByBarrier) && self.on(Rule::RetiredSilent);
            let hears =
                |node: &super::state::Node| node.disk != Disk::Retired && node.promise <= epoch;
            if forgets && !nodes.iter().any(hears) {
                w.sent[usize::from(epoch)] = Log::default();
            }
        }
        nodes.sort_unstable();
    }
}
