//! Voters promise an epoch before Raft has committed its fence, and may lose that promise.
//!
//! `election` covers a promise whose fence is committed later: a fence has no effect but to allow promises. New here is
//! a fence that is never committed, so that a barrier does not show the promise to the node that has lost it.
//!
//! * A file is the number of the newest commit in it. The history of commits is one, as `election` shows.
//! * A report stays in the network for ever, and counts for any later fence of its epoch.
//! * An elected master has the greatest reported position at once, and serves until it promises a later epoch. It may
//!   have been taken for dead by mistake. It is no voter here, so that every commit needs two of the three voters.
//! * A node that has lost its promise keeps its file, and passes its barrier at once.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const NODES: usize = 3;
const EPOCHS: usize = 4;
const MAJORITY: usize = 2;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A promise is asked for early only if its epoch follows the committed one directly.
    OnlyNextEpoch,
    /// After a barrier, a node acknowledges nothing before the next epoch.
    SilentUntilNextEpoch,
    /// A node acknowledges nothing in an epoch below its promise.
    PromiseBinds,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub commits: u8,
    pub lost_promises: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// Raft commits the fence of this epoch.
    Fence(u8),
    Promise {
        node: usize,
        epoch: u8,
    },
    Elect {
        without: usize,
    },
    /// The master of this epoch commits, with the acknowledgements of all voters but one.
    Commit {
        epoch: u8,
        without: usize,
    },
    LosePromise(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Voter {
    promised: u8,
    /// It acknowledges nothing in earlier epochs than this.
    counts_from: u8,
    position: u8,
    /// By epoch: the position that it has reported first.
    reports: [Option<u8>; EPOCHS],
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    voters: [Voter; NODES],
    /// The newest epoch whose fence Raft has committed.
    fenced: u8,
    /// By epoch: whether it has a master.
    elected: [bool; EPOCHS],
    committed: u8,
    lost_promises: u8,
    has_lost_commit: bool,
}

pub type EarlyPromise = ProtocolModel<Scope, Rule>;

fn all_but(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

impl EarlyPromise {
    fn acknowledges(&self, voter: &Voter, epoch: u8) -> bool {
        (voter.promised == epoch || (voter.promised > epoch && !self.on(Rule::PromiseBinds)))
            && (epoch >= voter.counts_from || !self.on(Rule::SilentUntilNextEpoch))
    }
}

impl Model for EarlyPromise {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State { elected: [true, false, false, false], ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let last_epoch = EPOCHS as u8 - 1;
        steps.extend((state.fenced + 1..=last_epoch).map(Step::Fence));
        let last_asked = if self.on(Rule::OnlyNextEpoch) {
            last_epoch.min(state.fenced + 1)
        } else {
            last_epoch
        };
        for (node, voter) in state.voters.iter().enumerate() {
            steps.extend(
                (voter.promised + 1..=last_asked).map(|epoch| Step::Promise { node, epoch }),
            );
            if state.lost_promises < self.scope.lost_promises {
                steps.push(Step::LosePromise(node));
            }
        }
        let fenced = usize::from(state.fenced);
        for without in 0..NODES {
            let reports =
                all_but(without).filter(|node| state.voters[*node].reports[fenced].is_some());
            if !state.elected[fenced] && reports.count() >= MAJORITY {
                steps.push(Step::Elect { without });
            }
            for epoch in (0..=state.fenced).filter(|epoch| state.elected[usize::from(*epoch)]) {
                let is_acknowledged =
                    all_but(without).all(|node| self.acknowledges(&state.voters[node], epoch));
                if is_acknowledged && state.committed < self.scope.commits {
                    steps.push(Step::Commit { epoch, without });
                }
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let fenced = usize::from(state.fenced);
        match step {
            Step::Fence(epoch) => state.fenced = epoch,
            Step::Promise { node, epoch } => {
                let voter = &mut state.voters[node];
                voter.promised = epoch;
                voter.reports[usize::from(epoch)].get_or_insert(voter.position);
            }
            Step::Elect { without } => {
                let floor =
                    all_but(without).filter_map(|node| state.voters[node].reports[fenced]).max()?;
                state.elected[fenced] = true;
                state.has_lost_commit |= floor < state.committed;
            }
            Step::Commit { epoch, without } => {
                state.committed += 1;
                all_but(without).for_each(|node| state.voters[node].position = state.committed);
                state.has_lost_commit |= state.elected[usize::from(epoch) + 1..].contains(&true);
            }
            Step::LosePromise(node) => {
                state.lost_promises += 1;
                state.voters[node].promised = state.fenced;
                state.voters[node].counts_from = state.fenced + 1;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("LeaderCompleteness", |_, state: &State| !state.has_lost_commit)]
    }
}

impl TraceableModel for EarlyPromise {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
