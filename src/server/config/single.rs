//! `packmaster config single`: prints the configuration for a single node, from the options of `durus -s`.
//!
//! The output has passed the same checks as any configuration. The command changes nothing on the disk.

use std::path::{Path, PathBuf};

use packmaster_core::datadir::identity;

use super::check::bad_key;
use super::{
    Config, ConfigError, OneOrMore, RawConfig, RawLimits, RawListen, RawLog, RawMember, RawUnix,
    host_and_port,
};
use crate::system::normalise_path;

/// The defaults of a stock Durus server.
const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 2972;
/// Distances of the other ports from the Durus port, as in the playground.
const PEER_PORT_OFFSET: u16 = 1000;
const HTTP_PORT_OFFSET: u16 = 2000;
const NAME_CHARS_MAX: usize = 64;
const FALLBACK_NAME: &str = "single";

pub const HELP: &str = "\
Example, instead of `durus -s --file /srv/site.durus --port 2972`:
  packmaster config single --file /srv/site.durus --port 2972 >packmaster.toml
  packmaster node --config packmaster.toml

The first start copies the file into --data. The original is never changed. Marker files next to it and next to the
configuration keep the node from starting over if --data is missing later.";

#[derive(Debug, clap::Args)]
pub struct SingleNodeArgs {
    /// The Durus file to start with; if it does not exist, the node starts empty
    #[arg(long, value_name = "FILE", required = true)]
    pub file: Option<PathBuf>,
    /// Directory for the node's files [default: FILE with its suffix replaced by .packmaster]
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Host to listen on; ::1 and :: are IPv6, and '' is 0.0.0.0 [default: 127.0.0.1]
    #[arg(long, value_parser = parse_listen_host)]
    pub host: Option<String>,
    /// Port to listen on [default: 2972]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// A Unix socket instead of host and port: its path, or @NAME for an abstract one; can be repeated
    #[arg(long, value_name = "ADDRESS", conflicts_with = "host")]
    pub address: Vec<String>,
    /// Owner of the Unix socket, by name or number
    #[arg(long, requires = "address")]
    owner: Option<String>,
    /// Group of the Unix socket, by name or number
    #[arg(long, requires = "address")]
    group: Option<String>,
    /// Umask of the Unix socket, in octal: 007 admits owner and group
    #[arg(long, requires = "address")]
    umask: Option<String>,
    /// Log file [default: standard error]
    #[arg(long, value_name = "FILE")]
    logfile: Option<PathBuf>,
    /// Lowest level that is logged, as a number of Python's logging: 10 debug, 20 info, 30 warning, 40 error, 50
    /// critical
    #[arg(long, value_name = "NUMBER")]
    logginglevel: Option<u32>,
    /// Let `durus -s --stop` stop this node, as it stops a stock server
    #[arg(long)]
    allow_quit: bool,
    /// Address for `packmaster ctl` [default: 127.0.0.1, port + 1000]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: Option<String>,
    /// Address for the status pages [default: 127.0.0.1, port + 2000]
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<String>,
}

impl SingleNodeArgs {
    pub fn host(&self) -> &str {
        self.host.as_deref().unwrap_or(DEFAULT_HOST)
    }

    pub fn port(&self) -> u16 {
        self.port.unwrap_or(DEFAULT_PORT)
    }
}

/// Returns the text of a checked configuration.
pub(crate) fn generate_config_text(options: &SingleNodeArgs) -> Result<String, ConfigError> {
    let raw = build_raw_config(options)?;
    let given = options.file.clone().unwrap_or_default();
    let text = raw.to_toml();
    let checked = Config::parse(&text, "the options", &[])?;
    let given = given.display();
    let start = match checked.import.as_deref().map(Path::display) {
        Some(file) => format!("{file} is copied when the data directory is new, and never changed"),
        None => format!("{given} does not exist: the node starts empty"),
    };
    Ok(format!(
        "# A single packmaster node, instead of `durus -s --file {given}`.\n\
         # `packmaster config example` explains all keys.\n\
         # {start}.\n\n{text}"
    ))
}

