//! Tests of drivers with real logs on disks in memory. The network is a list of messages.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use packmaster_proto::control::RaftEntry;
use slog::Discard;

use super::super::log::RaftLog;
use super::super::test_disk::{TestDisk, UnsyncedDataSurvival};
use super::*;

/// What a node has applied: enough to compare nodes and to serve as a snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
struct Applied {
    index: u64,
    /// CRC of all commands in order.
    sum: u32,
}

impl Applied {
    fn apply(&mut self, index: u64, data: &[u8]) {
        assert!(index > self.index, "{index} after {}", self.index);
        self.index = index;
        self.sum = crc32c::crc32c_append(self.sum, data);
    }

    fn encode(&self) -> Vec<u8> {
        [&self.index.to_be_bytes()[..], &self.sum.to_be_bytes()[..]].concat()
    }

    fn decode(bytes: &[u8]) -> Applied {
        let (index, sum) = bytes.split_at(8);
        let index = u64::from_be_bytes(index.try_into().unwrap());
        Applied { index, sum: u32::from_be_bytes(sum.try_into().unwrap()) }
    }
}

struct Node {
    id: NodeId,
    disk: TestDisk,
    log: RaftLog,
    driver: Driver,
    applied: Applied,
    restored: usize,
    /// Commit index in the durable log.
    kept_commit: u64,
    /// A record that the driver returned and that is not written yet.
    writing: Option<(u64, RaftRecord)>,
}

struct Cluster {
    voters: Vec<NodeId>,
    nodes: BTreeMap<NodeId, Node>,
    network: VecDeque<RaftMessage>,
    cut_off: BTreeSet<NodeId>,
    /// The state after each index, as the first node reached it.
    history: BTreeMap<u64, Applied>,
}

fn start(id: NodeId, voters: &[NodeId], disk: TestDisk) -> Node {
    let (log, recovered) = RaftLog::open(Arc::new(disk.clone())).unwrap();
    let logger = Logger::root(Discard, o!());
    let ticks = 8 + 3 * id.0 as usize;
    let kept_commit = recovered.hard_state.commit;
    let driver = Driver::new(id, voters, recovered, ticks, &logger).unwrap();
    let applied = Applied::default();
    Node { id, disk, log, driver, applied, restored: 0, kept_commit, writing: None }
}

/// The members that a command of `Cluster::change` names: those that count, and those that learn.
fn members_of(data: &[u8]) -> Option<(Vec<NodeId>, Vec<NodeId>)> {
    let (count, ids) = data.strip_prefix(b"M")?.split_first()?;
    let ids: Vec<NodeId> = ids.iter().map(|id| NodeId(u64::from(*id))).collect();
    let (voters, learners) = ids.split_at(usize::from(*count));
    Some((voters.to_vec(), learners.to_vec()))
}

