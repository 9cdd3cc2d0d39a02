//! The networks and addresses that may connect to a port.

use std::net::IpAddr;

use ipnet::IpNet;

use super::check::bad_key;
use super::{ConfigError, OneOrMore, RawAllow};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AllowedNetworksByPort {
    pub durus: Networks,
    pub peer: Networks,
    pub http: Networks,
}

/// A list of allowed networks. None allows every address.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Networks(Option<Vec<IpNet>>);

impl Networks {
    /// Whether `address` is allowed. An IPv4 address counts as IPv4 even if it came through an IPv6 socket.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.as_ref().is_none_or(|all| all.iter().any(|network| network.contains(&address)))
    }

    /// Whether there is no list, so that every address is allowed.
    pub(crate) fn is_everybody(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the list has just these networks, in this order.
    pub(crate) fn is_exactly(&self, networks: &[&str]) -> bool {
        self.0
            .as_ref()
            .is_some_and(|all| all.iter().map(IpNet::to_string).eq(networks.iter().copied()))
    }

    pub(super) fn from_config(key: &str, given: Option<OneOrMore>) -> Result<Self, ConfigError> {
        let Some(OneOrMore(given)) = given else { return Ok(Networks(None)) };
        if given.is_empty() {
            let why = "is an empty list, so nobody could connect: remove it to allow everybody";
            return Err(bad_key(key, why));
        }
        Networks::parse_list(key, &given)
    }

    pub(super) fn parse_list(key: &str, given: &[String]) -> Result<Networks, ConfigError> {
        let network = |text: &String| {
            let alone = text.parse().map(|address: IpAddr| IpNet::from(address));
            alone.or_else(|_| text.parse()).map_err(|_| {
                bad_key(key, format!(
                    "{text:?} is neither an address such as 10.0.0.7 nor a network such as 10.0.0.0/24"
                ))
            })
        };
        given.iter().map(network).collect::<Result<_, _>>().map(|all| Networks(Some(all)))
    }
}

impl AllowedNetworksByPort {
    pub(super) fn check(raw: RawAllow) -> Result<AllowedNetworksByPort, ConfigError> {
        Ok(AllowedNetworksByPort {
            durus: Networks::from_config("listen.allow.durus", raw.durus)?,
            peer: Networks::from_config("listen.allow.peer", raw.peer)?,
            http: Networks::from_config("listen.allow.http", raw.http)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named() {
        for (given, wanted) in [
            (vec!["10.0.0.0/33"], "listen.allow.http: \"10.0.0.0/33\" is neither"),
            (vec!["10.0.0.1", "db1"], "\"db1\" is neither"),
            (vec![], "remove it to allow everybody"),
        ] {
            let http = Some(OneOrMore(given.into_iter().map(str::to_owned).collect()));
            let error =
                AllowedNetworksByPort::check(RawAllow { http, ..RawAllow::default() }).unwrap_err();
            assert!(error.to_string().contains(wanted), "{error}");
        }
    }
}
