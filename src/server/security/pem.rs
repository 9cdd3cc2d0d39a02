//! Reads PEM files leniently: their blocks may be joined without a newline, and in any order.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::identity::parse;
use super::{Result, SecurityError};
use crate::text;

/// Enough for long revocation lists.
const FILE_BYTES_MAX: u64 = 64 << 20;

pub fn read_pem_blocks<T: PemObject>(path: &Path) -> Result<Vec<T>> {
    let unread = |why: String| SecurityError::Read { path: path.to_owned(), why };
    let bytes = read_limited(path).map_err(|error| unread(error.to_string()))?;
    let why = match bytes[..] {
        _ if bytes.len() as u64 > FILE_BYTES_MAX => "it is larger than 64 MiB",
        [0x30, 0x81..=0x84, ..] => {
            "it is in a binary format (DER or PKCS #12): convert it to PEM with openssl"
        }
        _ => {
            let text = text::decode(&bytes).text.replace("-----BEGIN ", "\n-----BEGIN ");
            let blocks = T::pem_slice_iter(text.as_bytes()).collect::<Result<_, _>>();
            // The parser's text may quote the file, which may contain a key.
            return blocks.map_err(|_| SecurityError::invalid(path, "it is not in PEM format"));
        }
    };
    Err(unread(why.to_owned()))
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// All certificates in the file. Fails if there is none.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let all = Some(read_pem_blocks(path)?).filter(|all| !all.is_empty());
    all.ok_or_else(|| SecurityError::invalid(path, "there is no certificate in it"))
}

/// The owner's certificate, followed by those of its CAs.
pub fn read_certificate_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let mut all = certificates(path)?;
    let is_owners = |certificate| parse(certificate).is_ok_and(|parsed| !parsed.is_ca());
    let own = all.iter().position(is_owners).unwrap_or(0);
    all[..=own].reverse();
    Ok(all)
}

/// The time at which a certificate chain expires, and the certificate that expires first.
#[derive(Clone, Debug, PartialEq)]
pub struct Expiry {
    pub unix_s: i64,
    /// The CA that expires at that time; None if it is the owner's certificate.
    pub expiring_ca_name: Option<String>,
}

/// The earliest expiry on the path from the first certificate of `chain` to its root. For a CA with several
/// certificates, the one that expires last is used.
pub fn chain_expiry(chain: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> Result<Expiry> {
    let mut link = parse(&chain[0])?;
    let mut earliest =
        Expiry { unix_s: link.validity().not_after.timestamp(), expiring_ca_name: None };
    let others = chain[1..].iter().chain(roots);
    let mut others: Vec<_> =
        others.filter_map(|der| Some((roots.contains(der), parse(der).ok()?))).collect();
    others.sort_by_key(|(is_root, other)| (*is_root, other.validity().not_after.timestamp()));
    while let Some(nth) =
        others.iter().rposition(|(_, other)| other.subject().as_raw() == link.issuer().as_raw())
    {
        let is_root;
        (is_root, link) = others.remove(nth);
        let unix_s = link.validity().not_after.timestamp();
        if unix_s < earliest.unix_s {
            earliest = Expiry { unix_s, expiring_ca_name: Some(link.subject().to_string()) };
        }
        if is_root {
            break;
        }
    }
    Ok(earliest)
}
