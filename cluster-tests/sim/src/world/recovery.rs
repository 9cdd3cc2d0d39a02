//! Checks RecoversAsSaid: if a status says that a node recovers automatically, the node does recover.
//!
//! When the faults have ended, every running node is asked for its status until no status says so any more. No
//! administrator runs a command meanwhile. This is also done in runs that end without a master.

use std::collections::BTreeMap;

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, Status};
use serde_json::Value;

use super::World;

const PROMISE: &str = "recovers automatically";
/// Time limit for the recovery, in microseconds. A node that has lost its data counts again within a minute.
const WITHIN_US: u64 = 90_000_000;
const ASK_EVERY_US: u64 = 500_000;

/// This round's status requests, each with the line of its answer that has `PROMISE`, or "". `None`: no answer yet.
pub(super) type Promises = BTreeMap<u64, Option<String>>;

impl World {
    pub(super) fn check_recovers_as_said(&mut self) {
        let end = self.now + WITHIN_US + self.backlog_us();
        loop {
            self.promises.clear();
            for node in 0..self.hosts.len() {
                if self.hosts[node].process.is_some() {
                    let request = self.ask(node, Verb::Status(Status::default()));
                    self.promises.insert(request, None);
                }
            }
            let next = self.now + ASK_EVERY_US;
            self.until(next, |world| world.promises.values().all(Option::is_some));
            let mut promised = self.promises.values().flatten();
            let Some(line) = promised.find(|line| !line.is_empty()) else { return };
            assert!(
                self.now < end,
                "violated RecoversAsSaid: long after the faults, a status still says: {line};{}",
                self.ledger.describe()
            );
            self.until(next, |_| false);
        }
    }

    pub(super) fn note_promise(&mut self, reply: &AdminReply) {
        let Some(promise) = self.promises.get_mut(&reply.id) else { return };
        let status: Value = serde_json::from_slice(&reply.json).unwrap_or_default();
        let mut next = status["next"].as_array().into_iter().flatten().filter_map(Value::as_str);
        *promise = Some(next.find(|line| line.contains(PROMISE)).unwrap_or_default().to_owned());
    }
}
