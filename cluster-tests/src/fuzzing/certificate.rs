//! Whom a certificate names. The input is tried as a whole certificate, and as the list of its names: one in each line,
//! a host name if it begins with `dns:`, and otherwise a URI. A reader of a few lines says whom such a list names.

use packmaster_server::security::Identity;

use super::seeds::Seed;

pub fn run(bytes: &[u8]) {
    read(bytes);
    let found = read(&with_names(bytes));
    let found = found.map(|it| [it.cluster, it.role.name().to_owned(), it.name]);
    match str::from_utf8(bytes) {
        Ok(names) => assert_eq!(found, named(names)),
        // An unreadable name may make the whole list unreadable.
        Err(_) => {
            let readable: Vec<_> = lines(bytes).filter_map(|it| str::from_utf8(it).ok()).collect();
            assert!(found.is_none() || found == named(&readable.join("\n")), "{found:?}");
        }
    }
}

pub(super) fn read(certificate: &[u8]) -> Option<Identity> {
    let read = Identity::of(&certificate.into());
    let logged = read.as_ref().map_or_else(ToString::to_string, ToString::to_string);
    assert!(!logged.contains(char::is_control), "{logged:?}");
    read.ok()
}

/// Cluster, role and name, by the rules in deploy/guides/security.md.
fn named(names: &str) -> Option<[String; 3]> {
    let uris: Vec<_> = names.split('\n').filter(|it| it.starts_with("spiffe://")).collect();
    let [uri] = uris[..] else { return None };
    let [_, _, cluster, role, name] = uri.split('/').collect::<Vec<_>>()[..] else { return None };
    let fits = |byte| matches!(byte, b'a'..=b'z' | b'@'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.');
    let is_name = |it: &str| !it.is_empty() && it.len() <= 64 && it.bytes().all(fits);
    let is_role = ["node", "proxy", "client", "viewer", "operator", "admin"].contains(&role);
    (is_name(cluster) && is_role && is_name(name)).then(|| [cluster, role, name].map(String::from))
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split(|byte| *byte == b'\n')
}

/// The shortest certificate (RFC 5280, 4.1) with these names. Libraries would refuse to write most of them. Key and
/// signature are empty, since rustls checks those before any name is read.
pub(super) fn with_names(names: &[u8]) -> Vec<u8> {
    let sequence = |parts: &[&[u8]]| der(0x30, &parts.concat());
    let name = |line: &[u8]| line.strip_prefix(b"dns:").map_or(der(0x86, line), |it| der(0x82, it));
    let names: Vec<u8> = lines(names).flat_map(name).collect();
    let extension = sequence(&[&der(6, &[0x55, 0x1d, 0x11]), &der(4, &sequence(&[&names]))]);
    let (version, serial) = (der(0xa0, &der(2, &[2])), der(2, &[1]));
    let (ed25519, nobody, no_bits) =
        (sequence(&[&der(6, &[0x2b, 0x65, 0x70])]), sequence(&[]), der(3, &[0]));
    let time = der(0x17, b"260101000000Z");
    let (validity, key) = (sequence(&[&time, &time]), sequence(&[&ed25519, &no_bits]));
    let extensions = der(0xa3, &sequence(&[&extension]));
    let signed =
        sequence(&[&version, &serial, &ed25519, &nobody, &validity, &nobody, &key, &extensions]);
    sequence(&[&signed, &ed25519, &no_bits])
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let len: Vec<u8> = content.len().to_be_bytes().into_iter().skip_while(|it| *it == 0).collect();
    match content.len() {
        short @ ..128 => [&[tag, short as u8], content].concat(),
        _ => [&[tag, 0x80 | len.len() as u8], &len[..], content].concat(),
    }
}

pub(super) fn seeds() -> Vec<Seed> {
    let lists = [
        ("node", "spiffe://shop/node/n1"),
        ("client", "spiffe://shop/client/web@app1"),
        ("with-others", "dns:db1\nspiffe://shop/viewer/ann\nhttps://shop/admin/ann"),
        ("two-names", "spiffe://shop/viewer/ann\nspiffe://shop/admin/\x1b[2J"),
        ("as-host", "dns:spiffe://shop/node/n1"),
        ("authority", "spiffe://shop"),
        ("zero-byte", "spiffe://shop/node/n1\0.evil"),
        ("dots", "spiffe://shop/viewer/../admin/ann"),
        ("escaped", "spiffe://shop/node/n%31"),
    ];
    let whole = ("whole".into(), with_names(lists[2].1.as_bytes()));
    lists.into_iter().map(|(name, list)| (name.into(), list.into())).chain([whole]).collect()
}
