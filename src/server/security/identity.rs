//! Whom a certificate names: `spiffe://CLUSTER/ROLE/NAME`, as the only URI of this scheme among its subject alternative
//! names. The other fields are not used.

use std::fmt;
use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;

use super::{Result, SecurityError};

const SPIFFE_SCHEME: &str = "spiffe://";

/// What the owner of a certificate may do. A later administrative role includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Role {
    /// A Durus client, which is no administrator.
    #[value(skip)]
    Client,
    /// `packmaster proxy`, which reads and writes all objects, but is no administrator.
    #[value(skip)]
    Proxy,
    /// Reads status, history and settings
    Viewer,
    /// Also promotes, packs, pauses, changes settings, verifies, and copies the database
    Operator,
    /// Also adds, removes and replaces members
    Admin,
    /// A member of the cluster, which is no administrator.
    #[value(skip)]
    Node,
}

impl Role {
    pub fn name(self) -> &'static str {
        match self {
            Role::Client => "client",
            Role::Proxy => "proxy",
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
            Role::Node => "node",
        }
    }

    pub fn is_administrator(self) -> bool {
        matches!(self, Role::Viewer | Role::Operator | Role::Admin)
    }

    /// The namespace of the role. A member, a client and an administrator with the same name are different owners.
    pub(super) fn directory_prefix(self) -> &'static str {
        if self.is_administrator() { "admin" } else { self.name() }
    }

    fn from_name(name: &str) -> Option<Role> {
        let all =
            [Role::Client, Role::Proxy, Role::Viewer, Role::Operator, Role::Admin, Role::Node];
        all.into_iter().find(|role| role.name() == name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: String,
    pub role: Role,
    pub name: String,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} of cluster {}", self.role.name(), self.name, self.cluster)
    }
}

impl Identity {
    pub(crate) fn uri(&self) -> String {
        format!("{SPIFFE_SCHEME}{}/{}/{}", self.cluster, self.role.name(), self.name)
    }

    pub(super) fn from_uri(uri: &str) -> Option<Identity> {
        let mut parts = uri.strip_prefix(SPIFFE_SCHEME)?.split('/');
        let cluster = parts.next()?;
        let role = Role::from_name(parts.next()?)?;
        let name = parts.next()?;
        let whole = parts.next().is_none() && is_valid_name(cluster) && is_valid_name(name);
        whole.then(|| Identity { cluster: cluster.to_owned(), role, name: name.to_owned() })
    }

    pub fn of(certificate: &CertificateDer<'_>) -> Result<Identity> {
        let uri = spiffe_uri(&parse(certificate)?)?;
        Identity::from_uri(&uri).ok_or_else(|| {
            SecurityError::Name(format!(
                "the certificate is for {uri:?}, which is not spiffe://CLUSTER/ROLE/NAME with the role node, proxy, \
                 client, viewer, operator or admin"
            ))
        })
    }
}

/// Whether a certificate can have this as the name of a cluster, member or administrator.
fn is_valid_name(text: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    (1..=64).contains(&text.len()) && text.chars().all(fits)
}

/// Checks that a name can be used in a certificate. `what` is named in the error.
pub fn check_name(what: &str, name: &str) -> Result<()> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(SecurityError::Name(format!(
        "{name:?} cannot be the name of {what} in a certificate: use 1 to 64 letters, digits, '-', '_', '.' or '@'"
    )))
}

/// The cluster of a CA, whose certificate names `spiffe://CLUSTER`.
pub fn cluster_of_authority(certificate: &CertificateDer<'_>) -> Result<String> {
    let uri = spiffe_uri(&parse(certificate)?)?;
    let cluster = uri.strip_prefix(SPIFFE_SCHEME).filter(|cluster| !cluster.contains('/'));
    cluster.map(str::to_owned).ok_or_else(|| {
        SecurityError::Name(format!("the certificate is for {uri:?}, which is not a CA"))
    })
}

pub fn authority_uri(cluster: &str) -> String {
    format!("{SPIFFE_SCHEME}{cluster}")
}

/// The earliest end of validity in a chain, in seconds since 1970.
pub fn earliest_expiry_s(chain: &[CertificateDer<'_>]) -> Option<u64> {
    chain.iter().filter_map(|der| u64::try_from(expiry_unix_s(der).ok()?).ok()).min()
}

/// The end of a certificate's validity, in seconds since 1970.
pub fn expiry_unix_s(certificate: &CertificateDer<'_>) -> Result<i64> {
    Ok(parse(certificate)?.validity().not_after.timestamp())
}

pub fn host_alt_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let any = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            any.ok().map(|address| address.to_string())
        }
        _ => None,
    };
    names.value.general_names.iter().filter_map(host).collect()
}

pub fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let invalid = |why| SecurityError::Name(format!("the certificate cannot be read: {why}"));
    parsed.map(|(_, parsed)| parsed).map_err(invalid)
}

fn spiffe_uri(certificate: &X509Certificate<'_>) -> Result<String> {
    let names = certificate.subject_alternative_name();
    let names = names.map_err(|why| SecurityError::Name(format!("the certificate: {why}")))?;
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    let mut uris = names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with(SPIFFE_SCHEME) => Some((*uri).to_owned()),
        _ => None,
    });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri),
        (None, _) => Err(SecurityError::Name(
            "the certificate has no name of the form URI:spiffe://CLUSTER/ROLE/NAME among its subject alternative names"
                .into(),
        )),
        (Some(one), Some(two)) => {
            Err(SecurityError::Name(format!("the certificate has two names, {one:?} and {two:?}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_exactly() {
        let identity = Identity::from_uri("spiffe://shop/operator/ann@db1").unwrap();
        assert_eq!(identity.to_string(), "operator ann@db1 of cluster shop");
        assert_eq!(identity.uri(), "spiffe://shop/operator/ann@db1");
        for uri in [
            "spiffe://shop",
            "spiffe://shop/node",
            "spiffe://shop/node/",
            "spiffe:///node/n1",
            "spiffe://shop/node/n1/",
            "spiffe://shop/node/n1/n2",
            "spiffe://shop/Node/n1",
            "spiffe://shop/root/n1",
            "spiffe://shop/node/n 1",
            "spiffe://shop/node/n1\n",
            "https://shop/node/n1",
        ] {
            assert_eq!(Identity::from_uri(uri), None, "{uri}");
        }
    }
}
