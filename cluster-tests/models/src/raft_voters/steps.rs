//! What each step does.

use super::state::{Entry, Kind, Log, Node, Role, Step, TERMS_MAX, ViolatedProperty, World};
use super::{RaftVoters, Rule};
use crate::{bit, is_majority};

impl RaftVoters {
    pub(super) fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Campaign(node) => self.campaign(w, node),
            Step::Vote { voter, candidate } => self.vote(w, voter, candidate),
            Step::Follow { node, term } => self.follow(w, node, term),
            Step::Learn(node) => {
                let commit = self.told(w, node);
                self.at(w, node).commit = commit;
            }
            Step::Propose { leader, kind } => self.propose(w, leader, kind),
            Step::Apply(node) => self.apply(w, node),
            Step::Crash(node) => self.crash(w, node),
        }
        self.commit(w);
        self.tidy(w);
    }

    fn at<'a>(&self, w: &'a mut World, node: u8) -> &'a mut Node {
        &mut w.nodes[usize::from(node)]
    }

    fn broke(&self, w: &mut World, what: ViolatedProperty) {
        w.broken |= what as u8;
    }

    /// The voters among which this node counts majorities.
    pub(super) fn voters(&self, node: &Node) -> u8 {
        node.log.voters(self.scope.voters, node.applied, node.image)
    }

    fn campaign(&self, w: &mut World, node: u8) {
        let candidate = self.at(w, node);
        candidate.term += 1;
        candidate.voted = true;
        candidate.role = Role::Candidate(bit(node));
        if !self.on(Rule::AppliedBeforeCampaign) {
            candidate.applied = 0;
        }
        self.count(w, node);
    }

    fn vote(&self, w: &mut World, voter: u8, candidate: u8) {
        let term = w.nodes[usize::from(candidate)].term;
        let member = self.at(w, voter);
        (member.term, member.voted, member.role) = (term, true, Role::Follower);
        member.applied = member.commit;
        let member = self.at(w, candidate);
        if let Role::Candidate(votes) = member.role {
            member.role = Role::Candidate(votes | bit(voter));
        }
        self.count(w, candidate);
    }

    /// A candidate with a majority leads, and writes an entry of its term.
    fn count(&self, w: &mut World, candidate: u8) {
        let member = w.nodes[usize::from(candidate)];
        let voters = self.voters(&member);
        if !matches!(member.role, Role::Candidate(votes) if is_majority(votes, voters)) {
            return;
        }
        // Late votes may elect a leader of an earlier term, which can no longer commit.
        if w.committed.last().term < member.term && !w.committed.begins(member.log) {
            self.broke(w, ViolatedProperty::LeaderCompleteness);
        }
        if !w.sent[usize::from(member.term)].0.is_empty() {
            self.broke(w, ViolatedProperty::OneLeaderATerm);
        }
        if voters & bit(candidate) == 0 {
            self.broke(w, ViolatedProperty::OnlyVotersLead);
        }
        self.at(w, candidate).role = Role::Leader;
        self.push(w, candidate, Kind::Command);
    }

    fn push(&self, w: &mut World, leader: u8, kind: Kind) {
        let member = self.at(w, leader);
        let term = usize::from(member.term);
        let known = member.log.last_change(member.commit);
        member.log = member.log.push(Entry { term: member.term, kind, known });
        member.acked[term] = member.log.len();
        w.sent[term].0 = w.nodes[usize::from(leader)].log;
    }

    fn propose(&self, w: &mut World, leader: u8, kind: Kind) {
        match kind {
            Kind::Command => w.commands += 1,
            _ => w.changes += 1,
        }
        self.push(w, leader, kind);
    }

    fn follow(&self, w: &mut World, node: u8, term: u8) {
        let sent = w.sent[usize::from(term)].0;
        let follower = self.at(w, node);
        if follower.term < term {
            (follower.term, follower.voted) = (term, false);
        }
        follower.role = Role::Follower;
        follower.log = sent.prefix(follower.log.common(sent) + 1);
        follower.acked[usize::from(term)] = follower.log.len();
        follower.commit = follower.commit.max(follower.log.last().known);
        follower.applied = follower.commit;
    }

    /// The commit index that a follower can learn from its leader.
    pub(super) fn told(&self, w: &World, node: u8) -> u8 {
        let follower = &w.nodes[usize::from(node)];
        let (sent, commit) = w.sent[usize::from(follower.term)];
        follower.log.last_change(follower.log.common(sent).min(commit)).max(follower.commit)
    }

    fn apply(&self, w: &mut World, node: u8) {
        let leader = self.at(w, node);
        leader.applied += 1;
        if self.voters(leader) & bit(node) == 0 {
            let leader = self.at(w, node);
            (leader.role, leader.applied) = (Role::Follower, leader.commit);
        }
    }

    /// The commit index that the disk is sure to have.
    pub(super) fn kept(&self, node: &Node) -> u8 {
        if self.on(Rule::CommitWithEntry) { node.log.last().known } else { 0 }
    }

    fn crash(&self, w: &mut World, node: u8) {
        w.crashes += 1;
        let kept = self.kept(&w.nodes[usize::from(node)]);
        let member = self.at(w, node);
        (member.role, member.commit, member.applied) = (Role::Follower, kept, kept);
        if !self.on(Rule::RefusedNotApplied) {
            member.image = kept;
        }
    }

    /// Leaders commit as soon as they may.
    fn commit(&self, w: &mut World) {
        for node in 0..self.scope.nodes as u8 {
            let member = w.nodes[usize::from(node)];
            if member.role != Role::Leader {
                continue;
            }
            let term = usize::from(member.term);
            let have = |index: u8| {
                let nodes = (0..).zip(&w.nodes).filter(|(_, other)| other.acked[term] >= index);
                nodes.fold(0, |mask, (place, _)| mask | bit(place))
            };
            let voters = self.voters(&member);
            let own = (member.commit + 1..=member.log.len())
                .filter(|index| member.log.at(*index).term == member.term);
            if let Some(upto) = own.rev().find(|index| is_majority(have(*index), voters)) {
                self.at(w, node).commit = upto;
                w.sent[term].1 = upto;
                self.commit_upto(w, term, member.log.prefix(upto));
            }
        }
    }

    fn commit_upto(&self, w: &mut World, term: usize, log: Log) {
        if !log.begins(w.committed) && !w.committed.begins(log) {
            self.broke(w, ViolatedProperty::CommittedNeverDiffers);
        }
        if log.len() > w.committed.len() {
            w.committed = log;
            let later = &w.sent[term + 1..];
            if later.iter().any(|(sent, _)| !sent.is_empty() && !log.begins(*sent)) {
                self.broke(w, ViolatedProperty::LeaderCompleteness);
            }
        }
    }

    /// Applies what does not change voters, and forgets what can have no effect any more.
    fn tidy(&self, w: &mut World) {
        let nodes = &mut w.nodes[..self.scope.nodes];
        for node in nodes.iter_mut() {
            match node.role {
                Role::Candidate(_) => {}
                Role::Follower => {
                    node.commit = node.log.last_change(node.commit);
                    node.applied = node.commit;
                }
                Role::Leader => {
                    while node.applied < node.commit && !node.changes_next() {
                        node.applied += 1;
                    }
                }
            }
        }
        for term in 1..=TERMS_MAX {
            if !nodes.iter().any(|node| node.role == Role::Leader && usize::from(node.term) == term)
            {
                nodes.iter_mut().for_each(|node| node.acked[term] = 0);
            }
            if nodes.iter().all(|node| usize::from(node.term) > term) {
                w.sent[term] = Default::default();
            }
        }
    }
}

impl Node {
    /// Whether the next entry to be applied changes voters.
    pub(super) fn changes_next(&self) -> bool {
        self.applied < self.log.len() && self.log.at(self.applied + 1).kind != Kind::Command
    }
}
