//! The binary `packmaster`, with one subcommand for each task.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser};
use packmaster_cli::tools::setup;
use packmaster_cli::{ctl, tools};
use packmaster_server::{config, errln, node, proxy, security, sudo, terminal};

/// A highly available storage server for Durus
#[derive(Debug, Parser)]
#[command(
    version = packmaster_server::system::VERSION_AND_PROFILE,
    after_help = "The guides are in share/doc/packmaster/guides below /usr or /usr/local, and in deploy/guides of \
                  the source.\n\
                  Examples: packmaster serve --file site.durus\n  packmaster status   # in another terminal"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The commands as `--help` lists them.
const GROUPS: [(&str, &[&str]); 4] = [
    ("Run a cluster", &["serve", "invite", "join", "status", "ctl", "service", "leave"]),
    ("Files and archives", &["shelf", "archive", "replicate"]),
    ("Configuration by hand", &["node", "proxy", "config", "cert", "cluster"]),
    ("Testing and tools", &["playground", "drill", "bench", "replay", "completions", "man"]),
];

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Serve a Durus file, in place of `durus -s`
    Serve(setup::serve::Args),
    /// Print the `join` command for a new node, proxy or administrator
    Invite(ctl::InviteArgs),
    /// Join a cluster with a token from `packmaster invite`
    Join(setup::join::Args),
    /// Install or remove a systemd service for a node or a proxy
    Service(setup::service::Args),
    /// Stop the cluster, and write the database to a file for stock Durus
    Leave(setup::leave::Args),
    /// Start a whole cluster on this machine, to try things out
    Playground(tools::playground::Args),
    /// Rehearse restarts, failures and restores on a temporary cluster
    Drill(tools::drill::Args),
    /// Run one node from a configuration file
    Node(node::Args),
    /// Run, inspect or reload a proxy, which keeps its clients connected when a node fails
    Proxy(proxy::Args),
    /// Create a cluster from a configuration file
    #[command(
        subcommand,
        after_help = "Example: packmaster cluster init --config /etc/packmaster.toml"
    )]
    Cluster(node::init::Verb),
    /// Manage a running cluster: packs, backups, members and more
    Ctl(ctl::Args),
    /// Show the health of the cluster; the same as `ctl status`
    Status(ctl::StatusArgs),
    /// Keep a copy of a Durus file up to date, without a cluster
    Replicate(tools::replicate::Args),
    /// List or verify the archive of commits
    #[command(subcommand, after_help = "Example: packmaster archive list s3://bucket/site")]
    Archive(tools::archive::Verb),
    /// The remote side of `replicate -n HOST`
    #[command(hide = true)]
    Source(tools::replicate::serve::Args),
    /// Inspect, verify, convert or repair a Durus file
    Shelf(tools::shelf::Args),
    /// Replay a recording from `ctl record`, to find a bug
    Replay(tools::replay::Args),
    /// Measure the speed of packmaster or of a stock Durus server
    Bench(tools::bench::Args),
    /// Print an example configuration, or check a file
    Config(config::Args),
    /// Issue TLS certificates for nodes, proxies and administrators
    Cert(security::Args),
    /// Print a completion script for a shell
    Completions(tools::manual::CompletionsArgs),
    /// Write the manual pages
    Man(tools::manual::ManArgs),
}

/// `--json` is `--output json` in every command that has that option. Only clap knows whether a word is an option or a
/// value.
fn parse_command_line(mut words: Vec<OsString>) -> Result<Command, clap::Error> {
    let attempt = |words: &[OsString]| {
        let program = tools::manual::fitted_in_groups(Cli::command(), &GROUPS, &ctl::GROUPS);
        let matches = program.try_get_matches_from(words)?;
        Cli::from_arg_matches(&matches).map(|cli| cli.command)
    };
    let is_unknown = |error: &clap::Error, option: &str| {
        error.kind() == ErrorKind::UnknownArgument
            && error.get(ContextKind::InvalidArg).is_some_and(|word| word.to_string() == option)
    };
    let error = match attempt(&words) {
        Err(error) if is_unknown(&error, "--json") => error,
        parsed => return parsed.map_err(|error| point_to_ctl(error, &words)),
    };
    if let Some(word) = words.iter_mut().find(|word| *word == "--json") {
        *word = "--output=json".into();
    }
    attempt(&words).map_err(|later| if is_unknown(&later, "--output") { error } else { later })
}

/// Adds a tip if the unknown command is one of `ctl`, such as `packmaster backup`.
fn point_to_ctl(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let mut verbs = ctl::GROUPS.iter().flat_map(|(_, verbs)| *verbs);
    let unknown = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
    if let Some(verb) = verbs.find(|verb| unknown.as_deref() == Some(**verb) && words[1] == **verb)
    {
        let tip = format!("that is a command of ctl: packmaster ctl {verb}");
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn main() -> ExitCode {
    let words = ctl::rewrite_pause_node_flag(std::env::args_os().collect());
    let command = parse_command_line(words).unwrap_or_else(|error| error.exit());
    // As root, a node would leave files that its own user cannot read.
    let may_run_as_root = !matches!(command, Command::Node(_) | Command::Cluster(_));
    setup::service::record_own_start();
    let is_server = matches!(command, Command::Node(_) | Command::Proxy(_));
    if is_server || matches!(command, Command::Serve(_) | Command::Join(_)) {
        config::memory::adopt_cgroup_limit();
    }
    if is_server {
        packmaster_server::runtime::allocator::restart_with_fitting_settings();
    }
    let code = run_subcommand(command);
    if let Some(why) = terminal::output_error().filter(|_| code == ExitCode::SUCCESS && !is_server)
    {
        errln!("packmaster: the command was carried out, but its output cannot be written: {why}");
        return ExitCode::FAILURE;
    }
    if code != ExitCode::SUCCESS
        && may_run_as_root
        && let Some(advice) = sudo::sudo_hint()
    {
        errln!("{advice}");
    }
    code
}

fn run_subcommand(command: Command) -> ExitCode {
    match command {
        Command::Serve(args) => setup::serve::run(args),
        Command::Invite(args) => ctl::run(args.into()),
        Command::Join(args) => setup::join::run(&args),
        Command::Service(args) => setup::service::run(&args),
        Command::Leave(args) => setup::leave::run(&args),
        Command::Playground(args) => tools::playground::run(args),
        Command::Drill(args) => tools::drill::run(args),
        Command::Node(args) => node::run(args),
        Command::Proxy(args) => tools::proxy::run(args),
        Command::Cluster(verb) => node::init::run(verb),
        Command::Ctl(args) => ctl::run(args),
        Command::Status(args) => ctl::run(args.into()),
        Command::Replicate(args) => tools::replicate::run(args),
        Command::Archive(verb) => tools::archive::run(verb),
        Command::Source(args) => tools::replicate::serve::run(args),
        Command::Shelf(args) => tools::shelf::run(args),
        Command::Replay(args) => tools::replay::run(&args),
        Command::Bench(args) => tools::bench::run(args),
        Command::Config(args) => config::run(args),
        Command::Cert(args) => security::run(args),
        Command::Completions(args) => tools::manual::print_completions(args, Cli::command()),
        Command::Man(args) => tools::manual::write_man_pages(args, Cli::command()),
    }
}

#[cfg(test)]
mod tests;
