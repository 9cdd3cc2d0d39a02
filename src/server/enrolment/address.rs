//! Chooses the addresses and ports of a node or a proxy that has no configuration yet.

use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::ops::Range;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

use super::{Result, refuse};
use crate::config::DURUS_PORT;

pub const LOOPBACK: &str = "127.0.0.1";
/// Distances of a node's other ports from its port for clients.
pub const PEER_PORT_OFFSET: u16 = 1000;
pub const HTTP_PLUS: u16 = 2000;
/// The client ports that a node tries. A proxy that cannot have the usual port tries `PROXY_PORTS`.
pub const NODE_PORTS: Range<u16> = DURUS_PORT..2990;
pub const PROXY_PORTS: Range<u16> = 2990..2999;

/// The address at which other hosts most likely reach this one: that of the default route, or else of the first
/// interface.
pub(crate) fn guess_reachable_ip() -> Option<IpAddr> {
    // The address is reserved for documentation.
    let routed =
        own_ip_towards("192.0.2.1:9").filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
    routed.or_else(|| {
        let running = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING;
        let up = getifaddrs().ok()?.filter(|interface| interface.flags.contains(running));
        let all = up.filter_map(|interface| {
            let address = interface.address?;
            let v6 = address.as_sockaddr_in6().map(|v6| v6.ip());
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
            v4.or(v6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::from))
        });
        all.filter(|ip| !ip.is_loopback()).min_by_key(IpAddr::is_ipv6)
    })
}

/// The address from which this host connects to `address`. Connecting a UDP socket only looks up the route.
pub fn own_ip_towards(address: &str) -> Option<IpAddr> {
    address.to_socket_addrs().ok()?.find_map(|target| {
        let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(target).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// Whether two addresses of the form HOST:PORT are equal, or one is the name of the other. Two names are not
/// compared: in Kubernetes or Docker, a cached answer for one may have the address that the other has by now.
pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    let resolves_to = |name: &str, numeric: &str| {
        let Ok(wanted) = numeric.parse::<SocketAddr>() else { return false };
        name.to_socket_addrs().is_ok_and(|mut all| all.any(|address| address == wanted))
    };
    one.eq_ignore_ascii_case(other) || resolves_to(one, other) || resolves_to(other, one)
}

/// Formats a host and a port as HOST:PORT.
pub fn format_host_port(host: &str, port: u16) -> String {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let Ok(ip) = host.parse() else { return format!("{host}:{port}") };
    SocketAddr::new(ip, port).to_string()
}

/// Checks the value of `--advertise`, and returns it without brackets.
pub fn parse_advertised_host(text: &str) -> Result<String> {
    let host = text.trim().trim_start_matches('[').trim_end_matches(']');
    let is_name = |host: &str| {
        host.starts_with(|c: char| c.is_ascii_alphanumeric())
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => refuse(format!(
            "no other host can connect to {ip}: give an address or a name of this host"
        )),
        Ok(_) => Ok(host.to_owned()),
        Err(_) if is_name(host) && host.len() <= 253 => Ok(host.to_owned()),
        Err(_) => {
            refuse("give a name or an address without a port, such as db1.example.com or 10.0.0.1")
        }
    }
}

/// The listening address of a node that others reach at `host`. A name or forwarded address may lead to any interface.
pub fn listen_address_for(host: &str, port: u16) -> String {
    let any = if UdpSocket::bind("[::]:0").is_ok() { "::" } else { "0.0.0.0" };
    match host.parse::<IpAddr>() {
        Ok(ip) if UdpSocket::bind((ip, 0)).is_ok() => format_host_port(host, port),
        Ok(IpAddr::V4(_)) => format_host_port("0.0.0.0", port),
        Err(_) if host == "localhost" => format_host_port(LOOPBACK, port),
        _ => format_host_port(any, port),
    }
}

/// The first of these ports at which all `addresses` can be opened.
pub fn first_free_port(
    ports: impl IntoIterator<Item = u16>,
    addresses: impl Fn(u16) -> Vec<String>,
) -> u16 {
    let is_free =
        |port: &u16| addresses(*port).iter().all(|address| TcpListener::bind(address).is_ok());
    // If no port is free, the start will fail and report why.
    ports.into_iter().find(is_free).unwrap_or(DURUS_PORT)
}
