//! Chooses the advice for one node.

use packmaster_proto::control::{Member, OddityKind, QuarantineCause};

use super::lost::{self, is_first_cluster_start, is_replaced_by_rescue, others_suffice};
use super::{Advice, NodeLocation, signs};
use crate::admin::model::{CertificateStatus, NodeStatus};
use crate::admin::problems::space;
use crate::admin::status::certificate::expiry_text;
use crate::admin::view::ClusterView;
use crate::policy::disk_space;
use crate::types::{NodeId, bytes_text};

/// The most urgent advice for this node.
pub(super) fn most_urgent_node_advice(
    view: &ClusterView,
    member: &Member,
    node: &NodeStatus,
) -> Option<Advice> {
    let id = NodeId(member.id);
    let at = NodeLocation::new(view, member);
    if let Some(why) = node.stopped.clone() {
        return Some(Advice::FreeSpaceToStart { at, why });
    }
    if view.believe_to_be_alone.contains(&id) || lost::is_copy_of_grown_cluster(view) {
        let why = "has a data directory that knows nothing of the other nodes, and cannot recover by itself. Stop the \
            node. If its disk is not mounted, mount it. Otherwise move the directory away. Then start the node, and \
            run `packmaster ctl status` again";
        return Some(Advice::LookAtDirectory { at, why: why.to_owned() });
    }
    match view.other_disks.get(&id) {
        // Without a Raft leader, or without another copy of the data, the command would be refused.
        Some(true) if view.raft_leader.is_none() || view.voters() == [id] => return None,
        Some(true) => return Some(Advice::ReplaceDisk { at }),
        Some(false) => return Some(Advice::Watch { at }),
        None => {}
    }
    if view.is_member_starting(id) {
        return Some(Advice::AskHowFar { at });
    }
    if view.has_other_database_at(id) {
        return Some(lost::advise_on_foreign_database(at));
    }
    if !node.answering {
        return Some(advice_for_silent_node(view, node, at));
    }
    let beat = view.beat(id);
    if let Some(quarantine) = beat.and_then(|beat| beat.quarantined.as_ref()) {
        return Some(match quarantine.cause() {
            QuarantineCause::Recovering => return lost::advise_recovering_node(view, member),
            QuarantineCause::AwaitsEpoch => Advice::Watch { at },
            // The other nodes readmit it, if they can continue without it.
            QuarantineCause::Forgotten if others_suffice(view, member) => Advice::Watch { at },
            QuarantineCause::Forgotten => Advice::PutDirectoryBack { at },
            QuarantineCause::Contradicted | QuarantineCause::NoCause => {
                Advice::VerifyFile { at, why: format!("it is quarantined: {}", quarantine.why) }
            }
        });
    }
    if !beat.is_some_and(|beat| beat.rejoins) {
        return disk_or_certificate_advice(view, member, node, at);
    }
    if (id == view.own && view.own_disk_is_strange) || is_replaced_by_rescue(view) {
        Some(Advice::ReplaceDisk { at })
    } else if is_first_cluster_start(view) {
        // The node has lost nothing, and only waits for the others.
        None
    } else if others_suffice(view, member) {
        Some(Advice::Watch { at })
    } else {
        Some(Advice::PutDirectoryBack { at })
    }
}

fn advice_for_silent_node(view: &ClusterView, node: &NodeStatus, at: NodeLocation) -> Advice {
    // The other nodes refuse a node whose certificate has expired.
    if let Some(certificate) = &node.certificate
        && certificate.days_left < 0
    {
        return certificate_advice(at, certificate);
    }
    if let Some(peer) = view.moved.get(&NodeId(node.id)).cloned() {
        return Advice::SetAddress { at, peer };
    }
    if at.process.is_none() {
        Advice::AskIt { at }
    } else if view.refused.iter().any(|id| view.name(*id) == node.name) {
        Advice::Start { at }
    } else if let Some(report) = node.disbelieved.iter().find(|odd| odd.is(OddityKind::TurnsAway)) {
        let why = format!("{} cannot connect to it: {}", report.seen_by, report.what);
        Advice::CheckConfiguration { at, why }
    } else if signs::is_probably_partitioned(view, NodeId(node.id)) {
        Advice::AskIt { at }
    } else {
        Advice::Restart { at }
    }
}

/// The most urgent advice for a node that answers and has its votes.
fn disk_or_certificate_advice(
    view: &ClusterView,
    member: &Member,
    node: &NodeStatus,
    at: NodeLocation,
) -> Option<Advice> {
    // Stopping the process would close the last handle of the file.
    if let Some(why) = node.files.nameless.clone() {
        return Some(Advice::KeepRunning { at, why });
    }
    if let Some(why) = &node.files.failed {
        let why = format!("cannot recreate files that were removed: {why}");
        return Some(Advice::LookAtDirectory { at, why });
    }
    if let Some(why) = why_master_file_is_too_long(view, node) {
        return Some(Advice::FreeSpaceToPack { at, why });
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
    if let Some(certificate) = &node.certificate
        && (certificate.wrong.is_some() || certificate.expires_soon())
    {
        return Some(certificate_advice(at, certificate));
    }
    space::shortage(view, member).map(|why| Advice::FreeSpaceToPack { at, why: why.to_string() })
}

/// What the node lacks to catch up. None unless it waits for a base.
fn why_master_file_is_too_long(view: &ClusterView, node: &NodeStatus) -> Option<String> {
    let master = view.fresh_beat(view.serving_master()?)?;
    let beat = view.fresh_beat(NodeId(node.id))?;
    let has_missed_pack = node.generation < master.position.as_ref()?.generation;
    let needed = |bytes| bytes_text(disk_space::needed_to_write_file(bytes));
    let live_bytes = disk_space::live_bytes(master);
    let has_garbage = live_bytes < master.file_bytes / 16 * 15;
    disk_space::is_waiting_for_base(beat, master.file_bytes).then(|| {
        format!(
            "can use {} of its disk, and needs {} {}{}: free up space on that disk, or enlarge it",
            bytes_text(disk_space::capacity_bytes(beat)),
            needed(master.file_bytes),
            if has_missed_pack { "for the packed file" } else { "to catch up" },
            if has_garbage {
                format!(" ({} after the next pack)", needed(live_bytes))
            } else {
                String::new()
            }
        )
    })
}

fn certificate_advice(at: NodeLocation, certificate: &CertificateStatus) -> Advice {
    let expiry = expiry_text(certificate.days_left, certificate.limited_by.as_deref());
    let why = certificate.wrong.clone().unwrap_or(expiry);
    match certificate.unused {
        None if certificate.limited_by.is_some() && certificate.expires_soon() => {
            Advice::RenewAuthority { at, why }
        }
        None => Advice::RenewCertificate { at, directory: certificate.directory().to_owned(), why },
        Some(_) => Advice::CheckConfiguration { at, why: format!("its certificate {why}") },
    }
}
