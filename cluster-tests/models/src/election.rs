//! Election, commit and truncation, with three or four nodes.
//!
//! What is reduced, and why nothing is lost by it:
//!
//! * Raft is an agreed list of fences and elections. A node learns of a fence at any later time or never; an elected
//!   master learns of its election at once, since one that learns it later does nothing in between.
//! * Messages are sent as early as they can be, and stay: loss is "never delivered", duplication and reordering are
//!   "delivered at any time, again". An append is any part of what the epoch's master has ever written; an
//!   acknowledgement is the longest that its sender has sent (shorter ones say less). A message that can have no
//!   effect any more is forgotten.
//! * The disk keeps the order of its tasks, so a promise makes durable what was written before it, and a crash before
//!   it is a crash before the fence was heard of. A truncation is one durable step, with no appends in between.
//! * A slave's own knowledge of what is committed is checked when it gets it, and not kept: with it the slave can only
//!   refuse a cut, and no such cut is ever asked for (`CommittedNeverTruncated`).
//! * Nodes are interchangeable: states are sorted. An election may choose any eligible node.
//! * A second fence of an election that is still under way is left out, since the controller never makes one.
//!
//! **Two watermarks.** What a master acknowledges to its own clients (`replication::quorum`) is distinct from what is
//! committed, and with durability `local` it is ahead. No other rule reads that watermark, so it needs no state here;
//! `CommittedAnnounced` shows what happens if it is announced to slaves as committed. With `all` it is behind, and
//! changes nothing for elections.
//!
//! **Change of voters**, if elections read the voters of the newest election. `data_voters` models the intended design,
//! in which elections read the settled voters and the first two of these rules are not needed. Here all three are:
//!
//! 1. The election that changes the voters takes reports of a majority of the voters before it, and the new set
//!    differs from theirs by one node that came or went (`DifferByOne`): majorities of the two overlap. A node is
//!    replaced in two steps.
//! 2. The voters before it have committed an epoch start of their own: the mastership was `Opened`
//!    (`OpenedBeforeChange`). Otherwise two successive elections could change the set by two nodes.
//! 3. The new epoch commits, and so opens, by a majority of its own voters (`NewVotersCommit`).
//!
//! A new voter need *not* have caught up first. That is required only so that commits do not wait for it.
//!
//! **Rules found to be unnecessary** (production keeps them, because they save work or are easier to understand): that
//! a recovering node's acknowledgements do not count (it keeps its promise, and what it reports as durable is durable);
//! that a slave knows what is committed and refuses to truncate below that (nobody asks it to).
//!
//! **A part of a file is lost** (`scope.damages`): the file is truncated at the damage, or is gone. The most that its
//! node may have acknowledged is its *bound*: the end of the file, if that can still be read; otherwise it is unknown.
//! In elections a node counts with its bound, though it has less; the election then needs a node that has all of that
//! data (`FloorHeld`). A single report suffices if it comes from the very process that was elected last
//! (`scope.lives`), because no other node has more of that epoch.
//!
//! **Disk rollback**: the model shows that a node with an earlier disk image must be as silent as one with an empty
//! disk (`RollBackNoticed`). `src/core/node/state/voter/rollback_check.rs` detects a rollback by asking the other
//! nodes, which works if a node that knows better is reachable. The model assumes that one is.

mod properties;
mod rules;
mod state;
mod steps;

pub use rules::{CoveragePoint, Rule, Scope};
pub use state::{DiskLossExtent, EPOCHS_MAX, NODES_MAX, Name, Node, Step, ViolatedProperty, World};
use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};
use crate::bit;

