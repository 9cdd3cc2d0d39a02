//! Scripts about a commit that only a master has, and about messages that arrive after another history has replaced it.
//!
//! * `CUT_ID`: a master cuts off a commit that only it had. Meanwhile, the node of the commit's client cannot reach it.
//!   That node sends the commit to the same process again when the process is master again.
//! * `LATE_CUT`: the message that says where two histories differ arrives a second time, when the file already has the
//!   right history.
//! * `APPEND_AT_CUT`: an append that was refused arrives a second time, while the slave's disk cuts the file back.
//! * `LOADED_ALONE`: with durability `local`, a node has loaded records of transactions that it cuts off later.
//! * `SHOWN_ALONE`: with durability `local`, a node has shown its clients transactions that will be cut off. One of
//!   these clients syncs.

use packmaster_core::storage::task::DiskTask;
use packmaster_proto::admin::Promote;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::peer_message::Kind;

use super::{MessageKind, Script, ScriptTargetNode, Step};
use crate::world::events::MessageInFlight;
use crate::world::{Event, World};

/// Factor by which the disk is slowed down when copies arrive during a cut.
const SLOW: u64 = 40;
/// Time after the beginning of the cut at which the copies arrive, in microseconds.
const AT_CUT_US: u64 = 200;
/// Time for a request to be sent that will get no answer, in microseconds.
const ASKED_US: u64 = 200_000;
/// Counted when the same process is master again while the client still waits for the commit that was cut off there.
pub const ASKS_AGAIN: &str = "a client waits for a commit that the new master had and has cut off";
/// Counted when the message about the common point was repeated.
pub const CUT_AGAIN: &str = "a common point was repeated after its cut";
/// Counted when an append was repeated during a cut.
pub const APPENDED_AT_CUT: &str = "an append arrived while the slave cut its file back";
/// Counted when a client of the master that has lost its mastership waits for the answer to a sync.
pub const ASKS_ON_A_FORK: &str = "a client that was shown a lost transaction syncs";

/// Further steps for the scripts of this module and its siblings. `Step::Fork` wraps them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScenarioSpecificStep {
    /// A client of the slave that elections prefer least commits. Waits until the master's disk has the commit.
    CommitOnLast,
    /// The master's client commits this many times.
    OnMaster(u64),
    /// The client of the absent node syncs, and gets no answer.
    AsksAway,
    /// Waits until another node has become master and committed something.
    NewMaster,
    /// Promotes the node that was away last.
    PromoteBack,
    /// Keeps copies of messages of this kind from here on. The originals arrive.
    Copy(MessageKind),
    /// Sends the copies.
    Again,
    /// Keeps copies of messages of this kind, and delivers them when their receiver cuts its file back.
    AgainAtCut(MessageKind),
    /// Waits for this many milliseconds.
    Pass(u64),
    /// Must be the first step: the cluster has five nodes.
    Five,
    /// See `five`.
    LateAck,
    /// Must be the first step: one node is never master.
    OneNever,
    /// See `stopped`.
    StopMaster,
    /// See `outdated`.
    ResetRaftLog,
    /// The node that is away is killed, and starts again.
    RestartAway,
    /// The master dies, and the node that was away returns.
    Exchange,
    /// See `ahead`.
    CommitBehindOthers,
    /// See `five`.
    FarCommit,
    /// Promotes a node other than the node of the client that unlinks objects.
    MasterElsewhere,
    /// The client that has unlinked an object links it again without loading it.
    LinkUnloaded,
    /// See `restarts`.
    DamageBase,
    /// See `restarts`.
    StartWithoutLog,
    /// Must be the first step: the checkers expect that members change.
    MembersChange,
    /// See `restarts`.
    ShrinkToOne,
    /// See `needed_voter`.
    RemoveNeededVoter,
    /// See `lacking`.
    LoseSecondCopy,
    /// See `lacking`.
    LoseRaftLog,
    /// See `lacking`.
    FailDuringRecord,
    /// See `removed`.
    LinkInFlight,
    /// See `repeated`.
    CommitUnderAll,
    /// See `repeated`.
    PileUpQuestions,
    /// See `repeated`.
    PackWithoutSpace,
}

/// Expected outcome: the node that has cut off the commit stores it a second time.
pub const CUT_ID: Script = {
    use Step::*;
    Script {
        name: "a commit is requested again where it was cut off",
        steps: &[
            Commits(6),
            Equal,
            Hold(MessageKind::Appends),
            Fork(ScenarioSpecificStep::CommitOnLast),
            CutOff(ScriptTargetNode::Master),
            Drop,
            Hold(MessageKind::Commits),
            Fork(ScenarioSpecificStep::NewMaster),
            Back,
            Equal,
            // Wait until all nodes can reach the old master.
            Fork(ScenarioSpecificStep::Pass(1000)),
            Fork(ScenarioSpecificStep::PromoteBack),
            Drop,
            Fork(ScenarioSpecificStep::Pass(2000)),
            Commits(2),
            Equal,
        ],
        reaches: &[ASKS_AGAIN, "orphan made"],
    }
};

