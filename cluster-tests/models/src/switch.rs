//! Pack and generation switch, of three nodes.
//!
//! The election model's nodes, with a file that has a generation and perhaps a next file beside it, and one object that
//! may be dead: a pack leaves it out if nothing up to the cut refers to it, and then nothing after the cut may.
//! Positions, elections, appends and truncations are as in `election`, and reduced in the same way. The rules that
//! `election` can switch off are always on here. Besides:
//!
//! * A base is what it is made from: the history up to F, whether the object is in it, whether its builder's disk is
//!   broken. Equal bases are equal hashes. Where the mark phase began (P) is irrelevant: only its result at F counts.
//! * The next file is up to date in every observable state: a node lets it catch up before it promises,
//!   and before it flips.
//! * A node may flip to a file that it has, build that file late, or fetch the base or the history up to the cut. All
//!   are one step with one outcome: the new base, plus the node's own tail if its file has the cut. The flip is
//!   durable with the next sync, behind everything else that was asked of the disk.
//! * The search begins with the first epoch elected, not started.
//! * There is one switch; packs that are cancelled may come before it.
//!
//! Positions of an old and a new generation compare by (epoch, seq), which continue across the switch: that alone does
//! no harm. What must not happen is that a master opens the old file after the switch, counted as if it were current
//! (`CurrentGenerationOnly`). The safety of acknowledged data does not require that a majority has the new file before
//! the switch (every node that has the old history at the cut can build it), or that appends name their generation: the
//! chains of two generations differ, and an append names its tip by chain.

mod state;
mod steps;

pub use state::{Base, EPOCHS_MAX, NODES, Node, Pack, Step, ViolatedProperty, World};
use stateright::{Model, Property};
use steps::relinks;

use super::election::Name;
use super::{ProtocolModel, TraceableModel};
use crate::bit;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Any election but the switch cancels a pack, because the new master does not know the dead objects.
    OtherElectionsCancel,
    /// From the cut F on, the master refuses commits that refer to dead objects.
    DeadRefused,
    /// Transactions appended during the mark are examined before the seal.
    MarkLooksBehind,
    /// A seal that was decided in another epoch is refused.
    SealNamesEpoch,
    /// A base that differs from the agreed one is not used.
    BaseAgreed,
    /// The next file has caught up with the current one when it replaces it.
    NextFollows,
    /// A node that builds late re-chains its own tail, so it keeps what it has acknowledged.
    RebaseKeepsTail,
    /// The flip becomes durable after the data of the new file, not before.
    FlipAfterData,
    /// A node in an older generation is not counted by an election, and does not open.
    CurrentGenerationOnly,
    /// The winner of a new generation's election has the greatest position, in that generation's file.
    SwitchTakesGreatest,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub epochs: u8,
    pub writes: u8,
    pub crashes: u8,
    pub packs: u8,
    /// How many nodes build a wrong base.
    pub broken_disks: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    Switched,
    Cancelled,
    MarkExtended,
    BasesDiffered,
    Flipped,
    Rebased,
    Fetched,
    FlipUndone,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

