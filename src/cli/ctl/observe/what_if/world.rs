//! Simulates cores with in-memory disks, a network and a clock. Messages and syncs take fixed times, so runs are equal.
//!
//! The simulator of `cluster-tests` is not used here, since it is made of random faults and checkers, and is not a part
//! of the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status, Verdict};
use packmaster_core::control::Role;
use packmaster_core::node::{Action, Core, Input, Setup, Timing, start};
use packmaster_core::raft::asks_for_vote;
use packmaster_core::shelf::Shelf;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::task::{CURRENT, perform};
use packmaster_core::types::{ConnId, NodeId, Now, Oid};
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use packmaster_proto::control::peer_message::Kind;
use packmaster_proto::control::{Member, PeerMessage};
use packmaster_server::telemetry::parse_status;

use super::SECOND_US;
use super::client::{ClientObservations, SimulatedCounterClient, record};
use crate::client::durus::encode_commit_data;

const CLIENT_CONNECTION_ID: ConnId = ConnId(1);
/// Time from a node's answer to the next bytes of its client.
const CLIENT_THINK_TIME_US: u64 = 1000;
/// A killed node is dialled this often.
const REDIAL_INTERVAL_US: u64 = 250_000;

#[derive(Default)]
pub struct SimulatedDelays {
    pub disk_sync_us: u64,
    pub one_way_us: u64,
}

struct SimulatedNode {
    name: String,
    /// `None` if the node's process has exited.
    core: Option<Core>,
    disk: MemDisk,
    is_witness: bool,
    client: SimulatedCounterClient,
}

#[derive(Default)]
pub struct SimulatedCluster {
    nodes: Vec<SimulatedNode>,
    delays: SimulatedDelays,
    now_us: u64,
    /// Inputs for the nodes, by time and number.
    pending_inputs: BTreeMap<(u64, u64), (usize, Input)>,
    last_input_number: u64,
    cut_links: BTreeSet<(usize, usize)>,
    /// If set, only this node's requests for votes are delivered, so that it becomes the Raft leader.
    forced_raft_leader: Option<usize>,
    admin_reply: Option<AdminReply>,
}

