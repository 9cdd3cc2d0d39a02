//! What each step does.

use super::state::{
    Entry, Log, NODES_MAX, Node, Role, SentAppends, Step, TERMS_MAX, ViolatedProperty, World,
};
use super::{CoveragePoint, RaftRejoin, Rule};
use crate::bit;

impl RaftRejoin {
    pub(super) fn perform(&self, w: &mut World, step: Step) {
        match step {
            Step::Campaign { node, term } => self.campaign(w, node, term),
            Step::Vote { voter, candidate, term } => self.vote(w, voter, candidate, term),
            Step::Propose { leader, loss } => {
                let proposer = &mut w.nodes[usize::from(leader)];
                proposer.log = proposer.log.push(Entry { term: proposer.term, loss });
                w.sent[usize::from(proposer.term)].log = proposer.log;
            }
            Step::Follow { node, term, upto } => self.follow(w, node, term, upto),
            Step::Lose(node) => self.lose(w, node),
            Step::Replace(node) => {
                w.nodes[usize::from(self.scope.nodes)] = w.nodes[usize::from(node)];
                self.lose(w, node);
                (w.old_disk_of, w.replaced) = (node + 1, w.losses);
            }
            Step::Rejoin { node, term, snapshot } => self.rejoin(w, node, term, snapshot),
            Step::Tear(node) => w.nodes[usize::from(node)].rejoining = 0,
        }
        self.tidy(w);
        if self.scope.sorts {
            self.sort(w);
        }
    }

    fn campaign(&self, w: &mut World, node: u8, term: u8) {
        let id = self.id(w, node);
        let candidate = &mut w.nodes[usize::from(node)];
        (candidate.term, candidate.voted, candidate.role) = (term, true, Role::Candidate);
        let asked = &mut candidate.asked[usize::from(term)];
        *asked = candidate.log.position().max(*asked);
        candidate.votes[usize::from(term)] |= bit(id);
        self.elect(w, node);
    }

    fn vote(&self, w: &mut World, voter: u8, candidate: u8, term: u8) {
        let id = self.id(w, voter);
        if voter == self.scope.nodes {
            self.saw(CoveragePoint::OldDiskHeard);
        }
        let member = &mut w.nodes[usize::from(voter)];
        (member.term, member.voted, member.role) = (term, true, Role::Follower);
        if member.lost != 0 {
            self.saw(CoveragePoint::VotedAgain);
        }
        let others = w.nodes.iter().map(|other| other.votes[usize::from(term)]);
        if others.fold(0, |votes, other| votes | other) & bit(id) != 0 {
            self.saw(CoveragePoint::VotedTwice);
        }
        w.nodes[usize::from(candidate)].votes[usize::from(term)] |= bit(id);
        self.elect(w, candidate);
    }

    /// Makes a candidate leader as soon as it has a majority.
    fn elect(&self, w: &mut World, node: u8) {
        let candidate = &mut w.nodes[usize::from(node)];
        let term = usize::from(candidate.term);
        if candidate.role != Role::Candidate
            || !self.is_majority(candidate.votes[term].count_ones())
        {
            return;
        }
        candidate.role = Role::Leader;
        // Which nodes have voted no longer matters, only that the candidate has a majority.
        candidate.votes[term] = bit(self.scope.nodes) - 1;
        if w.sent[term].led {
            w.broken |= ViolatedProperty::OneLeaderATerm as u8;
        }
        let log = candidate.log;
        if w.sent[..term].iter().any(|sent| !sent.log.prefix(sent.commit).begins(log)) {
            w.broken |= ViolatedProperty::LeaderCompleteness as u8;
        }
        w.sent[term] = SentAppends { log, commit: 0, led: true };
    }

    pub(super) fn is_majority(&self, count: u32) -> bool {
        count > u32::from(self.scope.nodes) / 2
    }