pub type Election = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Election {
    /// Whether old messages may be forgotten: only if all the rules that make them harmless are on.
    fn forgets(&self) -> bool {
        !matches!(
            self.off[..],
            [Rule::PromiseStopsAppends
                | Rule::PromiseDurable
                | Rule::FenceStopsMaster
                | Rule::AckCarriesEpoch
                | Rule::BootChecked
                | Rule::ElectOnce]
        )
    }

    fn beginning(&self) -> World {
        let mut world = World::default();
        for (place, node) in world.nodes[..self.scope.nodes].iter_mut().enumerate() {
            node.name = Name(place as u8);
            node.votes = u8::from(place < self.scope.voters);
        }
        self.tidy(&mut world);
        world
    }

    /// The state after a seed's steps. Each step must be enabled, so the result is a reachable state.
    fn walk(&self, seed: &[Step]) -> World {
        seed.iter().fold(self.beginning(), |world, step| {
            let step = step.map(|name| world.place_of(name, self.scope.nodes));
            let mut possible = Vec::new();
            self.actions(&world, &mut possible);
            // Which of several equal positions is fetched does not matter, and depends on the order of the nodes.
            let same = |other: &&Step| match (**other, step) {
                (Step::Elect { winner, floor, voters, .. }, Step::Elect { .. }) => {
                    let holder = match step {
                        Step::Elect { holder, .. } => holder,
                        _ => 0,
                    };
                    step == Step::Elect { winner, holder, floor, voters }
                }
                (other, _) => other == step,
            };
            let step = possible.iter().find(same);
            let step = step.unwrap_or_else(|| panic!("{step:?} is not possible in {world:?}"));
            self.next_state(&world, *step).expect("possible")
        })
    }

    // ---- which steps are possible ----

    /// The newest epoch above this node's promise whose appends it could receive.
    fn newest_to_follow(&self, w: &World, node: u8) -> Option<u8> {
        let promise = w.nodes[usize::from(node)].promise;
        (promise + 1..=w.epoch).rev().find(|epoch| !w.sent[usize::from(*epoch)].log.is_empty())
    }

    fn of_the_agreed_state(&self, w: &World, out: &mut Vec<Step>) {
        if w.last == w.epoch && w.epoch < self.scope.epochs {
            out.push(Step::Fence);
        }
        if w.epoch > 0 && (w.last != w.epoch || !self.on(Rule::ElectOnce)) {
            self.elections(w, out);
        }
    }

    /// Every election that some majority of the reports allows.
    fn elections(&self, w: &World, out: &mut Vec<Step>) {
        let nodes = self.scope.nodes as u8;
        let is = |mask: u8, node: u8| mask & bit(node) != 0;
        let at = |node: u8| &w.nodes[usize::from(node)];
        let mask = |is_in: &dyn Fn(u8) -> bool| {
            (0..nodes).filter(|node| is_in(*node)).fold(0, |mask, node| mask | bit(node))
        };
        // With an election repeated in one epoch, the voters are those of the epoch.
        let voters = mask(&|node| at(node).votes & bit(w.last) != 0);
        let reported = mask(&|node| at(node).report != 0 || at(node).report_bound != 0);
        let lives = mask(&|node| at(node).report_lives);
        // A node counts with its position, or with its bound.
        let claim = |node: u8| at(node).report.max(at(node).report_bound) - 1;
        for new in self.voters_to_be(w, voters) {
            let size = voters.count_ones();
            let mut enough = match (w.last, self.scope.few_reads) {
                (0, _) => size,
                (_, false) => size / 2 + 1,
                (_, true) => size - size / 2,
            };
            if !self.on(Rule::FenceMajority) && w.last != 0 {
                enough -= 1;
            }
            for some in 1..bit(nodes) {
                let alone = some & lives != 0;
                if some & reported != some || (some.count_ones() < enough && !alone) {
                    continue;
                }
                let greatest = |best: u8, node: u8| {
                    if self.greater(claim(node), claim(best)) { node } else { best }
                };
                let counted = (0..nodes).filter(|node| is(some, *node));
                let members = counted.clone().filter(|node| at(*node).report != 0);
                let Some(holder) = members.clone().reduce(greatest) else { continue };
                let bound = counted.reduce(greatest).map(claim).expect("not empty");
                let floor = claim(holder);
                if self.greater(bound, floor) && self.on(Rule::FloorHeld) {
                    self.saw(CoveragePoint::FloorMissing);
                    continue;
                }
                for winner in members.filter(|node| is(new, *node)) {
                    let step = Step::Elect { winner, holder, floor, voters: new };
                    if !out.contains(&step) {
                        out.push(step);
                    }
                }
            }
        }
    }

    /// The voter sets that an election may choose.
    fn voters_to_be(&self, w: &World, voters: u8) -> Vec<u8> {
        let mut sets = vec![voters];
        let settled = w.opened || !self.on(Rule::OpenedBeforeChange);
        if w.changes >= self.scope.changes || !settled {
            return sets;
        }
        for set in 1..bit(self.scope.nodes as u8) {
            let differ = (set ^ voters).count_ones();
            let fits = differ == 1 || (differ == 2 && !self.on(Rule::DifferByOne));
            if fits && set.count_ones() >= 2 {
                sets.push(set);
            }
        }
        sets
    }

    fn of_a_node(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        if member.promise < w.epoch && w.last != w.epoch {
            out.push(Step::Promise(node));
            if !self.on(Rule::PositionWithPromise) && member.early == 0 && self.may_report(w, node)
            {
                out.push(Step::AskPosition(node));
            }
        }
        if member.durable < member.log.len() || member.kept < member.promise {
            out.push(Step::Sync(node));
        }
        let has_something_to_lose =
            member.durable < member.log.len() || member.kept < member.promise || member.master != 0;
        if has_something_to_lose && w.crashes < self.scope.crashes {
            out.push(Step::Crash(node));
        }
        match member.master {
            0 => {}
            epoch => self.of_a_master(w, node, epoch, out),
        }
        if member.master == 0 || !self.on(Rule::FenceStopsMaster) {
            self.of_a_slave(w, node, out);
        }
        self.of_a_disk(w, node, out);
    }

    fn of_a_master(&self, w: &World, node: u8, epoch: u8, out: &mut Vec<Step>) {
        let master = &w.nodes[usize::from(node)];
        let sent = &w.sent[usize::from(epoch)];
        let Some(start) = master.log.start_of(epoch) else {
            let has_floor = master.log.order() >= sent.floor;
            if !has_floor && self.holder(w, epoch).is_some() {
                out.push(Step::Pull(node));
            }
            if has_floor || !self.on(Rule::FloorFirst) {
                out.push(Step::Start(node));
            }
            if !self.on(Rule::ServeAfterStart) {
                out.push(Step::Expose(node));
            }
            return;
        };
        let first = if self.on(Rule::OwnEpochCommits) { start } else { 1 };
        let upto = self.majority_has(w, node);
        if upto >= first && upto > sent.commit {
            out.push(Step::Commit(node));
        }
        let alone = master.durable.min(master.log.len());
        if !self.on(Rule::CommittedAnnounced) && sent.commit >= start && alone > sent.commit {
            out.push(Step::AnnounceAlone(node));
        }
        if sent.commit >= start && w.written < self.scope.writes {
            out.push(Step::Write(node));
        }
    }

    fn of_a_slave(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let slave = &w.nodes[usize::from(node)];
        if slave.lost == DiskLossExtent::Disk && self.on(Rule::WipedNotAcked) {
            return; // it may take what it likes: nobody hears of it
        }
        let lowest = if self.on(Rule::PromiseStopsAppends) { slave.promise.max(1) } else { 1 };
        for epoch in lowest..=w.epoch {
            let sent = &w.sent[usize::from(epoch)];
            if sent.log.is_empty() || slave.master == epoch {
                continue;
            }
            let is_part = slave.log.begins(sent.log);
            let longer = sent.log.len() > slave.log.len();
            if longer && (is_part || !self.on(Rule::AppendNamesTip)) {
                out.push(Step::Take { node, epoch });
            }
            if !is_part && epoch >= slave.promise {
                out.push(Step::Cut { node, epoch });
            }
            if !self.on(Rule::WatermarkAfterMatch) && epoch >= slave.promise {
                out.push(Step::Adopt { node, epoch });
            }
        }
        if slave.late != 0 && slave.late - 1 < slave.log.len() {
            out.push(Step::CutLate(node));
        }
        if !self.on(Rule::CutAtDivergence) && self.newest_to_follow(w, node).is_some() {
            out.extend((0..slave.log.len()).map(|upto| Step::CutToWatermark { node, upto }));
        }
    }

    fn of_a_disk(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        if member.lost == DiskLossExtent::Tail {
            let sent = &w.sent[usize::from(member.promise)];
            let durable = member.log.prefix(member.durable);
            let has_bound = member.bound != 0 && durable.has(member.bound - 1);
            // Compares by seq only, and accepts any commit position that this epoch's master has announced, which is
            // never below its epoch start. What is durable here may still have to be truncated.
            let told = sent.log.start_of(member.promise).filter(|start| sent.commit >= *start);
            let same_epoch = told.is_some_and(|start| member.durable >= start)
                && member.lost_len > 0
                && member.durable >= member.lost_len;
            // A later epoch starts on top of everything that was committed before.
            let proved = durable.begins(sent.log);
            let later_epoch = member.lost_len == 0 && durable.start_of(member.promise).is_some();
            if same_epoch || (proved && later_epoch) || has_bound {
                out.push(Step::Recover(node));
            }
        }
        if w.losses < self.scope.damages {
            if member.lost == DiskLossExtent::Nothing {
                out.extend((0..member.durable).map(|upto| Step::Damage {
                    node,
                    upto,
                    bound: false,
                }));
            }
            if self.scope.bounds && member.lost != DiskLossExtent::Disk {
                out.extend((0..member.durable).map(|upto| Step::Damage {
                    node,
                    upto,
                    bound: true,
                }));
                out.push(Step::LoseFile(node));
            }
        }
        if w.losses < self.scope.roll_backs
            && member.lost == DiskLossExtent::Nothing
            && member.promise > 0
        {
            let image = |upto| Step::RollBack { node, upto };
            out.extend(
                (0..=member.durable)
                    .filter(|upto| member.log.epoch_at(*upto) < member.promise)
                    .map(image),
            );
        }
        if w.losses < self.scope.wipes
            && member.lost == DiskLossExtent::Nothing
            && member.promise > 0
        {
            out.push(Step::Wipe(node));
        }
    }
}

impl Model for Election {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        if self.scope.seeds.is_empty() {
            vec![self.beginning()]
        } else {
            self.scope.seeds.iter().map(|seed| self.walk(seed)).collect()
        }
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 {
            return;
        }
        self.of_the_agreed_state(w, out);
        for node in 0..self.scope.nodes as u8 {
            self.of_a_node(w, node, out);
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        self.tidy(&mut next);
        Some(next)
    }

    fn format_action(&self, step: &Step) -> String {
        format!("{step:?}")
    }

    fn properties(&self) -> Vec<Property<Election>> {
        properties::all()
    }
}

impl TraceableModel for Election {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| {
            format!("{:?}", step.map(|place| world.nodes[usize::from(place)].name.0))
        });
        format!("{step:<60} in {world:?}")
    }
}
