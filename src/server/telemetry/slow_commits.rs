//! Logs slow commits on the master.
//!
//! A client's node or proxy knows how long it has waited, and reports that in the status. The master adds where its own
//! part of the time went. So a commit leaves one line, whichever way it has come.

use std::collections::{HashMap, VecDeque};

use packmaster_core::admin::model::{SlowCommit, Status};
use packmaster_core::types::CommitId;
use slog::{Logger, info};

/// The master forgets the parts of a commit that has taken less time there.
const REMEMBERED_US_MIN: u64 = 100_000;
const REMEMBERED_COMMITS_MAX: usize = 16_384;

/// The time in the master's queue, for its disk, and then for the slaves, in microseconds.
pub(super) type MastersParts = [u64; 3];

#[derive(Default)]
pub(super) struct SlowCommitLog {
    masters_parts: VecDeque<(CommitId, MastersParts)>,
    last_seen_by_node: HashMap<String, SlowCommit>,
}

impl SlowCommitLog {
    pub fn is_worth_remembering(parts: MastersParts) -> bool {
        parts.iter().sum::<u64>() >= REMEMBERED_US_MIN
    }

    pub fn remember(&mut self, id: CommitId, parts: MastersParts) {
        if self.masters_parts.len() == REMEMBERED_COMMITS_MAX {
            self.masters_parts.pop_front();
        }
        self.masters_parts.push_back((id, parts));
    }

    /// Logs at most one commit for each node.
    pub fn on_status(&mut self, status: &Status, log: &Logger) {
        for node in status.nodes.iter().filter(|node| node.answering) {
            let Some(slow) = &node.commit_times.slow_commit else { continue };
            let seen = self.last_seen_by_node.get(&node.name);
            if seen.is_some_and(|seen| seen.trace == slow.trace) {
                continue;
            }
            let seen_count = seen.map(|seen| seen.count).filter(|count| *count < slow.count);
            if status.master.as_ref() == Some(&status.answered_by) {
                self.log(slow, slow.count.saturating_sub(seen_count.unwrap_or(0) + 1), log);
            }
            self.last_seen_by_node.insert(node.name.clone(), slow.clone());
        }
    }

    fn log(&self, slow: &SlowCommit, not_logged: u64, log: &Logger) {
        let id = u128::from_str_radix(&slow.trace, 16).map(|id| CommitId(id.to_be_bytes()));
        let known = self.masters_parts.iter().rfind(|(other, _)| id.as_ref() == Ok(other));
        let [queue_us, disk_us, quorum_us] = known.map_or_default(|(_, parts)| *parts);
        let rest_us = slow.took_us.saturating_sub(slow.turn_us + queue_us + disk_us + quorum_us);
        info!(log, "slow commit"; "client" => &slow.client, "seq" => slow.seq, "bytes" => slow.bytes,
            "objects" => slow.objects, "took_ms" => slow.took_us / 1000, "turn_ms" => slow.turn_us / 1000,
            "queue_ms" => queue_us / 1000, "disk_ms" => disk_us / 1000, "quorum_ms" => quorum_us / 1000,
            "network_or_election_ms" => rest_us / 1000, "not_logged" => not_logged, "trace" => &slow.trace);
    }
}
