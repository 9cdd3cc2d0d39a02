//! Revokes certificates: the CA signs a list of them, which every node reads from `crl.pem` beside `ca.pem`.
//!
//! The list is a standard CRL (RFC 5280), so that the lists of other CAs work as well. It names certificates by their
//! serial numbers. The CA keeps all certificates that it has issued, so that it can also revoke those that have been
//! renewed since and may still exist somewhere.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;

use super::authority::{Authority, CA_VALIDITY_DAYS, DAY, replace_file};
use super::identity::{Identity, host_alt_names, parse};
use super::lists::{self, CRL_FILE_NAME};
use super::pem::{self, certificates};
use super::{Result, SecurityError};

/// The file in the CA's directory with all certificates that the CA has issued.
pub const ISSUED_CERTS_FILE: &str = "issued.pem";
/// A file in the CA directory of a node created by `serve` or `join`. It has a line with the serial number and the
/// owner's name for each certificate of the cluster, including those that other nodes have issued.
pub(super) const OWNER_NAMES_FILE: &str = "names.txt";

/// Whether a node manages this CA directory, and distributes its revocation list to the others.
pub(super) fn is_managed_by_node(authority: &Path) -> bool {
    authority.join(OWNER_NAMES_FILE).exists()
}

/// The serial numbers that `OWNER_NAMES_FILE` lists for this name.
pub(super) fn serials_of_owner(authority: &Path, name: &str) -> BTreeSet<Vec<u8>> {
    let text = fs::read_to_string(authority.join(OWNER_NAMES_FILE)).unwrap_or_default();
    let rows = text.lines().filter_map(|line| line.split_once(' '));
    let own = rows.filter(|(_, owner)| *owner == name);
    own.filter_map(|(serial, _)| data_encoding::HEXLOWER.decode(serial.as_bytes()).ok()).collect()
}

/// Whose certificate a command is about.
pub struct CertificateSubject {
    pub identity: Identity,
    /// The certificate, if a file was given. None if a name was given, which means all certificates of this owner.
    single_certificate: Option<CertificateDer<'static>>,
    /// The total length of the certificate's validity, in seconds.
    pub validity_s: i64,
    pub hosts: Vec<String>,
}

impl CertificateSubject {
    /// `text` is the name of a member or administrator with a certificate in `authority`, or a certificate's file, or
    /// the directory that contains it, or the serial number of a certificate that `authority` has issued.
    pub fn find(authority: &Path, text: &str) -> Result<CertificateSubject> {
        let of_name = |kind| authority.join(format!("{kind}-{text}")).join("cert.pem");
        let mut named = Vec::from(["node", "admin", "proxy", "client"].map(of_name));
        named.retain(|path| !text.contains('/') && path.exists());
        let (path, is_file) = match &named[..] {
            [one, other, ..] => {
                return Err(SecurityError::Name(format!(
                    "several owners have the name {text:?}: name the file {} or {}",
                    one.display(),
                    other.display()
                )));
            }
            [one] => (one.clone(), false),
            [] if Path::new(text).is_dir() => (Path::new(text).join("cert.pem"), true),
            [] if Path::new(text).exists() => (PathBuf::from(text), true),
            [] if let Some(certificate) = find_issued_by_serial(authority, text) => {
                return CertificateSubject::from_certificate(certificate, true);
            }
            [] => {
                return Err(SecurityError::Name(format!(
                    "there is no file {text:?}, and {} has no certificate with this name: `packmaster cert show` lists \
                     them",
                    authority.display()
                )));
            }
        };
        let certificate = pem::read_certificate_chain(&path)?.swap_remove(0);
        CertificateSubject::from_certificate(certificate, is_file)
    }

    /// The owner of `certificate`; with `is_single`, only this certificate of that owner.
    fn from_certificate(certificate: CertificateDer<'static>, is_single: bool) -> Result<Self> {
        let validity = parse(&certificate)?.validity().clone();
        let validity_s = validity.not_after.timestamp() - validity.not_before.timestamp();
        let identity = Identity::of(&certificate)?;
        let hosts = host_alt_names(&parse(&certificate)?);
        let certificate = is_single.then_some(certificate);
        Ok(CertificateSubject { identity, single_certificate: certificate, validity_s, hosts })
    }
}

impl Authority {
    /// Adds the owner's certificates to the revocation list, and writes the list to the CA's directory and to the
    /// directories of all certificates. Returns how many certificates were added.
    pub fn revoke(&self, owner: &CertificateSubject) -> Result<usize> {
        self.revoke_serials(&self.serials_to_revoke(owner)?)
    }

    /// Like `revoke`, for the certificates with these serial numbers.
    pub(super) fn revoke_serials(&self, serials: &BTreeSet<Vec<u8>>) -> Result<usize> {
        let path = self.directory.join(CRL_FILE_NAME);
        let now = OffsetDateTime::from(SystemTime::now());
        let mut revoked = self.read_revoked_entries()?;
        let known: BTreeSet<Vec<u8>> =
            revoked.iter().map(|entry| entry.serial_number.to_bytes()).collect();
        let new: BTreeSet<Vec<u8>> = serials.difference(&known).cloned().collect();
        revoked.extend(new.iter().map(|serial| revoked_entry(serial, now)));
        let params = CertificateRevocationListParams {
            this_update: now,
            next_update: now + DAY * CA_VALIDITY_DAYS,
            // Must grow with each list.
            crl_number: SerialNumber::from(u64::try_from(now.unix_timestamp()).unwrap_or(0)),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.signer)?.pem()?;
        replace_file(&path, &list, 0o644)?;
        for directory in certificate_directories(&self.directory)? {
            replace_file(&directory.join(CRL_FILE_NAME), &list, 0o644)?;
        }
        Ok(new.len())
    }

