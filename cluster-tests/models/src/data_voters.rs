//! Data voters: elections that change them, and disks that lose something.
//!
//! Raft decides who is master; this model asks whether any such decision can lose what was acknowledged. The rules:
//!
//! * Of `n` voters w(n) = n/2 + 1 acknowledgements commit, and r(n) = n + 1 - w(n) reports elect: any two such sets
//!   meet.
//! * The **settled** voters are those of the newest mastership that has opened. Every election reads r of them, whoever
//!   was elected since, and checks that when Raft applies it.
//! * An election may choose *any* voters. A master whose voters are not the settled ones acknowledges nothing before
//!   Raft has its `Opened`, which is proposed when w of its voters have its epoch start. A change that never opens is
//!   as if it had never been.
//!
//! So successive voter sets need not differ by one, nor even share a member, and a change need not wait for the
//! previous one to open: a replacement is one election. (`election` shows that both limits are needed without the wait
//! for `Opened`.) Two data nodes with a witness are the scope with two voters: there w = 2 and r = 1.
//!
//! What is reduced, and why nothing is lost by it:
//!
//! * Raft is a list of decisions that everybody agrees on. Members without data, such as the witness, only vote there.
//! * `election` has shown how one file and its acknowledgements come to agree: an append is durable before it is
//!   acknowledged, promise and position are one step, epochs commit by their own transactions. Here a slave's append,
//!   sync and acknowledgement are one step; only a master has something that is not synced, and only in scopes with
//!   crashes.
//! * The winner writes its epoch start in the step that elects it. Nobody could see a difference in between, and a
//!   winner that dies in between leaves nothing but promises, which only restrict.
//! * Acknowledgements arrive at once, and masters acknowledge to their clients as early as they may. A delay would only
//!   acknowledge less. The master remembers acknowledgements of nodes that have since lost their data, which models
//!   acknowledgements in flight.
//! * An election takes only as many reports as it needs. Further reports, unless they have the greatest position,
//!   would only add promises.
//! * A node that has lost its promise is silent until Raft has applied its barrier: nothing happens to it in between,
//!   so both are one step.
//! * A new incarnation is another node, which begins with the file of the old one, or without. The old one is silent
//!   from the moment of its loss; that Raft learns of it later changes nothing. It stays a voter until an election
//!   leaves it out.
//! * Nodes are interchangeable: states are sorted.
//!
//! **Rules found to be unnecessary** for the safety of acknowledged data: that the winner has reported, or is undamaged
//! (it fetches everything first); that an election on the newest master's report alone keeps the voters; that a fence
//! stops `Opened`, as long as the next election is checked against the voters that are settled when it is applied.

mod rules;
mod state;
mod steps;

pub use rules::{CoveragePoint, Rule, Scope};
pub use state::{Disk, EPOCHS_MAX, NODES_MAX, Node, Step, ViolatedProperty, World};
use stateright::{Model, Property};
pub use steps::{read_quorum, write_quorum};

use super::election::Name;
use super::log::Log;
use super::{ProtocolModel, TraceableModel};
use crate::bit;

pub type DataVoters = ProtocolModel<Scope, Rule, CoveragePoint>;

impl DataVoters {
    // ---- which steps are possible ----

    fn elections(&self, w: &World, out: &mut Vec<Step>) {
        if w.epoch >= self.scope.epochs {
            return;
        }
        if !w.fenced {
            out.push(Step::Fence);
            return;
        }
        let at = |node: u8| &w.nodes[usize::from(node)];
        let settled = self.voters(w, w.settled);
        let read = if self.on(Rule::SettledReads) { settled } else { self.voters(w, w.epoch) };
        let current = self.mask(|node| at(node).disk != Disk::Retired);
        let size = if self.on(Rule::RetiredStaysInSize) {
            read.count_ones()
        } else {
            (read & current).count_ones()
        };
        let enough = read_quorum(size) - u32::from(!self.on(Rule::ReadQuorum));
        let heard = if self.on(Rule::SettledReport) { read } else { current };
        let counted = heard & self.mask(|node| at(node).report != 0);
        let newest = self.mask(|node| at(node).report_newest);
        for reports in 1..bit(self.scope.nodes as u8) {
            let is_quorum = reports & counted == reports && reports.count_ones() == enough.max(1);
            if !is_quorum && reports != newest {
                continue;
            }
            if self.floor(w, reports).is_none() {
                self.saw(CoveragePoint::FloorMissing);
                continue;
            }
            for voters in 1..bit(self.scope.nodes as u8) {
                let changes = voters != settled;
                if changes && (voters & current != voters || w.changes >= self.scope.changes) {
                    continue;
                }
                let winners =
                    (0..self.scope.nodes as u8).filter(|node| voters & current & bit(*node) != 0);
                out.extend(winners.map(|winner| Step::Elect { winner, reports, voters }));
            }
        }
    }

