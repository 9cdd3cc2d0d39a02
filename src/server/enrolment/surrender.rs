//! A removed node deletes its copies of the CA key, once a remaining voter has the key, and sends a receipt.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::authority::CA_DIRECTORY_NAME;
use packmaster_proto::entry::Reply;
use packmaster_proto::entry::node_request::Kind;

use super::call::{CallResult, send_node_request};
use super::home::{EnrolmentDirectory, file_error};
use super::key_disks::receipt;
use super::kind::{DirectoryKind, End};
use super::ledger::EnrolmentLedger;
use super::renewal::request_anonymous_renewal;
use super::{Result, refuse};
use crate::bound_fs;
use crate::disk::durable;
use crate::errln;
use crate::security::entry::anonymous_client_config;
use crate::security::issuing::TrustBundle;

/// How long a node that has just been removed waits for the others, who take a moment to note the removal.
pub const SURRENDER_TIME_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The directories in `home` that have a CA key: the present one, replaced ones, and one that was being received.
pub fn ca_directories(home: &EnrolmentDirectory) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(home.path())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(CA_DIRECTORY_NAME) && path.join("ca.key").try_exists()? {
            found.push(path);
        }
    }
    Ok(found)
}

/// Gives the CA key up if the node of `home` was removed, and prints why if that fails. Asks the members for up to
/// `patience`. It can be repeated.
pub fn surrender_if_removed(home: &EnrolmentDirectory, patience: Duration) {
    let is_removed = matches!(DirectoryKind::of(home), DirectoryKind::Ended(End::Removed));
    if is_removed
        && home.has_metadata()
        && home.check_access().is_ok()
        && let Err(why) = surrender_ca_key(home, patience)
    {
        errln!("packmaster: {why}");
    }
}

fn surrender_ca_key(home: &EnrolmentDirectory, patience: Duration) -> Result<()> {
    let directories = ca_directories(home).map_err(|source| file_error(home.path(), source))?;
    let ledger = EnrolmentLedger::read(home)?;
    if directories.is_empty() && !ledger.key_disks.has_key(&ledger.own_disk) {
        return Ok(());
    }
    let members = home.read_node()?.join.unwrap_or_default();
    let (keys, trusted) = (home.files().load()?, TrustBundle::read(&home.tls())?);
    let until = Instant::now() + patience;
    if !directories.is_empty() {
        // The key of an older CA is no substitute. One that this node does not know is newer.
        let has_key = |reply: &Reply| {
            let ca = &reply.voter_has_key_of[..];
            !ca.is_empty() && (ca == trusted.newest().fingerprint || !trusted.has_root(ca))
        };
        let ask = |address: &str| request_anonymous_renewal(home, &keys, address);
        if !ask_until(&members, until, ask, has_key, |reply| reply.is_removed) {
            return refuse(
                "this node keeps the CA key, since no remaining voter has confirmed that it has one. Each start asks \
                 again. See `packmaster status` on a member's host",
            );
        }
        directories.iter().try_for_each(delete)?;
        errln!("packmaster: this node has deleted its copy of the CA key");
    }
    let tls = anonymous_client_config(&keys).or_else(|error| refuse(error.to_string()))?;
    let request = Kind::CaKeyReceipt(receipt(home, &ledger.own_disk)?.into());
    let send = |address: &str| send_node_request(address, &tls, None, request.clone());
    if ask_until(&members, until, send, |_| true, |_| true) {
        return Ok(());
    }
    refuse(format!(
        "no member has taken note that the CA key is deleted. If the status of the cluster has the problem \
         ca_key_left, run this on a member's host: packmaster ctl authority --destroyed {}",
        quoted(&home.identity()?.name)
    ))
}

/// Asks all members until a reply `is_wanted`, or all replies are final, or the time is up. Returns whether one was.
fn ask_until(
    members: &[String],
    until: Instant,
    ask: impl Fn(&str) -> CallResult<Reply> + Sync,
    is_wanted: impl Fn(&Reply) -> bool,
    is_final: impl Fn(&Reply) -> bool,
) -> bool {
    loop {
        let replies: Vec<Reply> = std::thread::scope(|scope| {
            let threads = Vec::from_iter(members.iter().map(|peer| scope.spawn(|| ask(peer))));
            threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect()
        });
        if replies.iter().any(&is_wanted) {
            return true;
        }
        let finished = replies.iter().filter(|reply| is_final(reply)).count();
        if finished == members.len() || Instant::now() >= until {
            return false;
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

fn delete(directory: &PathBuf) -> Result<()> {
    let key = directory.join("ca.key");
    // Deleting a link would leave the key, and its target may be the copy of somebody else.
    if let Some(link) = [directory, &key].into_iter().find(|path| path.is_symlink()) {
        return refuse(format!("this node cannot delete the CA key: {} is a link", link.display()));
    }
    // The key goes last, so that a repeated call finds what an interrupted one has left.
    let remove = || {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => bound_fs::remove_dir_all(&entry.path())?,
                false if entry.path() != key => bound_fs::remove_file(&entry.path())?,
                false => {}
            }
        }
        durable::remove_file(&key)?;
        bound_fs::remove_dir_all(directory)
    };
    remove().map_err(|source| file_error(directory, source))
}
