//! A configuration with `join` describes only its own node, which learns the members from the cluster.

use std::net::IpAddr;

use packmaster_core::control::Role;

use super::check::{bad_key, check_address};
use super::{ConfigError, RawConfig, RawMember, host_and_port};

/// The list of members; with `join`, this node alone, at the addresses that it listens on.
pub(super) fn configured_members(raw: &RawConfig) -> Result<Vec<RawMember>, ConfigError> {
    let Some(join) = &raw.join else {
        if raw.role.is_some() {
            let why = "is used only with `join`: put it into this node's [[member]]";
            return Err(bad_key("role", why));
        }
        if raw.advertise.is_some() {
            let why = "is used only with `join`: the list of members has this node's addresses";
            return Err(bad_key("advertise", why));
        }
        return Ok(raw.member.clone());
    };
    if !raw.member.is_empty() {
        let why = "replaces the list of members: remove `join`, or all [[member]] tables";
        return Err(bad_key("join", why));
    }
    join.iter().try_for_each(|address| check_address("join", address))?;
    if let Some(role) = raw.role.as_ref().filter(|role| Role::from_name(role).is_none()) {
        return Err(bad_key("role", format!("{role:?} is not one of voter, learner and witness")));
    }
    let own = |key: &str, listens: Option<&String>| {
        let why = "is missing: with `join`, name the addresses in [listen]";
        let listens = listens.ok_or_else(|| bad_key(key, why))?;
        advertised_address(listens, raw.advertise.as_deref()).ok_or_else(|| {
            let why = format!(
                "is missing: {key} is {listens}, so name the host at which others reach this node"
            );
            bad_key("advertise", why)
        })
    };
    let listen = &raw.listen;
    let durus = listen.durus.as_ref().and_then(|all| all.0.first());
    let durus = durus.or(raw.listener.first().map(|listener| &listener.address));
    Ok(vec![RawMember {
        id: 1,
        name: raw.node.clone(),
        durus: own("listen.durus", durus)?,
        peer: own("listen.peer", listen.peer.as_ref())?,
        http: own("listen.http", listen.http.as_ref())?,
        priority: 0,
        may_be_master: None,
        role: raw.role.clone(),
    }])
}

/// The address to advertise: `host` replaces `0.0.0.0` and `[::]` in `listens`. None if `host` is needed and missing.
pub fn advertised_address(listens: &str, host: Option<&str>) -> Option<String> {
    let is_any = |host: &str| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    match host_and_port(listens) {
        Some((any, port)) if is_any(any) => match host?.parse() {
            Ok(IpAddr::V6(ip)) => Some(format!("[{ip}]:{port}")),
            _ => Some(format!("{}:{port}", host?)),
        },
        _ => Some(listens.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, EXAMPLE};

    const JOINS: &str = "cluster = 'shop'\nnode = 'n4'\ndata = '/d'\njoin = ['db1:3972']\n\
        [listen]\ndurus = '127.0.0.1:2972'\npeer = '0.0.0.0:3972'\nhttp = '[::]:4972'";

    #[test]
    fn the_advertised_host_replaces_addresses_that_others_cannot_use() {
        let parse = |text, set: &str| Config::parse(text, "test", &[set.to_owned()]);
        let config = parse(JOINS, "advertise=fd00::4").unwrap();
        let me = config.me();
        assert_eq!(
            [&me.durus, &me.peer, &me.http],
            ["127.0.0.1:2972", "[fd00::4]:3972", "[fd00::4]:4972"]
        );
        for (text, set, says) in [
            (JOINS, "node=n5", "advertise: is missing: listen.peer"),
            (JOINS, "join=['db1:x']", "join: "),
            (EXAMPLE, "join=[]", "join: replaces the list"),
            (EXAMPLE, "advertise=db4", "advertise: is used only"),
        ] {
            let error = parse(text, set).unwrap_err().to_string();
            assert!(error.starts_with(says), "{error}");
        }
    }

    #[test]
    fn a_node_that_joins_may_name_its_role() {
        let parse = |text, role| {
            Config::parse(text, "test", &["advertise=db4".to_owned(), format!("role={role}")])
        };
        assert_eq!(parse(JOINS, "learner").unwrap().me().role, super::Role::Learner);
        let error = parse(JOINS, "slave").unwrap_err().to_string();
        assert!(error.starts_with("role: \"slave\" is not one of"), "{error}");
        let error = parse(EXAMPLE, "learner").unwrap_err().to_string();
        assert!(error.starts_with("role: is used only with `join`"), "{error}");
    }
}
