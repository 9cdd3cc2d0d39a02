//! Revokes the certificate of a removed member or a replaced disk, which would otherwise still admit its holder as a
//! node.

use std::path::{Path, PathBuf};
use std::time::Instant;

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::authority::{AuthorityStatus, running_holders};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::surrender::{SURRENDER_TIME_MAX, ca_directories};
use packmaster_server::security::{revoke_removed_member, revoke_replaced_disk_cert};

use crate::client::Client;
use crate::ctl::POLL_INTERVAL;

/// Revokes the certificate of `member` if possible, and describes the outcome. `before` is the status before the
/// removal, and `own` the directory of the administrator's certificate. `None` if the cluster has no certificates.
/// The flag says whether this call has revoked one.
pub(super) fn revoke(
    client: &Client,
    member: &str,
    before: &Status,
    own: Option<&Path>,
    may_revoke: bool,
) -> Option<(String, bool)> {
    before.nodes.iter().find_map(|node| node.certificate.as_ref())?;
    if before.authority.is_some() {
        return Some((builtin_ca_removal_text(before).to_owned(), false));
    }
    let shown = before.node(member).and_then(|node| node.certificate.as_ref());
    let name = shown.and_then(|shown| shown.name.as_deref()).unwrap_or(member);
    let certificates = before.nodes.iter().flat_map(|node| &node.certificate);
    let serials = Vec::from_iter(certificates.filter_map(|shown| shown.serial.clone()));
    let places = local_ca_directories(own);
    let mut failure = String::new();
    // The member needs its certificate to hand over and to learn of its removal.
    if may_revoke && !places.is_empty() && wait_until_member_left(client, member) {
        for place in places {
            match revoke_removed_member(&place, name, &serials) {
                Ok(None) => {}
                Ok(Some((list, has_grown))) => {
                    let next = advice_to_copy_crl(&list);
                    return Some((format!("Its certificate is revoked. {next}"), has_grown));
                }
                Err(error) => failure = format!(" ({error})"),
            }
        }
    }
    let text = format!(
        "Its certificate is still valid{failure}. When the node has left, run this on the host that has the CA \
         directory (certs):\n  packmaster cert revoke {}",
        quoted(name)
    );
    Some((text, false))
}

/// Like `revoke`, for the old disk of `member`. `None` if there is nothing to revoke.
pub(super) fn revoke_old_disk_cert(
    client: &Client,
    member: &str,
    before: &Status,
    own: Option<&Path>,
) -> Option<String> {
    let node = before.node(member)?;
    if let Some(authority) = &before.authority {
        let now = client.status().ok().and_then(|status| status.authority).unwrap_or_default();
        let has_left_key = [&authority.holders, &now.former_holders]
            .iter()
            .any(|names| names.contains(&node.name));
        return Some(old_disk_text_for_built_in_ca(&node.name, before, authority, has_left_key));
    }
    before.nodes.iter().find_map(|node| node.certificate.as_ref())?;
    let Some(old) = node.certificate.as_ref().and_then(|old| old.serial.as_ref()) else {
        return Some(
            "The certificate of the old disk is not known here, and is still valid. If the new disk has another one, \
             revoke it by its serial number: see `packmaster cert revoke --help`.".to_owned(),
        );
    };
    let advice = format!(
        "run this on the host that has the CA directory (certs):\n  packmaster cert revoke {}",
        quoted(old)
    );
    let Some(new) = await_new_certificate_serial(client, node) else {
        return Some(format!(
            "The new disk has not reported its certificate yet. If it has a new one, {advice}"
        ));
    };
    if new == *old {
        return None;
    }
    let mut failure = String::new();
    for place in local_ca_directories(own) {
        match revoke_replaced_disk_cert(&place, old) {
            Ok(None) => {}
            Ok(Some(list)) => {
                let next = advice_to_copy_crl(&list);
                return Some(format!("The certificate of the old disk is revoked. {next}"));
            }
            Err(error) => failure = format!(" ({error})"),
        }
    }
    Some(format!("The certificate of the old disk is still valid{failure}. To revoke it, {advice}"))
}

