//! A Raft voter that has lost its durable state comes back under its old id, without a change of the members.
//!
//! That state is term, vote and log. Votes and acknowledgements that the node gave before the loss may still be on
//! their way, and count when they arrive. The rules:
//!
//! * The node is mute: it does not vote (`MuteVotes`), campaign, or acknowledge appends (`MuteAcks`).
//! * It reports the loss. After that, a leader appends a rejoin entry for this loss (`EntryAfterLoss`).
//! * A node that has applied the entry (`EntryAwaited`, `EntryCommitted`) sends a snapshot that includes the entry
//!   (`SnapshotHasEntry`), and its own term. The mute node takes only a snapshot for its last loss (`BootCompared`).
//! * When the snapshot is durable (`DurableFirst`), the node is an ordinary voter in the sender's term (`SenderTerm`),
//!   without a vote.
//!
//! Why that is safe: before the node speaks again, the entry is on a majority of other nodes. A candidate that counts
//! a forgotten vote began its campaign before the entry existed, and needs a vote from that majority, which refuses.
//! What the node has acknowledged and forgotten is below the entry, and so on that majority, too.
//!
//! A snapshot of an applied state from before the entry (`SnapshotHasEntry`) seems sufficient, and is with three nodes.
//! But the node has no vote recorded in the sender's term, so it could vote for another candidate of that term: with
//! five nodes that allows a second leader. With the entry in its log the node refuses.
//!
//! `AcknowledgedIsKept` is not about agreement, but raft-rs relies on it: a leader never sends again what a node has
//! acknowledged, and a node panics on a commit index beyond its log. So the leader need not forget what it knows about
//! the node.
//!
//! **A replaced disk** may still run somewhere (`old_disk`): an administrator was wrong, or the host comes back. Then
//! two nodes speak under one id, and some of the others still accept messages from the old one.
//!
//! * The old disk neither proposes nor accepts the command that replaces it, nor the rejoin entry (`OldDiskStops`).
//! * The leader proposes the rejoin entry after applying that command, with its commit index. A node campaigns only
//!   after applying all it knows to be committed. So nodes with the entry ignore the old disk (`OldDiskRefused`).
//!
//! What is reduced:
//!
//! * Messages are sent as early as they can be, and stay. So they may be late, doubled, out of order or lost. A vote or
//!   an acknowledgement counts at once; a late arrival is equivalent to a leader that is idle until then.
//! * A crash that keeps the disk is modelled as a node that is idle for a while. A leader may campaign again.
//! * A follower's commit index is left out. All nodes that have a committed entry may have applied it, and send a
//!   snapshot. Only a leader's snapshot may arrive when its sender has a new term.
//! * A restart while rejoining is another loss: it has a new number.
//! * A candidate may skip terms, as if it had campaigned in them without an answer.
//! * Leaders append nothing when they are elected. They may append a command.
//!
//! Changes of the members are left out.
//!
//! Larger scopes, a minute of processor time each: `cargo test -p packmaster-models --test membership_models --
//! --ignored`.

mod state;
mod steps;

pub use state::{
    Entry, Log, NODES_MAX, Node, Role, SentAppends, Step, TERMS_MAX, ViolatedProperty, World,
};
use stateright::{Model, Property};

use super::{ProtocolModel, TraceableModel};
use crate::bit;

/// The protocol rules that a search can switch off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A node that has not rejoined does not vote.
    MuteVotes,
    /// A node that has not rejoined does not acknowledge appends.
    MuteAcks,
    /// A snapshot is sent only after the rejoin entry is applied.
    EntryAwaited,
    /// The sender has applied the rejoin entry, not only appended it.
    EntryCommitted,
    /// The snapshot includes the rejoin entry. An older snapshot is not enough, even once the entry is applied.
    SnapshotHasEntry,
    /// The rejoin entry is appended after the loss, when the node is mute.
    EntryAfterLoss,
    /// A node takes only a snapshot for its last loss.
    BootCompared,
    /// The snapshot is durable before the rejoin marker is removed.
    DurableFirst,
    /// A node takes the term of the snapshot's sender.
    SenderTerm,
    /// A replaced disk does not accept the entry that replaces it.
    OldDiskStops,
    /// A node that has the rejoin entry of the new disk ignores messages from the old disk.
    OldDiskRefused,
}

