//! Commands that an administrator can run now, with the reason: one variant for each kind of advice.
//!
//! `cluster-tests/tests/processes/advice.rs` runs the printed commands in the state in which they are given, and matches this
//! enum exhaustively. The commands contain values that nodes report about themselves. These are quoted, and control
//! characters are removed, since anyone who can send as a node could put anything into them.

use std::collections::BTreeMap;
use std::fmt;

use packmaster_proto::control::{Member, OddityKind, Process, QuarantineCause};

use super::certificate::{EXPIRES_SOON_DAYS, expiry_text};
use super::model::{CertificateStatus, NodeStatus, PackNode, Status, Verdict};
use super::secrets::LEFT_OUT;
use super::shell::{printable, quoted};
use super::view::ClusterView;
use crate::policy::disk_space;
use crate::types::NodeId;

mod authority;
mod commands;
mod damage;
mod lost;
mod signs;

pub use commands::begin_anew;
pub(super) use lost::has_successor;
use lost::{accept_loss, is_first_start, others_suffice, rescue};

/// A node, its host, and its process.
#[derive(Clone, Debug, PartialEq)]
pub struct At {
    /// The member's name, as `ctl` commands take it.
    pub name: String,
    /// The host of its peer address.
    pub host: String,
    /// Its peer address, HOST:PORT, which ctl connects to.
    pub peer: String,
    /// What it last reported about its process; `None` if the answering node has never received a heartbeat from it.
    pub process: Option<Process>,
}

