//! What each step does. Every function is one atomic step of one node, or of the agreed state.

use super::super::log::Log;
use super::state::{DiskLossExtent, Step, ViolatedProperty, World};
use super::{CoveragePoint, Election, Rule};
use crate::bit;

/// Turns (epoch, seq) into (seq, epoch): the order used when `Rule::GreatestByEpoch` is off.
fn by_seq(order: u8) -> u8 {
    order.rotate_right(4)
}

impl Election {
    pub(super) fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Fence => w.epoch += 1,
            Step::Promise(node) => self.promise(w, node, w.epoch),
            Step::Elect { winner, holder, floor, voters } => {
                self.elect(w, winner, holder, floor, voters)
            }
            Step::Pull(node) => self.pull(w, node),
            Step::Start(node) => self.start(w, node),
            Step::Write(node) => {
                w.written += 1;
                self.push(w, node);
            }
            Step::Take { node, epoch } => self.take(w, node, epoch),
            Step::Sync(node) => self.sync(w, node),
            Step::Cut { node, epoch } => self.cut(w, node, epoch),
            Step::Commit(node) => self.commit(w, node),
            Step::Crash(node) => {
                w.crashes += 1;
                self.crash(w, node);
            }
            Step::Damage { node, upto, bound } => self.damage(w, node, upto, bound),
            Step::LoseFile(node) => {
                self.damage(w, node, 0, false);
                w.nodes[usize::from(node)].lost_len = u8::MAX;
                w.nodes[usize::from(node)].bound = 0;
            }
            Step::Recover(node) => self.recover(w, node),
            Step::Wipe(node) => self.wipe(w, node),
            Step::RollBack { node, upto } => self.roll_back(w, node, upto),
            Step::AskPosition(node) => {
                let voter = &mut w.nodes[usize::from(node)];
                voter.early = voter.log.prefix(voter.durable).order() + 1;
            }
            Step::CutLate(node) => {
                let upto = w.nodes[usize::from(node)].late - 1;
                self.cut_to(w, node, upto);
            }
            Step::CutToWatermark { node, upto } => {
                let epoch = self.newest_to_follow(w, node).expect("enabled");
                self.promise(w, node, epoch);
                self.cut_to(w, node, upto);
            }
            Step::Adopt { node, epoch } => {
                let slave = &w.nodes[usize::from(node)];
                let known = slave.log.prefix(w.sent[usize::from(epoch)].commit);
                if !known.begins(w.committed) {
                    self.broke(w, ViolatedProperty::ReadIsCommittedPrefix);
                }
            }
            Step::AnnounceAlone(node) => {
                let master = w.nodes[usize::from(node)];
                w.sent[usize::from(master.master)].commit = master.durable;
            }
            Step::Expose(node) => self.commit_upto(w, w.nodes[usize::from(node)].log),
        }
    }

    fn broke(&self, w: &mut World, what: ViolatedProperty) {
        w.broken |= what as u8;
    }

    /// Makes promise and position durable in one step. Earlier writes become durable first: the disk keeps the order.
    pub(super) fn promise(&self, w: &mut World, node: u8, epoch: u8) {
        let before = w.nodes[usize::from(node)];
        if before.promise >= epoch {
            return;
        }
        if before.durable < before.log.len() && before.master == 0 && !self.on(Rule::RecheckPromise)
        {
            // The pending sync completes, and the node acknowledges it without checking its new promise.
            w.nodes[usize::from(node)].promise = epoch;
            w.nodes[usize::from(node)].durable = before.log.len();
            self.acknowledge(w, node, before.log.last_epoch());
        }
        let counts = self.may_report(w, node);
        let voter = &mut w.nodes[usize::from(node)];
        voter.durable = voter.log.len();
        voter.promise = epoch;
        if self.on(Rule::PromiseDurable) {
            voter.kept = epoch;
        }
        if voter.master != 0 && self.on(Rule::FenceStopsMaster) {
            voter.master = 0;
            self.saw(CoveragePoint::MasterFenced);
        }
        voter.lost_len = 0;
        voter.late = 0;
        let position = if voter.early != 0 { voter.early } else { voter.log.order() + 1 };
        voter.early = 0;
        if epoch == w.epoch && w.last != w.epoch {
            if counts {
                voter.report = position;
                voter.report_lives =
                    voter.lives == w.last && voter.log.last_epoch() == w.last && w.last > 0;
            } else if voter.lost == DiskLossExtent::Tail && voter.votes & bit(w.last) != 0 {
                voter.report_bound = voter.bound;
            }
        }
    }

    /// Whether the node is a voter whose reported position counts.
    pub(super) fn may_report(&self, w: &World, node: u8) -> bool {
        let voter = &w.nodes[usize::from(node)];
        let silent = match voter.lost {
            DiskLossExtent::Nothing => false,
            DiskLossExtent::Tail => self.on(Rule::RecoveringNotCounted),
            DiskLossExtent::Disk => self.on(Rule::WipedNotCounted),
        };
        voter.votes & bit(w.last) != 0 && !silent
    }

    fn elect(&self, w: &mut World, winner: u8, holder: u8, floor: u8, voters: u8) {
        let epoch = w.epoch;
        let before = w.last;
        w.last = epoch;
        w.opened = false;
        let mut changed = false;
        let mut bounds = false;
        if w.nodes[usize::from(holder)].report != floor + 1 {
            self.broke(w, ViolatedProperty::FloorHeld);
        }
        let reports =
            w.nodes.iter().filter(|member| member.report != 0 || member.report_bound != 0).count();
        for (place, member) in (0..).zip(&mut w.nodes[..self.scope.nodes]) {
            changed |= (member.votes & bit(before) != 0) != (voters & bit(place) != 0);
            if voters & bit(place) != 0 {
                member.votes |= bit(epoch);
            }
            if self.on(Rule::ElectOnce) {
                bounds |= member.report_bound != 0;
                if member.report_lives && reports == 1 {
                    self.saw(CoveragePoint::ElectedAlone);
                }
                (member.report, member.report_bound, member.report_lives) = (0, 0, false);
            }
        }
        if changed {
            w.changes += 1;
            self.saw(CoveragePoint::VotersChanged);
        }
        if bounds {
            self.saw(CoveragePoint::BoundCounted);
        }
        let sent = &mut w.sent[usize::from(epoch)];
        sent.floor = floor;
        w.nodes[usize::from(holder)].holds |= bit(epoch);
        let elected = &mut w.nodes[usize::from(winner)];
        // A process that died after reporting is not the elected one; nor is one that has promised a later epoch since.
        if elected.lost == DiskLossExtent::Nothing || !self.on(Rule::WipedNotCounted) {
            elected.master = epoch;
            if self.scope.lives {
                elected.lives = epoch;
            }
        }
        if elected.log.order() < floor {
            self.saw(CoveragePoint::ElectedBelowFloor);
        }
    }

    fn pull(&self, w: &mut World, node: u8) {
        let epoch = w.nodes[usize::from(node)].master;
        let floor = w.sent[usize::from(epoch)].floor;
        let holder = self.holder(w, epoch).expect("enabled");
        let source = holder.prefix(floor & 15);
        let common = w.nodes[usize::from(node)].log.common(source);
        self.cut_to(w, node, common);
        w.nodes[usize::from(node)].log = source;
        self.saw(CoveragePoint::FloorFetched);
    }

    /// The durable file of a node that has the floor of `epoch`.
    pub(super) fn holder(&self, w: &World, epoch: u8) -> Option<Log> {
        let floor = w.sent[usize::from(epoch)].floor;
        let durable = |node: &super::state::Node| node.log.prefix(node.durable);
        w.nodes[..self.scope.nodes]
            .iter()
            .filter(|node| node.holds & bit(epoch) != 0)
            .map(durable)
            .find(|log| log.prefix(floor & 15).order() == floor)
    }

    fn start(&self, w: &mut World, node: u8) {
        let master = &w.nodes[usize::from(node)];
        // A superseded master that starts late knows nothing of later epochs.
        let is_newest = w.committed.last_epoch() < master.master;
        if is_newest && !w.committed.begins(master.log) {
            self.broke(w, ViolatedProperty::LeaderCompleteness);
        }
        self.push(w, node);
    }

    /// Appends the master's next transaction to its file and sends it to all nodes, in one step.
    fn push(&self, w: &mut World, node: u8) {
        // A restarted process that continues its predecessor's epoch writes something else at the same seq.
        let nonce = if self.on(Rule::BootChecked) { 0 } else { w.crashes };
        let master = &mut w.nodes[usize::from(node)];
        master.log = master.log.push(master.master | nonce << 4);
        w.sent[usize::from(master.master)].log = master.log;
    }

    fn take(&self, w: &mut World, node: u8, epoch: u8) {
        self.promise(w, node, epoch);
        let sent = w.sent[usize::from(epoch)];
        let slave = &mut w.nodes[usize::from(node)];
        slave.log = slave.log.push(sent.log.at(slave.log.len() + 1));
        let known = slave.log.prefix(sent.commit);
        if slave.promise > epoch || !self.on(Rule::AckAfterSync) {
            if slave.promise > epoch {
                slave.durable = slave.log.len();
            }
            self.acknowledge(w, node, epoch);
        }
        if !known.begins(w.committed) && self.on(Rule::WatermarkAfterMatch) {
            self.broke(w, ViolatedProperty::ReadIsCommittedPrefix);
        }
    }

    fn sync(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        member.durable = member.log.len();
        member.kept = member.promise;
        if member.master == 0 {
            let epoch = member.promise;
            self.acknowledge(w, node, epoch);
        }
    }

    /// Acknowledges the durable data to the epoch's master. It counts only if, by its chain, it is in the master's
    /// file.
    fn acknowledge(&self, w: &mut World, node: u8, epoch: u8) {
        let slave = w.nodes[usize::from(node)];
        let mutant = [Rule::PromiseStopsAppends, Rule::PromiseDurable];
        if slave.promise > epoch && mutant.iter().all(|rule| self.on(*rule)) {
            self.broke(w, ViolatedProperty::NoAckBelowPromise);
        }
        // A damaged node keeps its promise and reports its durable data truthfully: counting it would do no harm.
        if slave.lost == DiskLossExtent::Tail
            || (slave.lost == DiskLossExtent::Disk && self.on(Rule::WipedNotAcked))
        {
            return;
        }
        let upto = if self.on(Rule::AckAfterSync) { slave.durable } else { slave.log.len() };
        let matches = slave.log.prefix(upto).begins(w.sent[usize::from(epoch)].log);
        if matches || !self.on(Rule::AckCarriesChain) {
            let known = &mut w.nodes[usize::from(node)].acks[usize::from(epoch)];
            *known = upto.max(*known);
        }
    }

    fn cut(&self, w: &mut World, node: u8, epoch: u8) {
        self.promise(w, node, epoch);
        let common = w.nodes[usize::from(node)].log.common(w.sent[usize::from(epoch)].log);
        if !self.on(Rule::AckCarriesChain) {
            self.acknowledge(w, node, epoch);
        }
        self.cut_to(w, node, common);
        if !self.on(Rule::LateCutRefused) {
            w.nodes[usize::from(node)].late = common + 1;
        }
        self.saw(CoveragePoint::TailCut);
    }

    /// Truncates the node's file. An old epoch's master may make it drop what a later epoch has committed without this
    /// node: `AckedIsDurable` and `QuorumsOverlap` check the copies that count.
    fn cut_to(&self, w: &mut World, node: u8, upto: u8) {
        let committed = w.committed;
        let member = &mut w.nodes[usize::from(node)];
        let by = member.promise;
        let lost = by >= committed.last_epoch() && member.log.common(committed) > upto;
        member.log = member.log.prefix(upto);
        // The disk keeps the order: what was appended before the cut is durable when the cut is.
        member.durable = upto;
        let direct = [Rule::CutAtDivergence, Rule::LateCutRefused];
        if lost && direct.iter().all(|rule| self.on(*rule)) {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
    }

    /// What a majority of the epoch's voters has durably, by their acknowledgements and the master's own disk.
    pub(super) fn majority_has(&self, w: &World, node: u8) -> u8 {
        let master = &w.nodes[usize::from(node)];
        let epoch = usize::from(master.master);
        let mut has = [0u8; super::state::NODES_MAX];
        let mut voters = 0;
        for (place, member) in (0..).zip(&w.nodes[..self.scope.nodes]) {
            if member.votes & bit(master.master) == 0 {
                continue;
            }
            has[voters] = match place == node {
                true if self.on(Rule::OwnAckAfterSync) => member.durable,
                true => member.log.len(),
                false if self.on(Rule::AckCarriesEpoch) => member.acks[epoch],
                false => member.acks.iter().copied().max().expect("epochs"),
            };
            voters += 1;
        }
        has[..voters].sort_unstable();
        let mut enough = voters / 2 + 1;
        if !self.on(Rule::MajorityCommits) || (!self.on(Rule::NewVotersCommit) && voters == 4) {
            enough -= 1;
        }
        has[voters - enough].min(master.log.len())
    }

    fn commit(&self, w: &mut World, node: u8) {
        let upto = self.majority_has(w, node);
        let master = w.nodes[usize::from(node)];
        let epoch = master.master;
        if master.log.epoch_at(upto) != epoch && self.on(Rule::OwnEpochCommits) {
            self.broke(w, ViolatedProperty::CommitNeedsOwnEpoch);
        }
        w.sent[usize::from(epoch)].commit = upto;
        if w.epoch == epoch && w.last == epoch && self.scope.changes > 0 {
            w.opened = true;
        }
        self.commit_upto(w, master.log.prefix(upto));
    }

    /// Records all of `log` as committed: from now on clients may have seen it.
    fn commit_upto(&self, w: &mut World, log: Log) {
        if !log.begins(w.committed) && !w.committed.begins(log) {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
        if log.len() > w.committed.len() {
            w.committed = log;
        }
    }

    fn crash(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        if member.durable < member.log.len() {
            self.saw(CoveragePoint::UnsyncedLost);
        }
        member.log = member.log.prefix(member.durable);
        member.promise = member.kept;
        member.early = 0;
        if self.on(Rule::BootChecked) {
            member.master = 0;
        }
        if self.on(Rule::BootCounts) {
            member.lives = 0;
        }
    }

    fn damage(&self, w: &mut World, node: u8, upto: u8, bound: bool) {
        w.losses += 1;
        self.crash(w, node);
        let member = &mut w.nodes[usize::from(node)];
        // Nothing was acknowledged during the recovery, so a second damage keeps the bound of the first.
        if member.lost == DiskLossExtent::Nothing {
            member.lost_len = member.log.len();
            let end = if self.on(Rule::BoundIsEnd) { member.log } else { member.log.prefix(upto) };
            member.bound = if bound { end.order() + 1 } else { 0 };
        }
        member.lost = DiskLossExtent::Tail;
        member.lives = 0;
        member.log = member.log.prefix(upto);
        member.durable = upto;
        if !self.on(Rule::RecoveredWhole) {
            member.lost_len = 0;
        }
    }

    fn recover(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        member.lost = DiskLossExtent::Nothing;
        (member.lost_len, member.bound) = (0, 0);
        let epoch = member.promise;
        self.acknowledge(w, node, epoch);
        self.saw(CoveragePoint::Recovered);
    }

    fn wipe(&self, w: &mut World, node: u8) {
        w.losses += 1;
        let member = &mut w.nodes[usize::from(node)];
        member.log = Log::default();
        (member.durable, member.promise, member.kept, member.master) = (0, 0, 0, 0);
        member.lives = 0;
        member.lost = DiskLossExtent::Disk;
    }

    /// Rolls the disk back to an image whose file ends at `upto`, and whose promise is no newer than that file.
    fn roll_back(&self, w: &mut World, node: u8, upto: u8) {
        let log = w.nodes[usize::from(node)].log.prefix(upto);
        self.wipe(w, node);
        let member = &mut w.nodes[usize::from(node)];
        (member.log, member.durable) = (log, upto);
        (member.promise, member.kept) = (log.last_epoch(), log.last_epoch());
        if !self.on(Rule::RollBackNoticed) {
            member.lost = DiskLossExtent::Nothing;
        }
    }

    /// Whether position `a` ranks above `b`: by epoch first, or by seq first if `Rule::GreatestByEpoch` is off.
    pub(super) fn greater(&self, a: u8, b: u8) -> bool {
        if self.on(Rule::GreatestByEpoch) { a > b } else { by_seq(a) > by_seq(b) }
    }

    /// Clears state that has no further effect, and sorts the nodes, so that equivalent states are merged.
    pub(super) fn tidy(&self, w: &mut World) {
        let nodes = self.scope.nodes;
        if self.forgets() {
            for node in &mut w.nodes[..nodes] {
                if node.lives != w.last {
                    node.lives = 0;
                }
            }
            let lowest = w.nodes[..nodes].iter().map(|node| node.promise).min().expect("nodes");
            let shown = w.committed.last_epoch();
            for epoch in 1..=self.scope.epochs {
                let led = w.nodes[..nodes].iter().find(|node| node.master == epoch).copied();
                let waits = led.is_some_and(|node| node.log.start_of(epoch).is_none());
                if lowest > epoch {
                    w.sent[usize::from(epoch)] = Default::default();
                }
                if !waits {
                    w.sent[usize::from(epoch)].floor = 0;
                }
                let keeps_votes = led.is_some() || epoch == w.last || epoch == shown;
                for node in &mut w.nodes[..nodes] {
                    if led.is_none() {
                        node.acks[usize::from(epoch)] = 0;
                    }
                    if !waits {
                        node.holds &= !bit(epoch);
                    }
                    if !keeps_votes {
                        node.votes &= !bit(epoch);
                    }
                }
            }
        }
        w.nodes[..nodes].sort_unstable();
    }
}
