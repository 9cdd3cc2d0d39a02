//! `ctl restore`: returns a running cluster to an earlier state.
//!
//! A node finds the state in its files and reports what would change (`plan`). A file that no node has is first
//! uploaded to a node. Then the request goes to the Raft leader, and the rest runs as a pack.

mod discarded;
mod interrupt;
mod pipe;
pub(in crate::ctl) mod plan;
mod scratch;
mod warnings;

use std::io::{self, IsTerminal};
use std::path::Path;
use std::time::{Duration, Instant};

use packmaster_core::admin::render;
use packmaster_core::control::DecisionKind;
use packmaster_core::next_step;
use packmaster_core::shelf::Moment;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::plan_restore::State;
use packmaster_proto::admin::{Pack, PackVerb, Restore};
use packmaster_proto::control::RestoreSource;
use packmaster_server::errln;

use self::interrupt::InterruptGuard;
use self::plan::PreparedRestore;
use self::scratch::ScratchDirectory;
use crate::client::{Client, Failure, refused};
use crate::ctl::database::{ClusterIdArg, Database};
use crate::ctl::options::Options;
use crate::ctl::{CtlOutput, POLL_INTERVAL, success_output};
use crate::tools::archive::{FolderUpToPiece, RestorePoint, SecretKeyFileArg};
use crate::tools::from_archive::{STATE_OPTIONS, restore_archive_to_file};
use crate::tools::shelf::past::PointInTime;
use crate::tools::{error_text, own_command_replacing};

const PROGRESS_PRINT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("state")
        .args(["at_seq", "at_time", "from", "standard_input", "release"])
        .multiple(true)
        .required(true),
    override_usage = "packmaster ctl restore [OPTIONS] <--at-seq|--at-time|--from> <STATE>\n       packmaster ctl \
        restore [OPTIONS] - <FILE\n       packmaster ctl restore --release",
    after_help = "\
Shows what would change, and asks for confirmation. All later commits are discarded, including those made while it \
runs. The next transaction of each client sees the restored state; some restores disconnect the clients for that. \
Members and settings do not change. The previous state is kept for a day, so the restore can be undone. Ctrl-C \
cancels a restore that has not taken effect yet. This needs the role admin.

