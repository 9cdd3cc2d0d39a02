use packmaster_core::admin::model::Status;
use packmaster_core::admin::{status, testing};
use packmaster_proto::entry::{Invite, Redeem, Role, Token};
use tempfile::TempDir;

use super::home::EnrolmentDirectory;
use super::issuer::{Issuer, create_ca_and_first_cert};
use super::ledger::{EnrolmentLedger, Invitation, OPEN_INVITATIONS_MAX, sha256_hex};
use super::{address, token};
use crate::security::issuing::{CertificateFields, TrustBundle, ensure_key_pair};
use crate::security::{self, Authority, DAY};

fn founded() -> (TempDir, EnrolmentDirectory, Issuer, Status) {
    let dir = tempfile::tempdir().unwrap();
    let home = EnrolmentDirectory::new(&dir.path().join("n1")).unwrap();
    create_ca_and_first_cert(&home, "shop", "n1").unwrap();
    (dir, home.clone(), Issuer::new(home), status::status(&testing::view(1)))
}

fn invite(issuer: &Issuer, role: Role, status: &Status) -> (String, Token) {
    let invite = Invite { role: role.into(), valid_s: 60, ..Invite::default() };
    let text = issuer.invite(&invite, "ann", "db1:3972", status).unwrap().token;
    (text.clone(), token::decode(&text).unwrap())
}

fn redeem(issuer: &Issuer, token: &Token, key: Vec<u8>) -> Result<CertificateFields, String> {
    let reply = issuer.redeem(&Redeem {
        secret: token.secret.clone(),
        public_key: key.into(),
        ..Redeem::default()
    });
    Ok(CertificateFields::parse(&reply.map_err(|error| error.to_string())?.certificate).unwrap())
}

#[test]
fn a_token_is_read_as_people_paste_it_and_never_quoted() {
    let (_dir, _, issuer, status) = founded();
    let (text, token) = invite(&issuer, Role::Voter, &status);
    assert_eq!((&*token.name, &*token.issuer), ("n3", "n1"));
    let (head, tail) = text.split_at(70);
    for pasted in [
        format!("packmaster join {text}  # db2\n"),
        format!("\u{feff}“{text}”\r\n"),
        format!("{head} \\\n  {tail}"),
    ] {
        assert_eq!(token::decode(&pasted).unwrap(), token, "{pasted}");
    }
    for broken in [head, tail, &text[..text.len() - 2], &format!("{head}0{tail}")] {
        let why = token::read(broken).unwrap_err().to_string();
        assert!(why.contains("token") && !why.contains(&broken[8..24]), "{why}");
    }
    let leads_out = Token { name: "../n3".into(), ..token };
    assert!(token::decode(&token::encode(&leads_out)).is_err());
}

#[test]
fn an_invitation_works_for_one_key_until_it_expires_or_is_withdrawn() {
    let mut ledger = EnrolmentLedger::default();
    let invitation = |name: &str| Invitation {
        name: name.into(),
        secret_hash: sha256_hex(name.as_bytes()),
        expires_at_s: 100,
        ..Invitation::default()
    };
    ["a", "b", "c"].iter().for_each(|name| ledger.add_invitation(invitation(name), 0).unwrap());
    assert!(ledger.add_invitation(invitation("a"), 0).is_err());
    ledger.invitations[2].is_withdrawn = true;
    let mut outcome = |secret: &[u8], key: &[u8], now_s| {
        ledger.redeem(secret, key, now_s).map_or_else(|why| why.to_string(), |used| used.name)
    };
    assert_eq!(outcome(b"a", b"key", 99), "a");
    assert_eq!(outcome(b"a", b"key", 500), "a");
    assert!(outcome(b"a", b"other", 99).contains("was used already"));
    assert!(outcome(b"b", b"key", 100).contains("expired at 1970-01-01T00:01:40"));
    assert!(outcome(b"c", b"key", 0).contains("was withdrawn"));
    assert!(outcome(b"d", b"key", 0).contains("is not known"));
    let added =
        (0..1000).take_while(|nth| ledger.add_invitation(invitation(&nth.to_string()), 0).is_ok());
    assert_eq!(added.count(), OPEN_INVITATIONS_MAX - 1);
}

#[test]
fn a_key_that_cannot_be_read_does_not_use_the_invitation_up() {
    let (dir, home, issuer, status) = founded();
    let (text, token) = invite(&issuer, Role::Proxy, &status);
    assert!(redeem(&issuer, &token, b"no key".to_vec()).is_err());
    let issued = redeem(&issuer, &token, ensure_key_pair(dir.path()).unwrap()).unwrap();
    assert_eq!(issued.identity.to_string(), "proxy proxy1 of cluster shop");
    let stored = std::fs::read_to_string(home.tls().join("ledger.json")).unwrap();
    assert!(
        !stored.contains(&text) && !stored.contains(&data_encoding::HEXLOWER.encode(&token.secret))
    );
}

