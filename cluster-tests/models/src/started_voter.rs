//! A started node gives no vote while the others can elect a Raft leader. That must never keep a leader from being
//! elected, whichever changes of the voters each node has missed.
//!
//! * The steps produce every way in which the nodes can know a history of changes. A change is proposed when the one
//!   before it is committed, and its entry brings that news, as in `raft_voters`. All entries have one term.
//! * In each such state, the property tries all sets of running nodes, and of those that already take part.
//! * Running nodes hear each other. No waiting node counts as having applied enough: it may have heard of a greater
//!   index from a node that has died since.
//! * A node knows the members that have been voters in its log. Any other member has applied more than that node: at
//!   least its own addition, which is not modelled.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel, bit, is_majority};

const NODES_MAX: usize = 5;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Whether the others can elect is judged by their voters. Without this, by the node's own.
    OthersVotersElect,
    /// The voters of each of the others must suffice. Without this, the newest ones.
    EachPeersVoters,
    /// Only those others count that are voters by their own account.
    OnlyCandidatesCount,
    /// The node waits to hear a majority of the newest voters. Without this, of its own.
    NewestMajority,
    /// The node also hears members that it does not know.
    NewerMembersHeard,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: u8,
    pub changes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// Proposes that this node becomes a voter, or ceases to be one.
    Propose(u8),
    Store(u8),
    Apply(u8),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// The founders, and the voters after each change.
    history: Vec<u8>,
    /// By node: how many changes its log has, and how many it has applied.
    stored: [usize; NODES_MAX],
    applied: [usize; NODES_MAX],
}

fn members_of(set: u8) -> impl Iterator<Item = u8> {
    (0..NODES_MAX as u8).filter(move |node| set & bit(*node) != 0)
}

fn those_of(set: u8, is_chosen: impl Fn(u8) -> bool) -> u8 {
    members_of(set).filter(|node| is_chosen(*node)).map(bit).sum()
}

fn subsets_of(set: u8) -> impl Iterator<Item = u8> {
    (0..=set).filter(move |subset| subset & !set == 0)
}

impl State {
    fn stored_by(&self, node: u8) -> usize {
        self.stored[usize::from(node)]
    }

    fn applied_by(&self, node: u8) -> usize {
        self.applied[usize::from(node)]
    }

    fn voters_of(&self, node: u8) -> u8 {
        self.history[self.applied_by(node)]
    }

    fn newest_voters_among(&self, nodes: u8) -> u8 {
        self.history[members_of(nodes).map(|node| self.applied_by(node)).max().unwrap_or(0)]
    }

    fn is_committed(&self, change: usize) -> bool {
        let holders = those_of(u8::MAX, |node| self.stored_by(node) >= change);
        change == 0 || is_majority(holders, self.history[change - 1])
    }

    /// Whether Raft elects a leader if just these nodes vote.
    fn can_elect(&self, nodes: u8) -> bool {
        members_of(nodes).any(|candidate| {
            let votes = those_of(nodes, |node| self.stored_by(node) <= self.stored_by(candidate));
            let voters = self.voters_of(candidate);
            voters & bit(candidate) != 0 && is_majority(votes, voters)
        })
    }
}

pub type StartedVoter = ProtocolModel<Scope, Rule>;

impl StartedVoter {
    fn ends_waiting(&self, state: &State, node: u8, running: u8, active: u8) -> bool {
        let known = state.history[..=state.stored_by(node)]
            .iter()
            .fold(bit(node), |all, voters| all | voters);
        let heard = if self.on(Rule::NewerMembersHeard) { running } else { running & known };
        let (own, newest) = (state.voters_of(node), state.newest_voters_among(heard));
        let may_campaign = |peer| state.voters_of(peer) & bit(peer) != 0;
        let others = those_of(active & heard, |peer| {
            may_campaign(peer) || !self.on(Rule::OnlyCandidatesCount)
        });
        let can_others_elect = if !self.on(Rule::OthersVotersElect) {
            is_majority(others, own)
        } else if !self.on(Rule::EachPeersVoters) {
            is_majority(others, newest)
        } else {
            others != 0 && members_of(others).all(|peer| is_majority(others, state.voters_of(peer)))
        };
        is_majority(heard, if self.on(Rule::NewestMajority) { newest } else { own })
            && !can_others_elect
    }

    /// Whether these nodes could elect a leader that decides something, but may wait for each other instead.
    fn may_deadlock(&self, state: &State, running: u8) -> bool {
        let is_stuck = |active| {
            !state.can_elect(active)
                && !members_of(running & !active)
                    .any(|node| self.ends_waiting(state, node, running, active))
        };
        state.can_elect(running)
            && is_majority(running, state.newest_voters_among(running))
            && subsets_of(running).any(is_stuck)
    }
}

impl Model for StartedVoter {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let with_founders = |count| State { history: vec![bit(count) - 1], ..State::default() };
        (1..=self.scope.nodes).map(with_founders).collect()
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let last = state.history.len() - 1;
        let may_propose = last < self.scope.changes && state.applied.contains(&last);
        for node in 0..self.scope.nodes {
            // A member gets a vote only when it has applied the earlier changes.
            let may_change = state.history[last] & bit(node) != 0 || state.applied_by(node) == last;
            if may_propose && may_change && state.history[last] != bit(node) {
                steps.push(Step::Propose(node));
            }
            if state.stored_by(node) < last {
                steps.push(Step::Store(node));
            }
            if state.applied_by(node) < state.stored_by(node)
                && state.is_committed(state.stored_by(node))
            {
                steps.push(Step::Apply(node));
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Propose(node) => state.history.push(before.history.last()? ^ bit(node)),
            Step::Store(node) => {
                state.applied[usize::from(node)] = before.stored_by(node);
                state.stored[usize::from(node)] += 1;
            }
            Step::Apply(node) => state.applied[usize::from(node)] += 1,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("MajorityElects", |model: &Self, state: &State| {
                !subsets_of(bit(model.scope.nodes) - 1)
                    .any(|running| model.may_deadlock(state, running))
            }),
            Property::sometimes("a founder misses all changes", |model: &Self, state: &State| {
                state.stored_by(0) == 0 && state.applied.contains(&model.scope.changes)
            }),
        ]
    }
}

impl TraceableModel for StartedVoter {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        let stuck = subsets_of(bit(self.scope.nodes) - 1)
            .find(|running| self.may_deadlock(state, *running));
        format!("{state:?} {step:?}, running in a deadlock: {stuck:?}")
    }
}
