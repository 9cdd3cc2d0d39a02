//! Advice for a cluster with its own certificate authority (CA), whose certificates are not issued by hand.

use packmaster_proto::control::OddityKind;

use super::{Advice, NodeLocation};
use crate::admin::model::{NodeStatus, Status};
use crate::admin::status::authority::{
    AuthorityStatus, CLOCKS_APART_S_MIN, clock_readings, report, running_holders,
    skewed_clock_readings,
};
use crate::admin::status::maintenance::rfc3339_whole_seconds;
use crate::admin::view::ClusterView;
use crate::types::NodeId;

/// Replaces the advice that assumes certificates issued by hand, and adds what only a cluster with its own CA needs.
pub(super) fn add_own_ca_advice(view: &ClusterView, status: &Status, all_advice: &mut Vec<Advice>) {
    let Some(authority) = &status.authority else { return };
    *all_advice =
        all_advice.drain(..).filter_map(|advice| adapt_to_own_ca(view, status, advice)).collect();
    all_advice.dedup_by(|later, earlier| match (&*later, &*earlier) {
        (Advice::InviteAgain { at, .. }, Advice::InviteAgain { at: same, .. }) => at == same,
        _ => later == earlier,
    });
    let has_key = running_holders(status).next().is_some();
    all_advice.extend(advise_on_unreadable_ca_keys(view, status, authority));
    if skewed_clock_readings(view).next().is_some() {
        return prioritise_clock_advice(view, all_advice);
    }
    if authority.changing && has_key {
        let nodes = status.nodes.iter().filter(|node| cannot_fetch_new_ca(status, authority, node));
        // A node that runs on a new disk has been invited already.
        let nodes = nodes.filter(|node| !view.other_disks.contains_key(&NodeId(node.id)));
        let left = nodes.filter_map(|node| location_of_node(view, node));
        all_advice.retain(|advice| !matches!(advice, Advice::InviteAgain { .. }));
        let why = "is from the CA that was replaced. If the node is gone for good, remove it instead. If the other \
            nodes work without this host, run `packmaster invite` on one of them for this host instead";
        all_advice.splice(..0, left.map(|at| Advice::InviteAgain { at, why: why.into() }));
    } else if has_key {
        all_advice.extend(advise_second_ca_key_copy(view, status, authority));
    } else if !authority.inaccessible.is_empty() {
        all_advice.retain(|advice| !matches!(advice, Advice::ReplaceAuthority { .. }));
    } else if let Some(own) = status.own_node().filter(|own| has_expired_certificate(own))
        && !is_clock_confirmed_by_peer(view, status)
    {
        let otherwise = "start the member that has the CA key, which renews the certificate. If that key is lost, see \
            \"The CA key is lost\" in guides/security.md";
        let at = location_of_node(view, own);
        all_advice.splice(..0, at.map(|at| check_date(view, at, "has expired", otherwise)));
    } else if status.own_node().is_some_and(has_expired_certificate) {
        let why = format!(
            "the certificate of {} has expired, and no running member has the CA key. Start the member that has \
             the key. Only if the key is lost, run this on one host",
            status.answered_by
        );
        all_advice.retain(|advice| !matches!(advice, Advice::ReplaceAuthority { .. }));
        all_advice.push(Advice::ReplaceAuthority { why });
    } else if authority.not_trusting.is_empty() && status.nodes.iter().all(|node| node.answering) {
        let why = "no member has the CA key, which issues and renews certificates".to_owned();
        all_advice.push(Advice::ReplaceAuthority { why });
    }
}

