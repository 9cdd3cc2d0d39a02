//! What each step does.

use super::state::{Broken, Entry, Kind, Log, Node, Role, Step, TERMS_MAX, World};
use super::{RaftVoters, Rule};

pub fn bit(number: u8) -> u8 {
    1 << number
}

/// Whether `some` are a majority of `voters`.
fn is_majority(some: u8, voters: u8) -> bool {
    (some & voters).count_ones() > voters.count_ones() / 2
}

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

    fn broke(&self, w: &mut World, what: Broken) {
        w.broken |= what as u8;
    }

    /// The voters that a node counts by.
    pub(super) fn voters(&self, node: &Node) -> u8 {
        node.log.voters(self.scope.voters, node.applied, node.image)
    }

    fn campaign(&self, w: &mut World, node: u8) {
        let it = self.at(w, node);
        it.term += 1;
        it.voted = true;
        it.role = Role::Candidate(bit(node));
        if !self.on(Rule::AppliedBeforeCampaign) {
            it.applied = 0;
        }
        self.count(w, node);
    }

    fn vote(&self, w: &mut World, voter: u8, candidate: u8) {
        let term = w.nodes[usize::from(candidate)].term;
        let it = self.at(w, voter);
        (it.term, it.voted, it.role) = (term, true, Role::Follower);
        it.applied = it.commit;
        let it = self.at(w, candidate);
        if let Role::Candidate(votes) = it.role {
            it.role = Role::Candidate(votes | bit(voter));
        }
        self.count(w, candidate);
    }

    /// A candidate with a majority leads, and writes an entry of its term.
    fn count(&self, w: &mut World, candidate: u8) {
        let it = w.nodes[usize::from(candidate)];
        let voters = self.voters(&it);
        if !matches!(it.role, Role::Candidate(votes) if is_majority(votes, voters)) {
            return;
        }
        // Votes that come late may make a leader of an earlier term, who can't commit any more.
        if w.committed.last().term < it.term && !w.committed.begins(it.log) {
            self.broke(w, Broken::LeaderCompleteness);
        }
        if !w.sent[usize::from(it.term)].0.is_empty() {
            self.broke(w, Broken::OneLeaderATerm);
        }
        if voters & bit(candidate) == 0 {
            self.broke(w, Broken::OnlyVotersLead);
        }
        self.at(w, candidate).role = Role::Leader;
        self.push(w, candidate, Kind::Command);
    }

    fn push(&self, w: &mut World, leader: u8, kind: Kind) {
        let it = self.at(w, leader);
        let term = usize::from(it.term);
        let known = it.log.last_change(it.commit);
        it.log = it.log.push(Entry { term: it.term, kind, known });
        it.acked[term] = it.log.len();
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
        let it = self.at(w, node);
        if it.term < term {
            (it.term, it.voted) = (term, false);
        }
        it.role = Role::Follower;
        it.log = sent.prefix(it.log.common(sent) + 1);
        it.acked[usize::from(term)] = it.log.len();
        it.commit = it.commit.max(it.log.last().known);
        it.applied = it.commit;
    }

    /// What a follower may hear of its leader's commit index.
    pub(super) fn told(&self, w: &World, node: u8) -> u8 {
        let it = &w.nodes[usize::from(node)];
        let (sent, commit) = w.sent[usize::from(it.term)];
        it.log.last_change(it.log.common(sent).min(commit)).max(it.commit)
    }

    fn apply(&self, w: &mut World, node: u8) {
        let it = self.at(w, node);
        it.applied += 1;
        if self.voters(it) & bit(node) == 0 {
            let it = self.at(w, node);
            (it.role, it.applied) = (Role::Follower, it.commit);
        }
    }

    /// The commit index that the disk is sure to have.
    pub(super) fn kept(&self, node: &Node) -> u8 {
        if self.on(Rule::CommitWithEntry) { node.log.last().known } else { 0 }
    }

    fn crash(&self, w: &mut World, node: u8) {
        w.crashes += 1;
        let kept = self.kept(&w.nodes[usize::from(node)]);
        let it = self.at(w, node);
        (it.role, it.commit, it.applied) = (Role::Follower, kept, kept);
        if !self.on(Rule::RefusedNotApplied) {
            it.image = kept;
        }
    }

    /// Leaders commit as soon as they may.
    fn commit(&self, w: &mut World) {
        for node in 0..self.scope.nodes as u8 {
            let it = w.nodes[usize::from(node)];
            if it.role != Role::Leader {
                continue;
            }
            let term = usize::from(it.term);
            let have = |index: u8| {
                let nodes = (0..).zip(&w.nodes).filter(|(_, other)| other.acked[term] >= index);
                nodes.fold(0, |mask, (place, _)| mask | bit(place))
            };
            let voters = self.voters(&it);
            let own =
                (it.commit + 1..=it.log.len()).filter(|index| it.log.at(*index).term == it.term);
            if let Some(upto) = own.rev().find(|index| is_majority(have(*index), voters)) {
                self.at(w, node).commit = upto;
                w.sent[term].1 = upto;
                self.commit_upto(w, term, it.log.prefix(upto));
            }
        }
    }

    fn commit_upto(&self, w: &mut World, term: usize, log: Log) {
        if !log.begins(w.committed) && !w.committed.begins(log) {
            self.broke(w, Broken::CommittedNeverDiffers);
        }
        if log.len() > w.committed.len() {
            w.committed = log;
            let later = &w.sent[term + 1..];
            if later.iter().any(|(sent, _)| !sent.is_empty() && !log.begins(*sent)) {
                self.broke(w, Broken::LeaderCompleteness);
            }
        }
    }

    /// Applies what does not change voters, and forgets what can have no effect any more.
    fn tidy(&self, w: &mut World) {
        let nodes = &mut w.nodes[..self.scope.nodes];
        for it in nodes.iter_mut() {
            match it.role {
                Role::Candidate(_) => {}
                Role::Follower => {
                    it.commit = it.log.last_change(it.commit);
                    it.applied = it.commit;
                }
                Role::Leader => {
                    while it.applied < it.commit && !it.changes_next() {
                        it.applied += 1;
                    }
                }
            }
        }
        for term in 1..=TERMS_MAX {
            if !nodes.iter().any(|it| it.role == Role::Leader && usize::from(it.term) == term) {
                nodes.iter_mut().for_each(|it| it.acked[term] = 0);
            }
            if nodes.iter().all(|it| usize::from(it.term) > term) {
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
