//! One client of a proxy commits in turns and reads snapshots, while others change the same objects.
//!
//! * The log is the master's. A new master may have lost its uncommitted end, and forgets the turn.
//! * The proxy sees a part of the committed log. The answer that grants a turn may arrive at any later time.
//! * The client uses all that it has in its cache at a commit, and writes an object that nobody else uses.
//! * A version of an object is the position of the transaction that has stored it.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel, bit};

const OBJECTS: u8 = 2;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// During a turn, the master appends nothing that changes the client's cache.
    TurnHoldsCommits,
    /// A turn names all changes after the proxy's position, not only the uncommitted ones.
    TailBeginsAtProxy,
    /// The master counts a tail as told only if its log has the tail's last transaction.
    TailIsVerified,
    /// The objects of a tail stay invalid unless the commit is stored.
    TailStaysInvalid,
    /// The client's own commit becomes its snapshot.
    SnapshotFollowsCommit,
    /// An object stays invalid when its earlier version is loaded.
    EarlierVersionStaysInvalid,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub transactions: usize,
    pub failovers: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    OthersChange(u8),
    CommitNext,
    FeedNext,
    Failover,
    TurnExpires,
    Load(u8),
    Sync,
    AskForTurn,
    GrantTurn,
    AnswerC,
    CheckData,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Transaction {
    epoch: u8,
    /// The set of shared objects that it changes. The client's own transactions change none.
    objects: u8,
}

