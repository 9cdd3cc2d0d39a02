//! The PEM files of a member or an administrator, and what is in them.

use std::fs;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use packmaster_core::admin::status::certificate::{EXPIRES_SOON_DAYS, days_left, expiry_text};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use packmaster_core::admin::render::shell::quoted;
use rustls::CertificateError::{ExpiredContext, NotValidYetContext, Revoked};
use rustls::Error::InvalidCertificate;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};

use super::identity::{Identity, Role, parse};
use super::issuing::CertificateFields;
use super::lists::{self, CRL_FILE_NAME};
use super::pem::{self, Expiry, certificates};
use super::verify::{self, TrustStore};
use super::{Result, SecurityError, words};
use crate::system::wall_us;

/// Comes before the remedy for an expired certificate.
const CHECK_CLOCK: &str =
    "Check the clock of this host first: the rest applies only if it is right";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemFilePaths {
    /// The certificates of all trusted CAs.
    pub ca: PathBuf,
    /// The owner's certificate, followed by intermediate ones if there are any.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// A loaded certificate with its key, the trusted CAs, and the TLS configurations that are built from them.
#[derive(Clone, Debug)]
pub struct LoadedTlsCredentials {
    pub identity: Identity,
    /// The earliest expiry in the certificate's chain, in seconds since 1970.
    pub expires: i64,
    /// The CA that expires at that time; None if it is the certificate itself.
    pub limited_by: Option<String>,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// A sentence for each revocation list that has no effect.
    pub unused_lists: Vec<String>,
    /// The CA has revoked the certificate while it was in use.
    pub is_revoked: bool,
    pub trust: TrustStore,
    certificate: CertificateDer<'static>,
    pub client: Arc<ClientConfig>,
    /// The server configuration, which only nodes have.
    pub server: Option<Arc<ServerConfig>>,
    /// The server configuration for the enrolment endpoint, which only nodes have.
    pub(super) enrolment_server_config: Option<Arc<ServerConfig>>,
}

impl PemFilePaths {
    /// The files as `packmaster cert` names them.
    pub fn of_directory(directory: &Path) -> PemFilePaths {
        let file = |name| directory.join(name);
        PemFilePaths { ca: file("ca.pem"), cert: file("cert.pem"), key: file("key.pem") }
    }

    /// The revocation lists of the trusted CAs, beside their certificates. Most clusters have none.
    pub fn lists(&self) -> PathBuf {
        self.ca.with_file_name(CRL_FILE_NAME)
    }

    /// Reads and checks the files. Fails for certificates that peers would refuse too.
    pub fn load(&self) -> Result<LoadedTlsCredentials> {
        self.load_after(None)
    }

    /// Like `load`, while `in_use` is loaded. If that certificate has expired or was revoked and has no replacement
    /// yet, the files are loaded nevertheless, since they determine whom to trust.
    pub(crate) fn load_after(
        &self,
        in_use: Option<&LoadedTlsCredentials>,
    ) -> Result<LoadedTlsCredentials> {
        let chain = pem::read_certificate_chain(&self.cert)?;
        let key = read_private_key(&self.key)?;
        let identity = Identity::of(&chain[0])
            .map_err(|why| SecurityError::invalid(&self.cert, why.to_string()))?;

        let (trust, mut unused_lists) = load_trust_store(&self.ca, &chain)?;
        unused_lists.extend(lists::misplaced_crl_warnings(self));
        let is_node = identity.role == Role::Node;
        let is_present = in_use.is_some_and(|keys| keys.certificate == chain[0]);
        let renews_itself =
            CertificateFields::from_der(&chain[0]).is_ok_and(|issued| issued.is_auto_renewed);
        let mut is_revoked = false;
        match trust.check_own_chain(&chain, is_node) {
            Ok(()) => {}
            Err(InvalidCertificate(Revoked)) if is_present => is_revoked = true,
            Err(InvalidCertificate(ExpiredContext { .. })) if is_present => {}
            // An invited node or proxy must still start, to get a new certificate or to replace the CA.
            Err(InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. }))
                if renews_itself && (is_node || identity.role == Role::Proxy) => {}
            Err(error @ Error::InvalidCertRevocationList(_)) => {
                return Err(SecurityError::from_tls_error(&self.lists(), &error));
            }
            Err(error) => return Err(self.invalid_cert_error(&error, &identity, renews_itself)),
        }
        let client =
            verify::client_config(&trust, &identity.cluster, chain.clone(), key.clone_key());
        let invalid_key = |error: Error| SecurityError::from_tls_error(&self.key, &error);
        let authorities = certificates(&self.ca)?;
        let entry = is_node.then(|| {
            super::entry::enrolment_server_config(&trust, &chain, &authorities, key.clone_key())
        });
        let entry = entry.transpose().map_err(invalid_key)?;
        let server = is_node.then(|| verify::server(trust.clients.clone(), chain.clone(), key));
        let server = server.transpose().map_err(invalid_key)?;
        let client = client.map_err(invalid_key)?;
        let Expiry { unix_s: expires, expiring_ca_name: limited_by } =
            pem::chain_expiry(&chain, &authorities)?;
        let serial = data_encoding::HEXLOWER.encode(parse(&chain[0])?.raw_serial());
        let certificate = chain[0].clone();
        Ok(LoadedTlsCredentials {
            identity,
            expires,
            limited_by,
            serial,
            unused_lists,
            is_revoked,
            trust,
            certificate,
            client,
            server,
            enrolment_server_config: entry,
        })
    }

    fn invalid_cert_error(
        &self,
        error: &Error,
        owner: &Identity,
        is_invited: bool,
    ) -> SecurityError {
        let why = words::describe_own_cert_error(error);
        let replacement = renewal_advice_for(owner, is_invited);
        let remedy = match error {
            InvalidCertificate(ExpiredContext { .. }) => format!(". {CHECK_CLOCK}. {replacement}"),
            InvalidCertificate(Revoked) => format!(". {replacement}"),
            _ => String::new(),
        };
        let ca = self.ca.display();
        SecurityError::invalid(&self.cert, format!("{why} (authorities: {ca}){remedy}"))
    }
}

