//! Watches the files of this node's certificate: they are read again after a change and after SIGHUP, without closing a
//! connection. Reports to the core, for the status, and warns once a day before the certificate expires.
//!
//! Files that cannot be used change nothing: the former ones stay in use.

use std::path::absolute;
use std::sync::Arc;
use std::time::{Duration, Instant};

use packmaster_core::admin::status::certificate::EXPIRES_SOON_DAYS;
use packmaster_core::node::io::Input;
use packmaster_proto::control::CertificateReport;
use slog::{Logger, error, info, warn};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::runtime::reactor::InputSender;
use crate::security::{CertFilesStamp, DAY, PemFilePaths, ReloadableTlsCredentials, SecurityError};

/// The interval between polls. Changed files are read only once they are the same in two consecutive polls, since
/// several files are copied one after the other.
pub(crate) const CERT_FILES_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Reloads this node's certificate when its files change, and warns before it expires.
pub(crate) struct CertificateWatch {
    keys: Arc<ReloadableTlsCredentials>,
    /// The stamp of the files when they were last read. `stamp_at_last_poll` is their stamp at the last poll.
    stamp_at_last_load: CertFilesStamp,
    stamp_at_last_poll: CertFilesStamp,
    /// Why the present files are not in use; empty if they are.
    load_error: String,
    last_expiry_warning_time: Option<Instant>,
}

/// What a poll of the files has found.
#[derive(Debug, PartialEq)]
enum CertificateChange {
    Nothing,
    /// The files are in use now.
    Used,
    /// The files cannot be used, and the reason is to be reported.
    Unusable,
}

impl CertificateWatch {
    pub fn open(
        files: &PemFilePaths,
    ) -> Result<(Arc<ReloadableTlsCredentials>, CertificateWatch), SecurityError> {
        // Take the stamp first, so that the next poll notices a change made while the files are being read.
        let stamp_at_last_load = CertFilesStamp::of(files);
        let keys = Arc::new(ReloadableTlsCredentials::open(files.clone())?);
        // The configuration check at startup has already warned of the expiry.
        let last_expiry_warning_time = expires_soon(&keys).then(Instant::now);
        let watch = CertificateWatch {
            keys: keys.clone(),
            stamp_at_last_poll: stamp_at_last_load.clone(),
            stamp_at_last_load,
            load_error: String::new(),
            last_expiry_warning_time,
        };
        Ok((keys, watch))
    }

    /// Logs the warnings about the certificate, for a process that has not checked its configuration as a node does.
    pub(crate) fn log_startup_warnings(&self, log: &Logger) {
        warn_of_expiry(&self.keys, log);
        self.keys.get().unused_lists.iter().for_each(|list| warn!(log, "{}", list));
    }

    /// Runs as long as the process.
    pub async fn run(mut self, hung_up: Arc<Notify>, to_core: InputSender, log: Logger) {
        to_core.put(Input::Certificate(self.certificate_report()));
        loop {
            let is_forced = tokio::select! {
                () = sleep(CERT_FILES_POLL_INTERVAL) => false,
                () = hung_up.notified() => true,
            };
            // A network file system may hang.
            let polled = spawn_blocking(move || {
                let found = self.reload_if_changed(is_forced);
                (self, found)
            });
            let Ok((watch, found)) = polled.await else { return };
            self = watch;
            let file = self.keys.files().cert.display().to_string();
            match found {
                CertificateChange::Nothing => {}
                CertificateChange::Used if self.keys.get().is_revoked => {
                    error!(log, "the certificate of this node was revoked: the other nodes refuse it. {}",
                        self.keys.get().renewal_advice();
                        "file" => &file);
                }
                CertificateChange::Used => {
                    info!(log, "new connections use the changed files of the certificate"; "file" => &file,
                        "valid_days" => self.keys.get().days_left());
                }
                CertificateChange::Unusable => {
                    error!(log, "cannot use the changed files of the certificate; the previous certificate stays in \
                        use";
                        "why" => &self.load_error);
                }
            }
            if found != CertificateChange::Nothing {
                to_core.put(Input::Certificate(self.certificate_report()));
            }
            if found == CertificateChange::Used {
                self.keys.get().unused_lists.iter().for_each(|list| warn!(log, "{}", list));
            }
            if self.take_due_expiry_warning(Instant::now()) {
                warn_of_expiry(&self.keys, &log);
            }
        }
    }

    fn reload_if_changed(&mut self, is_forced: bool) -> CertificateChange {
        // The files in another directory that has appeared at the path are not those of this node.
        if crate::bound_fs::check(&self.keys.files().cert).is_err() {
            return CertificateChange::Nothing;
        }
        let now = CertFilesStamp::of(self.keys.files());
        let is_settled = now == self.stamp_at_last_poll;
        self.stamp_at_last_poll = now.clone();
        // Unusable files may become usable without a change: a certificate that is not valid yet.
        let is_due = is_settled && (now != self.stamp_at_last_load || !self.load_error.is_empty());
        if !is_forced && !is_due {
            return CertificateChange::Nothing;
        }
        self.stamp_at_last_load = now;
        let unused = self.keys.reload().err().map_or_default(|error| error.to_string());
        let is_known = !unused.is_empty() && unused == self.load_error && !is_forced;
        self.load_error = unused;
        match &self.load_error[..] {
            "" => CertificateChange::Used,
            _ if is_known => CertificateChange::Nothing,
            _ => CertificateChange::Unusable,
        }
    }