/// The configuration that these options describe, before its checks.
pub fn build_raw_config(options: &SingleNodeArgs) -> Result<RawConfig, ConfigError> {
    let file =
        absolute("file", options.file.as_ref().ok_or_else(|| bad_key("file", "is missing"))?)?;
    let data = match &options.data {
        Some(data) => absolute("data", data)?,
        None => file.with_extension("packmaster"),
    };
    let port_of = |plus: u16, key: &str| {
        let why =
            || format!("port {} + {plus} is above 65535: give --{key} HOST:PORT", options.port());
        let port = options.port().checked_add(plus).ok_or_else(|| bad_key(key, why()));
        port.map(|port| format!("{DEFAULT_HOST}:{port}"))
    };
    let durus = if options.address.is_empty() {
        vec![format_tcp_address(options.host(), options.port())]
    } else {
        options.address.iter().map(|given| socket_address(given)).collect::<Result<_, _>>()?
    };
    let member = RawMember {
        id: 1,
        name: "n1".into(),
        durus: durus[0].clone(),
        peer: options.peer.clone().map_or_else(|| port_of(PEER_PORT_OFFSET, "peer"), Ok)?,
        http: options.http.clone().map_or_else(|| port_of(HTTP_PORT_OFFSET, "http"), Ok)?,
        ..RawMember::default()
    };
    let allow_quit = options.allow_quit.then_some(true);
    let unix = options.owner.is_some() || options.group.is_some() || options.umask.is_some();
    Ok(RawConfig {
        cluster: cluster_name(&file, &data),
        node: "n1".into(),
        data,
        // A file that this user may not look for is not missing, and the import reports why it cannot be read.
        import: file.try_exists().unwrap_or(true).then_some(file),
        listen: RawListen {
            durus: (durus.len() > 1).then_some(OneOrMore(durus)),
            unix: unix.then(|| RawUnix {
                owner: options.owner.clone(),
                group: options.group.clone(),
                umask: options.umask.clone(),
            }),
            ..RawListen::default()
        },
        member: vec![member],
        limits: RawLimits { allow_quit, ..RawLimits::default() },
        log: RawLog {
            level: options.logginglevel.map(|number| python_log_level_name(number).into()),
            file: options.logfile.as_deref().map(|path| absolute("logfile", path)).transpose()?,
            ..RawLog::default()
        },
        ..RawConfig::default()
    })
}

/// For Python, and so for stock Durus, an empty host means all IPv4 addresses.
pub fn parse_listen_host(given: &str) -> Result<String, !> {
    Ok(if given.is_empty() { "0.0.0.0" } else { given }.to_owned())
}

/// The name of the file, in the characters that the name of a cluster may have.
fn cluster_name(file: &Path, data: &Path) -> String {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if (1..=NAME_CHARS_MAX).contains(&stem.len()) && stem.chars().all(fits) {
        return stem.into_owned();
    }
    let ascii = deunicode::deunicode(&stem);
    let name = Vec::from_iter(ascii.split(|c| !fits(c)).filter(|word| !word.is_empty())).join("-");
    let name = name.trim_start_matches(['.', '-']);
    // Before 0.7.0, all such files got the fallback, and their directories keep it.
    let identity = std::fs::read_to_string(data.join(identity::NAME)).unwrap_or_default();
    let has_fallback =
        identity.lines().any(|line| line == format!("cluster = \"{FALLBACK_NAME}\""));
    if has_fallback || name.is_empty() {
        FALLBACK_NAME.to_owned()
    } else {
        format!("{name:.NAME_CHARS_MAX$}")
    }
}

/// Makes a path absolute, because the node may be started in any directory.
fn absolute(key: &str, path: &Path) -> Result<PathBuf, ConfigError> {
    normalise_path(path).map_err(|error| bad_key(key, error.to_string()))
}

