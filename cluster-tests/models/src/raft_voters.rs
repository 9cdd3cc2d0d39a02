//! Raft's voters: changes that take effect when they are applied, as in raft-rs.
//!
//! A change of one voter is an entry of the log. A node counts votes and acknowledgements by the voters of what it
//! has *applied*, so nodes count by different voters. That is safe as long as no node is behind by more than one
//! change (`ConfLagOne`): sets that differ by one voter have no majorities without a node in common. The rules that
//! keep it so:
//!
//! * A change is proposed when the one before it is applied (`OnePending`). So whoever has a change in its log was
//!   told, in the same message, that the one before it is committed.
//! * A node must know that after a crash, too: the record that has the entry has the commit index that came with it
//!   (`CommitWithEntry`).
//! * A node applies its committed entries before it campaigns (`AppliedBeforeCampaign`, as raft-rs enforces).
//! * All nodes apply the same changes: one that the state machine refuses changes nothing on any node
//!   (`RefusedNotApplied`).
//!
//! What is reduced, and why nothing is lost by it:
//!
//! * Messages are sent as early as they can be, and stay, as in `election`. An append brings the least commit index
//!   that can come with it; more is heard later, or never. Acknowledgements and votes arrive at once, and leaders
//!   commit at once.
//! * Entries, terms and votes are durable before anybody is told. A crash loses only the knowledge of what is
//!   committed.
//! * Followers apply at once what they know to be committed: only candidates and leaders use the voters. Of a
//!   follower's commit index only the last change below it matters.
//! * Learners and pre-vote are left out: they decide nothing. Any node receives appends.
//! * The search begins when the first leader is elected.
//!
//! **Rules found to be unnecessary** for the safety of committed entries: that a leader has committed an entry of its
//! own term before it proposes a change (`OwnTermFirst`); Raft needs that where changes take effect when they are
//! appended. And that only voters campaign (`VoterCampaigns`): other nodes need a majority of votes like anybody else,
//! though a removed node could then still lead.

mod state;
mod steps;

pub use state::{
    Entry, Kind, Log, NODES_MAX, Node, Role, Step, TERMS_MAX, ViolatedProperty, World,
};
use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};
use crate::bit;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The durable record of an entry includes the commit index that came with it.
    CommitWithEntry,
    /// What the state machine refuses does not change Raft's voters on any node.
    RefusedNotApplied,
    /// A change is proposed when the one before it is applied.
    OnePending,
    /// A change is proposed when an entry of the leader's own term is committed. Not needed: see above.
    OwnTermFirst,
    /// A node applies what it knows to be committed before it campaigns.
    AppliedBeforeCampaign,
    /// Only a voter campaigns.
    VoterCampaigns,
}

/// How far the search goes. Every number is a bound on how often something happens.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: usize,
    /// The initial voters, one bit each.
    pub voters: u8,
    pub terms: u8,
    pub changes: u8,
    /// Entries other than voter changes and the first entry of each leader.
    pub commands: u8,
    pub crashes: u8,
}

pub type RaftVoters = ProtocolModel<Scope, Rule>;

