//! Packs in the control log: commands that are late, come twice, or come in another order.
//!
//! Files and appends are left to `switch`. This model has what that one omits: a command that was proposed once is
//! applied at any later time, any number of times, or never. That happens with a stalled connection, a proxy, or a
//! change of the Raft leader. The data is a single object. It is garbage at first, but a client still holds it and may
//! link it again, unless the master knows that it is dead.
//!
//! * A command is refused if it was decided in another epoch. This rule cannot be switched off here, since no
//!   counterexample needs that.
//! * The mark phase, including its check of transactions appended meanwhile, is one step (`switch` splits it up). So is
//!   an election, which cancels the pack and lets it restart. The new master knows nothing of the earlier mark.
//! * A base is represented by its inputs: the pack whose mark produced the seal, and whether the builder's disk is bad.
//! * The master is node 0. It may switch generations without having built the base, but only with a seal that it made.

mod steps;

use std::collections::BTreeSet;

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

pub const NODES: usize = 3;
/// The node whose disk is broken, in a scope with one: the first that builds.
const BROKEN_NODE: u8 = 1;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A seal is accepted only for the pack that it names.
    SealNamesPack,
    /// A master cancels a pack if the agreed seal does not come from its own mark phase.
    ForeignSealCancelled,
    /// A start is refused if any pack has begun or ended since it was decided.
    StartNamesLast,
    /// A cancel ends the pack that it names.
    CancelNamesPack,
    /// A base is accepted only for the pack that it names.
    BaseNamesPack,
    /// If two nodes build the same base, it replaces a different base that was reported first.
    TwoOutvote,
    /// However often a node says what it has built, it is one vote.
    OneVoteEach,
    /// A node counts as ready only if it has the currently agreed base.
    ReadyNamesBase,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub epochs: u8,
    /// How many packs operators request. `cancels` is how many they cancel.
    pub starts: u8,
    pub cancels: u8,
    /// Times that the object is linked or unlinked.
    pub writes: u8,
    /// Whether nodes build and report bases. Otherwise the cluster can switch as soon as the pack is sealed.
    pub builds: bool,
    pub broken_disk: bool,
    /// Accept the seal of another pack, to test whether the master's own check suffices.
    pub second_wall_only: bool,
}

/// A proposed command. It can be applied at any later time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Command {
    Start { epoch: u8, after: u8 },
    Seal { epoch: u8, pack: u8, drops: bool },
    Cancel { epoch: u8, pack: u8 },
    Base { epoch: u8, pack: u8, node: u8, base: u8 },
    Ready { epoch: u8, pack: u8, node: u8, base: u8 },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    AskStart,
    AskCancel,
    /// The leader restarts a pack that an election has cancelled.
    StartAgain,
    Link,
    Unlink,
    Mark,
    /// The master cancels a pack with a seal that is not its own.
    CancelForeign,
    /// An election starts a new mastership.
    Elect,
    Build(u8),
    SayReady(u8),
    /// Applies a proposed command, possibly not for the first time.
    Apply(Command),
    Switch,
}

