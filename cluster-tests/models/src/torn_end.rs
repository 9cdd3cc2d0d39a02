//! Elections after power failures that leave holes in unsynced transactions, while damage can look the same.
//!
//! * Only epoch 0 has transactions of clients. Later epochs write only their epoch start, and so commit their floor.
//! * A start cuts the file at the hole. The node is *torn* if the hole is behind its note of the synced offset, and
//!   *damaged* otherwise. A damaged node may know its bound.
//! * A power failure may tear any number of files, any number of times. Zeros may replace synced data in any number of
//!   files too. But only a minority has also lost the note of that data: nothing could tell that from a torn end.
//! * Any voter may fetch the floor, not only the elected one. A report may be used after its node has crashed again.
//! * Nodes are interchangeable, so states are sorted.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel, bit};

const NODES_MAX: usize = 5;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A torn voter can count in an election, with what is left of its file.
    TornCounts,
    /// It counts only if every voter has reported. Without this, a majority is enough.
    EveryVoterReports,
    /// It counts only if no damaged voter may have acknowledged more than the floor.
    BoundsHeld,
    /// A hole before the noted offset is damage.
    NoteShowsDamage,
    /// A damaged node does not become a torn one by another power failure.
    DamageRemembered,
    /// A torn node counts like an undamaged one only when it has the floor, not when the election has counted it.
    FloorEndsRecovery,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: usize,
    pub writes: u8,
    pub elections: u8,
    /// How often zeros replace synced data.
    pub damages: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Write(usize),
    /// The node syncs its file, notes that, and acknowledges.
    Sync(usize),
    /// The power fails, and the file has a hole after so many transactions, which include all synced ones.
    Tear {
        node: usize,
        kept: u8,
    },
    /// The node starts with zeros in synced data.
    Zero {
        node: usize,
        kept: u8,
        is_noted: bool,
        has_bound: bool,
    },
    Fence,
    Report(usize),
    Elect(Tip),
    FetchFloor(usize),
    /// The node stores and acknowledges the epoch start.
    StartEpoch(usize),
}

/// Ordered as elections compare positions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Tip {
    epoch: u8,
    transactions: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
enum Condition {
    #[default]
    Whole,
    Torn,
    Damaged {
        bound: Option<Tip>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Voter {
    promised: u8,
    /// What is durable.
    tip: Tip,
    unsynced: u8,
    condition: Condition,
    /// The newest acknowledgement. It counts even when the node no longer has that data.
    acknowledged: Tip,
    report: Option<(Condition, Tip)>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    voters: [Voter; NODES_MAX],
    fenced: u8,
    /// The floor of the fenced epoch, once its master is elected.
    floor: Option<Tip>,
    /// How many transactions a majority has acknowledged in one epoch.
    committed: u8,
    damages: u8,
    unnoted_damages: u8,
}

pub type TornEnd = ProtocolModel<Scope, Rule>;

impl TornEnd {
    fn voters<'a>(&self, state: &'a State) -> &'a [Voter] {
        &state.voters[..self.scope.nodes]
    }

    fn majority(&self) -> usize {
        self.scope.nodes / 2 + 1
    }

    /// The floor that the reports of this set of voters prove, if any.
    fn floor_of(&self, state: &State, set: u8) -> Option<Tip> {
        let chosen = (0..).zip(self.voters(state)).filter(|(node, _)| set & bit(*node) != 0);
        let reports: Vec<_> = chosen.map(|(_, voter)| voter.report).collect::<Option<_>>()?;
        let has_all = reports.len() == self.scope.nodes || !self.on(Rule::EveryVoterReports);
        let counts = |condition: Condition| match condition {
            Condition::Whole => true,
            Condition::Torn => has_all && self.on(Rule::TornCounts),
            Condition::Damaged { .. } => false,
        };
        let counted = || reports.iter().filter(|(condition, _)| counts(*condition));
        let floor = counted().map(|(_, tip)| *tip).max()?;
        let is_held = |(condition, _): &(Condition, Tip)| match condition {
            Condition::Damaged { bound } => bound.is_some_and(|bound| bound <= floor),
            Condition::Whole | Condition::Torn => true,
        };
        let are_held = reports.iter().all(is_held) || !self.on(Rule::BoundsHeld);
        (counted().count() >= self.majority() && are_held).then_some(floor)
    }

    fn floors(&self, state: &State) -> impl Iterator<Item = Tip> {
        (1..bit(self.scope.nodes as u8)).filter_map(move |set| self.floor_of(state, set))
    }

    fn of_a_disk(&self, state: &State, node: usize, steps: &mut Vec<Step>) {
        let Voter { tip, unsynced, .. } = state.voters[node];
        let synced = tip.transactions;
        steps.extend((synced..=synced + unsynced).map(|kept| Step::Tear { node, kept }));
        if state.damages == self.scope.damages {
            return;
        }
        for kept in 0..synced {
            let zero = |is_noted, has_bound| Step::Zero { node, kept, is_noted, has_bound };
            steps.extend([zero(true, false), zero(true, true)]);
            if usize::from(state.unnoted_damages) + self.majority() < self.scope.nodes {
                steps.push(zero(false, false));
            }
        }
    }

