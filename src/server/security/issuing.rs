//! Certificates for keys that their owners have generated, and the PEM texts that are sent with them.
//!
//! A renewal keeps the key. The serial number is derived from the key, so a revocation covers all renewals.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::{BASE64_MIME, HEXLOWER};
use rcgen::{DnType, KeyPair, PublicKeyData, SubjectPublicKeyInfo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};

pub(crate) use super::authority::replace_file;
use super::authority::{
    Authority, DAY, certificate_params, create_private_directory, new_key, owner_pem_paths,
};
use super::entry::sha256;
use super::files::{days_until, invalid_key_error, read_private_key};
pub(crate) use super::identity::check_name;
use super::identity::{host_alt_names, parse};
use super::revoke::{ISSUED_CERTS_FILE, OWNER_NAMES_FILE};
use super::{
    Identity, LoadedTlsCredentials, PemFilePaths, Result, Role, SecurityError, pem, words,
};

const VALIDITY_DAYS: u32 = 365;
/// A certificate is renewed when fewer days than this are left, so its host may be off for this long.
const RENEW_BEFORE_EXPIRY_DAYS: i64 = 180;
/// Certificates are valid from this fixed time (2020, in seconds since 1970), so an issuer whose clock is ahead cannot
/// issue one that is not valid yet.
const VALID_FROM_S: u64 = 1_577_836_800;
/// Marks certificates that come from invitations. A short-lived certificate issued by hand must not renew itself.
const AUTO_RENEWAL_MARKER: &str = "renews itself";

#[derive(Clone, Debug)]
pub(crate) struct CertificateFields {
    pub identity: Identity,
    pub serial_hex: String,
    pub is_auto_renewed: bool,
    pub public_key: Vec<u8>,
    hosts: Vec<String>,
    not_before_unix_s: i64,
    expires_s: i64,
    issuer: Vec<u8>,
}

impl CertificateFields {
    pub fn from_der(certificate: &CertificateDer<'_>) -> Result<CertificateFields> {
        let parsed = parse(certificate)?;
        let mut units = parsed.subject().iter_organizational_unit();
        let is_auto_renewed = units.any(|unit| unit.as_str() == Ok(AUTO_RENEWAL_MARKER));
        Ok(CertificateFields {
            identity: Identity::of(certificate)?,
            serial_hex: HEXLOWER.encode(parsed.raw_serial()),
            is_auto_renewed,
            public_key: parsed.public_key().raw.to_vec(),
            hosts: host_alt_names(&parsed),
            not_before_unix_s: parsed.validity().not_before.timestamp(),
            expires_s: parsed.validity().not_after.timestamp(),
            issuer: parsed.issuer().as_raw().to_vec(),
        })
    }

    pub fn read(path: &Path) -> Result<CertificateFields> {
        CertificateFields::from_der(&pem::read_certificate_chain(path)?[0])
    }

    pub fn parse(text: &str) -> Result<CertificateFields> {
        let der =
            CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| invalid_pem_error())?;
        CertificateFields::from_der(&der)
    }

    pub fn is_valid_now(&self) -> bool {
        (self.not_before_unix_s..self.expires_s)
            .contains(&(crate::system::wall_us() / 1_000_000).cast_signed())
    }

    pub fn is_due_for_renewal(&self) -> bool {
        days_until(self.expires_s) < RENEW_BEFORE_EXPIRY_DAYS || !self.is_valid_now()
    }

    /// Checks a certificate as of its last valid second. So it may have expired, but it may not be forged or revoked.
    pub fn verify_as_of_expiry(text: &str, keys: &LoadedTlsCredentials) -> Result<Self> {
        let der =
            CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| invalid_pem_error())?;
        let issued = CertificateFields::from_der(&der)?;
        let end = UnixTime::since_unix_epoch(Duration::from_secs(issued.expires_s.unsigned_abs()));
        let checked = keys.trust.check(&[der], end);
        checked.map_err(|error| SecurityError::Name(words::describe_own_cert_error(&error)))?;
        Ok(issued)
    }

    pub fn is_issued_by(&self, root: &CaCertificate) -> bool {
        self.issuer == root.subject
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CaCertificate {
    /// The beginning of its validity, in seconds since 1970.
    pub since: i64,
    pub fingerprint: Vec<u8>,
    subject: Vec<u8>,
    der: Vec<u8>,
}

/// The contents of `ca.pem` and `crl.pem`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TrustBundle {
    /// The trusted CAs, newest first. There is at least one.
    roots: Vec<CaCertificate>,
    /// One revocation list for each CA that has revoked something.
    revocation_lists: Vec<RevocationList>,
}

