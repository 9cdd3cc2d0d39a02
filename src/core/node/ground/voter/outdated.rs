//! How a node comes back whose disk is an older copy of itself, or another one than the cluster knows under its id.
//!
//! Such a disk lacks votes, promises or acknowledgements that were given after the copy was made (`amnesia_check`), and nothing on it
//! can restore them. But the data in it is a beginning of the cluster's history, and the other nodes can go on without it. So as soon
//! as they have a Raft leader, this node marks its disk and starts again: the next process puts the Raft log aside, forgets the promise,
//! and comes back like a node that has lost both (`rejoin`, `barrier`). It keeps its file, and only fetches what that lacks.
//!
//! The same happens to a node whose cluster has a successor, which began with `ctl rescue` on another member's disk.
//!
//! Without a leader among the others, this node stays silent and keeps everything. What it has may then be needed to restore the
//! cluster.

use packmaster_proto::control::{Beat, OddityKind, QuarantineCause};

use crate::control::is_successor;
use crate::mutants::{self, Mutant};
use crate::node::ground::context::Context;
use crate::node::ground::local_file::tasks::Purpose;
use crate::plausible::Claim;
use crate::policy::quorums::reports_needed;
use crate::replication::quorum::majority;
use crate::storage::task::{DiskTask, REJOINING};
use crate::types::NodeId;

impl Context {
    /// Marks an outdated disk as soon as the other nodes can let this one in.
    pub fn poll_outdated(&mut self) {
        if !self.voter.amnesiac {
            return;
        }
        let is_marked = self.has_task(|purpose| matches!(purpose, Purpose::Outdated));
        if is_marked {
            return;
        }
        if self.voter.succeeded || self.others_have_a_leader() {
            self.disk(Purpose::Outdated, DiskTask::Create { name: REJOINING.into() });
        } else {
            self.acquit_if_disproved();
        }
    }

    /// The mark is on the disk.
    pub fn on_outdated_marked(&mut self) {
        let why = match self.voter.succeeded {
            true => "its cluster was given up, and has a successor",
            false => "its disk lacks what this node has said",
        };
        self.start_again(&format!("{why}: it begins with an empty Raft log"));
    }

    /// A member's heartbeat is ignored (`admit`). Either its disk is new, or the member belongs to the cluster that an
    /// administrator has made from its data because this one was lost. Then this node must not bring the old cluster back. If the
    /// old cluster still works, somebody was mistaken, and it goes on until it needs a new Raft leader.
    pub fn on_successor(&mut self, from: NodeId, beat: &Beat) {
        // Without a leader, it can let nobody in.
        if !self.is_of_successor(beat) || beat.raft_leader == 0 {
            return;
        }
        // A learner never campaigns, so it remembers a leader that is long gone or has stepped down.
        let leads = |id: NodeId| self.peers.health.beat(id).is_none_or(|it| it.raft_leader == id.0);
        let is_there = |id: NodeId| id == self.setup.id || self.is_heard(id) && leads(id);
        // Raft alone does not make it work: the nodes that have lost their data may still have their votes.
        if self.raft.driver.leader().is_some_and(is_there) && self.can_elect_without(from) {
            let what = "it belongs to a cluster that `packmaster ctl rescue` has begun from this one's data. Clients must use only one of \
                the two: stop the nodes of the other one";
            return self.on_peer_odd(from, OddityKind::Stranger, what);
        }
        let stands = self.peers.claims.make(from, Claim::DiskForgotten, self.now);
        // An earlier process may have ended between its two marks.
        let has_other_cause = self.voter.quarantined.is_some() && !self.voter.amnesiac;
        if !stands || has_other_cause || self.voter.succeeded {
            return;
        }
        let (name, me) = (self.name_of(from), self.name_of(self.setup.id));
        let why = format!(
            "its cluster was given up: {name} has begun a new one by `packmaster ctl rescue`. This node keeps its data. To let it \
             join, type: packmaster ctl member replace {me}"
        );
        slog::crit!(self.log, "this node belongs to a cluster that was given up"; "why" => &why);
        self.voter.quarantine(QuarantineCause::Forgotten, why);
        self.voter.succeeded = true;
        self.mark_amnesiac();
    }

    /// Whether the heartbeat comes from a cluster that has begun with a rescue from this node's one.
    pub fn is_of_successor(&self, beat: &Beat) -> bool {
        is_successor(&beat.rescues, self.control.rescues())
    }

    /// Whether enough other voters may still have their data to elect a master. Only their own word says that they do not.
    fn can_elect_without(&self, gone: NodeId) -> bool {
        let voters = self.control.voters();
        let has_data = |id: &&NodeId| match **id == self.setup.id {
            true => self.voter.recovering.is_none(),
            false => self.peers.health.beat(**id).is_none_or(|beat| beat.quarantined.is_none()),
        };
        let others = voters.iter().filter(|id| **id != gone);
        others.filter(has_data).count() >= reports_needed(voters.len(), self.control.may_shrink())
    }

    /// Whether a cluster has begun from this node's one, and could let this node in.
    pub fn has_successor(&self) -> bool {
        let members = self.control.members().filter(|member| self.is_heard(member.id));
        let mut beats = members.filter_map(|member| self.peers.health.beat(member.id));
        beats.any(|beat| self.is_of_successor(beat) && beat.raft_leader != 0)
    }

    /// The history of this file was given up by a rescue, and the file may be the only one that has its last transactions. The disk
    /// renames it before anything can remove it as a leftover.
    pub fn keep_given_up(&mut self, name: String) {
        if self.control.rescues().is_empty() {
            return;
        }
        self.file.old.retain(|_, shelf| shelf.name() != name);
        let to = format!("orphans/{name}-replaced-{}", self.now.wall_us);
        self.disk(Purpose::Housekeeping, DiskTask::Rename { from: name, to });
    }

    fn others_have_a_leader(&self) -> bool {
        let voters = self.control.raft_voters();
        let others: Vec<NodeId> =
            voters.iter().copied().filter(|id| *id != self.setup.id).collect();
        let leads =
            |id: &NodeId| self.peers.health.beat(*id).is_some_and(|beat| beat.raft_leader == id.0);
        let (most, silence_ms) = (majority(voters.len()), self.setup.timing.silence_ms);
        let can_elect = self.peers.health.elect_among(&others, most, silence_ms, self.now);
        can_elect
            && others.iter().any(|id| self.is_heard(*id) && leads(id))
            && !mutants::broken(Mutant::AmnesiacTakesPart)
    }
}

#[cfg(test)]
mod tests;
