//! A simulated Durus client that counts in an object of its own, with one commit for each number.

use serde::Serialize;

use crate::client::durus::encode_commit_data;

/// A commit that has been pending for longer than this at the end of the simulation is reported as waiting.
const STUCK_COMMIT_AFTER_US: u64 = 3_000_000;

/// What the client of a node has noticed.
#[derive(Serialize)]
pub struct ClientObservations {
    pub node: String,
    pub longest_wait_ms: f64,
    pub still_waiting: bool,
    pub disconnected: bool,
}

/// A simulated client of one node, and the figures of its commits.
#[derive(Default)]
pub struct SimulatedCounterClient {
    /// The oid of the client's object. Until the client has one, it only collects answers.
    pub counter_oid: Option<u64>,
    pub received_bytes: Vec<u8>,
    pub acked_commit_count: u64,
    pub longest_commit_us: u64,
    pub is_closed: bool,
    has_sent_commit_data: bool,
    commit_start_us: u64,
}

impl SimulatedCounterClient {
    /// Begins a commit, and returns the command to send.
    pub fn begin_commit(&mut self, now_us: u64) -> Vec<u8> {
        self.commit_start_us = now_us;
        b"C".to_vec()
    }

    /// Handles a part of an answer. Returns the bytes that the client sends next.
    pub fn on_bytes(&mut self, bytes: &[u8], now_us: u64) -> Option<Vec<u8>> {
        self.received_bytes.extend(bytes);
        let oid = self.counter_oid?;
        if self.has_sent_commit_data {
            self.acked_commit_count += u64::from(self.received_bytes.pop()? == b'O');
            self.longest_commit_us = self.longest_commit_us.max(now_us - self.commit_start_us);
            self.has_sent_commit_data = false;
            return Some(self.begin_commit(now_us));
        }
        let (count, changed) = self.received_bytes.split_first_chunk()?;
        if changed.len() < 8 * u32::from_be_bytes(*count) as usize {
            return None;
        }
        self.received_bytes.clear();
        self.has_sent_commit_data = true;
        encode_commit_data(&[record(oid, self.acked_commit_count + 1, &[])]).ok()
    }

    pub fn observations(&self, node: &str, now_us: u64) -> ClientObservations {
        let waited_us = if self.is_closed { 0 } else { now_us - self.commit_start_us };
        ClientObservations {
            node: node.to_owned(),
            longest_wait_ms: self.longest_commit_us.max(waited_us) as f64 / 1000.0,
            still_waiting: waited_us > STUCK_COMMIT_AFTER_US,
            disconnected: self.is_closed,
        }
    }
}

/// The record of an object whose data is `count`. `refs` are oids of 8 bytes each.
pub fn record(oid: u64, count: u64, refs: &[u8]) -> (u64, Vec<u8>) {
    (oid, [&oid.to_be_bytes()[..], &8u32.to_be_bytes(), &count.to_be_bytes(), refs].concat())
}
