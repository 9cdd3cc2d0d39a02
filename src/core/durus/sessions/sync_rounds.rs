//! Lets sessions share their requests for the committed position, in *rounds*.
//!
//! A command may only use the answer to a request that was sent after the command arrived. So commands that arrive
//! during a round wait for the next one. A node has one round at a time. A proxy that is far from the nodes has
//! several, so that no command waits for two.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::ConnId;

/// Who waits for a committed position. The session may have ended meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::durus) enum CommittedSeqWaiter {
    /// A session that was just opened.
    Start(ConnId),
    /// The session's current command.
    Command(ConnId),
}

#[derive(Serialize, Deserialize)]
pub(super) struct SyncRounds {
    /// By the id of the request.
    running: BTreeMap<u64, Vec<CommittedSeqWaiter>>,
    running_max: usize,
    next: Vec<CommittedSeqWaiter>,
}

impl Default for SyncRounds {
    fn default() -> SyncRounds {
        SyncRounds { running: BTreeMap::new(), running_max: 1, next: Vec::new() }
    }
}

impl SyncRounds {
    pub fn set_running_max(&mut self, running_max: usize) {
        self.running_max = running_max;
    }

    pub fn join_next(&mut self, waiter: CommittedSeqWaiter) {
        self.next.push(waiter);
    }

    pub fn is_any_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub fn is_running(&self, id: u64) -> bool {
        self.running.contains_key(&id)
    }

    pub fn is_next_due(&self) -> bool {
        !self.next.is_empty() && self.running.len() < self.running_max
    }

    pub fn begin_next(&mut self, id: u64) {
        self.running.insert(id, std::mem::take(&mut self.next));
    }

    /// Ends this round and all earlier ones, for which its answer is valid too. Returns their waiters, the oldest
    /// first. So a session's start is never handled after its first command.
    pub fn end_up_to(&mut self, id: u64) -> impl Iterator<Item = CommittedSeqWaiter> + use<> {
        let later = self.running.split_off(&(id + 1));
        std::mem::replace(&mut self.running, later).into_values().flatten()
    }

    pub fn clear(&mut self) {
        self.running.clear();
        self.next.clear();
    }

    /// The sessions whose commands wait.
    pub fn commands(&self) -> impl Iterator<Item = ConnId> {
        self.running.values().flatten().chain(&self.next).filter_map(|waiter| match waiter {
            CommittedSeqWaiter::Command(conn) => Some(*conn),
            CommittedSeqWaiter::Start(_) => None,
        })
    }
}
