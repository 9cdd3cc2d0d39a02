//! Advice for a cluster with its own certificate authority (CA), whose certificates are not issued by hand.

use super::{Advice, NodeLocation};
use crate::admin::authority::{AuthorityStatus, lacks_ledger, report, running_holders};
use crate::admin::model::{NodeStatus, Status};
use crate::admin::view::ClusterView;
use crate::admin::words::{CERTIFICATE_REFUSED, CERTIFICATE_REVOKED};
use crate::types::NodeId;

/// Replaces the advice that assumes certificates issued by hand, and adds what only a cluster with its own CA needs.
pub(super) fn add_advice(view: &ClusterView, status: &Status, given: &mut Vec<Advice>) {
    let Some(authority) = &status.authority else { return };
    *given = given.drain(..).filter_map(|advice| adapted(view, status, advice)).collect();
    given.dedup();
    let has_key = running_holders(status).next().is_some();
    if authority.changing && has_key {
        let nodes = status.nodes.iter().filter(|node| is_left_behind(status, authority, node));
        // A node that runs on a new disk has been invited already.
        let nodes = nodes.filter(|node| !view.other_disks.contains_key(&NodeId(node.id)));
        let left = Vec::from_iter(nodes.filter_map(|node| at(view, node)));
        given.retain(|advice| !matches!(advice, Advice::InviteAgain { .. }));
        let why = "is from the CA that was replaced. If the node is gone for good, remove it instead. If the other \
            nodes work without this host, run `packmaster invite` on one of them for this host instead";
        given.splice(..0, left.into_iter().map(|at| Advice::InviteAgain { at, why: why.into() }));
    } else if has_key {
        given.extend(second_copy(view, status, authority));
    } else if status.own().is_some_and(has_expired) {
        let why = format!(
            "the certificate of {} has expired, and no running member has the CA key. Start the member that has \
             the key. Only if the key is lost, run this on one host",
            status.answered_by
        );
        given.retain(|advice| !matches!(advice, Advice::ReplaceAuthority { .. }));
        given.push(Advice::ReplaceAuthority { why });
    } else if authority.not_trusting.is_empty() && status.nodes.iter().all(|node| node.answering) {
        let why = "no member has the CA key, which issues and renews certificates".to_owned();
        given.push(Advice::ReplaceAuthority { why });
    }
}

/// Adapts one piece of advice to a cluster with its own CA. `None` if the problem resolves itself.
fn adapted(view: &ClusterView, status: &Status, advice: Advice) -> Option<Advice> {
    let is_enrolled = |node: &&NodeStatus| report(view, NodeId(node.id)).is_some();
    let enrolled = |at: &NodeLocation| status.node(&at.name).filter(is_enrolled);
    Some(match advice {
        Advice::RenewAuthority { at, why } if enrolled(&at).is_some() => {
            Advice::ReplaceAuthority { why: format!("the certificate of {} {why}", at.name) }
        }
        Advice::RenewCertificate { at, why, .. } if let Some(node) = enrolled(&at) => {
            let certificate = view.beat(NodeId(node.id))?.report().certificate.as_ref()?;
            if certificate.revoked {
                Advice::InviteAgain { at, why }
            } else if node.answering {
                // The certificate is renewed as soon as a member with the key answers, even after it has expired.
                return None;
            } else {
                Advice::Start { at }
            }
        }
        // An invited proxy renews its certificate too, and the summary says if no member has the key.
        Advice::RenewProxyCertificate { .. } if running_holders(status).next().is_none() => {
            return None;
        }
        // A node with a revoked certificate no longer gets the revocation list, and only sees that it is refused.
        Advice::CheckConfiguration { ref why, .. }
            if let Some((_, reason)) = why.split_once(CERTIFICATE_REFUSED)
                && let Some(own) = status.own().filter(is_enrolled) =>
        {
            let at = at(view, own).filter(|_| !has_expired(own))?;
            Advice::InviteAgain { at, why: format!("is refused by the others{reason}") }
        }
        Advice::CheckConfiguration { at, why }
            if why.ends_with(CERTIFICATE_REVOKED) && enrolled(&at).is_some() =>
        {
            Advice::InviteAgain { at, why: "was revoked".to_owned() }
        }
        // An invited node is admitted as soon as a member can connect to it, and otherwise reports the reason itself.
        Advice::AddMember { .. } if status.nodes.iter().all(|node| is_enrolled(&node)) => {
            return None;
        }
        // The node's peer port accepts no request without a certificate.
        Advice::AskIt { at } if at.process.is_none() => Advice::Start { at },
        other => other,
    })
}

fn at(view: &ClusterView, node: &NodeStatus) -> Option<NodeLocation> {
    Some(NodeLocation::new(view, view.member(NodeId(node.id))?))
}

fn has_expired(node: &NodeStatus) -> bool {
    node.certificate.as_ref().is_some_and(|certificate| certificate.days_left < 0)
}

/// Whether a member cannot fetch a new CA, because it and the answering node no longer accept each other.
fn is_left_behind(status: &Status, authority: &AuthorityStatus, node: &NodeStatus) -> bool {
    authority.not_trusting.contains(&node.name)
        && !authority.not_certified.contains(&status.answered_by)
}

fn second_copy(view: &ClusterView, status: &Status, authority: &AuthorityStatus) -> Option<Advice> {
    let [holder] = &authority.holders[..] else { return None };
    let from = status.node(holder).filter(|node| !lacks_ledger(node))?;
    let can_take = |node: &&NodeStatus| {
        node.name != *holder
            && node.answering
            && node.is_data_voter()
            && !authority.not_trusting.contains(&node.name)
            && !lacks_ledger(node)
    };
    let to = at(view, status.nodes.iter().find(can_take)?)?;
    Some(Advice::CopyAuthority { at: at(view, from)?, to })
}
