//! A node starts with a Raft log that lacks changes of the members. There are no other faults.

use std::collections::BTreeSet;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, RemoveMember, SetMember};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Command, MemberChange, PeerMessage, RaftEntry, command};
use prost::Message;

use super::away::{FOR_GOOD_US, name};
use super::{Event, World};
use crate::options::MissedChanges;

/// Time for a change of the members to get as far as it can, in microseconds.
const CHANGE_US: u64 = 2_500_000;
/// Time within which a started majority must have a Raft leader, in microseconds.
const LEADER_WITHIN_US: u64 = 15_000_000;

/// Keeps the Raft log from one node, from the first change of Raft's voters on.
pub(super) struct WithheldLog {
    node: usize,
    has_begun: bool,
    /// The greatest applied index that any node has reported, and Raft's voters at that index.
    newest_index: u64,
    newest_voters: Vec<usize>,
}

impl WithheldLog {
    /// To be called for each message. Returns whether it is lost.
    pub(super) fn intercept(&mut self, to: usize, message: &PeerMessage) -> bool {
        match &message.kind {
            Some(Kind::Raft(raft)) => {
                self.has_begun |= raft.entries.iter().any(is_member_step);
                self.has_begun && to == self.node
            }
            Some(Kind::Beat(beat))
                if beat.raft_applied > self.newest_index && !beat.raft_voters.is_empty() =>
            {
                self.newest_index = beat.raft_applied;
                self.newest_voters = beat.raft_voters.iter().map(|id| *id as usize - 1).collect();
                false
            }
            _ => false,
        }
    }
}

fn is_member_step(entry: &RaftEntry) -> bool {
    let kind = Command::decode(&entry.data[..]).ok().and_then(|command| command.kind);
    matches!(kind, Some(command::Kind::MemberStep(_)))
}

impl World {
    pub(super) fn start_after_missed_changes(&mut self, how: MissedChanges) {
        self.wait_until("the first commit", |world| world.book.acked > 0);
        self.clients.iter_mut().for_each(|client| client.quiet = true);
        match how {
            MissedChanges::NeverReceived => self.restart_majority_after_changes(),
            MissedChanges::DiskReset => self.reset_disk_to_former_members(),
        }
    }

    fn restart_majority_after_changes(&mut self) {
        let founders = self.options.nodes;
        let behind = self.rng.index(founders + 1);
        let mut members = Vec::from_iter(0..founders);
        self.withheld_log = Some(WithheldLog {
            node: behind,
            has_begun: behind < founders && self.rng.chance(500),
            newest_index: 0,
            newest_voters: members.clone(),
        });
        // If the node has led Raft, another one takes over.
        self.until(self.now + CHANGE_US, |_| false);
        let mut spares = founders..self.hosts.len();
        for _ in 0..=self.rng.below(3) {
            let others = Vec::from_iter(members.iter().copied().filter(|node| *node != behind));
            let adds = others.len() < 2 || !members.contains(&behind) || self.rng.chance(500);
            let verb = if adds {
                let Some(spare) = spares.next() else { break };
                members.push(spare);
                Verb::AddMember(AddMember {
                    node: name(spare),
                    role: "voter".into(),
                    ..AddMember::default()
                })
            } else {
                let node = others[self.rng.index(others.len())];
                members.retain(|member| *member != node);
                self.removal_or_demotion(node)
            };
            self.ask(others.first().copied().unwrap_or(behind), verb);
            self.until(self.now + CHANGE_US, |_| false);
        }
        let voters = self.withheld_log.take().expect("it was set").newest_voters;
        let running = self.choose_bare_majority(&voters, behind);
        self.check_majority_elects(&running);
    }

    pub(super) fn removal_or_demotion(&mut self, node: usize) -> Verb {
        if self.rng.chance(500) {
            return Verb::RemoveMember(RemoveMember {
                node: name(node),
                force: true,
                ..RemoveMember::default()
            });
        }
        let change = Some(MemberChange { role: Some("learner".into()), ..MemberChange::default() });
        Verb::SetMember(SetMember { node: name(node), change, force: true, ..SetMember::default() })
    }

    /// The node `behind`, just enough voters for a majority, and some of the hosts that have no vote.
    fn choose_bare_majority(&mut self, voters: &[usize], behind: usize) -> BTreeSet<usize> {
        let mut running = BTreeSet::from([behind]);
        while 2 * voters.iter().filter(|voter| running.contains(voter)).count() <= voters.len() {
            running.insert(voters[self.rng.index(voters.len())]);
        }
        let founders = self.options.nodes;
        if behind == founders && voters.contains(&behind) {
            self.count("a new voter has missed that it votes");
        } else if running.iter().filter(|node| **node < founders).count() * 2 <= founders {
            self.count("the running voters are a minority of the founders");
        }
        running.extend(
            (0..self.hosts.len()).filter(|node| !voters.contains(node) && self.rng.chance(500)),
        );
        running
    }

    /// Kills all nodes, and starts these again.
    fn check_majority_elects(&mut self, running: &BTreeSet<usize>) {
        let names = Vec::from_iter(running.iter().copied().map(name));
        self.trace.line(format_args!("FAULT all nodes die, and only {names:?} start"));
        for node in 0..self.hosts.len() {
            if self.hosts[node].process.is_some() {
                self.dies(node, false, FOR_GOOD_US);
            }
        }
        for &node in running {
            let (down, after_us) = (self.hosts[node].downs, self.rng.between(1000, 1_000_000));
            self.at(after_us, Event::Start { node, down });
        }
        let has_leader =
            |world: &mut World| running.iter().any(|node| world.ledger.says(*node).leads);
        assert!(
            self.until(self.now + LEADER_WITHIN_US, has_leader),
            "violated MajorityElects: {names:?} run, and elect no Raft leader;{}",
            self.ledger.describe()
        );
    }

    /// A founder's disk is reset to an image from before another founder was replaced by a new member.
    fn reset_disk_to_former_members(&mut self) {
        self.wait_settled();
        let founders = self.options.nodes;
        let node = self.rng.index(founders);
        let image = self.hosts[node].medium.lock().image();
        self.add_spare(founders, "voter");
        self.wait_until("the new member to count", |world| world.ledger.is_voter(founders));
        self.remove_for_good((node + 1) % founders);
        self.wait_settled();
        self.dies(node, true, 100_000);
        self.roll_back(node, &image);
        self.wait_until("the reset disk to count", |world| world.is_whole(node));
        self.count("disk reset to former members");
    }
}