    fn follow(&self, w: &mut World, node: u8, term: u8, upto: u8) {
        let sent = w.sent[usize::from(term)].log;
        let leads = |it: &u8| {
            let it = &w.nodes[usize::from(*it)];
            it.role == Role::Leader && it.term == term
        };
        let counts =
            self.running(w).find(leads).is_none_or(|leader| self.is_heard(w, node, leader));
        let follower = &mut w.nodes[usize::from(node)];
        if follower.term < term {
            (follower.term, follower.voted) = (term, false);
        }
        follower.role = Role::Follower;
        if follower.log.common(sent) < upto {
            follower.log = sent.prefix(upto);
        }
        let acked = &mut follower.acked[usize::from(term)];
        *acked = if counts { upto.max(*acked) } else { *acked };
        if self.commit(w, term) && w.nodes[usize::from(node)].lost != 0 {
            self.saw(CoveragePoint::AckedAgain);
        }
    }

    /// A leader commits as soon as it may.
    fn commit(&self, w: &mut World, term: u8) -> bool {
        let at = usize::from(term);
        let leads = |it: &u8| {
            let it = &w.nodes[usize::from(*it)];
            it.role == Role::Leader && it.term == term
        };
        let Some(leader) = self.running(w).find(leads) else { return false };
        let log = w.nodes[usize::from(leader)].log;
        let own_id = self.id(w, leader);
        let acks = |index: u8| {
            let acked =
                self.running(w).filter(|node| w.nodes[usize::from(*node)].acked[at] >= index);
            let ids = acked.map(|node| self.id(w, node)).filter(|id| *id != own_id);
            ids.fold(0, |ids, id| ids | bit(id)).count_ones()
        };
        let mut own = (w.sent[at].commit + 1..=log.len()).rev();
        let Some(upto) = own.find(|index| {
            // The leader's own copy is not in `acked`.
            log.at(*index).term == term && self.is_majority(acks(*index) + 1)
        }) else {
            return false;
        };
        let committed = log.prefix(upto);
        for other in &w.sent {
            let known = other.log.prefix(other.commit);
            if !known.begins(committed) && !committed.begins(known) {
                w.broken |= ViolatedProperty::CommittedNeverDiffers as u8;
            }
        }
        if w.sent[at + 1..].iter().any(|later| later.led && !committed.begins(later.log)) {
            w.broken |= ViolatedProperty::LeaderCompleteness as u8;
        }
        w.sent[at].commit = upto;
        let lost = |node: &&Node| node.acked[at] >= upto && !committed.begins(node.log);
        if w.nodes.iter().filter(lost).any(|node| node.rejoining != 0) {
            self.saw(CoveragePoint::LostAckCounted);
        }
        true
    }

    fn lose(&self, w: &mut World, node: u8) {
        w.losses += 1;
        let member = &mut w.nodes[usize::from(node)];
        (member.log, member.term, member.voted, member.role) =
            (Log::default(), 0, false, Role::Follower);
        if member.rejoining != 0 {
            self.saw(CoveragePoint::LostWhileRejoining);
        }
        if member.lost != 0 && member.rejoining == 0 {
            self.saw(CoveragePoint::LostAgain);
        }
        member.rejoining = w.losses;
        if self.scope.marks || !self.on(Rule::BootCompared) {
            member.lost |= bit(w.losses);
        }
    }

    fn rejoin(&self, w: &mut World, node: u8, term: u8, snapshot: Log) {
        let member = &mut w.nodes[usize::from(node)];
        member.log = snapshot;
        member.term = if self.on(Rule::SenderTerm) { term } else { 0 };
        (member.voted, member.role, member.rejoining) = (false, Role::Follower, 0);
        self.saw(CoveragePoint::Rejoined);
        if w.sent[usize::from(term) + 1..].iter().any(|later| later.led) {
            self.saw(CoveragePoint::LateSnapshot);
        }
    }

