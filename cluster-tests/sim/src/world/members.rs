//! Members that join and leave while everything else happens.
//!
//! With `Options::spares`, some hosts are not members at first and ask to join. Administrators add and remove members
//! at random. As in production (`peers::address_book`), a host has connections only with members that its core knows.

use std::collections::BTreeSet;

use bytes::Bytes;
use packmaster_core::node::Input;
use packmaster_core::types::NodeId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{
    AddMember, AdminReply, RemoveMember, ReplaceDisk, SetMember, SetPause, Status,
};
use packmaster_proto::control::{Member, MemberChange};
use serde_json::Value;

use super::{Event, World};

/// Time within which the members must settle when no more are added or removed, in microseconds. A node that has lost
/// its data counts again within a minute.
const SETTLE_WITHIN_US: u64 = 120_000_000;
/// Time within which every node of a healthy cluster has applied a command.
const APPLIED_WITHIN_US: u64 = 1_000_000;

impl World {
    /// The hosts that `node` lists in its configuration: the initial members, and itself.
    pub(super) fn listed(&self, node: usize) -> BTreeSet<usize> {
        (0..self.options.nodes).chain([node]).collect()
    }

    pub(super) fn member(&self, node: usize) -> Member {
        let name = format!("n{}", node + 1);
        Member {
            id: node as u64 + 1,
            durus: format!("{name}:2972"),
            peer: format!("{name}:2970"),
            http: format!("{name}:2971"),
            name,
            role: if self.options.witness && node + 1 == self.options.nodes {
                "witness"
            } else {
                "voter"
            }
            .into(),
            priority: self.priorities[node],
            may_be_master: self
                .scenario
                .as_ref()
                .is_none_or(|hooks| hooks.never_master != Some(node)),
            ..Member::default()
        }
    }

    /// Updates the connections of `node` after its core has announced the members.
    pub(super) fn connect_members(&mut self, node: usize, members: &[Member]) {
        let ids = members.iter().map(|member| member.id as usize - 1);
        let book: BTreeSet<usize> = ids.filter(|peer| *peer != node).collect();
        let before = std::mem::replace(&mut self.hosts[node].book, book.clone());
        for peer in before.difference(&book) {
            let link = self.link(node, *peer);
            link.up = false;
            link.era += 1;
            link.held.clear();
            // The node also closes the connections that the removed peer has opened.
            let era = self.link(*peer, node).era;
            self.at(1000, Event::LinkLost { from: *peer, to: node, era });
        }
        let life = self.hosts[node].life;
        for peer in book.difference(&before) {
            self.at(1000, Event::Dial { from: node, life, to: *peer });
        }
    }

    /// Whether `from`, which wants to connect, is unknown to `to`. If so, `to` sends the list of members to `from`.
    pub(super) fn is_newcomer(&mut self, from: usize, to: usize) -> bool {
        if self.hosts[to].book.contains(&from) {
            return false;
        }
        self.link(from, to).was_turned_away = true;
        let disk_uuid = Bytes::copy_from_slice(&self.hosts[from].disk_uuid);
        let member = Member { disk_uuid, ..self.member(from) };
        let last_node = self.hosts[from].last_node;
        self.put(to, Input::Newcomer { member, last_node });
        let known: Vec<usize> = self.hosts[to].book.iter().copied().chain([to]).collect();
        let members = known.into_iter().map(|node| self.member(node)).collect();
        let last_node = self.hosts[to].last_node;
        self.put(from, Input::MembersTold { members, last_node });
        self.put(from, Input::PeerDown { peer: NodeId(to as u64 + 1), refused: false });
        let (life, after) = (self.hosts[from].life, self.rng.between(200_000, 2_000_000));
        self.at(after, Event::Dial { from, life, to });
        true
    }

    /// An administrator adds or removes a member, or gives it another role.
    pub(super) fn change_members(&mut self) {
        if self.mending {
            return;
        }
        let (by, node) = (self.rng.index(self.hosts.len()), self.rng.index(self.hosts.len()));
        let name = format!("n{}", node + 1);
        // With `force`, the cluster can shrink to a single node.
        let force = self.rng.chance(300);
        let verb = match self.rng.chance(600) {
            _ if self.options.only_learners_join => Verb::AddMember(AddMember {
                node: name,
                role: "learner".into(),
                ..Default::default()
            }),
            _ if self.rng.chance(200) => {
                let role = if self.rng.chance(500) { "learner" } else { "voter" };
                let change = Some(MemberChange { role: Some(role.into()), ..Default::default() });
                Verb::SetMember(SetMember { node: name, change, force, ..Default::default() })
            }
            true => {
                let role = match self.rng.below(10) {
                    0 => "learner",
                    1 | 2 if !self.options.two_stay => "witness",
                    _ => "voter",
                }
                .into();
                Verb::AddMember(AddMember { node: name, role, ..Default::default() })
            }
            false => Verb::RemoveMember(RemoveMember { node: name, force, ..Default::default() }),
        };
        if node >= 2 || !self.options.two_stay {
            self.ask(by, verb);
        }
        let after = self.rng.between(100_000, 2_000_000);
        self.at(after, Event::Members);
    }

