//! Commands that an administrator can run now, with the reason: one variant for each kind of advice.
//!
//! `cluster-tests/tests/processes/advice.rs` runs the printed commands in the state in which they are given, and
//! matches this enum exhaustively. The commands contain values that nodes report about themselves. These are quoted,
//! and control characters are removed, since anyone who can send as a node could put anything into them.

use std::collections::BTreeMap;

use packmaster_proto::control::Process;

use super::certificate::EXPIRES_SOON_DAYS;
use super::model::{NodePackProgress, Status, Verdict};
use super::view::ClusterView;
use crate::control::DecisionKind;

mod authority;
mod commands;
mod damage;
mod lost;
mod node;
mod signs;
mod text;

pub use commands::begin_anew;
pub(super) use lost::has_successor;
use lost::{accept_loss, rescue};
use node::for_node;
pub(super) use signs::{TWIN_SEEN_S_MAX, endless_pack, stop_twin};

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
#[derive(Clone, Debug, PartialEq)]
pub enum Advice {
    /// The node's process stopped because its disk was full, and waits for free space.
    FreeSpaceToStart {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's port refuses connections, so no process runs there.
    Start {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node does not answer, and its port does not refuse connections: it hangs, or its host or network is down.
    Restart {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node does not answer, and nothing is known about its process, or the network is the likely reason.
    AskIt {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node's process runs, but has not finished starting.
    AskHowFar {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node recovers automatically.
    Watch {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node's Raft log, its promise or its whole disk is lost or was rolled back.
    PutDirectoryBack {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node runs on a different disk from the one that the cluster knows.
    ReplaceDisk {
        /// The node that this is about.
        at: NodeLocation,
    },
    /// The node does not answer, and a process at the address `peer` reports that the node has moved there.
    SetAddress {
        /// The node that this is about.
        at: NodeLocation,
        /// The new peer address, HOST:PORT.
        peer: String,
    },
    /// A node asks to join.
    AddMember {
        /// The name that it gives itself.
        name: String,
        /// Its peer address, HOST:PORT.
        peer: String,
    },
    /// A person must check the node's data file.
    VerifyFile {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The running node's data file was removed and cannot be recreated. Only the process still has the file open.
    KeepRunning {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Other files of the node's directory cannot be recreated, or the directory is not the right one.
    LookAtDirectory {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node reports that its disk is slow, full or failing.
    LookAtDisk {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's data file is damaged, and no node can provide the data for the repair.
    LookAtKernelLog {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's certificate expires soon, has expired or was revoked.
    RenewCertificate {
        /// The node that this is about.
        at: NodeLocation,
        /// Where the node reads its certificate.
        directory: String,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's certificate, which is normally renewed automatically, has expired or was revoked.
    InviteAgain {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Only one member has the key of the cluster's own CA.
    CopyAuthority {
        /// The member that has the key.
        at: NodeLocation,
        /// The member that should get a copy of the key.
        to: NodeLocation,
    },
    /// No running member has the CA key, or the CA expires soon.
    ReplaceAuthority {
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The certificate of a proxy expires soon.
    RenewProxyCertificate {
        /// The name in the certificate.
        name: String,
        /// Full days until it expires.
        days_left: i64,
    },
    /// A CA in the node's certificate chain expires soon, and before the node's own certificate.
    RenewAuthority {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node runs, but its changed certificate files cannot be used, or it and another node refuse each other.
    CheckConfiguration {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's disk has too little free space for a pack.
    FreeSpaceToPack {
        /// The node that this is about.
        at: NodeLocation,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Commits wait for nodes that are down, since durability is `all`.
    GoOnWithMajority {
        /// The names of those nodes, as one text.
        away: String,
    },
    /// The only voter is away, and Raft works with a dropped voter and a witness.
    AcceptLoss {
        /// The dropped voter.
        name: String,
    },
    /// Too few nodes have their data or their votes.
    Rescue {
        /// The peer address of the node that answers.
        peer: String,
    },
    /// A node's log has the details of a problem.
    ReadLog {
        /// The node whose log should be read.
        name: String,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// The node's clock differs from those of the others.
    CheckClock {
        /// The node that this is about.
        at: NodeLocation,
        /// How far the clock is ahead, in seconds; negative if it is behind.
        ahead_s: i64,
    },
    /// The node's disk works, but slowly.
    MeasureDisk {
        /// The node that this is about.
        at: NodeLocation,
        /// How long an append waits for the disk, in milliseconds.
        ms: u64,
    },
    /// Clients have to repeat many of their transactions.
    FindConflicts {
        /// The share of recent transactions that have ended in a conflict.
        percent: u64,
    },
    /// The same block is damaged on all nodes, so none can repair it.
    RepairFromBackup {
        /// The node whose file is to be repaired. The others then fetch the block from it.
        at: NodeLocation,
    },
    /// A node has damage that no node can repair, and the damaged blocks hold only garbage.
    PackPastDamage {
        /// The first such node.
        at: NodeLocation,
    },
    /// A node has damage that no node can repair, and the damaged blocks may hold live objects.
    Salvage {
        /// The first such node.
        at: NodeLocation,
    },
    /// The last pack has failed.
    PackAgain {
        /// The reason in the history.
        why: String,
    },
    /// Commits wait; the history shows the last decisions.
    ReadHistory,
    /// Elections are paused.
    Resume,
    /// One node is paused.
    ResumeNode {
        /// The member's name.
        name: String,
    },
    /// A node is drained.
    UndoDrain {
        /// The member's name.
        name: String,
    },
    /// A node has failed in the present pack.
    CancelPack {
        /// The member's name.
        name: String,
        /// The node's phase in the pack, which includes the reason for the failure.
        phase: String,
    },
    /// A pack is in progress.
    FollowPack,
    /// Older generations are kept for a member that is down or behind.
    ListGenerations,
    /// A node with a higher priority than the master is in sync.
    PromoteBetter {
        /// The node to promote.
        name: String,
        /// That node's priority.
        priority: i64,
    },
}

impl Advice {
    /// The member whose trouble this advice repairs, if it is about the state of one member.
    pub(super) fn node(&self) -> Option<&str> {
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
    let nodes = view.state.members.iter().zip(&status.nodes);
    let mut given: Vec<Advice> =
        nodes.filter_map(|(member, node)| for_node(view, member, node)).collect();
    damage::add_advice(view, &mut given);
    if !status.durability_now.waits_for.is_empty() && !view.is_master_stalled() {
        given.push(Advice::GoOnWithMajority { away: status.durability_now.awaited() });
    }
    if status.verdict == Verdict::Unavailable {
        given.push(Advice::ReadHistory);
    }
    given.extend(rescue(view).and_then(|_| accept_loss(view, status)));
    given.extend(rescue(view));
    super::maintenance::add_advice(view, &mut given);
    if let Some(pack) = &status.pack {
        // A pack continues without a node whose base was outvoted.
        let is_odd = |name: &str| status.node(name).is_some_and(|node| node.odd_build.is_some());
        let failed = |node: &&NodePackProgress| node.has_failed() && !is_odd(&node.name);
        given.push(match pack.nodes.iter().find(failed) {
            Some(node) => Advice::CancelPack { name: node.name.clone(), phase: node.phase.clone() },
            None => Advice::FollowPack,
        });
    }
    if status.held_back.is_some() {
        given.push(Advice::ListGenerations);
    }
    given.extend(signs::signs(view, status));
    let certificates =
        status.proxies.connected.iter().filter_map(|proxy| proxy.certificate.clone());
    let expiring = BTreeMap::from_iter(
        certificates
            .filter(|certificate| certificate.days_left < EXPIRES_SOON_DAYS)
            .map(|certificate| (certificate.name, certificate.days_left)),
    );
    given.extend(
        expiring
            .into_iter()
            .map(|(name, days_left)| Advice::RenewProxyCertificate { name, days_left }),
    );
    authority::add_advice(view, status, &mut given);
    given.extend(better_master(view, status));
    let asking = view
        .newcomers
        .iter()
        .filter(|newcomer| !was_removed(view, &newcomer.name))
        .map(|newcomer| (newcomer.name.clone(), newcomer.peer.clone()));
    given.extend(asking.map(|(name, peer)| Advice::AddMember { name, peer }));
    given
}

/// Whether this member was removed. Started with an empty directory, it asks to join; its own log says how to add it.
fn was_removed(view: &ClusterView, name: &str) -> bool {
    let mut removals = view
        .state
        .history
        .iter()
        .filter(|decision| DecisionKind::of(&decision.what) == DecisionKind::MemberLeaves);
    removals.any(|removal| crate::control::name_of_leaver(&removal.why) == name)
}

/// Advises a promote if a node with a higher priority is in sync and could become master.
fn better_master(view: &ClusterView, status: &Status) -> Option<Advice> {
    let master = status.node(status.master.as_deref()?)?;
    let ready = status.nodes.iter().filter(|node| node.eligible && node.in_step);
    let best = ready.max_by_key(|node| node.priority)?;
    let is_better = best.priority > master.priority && view.state.pack.is_none();
    is_better.then(|| Advice::PromoteBetter { name: best.name.clone(), priority: best.priority })
}

#[cfg(test)]
mod tests;
