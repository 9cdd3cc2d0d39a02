//! The rules of Durus listeners (`[[listener]]`) and of the HTTP port (`[http]`).

use std::fmt::Display;

use packmaster_core::durus::{Limits, ListenerPolicy};

use super::check::{bad_key, parse_durus_address};
use super::{AllowedNetworksByPort, ConfigError, DurusAddress, Networks, RawHttp, RawListener};
use crate::security::PortFiles;

/// The pages that may be open to everybody, because they show no chains, hashes, addresses or history.
const PUBLIC_PATHS_ALLOWED: [&str; 5] = ["/health", "/ready", "/master", "/slave", "/metrics"];

/// An address for Durus clients with rules of its own.
#[derive(Clone, Debug, PartialEq)]
pub struct Listener {
    pub address: DurusAddress,
    pub allow: Networks,
    pub access: ListenerPolicy,
    /// The limit of clients on this listener. They count towards the node's limit as well.
    pub clients_max: Option<usize>,
    pub tls: Option<PortFiles>,
}

/// Who may read which pages.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpAccessRules {
    /// Paths for everybody who may connect. All others are for administrators.
    pub open: Vec<String>,
    /// Readers from these networks are administrators without a certificate.
    pub administrators: Networks,
    pub tls: Option<PortFiles>,
}

pub(super) fn check_listeners(
    raw: Vec<RawListener>,
    plain: &[DurusAddress],
    allow: &AllowedNetworksByPort,
    limits: &Limits,
) -> Result<Vec<Listener>, ConfigError> {
    let mut all: Vec<Listener> = Vec::new();
    for raw in raw {
        let key = |field: &str| format!("listener {:?}, {field}", raw.address);
        let address = parse_durus_address(&key("address"), &raw.address)?;
        if plain.contains(&address) || all.iter().any(|other| other.address == address) {
            let why =
                "listen.durus or another listener has the same address: remove one of the two";
            return Err(bad_key(key("address"), why));
        }
        if !matches!(address, DurusAddress::Tcp(_)) && (raw.tls.is_some() || raw.allow.is_some()) {
            let why =
                "a Unix socket has neither `tls` nor `allow`: remove them, and see [listen.unix]";
            return Err(bad_key(key("address"), why));
        }
        let allow = match raw.allow {
            None => allow.durus.clone(),
            given => Networks::from_config(&key("allow"), given)?,
        };
        let own = &raw.limits;
        let bytes = own.transaction_bytes_max.map(|size| size.0);
        let transaction_bytes_max =
            check_count(key("limits.transaction_bytes_max"), bytes, limits.transaction_bytes_max)?;
        let bulk_oids_max =
            check_count(key("limits.bulk_oids_max"), own.bulk_oids_max, limits.bulk_oids_max)?;
        let clients_max =
            check_count(key("limits.clients_max"), own.clients_max, limits.clients_max)?;
        let access =
            ListenerPolicy { read_only: raw.read_only, transaction_bytes_max, bulk_oids_max };
        all.push(Listener { address, allow, access, clients_max, tls: raw.tls });
    }
    Ok(all)
}

/// Checks a listener's limit, which may only be lower than or equal to the node's.
fn check_count<T>(key: String, given: Option<T>, node: T) -> Result<Option<T>, ConfigError>
where
    T: PartialOrd + Display + From<u8>,
{
    match given {
        Some(value) if value < T::from(1) || value > node => Err(bad_key(
            key,
            format!("{value} is out of range: 1 to {node}, the value in [limits]"),
        )),
        given => Ok(given),
    }
}

pub(super) fn check_http(raw: RawHttp) -> Result<HttpAccessRules, ConfigError> {
    let open = raw.open.unwrap_or_else(|| PUBLIC_PATHS_ALLOWED.map(String::from).into());
    if let Some(path) = open.iter().find(|path| !PUBLIC_PATHS_ALLOWED.contains(&path.as_str())) {
        let why = format!(
            "{path:?} is not one of {}. For the other pages, name their readers in http.administrators",
            PUBLIC_PATHS_ALLOWED.join(", ")
        );
        return Err(bad_key("http.open", why));
    }
    let administrators = match raw.administrators {
        Some(given) => given.0,
        None if raw.tls.as_ref().is_some_and(|tls| tls.ca.is_some()) => Vec::new(),
        None => vec!["127.0.0.1".into(), "::1".into()],
    };
    let administrators = Networks::parse_list("http.administrators", &administrators)?;
    Ok(HttpAccessRules { open, administrators, tls: raw.tls })
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, EXAMPLE};

    #[test]
    fn a_listener_replaces_the_default_address_and_inherits_the_list() {
        let text = EXAMPLE.replace("durus = \"127.0.0.1:2972\"", "");
        let set = ["listener=[{address='10.0.0.1:2973'}]", "listen.allow.durus=10.0.0.0/8"];
        let config = Config::parse(&text, "test", &set.map(String::from)).unwrap();
        assert_eq!(config.listen.durus, []);
        assert!(!config.listeners[0].allow.contains([11, 0, 0, 1].into()));
    }

    #[test]
    fn mistakes_are_named() {
        for (set, wanted) in [
            ("listener=[{address='127.0.0.1:2972'}]", "has the same address"),
            ("listener=[{address='@a', tls={cert='c', key='k'}}]", "a Unix socket has neither"),
            ("listener=[{address='h:1', tls={cert='c'}}]", "missing field `key`"),
            ("listener=[{address='h:1', allow='db1'}]", "listener \"h:1\", allow: \"db1\""),
            ("listener=[{address='h:1', limits={clients_max=5000}}]", "1 to 4096"),
            ("http.open=['/status']", "name their readers in http.administrators"),
        ] {
            let error = Config::parse(EXAMPLE, "test", &[set.into()]).unwrap_err().to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }
}