    fn of_a_voter(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let voter = &w.nodes[usize::from(node)];
        let may_count =
            voter.votes & (bit(w.settled) | bit(w.epoch)) != 0 || !self.on(Rule::SettledReport);
        if w.fenced && voter.promise <= w.epoch && may_count && self.claim(w, node).is_some() {
            out.push(Step::Report(node));
        }
    }

    fn of_a_master(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let master = &w.nodes[usize::from(node)];
        let is_synced = master.acks[usize::from(master.master)] == master.log.len();
        if !is_synced {
            out.push(Step::Sync(node));
            if w.crashes < self.scope.crashes {
                out.push(Step::Crash(node));
            }
        }
        let start = master.log.start_of(master.master).expect("written when it was elected");
        let is_serving = w.opened & bit(master.master) != 0 && self.quorum_has(w, node) >= start;
        if is_serving && w.written < self.scope.writes {
            out.push(Step::Write(node));
        }
    }

    fn of_a_slave(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let slave = &w.nodes[usize::from(node)];
        if slave.disk == Disk::Retired && self.on(Rule::RetiredSilent) {
            return;
        }
        for epoch in slave.promise.max(1)..=w.epoch {
            let sent = w.sent[usize::from(epoch)];
            let hears = slave.votes & bit(epoch) != 0 || self.scope.learners;
            if hears && slave.master != epoch && !sent.is_empty() && slave.log != sent {
                out.push(Step::Follow { node, epoch });
            }
        }
    }

    fn of_a_disk(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        if w.losses >= self.scope.losses || member.disk == Disk::Retired {
            return;
        }
        if self.scope.loses_data && member.disk == Disk::Whole {
            let durable = match member.master {
                0 => member.log.len(),
                epoch => member.acks[usize::from(epoch)],
            };
            for upto in 0..durable {
                out.push(Step::Damage { node, upto, bound: false });
                out.push(Step::Damage { node, upto, bound: true });
            }
        }
        let has_stopped =
            w.nodes.iter().all(|other| other.master == 0) || !self.on(Rule::GivenUpHasStopped);
        if self.scope.accepts_loss
            && member.votes & bit(w.settled) == 0
            && has_stopped
            && w.epoch + 1 < self.scope.epochs
        {
            out.push(Step::AcceptLoss(node));
        }
        if self.scope.loses_promise && member.promise > 0 {
            out.push(Step::LosePromise(node));
        }
        if self.scope.loses_memory && (member.promise > 0 || !member.log.is_empty()) {
            out.push(Step::Retire { node, successor: None });
            let blank = Node::default();
            let spare = (0..self.scope.nodes as u8)
                .find(|successor| w.nodes[usize::from(*successor)] == blank);
            if let Some(successor) = spare {
                out.push(Step::Retire { node, successor: Some(successor) });
            }
        }
    }
}

