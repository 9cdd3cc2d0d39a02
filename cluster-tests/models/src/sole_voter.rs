//! Raft's only voter leads a learner, and crashes.
//!
//! * The voter wins its election at once, with its new term only in memory. One write stores the term and the log.
//! * An entry is committed when the voter has stored it.
//! * A message carries the whole log. The learner keeps an entry that has the same index and term, as Raft does.
//! * Messages arrive at once or never: a late one has an older term, or repeats a part of a later one.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A leader sends nothing before its term is stored.
    TermStoredFirst,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub terms: u8,
    pub entries: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Campaign,
    Propose(u8),
    Store,
    Send,
    Crash,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Entry {
    term: u8,
    command: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Log {
    term: u8,
    entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    leads: bool,
    memory: Log,
    disk: Log,
    learned: Vec<Entry>,
    learner_commit: usize,
}

pub type SoleVoter = ProtocolModel<Scope, Rule>;

impl Model for SoleVoter {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if !state.leads {
            return steps.extend((state.memory.term < self.scope.terms).then_some(Step::Campaign));
        }
        steps.extend([Step::Store, Step::Crash]);
        if state.memory.entries.len() < self.scope.entries {
            steps.extend([Step::Propose(0), Step::Propose(1)]);
        }
        if state.disk.term == state.memory.term || !self.on(Rule::TermStoredFirst) {
            steps.push(Step::Send);
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Campaign => {
                state.leads = true;
                state.memory.term += 1;
            }
            Step::Propose(command) => {
                state.memory.entries.push(Entry { term: before.memory.term, command })
            }
            Step::Store => state.disk = before.memory.clone(),
            Step::Send => {
                for (index, entry) in before.memory.entries.iter().enumerate() {
                    if state.learned.get(index).is_none_or(|own| own.term != entry.term) {
                        state.learned.truncate(index);
                        state.learned.push(*entry);
                    }
                }
                state.learner_commit = before.disk.entries.len();
            }
            Step::Crash => {
                state.leads = false;
                state.memory = before.disk.clone();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("RaftLogAgreed", |_, state: &State| {
                state.disk.entries.starts_with(&state.learned[..state.learner_commit])
            }),
            Property::sometimes("the learner has what the voter has lost", |_, state: &State| {
                state.learned.len() > state.memory.entries.len()
            }),
        ]
    }
}

impl TraceableModel for SoleVoter {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