    /// Checks that all members settle, and finds out which of them keep the data. Later checks ignore the other hosts.
    pub(super) fn settle_members(&mut self) {
        if !self.options.voters_change() {
            return;
        }
        let mut ask_at = self.now;
        let patience = self.now + SETTLE_WITHIN_US / 8;
        let settled = |world: &mut World| {
            if world.now >= ask_at {
                ask_at = world.now + 500_000;
                world.start_without_identity();
                let by = world.rng.index(world.hosts.len());
                if world.now > patience {
                    // A paused cluster is not healthy, and the request that was to end a pause may have been lost or
                    // refused.
                    world.ask(by, Verb::SetPause(SetPause::default()));
                }
                world.status_asked = Some(world.ask(by, Verb::Status(Status::default())));
            }
            world.members.is_some()
        };
        let end = self.now + SETTLE_WITHIN_US;
        assert!(
            self.until(end, settled),
            "violated NothingForever: the members do not settle;{}",
            self.ledger.describe()
        );
        let members = self.members.take().expect("just seen");
        self.trace.line(format_args!("the members are {members:?}"));
        for (node, host) in self.hosts.iter_mut().enumerate() {
            let is_member = members.contains(&format!("n{}", node + 1));
            host.out = (!is_member).then(|| "it is no member".to_string());
        }
        let now = members.len();
        self.count(match now.cmp(&self.options.nodes) {
            std::cmp::Ordering::Less => "fewer members at the end",
            std::cmp::Ordering::Equal => "as many members at the end",
            std::cmp::Ordering::Greater => "more members at the end",
        });
    }

    /// Restarts every node that has lost its identity with an empty directory, as its error message advises.
    pub(super) fn start_without_identity(&mut self) {
        for node in 0..self.hosts.len() {
            let host = &mut self.hosts[node];
            if host.out.take_if(|why| why.contains("move the directory away")).is_some() {
                host.refused = false;
                self.wipe(node);
                self.look(node);
                self.start(node);
            }
        }
    }

    /// Records the members, if the status shows a healthy cluster that no node is joining.
    pub(super) fn on_status(&mut self, reply: &AdminReply) {
        if self.status_asked != Some(reply.id) {
            return;
        }
        let Ok(status) = serde_json::from_slice::<Value>(&reply.json) else { return };
        let nodes = status["nodes"].as_array().expect("a status has nodes");
        let text = |node: &Value, field: &str| node[field].as_str().unwrap_or_default().to_owned();
        let has_settled = |node: &Value| {
            let role = text(node, "role");
            role == "master"
                || role == "slave"
                || (["learner", "witness"].contains(&&*role) && node["in_step"] == true)
        };
        // The administrator runs what the status suggests for a new disk.
        let next = status["next"].as_array().into_iter().flatten().filter_map(Value::as_str);
        for rest in next.filter_map(|line| line.strip_prefix("packmaster ctl member replace ")) {
            let node = rest.split(' ').next().unwrap_or_default().to_owned();
            let by = self.rng.index(self.hosts.len());
            self.ask(by, Verb::ReplaceDisk(ReplaceDisk { node, ..ReplaceDisk::default() }));
        }
        // The role of a master does not show that it is leaving.
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let is_anyone_leaving = problems.any(|problem| problem["code"] == "removal_waiting");
        // No status shows a change that is still on its way.
        let may_change = is_anyone_leaving
            || self.is_member_request_open()
            || self.now < self.members_proposed_at + APPLIED_WITHIN_US;
        if status["verdict"] == "healthy" && nodes.iter().all(has_settled) && !may_change {
            self.members = Some(
                nodes
                    .iter()
                    .filter(|node| node["role"] != "witness")
                    .map(|node| text(node, "name"))
                    .collect(),
            );
        }
    }
}