/// What an administrator should do next. As text, a command and the reason: one line of `next` in the status.
#[derive(Clone, Debug, PartialEq)]
pub enum Advice {
    /// Its process stopped because its disk was full, and waits for free space.
    FreeSpaceToStart {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its port refuses connections, so no process runs there.
    Start {
        /// The node that this is about.
        at: At,
    },
    /// It does not answer, and its port does not refuse connections: it hangs, or its host or the network is down.
    Restart {
        /// The node that this is about.
        at: At,
    },
    /// It does not answer, and nothing is known about its process, or the network is the likely reason.
    AskIt {
        /// The node that this is about.
        at: At,
    },
    /// Its process runs, and has not finished its start.
    AskHowFar {
        /// The node that this is about.
        at: At,
    },
    /// It recovers automatically.
    Watch {
        /// The node that this is about.
        at: At,
    },
    /// Its Raft log, its promise or its whole disk is lost or older than it was.
    PutDirectoryBack {
        /// The node that this is about.
        at: At,
    },
    /// It runs on another disk than the cluster knows.
    ReplaceDisk {
        /// The node that this is about.
        at: At,
    },
    /// It does not answer, and a process at this address reports that the node has moved there.
    SetAddress {
        /// The node that this is about.
        at: At,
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
    /// A person must check its file.
    VerifyFile {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its data file was removed while it runs and cannot be restored. Only the process still has the file open.
    KeepRunning {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Other files of its directory cannot be restored.
    LookAtDirectory {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// It reports that its disk is slow, full or failing.
    LookAtDisk {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its file is damaged, and no node can provide the data for the repair.
    LookAtKernelLog {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its certificate expires soon, has expired or was revoked.
    RenewCertificate {
        /// The node that this is about.
        at: At,
        /// Where the node reads its certificate.
        directory: String,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its certificate, which would renew itself, has expired or was revoked.
    InviteAgain {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Only one member has the key of the cluster's own authority.
    CopyAuthority {
        /// That member.
        at: At,
        /// Another one.
        to: At,
    },
    /// No member has that key, or the authority expires soon.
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
    /// An authority in its chain expires before its own certificate, and soon.
    RenewAuthority {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// It runs, but the changed files of its certificate cannot be used, or it and another node refuse each other.
    CheckConfiguration {
        /// The node that this is about.
        at: At,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its disk has too little free space for a pack.
    FreeSpaceToPack {
        /// The node that this is about.
        at: At,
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
        /// That node.
        name: String,
        /// The problem, as the advice prints it.
        why: String,
    },
    /// Its clock differs from those of the others.
    CheckClock {
        /// The node that this is about.
        at: At,
        /// In seconds; negative if it is behind.
        ahead_s: i64,
    },
    /// Its disk works, but slowly.
    MeasureDisk {
        /// The node that this is about.
        at: At,
        /// How long an append waits for it.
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
        at: At,
    },
    /// No node can repair its damage, which holds only garbage.
    PackPastDamage {
        /// The first such node.
        at: At,
    },
    /// No node can repair its damage, which may hold live objects.
    Salvage {
        /// The first such node.
        at: At,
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
        /// Its phase, which has the reason.
        phase: String,
    },
    /// A pack is in progress.
    FollowPack,
    /// Older generations are kept for a member that is down or behind.
    ListGenerations,
    /// A node with a higher priority is in step.
    PromoteBetter {
        /// The node to promote.
        name: String,
        /// That node's priority.
        priority: i64,
    },
}

impl Advice {
    /// If it concerns a node, for a shell on that node's host; otherwise for any host that reaches the cluster.
    /// Certificates are made where the authority's directory is.
    pub fn command(&self) -> String {
        match self {
            Advice::FreeSpaceToStart { at, .. }
            | Advice::LookAtDisk { at, .. }
            | Advice::FreeSpaceToPack { at, .. } => match at.data_dir() {
                Some(dir) => format!("df -h {dir}"),
                None => "df -h".to_owned(),
            },
            Advice::KeepRunning { at, .. } | Advice::LookAtDirectory { at, .. } => {
                let dir = at.data_dir().unwrap_or_else(|| ".".to_owned());
                format!("ls -la {dir}; df -h {dir}")
            }
            Advice::Start { at } => at.start(),
            Advice::Restart { at } => at.restart(),
            Advice::AskIt { at } | Advice::AskHowFar { at } => {
                format!("packmaster ctl status --node {}", quoted(&at.peer))
            }
            Advice::Watch { .. } => "packmaster ctl status --watch".to_owned(),
            Advice::PutDirectoryBack { at } => at.stop(),
            Advice::ReplaceDisk { at } => {
                format!("packmaster ctl member replace {}", quoted(&at.name))
            }
            Advice::SetAddress { at, peer } => {
                format!("packmaster ctl member set {} --peer {}", quoted(&at.name), quoted(peer))
            }
            Advice::AddMember { name, .. } => {
                format!("packmaster ctl member add {}", quoted(name))
            }
            Advice::VerifyFile { at, .. } => match at.data_dir() {
                Some(dir) => format!("packmaster shelf verify {dir}/current.durus"),
                None => format!("packmaster ctl verify {} --wait", quoted(&at.name)),
            },
            Advice::LookAtKernelLog { .. } => "dmesg".to_owned(),
            Advice::RenewCertificate { at, .. } => {
                format!("packmaster cert renew {}", quoted(&at.name))
            }
            Advice::InviteAgain { at, .. } => {
                format!("packmaster invite --name {}", quoted(&at.name))
            }
            Advice::CopyAuthority { at, to } => authority::copy_command(at, to),
            Advice::ReplaceAuthority { .. } => "packmaster ctl authority --replace".to_owned(),
            Advice::RenewProxyCertificate { name, .. } => {
                format!("packmaster cert renew {}", quoted(name))
            }
            Advice::CheckConfiguration { at, .. } | Advice::RenewAuthority { at, .. } => at.check(),
            Advice::GoOnWithMajority { .. } => {
                "packmaster ctl config set durability majority".to_owned()
            }
            Advice::AcceptLoss { name } => {
                format!("packmaster ctl promote {} --accept-loss --dry-run", quoted(name))
            }
            Advice::Rescue { peer } => format!("packmaster ctl rescue show {}", quoted(peer)),
            Advice::ReadLog { name, .. } => format!("packmaster ctl log {}", quoted(name)),
            Advice::MeasureDisk { .. } => "vmstat 1 5".to_owned(),
            Advice::FindConflicts { .. } => "packmaster ctl top".to_owned(),
            Advice::RepairFromBackup { at } => {
                let dir = at.data_dir().unwrap_or_else(|| ".".to_owned());
                format!("packmaster shelf repair {dir}/current.durus --from BACKUP")
            }
            Advice::CheckClock { .. } => "date -u".to_owned(),
            Advice::ReadHistory => "packmaster ctl history".to_owned(),
            Advice::Resume => "packmaster ctl resume".to_owned(),
            Advice::ResumeNode { name } => format!("packmaster ctl resume {}", quoted(name)),
            Advice::UndoDrain { name } => format!("packmaster ctl drain {} --undo", quoted(name)),
            Advice::CancelPack { .. } => "packmaster ctl pack --cancel".to_owned(),
            Advice::Salvage { .. } => "packmaster ctl salvage".to_owned(),
            Advice::FollowPack | Advice::PackAgain { .. } | Advice::PackPastDamage { .. } => {
                "packmaster ctl pack --wait".to_owned()
            }
            Advice::ListGenerations => "packmaster ctl generations".to_owned(),
            Advice::PromoteBetter { name, .. } => {
                format!("packmaster ctl promote {}", quoted(name))
            }
        }
    }

    /// The reason, and what else to do.
    pub fn why(&self) -> String {
        match self {
            Advice::FreeSpaceToStart { at, why } => {
                format!(
                    "{at} has stopped: {why}. Unless a supervisor such as systemd has done so, start it again; it then waits for free \
                     space: {}",
                    at.start()
                )
            }
            Advice::Start { at } if at.is_restarted_by_playground() => {
                format!("{} is not running, and the playground will start it again", at.name)
            }
            Advice::Start { at } => {
                format!("{at} does not answer: its port refuses connections, so it is not running")
            }
            Advice::Restart { at } => {
                format!(
                    "{at} does not answer: it hangs, or its host or the network is down. If `packmaster ctl status --node {}` works \
                     there, check the network instead",
                    quoted(&at.peer)
                )
            }
            Advice::AskIt { at } if at.process.is_some() => format!(
                "{at} does not answer the node that was asked, which may itself be cut off: if this works, check the network"
            ),
            Advice::AskIt { at } => {
                format!("{at} does not answer and has never been seen: check whether it runs")
            }
            Advice::AskHowFar { at } => format!("{} is starting: shows how far it is", at.name),
Advice::Watch { at } => format!("{} recovers automatically", at.name),
            Advice::PutDirectoryBack { at } => format!(
                "{at} has lost votes or promises; stop it, wait until its process has ended, restore its data directory \
                 exactly as it last was, and start it: {}",
                at.start()
            ),
            Advice::ReplaceDisk { at } => format!(
                "{} has another disk than before. If the old one is gone for good, this lets the new one in",
                at.name
            ),
            Advice::SetAddress { at, peer } => format!(
                "{} does not answer at {}, and reports from {peer} that it has moved there",
                at.name, at.peer
            ),
            Advice::AddMember { peer, .. } => {
                format!("a node at {peer} asks to join under this name; without --role, it gets the role in its configuration, or voter")
            }
            Advice::VerifyFile { at, why } => format!("{at}: {why}"),
            Advice::KeepRunning { at, why } => format!(
                "{at}: do not stop it; free enough space for a copy of its data file, and the node restores it: {why}"
            ),
            Advice::LookAtDirectory { at, why } => {
                format!("{at} cannot restore files that were removed: {why}")
            }
            Advice::LookAtDisk { at, why } => format!("{at} is failing: {why}. If there is space, look for a slow disk in dmesg; `ctl drain` moves the clients away"),
            Advice::LookAtKernelLog { at, why } => format!("{at}'s file is damaged: {why}"),
            Advice::RenewCertificate { at, directory, why } => format!(
                "where the authority's directory certs is; then copy the files in certs/node-{} to {directory} on {}: its \
                 certificate {why}. --days sets another lifetime. If the node does not run, start it afterwards",
                at.name, at.host
            ),
            Advice::RenewProxyCertificate { name, days_left } => format!(
                "where the authority's directory certs is; then copy the files in certs/proxy-{name} to that proxy: its certificate {}",
                expiry_text(*days_left, None)
            ),
            Advice::RenewAuthority { at, why } => format!("{at}: its certificate {why}. Renew that authority, or change to a new one: see guides/security.md"),
            Advice::InviteAgain { at, why } => format!(
                "the certificate of {} {why}. Type this on another host, stop the node, and type the printed line on {} with --data {}",
                at.name, at.host, at.data_dir().unwrap_or_else(|| "DIR".to_owned())
            ),
            Advice::CopyAuthority { at, .. } => format!("{at} alone has the key that invites and renews; this makes a second copy"),
            Advice::ReplaceAuthority { why } => format!("{why}: this makes a new authority, while clients work"),
            Advice::CheckConfiguration { at, why } => format!("{at}: {why}"),
            Advice::FreeSpaceToPack { at, why } => format!("{at} {why}"),
            Advice::GoOnWithMajority { away } => format!("commits continue without {away}"),
            Advice::AcceptLoss { name } => {
                format!("only if the last master's disk is gone for good: shows where {name} would continue")
            }
            Advice::Rescue { .. } => "only if the missing disks are gone for good: shows what is left, and changes nothing".to_owned(),
            Advice::ReadLog { why, .. } => why.clone(),
            Advice::CheckClock { at, ahead_s } => format!(
                "{at}'s clock differs from the others by {ahead_s:+} s. No data is at risk, but pauses, schedules and certificates depend \
                 on it: set it right"
            ),
            Advice::PackAgain { why } => {
                format!("the last pack has failed: {why}. No data is harmed. Remove the cause, and then pack again")
            }
            Advice::MeasureDisk { at, ms } => format!(
                "{at}'s disk is slow: a write waits about {ms} ms. If the columns bi or bo are high, find what else uses the disk, \
                 or set pack.rate; otherwise look for errors in dmesg"
            ),
            Advice::FindConflicts { percent } => format!(
                "{percent} % of recent transactions ended in a conflict: shows the objects that clients compete for"
            ),
            Advice::RepairFromBackup { at } => format!(
                "{at} must be stopped for this, and no other node: `{}`. BACKUP is a backup or replica made since the last pack \
                 (without one, salvage the file: see \"Damaged files\" in guides/trouble.md). Then start the node, and the others repair themselves: `{}`",
                at.stop(),
                at.start()
            ),
            Advice::PackPastDamage { at } => format!(
                "{}'s damage holds only garbage, and a pack removes it without loss. Do not restart a node before that: \
                 only a running node knows what the damaged blocks held",
                at.name
            ),
            Advice::Salvage { at } => format!(
                "only if no other node and no backup has the blocks that are damaged on {}: shows the objects that may \
                 be affected, and gives up nothing before the loss is typed",
                at.name
            ),
            Advice::ReadHistory => "shows what happened".to_owned(),
            Advice::Resume => "automatic failover is off".to_owned(),
            Advice::ResumeNode { name } => format!("lets automatic elections replace or choose {name}"),
            Advice::UndoDrain { name } => format!("when the work on {name} is done"),
            Advice::CancelPack { name, phase } => {
                format!("only if the pack is not to go on without {name}, where it has {phase}")
            }
            Advice::FollowPack => "follow the pack".to_owned(),
            Advice::ListGenerations => {
                "shows which older files are kept, and for which nodes".to_owned()
            }
            Advice::PromoteBetter { priority, .. } => {
                format!("has priority {priority} and is in step")
            }
        }
    }
}

/// A line for a shell: the command, and the reason as a comment.
impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (command, why) = (self.command(), printable(&self.why()));
        let is_incomplete = command.contains(LEFT_OUT) || why.contains(LEFT_OUT);
        write!(f, "{command}  # {why}")?;
        if is_incomplete {
            write!(f, ". Replace {LEFT_OUT} by the value, which may be secret")
        } else {
            Ok(())
        }
    }
}

/// The most urgent first.
pub fn advice(view: &ClusterView, status: &Status) -> Vec<Advice> {
    let nodes = view.state.members.iter().zip(&status.nodes);
    let mut given: Vec<Advice> =
        nodes.filter_map(|(member, node)| for_node(view, member, node)).collect();
    damage::add_advice(view, &mut given);
    if !status.durability_now.waits_for.is_empty() {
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
        let failed = |node: &&PackNode| node.has_failed() && !is_odd(&node.name);
        given.push(match pack.nodes.iter().find(failed) {
            Some(it) => Advice::CancelPack { name: it.name.clone(), phase: it.phase.clone() },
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
            .filter(|it| it.days_left < EXPIRES_SOON_DAYS)
            .map(|it| (it.name, it.days_left)),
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
        .filter(|it| !was_removed(view, &it.name))
        .map(|it| (it.name.clone(), it.peer.clone()));
    given.extend(asking.map(|(name, peer)| Advice::AddMember { name, peer }));
    given
}

/// A removed node that is started with an empty directory asks to join. Its own log says how to add it on purpose.
fn was_removed(view: &ClusterView, name: &str) -> bool {
    let mut removals =
        view.state.history.iter().filter(|decision| decision.what == "member leaves");
    removals.any(|removal| removal.why.split(' ').next() == Some(name))
}

/// The most urgent advice for this node.
fn for_node(view: &ClusterView, member: &Member, node: &NodeStatus) -> Option<Advice> {
    let at = At::new(view, member);
    if let Some(why) = node.stopped.clone() {
        return Some(Advice::FreeSpaceToStart { at, why });
    }
    match view.other_disks.get(&NodeId(member.id)) {
        // Without a Raft leader, or without another copy of the data, the command would be refused.
        Some(true) if view.raft_leader.is_none() || view.voters() == [NodeId(member.id)] => {
            return None;
        }
        Some(true) => return Some(Advice::ReplaceDisk { at }),
        Some(false) => return Some(Advice::Watch { at }),
        None => {}
    }
    if view.is_starting(NodeId(member.id)) {
        return Some(Advice::AskHowFar { at });
    }
    if !node.answering {
        // The others refuse it.
        if let Some(expired) = node.certificate.as_ref().filter(|it| it.days_left < 0) {
            return Some(certificate_advice(at, expired));
        }
        if let Some(peer) = view.moved.get(&NodeId(member.id)).cloned() {
            return Some(Advice::SetAddress { at, peer });
        }
        let refused = view.refused.iter().any(|id| view.name(*id) == node.name);
        let odd = node.disbelieved.iter().find(|it| it.is(OddityKind::TurnsAway));
        if let Some(it) = odd.filter(|_| !refused && at.process.is_some()) {
            let why = format!("{} cannot connect to it: {}", it.seen_by, it.what);
            return Some(Advice::CheckConfiguration { at, why });
        }
        return Some(match at.process {
            None => Advice::AskIt { at },
            Some(_) if refused => Advice::Start { at },
            Some(_) if signs::is_only_cut_off(view, NodeId(member.id)) => Advice::AskIt { at },
            Some(_) => Advice::Restart { at },
        });
    }
    let beat = view.beat(NodeId(member.id));
    if let Some(it) = beat.and_then(|beat| beat.quarantined.as_ref()) {
        return Some(match it.cause() {
            QuarantineCause::Recovering => return lost::recovering(view, member),
            QuarantineCause::AwaitsEpoch => Advice::Watch { at },
            // The others let it come back, if they can go on without it.
            QuarantineCause::Forgotten if others_suffice(view, member) => Advice::Watch { at },
            QuarantineCause::Forgotten => Advice::PutDirectoryBack { at },
            QuarantineCause::Contradicted | QuarantineCause::NoCause => {
                Advice::VerifyFile { at, why: format!("is quarantined: {}", it.why) }
            }
        });
    }
    let is_strange = member.id == view.own.0 && view.own_disk_is_strange;
    if beat.is_some_and(|beat| beat.rejoins) && (is_strange || has_successor(view)) {
        return Some(Advice::ReplaceDisk { at });
    }
    if beat.is_some_and(|beat| beat.rejoins) {
        // It has lost nothing, and only waits for the others.
        if is_first_start(view) {
            return None;
        }
        return Some(match others_suffice(view, member) {
            true => Advice::Watch { at },
            false => Advice::PutDirectoryBack { at },
        });
    }
    // Stopping the process would close the last handle of the file.
    if let Some(why) = node.files.nameless.clone() {
        return Some(Advice::KeepRunning { at, why });
    }
    if let Some(why) = node.files.failed.clone() {
        return Some(Advice::LookAtDirectory { at, why });
    }
    // A node only reports `failing` about its disk.
    if let Some(why) = node.failing.clone() {
        return Some(Advice::LookAtDisk { at, why });
    }
    if let Some(why) = node.odd_build.clone() {
        return Some(Advice::VerifyFile { at, why });
    }
    if let Some(bad) = node.rot.unrepaired.first() {
        // Nodes that the repair waits for have their own advice if they do not answer.
        return Some(Advice::LookAtKernelLog { at, why: bad.text() });
    }
    if let Some(it) = node.certificate.as_ref().filter(|it| it.wrong.is_some() || it.expires_soon())
    {
        return Some(certificate_advice(at, it));
    }
    let disk = &node.disk;
    // Both are 0 if the node has not reported them.
    let told = (disk.free_bytes, disk.file_bytes) != (0, 0);
    let short = disk_space::enough(disk.free_bytes, disk.pack_needs_bytes).err().filter(|_| told);
    short.map(|why| Advice::FreeSpaceToPack { at, why: why.to_string() })
}

fn certificate_advice(at: At, it: &CertificateStatus) -> Advice {
    let why =
        it.wrong.clone().unwrap_or_else(|| expiry_text(it.days_left, it.limited_by.as_deref()));
    match it.unused {
        None if it.limited_by.is_some() && it.expires_soon() => Advice::RenewAuthority { at, why },
        None => Advice::RenewCertificate { at, directory: it.directory().to_owned(), why },
        Some(_) => Advice::CheckConfiguration { at, why: format!("its certificate {why}") },
    }
}

/// A node with a higher priority is in step and could become master.
fn better_master(view: &ClusterView, status: &Status) -> Option<Advice> {
    let master = status.node(status.master.as_deref()?)?;
    let ready = status.nodes.iter().filter(|node| node.eligible && node.in_step);
    let best = ready.max_by_key(|node| node.priority)?;
    let is_better = best.priority > master.priority && view.state.pack.is_none();
    is_better.then(|| Advice::PromoteBetter { name: best.name.clone(), priority: best.priority })
}

#[cfg(test)]
mod tests;
