//! Checks a configuration, and turns it from `RawConfig` into `Config`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use packmaster_core::control::{self, MEMBERS_MAX};
use packmaster_core::node::Timing;
use packmaster_core::types::NodeId;

use super::address::{AddressError, check_host_and_port, host_and_port};
use super::limits::check_limits;
use super::{
    AllowedNetworksByPort, Config, ConfigError, CtlSocketConfig, DurusAddress, Listen, Log,
    LogFormat, Member, RawConfig, RawCtl, RawListen, RawLog, RawMember, RawTiming, RawTls, RawUnix,
    Tls, UnixSocketPermissions, ports,
};
use crate::security::{PemFilePaths, Role};

const DEFAULT_KEEP_GENERATIONS: u32 = 1;

type Result<T> = std::result::Result<T, ConfigError>;

impl RawConfig {
    pub fn check(mut self) -> Result<Config> {
        self.add_default_ports();
        check_name("cluster", &self.cluster)?;
        let members = check_members(&super::join::configured_members(&self)?, self.join.is_some())?;
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let me = members.iter().find(|member| member.name == self.node).ok_or_else(|| {
            let known = names.join(", ");
            bad_key("node", format!("there is no member {:?}; the members are {known}", self.node))
        })?;
        if self.data.is_empty() {
            return Err(bad_key("data", "is empty: name the directory for this node's files"));
        }
        check_durability(self.durability.as_deref().unwrap_or("majority"))?;
        let keep_generations = self.keep_generations.unwrap_or(DEFAULT_KEEP_GENERATIONS);
        if keep_generations == 0 {
            let why = "must be at least 1: a node that was down during a pack needs the file from before it";
            return Err(bad_key("keep_generations", why));
        }
        let nodes = members.len() + self.join.as_ref().map_or(0, Vec::len);
        let limits = check_limits(self.limits.clone(), nodes)?;
        let listen = check_listen(self.listen, me, !self.listener.is_empty())?;
        let listeners =
            ports::check_listeners(self.listener, &listen.durus, &listen.allow, &limits.clients)?;
        Ok(Config {
            node: me.id,
            listeners,
            listen,
            http: ports::check_http(self.http)?,
            ctl: check_ctl_socket(self.ctl)?,
            tls: check_tls(self.tls)?,
            cluster: self.cluster,
            named_data: self.data.clone(),
            data: self.data,
            import: self.import,
            keep_generations,
            hooks: super::hooks::check_hooks(self.hook)?,
            timing: check_timing(self.timing)?,
            limits: super::memory::fitted(limits, &self.limits),
            join: self.join,
            log: check_log(self.log)?,
            members,
        })
    }
}

fn check_members(raw: &[RawMember], joins: bool) -> Result<Vec<Member>> {
    if raw.is_empty() || raw.len() > MEMBERS_MAX {
        let count = raw.len();
        let why =
            format!("there are {count}; a cluster has 1 to {MEMBERS_MAX} members, best 3 or 5");
        return Err(bad_key("member", why));
    }
    let mut members = BTreeMap::new();
    let mut taken: BTreeMap<String, String> = BTreeMap::new();
    for member in raw {
        let key = |field: &str| format!("member {:?}, {field}", member.name);
        check_name(&key("name"), &member.name)?;
        if member.id == 0 {
            return Err(bad_key(key("id"), "0 is not a valid id: number the members from 1"));
        }
        let durus = parse_durus_address(&key("durus"), &member.durus)?;
        let addresses = [("durus", &member.durus), ("peer", &member.peer), ("http", &member.http)];
        for (field, address) in addresses {
            if field != "durus" {
                check_address(&key(field), address)?;
            } else if !matches!(durus, DurusAddress::Tcp(_)) {
                // Unix sockets on different hosts may have the same name.
                continue;
            }
            if let Some(other) = taken.insert(address.clone(), key(field)) {
                let why = format!("{address} is also the address of {other}: each needs its own");
                return Err(bad_key(key(field), why));
            }
        }
        let role = member.role.as_deref().unwrap_or("voter");
        let role = control::Role::from_name(role).ok_or_else(|| {
            bad_key(key("role"), format!("{role:?} is not one of voter, learner and witness"))
        })?;
        let checked = Member {
            id: NodeId(member.id),
            name: member.name.clone(),
            durus: member.durus.clone(),
            peer: member.peer.clone(),
            http: member.http.clone(),
            priority: member.priority,
            may_be_master: member.may_be_master.unwrap_or(true),
            role,
        };
        if members.values().any(|other: &Member| other.name == checked.name) {
            return Err(bad_key(key("name"), "two members have this name: each needs its own"));
        }
        if let Some(other) = members.insert(checked.id, checked) {
            let why =
                format!("{} is also the id of {:?}: each needs its own", member.id, other.name);
            return Err(bad_key(key("id"), why));
        }
    }
    let can_be_master =
        |member: &Member| member.may_be_master && member.role == control::Role::Voter;
    if !joins && !members.values().any(can_be_master) {
        let why = "no voter has may_be_master = true: the cluster would never have a master";
        return Err(bad_key("member", why));
    }
    Ok(members.into_values().collect())
}

