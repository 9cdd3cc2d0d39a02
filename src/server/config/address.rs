//! The addresses on which a node listens for Durus clients.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// Longest name of a Unix socket in bytes. The address has one more byte: the zero at the end of a path, or the one
/// that marks an abstract name.
const UNIX_NAME_BYTES_MAX: usize = 107;
const TCP_FORM: &str = "HOST:PORT, such as 10.0.0.1:2972 or [fd00::1]:2972";

/// An address for Durus clients.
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
    #[error("{0:?} is not {TCP_FORM}")]
    NotTcp(String),
    #[error(
        "{0:?} is not {TCP_FORM}, nor the path of a Unix socket (/run/durus.sock), nor the name of an abstract one \
         (@durus)"
    )]
    UnknownForm(String),
    #[error(
        "{0:?} cannot be a Unix socket: its name must be 1 to {UNIX_NAME_BYTES_MAX} bytes without a zero"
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
                check_tcp(text).map_err(|_| AddressError::UnknownForm(text.to_owned()))?;
                return Ok(DurusAddress::Tcp(text.to_string()));
            }
        };
        if name.is_empty() || name.len() > UNIX_NAME_BYTES_MAX || name.contains('\0') {
            return Err(AddressError::UnixName(text.to_owned()));
        }
        Ok(match text.starts_with('@') {
            true => DurusAddress::Abstract(name.to_string()),
            false => DurusAddress::Path(PathBuf::from(name)),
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
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let host = match inner {
        Some(inner) => Some(inner),
        // An IPv6 address without brackets is ambiguous.
        None => Some(host).filter(|host| !host.contains([':', '[', ']'])),
    };
    host.filter(|host| !host.is_empty()).map(|host| (host, port))
}

pub(super) fn check_tcp(address: &str) -> Result<(), AddressError> {
    match host_and_port(address) {
        Some(_) => Ok(()),
        None => Err(AddressError::NotTcp(address.to_owned())),
    }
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
}
