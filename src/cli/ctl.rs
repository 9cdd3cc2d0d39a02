//! `packmaster ctl`: the commands of administrators.
//!
//! There is one file for each command. A command sends its request to the peer port of any node, which finds the leader
//! itself, and turns the answer into a `CtlOutput` or a `Failure`. Only [`run`] prints: data to standard output,
//! messages to standard error. A command that changes something is never sent twice. If its answer does not arrive, ctl
//! reports that the outcome is unknown.

mod database;
mod hosts;
mod observe;
mod operate;
mod options;
pub(crate) mod recover;

use std::process::ExitCode;
use std::time::Duration;

pub use operate::pause::rewrite_pause_node_flag;
use packmaster_proto::admin::AdminReply;
pub(crate) use packmaster_server::config::OutputFormat;
use packmaster_server::errln;
use packmaster_server::system::print_error_and_fail;
use serde_json::json;

use self::hosts::{authority, copy, invite, member};
use self::observe::{generations, history, log, probe, record, status, support, top, what_if};
use self::operate::{config, drain, pack, pause, promote, upgrade, verify};
use self::options::Options;
use self::recover::{accept_loss, archive_loss, backup, orphans, rescue, restore, salvage, undo};
pub(crate) use crate::client::Failure;
pub use crate::client::{self};
use crate::tools::print;

/// Interval between requests when following something in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit status: 0 done; 1 refused or failed; 2 usage; 3 no node could be reached; 4 timed out, outcome unknown.
Example: packmaster ctl --node db1:3972,db2:3972,db3:3972 status")]
pub struct Args {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    verb: Verb,
}

/// `packmaster status`.
#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    status: status::Args,
}

impl From<StatusArgs> for Args {
    fn from(StatusArgs { options, status }: StatusArgs) -> Args {
        Args { options, verb: Verb::Status(status) }
    }
}

/// `packmaster invite`.
#[derive(Debug, clap::Args)]
pub struct InviteArgs {
    #[command(flatten)]
    invite: invite::Args,
    #[command(flatten)]
    options: Options,
}

impl From<InviteArgs> for Args {
    fn from(InviteArgs { options, invite }: InviteArgs) -> Args {
        Args { options, verb: Verb::Invite(invite) }
    }
}

/// The commands as `--help` lists them.
pub const GROUPS: [(&str, &[&str]); 6] = [
    ("Look at the cluster", &["status", "history", "top", "log", "generations", "probe"]),
    (
        "Maintenance",
        &["pack", "config", "promote", "drain", "pause", "resume", "upgrade", "verify"],
    ),
    ("Backups and earlier states", &["backup", "restore", "undo", "at", "copy"]),
    ("Members and certificates", &["member", "invite", "authority"]),
    (
        "After a loss of data or disks",
        &["accept-loss", "accept-archive-loss", "rescue", "salvage", "orphans"],
    ),
    ("Testing and bug reports", &["what-if", "support", "record"]),
];

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Show the health of the cluster, and what to do next
    Status(status::Args),
    /// Ask one node whether it is healthy, ready, master or slave, for health checks
    Probe(probe::Args),
    /// Show the busiest clients, and the objects with most conflicts and loads
    Top(top::Args),
    /// Make another node the master
    Promote(promote::Args),
    /// Start, follow or cancel a pack
    Pack(pack::Args),
    /// Show past elections, packs and changes, with their reasons
    History(history::Args),
    /// Show or change the settings of the whole cluster
    #[command(subcommand, after_help = "Example: packmaster ctl config show")]
    Config(config::Verb),
    /// Show the current and older database files on each node
    #[command(after_help = generations::HELP)]
    Generations,
    /// Verify the nodes' files now, by their hash chains
    Verify(verify::Args),
    /// Show the nodes' logs, or raise the log level for a while
    Log(log::Args),
    /// Simulate a failure or a pack; the cluster is not touched
    WhatIf(what_if::Args),
    /// Save the recent inputs of a node for `packmaster replay`
    Record(record::Args),
    /// Collect everything for a bug report into one archive
    Support(support::Args),
    /// Copy the current or an earlier state of the database to a file
    Backup(backup::Args),
    /// Serve the database as of an earlier point in time, read-only
    At(backup::AtArgs),
    /// Take transactions back with a new one, and keep the others
    Undo(undo::Args),
    /// Return the running cluster to an earlier state
    Restore(restore::Args),
    /// Say what a copied data directory is, or take the archive back from a copy
    #[command(subcommand, after_help = "Example: packmaster ctl copy new-database")]
    Copy(copy::Verb),
    /// List, show or export data that a node has discarded and set aside
    #[command(subcommand, after_help = "Example: packmaster ctl orphans list")]
    Orphans(orphans::Verb),
    /// List, add or remove members, or replace a member's disk
    #[command(subcommand, after_help = "Example: packmaster ctl member list")]
    Member(member::Verb),
    /// Invite a node, a proxy or an administrator; the same as `packmaster invite`
    Invite(invite::Args),
    /// Show or copy the key of the cluster's own CA, revoke a certificate, or create a new CA
    Authority(authority::Args),
    /// Let a single node take commits again, without those that it is missing
    #[command(after_help = accept_loss::HELP)]
    AcceptLoss,
    /// Let the archive continue without what it has lost
    #[command(after_help = archive_loss::HELP)]
    AcceptArchiveLoss,
    /// Create a new cluster from the remaining nodes when most disks are lost
    #[command(subcommand, after_help = "Example: packmaster ctl rescue show db1:3972")]
    Rescue(rescue::Verb),
    /// Keep what is readable when the same bytes are damaged on every node and there is no backup
    Salvage(salvage::Args),
    /// Check whether the nodes can be upgraded to the version of this program
    #[command(subcommand, after_help = "Example: packmaster ctl upgrade check")]
    Upgrade(upgrade::Verb),
    /// Prepare a node for maintenance: move its clients and the master role to other nodes
    Drain(drain::Args),
    /// Stop automatic elections, of the cluster or for one node
    Pause(pause::PauseArgs),
    /// Allow automatic elections again
    Resume(pause::ResumeArgs),
}