impl RaftVoters {
    fn of_a_leader(&self, w: &World, leader: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(leader)];
        if member.applied < member.commit {
            out.push(Step::Apply(leader));
        }
        if w.commands < self.scope.commands {
            out.push(Step::Propose { leader, kind: Kind::Command });
        }
        let own_term = member.commit > 0 && member.log.at(member.commit).term == member.term;
        let is_clear = member.log.changes_after(member.applied) == 0 || !self.on(Rule::OnePending);
        let is_settled = own_term || !self.on(Rule::OwnTermFirst);
        if w.changes >= self.scope.changes || !is_clear || !is_settled {
            return;
        }
        let voters = member.log.voters(self.scope.voters, member.log.len(), member.image);
        for node in 0..self.scope.nodes as u8 {
            let kind = match voters & bit(node) {
                0 => Kind::Add(node),
                _ => Kind::Remove(node),
            };
            if voters != bit(node) {
                out.push(Step::Propose { leader, kind });
            }
            if voters & bit(node) == 0 && !self.on(Rule::RefusedNotApplied) {
                out.push(Step::Propose { leader, kind: Kind::Refused(node) });
            }
        }
    }

    fn of_a_node(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        let voters = self.voters(member);
        let may_lead = voters & bit(node) != 0 || !self.on(Rule::VoterCampaigns);
        if member.role != Role::Leader && member.term < self.scope.terms && may_lead {
            out.push(Step::Campaign(node));
        }
        if let Role::Candidate(votes) = member.role {
            let asked =
                (0..self.scope.nodes as u8).filter(|voter| voters & !votes & bit(*voter) != 0);
            let grants = asked.filter(|voter| {
                let voter = &w.nodes[usize::from(*voter)];
                let has_vote =
                    voter.term < member.term || (voter.term == member.term && !voter.voted);
                let newer = (member.log.last().term, member.log.len())
                    >= (voter.log.last().term, voter.log.len());
                has_vote && newer
            });
            out.extend(grants.map(|voter| Step::Vote { voter, candidate: node }));
        }
        for term in member.term.max(1)..=self.scope.terms {
            let sent = w.sent[usize::from(term)].0;
            let leads = member.role == Role::Leader && member.term == term;
            if !leads && member.log.common(sent) < sent.len() {
                out.push(Step::Follow { node, term });
            }
        }
        if member.role == Role::Follower && self.told(w, node) > member.commit {
            out.push(Step::Learn(node));
        }
        let loses = self.kept(member) < member.commit || !self.on(Rule::RefusedNotApplied);
        if w.crashes < self.scope.crashes && loses {
            out.push(Step::Crash(node));
        }
    }
}

impl Model for RaftVoters {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::default();
        let log = Log::default().push(Entry { term: 1, ..Entry::default() });
        for node in &mut world.nodes[..self.scope.nodes] {
            (node.term, node.voted) = (1, true);
        }
        let first = &mut world.nodes[0];
        (first.log, first.role) = (log, Role::Leader);
        first.acked[1] = 1;
        world.sent[1].0 = log;
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        // Continue after a non-voter has become leader, to see whether that does harm.
        if w.broken & !(ViolatedProperty::OnlyVotersLead as u8) != 0 {
            return;
        }
        for node in 0..self.scope.nodes as u8 {
            if w.nodes[usize::from(node)].role == Role::Leader {
                self.of_a_leader(w, node, out);
            }
            self.of_a_node(w, node, out);
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<RaftVoters>> {
        vec![
            Property::always("OneLeaderATerm", |_, w: &World| {
                held(w, ViolatedProperty::OneLeaderATerm)
            }),
            Property::always("LeaderCompleteness", |_, w: &World| {
                held(w, ViolatedProperty::LeaderCompleteness)
            }),
            Property::always("CommittedNeverDiffers", |_, w: &World| {
                held(w, ViolatedProperty::CommittedNeverDiffers)
            }),
            Property::always("OnlyVotersLead", |_, w: &World| {
                held(w, ViolatedProperty::OnlyVotersLead)
            }),
            Property::always("ConfLagOne", |model: &RaftVoters, w: &World| {
                w.nodes[..model.scope.nodes]
                    .iter()
                    .all(|node| node.log.changes_after(node.commit) <= 1)
            }),
            Property::sometimes("all changes are committed", |model: &RaftVoters, w: &World| {
                w.committed.changes_after(0) == usize::from(model.scope.changes)
            }),
            Property::sometimes(
                "leaders count by different voters",
                |model: &RaftVoters, w: &World| {
                    let leaders = w.nodes.iter().filter(|node| node.role == Role::Leader);
                    let sets: Vec<u8> = leaders.map(|node| model.voters(node)).collect();
                    sets.windows(2).any(|sets| sets[0] != sets[1])
                },
            ),
            Property::sometimes("a commit in the last term", |model: &RaftVoters, w: &World| {
                w.committed.last().term == model.scope.terms
            }),
        ]
    }
}

fn held(w: &World, what: ViolatedProperty) -> bool {
    w.broken & what as u8 == 0
}

impl TraceableModel for RaftVoters {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| step.to_string());
        format!("{step:<45} in {world:?}")
    }
}