#[test]
fn only_members_and_those_who_were_invited_renew() {
    let (_dir, home, issuer, status) = founded();
    let authority = Authority::open(&home.authority()).unwrap();
    let renewed = |role, name| {
        let made = authority.certify(role, name, DAY).unwrap();
        let old = CertificateFields::read(&made.directory.join("cert.pem")).unwrap();
        let new = CertificateFields::parse(
            &issuer.answer_refresh(&old, "", &status).unwrap().certificate,
        )
        .ok()?;
        Some(new.serial_hex == old.serial_hex && !new.is_due_for_renewal())
    };
    assert_eq!(renewed(security::Role::Node, "n2"), Some(true));
    assert_eq!(renewed(security::Role::Node, "n9"), None);
    assert_eq!(renewed(security::Role::Admin, "ann"), None);
}

#[test]
fn a_removed_member_is_revoked_but_not_by_an_earlier_state() {
    let (dir, home, mut issuer, mut status) = founded();
    status.decisions = 10;
    status.nodes[1].name = "n7".into();
    let (_, token) = invite(&issuer, Role::Voter, &status);
    let issued = redeem(&issuer, &token, ensure_key_pair(dir.path()).unwrap()).unwrap();
    assert!(issuer.pending_admission_role(&issued).unwrap().is_some());
    status.nodes[1].name.clone_from(&token.name);
    issuer.record_admission(&issued, &status).unwrap();
    status.nodes.pop();
    for (decisions, is_revoked) in [(9, false), (11, true)] {
        status.decisions = decisions;
        issuer.sync_ledger_and_ca(&status).unwrap();
        assert_eq!(TrustBundle::read(&home.authority()).unwrap().has_revoked(&issued), is_revoked);
    }
    assert!(issuer.pending_admission_role(&issued).unwrap().is_none());
    assert!(issuer.answer_refresh(&issued, "", &status).is_err());
    assert!(
        redeem(&issuer, &token, ensure_key_pair(dir.path()).unwrap())
            .unwrap_err()
            .contains("was revoked")
    );
}

#[test]
fn a_holder_that_is_behind_takes_no_revocation_back() {
    let (_dir, home, ..) = founded();
    let (before, own) = (
        TrustBundle::read(&home.authority()).unwrap(),
        CertificateFields::read(&home.files().cert).unwrap(),
    );
    Authority::open(&home.authority())
        .unwrap()
        .revoke_hex_serials(std::slice::from_ref(&own.serial_hex))
        .unwrap();
    let after = TrustBundle::read(&home.authority()).unwrap();
    assert!(!before.has_revoked(&own));
    assert!(
        before.clone().updated_from_issuer(after.clone()).has_revoked(&own)
            && after.updated_from_issuer(before).has_revoked(&own)
    );
}

#[test]
fn an_advertised_host_is_a_name_or_an_address() {
    for (given, host) in [
        ("db1.example.com", "db1.example.com"),
        (" 10.0.0.1 ", "10.0.0.1"),
        ("[fd00::1]", "fd00::1"),
    ] {
        assert_eq!(address::parse_advertised_host(given).unwrap(), host);
    }
    for given in ["0.0.0.0", "::", "db1:3972", "-oProxyCommand", "a b", ""] {
        assert!(address::parse_advertised_host(given).is_err(), "{given}");
    }
}

#[test]
fn the_certificate_of_an_old_disk_is_revoked_only_on_the_word_of_the_new_disk() {
    let mut ledger = EnrolmentLedger::default();
    // The revocations after a status in which n2 has `disk`, and has reported `serial` from `reporter`.
    let mut revoked_after = |decisions, disk: &str, reporter: &str, serial: &str| {
        let mut status = status::status(&testing::view(1));
        status.decisions = decisions;
        status.nodes[1].disk_id = Some(disk.to_owned());
        let certificate = serde_json::json!({
            "expires_seconds": 0, "days_left": 0, "file": "", "serial": serial, "disk_id": reporter
        });
        status.nodes[1].certificate = serde_json::from_value(certificate).unwrap();
        ledger.update_from_status(&status, 0);
        Vec::from_iter(ledger.revoked_serials.iter().cloned()).join(" ")
    };
    assert_eq!(revoked_after(1, "first", "first", "01"), "");
    assert_eq!(revoked_after(2, "second", "second", "01"), "", "the new disk uses the certificate");
    assert_eq!(revoked_after(2, "second", "third", "02"), "", "the state is behind the heartbeats");
    assert_eq!(
        revoked_after(3, "third", "second", "01"),
        "",
        "the last heartbeat is from the old disk"
    );
    assert_eq!(revoked_after(3, "third", "third", "02"), "01");
    assert_eq!(revoked_after(1, "first", "first", "01"), "01", "the log is being replayed");
}
