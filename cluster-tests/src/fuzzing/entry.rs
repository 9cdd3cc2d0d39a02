//! The port of entry, before a caller has a certificate. The input is tried as a token, as the message in one, as a
//! request, and as the public key of somebody who has the right secret.

use std::cell::RefCell;

use packmaster_core::admin::status;
use packmaster_core::admin::testing;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Admit, Invite, Redeem, Refresh, Request, Token};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::issuer::{Issuer, VALID_S_MAX, create_ca_and_first_cert};
use packmaster_server::enrolment::token;
use prost::Message;
use tempfile::TempDir;

use super::seeds::Seed;

/// A node with one open invitation.
struct Inviting {
    issuer: Issuer,
    token: Token,
    _dir: TempDir,
}

thread_local! {
    static NODE: RefCell<Option<Inviting>> = const { RefCell::new(None) };
}

fn inviting() -> Inviting {
    let dir = tempfile::tempdir().expect("create a directory");
    let home = EnrolmentDirectory::new(dir.path()).expect("it is a path");
    create_ca_and_first_cert(&home, "shop", "n1").expect("make an authority");
    let (issuer, invite) =
        (Issuer::new(home), Invite { valid_s: VALID_S_MAX, ..Invite::default() });
    let invited = issuer.invite(&invite, "ann", "db1:3972", &status::status(&testing::view(1)));
    Inviting {
        token: token::decode(&invited.expect("invite").token).expect("a token"),
        issuer,
        _dir: dir,
    }
}

pub fn run(bytes: &[u8]) {
    let wrapped = Token::decode(bytes).map_or_default(|token| token::encode(&token));
    for token in [&String::from_utf8_lossy(bytes), &*wrapped].into_iter().flat_map(token::decode) {
        for name in [&token.cluster, &token.issuer, &token.name] {
            assert!(
                !name.is_empty()
                    && !name.starts_with(['.', '-'])
                    && !name.contains(|c: char| c == '/' || !c.is_ascii_graphic()),
                "{name:?}"
            );
        }
        assert_eq!(token::decode(&token::encode(&token)).ok(), Some(token));
    }
    let node = NODE.take().unwrap_or_else(inviting);
    if let Ok(Request { kind: Some(Kind::Redeem(redeem)) }) = Request::decode(bytes) {
        let why = node.issuer.redeem(&redeem).expect_err("no input has the secret").to_string();
        assert!(why.contains("is not known"), "{why}");
    }
    let is_used = node
        .issuer
        .redeem(&Redeem {
            secret: node.token.secret.clone(),
            public_key: bytes.to_vec().into(),
            ..Redeem::default()
        })
        .is_ok();
    assert_eq!(
        node.issuer.list().expect("list the invitations")[0].state,
        if is_used { "used" } else { "open" }
    );
    NODE.set((!is_used).then_some(node));
}

pub(super) fn seeds() -> Vec<Seed> {
    let token = Token {
        cluster: "shop".into(),
        authority: vec![1; 32].into(),
        issuer: "n1".into(),
        addresses: vec!["db1:3972".into()],
        name: "n2".into(),
        secret: vec![2; 16].into(),
        ..Token::default()
    };
    // SubjectPublicKeyInfo of Ed25519 (RFC 8410, 4).
    let key = [&[0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0][..], &[9; 32]].concat();
    let request = |kind| Request { kind: Some(kind) }.encode_to_vec();
    let text = token::encode(&token);
    let seeds = [
        ("line", format!("packmaster join {text}\r\n").into_bytes()),
        ("broken-line", format!("{}\n{}", &text[..40], &text[40..]).into_bytes()),
        ("message", token.encode_to_vec()),
        ("path", Token { name: "../n2".into(), ..token.clone() }.encode_to_vec()),
        (
            "redeem",
            request(Kind::Redeem(Redeem {
                secret: token.secret,
                public_key: key.clone().into(),
                ..Redeem::default()
            })),
        ),
        ("no-secret", request(Kind::Redeem(Redeem::default()))),
        ("refresh", request(Kind::Refresh(Refresh::default()))),
        ("admit", request(Kind::Admit(Admit {}))),
        ("short-key", key[..30].to_vec()),
        ("key", key),
    ];
    seeds.into_iter().map(|(name, bytes)| (name.into(), bytes)).collect()
}