#[derive(Clone, Debug, PartialEq)]
struct RevocationList {
    issuer: Vec<u8>,
    serials: BTreeSet<Vec<u8>>,
    der: Vec<u8>,
}

impl TrustBundle {
    pub fn read(directory: &Path) -> Result<TrustBundle> {
        let files = PemFilePaths::of_directory(directory);
        TrustBundle::from_der(
            pem::certificates(&files.ca)?,
            super::lists::read_crls(&files.lists())?,
        )
    }

    pub fn parse(authorities: &str, lists: &str) -> Result<TrustBundle> {
        TrustBundle::from_der(parse_pem_blocks(authorities)?, parse_pem_blocks(lists)?)
    }

    fn from_der(
        authorities: Vec<CertificateDer<'_>>,
        lists: Vec<CertificateRevocationListDer<'_>>,
    ) -> Result<TrustBundle> {
        let mut bundle = TrustBundle { roots: Vec::new(), revocation_lists: Vec::new() };
        for der in authorities {
            let parsed = parse(&der)?;
            bundle.roots.push(CaCertificate {
                since: parsed.validity().not_before.timestamp(),
                fingerprint: sha256(&der),
                subject: parsed.subject().as_raw().to_vec(),
                der: der.to_vec(),
            });
        }
        for der in lists {
            let (_, list) = x509_parser::parse_x509_crl(&der).map_err(|_| invalid_pem_error())?;
            let revoked = list.iter_revoked_certificates();
            let serials = revoked.map(|entry| entry.raw_serial().to_vec()).collect();
            let issuer = list.issuer().as_raw().to_vec();
            bundle.revocation_lists.push(RevocationList { issuer, serials, der: der.to_vec() });
        }
        if bundle.roots.is_empty() {
            Err(invalid_pem_error())
        } else {
            Ok(bundle.sorted_and_deduplicated())
        }
    }

    /// Sorts the CAs, and keeps only the newest list of each. Lists only grow, so the newest list is the longest.
    fn sorted_and_deduplicated(mut self) -> TrustBundle {
        self.roots.sort_by(|one, other| {
            (other.since, &other.fingerprint).cmp(&(one.since, &one.fingerprint))
        });
        self.roots.dedup();
        let longest = |root: &CaCertificate| {
            let own = self.revocation_lists.iter().filter(|list| list.issuer == root.subject);
            own.max_by_key(|list| (list.serials.len(), &list.der)).cloned()
        };
        self.revocation_lists = self.roots.iter().filter_map(longest).collect();
        self
    }

    pub fn newest(&self) -> &CaCertificate {
        &self.roots[0]
    }

    pub fn has_root(&self, fingerprint: &[u8]) -> bool {
        self.roots.iter().any(|root| root.fingerprint[..] == *fingerprint)
    }

    pub fn shares_root(&self, other: &TrustBundle) -> bool {
        self.roots.iter().any(|root| other.roots.contains(root))
    }

    pub fn has_older_roots(&self) -> bool {
        self.roots.len() > 1
    }

    pub fn without_older_roots(mut self) -> TrustBundle {
        self.roots.truncate(1);
        self.sorted_and_deduplicated()
    }

    pub fn merged_with(mut self, other: TrustBundle) -> TrustBundle {
        self.roots.extend(other.roots);
        self.revocation_lists.extend(other.revocation_lists);
        self.sorted_and_deduplicated()
    }