pub type Switch = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Switch {
    // ---- which steps are possible ----

    fn of_the_agreed_state(&self, w: &World, out: &mut Vec<Step>) {
        if w.last != w.epoch {
            self.elections(w, out);
            return;
        }
        if w.epoch < self.scope.epochs {
            out.push(Step::Fence { switch: false });
            if w.pack.agreed.is_there() {
                out.push(Step::Fence { switch: true });
            }
        }
        let is_open = w.sent[usize::from(w.epoch)].commit > 0;
        let may_pack = w.pack.started == 0 && !w.base.is_there() && w.packs < self.scope.packs;
        if is_open && may_pack {
            out.push(Step::PackStart);
        }
        let fits = w.pack.started != 0 && !w.pack.seal.is_there() && w.proposed.is_there();
        let own = w.proposed_in == w.epoch && w.pack.started == w.epoch;
        if fits && (own || !self.on(Rule::SealNamesEpoch)) {
            out.push(Step::Seal);
        }
    }

    fn elections(&self, w: &World, out: &mut Vec<Step>) {
        let at = |node: u8| &w.nodes[usize::from(node)];
        let has_next = |node: u8| {
            if self.on(Rule::BaseAgreed) {
                at(node).reported_next == w.pack.agreed
            } else {
                at(node).reported_next.is_there()
            }
        };
        for some in 1..bit(NODES as u8) {
            let members = (0..NODES as u8).filter(|node| some & bit(*node) != 0);
            if members.clone().count() < 2 || members.clone().any(|node| at(node).report == 0) {
                continue;
            }
            let holder = members.clone().max_by_key(|node| at(*node).report).expect("a majority");
            let greatest = at(holder).report;
            let ready: Vec<u8> = members.clone().filter(|node| has_next(*node)).collect();
            let holds_all = ready.iter().any(|node| at(*node).report == greatest)
                || !self.on(Rule::SwitchTakesGreatest);
            let switch = w.to_switch && w.pack.agreed.is_there() && ready.len() >= 2 && holds_all;
            for winner in members {
                let has_all = at(winner).report == greatest || !self.on(Rule::SwitchTakesGreatest);
                if switch && !(has_next(winner) && has_all) {
                    continue;
                }
                let floor = if switch && !self.on(Rule::SwitchTakesGreatest) {
                    at(winner).report - 1
                } else {
                    greatest - 1
                };
                let step = Step::Elect { winner, holder, floor, switch };
                if !out.contains(&step) {
                    out.push(step);
                }
            }
        }
    }

    fn of_a_node(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        if member.promise < w.epoch && w.last != w.epoch {
            out.push(Step::Promise(node));
        }
        let pending = member.durable < member.log.len() || member.old_len != 0;
        if pending {
            out.push(Step::Sync(node));
        }
        if (pending || member.master != 0 || member.next.is_there())
            && w.crashes < self.scope.crashes
        {
            out.push(Step::Crash(node));
        }
        if w.base.is_there() && !member.base.is_there() && member.promise <= w.epoch {
            out.push(Step::Flip(node));
        }
        match member.master {
            0 => self.of_a_slave(w, node, out),
            epoch => self.of_a_master(w, node, epoch, out),
        }
        self.of_a_builder(w, node, out);
    }

    fn of_a_builder(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let builder = &w.nodes[usize::from(node)];
        // During an election the pack belongs to an earlier epoch, so Raft accepts no further command for it.
        let under_way = w.pack.seal.is_there()
            && w.last == w.epoch
            && (w.pack.started == w.epoch || !self.on(Rule::OtherElectionsCancel));
        let reaches = w.cut.begins(builder.log.prefix(builder.durable));
        if !under_way || !reaches || builder.base.is_there() || builder.next.is_there() {
            return;
        }
        out.push(Step::Build { node, broken: false });
        if w.broken_disks < self.scope.broken_disks {
            out.push(Step::Build { node, broken: true });
        }
    }

    fn of_a_master(&self, w: &World, node: u8, epoch: u8, out: &mut Vec<Step>) {
        let master = &w.nodes[usize::from(node)];
        let sent = &w.sent[usize::from(epoch)];
        let Some(start) = master.log.start_of(epoch) else {
            // A master opens only the agreed file. A superseded master may not know of the newest generation.
            let agreed = if epoch >= w.switched { w.base } else { Base::default() };
            let is_current = master.base == agreed
                || !self.on(Rule::BaseAgreed)
                || !self.on(Rule::CurrentGenerationOnly);
            if !is_current {
                return;
            }
            if master.log.order() >= sent.floor {
                out.push(Step::Start(node));
            } else if self.holder(w, epoch).is_some_and(|holder| holder.base == master.base) {
                out.push(Step::Pull(node));
            }
            return;
        };
        let upto = self.majority_has(w, node);
        if upto >= start && upto > sent.commit {
            out.push(Step::Commit(node));
        }
        if sent.commit < start {
            return;
        }
        if w.written < self.scope.writes {
            out.push(Step::Write { node, relinks: false });
            let dead = master.knows_dead && !relinks(master.log.prefix(master.mark), 1);
            let gone = master.base.drops();
            if !gone && (!dead || !self.on(Rule::DeadRefused)) {
                out.push(Step::Write { node, relinks: true });
            }
        }
        if w.pack.started == epoch && w.epoch == epoch && !w.pack.seal.is_there() {
            match (master.mark, master.knows_dead) {
                (0, _) => out.push(Step::Mark(node)),
                (_, false) => out.push(Step::Marked(node)),
                _ => {}
            }
        }
    }

    fn of_a_slave(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let slave = &w.nodes[usize::from(node)];
        for epoch in slave.promise.max(1)..=w.epoch {
            let sent = &w.sent[usize::from(epoch)];
            if sent.log.is_empty() || sent.base != slave.base {
                continue;
            }
            match slave.log.begins(sent.log) {
                true if sent.log.len() > slave.log.len() => out.push(Step::Take { node, epoch }),
                true => {}
                false => out.push(Step::Cut { node, epoch }),
            }
        }
    }

    // ---- properties ----

    /// Whether the node has all committed data: in the current file, or in the old one that a crash would bring back.
    fn has_committed(&self, w: &World, node: &Node) -> bool {
        let old = node.log.prefix(node.old_len);
        w.committed.begins(node.log.prefix(node.durable)) || w.committed.begins(old)
    }

    fn acked_is_durable(&self, w: &World) -> bool {
        w.nodes.iter().filter(|node| self.has_committed(w, node)).count() >= 2
    }

    fn chains_match(&self, w: &World) -> bool {
        w.nodes.iter().enumerate().all(|(place, a)| {
            w.nodes[place + 1..].iter().all(|b| {
                let common = a.log.common(b.log);
                let differ = (common + 1..=a.log.len().min(b.log.len()))
                    .all(|seq| a.log.epoch_at(seq) != b.log.epoch_at(seq));
                let one_file = a.base == b.base || !a.base.is_there() || !b.base.is_there();
                differ && one_file
            })
        })
    }

    /// The new generation holds what the old one held at the cut, except objects that are never referenced again.
    fn generation_equivalent(&self, w: &World) -> bool {
        let sound = |base: Base, log: crate::log::Log| {
            let loses = base.drops() && relinks(log, 1);
            !base.is_there() || !(base.is_broken() || loses)
        };
        sound(w.base, w.committed)
            && w.nodes
                .iter()
                .filter(|node| node.base == w.base)
                .all(|node| sound(node.base, node.log))
    }

    fn epoch_unique(&self, w: &World) -> bool {
        (1..=w.epoch).all(|epoch| w.nodes.iter().filter(|node| node.master == epoch).count() <= 1)
    }
}

