//! A greeting on the peer port together with the certificate that came with it: one line with the certificate's name,
//! and then a hello. Nobody may be accepted as somebody whom the certificate does not name.

use std::sync::LazyLock;

use packmaster_proto::control::{Hello, Lane, Member};
use packmaster_server::config::{Config, EXAMPLE};
use packmaster_server::node::peers::address_book::AddressBook;
use packmaster_server::node::peers::hello::PeerKind;
use prost::Message;

use super::seeds::Seed;
use super::{certificate, frames};

static CONFIG: LazyLock<Config> =
    LazyLock::new(|| Config::parse(EXAMPLE, "example", &[]).expect("the example"));

pub fn run(bytes: &[u8]) {
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return };
    let Some(shown) = certificate::read(&certificate::with_names(&bytes[..end])) else { return };
    let Ok(hello) = Hello::decode(&bytes[end + 1..]) else { return };
    let (me, book) = (frames::first_node(&CONFIG), AddressBook::new(&CONFIG));
    let uri = String::from_utf8_lossy(&bytes[..end]);
    let is_administrator = |role| uri.starts_with(&format!("spiffe://shop/{role}/"));
    let judged = me.admit(&hello, &book).and_then(|visitor| {
        let belongs = match &visitor {
            PeerKind::Admin => ["viewer", "operator", "admin"].into_iter().any(is_administrator),
            PeerKind::Proxy => uri.starts_with("spiffe://shop/proxy/"),
            PeerKind::Peer { .. } => uri == format!("spiffe://shop/node/n{}", hello.node),
            PeerKind::Newcomer(it) => uri == format!("spiffe://shop/node/{}", it.name),
        };
        let certified = me.certify(&visitor, &shown, &book);
        assert_eq!(certified.is_ok(), belongs, "{uri} as {visitor:?}");
        certified
    });
    if let Err(why) = judged {
        assert!(!why.to_string().contains(char::is_control), "for the log: {why:?}");
    }
}

pub(super) fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for (node, name) in [(0, ""), (2, "n2"), (8, "n2\n\x1b[2J"), (9, "n9")] {
        let member =
            Some(Member { id: node, name: name.into(), peer: "h:1".into(), ..Member::default() });
        let hello = Hello { node, member, ..frames::first_node(&CONFIG).hello(Lane::Control) };
        for owner in
            ["shop/node/n2", "shop/node/n9", "shop/viewer/n2", "shop/client/n2", "other/admin/n2"]
        {
            let input = [format!("spiffe://{owner}\n").into_bytes(), hello.encode_to_vec()];
            seeds.push((format!("{}-as-{node}", owner.replace('/', "-")), input.concat()));
        }
    }
    seeds
}