impl Cluster {
    fn new(count: u64) -> Cluster {
        let voters: Vec<NodeId> = (1..=count).map(NodeId).collect();
        let nodes = voters.iter().map(|id| (*id, start(*id, &voters, TestDisk::default())));
        let nodes = nodes.collect();
        let (network, cut_off) = (VecDeque::new(), BTreeSet::new());
        Cluster { voters, nodes, network, cut_off, history: BTreeMap::new() }
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&NodeId(id)).unwrap()
    }

    fn driver(&mut self, id: u64) -> &mut Driver {
        &mut self.node(id).driver
    }

    /// Takes the driver's output, applies and sends. `write` writes the records.
    fn poll(&mut self, id: NodeId) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        let polled = node.driver.poll();
        let busy = !polled.is_empty();
        if let Some(data) = polled.snapshot_to_restore {
            node.applied = Applied::decode(&data);
            node.restored += 1;
        }
        for (index, data) in polled.committed_commands {
            node.applied.apply(index, &data);
            if let Some((voters, learners)) = members_of(&data) {
                node.driver.set_members(&voters, &learners, NodeId(4));
            }
            let known = self.history.entry(index).or_insert_with(|| node.applied.clone());
            assert_eq!(*known, node.applied, "node {id} applied something else");
        }
        if let Some(record) = polled.record_to_persist {
            assert_eq!(node.writing.replace(record), None, "two records at a time");
        }
        if !self.cut_off.contains(&id) {
            self.network.extend(polled.messages);
        }
        busy
    }

    fn write(&mut self, id: NodeId) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        let Some((number, record)) = node.writing.take() else { return false };
        node.log.append(&record).unwrap();
        let commit = record.hard_state.map_or(0, |state| state.commit);
        node.kept_commit = node.kept_commit.max(commit);
        node.driver.persisted(number);
        true
    }

    fn deliver(&mut self) -> bool {
        let Some(message) = self.network.pop_front() else { return false };
        let to = NodeId(message.to);
        if let Some(node) = self.nodes.get_mut(&to).filter(|_| !self.cut_off.contains(&to)) {
            node.driver.step(&message).unwrap();
        }
        true
    }

    /// Runs until nothing is left to do. No time passes.
    fn settle(&mut self) {
        loop {
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            let mut busy = false;
            for id in ids {
                busy |= self.poll(id);
                busy |= self.write(id);
            }
            while self.deliver() {
                busy = true;
            }
            if !busy {
                return;
            }
        }
    }

    fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.nodes.values_mut().for_each(|node| node.driver.tick());
            self.settle();
        }
    }

    fn leaders(&self) -> Vec<u64> {
        let leaders = self.nodes.values().filter(|node| node.driver.is_leader());
        leaders.map(|node| node.id.0).collect()
    }

    fn elect(&mut self, id: u64) {
        self.driver(id).campaign();
        self.settle();
        assert_eq!(self.leaders(), [id]);
    }

    fn propose(&mut self, id: u64, count: u64) {
        for n in 0..count {
            self.driver(id).propose(format!("{id} {n}").into_bytes()).unwrap();
            self.settle();
        }
    }

    /// Commits a command that changes the members.
    fn change(&mut self, leader: u64, voters: &[u8], learners: &[u8]) {
        let command = [&[b'M', voters.len() as u8], voters, learners].concat();
        self.driver(leader).propose(command).unwrap();
        self.settle();
        self.tick(1);
    }

    fn kill(&mut self, id: u64) -> TestDisk {
        self.nodes
            .remove(&NodeId(id))
            .unwrap()
            .disk
            .copy_after_crash(UnsyncedDataSurvival::Nothing, false)
    }

    fn start(&mut self, id: u64, disk: TestDisk) {
        self.nodes.insert(NodeId(id), start(NodeId(id), &self.voters, disk));
    }

    fn compact(&mut self, id: u64) {
        let node = self.node(id);
        node.driver.compact(node.applied.index, node.applied.encode());
        self.settle();
    }

    fn assert_same(&self) {
        let mut applied = self.nodes.values().map(|node| &node.applied);
        let first = applied.next().unwrap();
        assert!(first.index > 0);
        applied.for_each(|other| assert_eq!(other, first));
    }
}

#[test]
fn three_elect_by_ticks_and_replicate() {
    let mut cluster = Cluster::new(3);
    cluster.tick(15);
    assert_eq!(cluster.leaders(), [1], "the shortest timeout");
    cluster.propose(1, 10);
    cluster.assert_same();
    assert_eq!(cluster.node(3).applied.index, 11);
    let follower = cluster.driver(2);
    assert_eq!(follower.leader(), Some(NodeId(1)));
    let refused = follower.propose(b"x".to_vec()).unwrap_err();
    assert!(refused.to_string().contains("that is node 1"));
}

