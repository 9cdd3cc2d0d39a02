//! A client's sync, for which a proxy or a slave itself collects the confirmations that the master is current.
//!
//! * There is one history, and an open master has all of it that is acknowledged: `election` shows that.
//! * An answer arrives as soon as it is sent. A delay changes nothing, since the reader may finish at any later time.
//! * A node may never answer. That covers lost messages, and nodes of a version that does not know the question.
//! * A slave whose own request carries its confirmation is modelled as the first node that answers.
//! * Node 3 begins as a learner or a witness. Each election may add or remove one voter.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};
use crate::is_majority;

const NODES: usize = 4;
const EPOCHS: usize = 3;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Only answers to questions that were sent after the sync arrived count.
    FreshAnswers,
    /// Only a serving master answers with its position.
    MasterOpen,
    /// A node confirms only the epoch that it has promised last.
    SameEpoch,
    /// A node whose promise is uncertain for this reason confirms nothing.
    Excluded(StalePromiseReason),
    /// Learners and witnesses do not count.
    OnlyVoters,
    /// The confirming voters are a majority.
    Majority,
    /// The sync is answered only when the reader's feed has the master's position.
    FeedAwaited,
}

/// Why the promise on a node's disk may be older than a promise that the node has given.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum StalePromiseReason {
    Unproved,
    Quarantined,
    Accused,
    /// The process runs on a replaced disk, which the master does not list.
    Replaced,
}