/// Expected outcome: the repeated message cuts nothing off.
pub const LATE_CUT: Script = {
    use Step::*;
    Script {
        name: "a common point is repeated after its cut",
        steps: &[
            Commits(6),
            Equal,
            Hold(MessageKind::Appends),
            CommitOnSlave,
            Down(ScriptTargetNode::Master),
            Drop,
            Commits(2),
            Fork(ScenarioSpecificStep::Copy(MessageKind::CommonPoints)),
            Back,
            Equal,
            Fork(ScenarioSpecificStep::Again),
            Fork(ScenarioSpecificStep::Pass(1000)),
            Commits(2),
            Equal,
        ],
        reaches: &[CUT_AGAIN, "orphan made"],
    }
};

/// Expected outcome: the slave accepts nothing before the cut is done.
pub const APPEND_AT_CUT: Script = {
    use Step::*;
    Script {
        name: "an append is repeated while the slave cuts its file back",
        steps: &[
            Commits(6),
            Equal,
            Hold(MessageKind::Appends),
            CommitOnSlave,
            Down(ScriptTargetNode::Master),
            Drop,
            Commits(2),
            Fork(ScenarioSpecificStep::AgainAtCut(MessageKind::Appends)),
            Back,
            Equal,
            Commits(2),
            Equal,
        ],
        reaches: &[APPENDED_AT_CUT, "orphan made"],
    }
};

/// Expected outcome: the client waits until it learns that transactions which it saw are lost.
pub const SHOWN_ALONE: Script = {
    use Step::*;
    Script {
        name: "a client that was shown a lost transaction syncs",
        steps: &[
            Commits(6),
            Local,
            Commits(2),
            Equal,
            Hold(MessageKind::Appends),
            Fork(ScenarioSpecificStep::OnMaster(3)),
            CutOff(ScriptTargetNode::Master),
            Drop,
            Fork(ScenarioSpecificStep::NewMaster),
            Fork(ScenarioSpecificStep::AsksAway),
            Hold(MessageKind::CommonPoints),
            Back,
            Fork(ScenarioSpecificStep::Pass(3000)),
            Release,
            Commits(2),
            Equal,
        ],
        reaches: &[ASKS_ON_A_FORK, "orphan made"],
    }
};

/// Expected outcome: the node's clients load the records from before the lost transactions.
pub const LOADED_ALONE: Script = {
    use Step::*;
    Script {
        name: "records of lost transactions are in a node's cache",
        steps: &[
            Commits(60),
            Local,
            Commits(2),
            Equal,
            Hold(MessageKind::Appends),
            // Clients connect again in each of these steps, and load what was committed in the one before.
            Commits(30),
            Commits(10),
            Commits(4),
            CutOff(ScriptTargetNode::Master),
            Drop,
            Fork(ScenarioSpecificStep::NewMaster),
            Back,
            Equal,
            Commits(20),
            Equal,
        ],
        reaches: &["orphan made"],
    }
};

/// State of these scripts: copies of messages, and the client that is watched.
#[derive(Default)]
pub(in crate::world) struct ForkScriptState {
    /// Messages to this node are not held back, until it cuts its file back.
    pub(super) spared: Option<usize>,
    /// Only messages to this node are held back.
    pub(super) only: Option<usize>,
    pub(super) copies_of: Option<MessageKind>,
    pub(super) copies: Vec<MessageInFlight>,
    at_cut: bool,
    /// The client whose commit is on the master's disk alone.
    client: Option<usize>,
    was_away: Option<usize>,
}

impl ForkScriptState {
    pub(super) fn holds_to(&self, node: usize) -> bool {
        self.spared != Some(node) && self.only.is_none_or(|only| only == node)
    }
}