#[test]
fn one_alone_commits_only_what_is_durable() {
    let mut cluster = Cluster::new(1);
    let id = NodeId(1);
    cluster.elect(1);
    cluster.driver(1).propose(b"x".to_vec()).unwrap();
    for _ in 0..3 {
        cluster.poll(id);
        cluster.tick_only(1);
    }
    assert_eq!(cluster.node(1).applied.index, 0, "not durable yet");
    cluster.write(id);
    cluster.poll(id);
    assert_eq!(cluster.node(1).applied.index, 2);
    cluster.settle();
    let disk = cluster.kill(1);
    cluster.start(1, disk);
    cluster.settle();
    assert_eq!(cluster.node(1).applied.index, 2, "applied again without an election");
    cluster.elect(1);
    cluster.propose(1, 1);
}

impl Cluster {
    fn tick_only(&mut self, id: u64) {
        self.driver(id).tick();
    }
}

#[test]
fn all_restart_from_their_logs() {
    let mut cluster = Cluster::new(3);
    cluster.elect(2);
    cluster.propose(2, 5);
    cluster.compact(2);
    cluster.propose(2, 5);
    let term = cluster.driver(2).term();
    let applied = cluster.node(2).applied.clone();
    for id in 1..=3 {
        let disk = cluster.kill(id);
        cluster.start(id, disk);
    }
    cluster.settle();
    let node = cluster.node(2);
    assert_eq!((node.applied.clone(), node.restored), (applied, 1), "from snapshot and entries");
    assert_eq!(node.driver.term(), term);
    cluster.elect(3);
    cluster.propose(3, 1);
    cluster.assert_same();
}

#[test]
fn a_lagging_follower_gets_the_snapshot_and_keeps_it() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 3);
    cluster.cut_off.insert(NodeId(3));
    cluster.propose(1, 20);
    cluster.compact(1);
    cluster.propose(1, 2);
    cluster.cut_off.clear();
    cluster.tick(4);
    cluster.assert_same();
    assert_eq!(cluster.node(3).restored, 1);
    cluster.propose(1, 3);
    cluster.assert_same();
    let applied = cluster.node(3).applied.clone();
    let disk = cluster.kill(3);
    cluster.start(3, disk);
    cluster.settle();
    assert_eq!(cluster.node(3).applied, applied);
}

/// raft-rs 0.7.0 panicked here: an election looks at the entries after the applied ones, but a snapshot that was not
/// durable yet had replaced them without being applied.
#[test]
fn a_campaign_waits_for_the_snapshot_being_written() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.cut_off.insert(NodeId(3));
    cluster.propose(1, 20);
    cluster.compact(1);
    cluster.cut_off.clear();
    while cluster.node(3).writing.as_ref().is_none_or(|(_, record)| record.snapshot.is_none()) {
        cluster.nodes.values_mut().for_each(|node| node.driver.tick());
        for id in 1..=3 {
            cluster.write(NodeId(id));
            cluster.poll(NodeId(id));
        }
        while cluster.deliver() {}
    }
    (0..50).for_each(|_| cluster.driver(3).tick());
    cluster.driver(3).forget_leader();
    cluster.driver(3).campaign();
    cluster.settle();
    cluster.tick(20);
    cluster.assert_same();
}

#[test]
fn a_lost_snapshot_is_sent_again() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.cut_off.insert(NodeId(3));
    cluster.propose(1, 20);
    cluster.compact(1);
    cluster.cut_off.clear();
    let mut lost = 0;
    for _ in 0..40 {
        cluster.nodes.values_mut().for_each(|node| node.driver.tick());
        for id in 1..=3 {
            cluster.poll(NodeId(id));
            cluster.write(NodeId(id));
        }
        let before = cluster.network.len();
        let is_snapshot = |message: &RaftMessage| message.snapshot.is_some();
        if lost < 2 {
            cluster.network.retain(|message| !is_snapshot(message));
            lost += before - cluster.network.len();
        }
        while cluster.deliver() {}
    }
    assert_eq!(lost, 2);
    cluster.settle();
    cluster.assert_same();
}

