//! The configuration of one node: TOML text, plus overrides, becomes a checked `Config`.
//!
//! It is read once at the start; there is no global configuration. Unknown keys, values of the wrong type and values
//! that cannot work are errors that name the key, say what is wrong and what to do. All nodes of a cluster can use the
//! same file, except for `node`, `data` and `[listen]`.

mod address;
mod cgroup;
mod check;
mod command;
pub mod file;
mod hooks;
mod host;
mod join;
mod limits;
pub mod memory;
mod mounts;
mod networks;
mod otlp;
mod ports;
mod protection;
mod proxy;
mod raw;
pub(crate) mod redact;
pub mod single;
mod units;

use std::path::{Path, PathBuf};

pub use address::{
    DURUS_PORT, DurusAddress, HTTP_PORT, PEER_PORT, host_and_port, peer_addresses, split_list,
    with_port,
};
pub use command::{Args, run};
pub use file::addresses_in;
pub(crate) use hooks::{Hook, HookAction, RawHook};
pub(crate) use host::HostConfigProblem;
pub use host::HostSystemFiles;
pub use join::advertised_address;
pub(crate) use limits::RawLimits;
pub use limits::{EXAMPLE, Limits};
pub(crate) use networks::{AllowedNetworksByPort, Networks};
pub(crate) use otlp::Otlp;
use packmaster_core::control;
use packmaster_core::types::NodeId;
pub(crate) use ports::HttpAccessRules;
pub use ports::Listener;
pub(crate) use proxy::ProxyConfig;
pub use proxy::RawProxy;
pub(crate) use raw::{RawAllow, RawCtl, RawHttp, RawListener, RawLog};
pub use raw::{RawConfig, RawListen, RawMember, RawTiming, RawTls, RawUnix};
pub use units::OneOrMore;
pub(crate) use units::{ByteSize, DurationValue};

use crate::security::{PemFilePaths, Role};

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {}", shorten_message(origin), shorten_message(message))]
    Syntax { origin: String, message: String },
    #[error("--set {}: {why}", shorten_message(given))]
    Override { given: String, why: String },
    #[error("{}: {}", shorten_message(key), shorten_message(why))]
    Invalid { key: String, why: String },
}

/// Shortens a message that quotes long input. The middle of a long line is left out, since the end has the reason.
fn shorten_message(text: &str) -> String {
    const KEPT: usize = 400;
    let line = |line: &str| {
        let head = line.char_indices().nth(KEPT / 2);
        match head.zip(line.char_indices().nth_back(2 * KEPT)) {
            Some(((head, _), (tail, _))) if head < tail => {
                format!("{}…{}", &line[..head], &line[tail..])
            }
            _ => line.to_owned(),
        }
    };
    text.lines().take(12).map(line).collect::<Vec<_>>().join("\n")
}

/// A checked configuration: members are unique, and this node is one of them.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    pub cluster: String,
    /// This node; one of `members`.
    pub node: NodeId,
    pub data: PathBuf,
    /// The path by which `data` was named. A node follows its links once, at its start.
    pub named_data: PathBuf,
    /// A Durus file to start with if the data directory is new.
    pub import: Option<PathBuf>,
    /// Number of older generations to keep.
    pub keep_generations: u32,
    pub listen: Listen,
    /// Further addresses for Durus clients, each with its own rules.
    pub listeners: Vec<Listener>,
    pub http: HttpAccessRules,
    pub ctl: CtlSocketConfig,
    pub tls: Tls,
    /// All members in the order of their ids, including this node.
    pub members: Vec<Member>,
    /// Peer addresses at which this node finds its cluster, in place of a list of members. Then `members` has only this
    /// node, with the id 1, until `peers::join` has filled in what the cluster says.
    pub join: Option<Vec<String>>,
    pub hooks: Vec<Hook>,
    pub timing: RawTiming,
    pub limits: Limits,
    pub log: Log,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Listen {
    /// Empty only if there are `Config::listeners`. Sockets passed by systemd replace them.
    pub durus: Vec<DurusAddress>,
    /// The address for other nodes, as HOST:PORT. `http` has the same form.
    pub peer: String,
    pub http: String,
    pub unix: UnixSocketPermissions,
    pub allow: AllowedNetworksByPort,
}

/// How the peer port is protected.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Tls {
    /// No TLS is configured, so the node checks the users of its host. Only allowed if no other host can connect.
    #[default]
    Absent,
    /// Explicitly unprotected: whoever can connect is an administrator.
    Unprotected,
    /// Connections without TLS work as well, while a running cluster changes to TLS.
    Both(PemFilePaths),
    Required(PemFilePaths),
}

/// Who may connect to Unix sockets that have a path.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UnixSocketPermissions {
    /// Name or number of a user; None: the user of the process.
    pub owner: Option<String>,
    pub group: Option<String>,
    /// The permissions to remove; None: the umask of the process.
    pub umask: Option<u32>,
}

/// The Unix socket for `packmaster ctl` on this host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CtlSocketConfig {
    /// The socket's path. If None, it is in the directory that systemd has made for the service, or in the data
    /// directory.
    pub path: Option<PathBuf>,
    /// Names or numbers of groups, and the role of their users.
    pub roles: Vec<(String, Role)>,
}

/// One node of the cluster, as in every node's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    pub id: NodeId,
    pub name: String,
    /// The address for clients, in the format of `Listen::durus`.
    pub durus: String,
    /// HOST:PORT for the other nodes and for ctl.
    pub peer: String,
    pub http: String,
    /// Between candidates with equal data, the greater priority becomes master.
    pub priority: i64,
    pub may_be_master: bool,
    /// The initial role, used only when the cluster is formed or the node is added.
    pub role: control::Role,
}

/// The checked table `[log]`.
#[derive(Clone, Debug, PartialEq)]
pub struct Log {
    pub level: slog::Level,
    pub format: LogFormat,
    /// The log is appended to this file; None: standard error.
    pub file: Option<PathBuf>,
    /// Where traces are exported to; None if they are not exported.
    pub otlp: Option<Otlp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Reads and checks a file, with overrides of the form KEY=VALUE.
    pub fn load(path: &Path, overrides: &[String]) -> Result<Config, ConfigError> {
        Config::parse(&file::read(path)?, &path.display().to_string(), overrides)
    }

    /// Parses and checks a configuration. `origin` names the source of the text in error messages.
    pub fn parse(text: &str, origin: &str, overrides: &[String]) -> Result<Config, ConfigError> {
        RawConfig::parse(text, origin, overrides)?.check()
    }

    /// This node's own entry.
    pub fn me(&self) -> &Member {
        let found = self.members.iter().find(|member| member.id == self.node);
        found.expect("a checked configuration has this node among its members")
    }
}

/// The form in which a command prints its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// For people
    #[default]
    Table,
    /// For scripts; --json means the same
    Json,
}

impl Member {
    /// A member as nodes describe it to each other. Each node reports its own disk when it has started.
    pub fn message(&self) -> packmaster_proto::control::Member {
        packmaster_proto::control::Member {
            id: self.id.0,
            name: self.name.clone(),
            durus: self.durus.clone(),
            peer: self.peer.clone(),
            http: self.http.clone(),
            role: self.role.name().into(),
            priority: self.priority,
            may_be_master: self.may_be_master,
            ..Default::default()
        }
    }
}