/// The end of the master's log when it granted the turn, and the set of objects that the answer names.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Tail {
    epoch: u8,
    end: usize,
    objects: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Commit {
    #[default]
    None,
    Asked {
        position: usize,
    },
    Granted(Tail),
    Told {
        base: usize,
        tail: Tail,
    },
    Appended {
        position: usize,
        tail: Tail,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    log: Vec<Transaction>,
    epoch: u8,
    committed: usize,
    has_turn: bool,
    /// How many transactions the proxy has seen.
    visible: usize,
    /// The set of objects whose changes the client has not been told of.
    invalid: u8,
    snapshot: usize,
    /// The client knows the state at this position, from a sync or its own commit.
    known: usize,
    cache: [Option<usize>; OBJECTS as usize],
    commit: Commit,
    has_stored_stale_read: bool,
    was_refused_in_turn: bool,
}

impl State {
    fn version(&self, object: u8, position: usize) -> usize {
        let changes = |transaction: &Transaction| transaction.objects & bit(object) != 0;
        self.log[..position].iter().rposition(changes).map_or(0, |index| index + 1)
    }

    fn changed_after(&self, position: usize) -> u8 {
        self.log[position..].iter().fold(0, |objects, transaction| objects | transaction.objects)
    }

    fn cached(&self) -> u8 {
        (0..OBJECTS).filter(|object| self.cache[usize::from(*object)].is_some()).map(bit).sum()
    }

    fn cache_is_state_at(&self, position: usize) -> bool {
        (0..OBJECTS).all(|object| {
            self.cache[usize::from(object)].is_none_or(|has| has == self.version(object, position))
        })
    }

    /// Tells the client of the invalid objects, and of those in the set `also`.
    fn tell(&mut self, also: u8) {
        let objects = std::mem::take(&mut self.invalid) | also;
        for object in (0..OBJECTS).filter(|object| objects & bit(*object) != 0) {
            self.cache[usize::from(object)] = None;
        }
        self.snapshot = self.visible;
        self.known = self.visible;
    }
}

pub type Turns = ProtocolModel<Scope, Rule>;

impl Turns {
    fn feed_next(&self, state: &mut State) {
        let objects = state.log[state.visible].objects;
        state.visible += 1;
        state.invalid |= objects;
        if let Commit::Told { tail, .. } = state.commit
            && !self.on(Rule::TailStaysInvalid)
            && state.visible <= tail.end
        {
            state.invalid &= !objects;
        }
        if let Commit::Appended { position, tail } = state.commit
            && position == state.visible
        {
            state.commit = Commit::None;
            state.invalid &= !tail.objects;
            state.known = position;
            if self.on(Rule::SnapshotFollowsCommit) {
                state.snapshot = position;
            }
        }
    }

    fn load(&self, object: u8, state: &mut State) {
        let is_changed = state.invalid & bit(object) != 0;
        let position = if is_changed { state.snapshot } else { state.visible };
        state.cache[usize::from(object)] = Some(state.version(object, position));
        if !self.on(Rule::EarlierVersionStaysInvalid) {
            state.invalid &= !bit(object);
        }
    }

    fn check_data(&self, base: usize, tail: Tail, state: &mut State) {
        let last = tail.end.checked_sub(1).and_then(|index| state.log.get(index));
        let is_told =
            last.is_some_and(|last| last.epoch == tail.epoch || !self.on(Rule::TailIsVerified));
        let base = if is_told { base.max(tail.end) } else { base };
        let had_turn = std::mem::take(&mut state.has_turn);
        if state.changed_after(base) & state.cached() != 0 {
            state.was_refused_in_turn |= had_turn;
            state.commit = Commit::None;
            return;
        }
        state.has_stored_stale_read |= !state.cache_is_state_at(state.log.len());
        state.log.push(Transaction { epoch: state.epoch, objects: 0 });
        state.commit = Commit::Appended { position: state.log.len(), tail };
    }
}

impl Model for Turns {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let has_space = state.log.len() < self.scope.transactions;
        let protected =
            if state.has_turn && self.on(Rule::TurnHoldsCommits) { state.cached() } else { 0 };
        for object in 0..OBJECTS {
            if has_space && protected & bit(object) == 0 {
                steps.push(Step::OthersChange(object));
            }
            if state.commit == Commit::None && state.cached() & bit(object) == 0 {
                steps.push(Step::Load(object));
            }
        }
        let possible = [
            (Step::CommitNext, state.committed < state.log.len()),
            (Step::FeedNext, state.visible < state.committed),
            (Step::Failover, state.epoch < self.scope.failovers),
            (Step::TurnExpires, state.has_turn),
            (Step::Sync, state.commit == Commit::None),
            (Step::AskForTurn, state.commit == Commit::None),
            (Step::GrantTurn, matches!(state.commit, Commit::Asked { .. })),
            (Step::AnswerC, matches!(state.commit, Commit::Granted(_))),
            (Step::CheckData, has_space && matches!(state.commit, Commit::Told { .. })),
        ];
        steps.extend(possible.iter().filter(|(_, is_possible)| *is_possible).map(|(step, _)| step));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match (step, state.commit) {
            (Step::OthersChange(object), _) => {
                state.log.push(Transaction { epoch: state.epoch, objects: bit(object) });
            }
            (Step::CommitNext, _) => state.committed += 1,
            (Step::FeedNext, _) => self.feed_next(&mut state),
            (Step::Failover, commit) => {
                state.log.truncate(state.committed);
                state.epoch += 1;
                state.has_turn = false;
                if matches!(commit, Commit::Appended { position, .. } if position > state.committed)
                {
                    state.commit = Commit::None;
                }
            }
            (Step::TurnExpires, _) => state.has_turn = false,
            (Step::Load(object), _) => self.load(object, &mut state),
            (Step::Sync, _) => state.tell(0),
            (Step::AskForTurn, _) => state.commit = Commit::Asked { position: state.visible },
            (Step::GrantTurn, Commit::Asked { position }) => {
                let from =
                    if self.on(Rule::TailBeginsAtProxy) { position } else { state.committed };
                state.has_turn = true;
                state.commit = Commit::Granted(Tail {
                    epoch: state.log.last().map_or(0, |last| last.epoch),
                    end: state.log.len(),
                    objects: state.changed_after(from),
                });
            }
            (Step::AnswerC, Commit::Granted(tail)) => {
                state.tell(tail.objects);
                state.commit = Commit::Told { base: state.visible, tail };
            }
            (Step::CheckData, Commit::Told { base, tail }) => {
                self.check_data(base, tail, &mut state)
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("StaleRead", |_, state: &State| !state.has_stored_stale_read),
            Property::always("Snapshot", |_, state: &State| state.cache_is_state_at(state.known)),
            Property::always("TurnIsExact", |_, state: &State| !state.was_refused_in_turn),
        ]
    }
}

impl TraceableModel for Turns {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