#[test]
fn after_forgetting_a_dead_leader_the_next_is_elected_at_once() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 3);
    cluster.kill(1);
    cluster.driver(2).campaign();
    cluster.settle();
    assert_eq!(cluster.leaders(), [0; 0], "the other still honours the dead one's lease");
    cluster.driver(2).forget_leader();
    cluster.driver(3).forget_leader();
    cluster.driver(2).campaign();
    cluster.settle();
    assert_eq!(cluster.leaders(), [2]);
    cluster.propose(2, 3);
    cluster.assert_same();
}

#[test]
fn leadership_is_handed_over() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.driver(1).forget_leader();
    assert_eq!(cluster.leaders(), [1], "a leader does not forget itself");
    cluster.driver(1).transfer_leader(NodeId(3));
    let dropped = cluster.driver(1).propose(b"x".to_vec());
    assert_matches!(dropped, Err(DriverError::Dropped));
    cluster.settle();
    assert_eq!(cluster.leaders(), [3]);
    cluster.propose(3, 1);
    cluster.assert_same();
}

#[test]
fn a_follower_answers_only_when_its_record_is_durable() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.driver(1).propose(b"x".to_vec()).unwrap();
    cluster.poll(NodeId(1));
    let append = cluster.network.iter().find(|it| it.to == 2 && !it.entries.is_empty()).cloned();
    cluster.network.clear();
    cluster.driver(2).step(&append.unwrap()).unwrap();
    cluster.poll(NodeId(2));
    assert_eq!(cluster.network, [], "not durable yet");
    // Answers to heartbeats wait as well, since raft-rs's messages keep their order.
    cluster.write(NodeId(2));
    cluster.poll(NodeId(2));
    assert_eq!(cluster.network.len(), 1);
    assert_eq!((cluster.network[0].to, cluster.network[0].index), (1, 2));
}

#[test]
fn a_commit_index_that_waits_is_written_with_the_next_entry() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let known = |cluster: &Cluster| -> Vec<(u64, u64)> {
        cluster.nodes.values().map(|node| (node.applied.index, node.kept_commit)).collect()
    };
    cluster.nodes.values_mut().for_each(|node| node.driver.let_commit_wait(true));
    cluster.propose(1, 1);
    assert_eq!(known(&cluster), [(2, 1); 3], "applied, but not written");
    cluster.propose(1, 1);
    assert_eq!(
        known(&cluster),
        [(3, 2); 3],
        "an entry's record says that the one before is committed"
    );
    cluster.nodes.values_mut().for_each(|node| node.driver.let_commit_wait(false));
    cluster.settle();
    assert_eq!(known(&cluster), [(3, 3); 3]);
}

#[test]
fn the_first_command_of_a_leader_travels_with_its_empty_entry() {
    let mut cluster = Cluster::new(3);
    cluster.driver(1).campaign();
    while !cluster.driver(1).has_just_won() {
        if !cluster.deliver() {
            for id in (1..=3).map(NodeId) {
                cluster.poll(id);
                cluster.write(id);
            }
        }
    }
    cluster.driver(1).propose(b"x".to_vec()).unwrap();
    assert!(!cluster.driver(1).has_just_won());
    cluster.poll(NodeId(1));
    let appends = cluster.network.iter().filter(|it| !it.entries.is_empty());
    let mut sent: Vec<_> = appends.map(|it| (it.to, it.entries.len())).collect();
    sent.sort_unstable();
    assert_eq!(sent, [(2, 2), (3, 2)]);
    assert_eq!(cluster.node(1).writing.as_ref().unwrap().1.entries.len(), 2);
    cluster.settle();
    assert_eq!(cluster.node(3).applied.index, 2);
}

