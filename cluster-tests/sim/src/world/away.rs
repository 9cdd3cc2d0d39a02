//! Disks that are replaced or lose their Raft state at the worst time: while a member is away, or beside a witness.
//!
//! Other faults continue between the steps, but damage no disk. Every acknowledged commit stays on a sound disk, so the
//! run must end healthy (NothingForever, Liveness), and an admitted disk must not be accused (SoundNotAccused).

use packmaster_core::node::Input;
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::{AMNESIAC, RECOVERING, REJOINING};
use packmaster_core::types::NodeId;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AddMember, ConfigSet, Promote, RemoveMember, ReplaceDisk, SetPause};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Beat, PeerMessage, PeerView};

use super::{Host, World};
use crate::disk::LostFile;
use crate::faults::Fault;
use crate::ledger::DiskCondition;

/// Time within which a step must be complete, in microseconds. A node that has lost its data counts again within a
/// minute.
const STEP_WITHIN_US: u64 = 120_000_000;
/// Longer than any run, in microseconds.
pub(super) const FOR_GOOD_US: u64 = 3_600_000_000;
/// What a node logs when it believes an accusation.
const BELIEVED: &str = "this node has forgotten what it promised";
/// What a node logs when its quarantine is disproved.
const ACQUITTED: &str = "the quarantine of this node ends";

/// What the Raft leader logs when no report can prove that a master would have everything.
const STOPPED: &str = "election stopped: a person must look";
const RAFT_LOG_RENEWED: &str = "the Raft log is created anew";

/// What a member knew when it left.
struct AbsentMemberView {
    member: usize,
    applied: u64,
    disks: Vec<[u8; 16]>,
}

pub(super) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

impl World {
    /// One member is off or cut off while two others get new disks or lose their Raft logs. With spares it is a
    /// learner, and a second spare takes the place of a voter meanwhile.
    pub(super) fn change_disks_behind_a_member(&mut self) {
        let nodes = self.options.nodes;
        self.wait_until("the first commit", |world| world.ledger.has_begun());
        let member = if self.options.spares > 0 {
            self.add_spare(nodes, "learner");
            nodes
        } else if self.options.witness && self.rng.chance(500) {
            nodes - 1
        } else {
            self.rng.index(nodes)
        };
        self.wait_settled();
        let old = self.send_away(member);
        let mut present: Vec<usize> = (0..nodes).filter(|node| *node != member).collect();
        if self.options.spares > 1 {
            self.add_spare(nodes + 1, "voter");
            // Until the new voter counts, the two remaining voters could not afford to lose a disk.
            self.wait_until("the new member to count", |world| world.ledger.is_voter(nodes + 1));
            let leaves = present.swap_remove(self.rng.index(present.len()));
            self.remove_for_good(leaves);
        }
        let mut replaced = Vec::new();
        for _ in 0..2 {
            let node = present.swap_remove(self.rng.index(present.len()));
            if replaced.is_empty() || self.rng.chance(750) {
                self.give_new_disk(node, true);
                replaced.push(node);
            }
            if replaced.last() != Some(&node) || self.rng.chance(200) {
                self.lose_raft_log(node);
            }
            self.let_faults_happen();
        }
        self.accuse_as_older_version(&old, replaced[0]);
        self.bring_back(member, &replaced);
        self.let_faults_happen();
    }

    /// A data node beside a witness gets a new disk or an older image, while the other one has every commit.
    pub(super) fn change_disk_beside_a_witness(&mut self) {
        self.wait_until("the first commit", |world| world.ledger.has_begun());
        self.let_faults_happen();
        self.wait_settled();
        self.set_durability();
        let node = self.rng.index(self.options.data_nodes());
        let image = self.hosts[node].medium.lock().image();
        // An election counts a promise that the image lacks, so a restart of all nodes does not hide the rollback.
        self.promote_to(1 - self.ledger.master().expect("the members have settled"));
        if self.rng.chance(600) {
            self.promote_to(node);
        }
        self.wait_settled();
        if self.ledger.may_be_alone(node) {
            return self.end_calm();
        }
        let is_master = self.ledger.master() == Some(node);
        self.count(if is_master {
            "master's disk lost beside a witness"
        } else {
            "slave's disk lost beside a witness"
        });
        if self.rng.chance(500) {
            self.restart_all();
        }
        if self.rng.chance(450) {
            self.dies(node, true, 100_000);
            self.roll_back(node, &image);
            self.count("disk reset beside a witness");
            self.wait_until("the reset disk to count", |world| world.is_whole(node));
        } else {
            self.give_new_disk(node, false);
        }
        self.let_faults_happen();
    }

    fn send_away(&mut self, member: usize) -> AbsentMemberView {
        self.trace.line(format_args!("FAULT {} is away for long", name(member)));
        if self.rng.chance(600) {
            self.hosts[member].refused = true;
            self.dies(member, true, 1000);
            self.count("member off for long");
        } else {
            for other in 0..self.hosts.len() {
                self.cut((member, other), FOR_GOOD_US);
                self.cut((other, member), FOR_GOOD_US);
            }
            self.count("member cut off for long");
        }
        self.view_of(member)
    }