/// Adapts one piece of advice to a cluster with its own CA. `None` if the problem resolves itself.
fn adapt_to_own_ca(view: &ClusterView, status: &Status, advice: Advice) -> Option<Advice> {
    let is_enrolled = |node: &&NodeStatus| report(view, NodeId(node.id)).is_some();
    let enrolled = |at: &NodeLocation| status.node(&at.name).filter(is_enrolled);
    Some(match advice {
        Advice::RenewAuthority { at, .. }
            if enrolled(&at).is_some_and(has_expired_certificate)
                && !is_clock_confirmed_by_peer(view, status) =>
        {
            let problem = "depends on a CA that has expired";
            check_date(view, at, problem, "this command shows what to do")
        }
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
        Advice::CheckConfiguration { at: ref peer, ref why }
            if let Some(cause) = turn_away_cause(view, status, peer)
                && matches!(
                    cause,
                    OddityKind::RefusesCertificate | OddityKind::RefusesAsExpired
                )
                && let Some(own) = status.own_node().filter(is_enrolled) =>
        {
            if has_expired_certificate(own) {
                return None;
            }
            // Only the other side's clock says that the certificate has expired.
            if cause == OddityKind::RefusesAsExpired {
                return Some(advice);
            }
            let why = format!("is refused by {} ({why})", peer.name);
            Advice::InviteAgain { at: location_of_node(view, own)?, why }
        }
        Advice::CheckConfiguration { at, .. }
            if turn_away_cause(view, status, &at) == Some(OddityKind::IsRevoked)
                && status
                    .node(&at.name)
                    .is_some_and(|node| is_enrolled(&node) || node.seen_ms_ago.is_none()) =>
        {
            let why = "was revoked. If it runs on a disk that was replaced, stop it, and mount the new disk instead. \
                Otherwise invite it again";
            Advice::InviteAgain { at, why: why.to_owned() }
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

/// Why no connection to this silent member succeeds, if a node has reported that.
fn turn_away_cause(view: &ClusterView, status: &Status, at: &NodeLocation) -> Option<OddityKind> {
    let node = status.node(&at.name).filter(|node| !node.answering)?;
    let report = node.disbelieved.iter().find(|report| report.is(OddityKind::TurnsAway))?;
    Some(view.turn_away_cause(NodeId(node.id), report))
}

/// Advice for the members that cannot use their copy of the CA key because of its owner or its mode.
fn advise_on_unreadable_ca_keys(
    view: &ClusterView,
    status: &Status,
    authority: &AuthorityStatus,
) -> Vec<Advice> {
    let nodes = authority.inaccessible.iter().filter_map(|name| status.node(name));
    let advice = |node: &NodeStatus| {
        let why = format!(
            "cannot use its copy of the CA key: {}. The directory `authority` and its files must belong to the user \
             that runs the node, and only that user may read ca.key",
            report(view, NodeId(node.id))?.key_error
        );
        Some(Advice::LookAtDirectory { at: location_of_node(view, node)?, why })
    };
    nodes.filter(|node| node.answering).filter_map(advice).collect()
}

/// Members run, but cannot connect because their clocks differ. Names the clocks that differ from most, and drops the
/// advice that takes those members or their certificates for lost.
fn prioritise_clock_advice(view: &ClusterView, all_advice: &mut Vec<Advice>) {
    let read = Vec::from_iter(clock_readings(view).map(|reading| (reading.ahead_s, reading.node)));
    let is_read = |at: &NodeLocation| read.iter().any(|(_, id)| view.name(NodeId(*id)) == at.name);
    all_advice.retain(|advice| match advice {
        Advice::Start { at } | Advice::AskIt { at } => !is_read(at),
        Advice::InviteAgain { .. }
        | Advice::ReplaceAuthority { .. }
        | Advice::AcceptLoss { .. }
        | Advice::Rescue { .. } => false,
        _ => true,
    });
    let ids = view.state.members().map(|member| member.id);
    let connected = ids.filter(|id| view.fresh_beat(*id).is_some()).map(|id| (0, id.0));
    let mut clocks = Vec::from_iter(connected.chain(read));
    clocks.sort_unstable();
    // Of two clocks, the later one is named, since that one makes certificates expire.
    let median_s = clocks[(clocks.len() - 1) / 2].0;
    let wrong = clocks.into_iter().filter_map(|(ahead_s, id)| {
        let ahead_s = ahead_s.saturating_sub(median_s);
        let at = NodeLocation::new(view, view.state.member(NodeId(id))?);
        (ahead_s.unsigned_abs() > CLOCKS_APART_S_MIN).then_some(Advice::CheckClock { at, ahead_s })
    });
    all_advice.splice(..0, wrong);
}

/// Whether another member's clock agrees with the time by which the answering node judges certificates.
fn is_clock_confirmed_by_peer(view: &ClusterView, status: &Status) -> bool {
    let is_in_doubt = view.beat(view.own).is_some_and(|beat| !beat.report().clock_doubt.is_empty());
    let is_connected = status.nodes.iter().any(|node| node.answering && node.id != view.own.0);
    !is_in_doubt && (is_connected || clock_readings(view).any(|reading| reading.ahead_s == 0))
}

/// Advice for a certificate that may have expired only by a wrong clock.
fn check_date(view: &ClusterView, at: NodeLocation, problem: &str, otherwise: &str) -> Advice {
    let why = format!(
        "the clock shows {}, and by that time its certificate {problem}. If the clock is wrong, correct it. Otherwise \
         {otherwise}",
        rfc3339_whole_seconds(view.now_wall_us)
    );
    Advice::CheckConfiguration { at, why }
}

fn location_of_node(view: &ClusterView, node: &NodeStatus) -> Option<NodeLocation> {
    Some(NodeLocation::new(view, view.state.member(NodeId(node.id))?))
}

fn has_expired_certificate(node: &NodeStatus) -> bool {
    node.certificate.as_ref().is_some_and(|certificate| certificate.days_left < 0)
}

/// Whether a member cannot fetch a new CA, because it and the answering node no longer accept each other.
fn cannot_fetch_new_ca(status: &Status, authority: &AuthorityStatus, node: &NodeStatus) -> bool {
    authority.not_trusting.contains(&node.name)
        && !authority.not_certified.contains(&status.answered_by)
}

fn advise_second_ca_key_copy(
    view: &ClusterView,
    status: &Status,
    authority: &AuthorityStatus,
) -> Option<Advice> {
    let [holder] = &authority.holders[..] else { return None };
    let from = status.node(holder)?;
    let can_take = |node: &&NodeStatus| {
        node.name != *holder
            && node.answering
            && node.is_data_voter()
            && !authority.not_trusting.contains(&node.name)
    };
    let to = location_of_node(view, status.nodes.iter().find(can_take)?)?;
    Some(Advice::CopyAuthority { at: location_of_node(view, from)?, to })
}