impl Model for DataVoters {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World { epoch: 1, settled: 1, opened: bit(1), ..World::default() };
        for (place, node) in world.nodes[..self.scope.nodes].iter_mut().enumerate() {
            node.name = Name(place as u8);
            if place < self.scope.voters {
                node.votes = bit(1);
            }
        }
        let log = Log::default().push(1);
        let first = &mut world.nodes[0];
        (first.log, first.promise, first.master) = (log, 1, 1);
        first.acks[1] = u8::from(self.scope.crashes == 0);
        if !self.on(Rule::BootCounts) {
            first.was_master = 1;
        }
        world.sent[1] = log;
        self.tidy(&mut world);
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 {
            return;
        }
        self.elections(w, out);
        out.extend((1..=w.epoch).filter(|epoch| w.ready & bit(*epoch) != 0).map(Step::Open));
        for node in 0..self.scope.nodes as u8 {
            if w.nodes[usize::from(node)].master != 0 {
                self.of_a_master(w, node, out);
            }
            self.of_a_voter(w, node, out);
            self.of_a_slave(w, node, out);
            self.of_a_disk(w, node, out);
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        self.tidy(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<DataVoters>> {
        vec![
            Property::always("LeaderCompleteness", |_, w: &World| {
                held(w, ViolatedProperty::LeaderCompleteness)
            }),
            Property::always("CommittedNeverTruncated", |_, w: &World| {
                held(w, ViolatedProperty::CommittedNeverTruncated)
            }),
            Property::always("NothingBeforeOpened", |_, w: &World| {
                held(w, ViolatedProperty::NothingBeforeOpened)
            }),
            Property::always("AckedIsDurable", |model: &DataVoters, w| model.acked_is_durable(w)),
            Property::always("QuorumsOverlap", |model: &DataVoters, w| model.quorums_overlap(w)),
            Property::always("EpochUnique", |model: &DataVoters, w| model.epoch_unique(w)),
            Property::always("BoundHonest", |model: &DataVoters, w| model.bounds_are_honest(w)),
            Property::sometimes("a commit in the last epoch", |model: &DataVoters, w: &World| {
                w.committed.last_epoch() == model.scope.epochs
            }),
        ]
    }
}

fn held(w: &World, what: ViolatedProperty) -> bool {
    w.broken & what as u8 == 0
}

impl DataVoters {
    fn settled<'a>(&self, w: &'a World) -> impl Iterator<Item = &'a Node> {
        w.nodes[..self.scope.nodes].iter().filter(|node| node.votes & bit(w.settled) != 0)
    }

    /// Acknowledged data is on a write quorum of the settled voters. Voters with a known loss count as having it.
    fn acked_is_durable(&self, w: &World) -> bool {
        let size = self.settled(w).count() as u32;
        let have = |node: &&Node| node.disk != Disk::Whole || w.committed.begins(node.log);
        self.settled(w).filter(have).count() as u32 >= write_quorum(size)
    }

    /// The voters that miss acknowledged data are too few for a read quorum, and each of them reports a lower position.
    fn quorums_overlap(&self, w: &World) -> bool {
        let size = self.settled(w).count() as u32;
        let lacks = |node: &u8| {
            let voter = &w.nodes[usize::from(*node)];
            let position = self.claim(w, *node);
            let has = match voter.disk {
                Disk::Whole => w.committed.begins(voter.log),
                _ => position >= Some(w.committed.order()),
            };
            voter.votes & bit(w.settled) != 0 && position.is_some() && !has
        };
        let lacking: Vec<u8> = (0..self.scope.nodes as u8).filter(lacks).collect();
        let all_lower = lacking.iter().all(|node| self.claim(w, *node) < Some(w.committed.order()));
        (lacking.len() as u32) < read_quorum(size) && all_lower
    }

    fn epoch_unique(&self, w: &World) -> bool {
        let nodes = &w.nodes[..self.scope.nodes];
        (1..=w.epoch).all(|epoch| nodes.iter().filter(|node| node.master == epoch).count() <= 1)
    }

    /// No damaged node has acknowledged more than its bound (the former end of its file) to its last master. It may
    /// have acknowledged more to earlier masters, but what the last master made it truncate was not committed.
    fn bounds_are_honest(&self, w: &World) -> bool {
        w.nodes[..self.scope.nodes].iter().all(|node| match node.disk {
            Disk::Damaged { since, bound } if bound != 0 => {
                let since = usize::from(since);
                w.sent[since].prefix(node.acks[since]).order() < bound
            }
            _ => true,
        })
    }
}

impl TraceableModel for DataVoters {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| world.describe(step));
        format!("{step:<45} in {world:?}")
    }
}