    fn view_of(&self, member: usize) -> AbsentMemberView {
        let disks = self.hosts.iter().map(|host| host.disk_uuid).collect();
        AbsentMemberView { member, applied: self.ledger.raft_committed(), disks }
    }

    fn bring_back(&mut self, member: usize, replaced: &[usize]) {
        self.trace.line(format_args!("{} returns", name(member)));
        self.hosts[member].refused = false;
        let acquitted = self.trace.said(ACQUITTED);
        if self.rng.chance(500) {
            self.restart_all();
            if self.rng.chance(700) {
                replaced.iter().for_each(|node| self.mark_as_older_version(*node));
                self.rescue_if_marks_cost_a_majority(replaced.len());
            }
        }
        self.wait_settled();
        if self.trace.said(ACQUITTED) > acquitted {
            self.count("stored quarantine disproved");
        }
    }

    /// A quarantine marker cannot be disproved once the others have a Raft leader, so its node gives up its promise. If
    /// too few voters then know what they have acknowledged, only a rescue helps, and that must keep every commit.
    fn rescue_if_marks_cost_a_majority(&mut self, marks: usize) {
        let (stopped, renewed) = (self.trace.said(STOPPED), self.trace.said(RAFT_LOG_RENEWED));
        let is_stopped = |world: &World| {
            marks > 1
                && world.trace.said(STOPPED) > stopped
                && world.trace.said(RAFT_LOG_RENEWED) >= renewed + marks as u64
        };
        let has_master =
            |world: &World| (0..world.hosts.len()).any(|node| world.ledger.says(node).is_master);
        self.begin_calm();
        self.make_well();
        self.wait_until("a master", |world| has_master(world) || is_stopped(world));
        if !has_master(self) && !self.until(self.now + 5_000_000, |world| has_master(world)) {
            self.lose_most_and_rescue();
        }
    }

    /// Creates the marker file with which 0.2.0 quarantines a stopped node for good.
    fn mark_as_older_version(&mut self, node: usize) {
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        let medium = self.hosts[node].medium.clone();
        let disk = medium.mount();
        disk.create(AMNESIAC).and_then(|_| disk.sync_dir()).expect("a sound disk");
        medium.lock().unmount();
    }

    /// An accuser of 0.2.0 repeats stale claims, and must be ignored. But an accuser that knows a disk unknown to the
    /// cluster is the last trace of a rolled-back history, and must be believed, although its Raft index is as low.
    fn accuse_as_older_version(&mut self, old: &AbsentMemberView, node: usize) {
        self.begin_calm();
        self.wait_until("the accused node to run", |world| world.is_whole(node));
        self.repeat_claims(old, node);
        if !self.rng.chance(300) {
            return;
        }
        let mut disks = old.disks.clone();
        disks[node] = [0xee; 16];
        let (lost_history, believed) =
            (AbsentMemberView { disks, ..*old }, self.trace.said(BELIEVED));
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        let mut has_returned = false;
        for _ in 0..10 {
            if self.trace.said(BELIEVED) > believed {
                if has_returned {
                    self.uncut((old.member, node));
                }
                self.count("accuser from a lost history believed");
                return self.wait_until("the accused node to rejoin", |world| world.is_whole(node));
            }
            // Earlier faults may still stop the node, and then it hears no claim.
            let listens =
                |world: &World| world.hosts[node].process.is_some() && !world.hosts[node].stalled;
            if !listens(self) {
                self.wait_until("the accused node to run", listens);
            }
            // The end of another cut may have let the member return. Its true heartbeats would withdraw the claims.
            if self.hosts[old.member].process.is_some() {
                has_returned |= !std::mem::replace(&mut self.link(old.member, node).cut, true);
            }
            self.repeat_claims(&lost_history, node);
        }
        panic!(
            "violated AmnesiacSilent: {} ignores a claim about a disk that no command has replaced",
            name(node)
        );
    }

    /// `accuser` claims to know another disk of `node`, as a member from a history that the others have lost.
    pub(super) fn accuse_from_lost_history(&mut self, node: usize, accuser: usize) {
        let mut view = self.view_of(accuser);
        view.disks[node] = [0xee; 16];
        self.ledger.disk_damaged(node, DiskCondition::Damaged);
        self.repeat_claims(&view, node);
    }

    /// Gives `node` heartbeats in the name of the absent member, for longer than it takes to accept a claim.
    fn repeat_claims(&mut self, old: &AbsentMemberView, node: usize) {
        let view = |(index, disk): (usize, &[u8; 16])| PeerView {
            node: index as u64 + 1,
            disk_uuid: disk.to_vec().into(),
            ..PeerView::default()
        };
        let views = old.disks.iter().enumerate().map(view).collect();
        let beat = Beat { raft_applied: old.applied, views, ..Beat::default() };
        let message = PeerMessage { kind: Some(Kind::Beat(Box::new(beat))) };
        let (from, from_disk) = (NodeId(old.member as u64 + 1), old.disks[old.member]);
        for _ in 0..8 {
            self.ledger.on_arrival(node, old.member, &message);
            self.put(node, Input::Peer { from, from_disk, message: message.clone() });
            self.until(self.now + 50_000, |_| false);
        }
    }

