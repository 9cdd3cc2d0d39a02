//! Keeps the files of a certificate current: asks a holder of the CA key, and writes what has changed.

use std::collections::VecDeque;
use std::sync::Once;
use std::time::Duration;

use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Recover, Refresh, Reply, node_request};
use slog::{Logger, info, warn};

use super::call::{CallError, CallResult, call, send_node_request};
use super::home::{EnrolmentDirectory, file_error, replace_file};
use super::{EnrolmentError, Result, refuse};
use crate::config::host_and_port;
use crate::errln;
use crate::security::issuing::{CertificateFields, TrustBundle};
use crate::security::{
    Credentials, LoadedTlsCredentials, PemFilePaths, ReloadableTlsCredentials, SecurityError,
    TlsOption, entry,
};

/// How often nodes and proxies ask for a refresh. A revocation takes this long to reach them.
pub(crate) const CERT_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Greatest number of addresses that one refresh tries; more than a cluster has members.
const ADDRESSES_TRIED_MAX: usize = 32;

/// Stores the reply of a holder of the CA key. Returns whether it had a new certificate.
pub(crate) fn store_refresh_reply(home: &EnrolmentDirectory, reply: &Reply) -> Result<bool> {
    let present = TrustBundle::read(&home.tls())?;
    let files = home.files();
    let bundle =
        present.clone().updated_from_issuer(TrustBundle::parse(&reply.authorities, &reply.lists)?);
    if !reply.certificate.is_empty() {
        let own = CertificateFields::read(&files.cert)?;
        let new = CertificateFields::parse(&reply.certificate)?;
        if (own.identity, own.public_key) != (new.identity, new.public_key) {
            return refuse("the cluster has answered with a certificate for somebody else");
        }
    }
    if bundle != present {
        bundle.write(&home.tls())?;
    }
    if !reply.certificate.is_empty() {
        replace_file(&files.cert, &reply.certificate, 0o644)?;
    }
    Ok(!reply.certificate.is_empty())
}

pub(crate) fn request_refresh(home: &EnrolmentDirectory, address: &str) -> CallResult<Reply> {
    let tls = entry::certified_client_config(&home.files().load()?);
    let lists =
        if home.is_node() { TrustBundle::read(&home.tls())?.crls_pem() } else { String::new() };
    Ok(call(address, &tls, Kind::Refresh(Refresh { lists }))?.0)
}

/// Sends this home's certificate to the node at this address, without proving that it has the key. The reply has a new
/// certificate if the old one has expired and the node has the CA key.
pub(crate) fn request_anonymous_renewal(
    home: &EnrolmentDirectory,
    keys: &LoadedTlsCredentials,
    address: &str,
) -> CallResult<Reply> {
    let file = home.files().cert;
    let certificate = std::fs::read_to_string(&file).map_err(|source| file_error(&file, source))?;
    let tls = entry::anonymous_client_config(keys).or_else(|error| refuse(error.to_string()))?;
    send_node_request(address, &tls, None, node_request::Kind::Recover(Recover { certificate }))
}

/// Asks the known members with `ask` until one has the CA key. Returns whether there is a new certificate.
fn refresh(home: &EnrolmentDirectory, ask: impl Fn(&str) -> CallResult<Reply>) -> CallResult<bool> {
    let mut waiting = VecDeque::from(home.metadata()?.nodes);
    let mut tried = Vec::new();
    let mut failure =
        CallError::from(EnrolmentError::NotNow("no reachable member has the CA key".to_owned()));
    let mut has_answer = false;
    while tried.len() < ADDRESSES_TRIED_MAX
        && let Some(address) = waiting.pop_front()
    {
        match ask(&address) {
            Ok(mut reply) => {
                reply.nodes.retain(|address| host_and_port(address).is_some());
                if !reply.nodes.is_empty() {
                    home.change_note(|note| note.nodes.clone_from(&reply.nodes))?;
                }
                if !reply.is_elsewhere {
                    return Ok(store_refresh_reply(home, &reply)?);
                }
                has_answer = true;
                if !reply.nodes.is_empty() {
                    waiting = reply.nodes.into();
                }
            }
            // A refusal says more than the silence of the next member.
            Err(error) if is_refusal(&error) || !is_refusal(&failure) => failure = error,
            Err(_) => {}
        }
        tried.push(address);
        waiting.retain(|address| !tried.contains(address));
    }
    match failure {
        // The cluster still accepts this CA, so that address belongs to somebody else by now.
        CallError::OtherAuthority(why) if has_answer => Err(EnrolmentError::NotNow(why).into()),
        failure => Err(failure),
    }
}