    /// This bundle, updated with `received` from a holder of the CA key, which may itself be out of date: a newer
    /// CA is adopted, but a dropped CA never returns, and no revocation is forgotten.
    pub fn updated_from_issuer(mut self, received: TrustBundle) -> TrustBundle {
        if received.newest().since > self.newest().since {
            self.roots = received.roots;
        } else if received.newest() == self.newest() {
            self.roots.retain(|root| received.roots.contains(root));
        }
        self.revocation_lists.extend(received.revocation_lists);
        self.sorted_and_deduplicated()
    }

    pub fn has_revoked(&self, issued: &CertificateFields) -> bool {
        let has = |list: &RevocationList| {
            list.serials.iter().any(|serial| HEXLOWER.encode(serial) == issued.serial_hex)
        };
        self.revocation_lists.iter().any(|list| list.issuer == issued.issuer && has(list))
    }

    /// The serial numbers, in hexadecimal, that the newest CA has revoked according to these lists.
    pub fn revoked_serials_in(&self, lists: &str) -> Result<Vec<String>> {
        let newest = self.newest().der.clone().into();
        let theirs = TrustBundle::from_der(vec![newest], parse_pem_blocks(lists)?)?;
        let serials = theirs.revocation_lists.iter().flat_map(|list| &list.serials);
        Ok(serials.map(|serial| HEXLOWER.encode(serial)).collect())
    }

    pub fn roots_pem(&self) -> String {
        self.roots.iter().map(|root| to_pem("CERTIFICATE", &root.der)).collect()
    }

    pub fn crls_pem(&self) -> String {
        self.revocation_lists.iter().map(|list| to_pem("X509 CRL", &list.der)).collect()
    }

    pub fn write(&self, directory: &Path) -> Result<()> {
        let files = PemFilePaths::of_directory(directory);
        replace_file(&files.ca, &self.roots_pem(), 0o644)?;
        if !self.revocation_lists.is_empty() {
            return replace_file(&files.lists(), &self.crls_pem(), 0o644);
        }
        match crate::bound_fs::remove_file(&files.lists()) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(SecurityError::Write { path: files.lists(), source })
            }
            _ => Ok(()),
        }
    }
}

impl Authority {
    /// Certifies a key, given as SubjectPublicKeyInfo. Returns PEM.
    pub(crate) fn issue(&self, role: Role, name: &str, public_key: &[u8]) -> Result<String> {
        self.issue_with_min_expiry(role, name, public_key, &[], 0)
    }

    /// Issues a certificate that is valid at least until `expires_s`, in seconds since 1970.
    fn issue_with_min_expiry(
        &self,
        role: Role,
        name: &str,
        public_key: &[u8],
        hosts: &[String],
        expires_s: u64,
    ) -> Result<String> {
        let key = SubjectPublicKeyInfo::from_der(public_key)?;
        let identity = Identity { cluster: self.cluster().to_owned(), role, name: name.to_owned() };
        let mut params = certificate_params(name, DAY * VALIDITY_DAYS);
        let time = |seconds| (UNIX_EPOCH + Duration::from_secs(seconds)).into();
        params.not_before = params.not_before.min(time(VALID_FROM_S));
        params.not_after = params.not_after.max(time(expires_s));
        params.distinguished_name.push(DnType::OrganizationalUnitName, AUTO_RENEWAL_MARKER);
        let certificate = self.sign_and_record(&identity, &key, hosts, params)?;
        // `packmaster cert revoke` finds names by this file.
        replace_file(&owner_pem_paths(&self.directory, role, name).cert, &certificate, 0o644)?;
        Ok(certificate)
    }

    /// Renews a certificate. The new one never expires before the old one, even if this host's clock is behind.
    pub(crate) fn renew(&self, old: &CertificateFields) -> Result<String> {
        let Identity { role, name, .. } = &old.identity;
        let expires_s = old.expires_s.unsigned_abs();
        self.issue_with_min_expiry(*role, name, &old.public_key, &old.hosts, expires_s)
    }