    fn read_revoked_entries(&self) -> Result<Vec<RevokedCertParams>> {
        let path = self.directory.join(CRL_FILE_NAME);
        let mut revoked = Vec::new();
        for list in lists::read_crls(&path)? {
            let (_, list) = x509_parser::parse_x509_crl(&list)
                .map_err(|why| SecurityError::invalid(&path, why.to_string()))?;
            for entry in list.iter_revoked_certificates() {
                let time = entry.revocation_date.to_datetime();
                revoked.push(revoked_entry(entry.raw_serial(), time));
            }
        }
        Ok(revoked)
    }

    fn serials_to_revoke(&self, owner: &CertificateSubject) -> Result<BTreeSet<Vec<u8>>> {
        let all = match &owner.single_certificate {
            Some(certificate) => vec![certificate.clone()],
            None => {
                let issued = self.directory.join(ISSUED_CERTS_FILE);
                // An older CA may have no such file.
                let mut all = if issued.exists() { certificates(&issued)? } else { Vec::new() };
                let Identity { role, name, .. } = &owner.identity;
                let files = super::owner_pem_paths(&self.directory, *role, name);
                all.extend(certificates(&files.cert)?);
                all
            }
        };
        let ours = certificates(&self.directory.join("ca.pem"))?;
        let ours = parse(&ours[0])?;
        let mut serials = BTreeSet::new();
        for certificate in &all {
            let parsed = parse(certificate)?;
            let identity = Identity::of(certificate)?;
            let is_owners = identity.name == owner.identity.name
                && identity.role.directory_prefix() == owner.identity.role.directory_prefix();
            if is_owners && parsed.issuer().as_raw() == ours.subject().as_raw() {
                serials.insert(parsed.raw_serial().to_vec());
            }
        }
        if !serials.is_empty() {
            return Ok(serials);
        }
        let issuer = match all.first() {
            Some(first) => parse(first)?.issuer().to_string(),
            None => "nobody".into(),
        };
        Err(SecurityError::Name(format!(
            "this certificate was issued by {issuer}, so the CA in {} cannot revoke it: add the revocation list of \
             the issuer to {CRL_FILE_NAME} next to the nodes' ca.pem",
            self.directory.display()
        )))
    }
}

/// Revokes the certificates of a removed member, if the CA in `directory` has issued one of these `serials`, which are
/// those of the cluster's nodes. Returns the file of the list, and whether it has grown; None if the directory has no
/// such CA.
pub fn revoke_removed_member(
    directory: &Path,
    member: &str,
    serials: &[String],
) -> Result<Option<(PathBuf, bool)>> {
    let issued = certificates(&directory.join(ISSUED_CERTS_FILE)).unwrap_or_default();
    let has_node_serial =
        |certificate| serial_hex(certificate).is_some_and(|serial| serials.contains(&serial));
    if !issued.iter().any(has_node_serial) {
        return Ok(None);
    }
    let file = super::owner_pem_paths(directory, super::Role::Node, member).cert;
    let mut owner = CertificateSubject::find(directory, &file.to_string_lossy())?;
    owner.single_certificate = None;
    let count = Authority::open(directory)?.revoke(&owner)?;
    Ok(Some((directory.join(CRL_FILE_NAME), count > 0)))
}

/// Revokes the certificate of a replaced disk, if the CA in `directory` has issued one with this serial number. Returns
/// the file of the new list; None if the directory has no such CA.
pub fn revoke_replaced_disk_cert(directory: &Path, serial: &str) -> Result<Option<PathBuf>> {
    let Some(certificate) = find_issued_by_serial(directory, serial) else { return Ok(None) };
    Authority::open(directory)?
        .revoke(&CertificateSubject::from_certificate(certificate, true)?)?;
    Ok(Some(directory.join(CRL_FILE_NAME)))
}

fn revoked_entry(serial: &[u8], revocation_time: OffsetDateTime) -> RevokedCertParams {
    let serial_number = SerialNumber::from_slice(serial);
    RevokedCertParams { serial_number, revocation_time, reason_code: None, invalidity_date: None }
}

fn find_issued_by_serial(authority: &Path, serial: &str) -> Option<CertificateDer<'static>> {
    let issued = certificates(&authority.join(ISSUED_CERTS_FILE)).ok()?;
    issued.into_iter().find(|certificate| serial_hex(certificate).as_deref() == Some(serial))
}

fn serial_hex(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(data_encoding::HEXLOWER.encode(parse(certificate).ok()?.raw_serial()))
}

/// The directories of all certificates that a CA has issued, sorted by name.
pub fn certificate_directories(authority: &Path) -> Result<Vec<PathBuf>> {
    let read = |source: std::io::Error| SecurityError::Read {
        path: authority.to_owned(),
        why: source.to_string(),
    };
    let mut all = Vec::new();
    for entry in fs::read_dir(authority).map_err(read)? {
        let path = entry.map_err(read)?.path();
        if path.join("cert.pem").exists() {
            all.push(path);
        }
    }
    all.sort();
    Ok(all)
}