/// What a command of ctl prints, and its exit status.
#[derive(Debug, Default)]
struct CtlOutput {
    /// The output for people, without a newline at the end.
    text: String,
    /// The output for scripts.
    json: serde_json::Value,
    /// Other than 0 only for commands that report something by it.
    exit_code: u8,
}

impl CtlOutput {
    /// The answer of a command that has already printed everything.
    fn empty() -> CtlOutput {
        CtlOutput::default()
    }

    /// The answer of a command that has succeeded, and has only a message.
    fn from_message(text: String) -> CtlOutput {
        CtlOutput { json: json!({"outcome": "done", "message": text}), text, exit_code: 0 }
    }

    /// Every command that can change something says whether it has.
    fn changed(mut self, has_changed: bool) -> CtlOutput {
        self.json["changed"] = has_changed.into();
        self
    }

    fn has_changed(&self) -> bool {
        self.json["changed"] == true
    }
}

/// Runs the command, prints the result and returns the exit status.
pub fn run(args: Args) -> ExitCode {
    let Args { options, verb } = args;
    let output = options.output;
    // The usual search of this host would advise starting the nodes that these commands need stopped.
    let has_own_places = match &verb {
        Verb::Rescue(_) => true,
        Verb::Copy(verb) => verb.is_for_directory(),
        Verb::Salvage(args) => args.dir.is_some(),
        _ => false,
    };
    let client = match &verb {
        _ if has_own_places && options.has_no_node_address() => {
            options.build_client_for(Vec::new())
        }
        Verb::Restore(args) => options.build_client_without_guess(args.cluster.digits()),
        Verb::Undo(args) => options.build_client_without_guess(args.cluster.digits()),
        _ => options.build_client(),
    };
    let is_check = matches!(&verb, Verb::Status(args) if args.check);
    let client = match client {
        Ok(client) => client,
        Err(error) if is_check => return fail_check(&error, output),
        Err(error) => return print_error_and_fail("packmaster ctl", error),
    };
    let is_for_people = matches!(&verb, Verb::Status(args) if args.is_without_watch_or_check())
        && output == OutputFormat::Table;
    let is_invite = matches!(verb, Verb::Invite(_));
    let result = match verb {
        Verb::Status(args) => status::run(&client, &args, output),
        Verb::Probe(args) => probe::run(&client, &args),
        Verb::Top(args) => top::run(&client, &args),
        Verb::Promote(args) => promote::run(&client, &args),
        Verb::Pack(args) => pack::run(&client, &args),
        Verb::History(args) => history::run(&client, &args, output),
        Verb::Config(verb) => config::run(&client, &verb),
        Verb::Generations => generations::run(&client),
        Verb::Verify(args) => verify::run(&client, &args),
        Verb::Log(args) => log::run(&client, &args, output),
        Verb::WhatIf(args) => what_if::run(&client, &args),
        Verb::Record(args) => record::run(&client, &args),
        Verb::Support(args) => support::run(&client, &args, output),
        Verb::Backup(args) => backup::run(&client, &args, &options),
        Verb::At(args) => backup::serve_past_state(&client, &args),
        Verb::Undo(args) => undo::run(&client, &args, &options),
        Verb::Restore(args) => restore::run(&client, &args, &options),
        Verb::Copy(verb) => copy::run(&client, &verb, options.data.as_deref()),
        Verb::Orphans(verb) => orphans::run(&client, &verb),
        Verb::Member(verb) => member::run(&client, &verb, options.tls.directory()),
        Verb::Invite(args) => invite::run(&client, &args),
        Verb::Authority(args) => authority::run(&client, &args),
        Verb::AcceptLoss => accept_loss::run(&client),
        Verb::AcceptArchiveLoss => archive_loss::run(&client),
        Verb::Rescue(verb) => rescue::run(&client, &verb),
        Verb::Salvage(args) => salvage::run(&client, &args),
        Verb::Upgrade(verb) => upgrade::run(&client, &verb),
        Verb::Drain(args) => drain::run(&client, &args),
        Verb::Pause(args) => pause::pause_elections(&client, args),
        Verb::Resume(args) => pause::resume_elections(&client, args),
    };
    let result = match result {
        Err(Failure::Unreachable(why)) if options.has_no_node_address() && !has_own_places => {
            status::report_local_services(why, is_for_people, options.data.as_slice())
        }
        other => other,
    };
    match result {
        Ok(answer) => {
            match output {
                _ if answer.text.is_empty() && answer.json.is_null() => {}
                OutputFormat::Table => print(&answer.text),
                OutputFormat::Json => print(&format!("{:#}", answer.json)),
            }
            if is_invite && let Err(failure) = invite::withdraw_if_not_printed(&client, &answer) {
                return fail(&failure, output);
            }
            ExitCode::from(answer.exit_code)
        }
        Err(failure) if is_check => fail_check(&failure, output),
        Err(failure) => fail(&failure, output),
    }
}