fn held(w: &World, what: ViolatedProperty) -> bool {
    w.broken & what as u8 == 0
}

impl Model for Switch {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World { epoch: 1, last: 1, ..World::default() };
        for (place, node) in world.nodes.iter_mut().enumerate() {
            node.name = Name(place as u8);
            node.promise = 1;
        }
        world.nodes[0].master = 1;
        self.tidy(&mut world);
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 {
            return;
        }
        self.of_the_agreed_state(w, out);
        for node in 0..NODES as u8 {
            self.of_a_node(w, node, out);
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        self.tidy(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Switch>> {
        type Of<'a> = &'a Switch;
        vec![
            Property::always("GenerationEquivalent", |model: Of<'_>, w: &World| {
                model.generation_equivalent(w)
            }),
            Property::always("AckedIsDurable", |model: Of<'_>, w: &World| {
                model.acked_is_durable(w)
            }),
            Property::always("LeaderCompleteness", |_, w: &World| {
                held(w, ViolatedProperty::LeaderCompleteness)
            }),
            Property::always("CommittedNeverTruncated", |_, w: &World| {
                held(w, ViolatedProperty::CommittedNeverTruncated)
            }),
            Property::always("ChainMatch", |model: Of<'_>, w: &World| model.chains_match(w)),
            Property::always("EpochUnique", |model: Of<'_>, w: &World| model.epoch_unique(w)),
            Property::sometimes("the switch completes everywhere", |_, w: &World| {
                w.base.is_there()
                    && w.nodes.iter().all(|node| node.base == w.base && node.old_len == 0)
            }),
            Property::sometimes("a commit in the new generation", |_, w: &World| {
                w.switched != 0 && w.committed.last_epoch() >= w.switched
            }),
            Property::sometimes("an object is dropped", |_, w: &World| w.base.drops()),
            Property::sometimes("an object is kept", |_, w: &World| {
                w.base.is_there() && !w.base.drops()
            }),
        ]
    }
}

impl TraceableModel for Switch {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| {
            format!("{:?}", step.map(|place| world.nodes[usize::from(place)].name.0))
        });
        format!("{step:<60} in {world:?}")
    }
}