    fn certificate_report(&self) -> CertificateReport {
        let keys = self.keys.get();
        let file = &self.keys.files().cert;
        CertificateReport {
            expires_s: u64::try_from(keys.expires).unwrap_or(0),
            file: absolute(file).unwrap_or_else(|_| file.clone()).to_string_lossy().into_owned(),
            revoked: keys.is_revoked,
            unused: self.load_error.clone(),
            name: keys.identity.name.clone(),
            serial: keys.serial.clone(),
            limited_by: keys.limited_by.clone().unwrap_or_default(),
            // The core adds the disk.
            ..CertificateReport::default()
        }
    }

    /// Whether to warn now: true once a day while the certificate is about to expire.
    fn take_due_expiry_warning(&mut self, now: Instant) -> bool {
        let is_due =
            self.last_expiry_warning_time.is_none_or(|last| now.duration_since(last) >= DAY);
        let warns = is_due && expires_soon(&self.keys);
        if warns {
            self.last_expiry_warning_time = Some(now);
        }
        warns
    }
}

fn warn_of_expiry(keys: &ReloadableTlsCredentials, log: &Logger) {
    if let Some(warning) = keys.get().expiry_warning() {
        warn!(log, "the certificate of this process {}", warning;
            "file" => keys.files().cert.display(), "days_left" => keys.get().days_left());
    }
}

fn expires_soon(keys: &ReloadableTlsCredentials) -> bool {
    keys.get().days_left() < EXPIRES_SOON_DAYS
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::security::{Authority, Role};

    fn looks(watch: &mut CertificateWatch) -> [CertificateChange; 3] {
        std::array::from_fn(|_| watch.reload_if_changed(false))
    }

    fn node(dir: &Path, days: u32) -> PemFilePaths {
        // Full days are left for a minute.
        let validity = DAY * days + Duration::from_secs(60);
        let made = Authority::open(dir).unwrap().certify(Role::Node, "n1", validity).unwrap();
        PemFilePaths::of_directory(&made.directory)
    }

    #[test]
    fn changed_files_are_used_when_they_are_complete_and_valid() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("certs");
        Authority::create(&dir, "shop").unwrap();
        let files = node(&dir, 100);
        let (keys, mut watch) = CertificateWatch::open(&files).unwrap();
        assert_eq!(
            looks(&mut watch),
            [CertificateChange::Nothing, CertificateChange::Nothing, CertificateChange::Nothing]
        );

        node(&dir, 200);
        // The first look may see half of a copy.
        assert_eq!(
            looks(&mut watch),
            [CertificateChange::Nothing, CertificateChange::Used, CertificateChange::Nothing]
        );
        assert_eq!(keys.get().days_left(), 200);

        let key = fs::read(&files.key).unwrap();
        let other = Authority::open(&dir).unwrap().certify(Role::Node, "n2", DAY).unwrap();
        fs::copy(other.directory.join("key.pem"), &files.key).unwrap();
        assert_eq!(
            looks(&mut watch),
            [CertificateChange::Nothing, CertificateChange::Unusable, CertificateChange::Nothing]
        );
        assert!(
            watch
                .certificate_report()
                .unused
                .contains("this key does not belong to the certificate")
        );
        assert_eq!(
            watch.reload_if_changed(true),
            CertificateChange::Unusable,
            "who asks is told again"
        );
        fs::copy(other.directory.join("cert.pem"), &files.cert).unwrap();
        assert_eq!(
            watch.reload_if_changed(true),
            CertificateChange::Unusable,
            "the certificate of another node"
        );
        assert!(
            watch.certificate_report().unused.contains("but this process is node n1"),
            "{}",
            watch.load_error
        );
        assert_eq!(keys.get().days_left(), 200, "the former certificate is still in use");

        fs::write(&files.key, key).unwrap();
        node(&dir, 300);
        assert_eq!(watch.reload_if_changed(true), CertificateChange::Used);
        assert_eq!((keys.get().days_left(), watch.certificate_report().unused.as_str()), (300, ""));
    }

    #[test]
    fn warnings_come_once_a_day() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("certs");
        Authority::create(&dir, "shop").unwrap();
        let (_, mut watch) = CertificateWatch::open(&node(&dir, 31)).unwrap();
        let start = Instant::now();
        assert!(!watch.take_due_expiry_warning(start));
        node(&dir, 20);
        assert_eq!(watch.reload_if_changed(true), CertificateChange::Used);
        let warned = [0, 1, 23, 24, 25, 47, 48]
            .map(|hour| watch.take_due_expiry_warning(start + Duration::from_secs(hour * 3600)));
        assert_eq!(warned, [true, false, false, true, false, false, true]);
        let (_, mut watch) = CertificateWatch::open(&node(&dir, 20)).unwrap();
        assert!(!watch.take_due_expiry_warning(start), "the start of the node has warned");
    }
}