/// Events that the search must reach, or its scope is too small.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoveragePoint {
    Rejoined,
    /// The sender of the snapshot had been deposed.
    LateSnapshot,
    /// A commit needed an acknowledgement of something that its node had lost.
    LostAckCounted,
    /// One node has voted twice in one term.
    VotedTwice,
    LostWhileRejoining,
    /// This point and the next two need `marks`.
    VotedAgain,
    AckedAgain,
    LostAgain,
    /// A vote or an acknowledgement of a replaced disk counted.
    OldDiskHeard,
}

impl From<CoveragePoint> for u32 {
    fn from(point: CoveragePoint) -> u32 {
        point as u32
    }
}

/// How far the search goes.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    pub nodes: u8,
    pub terms: u8,
    /// The maximum length of a log.
    pub entries: u8,
    pub losses: u8,
    /// The search begins with a leader in term 1 and an entry that it has appended.
    pub led: bool,
    /// Nodes that have had a loss stay distinguishable from the others.
    pub marks: bool,
    /// States that differ only in the names of nodes are merged. This makes traces harder to read.
    pub sorts: bool,
    /// One loss is a replaced disk, and the old one still runs.
    pub old_disk: bool,
}

pub type RaftRejoin = ProtocolModel<Scope, Rule, CoveragePoint>;

impl RaftRejoin {
    /// The indices of all running processes: the nodes, and then the replaced disk.
    fn running(&self, w: &World) -> std::ops::Range<u8> {
        0..self.scope.nodes + u8::from(w.old_disk_of != 0)
    }

    /// The node id under which this process speaks.
    fn id(&self, w: &World, running: u8) -> u8 {
        if running == self.scope.nodes { w.old_disk_of - 1 } else { running }
    }

    /// Whether the node `at` accepts messages from the process `from`.
    fn is_heard(&self, w: &World, from: u8, at: u8) -> bool {
        let knows = w.nodes[usize::from(at)].log.rejoin(w.replaced).is_some();
        let is_old = from == self.scope.nodes;
        self.id(w, from) != self.id(w, at) && !(is_old && knows && self.on(Rule::OldDiskRefused))
    }

    /// Whether this process is the old disk and must refuse `log`, because that contains its replacement.
    fn is_replaced_in(&self, w: &World, running: u8, log: Log) -> bool {
        let is_old = running == self.scope.nodes;
        is_old && log.rejoin(w.replaced).is_some() && self.on(Rule::OldDiskStops)
    }

    // ---- which steps are possible ----

    fn votes(&self, w: &World, voter: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(voter)];
        for term in member.term..=self.scope.terms {
            if member.voted && member.term == term {
                continue;
            }
            let heard =
                |other: &u8| self.is_heard(w, voter, *other) && self.is_heard(w, *other, voter);
            for candidate in self.running(w).filter(heard) {
                let asked = w.nodes[usize::from(candidate)].asked[usize::from(term)];
                if asked >= member.log.position() {
                    out.push(Step::Vote { voter, candidate, term });
                }
            }
        }
    }

    fn follows(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let follower = &w.nodes[usize::from(node)];
        for term in follower.term.max(1)..=self.scope.terms {
            let sent = w.sent[usize::from(term)].log;
            if follower.role == Role::Leader && follower.term == term {
                continue;
            }
            let common = follower.log.common(sent);
            let uptos = common.max(1)..=sent.len();
            let uptos = uptos.filter(|upto| !self.is_replaced_in(w, node, sent.prefix(*upto)));
            out.extend(uptos.map(|upto| Step::Follow { node, term, upto }));
        }
    }

    fn proposals(&self, w: &World, leader: u8, out: &mut Vec<Step>) {
        let log = w.nodes[usize::from(leader)].log;
        if log.len() >= self.scope.entries {
            return;
        }
        out.push(Step::Propose { leader, loss: 0 });
        let mut losses = w.nodes.map(|node| node.rejoining);
        if self.scope.old_disk {
            // The process on the old disk does not wait for a rejoin entry.
            losses[usize::from(self.scope.nodes)] = 0;
        }
        if leader == self.scope.nodes && self.on(Rule::OldDiskStops) {
            losses[usize::from(w.old_disk_of - 1)] = 0;
        }
        if !self.on(Rule::EntryAfterLoss) && w.losses < self.scope.losses {
            losses[NODES_MAX - 1] = w.losses + 1;
        }
        let missing = losses.iter().filter(|loss| **loss != 0 && log.rejoin(**loss).is_none());
        out.extend(missing.map(|loss| Step::Propose { leader, loss: *loss }));
    }

    /// Snapshots that were sent or can be sent now: the term of the sender, and all that it has applied.
    fn sent_snapshots(&self, w: &World) -> Vec<(u8, Log)> {
        // Earlier leaders may have sent snapshots, too.
        let leaders = (1..).zip(&w.sent[1..]).filter(|(_, sent)| sent.led);
        let mut sent: Vec<_> = leaders
            .map(|(term, sent)| {
                if self.on(Rule::EntryCommitted) {
                    (term, sent.log.prefix(sent.commit))
                } else {
                    (term, sent.log)
                }
            })
            .collect();
        let committed = w.sent.iter().max_by_key(|sent| sent.commit);
        let committed = committed.map_or(Log::default(), |sent| sent.log.prefix(sent.commit));
        let nodes = &w.nodes[..usize::from(self.scope.nodes)];
        let others = nodes.iter().filter(|node| node.rejoining == 0 && node.term > 0);
        sent.extend(others.map(|node| (node.term, node.log.prefix(node.log.common(committed)))));
        sent
    }

    fn rejoins(&self, w: &World, node: u8, out: &mut Vec<Step>) {
        let member = &w.nodes[usize::from(node)];
        for (term, applied) in self.sent_snapshots(w) {
            let entry = if self.on(Rule::BootCompared) {
                applied.rejoin(member.rejoining)
            } else {
                // `lost` also includes the node's latest loss.
                (1..=w.losses)
                    .filter(|loss| member.lost & bit(*loss) != 0)
                    .filter_map(|loss| applied.rejoin(loss))
                    .min()
            };
            let least = match self.off[..] {
                [Rule::EntryAwaited] => Some(0),
                [Rule::SnapshotHasEntry] => entry.map(|_| 0),
                _ => entry,
            };
            let Some(least) = least else { continue };
            if !self.on(Rule::DurableFirst) {
                out.push(Step::Tear(node));
            }
            for upto in least..=applied.len() {
                let step = Step::Rejoin { node, term, snapshot: applied.prefix(upto) };
                if !out.contains(&step) {
                    out.push(step);
                }
            }
        }
    }
}

