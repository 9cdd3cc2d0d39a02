//! What each step does.

use super::super::log::Log;
use super::state::{Base, Node, Pack, RELINKS, SentAppends, Step, ViolatedProperty, World};
use super::{CoveragePoint, Rule, Switch};
use crate::bit;

/// Whether any transaction from seq `from` on refers to the object.
pub fn relinks(log: Log, from: u8) -> bool {
    (from..=log.len()).any(|seq| log.at(seq) & RELINKS != 0)
}

impl Switch {
    pub(super) fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Fence { switch } => {
                w.epoch += 1;
                w.to_switch = switch;
            }
            Step::Promise(node) => self.promise(w, node, w.epoch),
            Step::Elect { winner, holder, floor, switch } => {
                self.elect(w, winner, holder, floor, switch)
            }
            Step::Pull(node) => self.pull(w, node),
            Step::Start(node) => self.start(w, node),
            Step::Write { node, relinks } => {
                w.written += 1;
                self.push(w, node, if relinks { RELINKS } else { 0 });
            }
            Step::Take { node, epoch } => {
                self.promise(w, node, epoch);
                let slave = &mut w.nodes[usize::from(node)];
                slave.log = slave.log.push(w.sent[usize::from(epoch)].log.at(slave.log.len() + 1));
            }
            Step::Sync(node) => self.sync(w, node),
            Step::Cut { node, epoch } => self.cut(w, node, epoch),
            Step::Commit(node) => self.commit(w, node),
            Step::Crash(node) => {
                w.crashes += 1;
                self.crash(w, node);
            }
            Step::PackStart => {
                w.packs += 1;
                w.pack = Pack { started: w.epoch, ..Pack::default() };
            }
            Step::Mark(node) => {
                let master = &mut w.nodes[usize::from(node)];
                master.mark = w.sent[usize::from(master.master)].commit;
            }
            Step::Marked(node) => self.marked(w, node),
            Step::Seal => {
                w.pack.seal = w.proposed;
                let master = w.nodes.iter().find(|node| node.master == w.proposed_in);
                let cut = master.map(|node| node.log).unwrap_or(w.committed);
                w.cut = cut.prefix(w.proposed.cut());
                w.proposed = Base::default();
                w.proposed_in = 0;
            }
            Step::Build { node, broken } => self.build(w, node, broken),
            Step::Flip(node) => self.flip(w, node),
        }
    }

    fn broke(&self, w: &mut World, what: ViolatedProperty) {
        w.broken |= what as u8;
    }

    /// Promises `epoch`. That also makes all earlier disk work durable: appends to both files, and a flip.
    fn promise(&self, w: &mut World, node: u8, epoch: u8) {
        let voter = &mut w.nodes[usize::from(node)];
        if voter.promise >= epoch {
            return;
        }
        voter.durable = voter.log.len();
        voter.old_len = 0;
        voter.promise = epoch;
        (voter.master, voter.mark, voter.knows_dead) = (0, 0, false);
        self.report(w, node);
    }

    /// Reports to the election under way. A node in an older generation is not counted, and reports after its flip.
    fn report(&self, w: &mut World, node: u8) {
        let (current, fenced) = (w.base, w.epoch);
        let fencing = w.last != w.epoch;
        let voter = &mut w.nodes[usize::from(node)];
        let settled = voter.durable == voter.log.len() && voter.promise == fenced;
        if fencing && settled && (voter.base == current || !self.on(Rule::CurrentGenerationOnly)) {
            voter.report = voter.log.order() + 1;
            voter.reported_next = voter.next;
        }
    }

    fn elect(&self, w: &mut World, winner: u8, holder: u8, floor: u8, switch: bool) {
        let epoch = w.epoch;
        w.last = epoch;
        w.to_switch = false;
        for node in &mut w.nodes {
            node.report = 0;
            node.reported_next = Base::default();
        }
        w.sent[usize::from(epoch)].floor = floor;
        w.nodes[usize::from(holder)].holds |= bit(epoch);
        w.nodes[usize::from(winner)].master = epoch;
        if switch {
            w.base = w.pack.agreed;
            w.switched = epoch;
            w.pack = Pack::default();
            self.saw(CoveragePoint::Switched);
            if !w.nodes[usize::from(winner)].base.is_there() {
                self.flip(w, winner);
            }
        } else if w.pack.started != 0 && self.on(Rule::OtherElectionsCancel) {
            w.pack = Pack::default();
            w.cut = Log::default();
            self.saw(CoveragePoint::Cancelled);
            for node in &mut w.nodes {
                node.next = Base::default();
            }
        }
    }

    pub(super) fn holder(&self, w: &World, epoch: u8) -> Option<Node> {
        let floor = w.sent[usize::from(epoch)].floor;
        let has = |node: &&Node| node.log.prefix(node.durable).prefix(floor & 15).order() == floor;
        w.nodes.iter().filter(|node| node.holds & bit(epoch) != 0).find(has).copied()
    }

    fn pull(&self, w: &mut World, node: u8) {
        let epoch = w.nodes[usize::from(node)].master;
        let holder = self.holder(w, epoch).expect("enabled");
        let source = holder.log.prefix(w.sent[usize::from(epoch)].floor & 15);
        let common = w.nodes[usize::from(node)].log.common(source);
        self.cut_to(w, node, common);
        w.nodes[usize::from(node)].log = source;
    }

    fn start(&self, w: &mut World, node: u8) {
        let master = &w.nodes[usize::from(node)];
        if w.committed.last_epoch() < master.master && !w.committed.begins(master.log) {
            self.broke(w, ViolatedProperty::LeaderCompleteness);
        }
        self.push(w, node, 0);
    }

    fn push(&self, w: &mut World, node: u8, kind: u8) {
        let master = &mut w.nodes[usize::from(node)];
        master.log = master.log.push(master.master | kind);
        let sent = &mut w.sent[usize::from(master.master)];
        (sent.log, sent.base) = (master.log, master.base);
    }

    fn sync(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        member.durable = member.log.len();
        member.old_len = 0;
        let sent = &w.sent[usize::from(member.promise)];
        if member.master == 0 && member.base == sent.base && member.log.begins(sent.log) {
            member.acks[usize::from(member.promise)] = member.durable;
        }
        self.report(w, node);
    }

    fn cut(&self, w: &mut World, node: u8, epoch: u8) {
        self.promise(w, node, epoch);
        let slave = &mut w.nodes[usize::from(node)];
        slave.old_len = 0;
        slave.next = Base::default();
        let common = slave.log.common(w.sent[usize::from(epoch)].log);
        self.cut_to(w, node, common);
    }

    fn cut_to(&self, w: &mut World, node: u8, upto: u8) {
        let committed = w.committed;
        let member = &mut w.nodes[usize::from(node)];
        let lost = member.promise >= committed.last_epoch() && member.log.common(committed) > upto;
        member.log = member.log.prefix(upto);
        // The disk keeps the order: what was appended before the cut is durable when the cut is.
        member.durable = upto;
        if lost {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
    }

    pub(super) fn majority_has(&self, w: &World, node: u8) -> u8 {
        let master = &w.nodes[usize::from(node)];
        let mut has: Vec<u8> =
            w.nodes.iter().map(|member| member.acks[usize::from(master.master)]).collect();
        has[usize::from(node)] = master.durable;
        has.sort_unstable();
        has[1]
    }

    fn commit(&self, w: &mut World, node: u8) {
        let upto = self.majority_has(w, node);
        let master = w.nodes[usize::from(node)];
        w.sent[usize::from(master.master)].commit = upto;
        let log = master.log.prefix(upto);
        if !log.begins(w.committed) && !w.committed.begins(log) {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
        if log.len() > w.committed.len() {
            w.committed = log;
        }
    }

    fn crash(&self, w: &mut World, node: u8) {
        let member = &mut w.nodes[usize::from(node)];
        if member.old_len != 0 && self.on(Rule::FlipAfterData) {
            self.saw(CoveragePoint::FlipUndone);
            member.log = member.log.prefix(member.old_len);
            member.durable = member.old_len;
            member.base = Base::default();
        }
        member.log = member.log.prefix(member.durable);
        member.old_len = 0;
        member.next = Base::default();
        (member.master, member.mark, member.knows_dead) = (0, 0, false);
    }

    /// Completes the mark as of F. What was appended meanwhile must not refer to dead objects; later such commits fail.
    fn marked(&self, w: &mut World, node: u8) {
        let master = &mut w.nodes[usize::from(node)];
        let f = master.mark;
        let drops = !relinks(master.log.prefix(f), 1);
        if drops && relinks(master.log, f + 1) && self.on(Rule::MarkLooksBehind) {
            master.mark = 0; // extended: marked anew from a later F
            self.saw(CoveragePoint::MarkExtended);
            return;
        }
        master.knows_dead = true;
        w.proposed = Base::new(f, drops, false);
        w.proposed_in = master.master;
    }

    fn build(&self, w: &mut World, node: u8, broken: bool) {
        let built = Base::new(w.pack.seal.cut(), w.pack.seal.drops(), broken);
        w.broken_disks += u8::from(broken);
        if !w.pack.agreed.is_there() {
            w.pack.agreed = built;
        } else if w.pack.agreed != built {
            self.saw(CoveragePoint::BasesDiffered);
            if self.on(Rule::BaseAgreed) {
                return;
            }
        }
        w.nodes[usize::from(node)].next = built;
    }

    /// The new generation's file becomes current. A node that has the old history up to the cut keeps its tail.
    fn flip(&self, w: &mut World, node: u8) {
        self.promise(w, node, w.switched);
        let (base, cut) = (w.base, w.cut);
        let member = &mut w.nodes[usize::from(node)];
        let had_next = member.next.is_there();
        let old_len = member.log.len();
        let shares_cut = cut.begins(member.log);
        let before = member.log;
        member.base = if had_next { member.next } else { base };
        member.next = Base::default();
        member.log = match shares_cut {
            false => cut,
            true if had_next && !self.on(Rule::NextFollows) => cut,
            true if !had_next && !self.on(Rule::RebaseKeepsTail) => cut,
            true => member.log,
        };
        self.saw(match (had_next, shares_cut) {
            (true, _) => CoveragePoint::Flipped,
            (false, true) => CoveragePoint::Rebased,
            (false, false) => CoveragePoint::Fetched,
        });
        member.old_len = old_len.max(1);
        // Only the base of the new file is surely durable. The old file remains until the flip is durable.
        member.durable = cut.len();
        let by_rule = self.on(Rule::NextFollows) && self.on(Rule::RebaseKeepsTail);
        let kept = member.log;
        if by_rule && before.common(w.committed) > kept.common(w.committed) {
            self.broke(w, ViolatedProperty::CommittedNeverTruncated);
        }
    }

    /// Forgets what can have no effect any more, and sorts the nodes.
    pub(super) fn tidy(&self, w: &mut World) {
        let lowest = w.nodes.iter().map(|node| node.promise).min().expect("nodes");
        for epoch in 1..=self.scope.epochs {
            let led = w.nodes.iter().find(|node| node.master == epoch).copied();
            let waits = led.is_some_and(|node| node.log.start_of(epoch).is_none());
            if lowest > epoch {
                w.sent[usize::from(epoch)] = SentAppends::default();
            }
            if !waits {
                w.sent[usize::from(epoch)].floor = 0;
            }
            for node in &mut w.nodes {
                if led.is_none() {
                    node.acks[usize::from(epoch)] = 0;
                }
                if !waits {
                    node.holds &= !bit(epoch);
                }
            }
        }
        let late_seal_matters = !self.on(Rule::SealNamesEpoch);
        if w.proposed_in != w.epoch && !late_seal_matters {
            w.proposed = Base::default();
            w.proposed_in = 0;
        }
        w.nodes.sort_unstable();
    }
}
