//! A voter without room for the packed file gives up its outdated one, and with it what it has acknowledged.
//!
//! * Epoch 0 has the old generation, and node 0 is its master. Epoch 1 is the switch, and epoch 2 a failover.
//! * A file is its generation, the epoch of its tip, and the number of epoch 0's transactions after the cut that it
//!   has. Later epochs write only their epoch start.
//! * The nodes with room have built the new generation, and flip when they promise the switch. The others can only
//!   fetch its base, after they have given up their file. A report counts only with the new generation.
//! * An elected master has the greatest reported position at once.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const NODES_MAX: usize = 5;
const LAST_EPOCH: u8 = 2;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A majority of the voters has the start of a later epoch. Without this, it is enough that one is elected.
    OthersHoldAll,
    /// What the present master lacks of the file is saved first.
    OrphansSaved,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: usize,
    /// A bit for each node that has no room for the packed file beside its own.
    pub without_room: u8,
    pub writes: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// The node stores the next transaction of epoch 0.
    Append(usize),
    Fence,
    Promise(usize),
    /// Elects a master with the reports of the nodes in this set.
    Elect(u8),
    /// The node gets the master's file up to its epoch start.
    CatchUp(usize),
    GiveUp(usize),
    FetchBase(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Generation {
    #[default]
    Old,
    Blank,
    New,
}

/// Ordered as elections compare positions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Tip {
    epoch: u8,
    transactions: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Voter {
    promised: u8,
    generation: Generation,
    tip: Tip,
    /// How many transactions it has acknowledged in epoch 0. That counts even when it no longer has them.
    acknowledged: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    voters: [Voter; NODES_MAX],
    fenced: u8,
    /// The end of the newest elected master's epoch start.
    master: Option<Tip>,
    has_erased_orphan: bool,
    has_given_up: bool,
}

pub type OutdatedFile = ProtocolModel<Scope, Rule>;

impl OutdatedFile {
    fn is_majority(&self, state: &State, is_counted: impl Fn(&Voter) -> bool) -> bool {
        let voters = &state.voters[..self.scope.nodes];
        2 * voters.iter().filter(|voter| is_counted(voter)).count() > voters.len()
    }

    fn may_give_up(&self, state: &State, master: Tip) -> bool {
        let has_epoch_start = |voter: &Voter| voter.tip.epoch == master.epoch;
        self.is_majority(state, has_epoch_start) || !self.on(Rule::OthersHoldAll)
    }
}

impl Model for OutdatedFile {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let master = state.master.filter(|master| master.epoch == state.fenced);
        if state.fenced == 0 || (master.is_some() && state.fenced < LAST_EPOCH) {
            steps.push(Step::Fence);
        }
        let mut reporters = 0u8;
        for (node, voter) in state.voters[..self.scope.nodes].iter().enumerate() {
            let written = if node == 0 { self.scope.writes } else { state.voters[0].acknowledged };
            if voter.promised == 0 && voter.acknowledged < written {
                steps.push(Step::Append(node));
            }
            if voter.promised < state.fenced {
                steps.push(Step::Promise(node));
                continue;
            }
            match (voter.generation, master) {
                (Generation::New, None) => reporters |= 1 << node,
                (Generation::New, Some(_)) => steps.push(Step::CatchUp(node)),
                (Generation::Blank, _) => steps.push(Step::FetchBase(node)),
                (Generation::Old, Some(master)) if self.may_give_up(state, master) => {
                    steps.push(Step::GiveUp(node));
                }
                (Generation::Old, _) => {}
            }
        }
        let is_quorum =
            |set: &u8| set & !reporters == 0 && 2 * set.count_ones() as usize > self.scope.nodes;
        steps.extend((1..=reporters).filter(is_quorum).map(Step::Elect));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Append(node) => {
                state.voters[node].acknowledged += 1;
                state.voters[node].tip.transactions += 1;
            }
            Step::Fence => state.fenced += 1,
            Step::Promise(node) => {
                state.voters[node].promised = state.fenced;
                if self.scope.without_room & 1 << node == 0 {
                    state.voters[node].generation = Generation::New;
                }
            }
            Step::Elect(set) => {
                let reporters = (0..NODES_MAX).filter(|node| set & 1 << node != 0);
                let floor = reporters.map(|node| state.voters[node].tip).max()?;
                state.master = Some(Tip { epoch: state.fenced, ..floor });
            }
            Step::CatchUp(node) => state.voters[node].tip = state.master?,
            Step::GiveUp(node) => {
                let has_orphan = state.voters[node].tip.transactions > state.master?.transactions;
                state.has_erased_orphan |= has_orphan && !self.on(Rule::OrphansSaved);
                state.has_given_up = true;
                state.voters[node].generation = Generation::Blank;
                state.voters[node].tip = Tip::default();
            }
            Step::FetchBase(node) => state.voters[node].generation = Generation::New,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("LeaderCompleteness", |model: &Self, state: &State| {
                state.master.is_none_or(|master| {
                    !model.is_majority(state, |voter| voter.acknowledged > master.transactions)
                })
            }),
            Property::always("NothingErased", |_, state: &State| !state.has_erased_orphan),
            Property::sometimes("a failover after a file was given up", |_, state: &State| {
                state.has_given_up && state.master.is_some_and(|master| master.epoch == LAST_EPOCH)
            }),
        ]
    }
}

impl TraceableModel for OutdatedFile {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