/// Waits until the member that was `before` reports a certificate from another disk.
fn await_new_certificate_serial(client: &Client, before: &NodeStatus) -> Option<String> {
    let reported = || {
        let status = client.status().ok()?;
        let node = status.node(&before.name).filter(|node| node.disk_id != before.disk_id)?;
        let certificate = node.certificate.as_ref()?;
        certificate.serial.clone().filter(|_| certificate.disk_id == node.disk_id)
    };
    let began = Instant::now();
    loop {
        let serial = reported();
        if serial.is_some() || began.elapsed() >= client.timeout() {
            return serial;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The CA directories at hand: above the administrator's certificate, and `certs`, where `packmaster cert` creates one.
fn local_ca_directories(own: Option<&Path>) -> Vec<PathBuf> {
    let mut places = Vec::from_iter(own.and_then(Path::parent).map(Path::to_owned));
    places.push(PathBuf::from("certs"));
    places.retain(|place| place.join("ca.key").exists());
    places
}

fn advice_to_copy_crl(list: &Path) -> String {
    let list = quoted(&list.to_string_lossy());
    format!("Copy the list to every node:\n  scp {list} HOST:/etc/packmaster/tls/")
}

fn old_disk_text_for_built_in_ca(
    member: &str,
    before: &Status,
    authority: &AuthorityStatus,
    has_left_key: bool,
) -> String {
    let has_key = running_holders(before).any(|node| node.name != member);
    let when = if has_key { "automatically" } else { "when a member with the CA key runs" };
    let mut text =
        format!("The certificate of the old disk is revoked {when}, unless the new disk uses it.");
    match &authority.holders[..] {
        [only] if only == member => {
            text += &format!(
                "\nWarning: the old disk has the only copy of the CA key. Copy its directory `authority` to the new \
                 disk of {member}. If you cannot, see \"The CA key is lost\" in guides/security.md."
            );
        }
        _ if has_left_key => {
            text +=
                &format!("\nThe old disk has a copy of the CA key. {}", key_left_advice(member));
        }
        _ => {}
    }
    text
}

/// The outcome in a cluster of `serve` and `join`, where the members with the CA key revoke the certificate themselves.
fn builtin_ca_removal_text(before: &Status) -> &'static str {
    // A running holder has passed its key on.
    if running_holders(before).next().is_some() {
        "Its certificate is revoked automatically."
    } else {
        "No other running member has the CA key, so its certificate is not revoked yet: see `packmaster status`."
    }
}

/// What has become of the CA key of a removed member; None if it had none. With `wait`, a running member gets the time
/// to delete it. `own_dir` is the member's directory if the member itself was asked.
pub(super) fn ca_key_outcome(
    client: &Client,
    member: &str,
    before: &Status,
    own_dir: Option<&EnrolmentDirectory>,
    wait: bool,
) -> Option<String> {
    let (node, authority) = before.node(member).zip(before.authority.as_ref())?;
    let name = &node.name;
    authority.holders.iter().chain(&authority.inaccessible).find(|holder| *holder == name)?;
    if node.answering && !wait {
        return Some(format!(
            "{name} deletes its copy of the CA key when it has left. If that fails, `packmaster status` says so."
        ));
    }
    let is_deleted = || match own_dir {
        Some(home) => ca_directories(home).is_ok_and(|found| found.is_empty()),
        None => client.status().is_ok_and(|status| {
            status.own_node().is_some_and(|own| own.in_step)
                && status.authority.is_some_and(|now| !now.former_holders.contains(name))
        }),
    };
    let began = Instant::now();
    while node.answering && began.elapsed() < SURRENDER_TIME_MAX {
        if is_deleted() {
            return Some(format!("{name} has deleted its copy of the CA key."));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Some(format!(
        "A disk of {name} may still have the CA key. A removed node deletes it at its next start. {}",
        key_left_advice(name)
    ))
}

fn key_left_advice(member: &str) -> String {
    format!(
        "Whoever has that key can enter the cluster, until you run `packmaster ctl authority --replace`. If the disk \
         is destroyed, or you have deleted its directories `authority*`: packmaster ctl authority --destroyed {}",
        quoted(member)
    )
}

fn wait_until_member_left(client: &Client, member: &str) -> bool {
    let began = Instant::now();
    while began.elapsed() < client.timeout() {
        if client.status().is_ok_and(|status| status.node(member).is_none()) {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    false
}
