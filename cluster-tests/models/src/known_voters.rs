//! A proxy remembers the newest voters that it has served, while disks are reset to earlier ones.
//!
//! * The cluster's voters change by one node at a time. A *version* is a position in that list, and a disk has one.
//! * The nodes with a version can commit if they are a majority of its voters. That leaves out all that lets nodes
//!   notice a reset, since they may not reach each other.
//! * The proxy stores what it knows at once. The program takes a few milliseconds for that.
//! * A rescue and an administrator's word are left out: both make the proxy begin again.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel, bit, is_majority};

const NODES_MAX: usize = 5;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Earlier voters need a majority of the known ones. Without this, a majority of their own is enough.
    KnownMajority,
    /// The known voters outlast a restart of the proxy.
    VotersStored,
    /// Later voters need no such majority.
    LaterVotersAccepted,
    /// A node counts as a known voter only with a disk of that voter, and not by its id alone.
    DisksCompared,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: u8,
    pub changes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// The node becomes a voter, or ceases to be one.
    Change(u8),
    /// The node gets this version, from Raft or from a snapshot.
    SetDisk(u8, usize),
    /// The proxy commits through the nodes with this version.
    Serve(usize),
    RestartProxy,
    /// The nodes with the first version add a host, and give it the id of this node.
    GiveIdAgain(u8),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    voters_by_version: Vec<u8>,
    disks: [usize; NODES_MAX],
    ids_given_again: u8,
    known: Option<usize>,
    last_served: usize,
    has_gone_back: bool,
    /// The proxy has gone back while the voters that it had served could still commit.
    has_split_history: bool,
}

pub type KnownVoters = ProtocolModel<Scope, Rule>;

impl KnownVoters {
    fn nodes_with(&self, state: &State, version: usize) -> u8 {
        (0..self.scope.nodes)
            .filter(|node| state.disks[usize::from(*node)] == version)
            .map(bit)
            .sum()
    }

    fn can_commit(&self, state: &State, version: usize) -> bool {
        is_majority(self.nodes_with(state, version), state.voters_by_version[version])
    }

    fn proxy_accepts(&self, state: &State, version: usize) -> bool {
        let Some(known) = state.known else { return true };
        let is_deceived = version == 0 && !self.on(Rule::DisksCompared);
        let counted =
            self.nodes_with(state, version) | if is_deceived { state.ids_given_again } else { 0 };
        (version > known && self.on(Rule::LaterVotersAccepted))
            || is_majority(counted, state.voters_by_version[known])
            || !self.on(Rule::KnownMajority)
    }
}

impl Model for KnownVoters {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State { voters_by_version: vec![bit(0)], ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let newest = state.voters_by_version.len() - 1;
        let may_change = newest < self.scope.changes && self.can_commit(state, newest);
        for node in 0..self.scope.nodes {
            if may_change && state.voters_by_version[newest] != bit(node) {
                steps.push(Step::Change(node));
            }
            steps.extend((0..=newest).map(|version| Step::SetDisk(node, version)));
        }
        let is_served = |version: &usize| {
            self.can_commit(state, *version) && self.proxy_accepts(state, *version)
        };
        steps.extend((0..=newest).filter(is_served).map(Step::Serve));
        steps.push(Step::RestartProxy);
        if self.can_commit(state, 0) {
            steps.push(Step::GiveIdAgain(1));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Change(node) => {
                state.voters_by_version.push(before.voters_by_version.last()? ^ bit(node))
            }
            Step::SetDisk(node, version) => state.disks[usize::from(node)] = version,
            Step::Serve(version) => {
                state.has_gone_back = version < before.last_served;
                state.has_split_history |=
                    state.has_gone_back && self.can_commit(before, before.last_served);
                state.known = Some(version);
                state.last_served = version;
            }
            Step::GiveIdAgain(node) => state.ids_given_again |= bit(node),
            Step::RestartProxy => {
                state.known = before.known.filter(|_| self.on(Rule::VotersStored))
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("ProxyNeverGoesBack", |_, state: &State| !state.has_split_history),
            Property::always("Liveness", |model: &Self, state: &State| {
                let newest = state.voters_by_version.len() - 1;
                !model.can_commit(state, newest) || model.proxy_accepts(state, newest)
            }),
            Property::sometimes("a majority takes the proxy back", |_, state: &State| {
                state.has_gone_back
            }),
        ]
    }
}

impl TraceableModel for KnownVoters {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
