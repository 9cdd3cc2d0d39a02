//! A small certificate authority (CA) for one cluster: a directory with its certificate and key, and one subdirectory
//! for each member and administrator. Such a subdirectory is self-contained, and is copied to the host of its owner.

use crate::disk::durable;
use std::fs::{self};
use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use rustls::pki_types::ServerName;

use super::files::{check_key_permissions, forbid_core_dumps, invalid_key_error};
use super::identity::{authority_uri, check_name, cluster_of_authority};
use super::lists::CRL_FILE_NAME;
use super::pem::certificates;
use super::revoke::ISSUED_CERTS_FILE;
use super::{Identity, PemFilePaths, Result, Role, SecurityError};

pub const DAY: Duration = Duration::from_secs(86_400);
/// The validity of a CA, which lives about as long as its cluster.
pub(super) const CA_VALIDITY_DAYS: u32 = 3650;

/// A CA that was read from its directory.
pub struct Authority {
    pub(super) directory: PathBuf,
    cluster: String,
    certificate_pem: String,
    pub(super) signer: Issuer<'static, KeyPair>,
}

pub struct NewCertificate {
    pub identity: Identity,
    /// The directory with ca.pem, cert.pem and key.pem.
    pub directory: PathBuf,
}

impl Authority {
    /// Creates a CA. Never replaces an existing one, since its certificates would become worthless.
    pub fn create(directory: &Path, cluster: &str) -> Result<()> {
        Authority::create_newer_than(directory, cluster, 0)
    }

