//! A simulated Durus client that counts in an object of its own, with one commit for each number.

use serde::Serialize;

use crate::client::durus::commit_data;

/// A commit that has been pending for longer than this at the end of the simulation is reported as waiting.
const WAITING_US: u64 = 3_000_000;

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
    pub oid: Option<u64>,
    pub received: Vec<u8>,
    pub acknowledged: u64,
    pub longest_us: u64,
    pub is_closed: bool,
    has_sent_data: bool,
    began_us: u64,
}

impl SimulatedCounterClient {
    /// Begins a commit, and returns the command to send.
    pub fn begin_commit(&mut self, now_us: u64) -> Vec<u8> {
        self.began_us = now_us;
        b"C".to_vec()
    }

    /// Handles a part of an answer. Returns the bytes that the client sends next.
    pub fn on_bytes(&mut self, bytes: &[u8], now_us: u64) -> Option<Vec<u8>> {
        self.received.extend(bytes);
        let oid = self.oid?;
        if self.has_sent_data {
            self.acknowledged += u64::from(self.received.pop()? == b'O');
            self.longest_us = self.longest_us.max(now_us - self.began_us);
            self.has_sent_data = false;
            return Some(self.begin_commit(now_us));
        }
        let (count, changed) = self.received.split_first_chunk()?;
        if changed.len() < 8 * u32::from_be_bytes(*count) as usize {
            return None;
        }
        self.received.clear();
        self.has_sent_data = true;
        commit_data(&[record(oid, self.acknowledged + 1, &[])]).ok()
    }

    pub fn seen(&self, node: &str, now_us: u64) -> ClientObservations {
        let waited_us = if self.is_closed { 0 } else { now_us - self.began_us };
        ClientObservations {
            node: node.to_owned(),
            longest_wait_ms: self.longest_us.max(waited_us) as f64 / 1000.0,
            still_waiting: waited_us > WAITING_US,
            disconnected: self.is_closed,
        }
    }
}

/// The record of an object whose data is `count`. `refs` are oids of 8 bytes each.
pub fn record(oid: u64, count: u64, refs: &[u8]) -> (u64, Vec<u8>) {
    (oid, [&oid.to_be_bytes()[..], &8u32.to_be_bytes(), &count.to_be_bytes(), refs].concat())
}