    /// Like `renew`, but reuses an earlier renewal until that one is due for renewal too. So callers cannot make
    /// `issued.pem` grow.
    pub(crate) fn renew_or_reuse(&self, old: &CertificateFields) -> Result<String> {
        let file = owner_pem_paths(&self.directory, old.identity.role, &old.identity.name).cert;
        let is_good = |text: &String| {
            CertificateFields::parse(text)
                .is_ok_and(|last| last.serial_hex == old.serial_hex && !last.is_due_for_renewal())
        };
        std::fs::read_to_string(file).ok().filter(is_good).map_or_else(|| self.renew(old), Ok)
    }

    /// All certificates that were issued with this copy of the key.
    pub(crate) fn read_issued_certs(&self) -> Result<Vec<CertificateFields>> {
        let file = self.directory.join(ISSUED_CERTS_FILE);
        let all = if file.exists() { pem::certificates(&file)? } else { Vec::new() };
        all.iter().map(CertificateFields::from_der).collect()
    }

    /// Stores the owners of all certificates of the cluster by serial number, for `packmaster cert revoke`.
    pub(crate) fn store_owner_names(&self, names: &BTreeMap<String, String>) -> Result<()> {
        let text =
            String::from_iter(names.iter().map(|(serial, name)| format!("{serial} {name}\n")));
        let file = self.directory.join(OWNER_NAMES_FILE);
        if std::fs::read_to_string(&file).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        replace_file(&file, &text, 0o644)
    }

    pub(crate) fn private_key_pem(&self) -> String {
        self.signer.key().serialize_pem()
    }

    /// Fills a new directory with the newest CA of `trusted` and its key.
    pub(crate) fn create_from_key(directory: &Path, trusted: TrustBundle, key: &str) -> Result<()> {
        let trusted = trusted.without_older_roots();
        let certificate = CertificateDer::from(trusted.newest().der.clone());
        let public_key = KeyPair::from_pem(key).map(|key| key.subject_public_key_info());
        if public_key.ok().as_deref() != Some(parse(&certificate)?.public_key().raw) {
            return Err(SecurityError::Name("this is not the key of the present CA".to_owned()));
        }
        create_private_directory(directory)?;
        replace_file(&directory.join("ca.key"), key, 0o600)?;
        trusted.write(directory)
    }

    /// Revokes certificates by their serial numbers in hexadecimal. Writes nothing if all are revoked already.
    pub(crate) fn revoke_hex_serials(&self, serials: &[String]) -> Result<()> {
        let list = TrustBundle::read(&self.directory)?.revocation_lists.pop();
        let known = list.map_or_default(|list| list.serials);
        let serials = serials.iter().filter_map(|serial| HEXLOWER.decode(serial.as_bytes()).ok());
        let serials = BTreeSet::from_iter(serials);
        if serials.is_subset(&known) { Ok(()) } else { self.revoke_serials(&serials).map(drop) }
    }
}

/// The public key of `key.pem` in this directory, as SubjectPublicKeyInfo. Creates directory and key if missing.
pub(crate) fn ensure_key_pair(directory: &Path) -> Result<Vec<u8>> {
    let path = PemFilePaths::of_directory(directory).key;
    if !path.exists() {
        create_private_directory(directory)?;
        replace_file(&path, &new_key()?.serialize_pem(), 0o600)?;
    }
    let key = KeyPair::try_from(&read_private_key(&path)?).map_err(|_| invalid_key_error(&path))?;
    Ok(key.subject_public_key_info())
}

fn parse_pem_blocks<T: PemObject>(text: &str) -> Result<Vec<T>> {
    T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>().map_err(|_| invalid_pem_error())
}

fn invalid_pem_error() -> SecurityError {
    SecurityError::Name("a certificate or a revocation list cannot be read".to_owned())
}

fn to_pem(label: &str, der: &[u8]) -> String {
    let base64 = BASE64_MIME.encode(der).replace('\r', "");
    format!("-----BEGIN {label}-----\n{base64}-----END {label}-----\n")
}