#[test]
fn a_leader_sends_heartbeats_while_its_disk_is_slow() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.driver(1).propose(b"x".to_vec()).unwrap();
    cluster.poll(NodeId(1));
    assert!(cluster.node(1).writing.is_some());
    for _ in 0..30 {
        cluster.nodes.values_mut().for_each(|node| node.driver.tick());
        cluster.poll(NodeId(1));
        while cluster.deliver() {}
        for id in [2, 3] {
            cluster.poll(NodeId(id));
            cluster.write(NodeId(id));
            cluster.poll(NodeId(id));
        }
        while cluster.deliver() {}
    }
    assert_eq!(cluster.leaders(), [1]);
    assert_eq!(cluster.node(2).applied.index, 2, "two of three have it");
    assert_eq!(cluster.node(1).applied.index, 0, "its own disk does not");
    cluster.settle();
    cluster.assert_same();
}

#[test]
fn a_wiped_node_with_its_old_id_gets_an_error() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 5);
    cluster.kill(3);
    cluster.start(3, TestDisk::default());
    cluster.driver(1).tick();
    cluster.poll(NodeId(1));
    let beat = cluster.network.iter().find(|message| message.to == 3).cloned().unwrap();
    let told = cluster.driver(3).step(&beat);
    let forgotten = PeerClaimKind::RaftLogForgotten;
    let claimed = |told: &Result<(), DriverError>| {
        let Err(DriverError::Claimed { from: 1, claim, .. }) = told else { return false };
        *claim == forgotten
    };
    assert!(claimed(&told), "{told:?}");
}

#[test]
fn invalid_messages_and_senders_are_refused() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    let beat =
        |from, to, msg_type| RaftMessage { from, to, msg_type, term: 1, ..Default::default() };
    // Node 9 was a member once. A later one could be the leader.
    let members = [1, 2, 3].map(NodeId);
    cluster.driver(1).set_members(&members, &[], NodeId(9));
    for message in [beat(9, 1, 8), beat(1, 1, 8), beat(2, 3, 8), beat(2, 1, 2), beat(2, 1, 0)] {
        let refused = cluster.driver(1).step(&message);
        assert_matches!(refused, Err(DriverError::Refused { .. }), "{message:?}");
    }
    let mut answer = beat(2, 1, 4);
    answer.index = 1000;
    assert!(cluster.driver(1).step(&answer).is_err());
}

/// The leader has joined after the configuration of the new node was written, and has a lower id than that node.
#[test]
fn a_new_node_takes_its_first_state_from_a_leader_that_it_does_not_know() {
    let mut cluster = Cluster::new(3);
    cluster.elect(2);
    cluster.change(2, &[1, 2, 3], &[4]);
    cluster.settle();
    let data = cluster.node(2).applied.encode();
    let state = cluster.driver(2).snapshot_for(NodeId(4), data);
    let mut new = start(NodeId(4), &[1, 3, 4].map(NodeId), TestDisk::default());
    new.driver.step_claimed(&state).unwrap();
    new.driver.poll();
    assert!(new.driver.installing());
}

/// As the core does it: a node counts by the members of what it has applied.
#[test]
fn a_node_learns_then_votes_and_the_leader_leaves() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 3);
    cluster.change(1, &[1, 2, 3], &[4]);
    // Its own first members do not include it.
    cluster.start(4, TestDisk::default());
    cluster.tick(2);
    cluster.assert_same();
    cluster.driver(4).campaign();
    cluster.settle();
    assert_eq!(cluster.leaders(), [1], "a learner does not campaign");
    cluster.change(1, &[1, 2, 3, 4], &[]);
    assert!(cluster.driver(4).is_voter());
    cluster.cut_off.extend([2, 3].map(NodeId));
    let before = cluster.node(1).applied.index;
    cluster.propose(1, 1);
    assert_eq!(cluster.node(1).applied.index, before, "two of four are no majority");
    cluster.cut_off.clear();
    cluster.tick(2);
    cluster.change(1, &[2, 3, 4], &[]);
    assert_eq!(cluster.leaders(), [0; 0], "it no longer counts");
    cluster.tick(60);
    assert!(cluster.leaders().len() == 1 && !cluster.leaders().contains(&1));
}