impl LoadedTlsCredentials {
    /// Full days until the certificate expires; negative afterwards.
    pub fn days_left(&self) -> i64 {
        days_until(self.expires)
    }

    fn is_auto_renewed(&self) -> bool {
        CertificateFields::from_der(&self.certificate).is_ok_and(|issued| issued.is_auto_renewed)
    }

    pub(crate) fn renewal_advice(&self) -> String {
        renewal_advice_for(&self.identity, self.is_auto_renewed())
    }

    /// A warning that says when the certificate expires and what to do; None unless it expires soon or has expired. The
    /// caller puts the name of the certificate before the text.
    pub(crate) fn expiry_warning(&self) -> Option<String> {
        let when = expiry_text(self.days_left(), self.limited_by.as_deref());
        let remedy = match (&self.limited_by, self.is_auto_renewed()) {
            (None, true) => "It is renewed as soon as a member with the CA key answers".to_owned(),
            (None, false) => self.renewal_advice(),
            (Some(_), true) => "To create a new CA: packmaster ctl authority --replace".to_owned(),
            (Some(_), false) => {
                "Renew that CA, or change to a new CA: see guides/security.md".to_owned()
            }
        };
        if self.days_left() < 0 {
            return Some(format!("{when}. {CHECK_CLOCK}. {remedy}"));
        }
        (self.days_left() < EXPIRES_SOON_DAYS).then(|| format!("{when}. {remedy}"))
    }
}

fn renewal_advice_for(owner: &Identity, is_invited: bool) -> String {
    let name = quoted(&owner.name);
    if !is_invited {
        return format!("To renew it: packmaster cert renew {name}, and copy the files here");
    }
    let role = match owner.role {
        Role::Node => String::new(),
        role => format!(" --role {}", role.name()),
    };
    format!(
        "Run this on a member's host, then run the command that it prints on this host: packmaster invite --name \
         {name}{role}"
    )
}

/// Full days until this time in seconds since 1970; negative afterwards.
pub fn days_until(expires: i64) -> i64 {
    days_left(expires, (wall_us() / 1_000_000) as i64)
}

