//! What a client waits for, and for whom. No decision depends on this module.
//!
//! A session's `WaitState` says which answer it needs. Where another client or the cluster's own work keeps that answer
//! back, the process that keeps it back names a [`Wait`]. That is the session's node or proxy for its own memory, and
//! the master for all else. `ctl top` lists these waits, and the simulator follows them (`WaitsHaveCauses`).

use std::collections::BTreeMap;
use std::sync::Arc;

use packmaster_proto::proxy as pb;
use serde::{Deserialize, Serialize};

use crate::types::Now;

/// Greatest number of different waits in one tally. Clients come and go, so `clients_max` does not limit them.
const TALLIED_WAITS_MAX: usize = 8192;
/// A proxy reports this many waits at a time, the longest ones.
const REPORTED_WAITS_MAX: usize = 100;
const CLIENT_NAME_CHARS_MAX: usize = 200;

/// For people: where a client comes from, and its node or proxy. Empty if that process is too old to say.
pub(crate) type ClientName = Arc<str>;

/// Limits a name that another process has sent.
pub(crate) fn decode_client_name(name: &str) -> ClientName {
    let end = name.char_indices().nth(CLIENT_NAME_CHARS_MAX).map_or(name.len(), |(at, _)| at);
    name[..end].into()
}

/// Why a request is kept back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    /// Another client has a turn, or goes first.
    Turn,
    /// Long commits of others fill the room that a memory limit leaves.
    Memory,
    /// The master builds the transaction of another client's large commit.
    LargeCommit,
    /// The commit does not fit on the disks, or would take the room for a pack.
    DiskSpace,
    /// The master hands over at the end of a pack.
    Handover,
    /// Too much waits for the master's own disk.
    MasterDisk,
}

/// One client that waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wait {
    /// The client that waits.
    pub client: ClientName,
    /// What it waits for.
    pub cause: WaitCause,
    /// The client that has the turn, the memory or the large commit.
    pub awaited_client: Option<ClientName>,
}

impl Wait {
    pub(crate) fn for_client(client: &ClientName, cause: WaitCause, awaited: &ClientName) -> Wait {
        Wait { client: client.clone(), cause, awaited_client: Some(awaited.clone()) }
    }

    pub(crate) fn for_cluster(client: &ClientName, cause: WaitCause) -> Wait {
        Wait { client: client.clone(), cause, awaited_client: None }
    }
}

/// Adds up how long each wait has lasted, in microseconds.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct WaitTally {
    waited_us: BTreeMap<Wait, u64>,
    present_waits: Vec<Wait>,
    observed_at: Now,
}

impl WaitTally {
    /// Counts the time since the last call for the waits of that call. `waits` are those from now on.
    pub fn observe(&mut self, waits: Vec<Wait>, now: Now) {
        let elapsed_us = now.mono_us.saturating_sub(self.observed_at.mono_us);
        for wait in std::mem::replace(&mut self.present_waits, waits) {
            self.add(wait, elapsed_us);
        }
        self.observed_at = now;
    }

    fn add(&mut self, wait: Wait, us: u64) {
        let fits = self.waited_us.len() < TALLIED_WAITS_MAX || self.waited_us.contains_key(&wait);
        if fits && us > 0 {
            let sum_us = self.waited_us.entry(wait).or_default();
            *sum_us = sum_us.saturating_add(us);
        }
    }

    /// The sums since the last call, the longest first.
    pub fn take_sums(&mut self) -> Vec<(Wait, u64)> {
        let mut sums = Vec::from_iter(std::mem::take(&mut self.waited_us));
        sums.sort_by_key(|(_, us)| std::cmp::Reverse(*us));
        sums
    }

    /// On a proxy, whose own waits are all for memory: like `take_sums`, for its node.
    pub fn take_memory_waits(&mut self) -> Vec<pb::MemoryWait> {
        let encode = |(wait, waited_us): (Wait, u64)| pb::MemoryWait {
            client: wait.client.to_string(),
            awaited_client: wait.awaited_client.unwrap_or_default().to_string(),
            waited_us,
        };
        self.take_sums().into_iter().take(REPORTED_WAITS_MAX).map(encode).collect()
    }

    pub fn add_memory_waits(&mut self, waits: &[pb::MemoryWait]) {
        for wait in waits.iter().take(REPORTED_WAITS_MAX) {
            let [client, awaited] =
                [&wait.client, &wait.awaited_client].map(|name| decode_client_name(name));
            self.add(Wait::for_client(&client, WaitCause::Memory, &awaited), wait.waited_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_counts_from_its_first_observation_to_the_one_that_lacks_it() {
        let at = |mono_us| Now { mono_us, wall_us: 0 };
        let [a, b] = ["a", "b"]
            .map(|name| Wait::for_client(&name.into(), WaitCause::Memory, &"holder".into()));
        let mut proxy = WaitTally::default();
        proxy.observe(vec![a.clone()], at(100));
        proxy.observe(vec![a.clone(), b.clone()], at(110));
        proxy.observe(vec![b.clone()], at(115));
        let mut node = WaitTally::default();
        node.add_memory_waits(&proxy.take_memory_waits());
        proxy.observe(Vec::new(), at(200));
        proxy.observe(Vec::new(), at(900));
        node.add_memory_waits(&proxy.take_memory_waits());
        assert_eq!(node.take_sums(), [(b, 90), (a, 15)]);
    }
}