fn check_listen(raw: RawListen, me: &Member, has_listeners: bool) -> Result<Listen> {
    // With `[[listener]]` tables, the default address is not opened, since it would have none of their rules.
    let usual = if has_listeners { Vec::new() } else { vec![me.durus.clone()] };
    let durus = raw.durus.map_or(usual, |given| given.0);
    if durus.is_empty() && !has_listeners {
        return Err(bad_key("listen.durus", "is an empty list: name at least one address"));
    }
    let listen = Listen {
        durus: parse_durus_addresses(&durus)?,
        peer: raw.peer.unwrap_or_else(|| me.peer.clone()),
        http: raw.http.unwrap_or_else(|| me.http.clone()),
        unix: check_unix_permissions(raw.unix.unwrap_or_default())?,
        allow: AllowedNetworksByPort::check(raw.allow.unwrap_or_default())?,
    };
    check_address("listen.peer", &listen.peer)?;
    check_address("listen.http", &listen.http)?;
    Ok(listen)
}

pub(super) fn parse_durus_addresses(durus: &[String]) -> Result<Vec<DurusAddress>> {
    let mut checked = Vec::new();
    for address in durus {
        let address = parse_durus_address("listen.durus", address)?;
        if checked.contains(&address) {
            return Err(bad_key("listen.durus", format!("{address} is in the list twice")));
        }
        checked.push(address);
    }
    check_wildcard_overlap(&checked)?;
    Ok(checked)
}

pub(super) fn check_tls(raw: RawTls) -> Result<Tls> {
    let RawTls { mode, ca, cert, key } = raw;
    let has_files = ca.is_some() || cert.is_some() || key.is_some();
    let required = |name: &str, path: Option<PathBuf>| {
        let why = "is missing: name the PEM file. `packmaster cert` creates all three files";
        path.filter(|path| !path.is_empty()).ok_or_else(|| bad_key(format!("tls.{name}"), why))
    };
    let files = || -> Result<PemFilePaths> {
        Ok(PemFilePaths {
            ca: required("ca", ca)?,
            cert: required("cert", cert)?,
            key: required("key", key)?,
        })
    };
    match mode.as_deref() {
        None if !has_files => Ok(Tls::Absent),
        // "required" is an older name of "tls", which configurations may still have.
        None | Some("tls" | "required") => Ok(Tls::Required(files()?)),
        Some("both") => Ok(Tls::Both(files()?)),
        Some("unprotected") => Ok(Tls::Unprotected),
        Some(other) => {
            let why = format!("{other:?} is not one of tls, both and unprotected");
            Err(bad_key("tls.mode", why))
        }
    }
}

/// Rejects [::] together with 0.0.0.0 on the same port: [::] includes IPv4, so binding both would fail.
fn check_wildcard_overlap(durus: &[DurusAddress]) -> Result<()> {
    let tcp = durus.iter().filter_map(|address| match address {
        DurusAddress::Tcp(address) => host_and_port(address),
        _ => None,
    });
    let all: Vec<_> = tcp.collect();
    for &(host, port) in &all {
        if host == "::" && all.contains(&("0.0.0.0", port)) {
            let why =
                format!("[::]:{port} accepts IPv4 connections as well: remove 0.0.0.0:{port}");
            return Err(bad_key("listen.durus", why));
        }
    }
    Ok(())
}