impl Model for RaftRejoin {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::default();
        if self.scope.led {
            for node in &mut world.nodes[..usize::from(self.scope.nodes)] {
                (node.term, node.voted) = (1, true);
            }
            let log = Log::default().push(Entry { term: 1, loss: 0 });
            (world.nodes[0].log, world.nodes[0].role) = (log, Role::Leader);
            world.sent[1] = SentAppends { log, commit: 0, led: true };
        }
        vec![world]
    }

    fn actions(&self, w: &World, out: &mut Vec<Step>) {
        if w.broken != 0 {
            return;
        }
        for node in self.running(w) {
            let member = &w.nodes[usize::from(node)];
            let mute = member.rejoining != 0;
            if !mute {
                let terms = member.term + 1..=self.scope.terms;
                out.extend(terms.map(|term| Step::Campaign { node, term }));
            }
            if !mute || !self.on(Rule::MuteVotes) {
                self.votes(w, node, out);
            }
            if !mute || !self.on(Rule::MuteAcks) {
                self.follows(w, node, out);
            }
            if member.role == Role::Leader {
                self.proposals(w, node, out);
            }
            if mute {
                self.rejoins(w, node, out);
            }
            if w.losses < self.scope.losses && node < self.scope.nodes {
                out.push(if self.scope.old_disk { Step::Replace(node) } else { Step::Lose(node) });
            }
        }
    }

    fn next_state(&self, w: &World, step: Step) -> Option<World> {
        let mut next = *w;
        self.perform(&mut next, step);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<RaftRejoin>> {
        fn held(w: &World, what: ViolatedProperty) -> bool {
            w.broken & what as u8 == 0
        }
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
            Property::always("AcknowledgedIsKept", |_, w: &World| keeps_acknowledged(w)),
        ]
    }
}

/// Every participating node has what its leader believes it has. raft-rs needs that: it panics on a commit index
/// beyond the log, and ignores a node that rejects entries which it has acknowledged.
fn keeps_acknowledged(w: &World) -> bool {
    let leaders = w.nodes.iter().filter(|node| node.role == Role::Leader);
    leaders.into_iter().all(|leader| {
        let followers =
            w.nodes.iter().filter(|node| node.rejoining == 0 && node.term <= leader.term);
        let acked = |node: &Node| node.acked[usize::from(leader.term)];
        followers.into_iter().all(|node| acked(node) <= node.log.common(leader.log))
    })
}

impl TraceableModel for RaftRejoin {
    fn trace(&self, world: &World, step: Option<&Step>) -> String {
        let step = step.map_or(String::new(), |step| step.to_string());
        format!("{step:<45} in {world:?}")
    }
}