/// The snapshot has the members, whatever the configuration says.
#[test]
fn a_restarted_node_knows_the_members_from_its_log() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.change(1, &[1, 2], &[3]);
    cluster.compact(3);
    let disk = cluster.kill(3);
    cluster.start(3, disk);
    assert!(!cluster.driver(3).is_voter());
}

/// A message that was forged in another node's name had the greatest term that the log could hold. After it, no node
/// could become leader any more.
#[test]
fn numbers_far_ahead_are_ignored_and_not_stored() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 3);
    let (term, last) = (cluster.driver(2).term(), cluster.node(2).applied.index);
    let message = |msg_type| RaftMessage { from: 1, to: 2, msg_type, term, ..Default::default() };
    let (append, heartbeat, request) = (message(3), message(8), message(5));
    let place = RaftMessage { index: last, log_term: term, ..append.clone() };
    for far in [1 << 33, (1 << 62) - 1, u64::MAX] {
        for wrong in [
            RaftMessage { term: far, ..heartbeat.clone() },
            RaftMessage { term: far, ..request.clone() },
            RaftMessage { commit: far, ..place.clone() },
            RaftMessage { log_term: far, ..request.clone() },
        ] {
            let told = cluster.driver(2).step(&wrong);
            assert_matches!(told, Err(DriverError::Disbelieved { from: 1, .. }));
        }
        let candidate = RaftMessage { term: term + 1, index: far, ..request.clone() };
        let told = cluster.driver(2).step(&candidate);
        assert_matches!(told, Err(DriverError::Claimed { .. }));
        let forgotten = RaftMessage { commit: far, ..heartbeat.clone() };
        let told = cluster.driver(2).step(&forgotten);
        assert_matches!(told, Err(DriverError::Claimed { .. }));
        let answer = RaftMessage { from: 2, to: 1, index: far, ..message(4) };
        assert!(cluster.driver(1).step(&answer).is_err());
    }
    assert_eq!(cluster.driver(2).term(), term);
    cluster.settle();
    cluster.propose(1, 1);
    cluster.assert_same();
    // The node was away for 100,000 elections.
    let late = RaftMessage { term: term + 100_000, ..heartbeat };
    cluster.driver(2).step(&late).unwrap();
    assert_eq!(cluster.driver(2).term(), term + 100_000);
}

/// Another node has lost entries that are committed here. This node is not the faulty one and must continue.
#[test]
fn a_log_that_contradicts_what_is_committed_accuses_its_sender() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 3);
    let (term, last) = (cluster.driver(2).term(), cluster.node(2).applied.index);
    let entry = RaftEntry { index: last, term: term + 1, ..Default::default() };
    let append = RaftMessage {
        from: 3,
        to: 2,
        msg_type: 3,
        term: term + 1,
        index: last - 1,
        log_term: term,
        entries: vec![entry],
        ..Default::default()
    };
    let told = cluster.driver(2).step(&append);
    assert_matches!(told, Err(DriverError::Contradicts { from: 3, .. }));
    cluster.propose(1, 1);
    cluster.assert_same();
}

/// xorshift64*, so that runs are the same everywhere.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % bound
    }
}

