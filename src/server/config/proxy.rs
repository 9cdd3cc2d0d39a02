//! The configuration of `packmaster proxy`. Its tables are those of a node, with the same checks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::check::{
    bad_key, check_address, check_busy_poll, check_log, check_tls, check_unix_permissions,
    parse_durus_addresses,
};
use super::limits::check_limits;
use super::{
    AllowedNetworksByPort, ByteSize, ConfigError, DurationValue, DurusAddress, HostConfigProblem,
    HostSystemFiles, HttpAccessRules, Limits, Listener, Log, RawHttp, RawLimits, RawListen,
    RawListener, RawLog, RawTls, Tls, UnixSocketPermissions, ports, protection, raw,
};
use crate::security::PemFilePaths;

const DEFAULT_CACHE_BYTES: u64 = 64 << 20;
const DEFAULT_CLIENTS_MAX: u64 = 16_384;
const DEFAULT_DRAIN_TIME: Duration = Duration::from_secs(5);
const STALENESS_MAX: Duration = Duration::from_secs(3600);
const SNAPSHOT_READ_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// A proxy's configuration as it is written.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RawProxy {
    #[serde(deserialize_with = "super::units::deserialize_list")]
    pub nodes: Vec<String>,
    pub members_file: Option<PathBuf>,
    pub cluster: Option<String>,
    pub name: Option<String>,
    pub cache: Option<ByteSize>,
    pub drain: Option<DurationValue>,
    pub max_staleness: Option<DurationValue>,
    #[serde(rename = "snapshot_reads")]
    pub snapshot_age_limit: Option<DurationValue>,
    pub busy_poll_us: Option<u64>,
    pub listen: RawListen,
    pub listener: Vec<RawListener>,
    pub http: RawHttp,
    pub tls: RawTls,
    pub limits: RawLimits,
    pub log: RawLog,
}

/// The checked configuration of a proxy.
pub struct ProxyConfig {
    /// The peer addresses of the nodes, without duplicates.
    pub nodes: Vec<String>,
    /// The file in which the proxy remembers the members. None: in systemd's directory, or else beside a Unix socket.
    pub members_file: Option<PathBuf>,
    /// The cluster's name. None: the name in the certificate; without a certificate, any cluster is accepted.
    pub cluster: Option<String>,
    /// The proxy's name. None: the name of the host.
    pub name: Option<String>,
    pub cache_bytes_max: u64,
    /// How long clients may stay after the signal to stop.
    pub drain: Duration,
    /// The maximum age of the state from which a client's sync is answered. None: the cluster confirms every sync.
    pub max_staleness: Option<Duration>,
    /// For how long a transaction can read the state in which it began. None: a load of a changed object is a conflict.
    pub snapshot_age_limit: Option<Duration>,
    /// As `timing.busy_poll_us` of a node.
    pub busy_poll_us: Option<u64>,
    pub durus: Vec<DurusAddress>,
    pub listeners: Vec<Listener>,
    pub unix: UnixSocketPermissions,
    pub allow: AllowedNetworksByPort,
    /// The HTTP address as HOST:PORT, and its access rules.
    pub http: Option<(String, HttpAccessRules)>,
    pub tls: Option<PemFilePaths>,
    pub limits: Limits,
    pub log: Log,
}

impl RawProxy {
    /// Overrides have the form KEY=VALUE.
    pub fn load(path: Option<&Path>, overrides: &[String]) -> Result<RawProxy, ConfigError> {
        let Some(path) = path else { return raw::parse("", "the defaults", overrides) };
        raw::parse(&super::file::read(path)?, &path.display().to_string(), overrides)
    }

