//! Chooses the advice of the status: one variant for each kind, which `text` turns into a `NextStep`.
//!
//! `cluster-tests/tests/processes/operation/advice.rs` runs the printed commands in the state in which they are given.

use packmaster_proto::control::{self as pb, Process};

use super::model::{NodePackProgress, Status, Verdict};
use super::view::ClusterView;
use crate::control::DecisionKind;
use crate::types::NodeId;

mod authority;
mod commands;
mod damage;
mod lost;
mod members;
mod node;
mod signs;
mod text;

pub(crate) use commands::recreate_cluster_command;
use lost::{advise_accepting_loss, advise_rescue};
pub(super) use lost::{is_first_cluster_start, is_replaced_by_rescue};
pub use members::address_taken_text;
pub(super) use members::{advise_asking_another_node, advise_removal, removals_of_absent_members};
use node::most_urgent_node_advice;
pub(super) use signs::{advise_on_endless_pack, advise_stop_twin, shows_twin};

/// A node, its host, and its process.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeLocation {
    /// The member's name, as `ctl` commands take it.
    pub name: String,
    /// The host of its peer address.
    pub host: String,
    /// Its peer address, HOST:PORT, which ctl connects to.
    pub peer: String,
    /// What the node last reported about its process; `None` if the answering node has never had a heartbeat from it.
    pub process: Option<Process>,
}

/// What an administrator should do next. As text, a command and the reason: one line of `next` in the status.
///
/// `at` or `name` is the node that the advice is about, and `why` is the problem as the advice prints it.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Advice {
    /// The node's process stopped because its disk was full, and waits for free space.
    FreeSpaceToStart { at: NodeLocation, why: String },
    /// The node's port refuses connections, so no process runs there.
    Start { at: NodeLocation },
    /// The node does not answer, and its port does not refuse connections: it hangs, or its host or network is down.
    Restart { at: NodeLocation },
    /// The node does not answer, and nothing is known about its process, or the network is the likely reason.
    AskIt { at: NodeLocation },
    /// The node's process runs, but has not finished starting.
    AskHowFar { at: NodeLocation },
    /// The node recovers automatically.
    Watch { at: NodeLocation },
    /// The node's Raft log, its promise or its whole disk is lost or was rolled back.
    PutDirectoryBack { at: NodeLocation },
    /// The node runs on a different disk from the one that the cluster knows.
    ReplaceDisk { at: NodeLocation },
    /// The node does not answer, and a process at the address `peer` reports that the node has moved there.
    SetAddress { at: NodeLocation, peer: String },
    /// A node at the address `peer` asks to join.
    AddMember { name: String, peer: String },
    /// A person must check the node's data file.
    VerifyFile { at: NodeLocation, why: String },
    /// The running node's data file was removed and cannot be recreated. Only the process still has the file open.
    KeepRunning { at: NodeLocation, why: String },
    /// Other files of the node's directory cannot be recreated, or the directory is not the right one.
    LookAtDirectory { at: NodeLocation, why: String },
    /// The node reports that its disk is slow, full or failing.
    LookAtDisk { at: NodeLocation, why: String },
    /// The node's data file is damaged, and no node can provide the data for the repair.
    LookAtKernelLog { at: NodeLocation, why: String },
    /// The node's certificate, which it reads from `directory`, expires soon, has expired or was revoked.
    RenewCertificate { at: NodeLocation, directory: String, why: String },
    /// The node's certificate, which is normally renewed automatically, has expired or was revoked.
    InviteAgain { at: NodeLocation, why: String },
    /// Only one member has the key of the cluster's own CA. The member `to` should get a copy.
    CopyAuthority { at: NodeLocation, to: NodeLocation },
    /// No running member has the CA key, or the CA expires soon.
    ReplaceAuthority { why: String },
    /// The certificate of a proxy expires soon.
    RenewProxyCertificate { name: String, days_left: i64 },
    /// A CA in the node's certificate chain expires soon, and before the node's own certificate.
    RenewAuthority { at: NodeLocation, why: String },
    /// The node runs, but its changed certificate files cannot be used, or it and another node refuse each other.
    CheckConfiguration { at: NodeLocation, why: String },
    /// The node's disk has too little free space for a pack.
    FreeSpaceToPack { at: NodeLocation, why: String },
    /// Commits wait for the nodes named in `away`, which are down, since durability is `all`.
    GoOnWithMajority { away: String },
    /// The only voter is away, and Raft works with the dropped voter `name` and a witness.
    AcceptLoss { name: String },
    /// Too few nodes have their data or their votes. `peer` is the address of the node that answers.
    Rescue { peer: String },
    /// A node's log has the details of a problem.
    ReadLog { name: String, why: String },
    /// The node's clock is `ahead_s` seconds ahead of the others, or behind if that is negative.
    CheckClock { at: NodeLocation, ahead_s: i64 },
    /// The node's disk works, but an append waits `ms` milliseconds for it.
    MeasureDisk { at: NodeLocation, ms: u64 },
    /// Clients have to repeat `percent` of their recent transactions, because of conflicts.
    FindConflicts { percent: u64 },
    /// The same block is damaged on all nodes, so none can repair it. Once `at` is repaired, the others fetch
    /// the block from it.
    RepairFromBackup { at: NodeLocation },
    /// A node has damage that no node can repair, and the damaged blocks hold only garbage.
    PackPastDamage { at: NodeLocation },
    /// A node has damage that no node can repair, and the damaged blocks may hold live objects.
    Salvage { at: NodeLocation },
    /// The last pack has failed.
    PackAgain { why: String },
    /// Commits wait; the history shows the last decisions.
    ReadHistory,
    /// Elections are paused.
    Resume,
    /// One node is paused.
    ResumeNode { name: String },
    /// A node is drained.
    UndoDrain { name: String },
    /// A node has failed in the present pack. Its `phase` includes the reason.
    CancelPack { name: String, phase: String },
    /// A pack is in progress.
    FollowPack,
    /// Older generations are kept for a member that is down or behind.
    ListGenerations,
    /// A node with a higher priority than the master is in sync.
    PromoteBetter { name: String, priority: i64 },
}

