//! `packmaster proxy`: the process around a proxy's `core`. `deploy/guides/applications.md` describes it for operators.
//!
//! Listeners, clients' connections and the run loop are those of `node`. `server` connects the parts, `dial` keeps a
//! link to each node, `monitor` answers status requests, and `status` sends them. `handover` replaces the running
//! program. `join` sets a proxy up from a token. Nothing else writes a file, except the log, its certificate, and the
//! list of `members` that the proxy has learned.

mod dial;
mod handover;
mod join;
mod members;
mod monitor;
mod search;
mod server;
mod signals;
mod status;
mod trouble;

use std::path::PathBuf;
use std::process::ExitCode;

pub use self::join::{join, set_up};
pub use self::monitor::STATUS_SOCKET_PREFIX;
pub use self::status::local_proxies;
use crate::config::{
    ConfigError, OneOrMore, OutputFormat, ProxyConfig, RawProxy, RawTls, split_list,
};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::token;
use crate::report::ReportOption;
use crate::security::PemFilePaths;
use crate::system::print_error_and_fail;

/// Exit status: 0 stopped as requested; 1 could not start, with the reason.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "In a cluster created with `serve`, use `packmaster invite --proxy` and `packmaster join` instead.\n\
        Example: packmaster proxy --listen /tmp/proxy.sock --nodes db1:3972,db2:3972,db3:3972\n\nSIGTERM and SIGINT \
        close the listeners at once, so that another proxy can take the addresses. Clients may stay for\nthe time set \
        in `drain`, and are then disconnected between two commands. SIGHUP reloads the certificate."
)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Where Durus clients connect: /PATH, @NAME or HOST:PORT; can be repeated
    #[arg(long, value_name = "ADDRESS", num_args = 1..)]
    listen: Vec<String>,
    /// Set up this proxy with a token from `packmaster invite --proxy`, a file with the token, or - for standard input.
    /// Without --listen, clients then connect to 127.0.0.1:2972, or to port 2990 if a node runs on the same host
    #[arg(long, value_name = "TOKEN", conflicts_with_all = ["nodes", "tls", "config"])]
    join: Option<String>,
    /// With --join: the directory for the proxy's key and configuration [default: CLUSTER-NAME.proxy]
    #[arg(long, value_name = "DIR", requires = "join")]
    data: Option<PathBuf>,
    /// The peer addresses of the nodes, as for ctl
    #[arg(long, visible_alias = "node", value_name = "HOST:PORT,...")]
    nodes: Vec<String>,
    /// Directory with ca.pem, cert.pem and key.pem, for nodes with TLS; `packmaster cert proxy` creates it
    #[arg(long, value_name = "DIR")]
    tls: Option<PathBuf>,
    /// Configuration file; deploy/proxy.toml shows the keys. The options above override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a key of the configuration, such as cache=256MiB, max_staleness=100ms or listen.http=127.0.0.1:2990
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// Stop when standard input ends, for programs that start proxies and must not leave any running
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show the proxies of this host
    #[command(
        after_help = "Exit status: 0 all proxies are ready; 1 a proxy is not ready, or none is running.\nExample: \
            packmaster proxy status /tmp/proxy.sock"
    )]
    Status {
        /// Only the proxy that listens here
        address: Option<String>,
        /// Format of the output
        #[arg(long, value_enum, default_value = "table")]
        output: OutputFormat,
    },
    /// Switch this host's proxies to the installed program and the current configuration; clients stay connected
    #[command(
        after_help = "Exit status: 0 all proxies are reloaded; 1 a proxy continues unchanged (the reason is printed), \
            runs another program than this command, or is no longer ready.\nExample: packmaster proxy reload"
    )]
    Reload {
        /// Only the proxy that listens here
        address: Option<String>,
        #[command(flatten)]
        report: ReportOption,
    },
    /// Let a proxy serve a node whose disk is from before the cluster grew. All later commits are given up
    #[command(
        after_help = "Exit status: 0 the proxy serves; 1 it does not (the reason is printed).\nExample: packmaster \
            proxy accept-rollback /tmp/proxy.sock"
    )]
    AcceptRollback {
        /// Where the proxy listens
        address: String,
        #[command(flatten)]
        report: ReportOption,
    },
}

/// Whether the command is `proxy status` without an address.
pub fn is_status_of_all(args: &Args) -> bool {
    matches!(args.verb, Some(Verb::Status { address: None, .. }))
}

pub fn run(args: Args) -> ExitCode {
    match &args.verb {
        Some(Verb::Status { address, output }) => return status::run(address.as_deref(), *output),
        Some(Verb::Reload { address, report }) => {
            return report.run(|| status::reload(address.as_deref()));
        }
        Some(Verb::AcceptRollback { address, report }) => {
            return report.run(|| status::accept_rollback(address));
        }
        None => {}
    }
    if let Some(given) = &args.join {
        let mut more = Vec::from_iter(args.overrides.iter().map(|given| format!("--set={given}")));
        more.extend(args.exit_with_stdin.then(|| "--exit-with-stdin".to_owned()));
        let Err(error) = token::read(given)
            .and_then(|token| join(&token, args.data.as_deref(), &args.listen, &more));
        return print_error_and_fail("packmaster proxy", error);
    }
    let home = args.config.as_deref().and_then(EnrolmentDirectory::of_configuration);
    if let Some(Err(error)) = home.as_ref().map(join::check_may_start) {
        crate::runtime::systemd::report_start_failure(&error);
        return print_error_and_fail("packmaster proxy", error);
    }
    let exit_with_stdin = args.exit_with_stdin;
    match config(args).map_err(Into::into).and_then(|config| server::run(config, exit_with_stdin)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            crate::runtime::systemd::report_start_failure(&error);
            print_error_and_fail("packmaster proxy", error)
        }
    }
}

fn config(args: Args) -> Result<ProxyConfig, ConfigError> {
    let mut raw = RawProxy::load(args.config.as_deref(), &args.overrides)?;
    if !args.listen.is_empty() {
        raw.listen.durus =
            Some(OneOrMore(args.listen.iter().flat_map(|list| split_list(list)).collect()));
    }
    if !args.nodes.is_empty() {
        raw.nodes = args.nodes;
    }
    if let Some(directory) = &args.tls {
        let PemFilePaths { ca, cert, key } = PemFilePaths::of_directory(directory);
        raw.tls = RawTls { mode: None, ca: Some(ca), cert: Some(cert), key: Some(key) };
    }
    raw.check()
}
