//! A master with the memory for one long commit asks for announced commits in turn.
//!
//! * Each sender has one commit. Its messages arrive in order, and so do the answers. It may repeat its announcement.
//! * A copy takes the master's memory from its sending until it is stored, or is recognised as a repetition.
//! * Elections and the time limit for a silent sender are left out: both end all claims of that sender.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The master asks for a commit only while no other one has the room.
    RoomAwaited,
    /// The room stays taken until the commit is stored.
    KeptUntilStored,
    /// An answer counts only if it is about the last announcement or copy.
    CopyCompared,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub senders: usize,
    /// So many messages of a sender, and answers to it, are on their way at most.
    pub messages: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    Announce(usize),
    MasterReads(usize),
    SenderReads(usize),
    Store(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Message {
    Announcement { copies: u8 },
    Copy,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Sender {
    copies: u8,
    to_master: Vec<Message>,
    /// Each repeats the number in its announcement.
    answers: Vec<u8>,
    has_arrived: bool,
    is_stored: bool,
}

impl Sender {
    fn copies_in_memory(&self) -> usize {
        let arriving = self.to_master.iter().filter(|message| **message == Message::Copy).count();
        arriving + usize::from(self.has_arrived && !self.is_stored)
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    senders: Vec<Sender>,
    room: Option<usize>,
}

pub type CommitRoom = ProtocolModel<Scope, Rule>;

impl Model for CommitRoom {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State { senders: vec![Sender::default(); self.scope.senders], room: None }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        for (index, sender) in state.senders.iter().enumerate() {
            let may_send = sender.to_master.len() + sender.answers.len() < self.scope.messages;
            steps.extend(may_send.then_some(Step::Announce(index)));
            steps.extend(sender.to_master.first().map(|_| Step::MasterReads(index)));
            steps.extend(sender.answers.first().map(|_| Step::SenderReads(index)));
            steps.extend((sender.has_arrived && !sender.is_stored).then_some(Step::Store(index)));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let (Step::Announce(index)
        | Step::MasterReads(index)
        | Step::SenderReads(index)
        | Step::Store(index)) = step;
        let sender = &mut state.senders[index];
        match step {
            Step::Announce(_) => {
                sender.to_master.push(Message::Announcement { copies: sender.copies })
            }
            Step::MasterReads(_) => match sender.to_master.remove(0) {
                _ if sender.has_arrived => {}
                Message::Copy => {
                    sender.has_arrived = true;
                    state.room.take_if(|_| !self.on(Rule::KeptUntilStored));
                }
                Message::Announcement { copies } => {
                    if *state.room.get_or_insert(index) == index || !self.on(Rule::RoomAwaited) {
                        sender.answers.push(copies);
                    }
                }
            },
            Step::SenderReads(_) => {
                if sender.answers.remove(0) == sender.copies || !self.on(Rule::CopyCompared) {
                    sender.copies += 1;
                    sender.to_master.push(Message::Copy);
                }
            }
            Step::Store(_) => {
                sender.is_stored = true;
                state.room.take_if(|holder| *holder == index);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("CommitsFitMemory", |_, state: &State| {
                state.senders.iter().map(Sender::copies_in_memory).sum::<usize>() <= 1
            }),
            Property::sometimes("all commits are stored", |_, state: &State| {
                state.senders.iter().all(|sender| sender.is_stored)
            }),
        ]
    }
}

impl TraceableModel for CommitRoom {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