    /// Like `create`, but the validity begins after `earlier_s` (seconds since 1970), whatever the clock says. Nodes
    /// recognize the newer of two CAs by that time.
    pub(crate) fn create_newer_than(directory: &Path, cluster: &str, earlier_s: u64) -> Result<()> {
        check_name("a cluster", cluster)?;
        let key = new_key()?;
        // The name gets a random part, since CAs with the same name are confused when certificates are checked.
        let mut number = [0; 4];
        getrandom::fill(&mut number).map_err(|_| rcgen::Error::RingUnspecified)?;
        let name = format!("{cluster} authority {:08x}", u32::from_be_bytes(number));
        let mut params = certificate_params(&name, DAY * CA_VALIDITY_DAYS);
        let earliest = SystemTime::UNIX_EPOCH + Duration::from_secs(earlier_s + 1);
        params.not_before = params.not_before.max(earliest.into());
        params.not_after = params.not_after.max(params.not_before + DAY);
        params.subject_alt_names = vec![uri_alt_name(&authority_uri(cluster))?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?;
        create_private_directory(directory)?;
        if directory.join("ca.key").exists() {
            let why = "a CA already exists: use it, or choose another --dir";
            return Err(SecurityError::invalid(directory, why));
        }
        // The key comes last, so that an interrupted command can be repeated.
        replace_file(&directory.join("ca.pem"), &certificate.pem(), 0o644)?;
        replace_file(&directory.join("ca.key"), &key.serialize_pem(), 0o600)
    }

    pub fn open(directory: &Path) -> Result<Authority> {
        let cert = directory.join("ca.pem");
        let key = directory.join("ca.key");
        let read = |path: &Path| {
            fs::read(path).map(|bytes| crate::text::decode(&bytes).text).map_err(|error| {
                SecurityError::Read {
                    path: path.to_owned(),
                    why: match error.kind() {
                        NotFound => format!("{error}. `packmaster cert init CLUSTER` creates a CA"),
                        _ => error.to_string(),
                    },
                }
            })
        };
        forbid_core_dumps();
        let certificate_pem = read(&cert)?;
        let secret = read(&key)?;
        check_key_permissions(&key)?;
        let secret = KeyPair::from_pem(&secret).map_err(|_| invalid_key_error(&key))?;
        let cluster = cluster_of_authority(&certificates(&cert)?[0])?;
        let signer = Issuer::from_ca_cert_pem(&certificate_pem, secret)?;
        Ok(Authority { directory: directory.to_owned(), cluster, certificate_pem, signer })
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Issues a certificate with a new key, replacing any existing certificate of this owner.
    pub fn certify(&self, role: Role, name: &str, validity: Duration) -> Result<NewCertificate> {
        self.certify_at(role, name, &[], validity)
    }

    /// Like `certify`, with host names or addresses, which browsers and Python compare with the one they connected to.
    pub(crate) fn certify_at(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: Duration,
    ) -> Result<NewCertificate> {
        let identity = Identity { cluster: self.cluster.clone(), role, name: name.to_owned() };
        let key = new_key()?;
        let pem =
            self.sign_and_record(&identity, &key, hosts, certificate_params(name, validity))?;
        let files = owner_pem_paths(&self.directory, role, name);
        let directory = self.directory.join(owner_directory_name(role, name));
        replace_file(&files.key, &key.serialize_pem(), 0o600)?;
        replace_file(&files.cert, &pem, 0o644)?;
        Ok(NewCertificate { identity, directory })
    }

    /// Signs a certificate, and returns it as PEM. Writes the owner's directory, except for certificate and key.
    pub(super) fn sign_and_record(
        &self,
        identity: &Identity,
        key: &impl PublicKeyData,
        hosts: &[String],
        mut params: CertificateParams,
    ) -> Result<String> {
        let role = identity.role;
        let name = &identity.name;
        check_name("a cluster", &self.cluster)?;
        let owner = if role == Role::Node { "a member" } else { "an administrator or client" };
        check_name(owner, name)?;

        params.subject_alt_names = vec![uri_alt_name(&identity.uri())?];
        for name in hosts {
            params.subject_alt_names.push(host_alt_name(name)?);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == Role::Node {
            params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(key, &self.signer)?;

        // The certificate is recorded first, so that every certificate that exists can be revoked.
        let issued = self.directory.join(ISSUED_CERTS_FILE);
        let pem = certificate.pem();
        durable::append(&issued, pem.as_bytes(), 0o644).map_err(write_error(&issued))?;
        let files = owner_pem_paths(&self.directory, role, name);
        let directory = self.directory.join(owner_directory_name(role, name));
        create_private_directory(&directory)?;
        if let Ok(revoked) = fs::read_to_string(self.directory.join(CRL_FILE_NAME)) {
            replace_file(&files.lists(), &revoked, 0o644)?;
        }
        replace_file(&files.ca, &self.certificate_pem, 0o644)?;
        Ok(pem)
    }
}

/// The files that a CA in `directory` creates for this member or administrator.
pub fn owner_pem_paths(directory: &Path, role: Role, name: &str) -> PemFilePaths {
    PemFilePaths::of_directory(&directory.join(owner_directory_name(role, name)))
}

fn owner_directory_name(role: Role, name: &str) -> String {
    format!("{}-{name}", role.directory_prefix())
}

/// P-256 has the fastest signatures that all libraries know.
pub(super) fn new_key() -> Result<KeyPair, rcgen::Error> {
    forbid_core_dumps();
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

pub(super) fn certificate_params(common_name: &str, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    // Backdate the certificate by a day, since the clocks of the hosts may differ.
    params.not_before = (now - DAY).into();
    params.not_after = (now + validity).into();
    params
}

fn uri_alt_name(text: &str) -> Result<SanType> {
    Ok(SanType::URI(Ia5String::try_from(text)?))
}

fn host_alt_name(text: &str) -> Result<SanType> {
    match ServerName::try_from(text) {
        Ok(ServerName::IpAddress(address)) => Ok(SanType::IpAddress(address.into())),
        Ok(_) => Ok(SanType::DnsName(Ia5String::try_from(text)?)),
        Err(_) => Err(SecurityError::Name(format!(
            "{text:?} is not a host: give a name or an address without a port, such as db1.example.com or 10.0.0.1"
        ))),
    }
}

pub(super) fn create_private_directory(path: &Path) -> Result<()> {
    durable::create_dir(path, 0o700).map_err(write_error(path))
}

fn write_error(path: &Path) -> impl FnOnce(std::io::Error) -> SecurityError {
    |source| SecurityError::Write { path: path.to_owned(), source }
}

pub(crate) fn replace_file(path: &Path, text: &str, mode: u32) -> Result<()> {
    durable::write(path, text, mode).map_err(write_error(path))
}