/// Messages are lost, repeated and reordered, disks are slow, nodes crash at any time and compact their logs. At each
/// index all nodes apply the same command, a restart applies again what its log knows to be committed, and in the end
/// all agree.
fn storm(seed: u64) {
    let mut random = Random(seed);
    let mut cluster = Cluster::new(3);
    let keeps = [
        UnsyncedDataSurvival::Nothing,
        UnsyncedDataSurvival::Half,
        UnsyncedDataSurvival::Zeros,
        UnsyncedDataSurvival::All,
    ];
    for step in 0..3000u64 {
        let id = NodeId(1 + random.below(3));
        match random.below(100) {
            0..10 => {
                // In every second run the commit index waits for some time.
                cluster.driver(id.0).let_commit_wait(seed.is_multiple_of(2) && step % 1000 < 500);
                cluster.driver(id.0).tick();
            }
            10..40 => {
                cluster.poll(id);
            }
            40..55 => {
                cluster.write(id);
            }
            55..85 => {
                let len = cluster.network.len() as u64;
                if len > 0 {
                    let at = random.below(len.min(6)) as usize;
                    cluster.network.swap(0, at);
                    match random.below(20) {
                        0 => drop(cluster.network.pop_front()),
                        1 => cluster.network.push_back(cluster.network[0].clone()),
                        _ => drop(cluster.deliver()),
                    }
                }
            }
            85..95 => drop(cluster.driver(id.0).propose(step.to_be_bytes().to_vec())),
            95..97 => {
                let node = cluster.node(id.0);
                let applied = node.applied.clone();
                node.driver.compact(applied.index, applied.encode());
            }
            97..99 => {
                cluster.driver(id.0).forget_leader();
                cluster.driver(id.0).campaign();
            }
            _ if random.below(4) == 0 => {
                let node = cluster.nodes.remove(&id).unwrap();
                let keep = keeps[random.below(4) as usize];
                if let (Some((_, record)), mut log) = (node.writing, node.log)
                    && random.below(2) == 0
                {
                    node.disk.fail_after_changes(random.below(6));
                    let _ = log.append(&record);
                }
                let disk = node.disk.copy_after_crash(keep, random.below(2) == 0);
                cluster.start(id.0, disk);
                cluster.poll(id);
                let found = cluster.node(id.0).driver.applied();
                let kept = node.kept_commit;
                assert!(found >= kept, "seed {seed}: {found} of {kept}");
            }
            _ => {}
        }
    }
    cluster.settle();
    cluster.tick(60);
    let leaders = cluster.leaders();
    assert_eq!(leaders.len(), 1, "seed {seed}");
    cluster.propose(leaders[0], 3);
    cluster.tick(3);
    cluster.assert_same();
}

#[test]
fn random_runs_with_faults_agree() {
    (1..=60).for_each(|seed| storm(seed * 7919));
}

#[test]
fn the_only_voter_campaigns_when_its_entries_are_stored() {
    let mut cluster = Cluster::new(2);
    cluster.elect(1);
    cluster.driver(1).propose(b"last".to_vec()).unwrap();
    cluster.poll(NodeId(1));
    while cluster.deliver() {}
    cluster.poll(NodeId(2));
    assert!(cluster.node(2).writing.is_some());
    cluster.cut_off.insert(NodeId(1));
    cluster.driver(2).set_members(&[NodeId(2)], &[NodeId(1)], NodeId(2));
    cluster.driver(2).campaign();
    assert!(!cluster.driver(2).is_leader());
    cluster.settle();
    cluster.driver(2).campaign();
    assert!(cluster.driver(2).is_leader());
}

/// raft-rs panics if a node becomes leader with entries that it has not stored.
#[test]
fn a_candidate_that_becomes_the_only_voter_first_stores_its_entries() {
    let mut cluster = Cluster::new(2);
    cluster.driver(2).campaign();
    cluster.settle();
    cluster.driver(2).propose(b"unstored".to_vec()).unwrap();
    cluster.poll(NodeId(2));
    while cluster.deliver() {}
    cluster.poll(NodeId(1));
    let driver = cluster.driver(1);
    driver.campaign();
    driver.set_members(&[NodeId(1)], &[NodeId(2)], NodeId(2));
    let msg_type = MessageType::MsgRequestPreVoteResponse as u32;
    let term = driver.term() + 1;
    driver.step(&RaftMessage { msg_type, from: 2, to: 1, term, ..Default::default() }).unwrap();
    assert!(!driver.is_leader());
    cluster.write(NodeId(1));
    cluster.driver(1).campaign();
    assert!(cluster.driver(1).is_leader());
}