Examples:
  packmaster ctl restore --at-time 1h --dry-run
  packmaster ctl restore --at-seq 1234
  packmaster ctl restore --from friday.durus --yes
  packmaster ctl restore - --yes <friday.durus
  packmaster ctl restore --from s3://bucket/site --at-time \"2026-12-18 18:00+01:00\""
)]
pub struct Args {
    #[command(flatten)]
    at: PointInTime,
    /// Take the state from this Durus file, or from this archive: a directory or s3://BUCKET/PREFIX
    #[arg(long, value_name = "FILE-OR-ARCHIVE")]
    from: Option<String>,
    /// Take the state from the Durus file on standard input. It is first copied into TMPDIR
    #[arg(value_name = "-", value_parser = pipe::parse_dash, conflicts_with = "from")]
    standard_input: Option<String>,
    /// With an archive: restore the file in this folder, up to and including this object
    #[arg(long, value_name = "FOLDER[/OBJECT]", requires = "from")]
    up_to: Option<FolderUpToPiece>,
    #[command(flatten)]
    identity: SecretKeyFileArg,
    /// Show what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    pub(in crate::ctl) cluster: ClusterIdArg,
    /// Restore nothing, but stop keeping the states from before earlier restores, to free their disk space
    #[arg(long, conflicts_with_all = ["at_seq", "at_time", "from", "standard_input", "dry_run"])]
    release: bool,
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    options: &Options,
) -> Result<CtlOutput, Failure> {
    let database = Database::reach(client, options, &args.cluster)?;
    if args.release {
        let release = Restore { release: true, ..Restore::default() };
        return client.change(Verb::Restore(release)).map(success_output);
    }
    let interrupt =
        InterruptGuard::install_signal_handlers(!args.yes && io::stdin().is_terminal())?;
    let from = args.from.as_ref().or(args.standard_input.as_ref());
    let dry_run = |file_bytes| {
        let source = Some(RestoreSource { file_bytes, ..RestoreSource::default() });
        client.look(Verb::Restore(Restore { source, dry_run: true, release: false }))
    };
    // A dry run comes first, so that a refusal does not wait for the files to be read.
    dry_run(from.map(|_| 0))?;
    args.at.refuse_if_clocks_disagree(client)?;
    let in_cluster = |state| PreparedRestore::from_cluster_history(client, state);
    let mut planned = match (from, args.at.requested_moment()) {
        (Some(from), _) => plan_from_file_or_archive(client, from, args, &interrupt)?,
        (None, Some(Moment::Seq(seq))) => in_cluster(State::AtSeq(seq.0))?,
        (None, Some(Moment::Time(time_us))) => in_cluster(State::AtWallUs(time_us))?,
        (None, None) => unreachable!("the parser requires a state"),
    };
    let status = client.status()?;
    planned.add_warnings(&status);
    let mut json = planned.preview_json();
    json["dry_run"] = args.dry_run.into();
    json["database"] = database.to_json();
    let heading = database.heading();
    if planned.has_no_effect() {
        errln!("{heading}");
        let state = &planned.target_description;
        let text = format!("nothing to restore: the present state is the same as {state}");
        json["generation"] = status.generation.map(|current| current.number).into();
        json["message"] = text.clone().into();
        return Ok(CtlOutput { text, json, exit_code: 0 }.changed(false));
    }
    if from.is_some() {
        dry_run(planned.file_bytes)?;
    }
    let plan = format!("{heading}\n{}", planned.preview_text());
    if args.dry_run {
        return Ok(CtlOutput { text: plan, json, exit_code: 0 }.changed(false));
    }
    errln!("{plan}");
    if !args.yes {
        prompt_for_confirmation(&planned, &database, from.is_some_and(|from| pipe::is_pipe(from)))?;
    }
    let last_decision = client.status()?.decisions;
    interrupt.lock_pending_cleanup().command_prints_outcome = true;
    let restore = Restore { source: Some(planned.to_restore_source()), ..Restore::default() };
    client.change(Verb::Restore(restore))?;
    let (text, generation) = wait_for_restore_end(client, last_decision, &interrupt)
        .map_err(|failure| planned.add_damage_advice(failure))?;
    // The text ends with the command that takes the restore back.
    let text = format!("{text} {}", database.naming_options());
    json["generation"] = generation.into();
    json["message"] = text.clone().into();
    errln!(
        "The previous state is kept for a day. To free its disk space earlier:\n  packmaster ctl restore --release {}",
        database.naming_options()
    );
    Ok(CtlOutput { text, json, exit_code: 0 }.changed(true))
}

fn plan_from_file_or_archive(
    client: &Client,
    from: &str,
    args: &Args,
    interrupt: &InterruptGuard,
) -> Result<PreparedRestore, Failure> {
    let place = from.trim_prefix("archive:");
    let moment = args.at.requested_moment();
    let is_pipe = pipe::is_pipe(from);
    if !is_pipe && place == from && !place.contains("://") && !Path::new(place).is_dir() {
        return PreparedRestore::from_file(client, Path::new(from), moment, from, None, interrupt);
    }
    let mut scratch =
        if is_pipe { ScratchDirectory::new()? } else { ScratchDirectory::for_archive(place)? };
    interrupt.lock_pending_cleanup().temp_directory = Some(scratch.path().to_owned());
    let file = scratch.state_file();
    if is_pipe {
        let file = scratch.path().join("input");
        let name = pipe::copy_to_file(from, &file)?;
        return PreparedRestore::from_file(client, &file, moment, name, None, interrupt);
    }
    let restore_point = RestorePoint { moment, up_to: args.up_to.clone(), has_older: false };
    let restored = restore_archive_to_file("ctl", place, restore_point, &args.identity, &file);
    if restored.is_err() && scratch.keep_if_useful() {
        interrupt.lock_pending_cleanup().temp_directory = None;
    }
    let (folder, summary) = restored.map_err(|error| refused(error_text(&error)))?;
    let mut planned =
        PreparedRestore::from_file(client, &file, None, place, Some(&summary), interrupt)?;
    // Another command may use that directory from now on.
    interrupt.lock_pending_cleanup().temp_directory = None;
    // Another timeline of the archive may have the same seq.
    let up_to = args.up_to.clone().or(folder.map(|folder| FolderUpToPiece { folder, piece: None }));
    planned.state_options.extend(up_to.map(|up_to| format!("--up-to {up_to}")));
    Ok(planned)
}

