//! How a node starts when its disk has never taken part in a cluster.
//!
//! Its Raft log is empty, and it has no promise. That alone does not show that the cluster is new: an administrator may
//! have replaced the disk of a member, or removed its directory. A vote of such a node could elect a Raft leader
//! without committed commands, and several of them could form a second cluster beside the survivors. So a node with a
//! new disk first takes no part:
//!
//! * If all members report that they have never voted nor acknowledged anything in Raft, and that their configurations
//!   list the same members, the cluster is new. The node stores the promise of epoch 0, which ends this state durably,
//!   and takes part.
//! * Otherwise there is a cluster, or was one. The node is treated like one that has lost its Raft log and its promise
//!   (`rejoin`, `barrier`), and fetches its data from the others. If the cluster knows another disk under its id, it
//!   waits until an administrator says that this one replaces it (`ctl member replace`).
//!
//! The configuration may be older than the cluster, and list only members that have lost their disks as well. So the
//! node also waits briefly (`CREATE_CLUSTER_AFTER_MS`), and forms no cluster if a member of an existing cluster
//! connects.
//!
//! In the first case a majority must have stored its promise before any of them can become Raft leader, since no other
//! member answers vote requests. So even if all nodes are killed in between, either a majority can elect a leader, or
//! all members still report that they are new.

use crate::node::state::{
    Context, DiskTaskPurpose, RaftLogCondition, VotingEligibilityChange, local_file, voter,
};
use crate::storage::promise;
use crate::storage::task::DiskTask;
use crate::types::{Epoch, NodeId};

/// Whether this node has never voted nor acknowledged anything in Raft, and no earlier process has either.
pub fn is_blank_in_raft(cx: &Context) -> bool {
    cx.raft.driver().is_blank() && cx.voter.raft_log_condition != RaftLogCondition::Lost
}

pub fn form_cluster_if_all_new(cx: &mut Context) {
    let is_founding = |purpose: &DiskTaskPurpose| matches!(purpose, DiskTaskPurpose::Founded);
    if !cx.voter.has_new_disk() || cx.tasks.has_purpose(is_founding) {
        return;
    }
    let is_early = cx.peers.listening_duration_ms(cx.now) < cx.setup.found_after_ms;
    if is_early || cx.voter.raft_log_condition == RaftLogCondition::Newcomer {
        return;
    }
    let others = cx.control.members().filter(|member| member.id != cx.setup.id);
    let founders = founders(cx);
    let is_blank = |id| {
        let beat = cx.peers.health().heartbeat(id);
        beat.is_some_and(|beat| beat.raft_blank && beat.founders == founders)
    };
    if others.map(|member| member.id).all(is_blank) {
        cx.queue_task(DiskTaskPurpose::Founded, DiskTask::Promise { epoch: Epoch(0) });
    }
}

pub fn founders(cx: &Context) -> Vec<u64> {
    cx.control.members().map(|member| member.id.0).collect()
}

/// For the status: why the cluster cannot be formed, if the members' configurations list different members.
pub fn founder_mismatch_text(cx: &Context) -> Option<String> {
    let ours = founders(cx);
    let differs = |id: &NodeId| {
        let beat = cx.peers.health().heartbeat(*id);
        beat.is_some_and(|beat| beat.raft_blank && beat.founders != ours)
    };
    let other = cx.control.members().map(|member| member.id).find(differs)?;
    let theirs = &cx.peers.health().heartbeat(other)?.founders;
    let name = cx.control.member_name(other);
    Some(format!(
        "new: {name} lists the members {theirs:?}, and this node {ours:?}; correct the configurations"
    ))
}

/// The promise of epoch 0 is durable. This node takes part, unless a member of an existing cluster has connected since.
pub fn on_first_promise_durable(cx: &mut Context) {
    if cx.voter.raft_log_condition == RaftLogCondition::Newcomer {
        // If the promise stayed, the next process would assume that the cluster has been formed.
        return local_file::remove_files(vec![promise::NAME.into()], cx);
    }
    voter::resume_taking_part(VotingEligibilityChange::Founded, cx);
    cx.request_heartbeat();
}

/// Notes that a cluster exists already, so that a node with a new disk does not create a second one.
pub fn on_existing_cluster_found(name: &str, cx: &mut Context) {
    if cx.voter.raft_log_condition == RaftLogCondition::New {
        cx.voter.change_eligibility(VotingEligibilityChange::ClusterFound);
        slog::warn!(cx.log, "this node has a new disk, and there is a cluster already: it waits to be \
            admitted"; "found" => name);
    }
}

#[cfg(test)]
mod tests;