fn fail(failure: &Failure, output: OutputFormat) -> ExitCode {
    errln!("packmaster ctl: {failure}");
    if output == OutputFormat::Json {
        let message = failure.to_string();
        let outcome = failure.outcome_name();
        print(&json!({"outcome": outcome, "changed": null, "message": message}).to_string());
    }
    ExitCode::from(failure.code())
}

/// Whatever has kept `status --check` from asking, it knows nothing of the cluster. Plugins read only standard output.
fn fail_check(why: &dyn std::fmt::Display, output: OutputFormat) -> ExitCode {
    let why = why.to_string();
    if output == OutputFormat::Table {
        print(&format!("Unknown: {}", Vec::from_iter(why.lines().map(str::trim)).join(" ")));
    }
    fail(&Failure::Unreachable(why), output)
}

/// The answer of a change that only reports success.
fn success_output(reply: AdminReply) -> CtlOutput {
    let data = serde_json::from_slice(&reply.json).unwrap_or(serde_json::Value::Null);
    let json = json!({"outcome": "done", "message": reply.message, "data": data});
    CtlOutput { text: reply.message, json, exit_code: 0 }.changed(!reply.is_unchanged)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches, Parser};

    use super::*;
    use crate::client::require_success;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        ctl: Args,
    }

    fn parse(line: &str) -> Result<Args, clap::Error> {
        let words = std::iter::once("ctl").chain(line.split_whitespace());
        // The user may have exported PACKMASTER_NODES or PACKMASTER_TLS.
        let command = Cli::command().mut_args(|arg| arg.env(None));
        Cli::from_arg_matches(&command.try_get_matches_from(words)?).map(|cli| cli.ctl)
    }

    #[test]
    fn common_flags_stand_before_or_after_the_verb() {
        let nodes = |line| parse(line).unwrap().options.resolve_node_addresses().unwrap();
        let line = "--timeout 3s status --check --output json --nodes a:1,b,";
        assert_eq!(nodes(line), ["a:1", "b:3972"]);
        let options = parse(line).unwrap().options;
        assert_eq!(
            (options.build_client().unwrap().timeout(), options.output),
            (Duration::from_secs(3), OutputFormat::Json)
        );
        assert_eq!(
            nodes("promote n2 --node a:1"),
            ["a:1"],
            "the node to promote is not one to ask"
        );
        assert_eq!(nodes("verify n2 --node a:1"), ["a:1"], "nor is the one to verify");
        assert!(parse("pause").unwrap().options.has_no_node_address());
        assert_eq!(nodes("pause --node /run/x.sock"), ["/run/x.sock"]);
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in [
            "",
            "dance",
            "promote",
            "status --wait",
            "--timeout soon status",
            "config",
            "config set x",
            "--node 3972 status",
            "--node db1:x status",
        ] {
            assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
        }
        assert_eq!(parse("pack --wait --cancel").unwrap_err().exit_code(), 2);
    }

    #[test]
    fn replies_and_exit_codes() {
        let reply = |outcome| AdminReply { outcome, message: "so".into(), ..Default::default() };
        assert_eq!(require_success(reply(0)).unwrap().message, "so");
        assert_eq!(require_success(reply(1)).unwrap_err().code(), 1);
        let unknown = require_success(reply(2)).unwrap_err();
        assert_eq!(unknown.code(), 4);
        assert!(unknown.to_string().contains("ctl history"), "the remedy is told");
        assert!(unknown.to_string().contains("may still take effect"), "{unknown}");
        assert_eq!(
            require_success(reply(99)).unwrap_err().code(),
            4,
            "an outcome of a later version"
        );
        assert_eq!(Failure::Unreachable(String::new()).code(), 3);
    }
}