const DOUBTS: [StalePromiseReason; 4] = [
    StalePromiseReason::Unproved,
    StalePromiseReason::Quarantined,
    StalePromiseReason::Accused,
    StalePromiseReason::Replaced,
];

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub epochs: u8,
    pub syncs: u8,
    /// How many disks may forget their promises.
    pub resets: u8,
    pub changes_voters: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    AnsweredByNewMaster,
    AnsweredByReplacedMaster,
    NewVoterCounted,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Promise(usize),
    Elect { node: usize, voters: u8 },
    Open,
    Commit { epoch: u8 },
    Reset(usize, StalePromiseReason),
    Begin { epoch: u8 },
    Answer(usize),
    Feed,
    Finish,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Master {
    node: usize,
    /// The voters of this epoch, one bit each.
    voters: u8,
    is_open: bool,
    committed: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Round {
    epoch: u8,
    /// What was acknowledged when the sync arrived.
    floor: u8,
    /// The nodes that have confirmed, one bit each.
    confirmed_by: u8,
    /// The master's answer.
    position: Option<Master>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// By node: the promised epoch. Epochs count from 0.
    promised: [u8; NODES],
    doubts: [Option<StalePromiseReason>; NODES],
    masters: [Option<Master>; EPOCHS],
    /// The newest epoch that has a master.
    elected: u8,
    acknowledged: u8,
    feed: u8,
    round: Round,
    is_asking: bool,
    syncs: u8,
    has_stale_read: bool,
}

impl State {
    /// Whether a majority of these voters has promised exactly this epoch and is sure of its promise.
    fn have_promised(&self, voters: u8, epoch: u8) -> bool {
        let counts = |node: &usize| self.promised[*node] == epoch && self.doubts[*node].is_none();
        is_majority((0..NODES).filter(counts).map(|node| 1 << node).sum(), voters)
    }

    /// The master of this epoch, if its process still has that role.
    fn master(&self, epoch: u8) -> Option<Master> {
        let master = self.masters[usize::from(epoch)]?;
        (self.promised[master.node] == epoch && self.doubts[master.node].is_none())
            .then_some(master)
    }
}

pub type Syncs = ProtocolModel<Scope, Rule, CoveragePoint>;

impl Syncs {
    fn elections(&self, state: &State, steps: &mut Vec<Step>) {
        let (next, newest) = (state.elected + 1, state.masters[usize::from(state.elected)]);
        let newest = newest.expect("it was elected");
        if !newest.is_open && state.have_promised(newest.voters, state.elected) {
            steps.push(Step::Open);
        }
        let is_behind = |node: &usize| state.promised[*node] < next.min(self.scope.epochs - 1);
        steps.extend((0..NODES).filter(is_behind).map(Step::Promise));
        if !newest.is_open || next >= self.scope.epochs || !state.have_promised(newest.voters, next)
        {
            return;
        }
        let changes = (0..NODES).filter(|_| self.scope.changes_voters).map(|node| 1 << node);
        for voters in changes.chain([0]).map(|change| newest.voters ^ change) {
            let may_win = |node: &usize| voters & 1 << node != 0 && state.promised[*node] == next;
            steps.extend((0..NODES).filter(may_win).map(|node| Step::Elect { node, voters }));
        }
    }

    fn confirms(&self, state: &State, node: usize) -> bool {
        let is_sure = state.doubts[node].is_none_or(|doubt| !self.on(Rule::Excluded(doubt)));
        is_sure && (state.promised[node] == state.round.epoch || !self.on(Rule::SameEpoch))
    }

    fn can_finish(&self, state: &State) -> bool {
        let Round { confirmed_by, position: Some(position), .. } = state.round else {
            return false;
        };
        let counted =
            if self.on(Rule::OnlyVoters) { confirmed_by & position.voters } else { confirmed_by };
        (2 * counted.count_ones() > position.voters.count_ones() || !self.on(Rule::Majority))
            && (state.feed >= position.committed || !self.on(Rule::FeedAwaited))
    }

    fn finish(&self, state: &mut State) {
        let Round { epoch, floor, confirmed_by, position } = state.round;
        state.has_stale_read |= state.feed < floor;
        state.is_asking = false;
        if epoch > 0 {
            self.saw(CoveragePoint::AnsweredByNewMaster);
        }
        if epoch < state.elected {
            self.saw(CoveragePoint::AnsweredByReplacedMaster);
        }
        if position.is_some_and(|master| confirmed_by & master.voters & 1 << 3 != 0) {
            self.saw(CoveragePoint::NewVoterCounted);
        }
        if self.on(Rule::FreshAnswers) {
            state.round = Round::default();
        }
    }
}

impl Model for Syncs {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let first = Master { node: 0, voters: 0b0111, is_open: true, committed: 0 };
        vec![State { masters: [Some(first), None, None], ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.elections(state, steps);
        for epoch in 0..=state.elected {
            let can_commit =
                |master: Master| master.is_open && state.have_promised(master.voters, epoch);
            if state.acknowledged == 0 && state.master(epoch).is_some_and(can_commit) {
                steps.push(Step::Commit { epoch });
            }
            if !state.is_asking && state.syncs < self.scope.syncs {
                steps.push(Step::Begin { epoch });
            }
        }
        if state.doubts.iter().flatten().count() < self.scope.resets.into() {
            for node in (0..NODES).filter(|node| state.promised[*node] > 0) {
                steps.extend(DOUBTS.map(|doubt| Step::Reset(node, doubt)));
            }
        }
        if state.feed < state.acknowledged {
            steps.push(Step::Feed);
        }
        if state.is_asking {
            steps.extend((0..NODES).filter(|node| self.confirms(state, *node)).map(Step::Answer));
            steps.extend(self.can_finish(state).then_some(Step::Finish));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Promise(node) => state.promised[node] += 1,
            Step::Elect { node, voters } => {
                state.elected += 1;
                state.masters[usize::from(state.elected)] =
                    Some(Master { node, voters, is_open: false, committed: 0 });
            }
            Step::Open => {
                let master = state.masters[usize::from(state.elected)].as_mut()?;
                (master.is_open, master.committed) = (true, state.acknowledged);
            }
            Step::Commit { epoch } => {
                state.acknowledged += 1;
                state.masters[usize::from(epoch)].as_mut()?.committed = state.acknowledged;
            }
            Step::Reset(node, doubt) => {
                (state.promised[node], state.doubts[node]) = (0, Some(doubt))
            }
            Step::Begin { epoch } => {
                (state.round.epoch, state.round.floor) = (epoch, state.acknowledged);
                (state.is_asking, state.syncs) = (true, state.syncs + 1);
            }
            Step::Answer(node) => {
                state.round.confirmed_by |= 1 << node;
                let answers = |master: &Master| {
                    master.node == node && (master.is_open || !self.on(Rule::MasterOpen))
                };
                state.round.position =
                    state.master(state.round.epoch).filter(answers).or(state.round.position);
            }
            Step::Feed => state.feed += 1,
            Step::Finish => self.finish(&mut state),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("FreshRead", |_, state: &State| !state.has_stale_read)]
    }
}

impl TraceableModel for Syncs {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