/// Properties whose violation shows only in a step, not in a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ViolatedProperty {
    GenerationEquivalent = 1,
    CancelledStays = 2,
    CancelEndsItsPack = 4,
    PackComesToEnd = 8,
    SwitchedToMajority = 16,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    CancelledAndStartedAgain,
    StartedAgainAfterElection,
    LateSealRefused,
    RepeatRefused,
    FirstBaseOutvoted,
    SwitchedWithoutTheOdd,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Pack {
    /// The pack's id, or 0 if no pack is in progress.
    pub id: u8,
    pub epoch: u8,
    /// The id of the pack whose mark phase produced the seal, or 0 if this pack is not sealed.
    pub seal_of: u8,
    pub drops: bool,
    /// By node: the base that it has reported, or 0.
    pub builds: [u8; NODES],
    /// Votes for the right and the wrong base, counting every report, also a repeated one.
    pub words: [u8; 2],
    pub agreed: u8,
    /// The nodes that are ready, as bits.
    pub ready: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct World {
    pub epoch: u8,
    /// The Raft log index of the newest accepted command.
    pub index: u8,
    /// Index of the last command that began or ended a pack.
    pub changed: u8,
    pub pack: Pack,
    /// The id of a pack that an election has cancelled and that waits for its restart, or 0.
    pub again: u8,
    /// Somebody has asked for a pack since the last cancel.
    pub wanted: bool,
    pub linked: bool,
    pub writes: u8,
    pub starts: u8,
    pub cancels: u8,
    /// The pack whose mark phase the present master has done, or 0. `dead`: that mark found the object dead.
    pub marked: u8,
    pub dead: bool,
    /// By node: what it has built for the pack in progress; 0: nothing.
    pub files: [u8; NODES],
    pub proposed: BTreeSet<Command>,
    pub switched: bool,
    pub broken: u8,
}

/// The base that a healthy disk builds from a seal, or with `wrong` a broken disk.
pub fn base(seal_of: u8, wrong: bool) -> u8 {
    2 * seal_of + u8::from(wrong)
}

pub type Packs = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Packs {
    // ---- which steps are possible ----

    fn of_people(&self, w: &World, out: &mut Vec<Step>) {
        if w.pack.id == 0 && w.starts < self.scope.starts {
            out.push(Step::AskStart);
        }
        if (w.pack.id != 0 || w.again != 0) && w.cancels < self.scope.cancels {
            out.push(Step::AskCancel);
        }
        if w.writes < self.scope.writes {
            let refused = w.marked != 0 && w.marked == w.pack.id && w.dead;
            match w.linked {
                true => out.push(Step::Unlink),
                false if refused => {}
                false => out.push(Step::Link),
            }
        }
    }

    fn of_the_master(&self, w: &World, out: &mut Vec<Step>) {
        let again = Command::Start { epoch: w.epoch, after: w.changed };
        if w.again != 0 && !w.proposed.contains(&again) {
            out.push(Step::StartAgain);
        }
        if w.epoch < self.scope.epochs {
            out.push(Step::Elect);
        }
        let pack = &w.pack;
        if pack.id == 0 || pack.epoch != w.epoch {
            return;
        }
        if pack.seal_of == 0 && w.marked != pack.id {
            out.push(Step::Mark);
        }
        let cancel = Command::Cancel { epoch: w.epoch, pack: pack.id };
        if self.is_foreign(w) && !w.proposed.contains(&cancel) {
            out.push(Step::CancelForeign);
        }
        let is_ready = |node: u8| !self.scope.builds || pack.ready & 1 << node != 0;
        let ready = (0..NODES as u8).filter(|node| is_ready(*node)).count();
        if pack.seal_of != 0 && ready >= 2 && !self.is_foreign(w) {
            out.push(Step::Switch);
        }
    }

    /// The master sees a seal that it has not made.
    fn is_foreign(&self, w: &World) -> bool {
        let foreign = w.pack.seal_of != 0 && w.marked != w.pack.seal_of;
        let foreign = foreign || (w.pack.seal_of != 0 && w.pack.seal_of != w.pack.id);
        foreign && self.on(Rule::ForeignSealCancelled)
    }

    fn of_a_builder(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let pack = &w.pack;
        if !self.scope.builds || pack.seal_of == 0 || pack.epoch != w.epoch {
            return;
        }
        let mine = w.files[usize::from(node)];
        if mine == 0 && !(node == 0 && self.is_foreign(w)) {
            out.push(Step::Build(node));
        }
        let said = pack.builds[usize::from(node)] == mine || !self.on(Rule::BaseNamesPack);
        let ready = Command::Ready { epoch: w.epoch, pack: pack.id, node, base: mine };
        if mine != 0 && said && pack.agreed == mine && !w.proposed.contains(&ready) {
            out.push(Step::SayReady(node));
        }
    }
}

fn held(w: &World, what: ViolatedProperty) -> bool {
    w.broken & what as u8 == 0
}

impl Model for Packs {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World { epoch: 1, ..World::default() }]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 || w.switched {
            return;
        }
        self.of_people(w, out);
        self.of_the_master(w, out);
        for node in 0..NODES as u8 {
            self.of_a_builder(w, node, out);
        }
        out.extend(w.proposed.iter().map(|command| Step::Apply(*command)));
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = w.clone();
        self.perform(&mut next, step);
        (next != *w).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Packs>> {
        vec![
            Property::always("GenerationEquivalent", |_, w| {
                held(w, ViolatedProperty::GenerationEquivalent)
            }),
            Property::always("SealOfItsPack", |model: &Packs, w: &World| {
                w.pack.seal_of == 0 || w.pack.seal_of == w.pack.id || model.scope.second_wall_only
            }),
            Property::always("BaseOfItsPack", |model: &Packs, w: &World| {
                let of_this = w.pack.agreed == 0 || w.pack.agreed / 2 == w.pack.seal_of;
                of_this || model.scope.second_wall_only
            }),
            Property::always("CancelledStays", |_, w| held(w, ViolatedProperty::CancelledStays)),
            Property::always("CancelEndsItsPack", |_, w| {
                held(w, ViolatedProperty::CancelEndsItsPack)
            }),
            Property::always("PackComesToEnd", |_, w| held(w, ViolatedProperty::PackComesToEnd)),
            Property::always("SwitchedToMajority", |_, w| {
                held(w, ViolatedProperty::SwitchedToMajority)
            }),
            Property::sometimes("a switch", |_, w: &World| w.switched),
        ]
    }
}

impl TraceableModel for Packs {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| format!("{step:?}"));
        format!("{step:<60} in {world:?}")
    }
}