fn prompt_for_confirmation(
    planned: &PreparedRestore,
    database: &Database,
    is_from_pipe: bool,
) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        let state =
            String::from_iter(planned.state_options.iter().flat_map(|option| [option, " "]));
        let replaced = [&STATE_OPTIONS[..], &["--cluster-id"]].concat();
        let options = format!(
            "{state}{}--cluster-id={:.8} --yes",
            database.options_to_add(),
            database.cluster_id
        );
        let why = "nothing was restored, since there is no terminal to confirm on. To restore without confirmation";
        let why =
            format!("{why}{}", if is_from_pipe { ", give it the same input again" } else { "" });
        return Err(refused(next_step::run(own_command_replacing(&replaced, &options), why)));
    }
    errln!("{}\nRestore this state? Type yes:", database.heading());
    let mut answer = String::new();
    let is_yes =
        io::stdin().read_line(&mut answer).is_ok() && answer.trim().eq_ignore_ascii_case("yes");
    if is_yes { Ok(()) } else { Err(refused("nothing was restored")) }
}

/// Waits for the end of the first restore after `last_decision`. Returns what the history says, and the generation.
fn wait_for_restore_end(
    client: &Client,
    last_decision: u64,
    interrupt: &InterruptGuard,
) -> Result<(String, u64), Failure> {
    let mut last_print_time = Instant::now();
    let mut master_last_seen = Instant::now();
    let mut is_cancelling = false;
    loop {
        match client.status().and_then(|status| Ok((client.history(0)?, status))) {
            Ok((history, status)) => {
                let mut new =
                    history.decisions.iter().filter(|decision| decision.number > last_decision);
                let ends = [DecisionKind::Restore, DecisionKind::RestoreCancelled];
                let end = new.find(|decision| ends.contains(&decision.kind()));
                let has_opened = new.any(|decision| decision.is_opened());
                match end {
                    Some(end) if end.kind() == DecisionKind::RestoreCancelled && is_cancelling => {
                        let why = "the restore is cancelled, and the state is unchanged";
                        return Err(refused(why));
                    }
                    Some(end) if end.kind() == DecisionKind::RestoreCancelled => {
                        return Err(refused(format!("the state is unchanged: {}", end.why)));
                    }
                    Some(end) if has_opened && status.pack.is_none() => {
                        if interrupt.is_signalled() {
                            errln!("too late to cancel: the restore has already taken effect");
                        }
                        return Ok((format!("restored: {}", end.why), status.generation_number()));
                    }
                    None if interrupt.is_signalled() && status.restoring.is_some() => {
                        if !is_cancelling {
                            is_cancelling = true;
                            errln!(
                                "cancelling the restore; if you interrupt this too, it may still take effect"
                            );
                        }
                        // The cancel is refused during the new generation's election. The history shows the outcome.
                        let _ = client.change(Verb::Pack(Pack { verb: PackVerb::Cancel.into() }));
                    }
                    _ => {}
                }
                if let Some(pack) = &status.pack
                    && last_print_time.elapsed() >= PROGRESS_PRINT_INTERVAL
                {
                    errln!("{}", render::pack_nodes_line(pack));
                    last_print_time = Instant::now();
                }
                if status.master.is_some() {
                    master_last_seen = Instant::now();
                }
            }
            Err(_) if master_last_seen.elapsed() < client.timeout() => {}
            Err(failure) => errln!("packmaster ctl: {failure}"),
        }
        if master_last_seen.elapsed() >= client.timeout() {
            let why = "the cluster has no master; `packmaster ctl history` will show whether the state was restored";
            return Err(Failure::Unknown(why.into()));
        }
        std::thread::sleep(POLL_INTERVAL / 5);
    }
}