    /// A start finds a hole, and cuts the file to `tip`.
    fn cut(&self, voter: &mut Voter, tip: Tip, found: Condition) {
        voter.condition = match (voter.condition, found) {
            (Condition::Damaged { .. }, Condition::Torn) if !self.on(Rule::DamageRemembered) => {
                found
            }
            (earlier @ Condition::Damaged { .. }, _) => earlier,
            // The file that the node has cut before may have gone further.
            (Condition::Torn, Condition::Damaged { .. }) => Condition::Damaged { bound: None },
            _ => found,
        };
        (voter.tip, voter.unsynced) = (tip, 0);
    }

    fn commit(&self, state: &mut State, epoch: u8) {
        let acknowledged = self.voters(state).iter().map(|voter| voter.acknowledged);
        let mut counts = Vec::from_iter(
            acknowledged.filter(|tip| tip.epoch == epoch).map(|tip| tip.transactions),
        );
        counts.sort_unstable();
        let on_majority = counts.iter().nth_back(self.majority() - 1);
        state.committed = state.committed.max(on_majority.copied().unwrap_or(0));
    }

    fn elect(&self, state: &mut State, floor: Tip) {
        state.floor = Some(floor);
        for voter in &mut state.voters {
            let was_counted = voter.report.take().is_some() && voter.condition == Condition::Torn;
            if was_counted && !self.on(Rule::FloorEndsRecovery) {
                voter.condition = Condition::Whole;
            }
        }
    }
}

impl Voter {
    fn sync(&mut self) {
        self.tip.transactions += std::mem::take(&mut self.unsynced);
    }
}

impl Model for TornEnd {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let is_electing = state.fenced > 0 && state.floor.is_none();
        if is_electing {
            steps.extend(self.floors(state).map(Step::Elect));
        } else if state.fenced < self.scope.elections {
            steps.push(Step::Fence);
        }
        for (node, voter) in self.voters(state).iter().enumerate() {
            if voter.promised == 0 && voter.tip.transactions + voter.unsynced < self.scope.writes {
                steps.push(Step::Write(node));
            }
            if voter.unsynced > 0 {
                steps.push(Step::Sync(node));
            }
            if is_electing {
                steps.push(Step::Report(node));
            }
            if let Some(floor) = state.floor {
                steps.extend((voter.tip <= floor).then_some(Step::FetchFloor(node)));
                steps.push(Step::StartEpoch(node));
            }
            self.of_a_disk(state, node, steps);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Write(node) => state.voters[node].unsynced += 1,
            Step::Sync(node) => {
                let voter = &mut state.voters[node];
                voter.sync();
                if voter.condition == Condition::Whole {
                    voter.acknowledged = voter.tip;
                    self.commit(&mut state, 0);
                }
            }
            Step::Tear { node, kept } => {
                let tip = Tip { transactions: kept, ..state.voters[node].tip };
                self.cut(&mut state.voters[node], tip, Condition::Torn);
            }
            Step::Zero { node, kept, is_noted, has_bound } => {
                state.damages += 1;
                state.unnoted_damages += u8::from(!is_noted);
                let found = if is_noted && self.on(Rule::NoteShowsDamage) {
                    Condition::Damaged { bound: has_bound.then_some(state.voters[node].tip) }
                } else {
                    Condition::Torn
                };
                self.cut(&mut state.voters[node], Tip { epoch: 0, transactions: kept }, found);
            }
            Step::Fence => (state.fenced, state.floor) = (state.fenced + 1, None),
            Step::Report(node) => {
                let voter = &mut state.voters[node];
                voter.sync();
                voter.promised = state.fenced;
                voter.report = Some((voter.condition, voter.tip));
            }
            Step::Elect(floor) => self.elect(&mut state, floor),
            Step::FetchFloor(node) | Step::StartEpoch(node) => {
                let voter = &mut state.voters[node];
                (voter.tip, voter.unsynced) = (state.floor?, 0);
                (voter.promised, voter.condition) = (state.fenced, Condition::Whole);
                if step == Step::StartEpoch(node) {
                    voter.tip.epoch = state.fenced;
                    voter.acknowledged = voter.tip;
                    self.commit(&mut state, before.fenced);
                }
            }
        }
        state.voters[..self.scope.nodes].sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("LeaderCompleteness", |_, state: &State| {
                state.floor.is_none_or(|floor| floor.transactions >= state.committed)
            }),
            Property::always("PowerFailureHeals", |model: &Self, state: &State| {
                let have_all_reported =
                    model.voters(state).iter().all(|voter| voter.report.is_some());
                state.damages > 0 || !have_all_reported || model.floors(state).next().is_some()
            }),
            Property::sometimes(
                "a commit survives in torn files",
                |model: &Self, state: &State| {
                    let is_torn = |voter: &Voter| voter.condition == Condition::Torn;
                    state.floor.is_some()
                        && state.committed > 0
                        && model.voters(state).iter().all(is_torn)
                },
            ),
        ]
    }
}

impl TraceableModel for TornEnd {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