pub(super) fn check_unix_permissions(raw: RawUnix) -> Result<UnixSocketPermissions> {
    for (key, name) in [("listen.unix.owner", &raw.owner), ("listen.unix.group", &raw.group)] {
        if name.as_ref().is_some_and(|name| name.is_empty() || name.contains('\0')) {
            return Err(bad_key(key, "is neither a name nor a number"));
        }
    }
    let umask = raw.umask.map(|text| {
        let octal = text.len() <= 5 && text.bytes().all(|digit| (b'0'..=b'7').contains(&digit));
        let read = u32::from_str_radix(&text, 8).ok().filter(|umask| octal && *umask <= 0o777);
        read.ok_or_else(|| {
            let why = format!(
                "{text:?} is not an octal umask such as \"0007\" (only owner and group may connect)"
            );
            bad_key("listen.unix.umask", why)
        })
    });
    Ok(UnixSocketPermissions { owner: raw.owner, group: raw.group, umask: umask.transpose()? })
}

fn check_ctl_socket(raw: RawCtl) -> Result<CtlSocketConfig> {
    let path = raw.socket.filter(|path| !path.is_empty());
    if path.as_ref().is_some_and(|path| !path.is_absolute()) {
        let why = "must be a path that begins with /, such as /run/packmaster/ctl.sock";
        return Err(bad_key("ctl.socket", why));
    }
    let lists = [
        ("ctl.viewers", raw.viewers, Role::Viewer),
        ("ctl.operators", raw.operators, Role::Operator),
        ("ctl.admins", raw.admins, Role::Admin),
    ];
    let mut roles = Vec::new();
    for (key, groups, role) in lists {
        if groups.iter().any(|group| group.is_empty() || group.contains('\0')) {
            let why = "contains an entry that is neither the name nor the number of a group";
            return Err(bad_key(key, why));
        }
        roles.extend(groups.into_iter().map(|group| (group, role)));
    }
    Ok(CtlSocketConfig { path, roles })
}

const BUSY_POLL_US_MAX: u64 = 1000;

fn check_timing(timing: RawTiming) -> Result<RawTiming> {
    let given = [
        ("timing.beat_ms", timing.beat_ms, 1),
        ("timing.silence_ms", timing.silence_ms, 10),
        ("timing.raft_tick_ms", timing.raft_tick_ms, 1),
        // With fewer ticks, one late message could cost a whole round of voting.
        ("timing.raft_election_ticks", timing.raft_election_ticks, 4),
        ("timing.open_timeout_ms", timing.open_timeout_ms, 100),
    ];
    for (key, value, min) in given {
        if let Some(value) = value.filter(|value| *value < min || *value > 600_000) {
            return Err(bad_key(key, format!("{value} is out of range: {min} to 600000")));
        }
    }
    // The limit is low because busy clients send requests at short intervals. Longer polling would only waste a
    // processor.
    check_busy_poll("timing.busy_poll_us", timing.busy_poll_us)?;
    let usual = Timing::default();
    let beat = timing.beat_ms.unwrap_or(usual.beat_ms);
    let silence = timing.silence_ms.unwrap_or(usual.silence_ms);
    if silence < 3 * beat {
        let why = format!(
            "{silence} is less than three times timing.beat_ms ({beat}): one lost heartbeat would look like a dead \
             node"
        );
        return Err(bad_key("timing.silence_ms", why));
    }
    Ok(timing)
}

pub(super) fn check_log(raw: RawLog) -> Result<Log> {
    let level = raw.level.as_deref().unwrap_or("info");
    let level = slog::Level::from_str(level).map_err(|()| {
        let known = "critical, error, warning, info, debug or trace";
        bad_key("log.level", format!("{level:?} is not one of {known}"))
    })?;
    let format = match raw.format.as_deref().unwrap_or("text") {
        "text" => LogFormat::Text,
        "json" => LogFormat::Json,
        other => return Err(bad_key("log.format", format!("{other:?} is neither text nor json"))),
    };
    Ok(Log { level, format, otlp: super::otlp::check_otlp_settings(&raw)?, file: raw.file })
}

fn check_durability(durability: &str) -> Result<()> {
    if durability == "majority" {
        return Ok(());
    }
    let why = format!(
        "{durability:?} is not possible here: remove it, and run `packmaster ctl config set durability VALUE`"
    );
    Err(bad_key("durability", why))
}

/// Checks that a name is fit for use in file names, status lines and scripts.
fn check_name(key: &str, name: &str) -> Result<()> {
    packmaster_core::control::check_name(name).map_err(|why| bad_key(key, why.to_string()))
}

pub(super) fn check_address(key: &str, address: &str) -> Result<()> {
    check_host_and_port(address).map_err(|why| bad_key(key, why.to_string()))
}

