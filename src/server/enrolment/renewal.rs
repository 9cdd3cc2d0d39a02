//! Keeps the files of a certificate current: asks a holder of the CA key, and writes what has changed.

use std::collections::VecDeque;
use std::time::Duration;

use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Refresh, Reply};
use slog::{Logger, info, warn};

use super::call::call;
use super::home::EnrolmentDirectory;
use super::{EnrolmentError, Result, refuse};
use crate::config::host_and_port;
use crate::security::issuing::{CertificateFields, TrustBundle, replace};
use crate::security::{PemFilePaths, ReloadableTlsCredentials, entry};

/// How often nodes and proxies ask for a refresh. A revocation takes this long to reach them.
pub(crate) const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// Greatest number of addresses that one refresh tries; more than a cluster has members.
const ADDRESSES_MAX: usize = 32;

/// Stores the reply of a holder of the CA key. Returns whether it had a new certificate.
pub(crate) fn take(home: &EnrolmentDirectory, reply: &Reply) -> Result<bool> {
    let (present, files) = (TrustBundle::read(&home.tls())?, home.files());
    let bundle = present.clone().updated(TrustBundle::parse(&reply.authorities, &reply.lists)?);
    if !reply.certificate.is_empty() {
        let (own, new) =
            (CertificateFields::read(&files.cert)?, CertificateFields::parse(&reply.certificate)?);
        if (own.identity, own.public_key) != (new.identity, new.public_key) {
            return refuse("the cluster has answered with a certificate for somebody else");
        }
    }
    if bundle != present {
        bundle.write(&home.tls())?;
    }
    if !reply.certificate.is_empty() {
        replace(&files.cert, &reply.certificate, 0o644)?;
    }
    Ok(!reply.certificate.is_empty())
}

/// Asks the node at this address for a refresh.
pub(crate) fn ask(home: &EnrolmentDirectory, address: &str) -> Result<Reply> {
    let (tls, lists) =
        (entry::certified(&home.files().load()?), TrustBundle::read(&home.tls())?.lists());
    Ok(call(
        address,
        &tls,
        Kind::Refresh(Refresh { lists: if home.is_node() { lists } else { String::new() } }),
    )?
    .0)
}

/// Asks the known members until one has the CA key. Returns whether there is a new certificate.
fn refresh(home: &EnrolmentDirectory) -> Result<bool> {
    let (mut waiting, mut asked) = (VecDeque::from(home.note()?.nodes), Vec::new());
    let mut failure = EnrolmentError::NotNow("no reachable member has the CA key".to_owned());
    while let Some(address) = waiting.pop_front().filter(|_| asked.len() < ADDRESSES_MAX) {
        match ask(home, &address) {
            Ok(mut reply) => {
                reply.nodes.retain(|address| host_and_port(address).is_some());
                if !reply.nodes.is_empty() {
                    home.change_note(|note| note.nodes.clone_from(&reply.nodes))?;
                }
                if !reply.is_elsewhere {
                    return take(home, &reply);
                }
                waiting = reply.nodes.into();
            }
            Err(error) => failure = error,
        }
        asked.push(address);
        waiting.retain(|address| !asked.contains(address));
    }
    Err(failure)
}

/// For a command of an administrator: renews the certificate in this directory, if it is from an invitation and due.
pub fn renew_if_due(files: &PemFilePaths) -> Result<()> {
    match EnrolmentDirectory::of(files) {
        Some(home) if CertificateFields::read(&files.cert)?.is_due() => refresh(&home).map(drop),
        _ => Ok(()),
    }
}

/// Keeps a proxy's certificate current, on a thread of its own. Never returns.
pub(crate) fn keep(home: &EnrolmentDirectory, keys: &ReloadableTlsCredentials, log: &Logger) {
    let mut failures = FailureChangeLogger::default();
    loop {
        let refreshed = refresh(home).and_then(|is_new| use_files(keys, is_new, log));
        failures.tell(refreshed, log);
        std::thread::sleep(REFRESH_EVERY);
    }
}

/// Reloads a renewed certificate at once for new connections, without waiting for the file watch to notice.
pub(crate) fn use_files(keys: &ReloadableTlsCredentials, is_new: bool, log: &Logger) -> Result<()> {
    if is_new {
        info!(log, "the certificate was renewed"; "valid_days" => keys.reload()?.days_left());
    }
    Ok(())
}

/// Logs a failure when it begins or changes.
#[derive(Default)]
pub(crate) struct FailureChangeLogger(Option<String>);

impl FailureChangeLogger {
    pub fn tell(&mut self, result: Result<()>, log: &Logger) {
        let why = result.err().map(|error| error.to_string());
        if let Some(why) = why.as_ref().filter(|_| why != self.0) {
            warn!(log, "certificates cannot be renewed or revoked at present"; "why" => why);
        }
        self.0 = why;
    }
}
