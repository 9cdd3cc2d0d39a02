//! Advice for a cluster with its own authority, whose certificates are not made by hand.

use super::{Advice, At};
use crate::admin::authority::{DIRECTORY, report};
use crate::admin::model::{NodeStatus, Status};
use crate::admin::shell::quoted;
use crate::admin::view::ClusterView;
use crate::types::NodeId;

/// How a node reports that another one has ended the handshake.
const REFUSED: &str = "it refuses this side's certificate";

pub(super) fn add_advice(view: &ClusterView, status: &Status, given: &mut Vec<Advice>) {
    let Some(authority) = &status.authority else { return };
    let is_enrolled =
        |at: &At| status.node(&at.name).is_some_and(|node| report(view, NodeId(node.id)).is_some());
    let own = view
        .state
        .members
        .iter()
        .find(|member| member.id == view.own.0)
        .map(|member| At::new(view, member))
        .filter(is_enrolled);
    let (mut replace, mut refused) = (None, None);
    given.retain_mut(|advice| {
        match advice {
            Advice::RenewAuthority { at, why } if is_enrolled(at) => {
                replace = Some(format!("the certificate of {} {why}", at.name));
                return false;
            }
            Advice::RenewCertificate { at, why, .. } if is_enrolled(at) => {
                let certificate = status.node(&at.name).and_then(|node| node.certificate.as_ref());
                // While it is valid, it renews itself as soon as a holder of the key answers.
                if certificate.is_none_or(|certificate| certificate.wrong.is_none()) {
                    return false;
                }
                *advice = Advice::InviteAgain { at: at.clone(), why: why.clone() };
            }
            // A node whose certificate is revoked no longer gets the list that says so.
            Advice::CheckConfiguration { why, .. } if why.contains(REFUSED) && own.is_some() => {
                refused = why
                    .split_once(REFUSED)
                    .map(|(_, why)| format!("is refused by the others{why}"));
                return false;
            }
            _ => {}
        }
        true
    });
    given.splice(..0, own.zip(refused).map(|(at, why)| Advice::InviteAgain { at, why }));
    let at = |node: &NodeStatus| {
        let member = view.state.members.iter().find(|member| member.id == node.id)?;
        Some(At::new(view, member))
            .filter(|at| node.answering && at.process.is_some() && is_enrolled(at))
    };
    match &authority.holders[..] {
        [] if status.nodes.iter().all(|node| at(node).is_some()) => {
            replace = Some("no member has the key that invites and renews".to_owned());
        }
        [holder] if !authority.changing => {
            let other = status.nodes.iter().filter(|node| node.name != *holder).find_map(at);
            let both = status.node(holder).and_then(at).zip(other);
            given.extend(both.map(|(at, to)| Advice::CopyAuthority { at, to }));
        }
        _ => {}
    }
    given.extend(replace.map(|why| Advice::ReplaceAuthority { why }));
}

pub(super) fn copy_command(from: &At, to: &At) -> String {
    let directory =
        |at: &At| at.process.as_ref().map_or("DIR".to_owned(), |process| process.data_dir.clone());
    let source = quoted(&format!("{}/{DIRECTORY}", directory(from)));
    // The host is what another node has reported, and must not become an option.
    format!("scp -rp -- {source} {}", quoted(&format!("{}:{}/", to.host, directory(to))))
}
