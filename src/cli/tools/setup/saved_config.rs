//! What the options of `serve` change in the configuration of a node that exists, and the ports that it chooses.

use anyhow::Result;
use packmaster_server::config::single::{format_tcp_address, socket_address};
use packmaster_server::config::{DURUS_PORT, OneOrMore, RawConfig, RawMember, host_and_port};
use packmaster_server::enrolment::address::{
    HTTP_PLUS, LOOPBACK, PEER_PORT_OFFSET, format_host_port,
};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::options::{ClientOptions, GivenOptions};

use super::addresses::AddressOptions;

/// How many ports are tried in place of a default one that is taken.
const FALLBACK_PORT_COUNT: u16 = 20;

/// Applies `options`. `named` has every option that the node was ever given.
pub(super) fn apply(
    home: &EnrolmentDirectory,
    options: &GivenOptions,
    named: &GivenOptions,
    is_running: bool,
) -> Result<RawConfig> {
    let mut raw = home.read_node()?;
    let before = raw.member.first().cloned().unwrap_or_default();
    options.clients.iter().try_for_each(|clients| set_client_addresses(&mut raw, clients))?;
    if options.owner.is_some() || options.group.is_some() || options.umask.is_some() {
        let unix = raw.listen.unix.get_or_insert_default();
        unix.owner = options.owner.clone().or(unix.owner.take());
        unix.group = options.group.clone().or(unix.group.take());
        unix.umask = options.umask.clone().or(unix.umask.take());
    }
    raw.limits.allow_quit = options.allow_quit.or(raw.limits.allow_quit);
    raw.log.level = options.log_level.clone().or(raw.log.level);
    raw.log.file = options.log_file.clone().or(raw.log.file);
    let is_private = home.metadata()?.is_private;
    if is_private && let Some(member) = raw.member.first_mut() {
        let port = options.clients.as_ref().and_then(|clients| clients.port);
        for (option, address, listen, offset) in [
            (&options.peer, &mut member.peer, &mut raw.listen.peer, PEER_PORT_OFFSET),
            (&options.http, &mut member.http, &mut raw.listen.http, HTTP_PLUS),
        ] {
            if let Some(given) = option {
                (*address, *listen) = (given.clone(), None);
            } else if let Some(port) = port.filter(|_| member.durus != before.durus) {
                *address = format_host_port(LOOPBACK, port.saturating_add(offset));
            }
        }
        choose_peer_and_http_ports(member, named, is_running.then_some(&before));
    }
    // Once other nodes know the peer address, only these options change it.
    if options.advertise.is_some() || !is_private {
        AddressOptions::of(options).apply_to_config(&mut raw)?;
    }
    Ok(raw)
}

fn set_client_addresses(raw: &mut RawConfig, clients: &ClientOptions) -> Result<()> {
    let listed = raw.listen.durus.as_ref().and_then(|all| all.0.first());
    let present = listed.or(raw.member.first().map(|member| &member.durus));
    let (host, port) = present.and_then(|it| host_and_port(it)).unwrap_or((LOOPBACK, DURUS_PORT));
    let mut addresses: Vec<String> =
        clients.addresses.iter().map(|given| socket_address(given)).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        let host = clients.host.as_deref().unwrap_or(host);
        addresses.push(format_tcp_address(host, clients.port.unwrap_or(port)));
    }
    raw.member.iter_mut().for_each(|member| member.durus.clone_from(&addresses[0]));
    // The same options leave the configuration as it is, so that a start on a full disk need not write it.
    let is_implied =
        raw.listen.durus.is_none() && raw.listener.is_empty() && !raw.member.is_empty();
    if !is_implied || addresses.len() > 1 {
        raw.listen.durus = Some(OneOrMore(addresses));
    }
    Ok(())
}

/// Moves the ports for `ctl` and the status pages on to free ones, since another server on this host may have them.
/// Ports that an option has `named` stay, and so do those of the node that is `running`.
pub(super) fn choose_peer_and_http_ports(
    member: &mut RawMember,
    named: &GivenOptions,
    running: Option<&RawMember>,
) {
    for (option, wanted, own) in [
        (&named.peer, &mut member.peer, running.map(|it| &it.peer)),
        (&named.http, &mut member.http, running.map(|it| &it.http)),
    ] {
        let Some((LOOPBACK, first)) = host_and_port(wanted).filter(|_| option.is_none()) else {
            continue;
        };
        let mut all = (first..first.saturating_add(FALLBACK_PORT_COUNT))
            .map(|port| format_host_port(LOOPBACK, port));
        let is_free =
            |address: &String| Some(address) == own || std::net::TcpListener::bind(address).is_ok();
        if let Some(free) = all.find(is_free) {
            *wanted = free;
        }
    }
}
