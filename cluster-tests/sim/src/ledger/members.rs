//! Follows the members and Raft's voters on the disks: each change of them leaves a snapshot in the Raft logs.

use std::collections::BTreeSet;

use packmaster_proto::control::{ControlState, RaftRecord};
use prost::Message as _;

use super::Ledger;
use super::voters::nodes;

/// Nodes are numbered from 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    /// The index of the newest snapshot. No change of the members is newer.
    pub raft_index: u64,
    pub all: BTreeSet<usize>,
    pub raft_voters: BTreeSet<usize>,
    witnesses: BTreeSet<usize>,
}

impl Ledger {
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The founders after the first `data_nodes` are witnesses.
    pub fn with_founders(self, count: usize, data_nodes: usize) -> Ledger {
        let all = BTreeSet::from_iter(0..count);
        let witnesses = BTreeSet::from_iter(data_nodes..count);
        Ledger {
            members: Members { raft_index: 0, raft_voters: all.clone(), all, witnesses },
            ..self
        }
    }

    pub fn is_witness(&self, node: usize) -> bool {
        self.members.witnesses.contains(&node)
    }

    pub(super) fn follow_members(&mut self, record: &RaftRecord) {
        if let Some(snapshot) = &record.snapshot
            && snapshot.index > self.members.raft_index
        {
            let stored = snapshot.conf_state.as_ref().expect("a snapshot has the members");
            let raft_voters = nodes(&stored.voters);
            let all = &raft_voters | &nodes(&stored.learners);
            let state = ControlState::decode(&snapshot.data[..]).expect("a snapshot has the state");
            let witnesses = state.members.iter().filter(|member| member.role == "witness");
            let witnesses = witnesses.map(|member| member.id as usize - 1).collect();
            self.members = Members { raft_index: snapshot.index, all, raft_voters, witnesses };
        }
    }
}
