//! Three clients of the only node commit once each, with attempt turns and commit turns.
//!
//! * Two clients starve, and take an attempt turn. What they have had conflicts over need not be what they write.
//! * No turn expires: the clients are prompt, and their turns long enough. So a wait in a circle never ends.
//! * A client uses only the object that it writes, but may have the other one in its cache.
//! * Under a memory limit, there is room for the data of one commit at a time.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

const CLIENTS: usize = 3;
const BOTH_OBJECTS: u8 = 0b11;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A commit turn begins beside attempt turns.
    CommitTurnBeginsAtOnce,
    /// A client with an attempt turn takes a commit turn too.
    HolderTakesCommitTurn,
    /// A commit that an attempt turn holds back gives up its commit turn.
    HeldCommitEndsItsTurn,
    /// An attempt turn does not begin beside that of a rival.
    RivalsTakeTurns,
    /// An attempt turn does not hold back the commit of an older one.
    OlderTurnWins,
    /// A commit that an attempt turn holds back is refused if the client of an attempt turn needs its room.
    HeldCommitGivesUpRoom,
    /// A commit turn ends if its client needs the room of a commit that is held back.
    CommitTurnEndsWithoutRoom,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Phase {
    AsksForAttemptTurn,
    Works,
    AsksForCommitTurn,
    /// The client was told of all changes, and its data is on the way.
    Sends,
    Held,
    Stored,
    /// The client has found a conflict itself.
    Aborted,
    Refused,
}

/// The fields that hold objects are sets.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Client {
    cached: u8,
    written: u8,
    /// None: the client does not starve.
    contested: Option<u8>,
    phase: Phase,
    /// What has changed since the client was last told.
    changed: u8,
    /// The commit has been without its commit turn, because it was held or lacked room.
    was_held: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    clients: [Client; CLIENTS],
    /// The clients with attempt turns, the oldest first.
    attempt_turns: Vec<usize>,
    commit_turn: Option<usize>,
    has_memory_limit: bool,
}

pub type TurnQueue = ProtocolModel<(), Rule>;

/// All clients that starve, or all that do not.
fn possible_clients(starves: bool) -> Vec<Client> {
    let mut clients = Vec::new();
    for (written, cached) in [(1, 1), (1, BOTH_OBJECTS), (2, 2), (2, BOTH_OBJECTS)] {
        let phase = if starves { Phase::AsksForAttemptTurn } else { Phase::Works };
        let client =
            |contested| Client { cached, written, contested, phase, changed: 0, was_held: false };
        if starves {
            clients.extend([Some(0), Some(written)].map(client));
        } else {
            clients.push(client(None));
        }
    }
    clients
}

impl TurnQueue {
    fn is_held_by_attempt(&self, who: usize, state: &State) -> bool {
        let holders = state.attempt_turns.iter().copied();
        let mut holders = holders.take_while(|it| *it != who || !self.on(Rule::OlderTurnWins));
        holders.any(|it| it != who && state.clients[it].cached & state.clients[who].written != 0)
    }

    fn is_held(&self, who: usize, state: &State) -> bool {
        let other = state.commit_turn.filter(|it| *it != who).map(|it| state.clients[it].cached);
        self.is_held_by_attempt(who, state) || other.unwrap_or(0) & state.clients[who].written != 0
    }

    fn must_give_up_room(&self, who: usize, state: &State) -> bool {
        self.on(Rule::HeldCommitGivesUpRoom)
            && self.is_held_by_attempt(who, state)
            && state.attempt_turns.iter().any(|it| state.lacks_room(*it))
    }

    fn has_running_rival(&self, who: usize, state: &State) -> bool {
        let threatens = |writer: usize, reader: usize| {
            state.clients[writer].contested.unwrap_or(0) & state.clients[reader].cached != 0
        };
        let is_rival = |it: &usize| threatens(who, *it) || threatens(*it, who);
        self.on(Rule::RivalsTakeTurns) && state.attempt_turns.iter().any(is_rival)
    }

    /// Whether the client can take its next step.
    fn may_step(&self, who: usize, state: &State) -> bool {
        let are_turns_free = state.commit_turn.is_none();
        match state.clients[who].phase {
            Phase::AsksForAttemptTurn => are_turns_free && !self.has_running_rival(who, state),
            Phase::AsksForCommitTurn => {
                let is_alone = state.attempt_turns.iter().all(|it| *it == who);
                are_turns_free && (is_alone || self.on(Rule::CommitTurnBeginsAtOnce))
            }
            Phase::Held => !self.is_held(who, state) || self.must_give_up_room(who, state),
            Phase::Sends if state.lacks_room(who) => {
                state.commit_turn == Some(who) && self.on(Rule::CommitTurnEndsWithoutRoom)
            }
            Phase::Works | Phase::Sends => true,
            Phase::Stored | Phase::Aborted | Phase::Refused => false,
        }
    }
}