fn node_id_at(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

fn disk_uuid_at(index: usize) -> [u8; 16] {
    [index as u8 + 1; 16]
}

impl SimulatedCluster {
    /// New nodes with the names, roles and priorities of the live ones, in the same order.
    pub fn new(live: &Status, timing: &Timing, delays: SimulatedDelays) -> SimulatedCluster {
        let keeps_role = |row: &NodeStatus| row.is(NodeRole::Learner) || row.is(NodeRole::Witness);
        let member = |(index, row): (usize, &NodeStatus)| Member {
            id: node_id_at(index).0,
            name: row.name.clone(),
            peer: row.addresses.peer.clone(),
            role: if keeps_role(row) { row.role.clone() } else { "voter".into() },
            priority: row.priority,
            may_be_master: row.may_be_master,
            ..Member::default()
        };
        let members: Vec<Member> = live.nodes.iter().enumerate().map(member).collect();
        let node = |me: &Member| {
            let disk = MemDisk::new();
            let plain = Setup::simulated(me.clone(), members.clone(), Arc::new(disk.clone()));
            let started =
                start(Setup { timing: timing.clone(), ..plain }, Now { mono_us: 1, wall_us: 1 });
            let core = started.ok().map(|(core, _)| core);
            let is_witness = Role::of(me) == Some(Role::Witness);
            let client = SimulatedCounterClient::default();
            SimulatedNode { name: me.name.clone(), core, disk, is_witness, client }
        };
        let nodes = members.iter().map(node).collect();
        SimulatedCluster { nodes, delays, now_us: 1, ..SimulatedCluster::default() }
    }

    pub fn node_index(&self, name: &str) -> usize {
        let index = self.nodes.iter().position(|node| node.name == name);
        index.expect("the name is from the same status")
    }

    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].core.is_some()
    }

    /// Connects the nodes, and runs until they have a master, with this Raft leader.
    pub fn run_until_healthy(&mut self, leader: usize) -> Result<()> {
        for node in 0..self.nodes.len() {
            self.queue_for_other_nodes(node, 0, || Input::PeerUp { peer: node_id_at(node) });
        }
        self.forced_raft_leader = Some(leader);
        while self.node_status(leader)?.verdict != Verdict::Healthy {
            let has_time_left = self.now_us < 120 * SECOND_US;
            ensure!(has_time_left, "no cluster forms with these time limits and delays");
            self.run_for_us(SECOND_US);
        }
        self.forced_raft_leader = None;
        Ok(())
    }

    /// Stores a root with an object for each node, and lets a client of each node commit from now on.
    pub fn start_clients(&mut self, master: usize) -> Result<()> {
        let with_data: Vec<usize> =
            (0..self.nodes.len()).filter(|node| !self.nodes[*node].is_witness).collect();
        let conn = CLIENT_CONNECTION_ID;
        for node in &with_data {
            self.queue(*node, 0, Input::ClientOpened { conn, access: Default::default() });
        }
        let given = self.exchange_client_bytes(master, vec![b'M', with_data.len() as u8 + 1]);
        let (chunks, _) = given.as_chunks();
        let oids = chunks.iter().map(|bytes| u64::from_be_bytes(*bytes)).filter(|oid| *oid != 0);
        let records: Vec<_> =
            oids.clone().map(|oid| record(oid, 0, &[])).chain([record(0, 0, &given)]).collect();
        self.exchange_client_bytes(master, b"C".to_vec());
        let answer = self.exchange_client_bytes(master, encode_commit_data(&records)?);
        ensure!(answer == b"O", "commits take too long with these delays");
        for (node, oid) in with_data.into_iter().zip(oids) {
            self.nodes[node].client.counter_oid = Some(oid);
            let bytes = self.nodes[node].client.begin_commit(self.now_us).into();
            self.queue(node, 0, Input::ClientData { conn, bytes });
        }
        Ok(())
    }

    fn exchange_client_bytes(&mut self, node: usize, bytes: Vec<u8>) -> Vec<u8> {
        self.queue(node, 0, Input::ClientData { conn: CLIENT_CONNECTION_ID, bytes: bytes.into() });
        self.run_for_us(2 * SECOND_US);
        std::mem::take(&mut self.nodes[node].client.received_bytes)
    }

    pub fn kill_node(&mut self, node: usize) {
        self.nodes[node].core = None;
        self.nodes[node].client.is_closed = true;
        // The connections are reset, and the next attempt is refused.
        for (ways, refused) in [(1, false), (3, true)] {
            let input = || Input::PeerDown { peer: node_id_at(node), refused };
            self.queue_for_other_nodes(node, ways * self.delays.one_way_us, input);
        }
    }

    pub fn cut_link(&mut self, one: usize, other: usize) {
        self.cut_links.extend([(one, other), (other, one)]);
    }

    /// Resets the clients' longest waits. Returns the simulated time.
    pub fn reset_client_wait_times(&mut self) -> u64 {
        self.nodes.iter_mut().for_each(|node| node.client.longest_commit_us = 0);
        self.now_us
    }

    pub fn client_observations(&self) -> Vec<ClientObservations> {
        let with_data = self.nodes.iter().filter(|node| !node.is_witness);
        with_data.map(|node| node.client.observations(&node.name, self.now_us)).collect()
    }

    /// How many acknowledged commits are missing from this node's file.
    pub fn count_lost_commits(&self, master: usize) -> Result<u64> {
        let shelf = Shelf::open(&self.nodes[master].disk, CURRENT)?.shelf;
        let mut lost = 0;
        for SimulatedNode { client, .. } in &self.nodes {
            let Some(oid) = client.counter_oid else { continue };
            let stored = shelf.load(Oid(oid))?.and_then(|record| record.last_chunk().copied());
            lost += client.acked_commit_count.saturating_sub(stored.map_or(0, u64::from_be_bytes));
        }
        Ok(lost)
    }

    pub fn request(&mut self, node: usize, verb: Verb) -> Result<AdminReply> {
        let message = AdminRequest { id: 1, asked_by: "what-if".into(), verb: Some(verb) };
        self.deliver_input(node, Input::Admin { request: 1, message });
        let deadline_us = self.now_us + 10 * SECOND_US;
        while self.admin_reply.is_none() && self.now_us < deadline_us {
            self.run_for_us(1000);
        }
        let reply = self.admin_reply.take().context("a simulated node does not answer")?;
        Ok(crate::client::require_success(reply)?)
    }

    pub fn node_status(&mut self, node: usize) -> Result<Status> {
        Ok(parse_status(&self.request(node, Verb::Status(admin::Status::default()))?.json)?)
    }

    /// The running node that knows the most decisions, with its status. Among equals, the master is preferred.
    pub fn newest_status(&mut self) -> Result<(usize, Status)> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|node| self.is_running(*node)).collect();
        let all = running.into_iter().filter_map(|node| Some((node, self.node_status(node).ok()?)));
        let best = all.max_by_key(|(_, status)| {
            (status.decisions, status.master.as_ref() == Some(&status.answered_by))
        });
        best.context("no node would be left, so all clients would be disconnected")
    }

    pub fn run_for_us(&mut self, us: u64) {
        let end_us = self.now_us + us;
        loop {
            let nodes = self.nodes.iter().enumerate();
            let timers = nodes.filter_map(|(at, node)| Some((node.core.as_ref()?.deadline(), at)));
            // A tick takes time, so that a core that is always due does not stop the clock.
            let (tick_us, due) =
                timers.min().map_or((u64::MAX, 0), |(at, node)| (at.max(self.now_us + 10), node));
            let input_us =
                self.pending_inputs.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
            self.now_us = tick_us.min(input_us).min(end_us);
            if self.now_us == end_us {
                return;
            }
            let queued = (input_us <= tick_us).then(|| self.pending_inputs.pop_first()).flatten();
            let (node, input) = queued.map_or((due, Input::Tick), |(_, entry)| entry);
            self.deliver_input(node, input);
        }
    }

    fn deliver_input(&mut self, node: usize, input: Input) {
        if let Input::PeerDown { peer, refused: true } = input {
            self.queue(node, REDIAL_INTERVAL_US, Input::PeerDown { peer, refused: true });
        }
        let Some(core) = &mut self.nodes[node].core else { return };
        let mut out = Vec::new();
        core.step(Now { mono_us: self.now_us, wall_us: self.now_us }, input, &mut out);
        out.into_iter().for_each(|action| self.perform_action(node, action));
    }

    fn perform_action(&mut self, node: usize, action: Action) {
        let disk = self.nodes[node].disk.clone();
        let sync_us = self.delays.disk_sync_us;
        match action {
            Action::Send { to, message } => {
                self.send_peer_message(node, to.0 as usize - 1, message)
            }
            Action::ClientSend { conn, bytes } => {
                if let Some(next) = self.nodes[node].client.on_bytes(&bytes, self.now_us) {
                    let input = Input::ClientData { conn, bytes: next.into() };
                    self.queue(node, CLIENT_THINK_TIME_US, input);
                }
            }
            Action::ClientDrain { conn } => self.queue(node, 0, Input::ClientDrained { conn }),
            Action::ClientClose { .. } => self.nodes[node].client.is_closed = true,
            Action::Prefetch { conn, read } => {
                self.queue(node, 0, Input::Prefetched { conn, read: read.run(|| 1) })
            }
            Action::AdminReply { reply, .. } => self.admin_reply = Some(reply),
            Action::Disk { task, work } => {
                for (task, result) in perform(&disk, vec![(task, work)]) {
                    self.queue(node, sync_us, Input::DiskDone { task, result });
                }
            }
            // No node starts again, so nothing reads the Raft log.
            Action::RaftPersist { number, .. } => {
                self.queue(node, sync_us, Input::RaftDone { number, result: Ok(()) })
            }
            Action::RaftLook => self.queue(node, 0, Input::RaftLooked { result: Ok(false) }),
            Action::Job { job, work } => {
                self.queue(node, sync_us, Input::JobDone { job, result: work.run(&disk) })
            }
            Action::Exit { .. } | Action::StartAgain { .. } => self.kill_node(node),
            Action::Connect { .. }
            | Action::ClientRead { .. }
            | Action::LinkSend { .. }
            | Action::LinkClose { .. }
            | Action::CancelJob { .. }
            | Action::Free(_)
            | Action::JobRates(_) => {}
        }
    }

    fn send_peer_message(&mut self, from: usize, to: usize, message: PeerMessage) {
        let campaigns = matches!(&message.kind, Some(Kind::Raft(raft)) if asks_for_vote(raft));
        let is_lost = self.cut_links.contains(&(from, to))
            || (campaigns && self.forced_raft_leader.is_some_and(|favourite| favourite != from));
        if !is_lost {
            let input =
                Input::Peer { from: node_id_at(from), from_disk: disk_uuid_at(from), message };
            self.queue(to, self.delays.one_way_us, input);
        }
    }

    fn queue_for_other_nodes(&mut self, node: usize, after_us: u64, input: impl Fn() -> Input) {
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.queue(other, after_us, input());
        }
    }

    fn queue(&mut self, node: usize, after_us: u64, input: Input) {
        self.last_input_number += 1;
        let due_us = self.now_us + after_us;
        self.pending_inputs.insert((due_us, self.last_input_number), (node, input));
    }
}