fn is_refusal(error: &CallError) -> bool {
    matches!(error, CallError::OtherAuthority(_) | CallError::Other(EnrolmentError::Refused(_)))
}

/// The certificate for a command. If it is from an invitation, it is renewed when that is due: now, and for as long as
/// the command runs.
pub fn renewing_credentials(tls: &TlsOption) -> std::result::Result<Credentials, SecurityError> {
    static RENEWER: Once = Once::new();
    if let Some(files) = tls.directory().map(PemFilePaths::of_directory) {
        // A failed renewal does no harm while the certificate is valid, and there is a warning in its last weeks.
        let _ = renew_if_due(&files);
        let renew = move || {
            let mut has_failed = false;
            loop {
                std::thread::sleep(CERT_REFRESH_INTERVAL);
                let failure = renew_if_due(&files).err();
                if let Some(why) = failure.as_ref().filter(|_| !has_failed) {
                    errln!("warning: {} cannot be renewed at present: {why}", files.cert.display());
                }
                has_failed = failure.is_some();
            }
        };
        RENEWER.call_once(|| drop(std::thread::spawn(renew)));
    }
    tls.credentials()
}

/// Renews the certificate in this directory, if it is from an invitation and due.
fn renew_if_due(files: &PemFilePaths) -> Result<()> {
    match EnrolmentDirectory::containing_cert_files(files) {
        Some(home) if CertificateFields::read(&files.cert)?.is_due_for_renewal() => {
            Ok(refresh(&home, |address| request_refresh(&home, address)).map(drop)?)
        }
        _ => Ok(()),
    }
}

/// Keeps a proxy's certificate current, on a thread of its own. Never returns.
pub(crate) fn keep(home: &EnrolmentDirectory, keys: &ReloadableTlsCredentials, log: &Logger) {
    let mut failures = FailureChangeLogger::default();
    loop {
        let refreshed = match refresh_proxy_cert(home, &keys.get()) {
            Ok(is_new) => use_files(keys, is_new, log),
            Err(CallError::OtherAuthority(why)) => refuse(format!(
                "{why}. If the CA was replaced while this proxy was away, it needs a new invitation. {}",
                keys.get().renewal_advice()
            )),
            Err(error) => Err(error.into()),
        };
        failures.log_if_changed(refreshed, log);
        std::thread::sleep(CERT_REFRESH_INTERVAL);
    }
}

/// Like `refresh`, but also renews a certificate that has expired, which the nodes refuse in a
/// handshake.
fn refresh_proxy_cert(home: &EnrolmentDirectory, keys: &LoadedTlsCredentials) -> CallResult<bool> {
    if CertificateFields::read(&home.files().cert)?.is_valid_now() {
        return refresh(home, |address| request_refresh(home, address));
    }
    refresh(home, |address| {
        let reply = request_anonymous_renewal(home, keys, address)?;
        Ok(Reply { is_elsewhere: reply.certificate.is_empty(), ..reply })
    })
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
    pub fn log_if_changed(&mut self, result: Result<()>, log: &Logger) {
        let why = result.err().map(|error| error.to_string());
        if why != self.0
            && let Some(why) = &why
        {
            warn!(log, "certificates cannot be renewed or revoked at present"; "why" => why);
        }
        self.0 = why;
    }
}