    /// Forgets what can have no effect any more.
    fn tidy(&self, w: &mut World) {
        for term in 1..=TERMS_MAX {
            let leads = |node: &Node| node.role == Role::Leader && usize::from(node.term) == term;
            let useful = match w.nodes.iter().any(leads) {
                true if self.scope.marks => 0,
                true => w.sent[term].commit + 1,
                false => u8::MAX,
            };
            for node in w.nodes.iter_mut().filter(|node| node.acked[term] < useful) {
                node.acked[term] = 0;
            }
        }
        // No node returns to a term below `floor`. That does not hold with most rules switched off.
        let is_bound =
            !self.scope.old_disk && matches!(self.off[..], [] | [Rule::SnapshotHasEntry]);
        let floor = if is_bound { self.floor(w) } else { 0 };
        if is_bound {
            (1..=TERMS_MAX).for_each(|term| self.tidy_votes(w, term, floor));
        }
        // Of what earlier leaders sent, keep only the committed part, which later leaders must have.
        let mut most = w.sent[0];
        for sent in &mut w.sent[1..floor.max(1)] {
            if sent.commit > most.commit {
                most = SentAppends {
                    log: sent.log.prefix(sent.commit),
                    commit: sent.commit,
                    led: false,
                };
            }
            *sent = SentAppends::default();
        }
        w.sent[0] = most;
    }

    /// Forgets campaigns that can no longer be won, and unused votes that nobody can request any more.
    fn tidy_votes(&self, w: &mut World, term: usize, floor: usize) {
        let losses = self.scope.losses - w.losses;
        let nodes = &mut w.nodes[..usize::from(self.scope.nodes)];
        let may_vote = |member: &Node| {
            let at = usize::from(member.term);
            at < term || (at == term && !member.voted) || member.rejoining != 0
        };
        let voters = (0..).zip(&*nodes).filter(|(_, member)| may_vote(member));
        let voters = voters.fold(0, |voters, (node, _)| voters | bit(node));
        let mut asks = 0;
        for (node, member) in (0..).zip(&mut *nodes) {
            let at = usize::from(member.term);
            let campaigns = member.role == Role::Candidate && at == term;
            // Earlier votes count for another campaign in the same term.
            let may_again = term >= floor && (at < term || losses > 0);
            let wins =
                self.is_majority((member.votes[term] | voters).count_ones() + u32::from(losses));
            if wins && (campaigns || may_again) {
                asks |= u8::from(member.asked[term] != 0) << node;
                continue;
            }
            (member.votes[term], member.asked[term]) = (0, 0);
            if campaigns {
                member.role = Role::Follower;
            }
        }
        for (node, member) in (0..).zip(nodes) {
            member.voted |=
                floor >= term && usize::from(member.term) == term && asks & !bit(node) == 0;
        }
    }

    /// The least term that a node has or can get from a snapshot.
    fn floor(&self, w: &World) -> usize {
        let nodes = w.nodes[..usize::from(self.scope.nodes)].iter();
        let terms = nodes.map(|node| match node.rejoining {
            0 => usize::from(node.term),
            loss => {
                let has = |sent: &SentAppends| sent.log.prefix(sent.commit).rejoin(loss).is_some();
                w.sent.iter().position(has).unwrap_or(TERMS_MAX)
            }
        });
        terms.min().unwrap_or(0)
    }

    /// Sorts the nodes, which are interchangeable, so that most states that differ only in names are merged.
    fn sort(&self, w: &mut World) {
        let nodes = usize::from(self.scope.nodes);
        let keys = [0, 1, 2, 3, 4].map(|node: usize| {
            let member = &w.nodes[node];
            let mut given = [0; TERMS_MAX + 1];
            for other in &w.nodes[..nodes] {
                (0..=TERMS_MAX).for_each(|term| given[term] += other.votes[term] >> node & 1);
            }
            (Node { votes: member.votes.map(|votes| votes.count_ones() as u8), ..*member }, given)
        });
        let mut order: [u8; NODES_MAX] = [0, 1, 2, 3, 4];
        order[..nodes].sort_unstable_by_key(|node| &keys[usize::from(*node)]);
        let old = w.nodes;
        for (node, from) in w.nodes.iter_mut().zip(order) {
            *node = old[usize::from(from)];
            for votes in &mut node.votes {
                let moved = (0..).zip(order).map(|(to, from)| (*votes >> from & 1) << to);
                *votes = moved.sum();
            }
        }
    }
}