pub(super) fn check_busy_poll(key: &str, us: Option<u64>) -> Result<Option<u64>> {
    match us.filter(|us| *us > BUSY_POLL_US_MAX) {
        Some(us) => Err(bad_key(key, format!("{us} is out of range: 0 to {BUSY_POLL_US_MAX}"))),
        None => Ok(us),
    }
}

pub(super) fn parse_durus_address(key: &str, address: &str) -> Result<DurusAddress> {
    address.parse().map_err(|why: AddressError| bad_key(key, why.to_string()))
}

pub(super) fn bad_key(key: impl Into<String>, why: impl Into<String>) -> ConfigError {
    ConfigError::Invalid { key: key.into(), why: why.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EXAMPLE;

    fn load(text: &str) -> Result<Config> {
        Config::parse(text, "test.toml", &[])
    }

    /// The example with one piece of its text replaced.
    fn edited(from: &str, to: &str) -> String {
        assert!(EXAMPLE.contains(from), "the example has no {from:?}");
        EXAMPLE.replacen(from, to, 1)
    }

    fn error_of(from: &str, to: &str) -> String {
        load(&edited(from, to)).unwrap_err().to_string()
    }

    #[test]
    fn the_example_is_valid_and_shows_the_defaults() {
        let config = load(EXAMPLE).unwrap();
        assert_eq!(config.me().name, "n1");
        assert_eq!(config.members.len(), 3);
        assert_eq!(config.limits.clients, Default::default());
        let cache = config.limits.record_cache_bytes_max;
        assert_eq!(cache, packmaster_core::shelf::RECORD_CACHE_BYTES);
        // Every key that is commented out shows its default, so using them all must not change anything. Indented ones
        // are examples.
        let uncommented: String = EXAMPLE
            .lines()
            .map(|line| {
                let key = line.strip_prefix("# ");
                let key = key.filter(|rest| rest.contains(" = ") && !rest.starts_with(' '));
                // These keys have no default that could be written.
                let without = ["import", "file", "owner", "group", "umask"];
                let key = key.filter(|rest| !without.iter().any(|key| rest.starts_with(key)));
                format!("{}\n", key.unwrap_or(line))
            })
            .collect();
        let mut full = load(&uncommented).unwrap();
        assert_ne!(full.timing, RawTiming::default());
        full.timing = RawTiming::default();
        assert_eq!(full, config);
    }

    #[test]
    fn written_configurations_can_be_read() {
        let raw = RawConfig::parse(EXAMPLE, "example", &[]).unwrap();
        assert_eq!(load(&raw.to_toml()).unwrap(), load(EXAMPLE).unwrap());
    }

    #[test]
    fn errors_name_the_key() {
        let cases = [
            (
                "node = \"n1\"",
                "node = \"n9\"",
                "node: there is no member \"n9\"; the members are n1, n2",
            ),
            ("id = 2", "id = 1", "member \"n2\", id: 1 is also the id of \"n1\""),
            ("id = 2", "id = 0", "member \"n2\", id: 0 is not a valid id"),
            ("name = \"n2\"", "name = \"n1\"", "two members have this name"),
            ("name = \"n2\"", "name = \"a/b\"", "must be 1 to 64 letters"),
            (
                "\"10.0.0.2:2972\"",
                "\"10.0.0.2:x\"",
                "member \"n2\", durus: \"10.0.0.2:x\" is not HOST:PORT",
            ),
            (
                "\"10.0.0.2:2972\"",
                "\"10.0.0.1:2972\"",
                "is also the address of member \"n1\", durus",
            ),
            ("cluster = \"", "cluster = \"a b", "cluster: "),
            ("node = ", "nodes = ", "unknown field `nodes`"),
            (
                "# keep_generations = 1",
                "keep_generations = 0",
                "keep_generations: must be at least 1",
            ),
            (
                "# durability = \"majority\"",
                "durability = \"all\"",
                "durability: \"all\" is not possible",
            ),
            ("# level = \"info\"", "level = \"loud\"", "log.level: \"loud\" is not one of"),
            ("# clients_max = 4096", "clients_max = \"many\"", "expected a whole number"),
            (
                "# clients_max = 4096",
                "clients_max = 0",
                "limits.clients_max: 0 is out of range: 1 to",
            ),
            (
                "# transaction_bytes_max = \"128 MiB\"",
                "transaction_bytes_max = \"2 GiB\"",
                "limits.transaction_bytes_max: 2147483648 is out of range: 1024 to 1073741824",
            ),
            (
                "# transaction_bytes_max = \"128 MiB\"",
                "transaction_bytes_max = \"1 GiB\"",
                "limits.transaction_bytes_max: 1073741824 is more than limits.commits_waiting_bytes_max (536870912)",
            ),
            (
                "# peer_queue_bytes_max = \"1 GiB\"",
                "peer_queue_bytes_max = \"512 MiB\"",
                "limits.peer_queue_bytes_max: 536870912 is less than one and a half times \
                 limits.commits_waiting_bytes_max (536870912)",
            ),
            (
                "# recording_bytes_max = \"16 MiB\"",
                "recording_bytes_max = 1",
                "limits.recording_bytes_max: 1 is out of range: 1048576 to 1073741824",
            ),
            (
                "# wait_max = \"60s\"",
                "wait_max = \"0s\"",
                "limits.wait_max: is out of range: 10ms to",
            ),
            ("# wait_max = \"60s\"", "wait_max = 60", "the unit is missing"),
            (
                "durus = \"127.0.0.1:2972\"",
                "durus = [\"0.0.0.0:2972\", \"[::]:2972\"]",
                "listen.durus: [::]:2972 accepts IPv4 connections as well: remove 0.0.0.0:2972",
            ),
            ("durus = \"127.0.0.1:2972\"", "durus = []", "listen.durus: is an empty list"),
            (
                "durus = \"127.0.0.1:2972\"",
                "durus = [\"@a\", \"@a\"]",
                "listen.durus: @a is in the list twice",
            ),
            (
                "peer = \"0.0.0.0:3972\"",
                "peer = \"::1:3972\"",
                "listen.peer: \"::1:3972\" is not HOST:PORT",
            ),
            ("# mode = \"tls\"", "mode = \"on\"", "tls.mode: \"on\" is not one of"),
            ("\nkey = \"/etc", "\n# key = \"/etc", "tls.key: is missing: name the PEM file"),
            (
                "# umask = \"0007\"",
                "umask = \"0o7\"",
                "listen.unix.umask: \"0o7\" is not an octal umask",
            ),
        ];
        for (from, to, wanted) in cases {
            let error = error_of(from, to);
            assert!(error.contains(wanted), "{to}: {error}");
        }
    }

    #[test]
    fn overrides() {
        let set = |given: &str| Config::parse(EXAMPLE, "test.toml", &[given.to_string()]);
        assert_eq!(set("timing.beat_ms=20").unwrap().timing.beat_ms, Some(20));
        assert_eq!(set("node=n2").unwrap().me().name, "n2");
        assert_eq!(set("log.level = debug").unwrap().log.level, slog::Level::Debug);
        let two = set("listen.durus=[\"[::1]:2972\", \"/run/durus.sock\"]").unwrap();
        assert_eq!(two.listen.durus.len(), 2);
        assert_eq!(set("limits.wait_max=2s").unwrap().limits.clients.wait_max_ms, 2000);
        assert_eq!(set("limits.recording_bytes_max=0").unwrap().limits.recording_bytes_max, 0);
        assert_eq!(set("cluster=2026-01-01").unwrap().cluster, "2026-01-01");
        assert_eq!(set("data=/x=y").unwrap().data.to_str(), Some("/x=y"));
        for (given, wanted) in [
            ("node", "not of the form KEY=VALUE"),
            ("=5", "no key before"),
            ("member.priority=5", "edit the file"),
            ("member=5", "edit the file"),
            ("timing.beat=5", "unknown field `beat`"),
            ("timing.beat_ms=soon", "from 0 up, without quotes\nin `timing.beat_ms`"),
            ("timing.silence_ms=5", "timing.silence_ms: 5 is out of range"),
            ("timing.busy_poll_us=5000", "timing.busy_poll_us: 5000 is out of range"),
        ] {
            let error = set(given).unwrap_err().to_string();
            assert!(error.contains(wanted), "{given}: {error}");
        }
        let both = ["timing.beat_ms=50".to_string(), "timing.silence_ms=100".to_string()];
        let error = Config::parse(EXAMPLE, "test.toml", &both).unwrap_err().to_string();
        assert!(error.contains("three times timing.beat_ms (50)"), "{error}");
        // The other value is the default.
        for given in ["timing.beat_ms=5000", "timing.silence_ms=100"] {
            let error = set(given).unwrap_err().to_string();
            assert!(error.contains("three times timing.beat_ms"), "{error}");
        }
    }
}
