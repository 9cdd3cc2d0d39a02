//! **QueuesAreBounded:** what waits for a disk or for a connection has a bound in bytes, at every node and proxy.
//!
//! The bytes are those of the simulator's own disk tasks and of its messages in flight. The bounds are those that the
//! reference states, in the scale of the simulation.

use std::collections::BTreeMap;

use packmaster_core::durus::waits::WaitCause;
use packmaster_core::storage::task::{DiskTask, generation_of};
use packmaster_proto::control::PeerMessage;
use packmaster_proto::control::peer_message::Kind;
use prost::Message as _;

use super::proxies::ProxyEvent;
use super::waits::client_named;
use super::{Event, World};
use crate::physics::SCALE;

/// What may wait for a disk, besides one transaction. Under a memory limit it is a quarter of the greatest commit.
const DISK_QUEUE_BYTES: u64 = (16 << 20) / SCALE;
/// The append that fills a slave's window, and the first ones of a new master.
const OVERSHOOT_BYTES: u64 = 3 * (1 << 20) / SCALE;
/// Of a base that is being fetched.
const WAITING_BLOCKS: u64 = 6;
/// `limits.peer_queue_bytes_max`, at which a shell closes the connection. Nothing here should come near it.
const CONNECTION_BYTES: u64 = (1 << 30) / SCALE;
const LOOK_EVERY_US: u64 = 200_000;

#[derive(Default)]
pub(super) struct QueueChecker {
    /// For each node, the longest part of a file that it has fetched at once.
    longest_fetch_bytes: BTreeMap<usize, u64>,
    looked_at_us: u64,
    /// `limits.commits_waiting_bytes_max` of the nodes, if a story has set one that its few clients can reach.
    pub(super) held_bytes_max: Option<u64>,
}

impl QueueChecker {
    pub(super) fn on_arrival(&mut self, node: usize, message: &PeerMessage) {
        if let Some(Kind::FetchReply(reply)) = &message.kind {
            let longest = self.longest_fetch_bytes.entry(node).or_default();
            *longest = (reply.data.len() as u64).max(*longest);
        }
    }
}

impl World {
    /// Checks the file of the disk task that the node has just queued.
    pub(super) fn check_disk_queue(&self, node: usize) {
        let Some(process) = &self.hosts[node].process else { return };
        let Some((_, DiskTask::Append { file, .. })) = process.tasks.last() else { return };
        // BackgroundIsBounded has the bound for the file of a later generation.
        if generation_of(file.name()) > Some(process.core.generation()) {
            return;
        }
        let bytes_for_file = |(_, task): &(u64, DiskTask)| match task {
            DiskTask::Append { file: other, bytes, .. } if other.name() == file.name() => {
                bytes.len() as u64
            }
            _ => 0,
        };
        let bytes: u64 = process.tasks.iter().map(bytes_for_file).sum();
        // The handle of a fetched file keeps its first name after the file has become a generation.
        let is_renamed = !self.hosts[node].medium.lock().has_name(file.name());
        let bytes_max = if is_renamed || generation_of(file.name()).is_some() {
            let fetched_bytes = self.queues.longest_fetch_bytes.get(&node).copied().unwrap_or(0);
            self.window_bytes(node) + fetched_bytes + self.longest_transaction_bytes()
        } else {
            WAITING_BLOCKS * self.block_bytes
        };
        assert!(
            bytes <= bytes_max,
            "violated QueuesAreBounded: {bytes} bytes for {} wait for the disk of n{}; {bytes_max} are allowed",
            file.name(),
            node + 1
        );
    }

    /// Checks what is on its way on each connection. Without speeds, nothing waits for one.
    pub(super) fn check_send_queues_if_due(&mut self) {
        if self.options.physics.is_none() || self.now < self.queues.looked_at_us + LOOK_EVERY_US {
            return;
        }
        self.queues.looked_at_us = self.now;
        self.check_held_commits();
        let mut between_nodes = BTreeMap::<_, u64>::new();
        let mut with_proxies = BTreeMap::<_, u64>::new();
        for event in self.queue.values() {
            match event {
                Event::Deliver(flight) => {
                    *between_nodes.entry((flight.from, flight.to, flight.era)).or_default() +=
                        flight.message.encoded_len() as u64;
                }
                Event::Proxy(ProxyEvent::Arrive(link, _, Some(message))) => {
                    *with_proxies.entry(*link).or_default() += message.encoded_len() as u64;
                }
                _ => {}
            }
        }
        for ((from, to, _), bytes) in between_nodes {
            let (from, to) = (from + 1, to + 1);
            assert!(
                bytes <= CONNECTION_BYTES,
                "violated QueuesAreBounded: {bytes} bytes are on their way from n{from} to n{to}"
            );
        }
        for (link, bytes) in with_proxies {
            assert!(
                bytes <= CONNECTION_BYTES,
                "violated QueuesAreBounded: {bytes} bytes are on their way on a proxy's {link:?}"
            );
        }
    }

    /// The master says whose commits it keeps, and the clients know their lengths.
    fn check_held_commits(&mut self) {
        let Some(bytes_max) = self.queues.held_bytes_max else { return };
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let waits = processes.flat_map(|process| process.core.waits());
        let (dropped, kept): (Vec<_>, Vec<_>) =
            waits.partition(|wait| wait.cause == WaitCause::Memory);
        let clients = kept
            .iter()
            .filter_map(|wait| client_named(&wait.client))
            .map(|client| &self.clients[client]);
        let committing = clients.filter(|client| client.awaits_commit().is_some());
        let bytes: u64 = committing.map(|client| client.sending_bytes).sum();
        assert!(
            bytes <= bytes_max,
            "violated QueuesAreBounded: the master keeps {bytes} bytes of commits; {bytes_max} are allowed"
        );
        if !dropped.is_empty() {
            self.count("commit left with its sender");
        }
    }

    fn window_bytes(&self, node: usize) -> u64 {
        let fitting = self.options.commit_bytes_by_host.get(node).map(|bytes| bytes / 4);
        fitting.unwrap_or(u64::MAX).min(DISK_QUEUE_BYTES) + OVERSHOOT_BYTES
    }

    /// In the file, each record has four more bytes than in a commit, and the chain record is added.
    fn longest_transaction_bytes(&self) -> u64 {
        let commits = self.clients.iter().map(|client| client.longest_commit_bytes);
        commits.max().unwrap_or(0) * 5 / 4 + 256
    }
}
