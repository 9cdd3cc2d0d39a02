//! Checks RaftLogAgreed: at each index of the Raft log, all disks have the same committed command, for ever. That
//! needs TermStoredFirst. Also tracks when a node that has lost its log has regained everything that it may have helped
//! to commit.

use std::collections::BTreeMap;

use packmaster_proto::control::{RaftMessage, RaftRecord};

use super::{DiskCondition, Ledger};
use crate::parse::{Hash, sha};

/// raft-rs's types of the messages in which a node uses a term as its own: an append, a request for votes, a snapshot,
/// a heartbeat, and the order to take over.
const IN_OWN_TERM: [u32; 5] = [3, 5, 7, 8, 14];

/// The state of one node's log that results from its durable records.
#[derive(Default)]
struct Log {
    /// Term and hash of each command, by index.
    entries: BTreeMap<u64, (u64, Hash)>,
    /// Entries up to this index were compared.
    compared: u64,
}

#[derive(Default)]
pub(super) struct RaftLogs {
    logs: BTreeMap<usize, Log>,
    /// What was committed at each index: term, hash, and the node on whose disk it was first seen.
    committed: BTreeMap<u64, (u64, Hash, usize)>,
    /// Nodes that have lost their log, and the greatest index that was committed by then.
    lost: BTreeMap<usize, u64>,
    /// The term in each node's last durable record that has one.
    stored_terms: BTreeMap<usize, u64>,
}

impl Ledger {
    /// Records that the Raft log of `node` was lost or reset, so its content is unknown.
    pub fn raft_log_lost(&mut self, node: usize) {
        self.raft.logs.remove(&node);
    }

    /// Records that the Raft log of `node` is gone, and with it the votes of the node.
    pub fn votes_lost(&mut self, node: usize) {
        self.raft_log_lost(node);
        self.raft.lost.insert(node, self.raft_committed());
    }

    /// The greatest index that is committed on any disk.
    pub fn raft_committed(&self) -> u64 {
        self.raft.committed.keys().next_back().copied().unwrap_or(0)
    }

    /// The greatest index that is known to be committed on this disk.
    pub fn raft_committed_on(&self, node: usize) -> u64 {
        self.raft.logs.get(&node).map_or(0, |log| log.compared)
    }

    /// Whether the node's disk was replaced, and the node has not been admitted yet.
    pub fn has_new_disk(&self, node: usize) -> bool {
        self.disks[node].fate == DiskCondition::Replaced && self.has_forgotten_votes(node)
    }

    pub fn has_forgotten_votes(&self, node: usize) -> bool {
        self.raft.lost.contains_key(&node)
    }

    pub(super) fn check_term_is_stored(&self, from: usize, message: &RaftMessage) {
        let stored = self.raft.stored_terms.get(&from).copied().unwrap_or(0);
        assert!(
            message.term <= stored || !IN_OWN_TERM.contains(&message.msg_type),
            "violated TermStoredFirst: node {} speaks in term {}, but its disk has term {stored}",
            from + 1,
            message.term
        );
    }

    /// To be called when a node begins to write a record: a crash may leave it complete.
    pub fn on_raft_write(&mut self, node: usize, record: &RaftRecord) {
        self.follow_members(record);
        let index = record.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
        if self.raft.lost.get(&node).is_some_and(|committed| index > *committed) {
            self.raft.lost.remove(&node);
        }
    }

    /// To be called when a record is durable in both copies of the node's Raft log.
    pub fn on_raft_record(&mut self, node: usize, record: &RaftRecord) {
        let log = self.raft.logs.entry(node).or_default();
        if let Some(snapshot) = &record.snapshot {
            log.entries.retain(|index, _| *index > snapshot.index);
            log.compared = log.compared.max(snapshot.index);
        }
        if let Some(first) = record.entries.first() {
            log.entries.retain(|index, _| *index < first.index);
        }
        for entry in &record.entries {
            log.entries.insert(entry.index, (entry.term, sha(&[&entry.data])));
        }
        let Some(state) = &record.hard_state else { return };
        self.raft.stored_terms.insert(node, state.term);
        if state.commit <= log.compared {
            return;
        }
        for (&index, &(term, hash)) in log.entries.range(log.compared + 1..=state.commit) {
            let first = *self.raft.committed.entry(index).or_insert((term, hash, node));
            assert!(
                (first.0, first.1) == (term, hash),
                "violated RaftLogAgreed: node {} has another command committed at index {index} (term {term}) than \
                 node {} (term {})",
                node + 1,
                first.2 + 1,
                first.0
            );
        }
        log.compared = state.commit;
    }
}
