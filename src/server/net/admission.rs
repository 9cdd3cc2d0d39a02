//! Which hosts may connect to each port (`[listen.allow]`). Others are closed at once. They are counted and logged,
//! like connections that TLS refuses.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use slog::{Logger, warn};

use crate::config::{AllowedNetworksByPort, Networks};
use crate::telemetry::log::LogThrottle;

/// The kinds of port, each of which has its own list of allowed networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortKind {
    Durus,
    Peer,
    Http,
}

impl PortKind {
    const ALL: [PortKind; 3] = [PortKind::Durus, PortKind::Peer, PortKind::Http];

    fn config_key(self) -> &'static str {
        match self {
            PortKind::Durus => "durus",
            PortKind::Peer => "peer",
            PortKind::Http => "http",
        }
    }
}

/// Checks the address of each connection against its port's allowed networks, and counts and logs refusals.
pub(crate) struct IpAllowlistFilter {
    log: Logger,
    /// In the order of `PortKind::ALL`.
    allowlists: [PortAllowlist; 3],
}

/// The allowed networks of one port, with the count of its refused connections.
#[derive(Default)]
struct PortAllowlist {
    allowed_networks: Networks,
    denied_count: AtomicU64,
    denial_log_throttle: LogThrottle,
    /// Throttles TLS refusals separately, so that a scanner does not hide why an application is refused.
    tls_denial_log_throttle: LogThrottle,
}

impl IpAllowlistFilter {
    pub fn new(allow: &AllowedNetworksByPort, log: Logger) -> IpAllowlistFilter {
        let rule = |networks: &Networks| PortAllowlist {
            allowed_networks: networks.clone(),
            ..PortAllowlist::default()
        };
        IpAllowlistFilter { log, allowlists: [&allow.durus, &allow.peer, &allow.http].map(rule) }
    }

    /// Whether a host may connect. If not, the caller closes the connection.
    pub(crate) fn admits(&self, port: PortKind, from: IpAddr) -> bool {
        let networks = &self.allowlists[port as usize].allowed_networks;
        let list = format_args!("listen.allow.{}", port.config_key());
        self.admits_by_networks(port, from, networks, &list)
    }

    /// Like `admits`, with a listener's own `networks`, which the log calls `list`.
    pub(crate) fn admits_by_networks(
        &self,
        port: PortKind,
        from: IpAddr,
        networks: &Networks,
        list: &dyn Display,
    ) -> bool {
        if networks.contains(from) {
            return true;
        }
        self.count_denial(port);
        if let Some(left_out) = self.allowlists[port as usize].denial_log_throttle.admit_line() {
            warn!(self.log, "a connection was denied: its address is not in the list";
                "from" => from.to_string(), "list" => %list, "lines_left_out" => left_out);
        }
        false
    }

    /// Counts and logs a connection that is denied because it has no TLS that this port accepts.
    pub(crate) fn record_tls_denial(&self, port: PortKind, from: &str, why: &str) {
        self.count_denial(port);
        if let Some(left_out) = self.allowlists[port as usize].tls_denial_log_throttle.admit_line()
        {
            warn!(self.log, "a connection was denied"; "port" => port.config_key(), "from" => from, "why" => why,
                "lines_left_out" => left_out);
        }
    }

    /// Counts a denied connection that the caller logs.
    pub(crate) fn count_denial(&self, port: PortKind) {
        self.allowlists[port as usize].denied_count.fetch_add(1, Ordering::Relaxed);
    }

    /// How many connections each port has denied since this process started.
    pub(crate) fn denied_counts_by_port(&self) -> [(&'static str, u64); 3] {
        let denied = |port| self.allowlists[port as usize].denied_count.load(Ordering::Relaxed);
        PortKind::ALL.map(|port| (port.config_key(), denied(port)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, EXAMPLE};
    use crate::telemetry::testing::Lines;

    #[test]
    fn only_listed_networks_are_admitted_and_others_are_counted() {
        let lines = Lines::default();
        let set = r#"listen.allow.durus=["10.1.0.0/16", "192.168.7.7", "fd00::/8"]"#;
        let config = Config::parse(EXAMPLE, "example", &[set.to_owned()]).unwrap();
        let admission = IpAllowlistFilter::new(&config.listen.allow, lines.logger());
        let admits = |port, from: &str| admission.admits(port, from.parse().unwrap());
        for from in ["10.1.2.3", "192.168.7.7", "fd00::1", "::ffff:10.1.2.3"] {
            assert!(admits(PortKind::Durus, from), "{from}");
        }
        for from in ["10.2.0.1", "192.168.7.8", "127.0.0.1", "::1", "::ffff:10.2.0.1"] {
            assert!(!admits(PortKind::Durus, from), "{from}");
        }
        assert!(admits(PortKind::Peer, "10.2.0.1") && admits(PortKind::Http, "::1"));
        assert_eq!(admission.denied_counts_by_port(), [("durus", 5), ("peer", 0), ("http", 0)]);
        assert_eq!(lines.text().lines().count(), 1, "{}", lines.text());
    }
}
