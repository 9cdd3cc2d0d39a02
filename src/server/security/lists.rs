//! Chooses the revocation lists to use. rustls uses the first list of each CA, so it is given only the newest one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT;

use super::identity::parse;
use super::{PemFilePaths, Result, SecurityError, pem};
use crate::system::parent;

/// The name of the file with revocation lists, in the directory of the CA certificates.
pub const CRL_FILE_NAME: &str = "crl.pem";

type List = CertificateRevocationListDer<'static>;

pub struct SelectedRevocationLists {
    pub lists_in_use: Vec<List>,
    /// A sentence for each list that has no effect, or may have none.
    pub unused_list_warnings: Vec<String>,
}

/// All revocation lists in the file. Empty if the file does not exist.
pub fn read_crls(path: &Path) -> Result<Vec<List>> {
    if path.try_exists().is_ok_and(|exists| !exists) {
        return Ok(Vec::new());
    }
    let all = Some(pem::read_pem_blocks(path)?).filter(|all| !all.is_empty());
    let why = "there is no revocation list in PEM format in it";
    all.ok_or_else(|| SecurityError::invalid(path, why))
}

/// The newest list of each CA. `authorities` are the CAs that this side knows.
pub fn read_newest_crls(
    path: &Path,
    authorities: &[CertificateDer<'_>],
) -> Result<SelectedRevocationLists> {
    let mut by_scope = BTreeMap::<_, Vec<_>>::new();
    let mut unused = Vec::new();
    let file = path.display();
    for list in read_crls(path)? {
        let (_, parsed) = x509_parser::parse_x509_crl(&list).map_err(|why| {
            SecurityError::invalid(path, format!("a revocation list cannot be read: {why}"))
        })?;
        let issuer = parsed.issuer();
        let made = parsed.last_update();
        let name = format!("the revocation list of {issuer} from {made} in {file}");
        let mut known = authorities.iter().flat_map(parse);
        if !known.any(|known| known.subject().as_raw() == issuer.as_raw()) {
            unused.push(format!(
                "{name} is not from a known CA: it applies only to certificate chains that contain its issuer"
            ));
        }
        let mut extensions = parsed.extensions().iter();
        let point = extensions.find(|found| found.oid == OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
        let scope = (issuer.as_raw().to_vec(), point.map(|found| found.value.to_vec()));
        // Two lists issued in the same second may have the same number.
        let revoked_count = parsed.iter_revoked_certificates().count();
        let age = (made.timestamp(), parsed.crl_number().cloned(), revoked_count);
        by_scope.entry(scope).or_default().push((age, name, list.clone()));
    }
    let mut lists_in_use = Vec::new();
    for mut lists in by_scope.into_values() {
        lists.sort_by(|(one, ..), (other, ..)| one.cmp(other));
        lists_in_use.extend(lists.pop().map(|(.., list)| list));
        for (_, name, _) in lists {
            unused.push(format!("{name} is not used, since there is a newer one"));
        }
    }
    Ok(SelectedRevocationLists { lists_in_use, unused_list_warnings: unused })
}

/// A sentence for each file that looks like a revocation list, and is in a place or has a name that is not read.
pub fn misplaced_crl_warnings(files: &PemFilePaths) -> Vec<String> {
    let used = files.lists();
    let beside = |file: &PathBuf| fs::read_dir(parent(file)).into_iter().flatten().flatten();
    let is_list = |path: &PathBuf| {
        path.file_name().is_some_and(|name| {
            name.to_string_lossy().split(['.', '-', '_']).any(|part| part == "crl")
        })
    };
    let differs = |path: &PathBuf| path.is_file() && fs::read(path).ok() != fs::read(&used).ok();
    let entries = [&files.ca, &files.cert].into_iter().flat_map(beside);
    let paths: BTreeSet<_> =
        entries.map(|entry| entry.path()).filter(is_list).filter(differs).collect();
    let remedy = format!("revocation lists are read from {} only", used.display());
    paths.iter().map(|path| format!("{} is not used: {remedy}", path.display())).collect()
}
