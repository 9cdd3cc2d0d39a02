//! Addresses and lists of them, as people write them.

use std::fmt;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::str::FromStr;

/// Longest name of a Unix socket in bytes. The address has one more byte: the zero at the end of a path, or the leading
/// zero of an abstract name.
const UNIX_NAME_BYTES_MAX: usize = 107;
/// The default ports, for a host that is named without a port.
pub const DURUS_PORT: u16 = 2972;
pub const PEER_PORT: u16 = 3972;
pub const HTTP_PORT: u16 = 4972;

const TCP_FORMAT_HINT: &str = "HOST:PORT, such as 10.0.0.1:2972 or [fd00::1]:2972";

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DurusAddress {
    /// HOST:PORT. A numeric IPv6 host is in brackets.
    Tcp(String),
    /// A Unix socket in the file system.
    Path(PathBuf),
    /// An abstract Unix socket, which has a name but no file. It is written with an @ before the name.
    Abstract(String),
}

/// Why a text is not an address. Each variant has the text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("{0:?} is not {TCP_FORMAT_HINT}")]
    NotTcp(String),
    #[error(
        "{0:?} is not {TCP_FORMAT_HINT}, nor the path of a Unix socket (/run/durus.sock), nor the name of an abstract \
         one (@durus)"
    )]
    UnknownForm(String),
    #[error(
        "{0:?} cannot be a Unix socket: its name must be 1 to {UNIX_NAME_BYTES_MAX} bytes without control characters"
    )]
    UnixName(String),
}

impl FromStr for DurusAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<DurusAddress, AddressError> {
        let name = match text.strip_prefix('@') {
            Some(name) => name,
            None if text.starts_with('/') => text,
            None => {
                let address = with_port(text, DURUS_PORT);
                check_host_and_port(&address)
                    .map_err(|_| AddressError::UnknownForm(text.to_owned()))?;
                return Ok(DurusAddress::Tcp(address));
            }
        };
        if name.is_empty() || name.len() > UNIX_NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(AddressError::UnixName(text.to_owned()));
        }
        Ok(if text.starts_with('@') {
            DurusAddress::Abstract(name.to_string())
        } else {
            DurusAddress::Path(PathBuf::from(name))
        })
    }
}

impl fmt::Display for DurusAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DurusAddress::Tcp(address) => f.write_str(address),
            DurusAddress::Path(path) => write!(f, "{}", path.display()),
            DurusAddress::Abstract(name) => write!(f, "@{name}"),
        }
    }
}

/// Splits HOST:PORT. The host is returned without brackets.
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let port = port.parse().ok().filter(|port| *port > 0)?;
    let host = match host.strip_circumfix('[', ']') {
        Some(inner) => inner,
        // An IPv6 address without brackets is ambiguous.
        None if host.contains([':', '[', ']']) => return None,
        None => host,
    };
    let is_valid =
        !host.is_empty() && !host.contains(|c: char| c.is_control() || c.is_whitespace());
    is_valid.then_some((host, port))
}

/// Splits a list at commas or spaces. A socket's name may contain either, so it ends only at a comma followed by a
/// space.
pub fn split_list(text: &str) -> Vec<String> {
    let mut entries = Vec::new();
    let mut rest = text;
    let is_separator = |c: char| c == ',' || c.is_whitespace();
    loop {
        rest = rest.trim_matches(is_separator);
        if rest.is_empty() {
            return entries;
        }
        let end =
            if rest.starts_with(['/', '@']) { rest.find(", ") } else { rest.find(is_separator) };
        let (entry, after) = rest.split_at(end.unwrap_or(rest.len()));
        entries.push(entry.to_owned());
        rest = after;
    }
}

/// Adds `port` to a host without one. Anything else is returned as it is, to be checked by the caller.
pub fn with_port(text: &str, port: u16) -> String {
    let text = text.trim();
    let is_name = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        && text.contains(|c: char| !c.is_ascii_digit())
        && !text.ends_with(".sock");
    match text.trim_start_matches('[').trim_end_matches(']').parse::<Ipv6Addr>() {
        // Without brackets, the last group may be meant as a port.
        Ok(host) if text.starts_with('[') || host.segments()[7] < 0x100 => {
            format!("[{host}]:{port}")
        }
        _ if is_name => format!("{text}:{port}"),
        _ => text.to_owned(),
    }
}

/// The peer addresses in these lists, each with its port. Paths of sockets stay as they are.
pub fn peer_addresses(lists: &[String]) -> Vec<String> {
    let addresses = lists.iter().flat_map(|list| split_list(list));
    addresses.map(|address| with_port(&address, PEER_PORT)).collect()
}

pub(super) fn check_host_and_port(address: &str) -> Result<(), AddressError> {
    host_and_port(address).map(drop).ok_or_else(|| AddressError::NotTcp(address.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_written() {
        for text in ["10.0.0.1:2972", "[::]:2972", "db1.example:1", "/run/durus.sock", "@durus"] {
            assert_eq!(text.parse::<DurusAddress>().unwrap().to_string(), text);
        }
        assert_eq!("@a/b".parse(), Ok(DurusAddress::Abstract("a/b".into())));
        assert_eq!("/a@b".parse(), Ok(DurusAddress::Path("/a@b".into())));
        assert_eq!(host_and_port("[fe80::1]:7"), Some(("fe80::1", 7)));
        let long = format!("/{}", "x".repeat(UNIX_NAME_BYTES_MAX));
        for text in
            ["", "@", "::1:2972", "[::1]2972", "[]:1", ":2972", "h:0", "h:65536", "run/sock", &long]
        {
            text.parse::<DurusAddress>().unwrap_err();
        }
    }

    #[test]
    fn lists_may_have_spaces_a_trailing_comma_and_hosts_without_a_port() {
        let read = |text: &str| peer_addresses(&[text.to_owned()]);
        assert_eq!(read(" db1, db2:4000 10.0.0.3,\n"), ["db1:3972", "db2:4000", "10.0.0.3:3972"]);
        assert_eq!(read("::1,[fd00::2972]"), ["[::1]:3972", "[fd00::2972]:3972"]);
        assert_eq!(read("/my dir/a,b.sock, db1"), ["/my dir/a,b.sock", "db1:3972"]);
        assert!(read(" , ").is_empty());
        for unclear in ["3972", "fd00::1:3972", "durus.sock", "run/durus"] {
            assert_eq!(host_and_port(&read(unclear)[0]), None, "{unclear}");
        }
    }
}