/// Loads the CAs in this file, with the revocation lists beside it. Also returns a sentence for each list that is not
/// used. `chain` is this side's own certificate chain.
pub fn load_trust_store(
    ca: &Path,
    chain: &[CertificateDer<'static>],
) -> Result<(TrustStore, Vec<String>)> {
    let mut roots = RootCertStore::empty();
    let authorities = certificates(ca)?;
    for authority in &authorities {
        roots.add(authority.clone()).map_err(|error| SecurityError::from_tls_error(ca, &error))?;
    }
    let path = ca.with_file_name(CRL_FILE_NAME);
    let lists = lists::read_newest_crls(&path, &[&authorities, chain].concat())?;
    let trust = TrustStore::new(roots, lists.lists_in_use)
        .map_err(|error| SecurityError::from_tls_error(&path, &error))?;
    Ok((trust, lists.unused_list_warnings))
}

pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>> {
    check_key_permissions(path)?;
    forbid_core_dumps();
    match pem::read_pem_blocks(path) {
        Ok(keys) => keys.into_iter().next().ok_or_else(|| invalid_key_error(path)),
        Err(SecurityError::Invalid { .. }) => Err(invalid_key_error(path)),
        Err(error) => Err(error),
    }
}

/// The error for an invalid key file. It replaces the parser's error, which may quote the file.
pub fn invalid_key_error(path: &Path) -> SecurityError {
    let why = "there is no valid private key in it: it must be in PEM format, without a password";
    SecurityError::invalid(path, why)
}

/// Disables core dumps, and keeps debuggers of the same user out of this process. Called before a key is in memory.
pub fn forbid_core_dumps() {
    // Fails only in a sandbox without prctl, which is no reason to stop.
    let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
}

/// As in PostgreSQL, refuses a key that anyone but its owner can read. If root owns it, a group may read it as well.
pub fn check_key_permissions(key: &Path) -> Result<()> {
    let read = fs::metadata(key)
        .map_err(|error| SecurityError::Read { path: key.to_owned(), why: error.to_string() })?;
    let of_root = read.uid() == 0 && !rustix::process::getuid().is_root();
    let (forbidden, mode) = if of_root { (0o027, 0o640) } else { (0o077, 0o600) };
    match read.mode() & forbidden {
        0 => Ok(()),
        _ => Err(SecurityError::Exposed { path: key.to_owned(), mode }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::security::{Authority, DAY};

    #[test]
    fn certificates_are_read_as_editors_save_them_and_as_cat_joins_them() {
        let home = tempfile::tempdir().unwrap();
        Authority::create(home.path(), "shop").unwrap();
        let text = fs::read_to_string(home.path().join("ca.pem")).unwrap();
        let file = home.path().join("joined.pem");
        for saved in [text.as_str(), text.trim_end()].map(crate::text::as_saved).concat() {
            fs::write(&file, saved.repeat(2)).unwrap();
            assert_eq!(crate::security::pem::certificates(&file).unwrap().len(), 2);
        }
    }

    #[test]
    fn keys_stay_out_of_errors_and_core_dumps() {
        let home = tempfile::tempdir().unwrap();
        Authority::create(home.path(), "shop").unwrap();
        let made = Authority::open(home.path()).unwrap().certify(Role::Node, "n1", DAY).unwrap();
        let files = PemFilePaths::of_directory(&made.directory);
        set_dumpable_behavior(DumpableBehavior::Dumpable).unwrap();
        files.load().unwrap();
        assert_eq!(rustix::process::dumpable_behavior(), Ok(DumpableBehavior::NotDumpable));

        // The parser's error for a key without line ends has the whole key.
        let one_line = fs::read_to_string(&files.key).unwrap().replace('\n', "");
        fs::write(&files.key, one_line).unwrap();
        assert_eq!(
            files.load().unwrap_err().to_string(),
            invalid_key_error(&files.key).to_string()
        );

        fs::set_permissions(home.path().join("ca.key"), fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(Authority::open(home.path()), Err(SecurityError::Exposed { .. })));
    }
}