/// Makes a relative socket path absolute, since stock Durus accepts those. Other addresses are returned unchanged.
pub fn socket_address(given: &str) -> Result<String, ConfigError> {
    if given.starts_with(['/', '@']) || given.is_empty() || host_and_port(given).is_some() {
        return Ok(given.to_owned());
    }
    Ok(absolute("address", Path::new(given))?.to_string_lossy().into_owned())
}

pub fn format_tcp_address(host: &str, port: u16) -> String {
    let bare = format!("{host}:{port}");
    match host_and_port(&bare) {
        None if host.contains(':') && !host.starts_with('[') => format!("[{host}]:{port}"),
        _ => bare,
    }
}

fn python_log_level_name(number: u32) -> &'static str {
    match number {
        0..=10 => "debug",
        11..=20 => "info",
        21..=30 => "warning",
        31..=40 => "error",
        _ => "critical",
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        single: SingleNodeArgs,
    }

    fn written(args: &[&str]) -> anyhow::Result<Config> {
        let cli = Cli::try_parse_from([&["x", "--file", "/srv/site.durus"], args].concat());
        let text = generate_config_text(&cli?.single)?;
        Ok(Config::parse(&text, "written", &[]).unwrap())
    }

    #[test]
    fn the_options_of_durus_s_make_a_configuration() {
        let config = written(&[]).unwrap();
        assert_eq!((config.cluster.as_str(), config.members.len()), ("site", 1));
        assert_eq!(config.data, Path::new("/srv/site.packmaster"));
        assert_eq!(config.import, None, "there is no such file");
        assert_eq!(config.listen.durus[0].to_string(), "127.0.0.1:2972");
        assert_eq!(config.listen.peer, "127.0.0.1:3972");
        assert!(!config.limits.clients.allow_quit);
        let config = written(&["--host", "::", "--port", "3000", "--allow-quit"]).unwrap();
        assert_eq!(config.listen.durus[0].to_string(), "[::]:3000");
        assert_eq!(config.listen.http, "127.0.0.1:5000");
        assert!(config.limits.clients.allow_quit);
        let unix = ["--address", "/run/durus.sock", "--address", "@durus", "--owner", "www"];
        let more = ["--umask", "0007", "--logginglevel", "30", "--logfile", "/var/log/durus.log"];
        let config = written(&[&unix[..], &more].concat()).unwrap();
        assert_eq!(config.listen.durus.len(), 2);
        assert_eq!((config.listen.unix.umask, config.log.level), (Some(7), slog::Level::Warning));
    }

    #[test]
    fn a_cluster_is_named_after_its_file_unless_its_directory_has_the_fallback() {
        let data = tempfile::tempdir().unwrap();
        let name = |file: &str| cluster_name(file.as_ref(), data.path());
        assert_eq!(
            ["Läden 2.durus", "(-).durus", "a.b.durus"].map(name),
            ["Laden-2", "single", "a.b"]
        );
        assert_eq!(name(&"é".repeat(70)), "e".repeat(64));
        let disk = crate::disk::posix::PosixDisk::new(data.path());
        identity::rewrite_or_create(&disk, "single", packmaster_core::types::NodeId(1), || {
            Ok([1; 16])
        })
        .unwrap();
        assert_eq!(name("Läden 2.durus"), "single");
    }

    #[test]
    fn a_relative_socket_is_in_the_working_directory() {
        let wanted = std::env::current_dir().unwrap().join("run/durus");
        assert_eq!(socket_address("run/durus").unwrap(), wanted.to_string_lossy());
    }

    #[test]
    fn impossible_options_are_refused() {
        let why = |args: &[&str]| written(args).unwrap_err().to_string();
        assert!(why(&["--port", "65000"]).contains("--peer"), "{}", why(&["--port", "65000"]));
        assert!(why(&["--address", "/s", "--umask", "9"]).contains("octal"));
        assert!(why(&["--owner", "www"]).contains("--address"));
        assert!(why(&["--address", "@x", "--host", "h"]).contains("--host"));
    }
}