    pub fn check(mut self) -> Result<ProxyConfig, ConfigError> {
        self.nodes = super::peer_addresses(&self.nodes);
        check_node_addresses(&self.nodes)?;
        if self.members_file.as_ref().is_some_and(|path| path.file_name().is_none()) {
            let why =
                "is not the path of a file: write one such as /var/lib/packmaster-proxy/members";
            return Err(bad_key("members_file", why));
        }
        let of_nodes = [
            ("listen.peer", self.listen.peer.is_some()),
            ("tls.mode", self.tls.mode.is_some()),
            ("limits.fetch_bytes_per_s_max", self.limits.fetch_bytes_per_s_max.is_some()),
            ("limits.recording_bytes_max", self.limits.recording_bytes_max.is_some()),
            ("limits.record_cache_bytes_max", self.limits.record_cache_bytes_max.is_some()),
            ("log.otlp_endpoint", self.log.otlp_endpoint.is_some()),
        ];
        if let Some((key, _)) = of_nodes.into_iter().find(|(_, is_set)| *is_set) {
            return Err(bad_key(key, "is only for nodes: remove it"));
        }
        let max_staleness = self.max_staleness.map(|span| span.0).filter(|time| !time.is_zero());
        if max_staleness > Some(STALENESS_MAX) {
            let why = "is longer than an hour: write a time such as \"100ms\", or \"0s\" to turn local reads off";
            return Err(bad_key("max_staleness", why));
        }
        let snapshot_age_limit =
            self.snapshot_age_limit.map(|span| span.0).filter(|time| !time.is_zero());
        if snapshot_age_limit > Some(SNAPSHOT_READ_TIME_MAX) {
            let why = "is longer than a day: write a time such as \"10min\", or \"0s\" to turn snapshot reads off";
            return Err(bad_key("snapshot_reads", why));
        }
        self.limits.clients_max.get_or_insert(DEFAULT_CLIENTS_MAX);
        let limits = check_limits(self.limits.clone(), 1 + self.nodes.len())?;
        let durus =
            parse_durus_addresses(&self.listen.durus.map_or(Vec::new(), |addresses| addresses.0))?;
        let allow = AllowedNetworksByPort::check(self.listen.allow.unwrap_or_default())?;
        self.listen.http.iter().try_for_each(|address| check_address("listen.http", address))?;
        Ok(ProxyConfig {
            nodes: self.nodes,
            members_file: self.members_file,
            cluster: self.cluster,
            name: self.name,
            cache_bytes_max: self
                .cache
                .map_or(super::memory::lowered_cache_bytes(DEFAULT_CACHE_BYTES), |size| size.0),
            drain: self.drain.map_or(DEFAULT_DRAIN_TIME, |duration| duration.0),
            max_staleness,
            snapshot_age_limit,
            busy_poll_us: check_busy_poll("busy_poll_us", self.busy_poll_us)?,
            listeners: ports::check_listeners(self.listener, &durus, &allow, &limits.clients)?,
            durus,
            unix: check_unix_permissions(self.listen.unix.unwrap_or_default())?,
            allow,
            http: self.listen.http.zip(Some(ports::check_http(self.http)?)),
            tls: match check_tls(self.tls)? {
                Tls::Required(files) => Some(files),
                _ => None,
            },
            limits: super::memory::fitted(limits, &self.limits),
            log: check_log(self.log)?,
        })
    }
}

fn check_node_addresses(nodes: &[String]) -> Result<(), ConfigError> {
    if nodes.is_empty() {
        let why = "is missing: name the peer addresses of all nodes, such as --nodes db1:3972,db2:3972,db3:3972";
        return Err(bad_key("nodes", why));
    }
    for (nth, address) in nodes.iter().enumerate() {
        if check_address("nodes", address).is_err() {
            let why =
                format!("{address:?} is not a peer address: write HOST:PORT, such as db1:3972");
            return Err(bad_key("nodes", why));
        }
        if nodes[..nth].contains(address) {
            return Err(bad_key("nodes", format!("{address} is in the list twice")));
        }
    }
    Ok(())
}

impl ProxyConfig {
    /// Warnings about addresses that everybody can use.
    pub(crate) fn findings(&self, host: &HostSystemFiles) -> Vec<HostConfigProblem> {
        protection::exposed_port_warnings(&self.durus, &self.allow, &self.listeners, host)
    }
}
