//! Finds the ports of a node that admit more than its user has chosen, for the status.

use packmaster_core::admin::status::authority::CHECKS_USERS;
use packmaster_proto::control::Exposure;

use crate::config::{Config, CtlSocketConfig, DurusAddress, HostSystemFiles, Tls, host_and_port};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::privacy;
use crate::net::activation::SystemdListener;

/// The networks that the Kubernetes manifests before 0.10.0 have allowed: those of every pod.
const NETWORKS_OF_ALL_PODS: [&str; 4] =
    ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16"];

/// What the ports for clients admit. Sockets that systemd has `passed` replace those of `listen.durus`.
pub(super) fn of_client_ports(
    config: &Config,
    passed: &[SystemdListener],
    host: &HostSystemFiles,
) -> Exposure {
    let listen = &config.listen;
    let on_network =
        listen.durus.iter().map(DurusAddress::to_string).find(|address| {
            host_and_port(address).is_some_and(|(name, _)| !host.is_loopback(name))
        });
    let passed_ports = Vec::from_iter(passed.iter().filter_map(|socket| match socket {
        SystemdListener::Tcp(socket) => socket.local_addr().ok(),
        SystemdListener::Unix(_) => None,
    }));
    let is_chosen = on_network.is_some() || !listen.allow.durus.is_everybody();
    let passed_on_network =
        passed_ports.iter().find(|port| !port.ip().to_canonical().is_loopback());
    let plain = if passed.is_empty() { &listen.durus[..] } else { &[] };
    let home = EnrolmentDirectory::from_node_config(config);
    Exposure {
        has_only_sockets: passed_ports.is_empty()
            && privacy::has_no_open_port(plain, &config.listeners),
        has_default_port: home
            .is_some_and(|home| privacy::has_default_port(&home, plain, &listen.allow)),
        open_socket_of_systemd: passed_on_network
            .filter(|_| !is_chosen)
            .map_or_default(ToString::to_string),
        open_to_all_pods: on_network
            .filter(|_| listen.allow.durus.is_exactly(&NETWORKS_OF_ALL_PODS))
            .unwrap_or_default(),
        unchecked_peer_port: String::new(),
    }
}

/// The roles of the users who connect to the peer port without TLS. None if everybody who does is an administrator.
/// The data directory must be prepared.
pub(super) fn roles_at_peer_port(config: &Config) -> Option<CtlSocketConfig> {
    let checks_users = match config.tls {
        Tls::Required(_) => true,
        Tls::Absent => config.data.join(CHECKS_USERS).exists(),
        Tls::Unprotected | Tls::Both(_) => false,
    };
    checks_users.then(|| config.ctl.clone())
}

/// The peer port, if every user of the host is an administrator there although the configuration does not say so.
pub(super) fn unchecked_peer_port(config: &Config) -> Option<String> {
    let is_unchecked = config.tls == Tls::Absent && roles_at_peer_port(config).is_none();
    is_unchecked.then(|| config.listen.peer.clone())
}
