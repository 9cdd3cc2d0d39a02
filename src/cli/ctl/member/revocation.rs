//! Revokes the certificate of a removed member, which would otherwise still admit its holder as a node.

use std::path::{Path, PathBuf};
use std::time::Instant;

use packmaster_core::admin::authority::{AuthorityStatus, running_holders};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell::quoted;
use packmaster_server::security::revoke_removed;

use crate::client::Client;
use crate::ctl::POLL;

/// Revokes the certificate of `member` if possible, and describes the outcome. `before` is the status before the
/// removal, and `own` the directory of the administrator's certificate. `None` if the cluster has no certificates.
pub(super) fn revoke(
    client: &Client,
    member: &str,
    before: &Status,
    own: Option<&Path>,
    may_revoke: bool,
) -> Option<String> {
    before.nodes.iter().find_map(|node| node.certificate.as_ref())?;
    if let Some(authority) = &before.authority {
        return Some(of_own_authority(member, before, authority));
    }
    let name = before
        .node(member)
        .and_then(|node| node.certificate.as_ref()?.name.as_deref())
        .unwrap_or(member);
    let serials = Vec::from_iter(
        before.nodes.iter().filter_map(|node| node.certificate.as_ref()?.serial.clone()),
    );
    // The CA may be above the administrator's certificate, or in `certs`, where `packmaster cert` creates it.
    let mut places = Vec::from_iter(own.and_then(Path::parent).map(Path::to_owned));
    places.push(PathBuf::from("certs"));
    places.retain(|place| place.join("ca.key").exists());
    let mut failure = String::new();
    // The member needs its certificate to hand over and to learn of its removal.
    if may_revoke && !places.is_empty() && has_left(client, member) {
        for place in places {
            match revoke_removed(&place, name, &serials) {
                Ok(None) => {}
                Ok(Some(list)) => {
                    let list = quoted(&list.to_string_lossy());
                    return Some(format!(
                        "Its certificate is revoked. Copy the list to every node:\n  scp {list} \
                         HOST:/etc/packmaster/tls/"
                    ));
                }
                Err(error) => failure = format!(" ({error})"),
            }
        }
    }
    Some(format!(
        "Its certificate is still valid{failure}. When the node has left, run this on the host that has the CA \
         directory (certs):\n  packmaster cert revoke {}",
        quoted(name)
    ))
}

/// The outcome in a cluster of `serve` and `join`, where the members with the CA key revoke the certificate themselves.
fn of_own_authority(member: &str, before: &Status, authority: &AuthorityStatus) -> String {
    let member = before.node(member).map_or(member, |node| &node.name);
    let mut text = if running_holders(before).any(|node| node.name != member) {
        "Its certificate is revoked automatically.".to_owned()
    } else {
        "No other running member has the CA key, so its certificate is not revoked yet: see `packmaster \
         status`.".to_owned()
    };
    if authority.holders.iter().any(|name| name == member) {
        text += &format!(
            "\nWarning: {member} has a copy of the CA key, which can still issue certificates for this cluster. Delete \
             the directories `authority*` in its data directory. If you cannot: packmaster ctl authority --replace"
        );
    }
    text
}

fn has_left(client: &Client, member: &str) -> bool {
    let began = Instant::now();
    while began.elapsed() < client.timeout() {
        if client.status().is_ok_and(|status| status.node(member).is_none()) {
            return true;
        }
        std::thread::sleep(POLL);
    }
    false
}
