//! One epoch whose master may acknowledge commits alone, and what the replicated state says about their loss.
//!
//! * The commits are only counted: those that the master has acknowledged, and those that a majority has.
//! * The master learns the setting later than Raft. The leader's proposal may be applied at any later time.
//! * One election ends the epoch. It keeps all of the master's commits if it counts the master's report.
//! * A master that returns with its file reports what it cuts off before it is in sync.

use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// An election ends the doubt only if it counts the master's report.
    OnlyReportEndsDoubt,
    /// An election that counts that report does end it.
    ReportEndsDoubt,
    /// A node that is in sync on another disk shows nothing.
    NewDiskShowsNothing,
    /// A serving master shows its tail only when it knows the setting, and a majority has everything.
    MasterKnowsSetting,
    /// The leader's proposal names the last change of the setting.
    ProposalNamesSetting,
}

#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub commits: u8,
    pub setting_changes: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    ChangeSetting,
    LearnSetting,
    AcknowledgeAlone,
    Replicate,
    Elect { counts_master: bool },
    ReplaceDisk,
    Return,
    Propose,
    Apply,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Tail {
    #[default]
    Seen,
    Unseen,
    Gone,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// The changes of the setting in Raft, and at the master. After an odd number it is `local`.
    changes: u8,
    changes_at_master: u8,
    acknowledged: u8,
    on_majority: u8,
    is_over: bool,
    has_counted_master: bool,
    has_new_disk: bool,
    has_returned: bool,
    /// The number of changes that the leader knew when it proposed that the tail is seen.
    proposal: Option<u8>,
    tail: Tail,
    is_loss_counted: bool,
}

fn is_local(changes: u8) -> bool {
    changes % 2 == 1
}

pub type UnseenTail = ProtocolModel<Scope, Rule>;

impl UnseenTail {
    fn does_heartbeat_show_tail(&self, state: &State) -> bool {
        let knows_setting =
            state.changes_at_master == state.changes || !self.on(Rule::MasterKnowsSetting);
        let is_replicated =
            !is_local(state.changes) && knows_setting && state.acknowledged == state.on_majority;
        if state.is_over { state.has_returned } else { is_replicated }
    }
}

impl Model for UnseenTail {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let is_serving = !state.is_over && !state.has_new_disk;
        let may_acknowledge =
            is_local(state.changes_at_master) && state.acknowledged < self.scope.commits;
        let possible = [
            (Step::ChangeSetting, !state.is_over && state.changes < self.scope.setting_changes),
            (Step::LearnSetting, is_serving && state.changes_at_master < state.changes),
            (Step::AcknowledgeAlone, is_serving && may_acknowledge),
            (Step::Replicate, is_serving),
            (Step::Elect { counts_master: true }, is_serving),
            (Step::Elect { counts_master: false }, !state.is_over),
            (Step::ReplaceDisk, !state.has_new_disk),
            (Step::Return, state.is_over && !state.has_returned),
            (Step::Propose, state.tail == Tail::Unseen && self.does_heartbeat_show_tail(state)),
            (Step::Apply, state.proposal.is_some()),
        ];
        steps.extend(
            possible.into_iter().filter_map(|(step, is_possible)| is_possible.then_some(step)),
        );
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::ChangeSetting => {
                state.changes += 1;
                if is_local(state.changes) && state.tail == Tail::Seen {
                    state.tail = Tail::Unseen;
                }
            }
            Step::LearnSetting => state.changes_at_master += 1,
            Step::AcknowledgeAlone => state.acknowledged += 1,
            Step::Replicate => state.on_majority = state.acknowledged,
            Step::Elect { counts_master } => {
                (state.is_over, state.has_counted_master) = (true, counts_master);
                if counts_master {
                    state.on_majority = state.acknowledged;
                }
                if (counts_master && self.on(Rule::ReportEndsDoubt))
                    || !self.on(Rule::OnlyReportEndsDoubt)
                {
                    state.tail = Tail::Seen;
                }
            }
            Step::ReplaceDisk => {
                state.has_new_disk = true;
                if state.tail == Tail::Unseen && self.on(Rule::NewDiskShowsNothing) {
                    state.tail = Tail::Gone;
                }
            }
            Step::Return => {
                state.has_returned = true;
                state.is_loss_counted =
                    !state.has_new_disk && state.acknowledged > state.on_majority;
            }
            Step::Propose => state.proposal = Some(state.changes),
            Step::Apply => {
                let is_current = state.proposal.take() == Some(state.changes)
                    || !self.on(Rule::ProposalNamesSetting);
                if is_current && state.tail == Tail::Unseen {
                    state.tail = Tail::Seen;
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("LossIsTold", |_, state: &State| {
                let is_lost = state.is_over && state.acknowledged > state.on_majority;
                !is_lost || state.is_loss_counted || state.tail != Tail::Seen
            }),
            Property::always("NoNeedlessDoubt", |_, state: &State| {
                state.tail == Tail::Seen || (state.changes > 0 && !state.has_counted_master)
            }),
            Property::sometimes(
                "a master that was local fails without a doubt",
                |_, state: &State| {
                    state.is_over
                        && !state.has_counted_master
                        && !state.has_returned
                        && state.acknowledged > 0
                        && state.tail == Tail::Seen
                },
            ),
        ]
    }
}

impl TraceableModel for UnseenTail {
    fn trace(&self, state: &State, step: Option<&Step>) -> String {
        format!("{state:?} {step:?}")
    }
}
