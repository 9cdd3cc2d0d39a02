//! The certificate that a running node uses. Its files are read again while connections are open: new handshakes use
//! the new files, and open connections are checked again.
//!
//! A connection ends when its certificate would no longer be accepted. There is one exception: the expiry of a member's
//! certificate does not end its connections. Otherwise a cluster whose certificates were all issued on one day would
//! stop at once.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use rustls::Error;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::sleep;

use super::identity::{Identity, earliest_expiry_s};
use super::{LoadedTlsCredentials, PemFilePaths, Result, SecurityError, words};

/// How often an open connection is checked. This plus the time in which changed files are noticed must be less than the
/// minute that deploy/guides/security.md promises.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The current keys for a node's handshakes. A reload never changes whose certificate it is.
#[derive(Debug)]
pub(crate) struct ReloadableTlsCredentials {
    files: PemFilePaths,
    credentials: RwLock<Arc<LoadedTlsCredentials>>,
    /// Whether the node accepts enrolment connections. They arrive on the peer port like all others, and the caller
    /// chooses the enrolment endpoint by ALPN (`entry::PROTOCOL`).
    pub(super) accepts_enrolment: AtomicBool,
}

/// The file system metadata of a certificate's files. It differs after each change.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CertFilesStamp(Vec<Option<(u64, u64, i64, i64)>>);

impl CertFilesStamp {
    pub fn of(files: &PemFilePaths) -> CertFilesStamp {
        CertFilesStamp::of_paths([&files.ca, &files.cert, &files.key, &files.lists()])
    }

    pub(super) fn of_paths<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> CertFilesStamp {
        // The time of the last change of the inode also shows new permissions.
        let of = |path: &PathBuf| {
            let metadata = fs::metadata(path).ok()?;
            Some((metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()))
        };
        CertFilesStamp(paths.into_iter().map(of).collect())
    }
}

impl ReloadableTlsCredentials {
    pub fn open(files: PemFilePaths) -> Result<ReloadableTlsCredentials> {
        let credentials = RwLock::new(Arc::new(files.load()?));
        let accepts_enrolment = AtomicBool::new(false);
        Ok(ReloadableTlsCredentials { files, credentials, accepts_enrolment })
    }

    pub(crate) fn enable_enrolment(&self) {
        self.accepts_enrolment.store(true, Ordering::Relaxed);
    }

    pub fn files(&self) -> &PemFilePaths {
        &self.files
    }

    pub fn get(&self) -> Arc<LoadedTlsCredentials> {
        self.credentials.read().expect("a thread panicked while it replaced the keys").clone()
    }

    /// Reads the files again. After an error the present keys stay in use.
    pub(crate) fn reload(&self) -> Result<Arc<LoadedTlsCredentials>> {
        let present = self.get();
        let new = Arc::new(self.files.load_after(Some(&present))?);
        if new.identity != present.identity {
            let why = format!(
                "the file has the certificate of {}, but this process is {}",
                new.identity, present.identity
            );
            return Err(SecurityError::Invalid { path: self.files.cert.clone(), why });
        }
        *self.credentials.write().expect("a thread panicked while it replaced the keys") =
            new.clone();
        Ok(new)
    }

    /// Returns the reason when an open connection must end. `chain` is the certificate of the other side, followed by
    /// intermediate ones.
    pub(crate) async fn until_refused(
        &self,
        chain: &[CertificateDer<'_>],
        is_member: bool,
    ) -> String {
        let mut checked_by = None;
        loop {
            sleep(RECHECK_INTERVAL).await;
            let keys = self.get();
            // While the files are unchanged, only expiry can end a connection, and members are exempt from that.
            if is_member && checked_by.as_ref().is_some_and(|by| Arc::ptr_eq(by, &keys)) {
                continue;
            }
            if let Err(error) = check_peer_certificate(&keys, chain, is_member, UnixTime::now()) {
                let whose = chain.first().and_then(|certificate| Identity::of(certificate).ok());
                let whose = whose.map_or_default(|identity| format!("{identity}: "));
                return whose + &words::describe_tls_error(&error);
            }
            checked_by = Some(keys);
        }
    }
}

fn check_peer_certificate(
    keys: &LoadedTlsCredentials,
    chain: &[CertificateDer<'_>],
    is_member: bool,
    now: UnixTime,
) -> Result<(), Error> {
    let as_of = match earliest_expiry_s(chain) {
        Some(end) if is_member && end < now.as_secs() => {
            UnixTime::since_unix_epoch(Duration::from_secs(end))
        }
        _ => now,
    };
    keys.trust.check(chain, as_of)
}

#[cfg(test)]
mod tests;
