use std::fs;

use super::*;
use crate::security::revoke::CertificateSubject;
use crate::security::{Authority, DAY, Role};

struct Fixture {
    dir: std::path::PathBuf,
    _home: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("certs");
        Authority::create(&dir, "shop").unwrap();
        Fixture { dir, _home: home }
    }

    fn authority(&self) -> Authority {
        Authority::open(&self.dir).unwrap()
    }

    fn certify(&self, role: Role, name: &str) -> PemFilePaths {
        PemFilePaths::of_directory(
            &self.authority().certify(role, name, DAY * 10).unwrap().directory,
        )
    }

    fn revoke(&self, whose: &str) -> usize {
        self.authority().revoke(&CertificateSubject::find(&self.dir, whose).unwrap()).unwrap()
    }
}

fn chain(files: &PemFilePaths) -> Vec<CertificateDer<'static>> {
    crate::security::pem::certificates(&files.cert).unwrap()
}

fn in_days(days: u32) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + DAY * days)
}

#[test]
fn expiry_ends_the_connections_of_administrators_only() {
    let all = Fixture::new();
    let keys = all.certify(Role::Node, "n1").load().unwrap();
    let (n2, ann) =
        (chain(&all.certify(Role::Node, "n2")), chain(&all.certify(Role::Admin, "ann")));
    for (days, ends) in [(9, false), (11, true)] {
        assert_eq!(check_peer_certificate(&keys, &n2, true, in_days(days)), Ok(()));
        let judged = check_peer_certificate(&keys, &ann, false, in_days(days));
        assert_eq!(judged.is_err(), ends, "{judged:?}");
    }
}

#[test]
fn every_certificate_of_a_revoked_name_is_refused_and_a_new_one_is_not() {
    let all = Fixture::new();
    let n1 = ReloadableTlsCredentials::open(all.certify(Role::Node, "n1")).unwrap();
    let renewed = chain(&all.certify(Role::Node, "n2"));
    let present = chain(&all.certify(Role::Node, "n2"));
    // An administrator with the same name keeps his certificate.
    let admin = chain(&all.certify(Role::Admin, "n2"));
    let of_file = all.dir.join("node-n2");
    assert_eq!(all.revoke(of_file.to_str().unwrap()), 1);
    n1.reload().unwrap();
    let judge = |shown: &[CertificateDer<'_>]| {
        check_peer_certificate(&n1.get(), shown, true, UnixTime::now())
    };
    let revoked = Err(Error::InvalidCertificate(rustls::CertificateError::Revoked));
    assert_eq!((judge(&renewed), judge(&present)), (Ok(()), revoked.clone()), "a file is one");

    fs::remove_dir_all(all.dir.join("admin-n2")).unwrap();
    assert_eq!(all.revoke("n2"), 1, "the other one");
    assert_eq!(all.revoke("n2"), 0);
    let new = chain(&all.certify(Role::Node, "n2"));
    n1.reload().unwrap();
    let judge = |shown: &[CertificateDer<'_>]| {
        check_peer_certificate(&n1.get(), shown, true, UnixTime::now())
    };
    assert_eq!((judge(&renewed), judge(&present)), (revoked.clone(), revoked));
    assert_eq!((judge(&new), judge(&admin)), (Ok(()), Ok(())));
}

/// Other nodes refuse it, but it must know whom it may trust itself.
#[test]
fn a_revoked_node_reads_the_other_files() {
    let all = Fixture::new();
    let n1 = ReloadableTlsCredentials::open(all.certify(Role::Node, "n1")).unwrap();
    all.revoke("n1");
    assert!(n1.reload().unwrap().is_revoked);
    let error = n1.files().load().unwrap_err().to_string();
    assert!(error.contains("this certificate was revoked"), "a start refuses it: {error}");
    all.certify(Role::Node, "n1");
    assert!(!n1.reload().unwrap().is_revoked);
}

#[test]
fn an_invalid_revocation_list_is_named() {
    let all = Fixture::new();
    let files = all.certify(Role::Node, "n1");
    for text in ["", "no PEM", "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"] {
        fs::write(files.lists(), text).unwrap();
        let error = files.load().unwrap_err().to_string();
        assert!(error.contains("node-n1/crl.pem: "), "{error}");
    }
}

#[test]
fn an_authority_revokes_only_its_own_certificates() {
    let (ours, theirs) = (Fixture::new(), Fixture::new());
    let other = theirs.certify(Role::Node, "n1").cert;
    let owner = CertificateSubject::find(&ours.dir, other.to_str().unwrap()).unwrap();
    let error = ours.authority().revoke(&owner).unwrap_err().to_string();
    assert!(error.contains("this certificate was issued by CN=shop authority"), "{error}");
    for name in ["n1", "no/such/file"] {
        assert!(
            CertificateSubject::find(&ours.dir, name)
                .is_err_and(|why| why.to_string().contains("no file"))
        );
    }
}

#[test]
fn names_that_no_certificate_can_have_are_refused_at_once() {
    let home = tempfile::tempdir().unwrap();
    for name in ["", "my shop", "shop/eu", "café"] {
        let error = Authority::create(&home.path().join("certs"), name).unwrap_err().to_string();
        assert!(error.contains("cannot be the name of a cluster in a certificate"), "{error}");
    }
    assert!(!home.path().join("certs").exists());
}