impl State {
    fn tell(&mut self, who: usize) {
        let client = &mut self.clients[who];
        let changed = std::mem::take(&mut client.changed);
        client.cached &= !changed;
        client.phase = Phase::Sends;
        if changed & client.written != 0 {
            self.end(who, Phase::Aborted);
        }
    }

    fn check_commit(&mut self, who: usize) {
        let Client { changed, cached, written, .. } = self.clients[who];
        if changed & cached != 0 {
            return self.end(who, Phase::Refused);
        }
        self.clients.iter_mut().for_each(|client| client.changed |= written);
        self.end(who, Phase::Stored);
    }

    fn end(&mut self, who: usize, outcome: Phase) {
        self.clients[who].phase = outcome;
        self.attempt_turns.retain(|it| *it != who);
        self.commit_turn.take_if(|it| *it == who);
    }

    fn lacks_room(&self, who: usize) -> bool {
        let is_room_taken = self.clients.iter().any(|client| client.phase == Phase::Held);
        self.has_memory_limit && is_room_taken && self.clients[who].phase == Phase::Sends
    }

    fn has_ended(&self, who: usize) -> bool {
        matches!(self.clients[who].phase, Phase::Stored | Phase::Aborted | Phase::Refused)
    }
}

impl Model for TurnQueue {
    type State = State;
    /// The client that takes its next step.
    type Action = usize;

    fn init_states(&self) -> Vec<State> {
        let mut states = Vec::new();
        for first in possible_clients(true) {
            for second in possible_clients(true) {
                for third in possible_clients(false) {
                    states.extend([false, true].map(|has_memory_limit| State {
                        clients: [first, second, third],
                        attempt_turns: Vec::new(),
                        commit_turn: None,
                        has_memory_limit,
                    }));
                }
            }
        }
        states
    }

    fn actions(&self, state: &State, steps: &mut Vec<usize>) {
        steps.extend((0..CLIENTS).filter(|who| self.may_step(*who, state)));
    }

    fn next_state(&self, before: &State, who: usize) -> Option<State> {
        let mut state = before.clone();
        match state.clients[who].phase {
            Phase::AsksForAttemptTurn => {
                state.attempt_turns.push(who);
                (state.clients[who].phase, state.clients[who].changed) = (Phase::Works, 0);
            }
            Phase::Works
                if state.attempt_turns.contains(&who) && !self.on(Rule::HolderTakesCommitTurn) =>
            {
                state.tell(who)
            }
            Phase::Works => state.clients[who].phase = Phase::AsksForCommitTurn,
            Phase::AsksForCommitTurn => {
                state.commit_turn = Some(who);
                state.tell(who);
            }
            Phase::Sends if state.lacks_room(who) => {
                (state.commit_turn, state.clients[who].was_held) = (None, true)
            }
            Phase::Held if self.is_held(who, &state) => state.end(who, Phase::Refused),
            Phase::Sends if self.is_held(who, &state) => {
                state.clients[who].was_held |= self.is_held_by_attempt(who, &state);
                state.clients[who].phase = Phase::Held;
                state.commit_turn.take_if(|it| *it == who && self.on(Rule::HeldCommitEndsItsTurn));
            }
            Phase::Sends | Phase::Held => state.check_commit(who),
            Phase::Stored | Phase::Aborted | Phase::Refused => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            // A commit turn lasts only while data is on its way.
            Property::always("OnlyRivalsWait", |model: &Self, state: &State| {
                let is_sending =
                    state.commit_turn.is_some_and(|it| state.clients[it].phase == Phase::Sends);
                let waits = |who: usize| {
                    state.clients[who].phase == Phase::AsksForCommitTurn
                        && !model.may_step(who, state)
                };
                is_sending || !(0..CLIENTS).any(waits)
            }),
            Property::always("TurnIsExact", |_, state: &State| {
                state.clients.iter().all(|client| client.phase != Phase::Refused || client.was_held)
            }),
            Property::always("NoDeadlock", |model: &Self, state: &State| {
                (0..CLIENTS).all(|who| state.has_ended(who))
                    || (0..CLIENTS).any(|who| model.may_step(who, state))
            }),
            // If the starving clients write what they have had conflicts over, both succeed.
            Property::always("NoneStarves", |_, state: &State| {
                let starving = &state.clients[..2];
                starving.iter().any(|client| client.contested != Some(client.written))
                    || starving
                        .iter()
                        .all(|client| !matches!(client.phase, Phase::Aborted | Phase::Refused))
            }),
        ]
    }
}

impl TraceableModel for TurnQueue {
    fn trace(&self, state: &State, step: Option<&usize>) -> String {
        format!("{state:?} {step:?}")
    }
}