impl World {
    pub(super) fn fork_step(&mut self, act: ScenarioSpecificStep) {
        match act {
            ScenarioSpecificStep::CommitOnLast => {
                let client = self.last_slave();
                self.script().forks.client = Some(client);
                self.commit_alone(client);
            }
            ScenarioSpecificStep::OnMaster(count) => {
                let client = self.who(ScriptTargetNode::Master);
                self.clients[client].quiet = false;
                (0..count).for_each(|_| self.clients[client].change());
                self.turn(client, 1000);
                self.wait(|world| world.clients[client].plans_are_done());
            }
            ScenarioSpecificStep::AsksAway => {
                let Some(client) = self.script().away else { return };
                self.clients[client].change();
                self.turn(client, 1000);
                self.wait_for(ASKED_US, |_| false);
                if self.clients[client].awaits_sync() {
                    self.count(ASKS_ON_A_FORK);
                }
            }
            ScenarioSpecificStep::NewMaster => {
                let (away, top) = (self.script().away, self.ledger.committed_top);
                self.wait(|world| {
                    world.ledger.master() != away && world.ledger.committed_top > top
                });
            }
            ScenarioSpecificStep::PromoteBack => self.promote_back(),
            ScenarioSpecificStep::Copy(what) => self.script().forks.copies_of = Some(what),
            ScenarioSpecificStep::Again => {
                let copies = std::mem::take(&mut self.script().forks.copies);
                if !copies.is_empty() {
                    self.count(CUT_AGAIN);
                }
                copies.into_iter().for_each(|flight| self.fly(flight));
            }
            ScenarioSpecificStep::AgainAtCut(what) => {
                let forks = &mut self.script().forks;
                (forks.copies_of, forks.at_cut) = (Some(what), true);
            }
            ScenarioSpecificStep::Pass(ms) => self.wait_for(ms * 1000, |_| false),
            ScenarioSpecificStep::Five
            | ScenarioSpecificStep::OneNever
            | ScenarioSpecificStep::MembersChange => {}
            ScenarioSpecificStep::StopMaster => self.stop_the_only_master(),
            ScenarioSpecificStep::ResetRaftLog => self.reset_raft_log(),
            ScenarioSpecificStep::LateAck => self.ack_comes_late(),
            ScenarioSpecificStep::RestartAway => self.restart_away(),
            ScenarioSpecificStep::Exchange => self.exchange_masters(),
            ScenarioSpecificStep::CommitBehindOthers => self.commit_behind_others(),
            ScenarioSpecificStep::FarCommit => self.commit_position_is_forged(),
            ScenarioSpecificStep::MasterElsewhere => self.move_master_from_holder(),
            ScenarioSpecificStep::LinkUnloaded => self.link_unloaded(),
            ScenarioSpecificStep::DamageBase => self.damage_a_base(),
            ScenarioSpecificStep::StartWithoutLog => self.start_without_log(),
            ScenarioSpecificStep::LoseSecondCopy => self.lose_second_copy(),
            ScenarioSpecificStep::LoseRaftLog => self.lose_log_without_leader(),
            ScenarioSpecificStep::FailDuringRecord => self.fail_during_record(),
            ScenarioSpecificStep::LinkInFlight => self.link_in_flight(),
            ScenarioSpecificStep::CommitUnderAll => self.commit_under_all(),
            ScenarioSpecificStep::PileUpQuestions => self.pile_up_questions(),
            ScenarioSpecificStep::PackWithoutSpace => self.ask_for_pack_without_space(),
            ScenarioSpecificStep::ShrinkToOne => self.shrink_to_one(),
            ScenarioSpecificStep::RemoveNeededVoter => self.remove_needed_voter(),
        }
    }

    /// The slave that is elected only if no other can be: it has the lowest priority, and of those the highest id.
    fn last_slave(&self) -> usize {
        let master = self.ledger.master();
        let slaves = (0..self.hosts.len()).filter(|node| Some(*node) != master);
        slaves.min_by_key(|node| (self.priorities[*node], std::cmp::Reverse(*node))).unwrap_or(0)
    }

    fn promote_back(&mut self) {
        let Some(to) = self.script().forks.was_away else { return };
        // The present master knows the epoch, so its request is not refused.
        let by = self.who(ScriptTargetNode::Master);
        let node = format!("n{}", to + 1);
        self.ask(by, Verb::Promote(Promote { node, ..Promote::default() }));
        self.wait(|world| world.ledger.master() == Some(to));
        let client = self.script().forks.client;
        let waits = client.is_some_and(|client| self.clients[client].awaits_commit().is_some());
        if waits && self.ledger.master() == Some(to) {
            self.count(ASKS_AGAIN);
        }
    }

    pub(super) fn note_away(&mut self, node: usize) {
        self.script().forks.was_away = Some(node);
    }

    /// Keeps a copy of the message if the script wants copies of this kind.
    pub(super) fn keep_copy(&mut self, flight: &MessageInFlight) {
        let Some(run) = &mut self.script else { return };
        if run.forks.copies_of.is_some_and(|what| what.is_it(&flight.message)) {
            let MessageInFlight { from, to, to_life, era, .. } = *flight;
            let message = flight.message.clone();
            run.forks.copies.push(MessageInFlight {
                from,
                to,
                to_life,
                era,
                fragile: false,
                message,
            });
        }
    }

    /// To be called when the node's disk begins its tasks. If they cut the file back, the copies arrive during the cut.
    pub(in crate::world) fn comes_at_cut(&mut self, node: usize) {
        let tasks = self.hosts[node].process.as_ref().map(|process| &process.tasks);
        let cuts = |(_, task): &(u64, DiskTask)| matches!(task, DiskTask::CutBack { .. });
        let cutting = tasks.is_some_and(|tasks| tasks.iter().any(cuts));
        let Some(run) = self.script.as_mut().filter(|_| cutting) else { return };
        run.forks.spared = None;
        if !run.forks.at_cut {
            return;
        }
        (run.forks.copies_of, run.forks.at_cut) = (None, false);
        let copies = std::mem::take(&mut run.forks.copies);
        self.hosts[node].slow = SLOW;
        let copies = copies.into_iter().filter(|flight| flight.to == node);
        for (after, flight) in (AT_CUT_US..).zip(copies) {
            if let Some(Kind::Append(append)) = &flight.message.kind
                && !append.transactions.is_empty()
            {
                self.count(APPENDED_AT_CUT);
            }
            self.at(after, Event::Deliver(Box::new(flight)));
        }
    }
}
