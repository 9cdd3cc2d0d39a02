//! The binary `packmaster`, with one subcommand for each task.

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use packmaster::{config, ctl, node, proxy, security, tools};

/// A highly available storage server for Durus
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Example: packmaster playground, then packmaster ctl status in another terminal\n\
        The directory guides/ is in /usr/share/doc/packmaster, and in deploy/ of the source."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start a whole cluster on this machine, to try things out
    Playground(tools::playground::Args),
    /// Rehearse restarts, failures and restores on a cluster of its own, and report on them
    Drill(tools::drill::Args),
    /// Run one node
    Node(node::Args),
    /// Keep the clients of this host connected, whichever node dies
    Proxy(proxy::Args),
    /// Form a new cluster
    #[command(subcommand)]
    Cluster(node::init::Verb),
    /// Manage a running cluster
    Ctl(ctl::Args),
    /// Keep a copy of a Durus file up to date, without a cluster
    Replicate(tools::replicate::Args),
    /// List or verify an archive that `replicate --archive` has written
    #[command(subcommand, after_help = "Example: packmaster archive list s3://bucket/site")]
    Archive(tools::archive::Verb),
    /// The remote side of `replicate -n HOST`
    #[command(hide = true)]
    Source(tools::replicate::serve::Args),
    /// Work on database files
    Shelf(tools::shelf::Args),
    /// Run a flight recording through the core again, and show what happened
    Replay(tools::replay::Args),
    /// Measure a Durus server, packmaster or stock Durus
    Bench(tools::bench::Args),
    /// Print an example configuration, or check a file
    Config(config::Args),
    /// Make certificates for TLS between nodes, and for administrators
    Cert(security::Args),
    /// Print a script that lets a shell complete these commands
    Completions(tools::manual::CompletionsArgs),
    /// Write the manual pages
    Man(tools::manual::ManArgs),
}

fn main() -> ExitCode {
    match Cli::parse_from(ctl::member_as_argument(std::env::args_os().collect())).command {
        Command::Playground(args) => tools::playground::run(args),
        Command::Drill(args) => tools::drill::run(args),
        Command::Node(args) => node::run(args),
        Command::Proxy(args) => proxy::run(args),
        Command::Cluster(verb) => node::init::run(verb),
        Command::Ctl(args) => ctl::run(args),
        Command::Replicate(args) => tools::replicate::run(args),
        Command::Archive(verb) => tools::archive::run(verb),
        Command::Source(args) => tools::replicate::serve::run(args),
        Command::Shelf(args) => tools::shelf::run(args),
        Command::Replay(args) => tools::replay::run(&args),
        Command::Bench(args) => tools::bench::run(args),
        Command::Config(args) => config::run(args),
        Command::Cert(args) => security::run(args),
        Command::Completions(args) => tools::manual::completions(args, Cli::command()),
        Command::Man(args) => tools::manual::man(args, Cli::command()),
    }
}