impl Advice {
    /// The member whose trouble this advice repairs, if it is about the state of one member.
    pub(super) fn affected_member(&self) -> Option<&str> {
        match self {
            Advice::FreeSpaceToStart { at, .. }
            | Advice::Start { at }
            | Advice::Restart { at }
            | Advice::AskIt { at }
            | Advice::AskHowFar { at }
            | Advice::Watch { at }
            | Advice::PutDirectoryBack { at }
            | Advice::ReplaceDisk { at }
            | Advice::SetAddress { at, .. }
            | Advice::VerifyFile { at, .. }
            | Advice::KeepRunning { at, .. }
            | Advice::LookAtDirectory { at, .. }
            | Advice::LookAtDisk { at, .. }
            | Advice::LookAtKernelLog { at, .. }
            | Advice::RenewCertificate { at, .. }
            | Advice::InviteAgain { at, .. }
            | Advice::RenewAuthority { at, .. }
            | Advice::CheckConfiguration { at, .. } => Some(&at.name),
            _ => None,
        }
    }
}

/// All advice for the cluster, the most urgent first.
pub fn advice(view: &ClusterView, status: &Status) -> Vec<Advice> {
    let nodes = view.state.members().zip(&status.nodes);
    let mut all_advice: Vec<Advice> =
        nodes.filter_map(|(member, node)| most_urgent_node_advice(view, member, node)).collect();
    // A node that comes back may make these needless, or safer.
    all_advice.sort_by_key(|advice| {
        matches!(
            advice,
            Advice::ReplaceDisk { .. } | Advice::PutDirectoryBack { .. } | Advice::ReadLog { .. }
        )
    });
    damage::add_damage_advice(view, &mut all_advice);
    let may_continue = view.raft_leader.is_some() && !view.is_master_stalled();
    if !status.durability_now.waits_for.is_empty() && may_continue {
        all_advice.push(Advice::GoOnWithMajority { away: status.durability_now.awaited() });
    }
    all_advice.extend(members::advise_election_without_absent_voters(view));
    if status.verdict == Verdict::Unavailable && view.missing_commits().is_none() {
        all_advice.push(Advice::ReadHistory);
    }
    if let Some(rescue) = advise_rescue(view) {
        all_advice.extend(advise_accepting_loss(view, status));
        all_advice.push(rescue);
    }
    super::status::maintenance::add_resume_and_undrain_advice(view, &mut all_advice);
    if let Some(pack) = &status.pack {
        // A pack continues without a node whose base was outvoted.
        let is_odd = |name: &str| status.node(name).is_some_and(|node| node.odd_build.is_some());
        let failed = |node: &&NodePackProgress| node.has_failed() && !is_odd(&node.name);
        all_advice.push(match pack.nodes.iter().find(failed) {
            Some(node) => Advice::CancelPack { name: node.name.clone(), phase: node.phase.clone() },
            None => Advice::FollowPack,
        });
    }
    if status.held_back.is_some() {
        all_advice.push(Advice::ListGenerations);
    }
    all_advice.extend(signs::advise_on_warning_signs(view, status));
    for (name, days_left) in status.proxies.expiring_certificates() {
        all_advice.push(Advice::RenewProxyCertificate { name: name.clone(), days_left });
    }
    authority::add_own_ca_advice(view, status, &mut all_advice);
    all_advice.extend(advise_higher_priority_master(view, status));
    let may_be_added = |newcomer: &&pb::Member| {
        !view.state.members().any(|member| member.peer.eq_ignore_ascii_case(&newcomer.peer))
            && !was_removed(view, &newcomer.name)
            && !lost::is_copy_of_grown_cluster(view)
            && !view.has_outdated_members()
    };
    for newcomer in view.newcomers.iter().filter(may_be_added) {
        let pb::Member { name, peer, .. } = newcomer.clone();
        all_advice.push(Advice::AddMember { name, peer });
    }
    if super::status::exclusion::of_answering_node(view).is_some() {
        members::keep_advice_about_own_node(view, &mut all_advice);
    }
    all_advice
}

/// Whether this member was removed. Started with an empty directory, it asks to join; its own log says how to add it.
fn was_removed(view: &ClusterView, name: &str) -> bool {
    view.state.history().any(|decision| {
        decision.kind() == DecisionKind::MemberLeaves
            && crate::control::parse_leaving_member_name(&decision.why) == name
    })
}

/// Advises a promote if a node with a higher priority is current and could become master.
fn advise_higher_priority_master(view: &ClusterView, status: &Status) -> Option<Advice> {
    let master = status.master_node()?;
    let is_current = |id: u64| view.catch_up(NodeId(id)).is_current();
    let ready = status.nodes.iter().filter(|node| node.eligible && is_current(node.id));
    let best = ready.max_by_key(|node| node.priority)?;
    let is_better = best.priority > master.priority && view.state.pack().is_none();
    is_better.then(|| Advice::PromoteBetter { name: best.name.clone(), priority: best.priority })
}

#[cfg(test)]
mod tests;