    // ---- what administrators and disks do ----

    pub(super) fn add_spare(&mut self, node: usize, role: &str) {
        self.begin_calm();
        let add = AddMember { node: name(node), role: role.into(), ..AddMember::default() };
        self.ask_until("the new member to take part", &Verb::AddMember(add), |world| {
            world.is_whole(node)
        });
    }

    pub(super) fn remove_for_good(&mut self, node: usize) {
        let remove = RemoveMember { node: name(node), force: true, ..RemoveMember::default() };
        self.ask_until("the removed member to end", &Verb::RemoveMember(remove), |world| {
            world.hosts[node].refused
        });
        self.count("members changed behind a member");
    }

    fn set_durability(&mut self) {
        let value = self.options.durability.expect("the options name one");
        let set = ConfigSet { name: "durability".into(), value: value.into() };
        let has_it = |host: &Host| {
            host.process.as_ref().is_some_and(|process| process.core.durability().name() == value)
        };
        self.ask_until("the durability", &Verb::ConfigSet(set), |world| {
            world.hosts.iter().all(has_it)
        });
    }

    fn promote_to(&mut self, node: usize) {
        let promote = Promote { node: name(node), ..Promote::default() };
        self.ask_until("a promote", &Verb::Promote(promote), |world| {
            world.ledger.says(node).is_master
        });
    }

    fn give_new_disk(&mut self, node: usize, force: bool) {
        self.begin_calm();
        self.trace.line(format_args!("FAULT {} gets a new disk", name(node)));
        self.dies(node, true, 300_000);
        self.wipe(node);
        self.hosts[node].damaged = true;
        self.look(node);
        let replace = ReplaceDisk { node: name(node), force, ..ReplaceDisk::default() };
        self.ask_until("the new disk to count", &Verb::ReplaceDisk(replace), |world| {
            world.is_whole(node)
        });
    }

    fn lose_raft_log(&mut self, node: usize) {
        self.begin_calm();
        let lose = Fault::Lose { node, what: LostFile::RaftLog, down_us: 300_000 };
        if self.inject(&lose) {
            self.count("rejoin behind a member");
            self.wait_until("the node to rejoin", |world| world.is_whole(node));
        }
    }

    fn restart_all(&mut self) {
        self.make_well();
        self.inject(&Fault::CrashAll { power: true });
        self.count("all start together after a disk has changed");
    }

    // ---- waiting ----

    /// Whether the node runs, and has recovered everything that its disk lost.
    pub(super) fn is_whole(&self, node: usize) -> bool {
        let (disk_state, says) = (self.hosts[node].medium.lock(), self.ledger.says(node));
        let has = |name: &str| disk_state.durable_names().contains_key(name);
        let is_marked = [RECOVERING, REJOINING, AMNESIAC].into_iter().any(has);
        says.counts && has("promise") && !is_marked && !self.ledger.has_forgotten_votes(node)
    }

    /// Stops new faults from beginning. Those that have begun end by themselves.
    fn begin_calm(&mut self) {
        self.calm_until = u64::MAX;
    }

    fn end_calm(&mut self) {
        self.calm_until = self.now;
    }

    fn let_faults_happen(&mut self) {
        self.end_calm();
        let for_us = self.rng.between(200_000, 1_500_000);
        self.until(self.now + for_us, |_| false);
    }

    /// Heals everything, and waits until the cluster is healthy.
    pub(super) fn wait_settled(&mut self) {
        self.begin_calm();
        self.make_well();
        self.wait_until("a master", |world| {
            (0..world.hosts.len()).any(|node| world.ledger.says(node).is_master)
        });
        self.settle_members();
        self.status_asked = None;
    }

    pub(super) fn wait_until(&mut self, what: &str, done: impl Fn(&World) -> bool) {
        self.ask_until(what, &Verb::SetPause(SetPause::default()), done);
    }

    /// Repeats a request until `done`. Also repeats the request to resume, which may have been lost after a pause.
    fn ask_until(&mut self, what: &str, verb: &Verb, done: impl Fn(&World) -> bool) {
        let end = self.now + STEP_WITHIN_US;
        while !self.until(self.now + 500_000, |world| done(world)) {
            assert!(
                self.now < end,
                "violated NothingForever: waited in vain for {what};{}",
                self.ledger.describe()
            );
            let by = self.rng.index(self.hosts.len());
            self.ask(by, verb.clone());
            if !matches!(verb, Verb::SetPause(_)) {
                self.ask(by, Verb::SetPause(SetPause::default()));
            }
        }
    }
}
