//! Chooses the advice for one node.

use packmaster_proto::control::{OddityKind, QuarantineCause};

use super::lost::{self, is_first_cluster_start, is_replaced_by_rescue, others_suffice};
use super::{Advice, NodeLocation, signs};
use crate::admin::model::{CertificateStatus, Exclusion, NodeStatus};
use crate::admin::problems::space;
use crate::admin::status::certificate::{certificate, expiry_text};
use crate::admin::status::exclusion;
use crate::admin::view::ClusterView;
use crate::control::Member;
use crate::policy::disk_space;
use crate::types::{NodeId, bytes_text};

/// The most urgent advice for this node.
pub(super) fn most_urgent_node_advice(
    view: &ClusterView,
    member: &Member,
    node: &NodeStatus,
) -> Option<Advice> {
    let id = member.id;
    let at = NodeLocation::new(view, member);
    if let Some(why) = node.stopped.clone() {
        return Some(Advice::FreeSpaceToStart { at, why });
    }
    // The problem `address_shared` has the advice. A start would only disturb the other member.
    if view.successor_at_address(member).is_some() {
        return None;
    }
    // The problem `old_copy` has the advice.
    if view.may_have_other_history(id) {
        return None;
    }
    if lost::is_copy_of_grown_cluster(view) {
        let why = "has a data directory from before the cluster grew. If a newer disk is not mounted, mount it. \
            Otherwise start the other nodes, and run `packmaster status` on one of their hosts";
        return view
            .later_members
            .is_empty()
            .then(|| Advice::LookAtDirectory { at, why: why.to_owned() });
    }
    if view.fresh_beat(id).is_some_and(|beat| beat.report().sole_voter_copy.is_some()) {
        let may_readmit = id != view.own && lost::may_replace_disk(view, id);
        return Some(if may_readmit {
            Advice::ReplaceDisk { at }
        } else {
            Advice::PutDirectoryBack { at }
        });
    }
    if view.believe_to_be_alone.contains(&id) {
        let why = "has a data directory that knows nothing of the other nodes, and cannot recover by itself. Stop the \
            node. If its disk is not mounted, mount it. Otherwise move the directory away. Then start the node, and \
            run `packmaster status` again";
        return Some(Advice::LookAtDirectory { at, why: why.to_owned() });
    }
    match view.other_disks.get(&id) {
        Some(true) if lost::may_replace_disk(view, id) => return Some(Advice::ReplaceDisk { at }),
        // The node sets its Raft log aside once the others have a leader.
        Some(false) if view.raft_leader.is_some() => return Some(Advice::Watch { at }),
        Some(_) => {
            let why = "runs on another disk than before, and too few voters are left to admit it. If the previous disk \
                still exists, stop the node, mount that disk, and start the node";
            return Some(Advice::LookAtDirectory { at, why: why.to_owned() });
        }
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
    if id == view.own && is_refused_for_its_address(view) {
        let why = format!(
            "the other nodes refuse it for the reason that `connection_refused` gives. They must reach it at {}. After \
             a change of a host name's address, that can take as long as name servers keep the old one",
            at.peer
        );
        return Some(Advice::CheckConfiguration { at, why });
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
    // Only a running node that knows the cluster can admit a disk.
    let may_be_admitted = view.own_disk_is_strange && exclusion::node_to_ask(view).is_some();
    if (id == view.own && may_be_admitted) || is_replaced_by_rescue(view) {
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

/// Whether the others refuse the answering node, and no certificate is the reason.
fn is_refused_for_its_address(view: &ClusterView) -> bool {
    let mut causes =
        view.state.raft_voters().into_iter().filter_map(|id| view.own_turn_away_cause(id));
    let is_certificate_valid = certificate(view, view.own).is_none_or(|own| own.wrong.is_none());
    exclusion::of_answering_node(view) == Some(Exclusion::Refused)
        && causes.all(|cause| cause == OddityKind::TurnsAway)
        && view.members_with_other_ca.is_empty()
        && is_certificate_valid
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
    let id = NodeId(node.id);
    let refusal = node.disbelieved.iter().find(|report| report.is(OddityKind::TurnsAway));
    let cause = refusal.map(|report| view.turn_away_cause(id, report));
    let is_about_certificate =
        matches!(cause, Some(OddityKind::IsRevoked | OddityKind::RefusesCertificate));
    if view.refused.contains(&id) {
        Advice::Start { at }
    } else if let Some(report) = refusal.filter(|_| at.process.is_some() || is_about_certificate) {
        let why = format!("{} cannot connect to it: {}", report.seen_by, report.what);
        Advice::CheckConfiguration { at, why }
    } else if at.process.is_none() || signs::is_probably_partitioned(view, id) {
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
    // A wrong base that was elected has a valid chain, so a verification would only reassure.
    let discarded = view.beat(NodeId(node.id)).and_then(|beat| beat.report().discarded_base);
    let is_disputed = discarded.is_some_and(|base| base.is_disputed);
    if let Some(why) = node.odd_build.clone().filter(|_| !is_disputed) {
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
