//! `ctl backup` and `ctl at`: copy the database as it is, or was at an earlier point in time, while commits continue.
//!
//! A backup is a copy of a generation's file up to a transaction. So its chain verifies it, stock Durus can open it,
//! and a new cluster can start with it. Any node can provide it, once a majority has confirmed that the node has every
//! acknowledged commit.
//!
//! * `transfer`: reads the file from the nodes, and verifies it on the way
//! * `damage`: waits if no node has an undamaged file
//! * `space`: stops a copy that does not fit, or would take the disk space that a node needs
//! * `part`: the file until it is complete; `unnamed`: the file of `ctl at`
//! * `name`: the names of backups in a directory
//! * `rotation`: removes the backups that `retention` does not keep
//! * `lineage`: decides which backups with names from version 0.2.0 are of this database

use std::fs::File;
use std::io::{self, IsTerminal};
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use indicatif::HumanBytes;
use lineage::LineageChecker;
use name::BackupFreshness;
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::problems::{COMMITS_MISSING_CODE, DIRECTORY_COPIED_CODE};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::replica::{
    Options, Replica, ReplicaError, Report, SharedSource, note_name, partial_file_name,
};
use packmaster_core::storage::view::ReadOnlyFileAdapter;
use packmaster_core::storage::{Disk, DiskError};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{BackupNoted, NoteBackup, NoteBackupAttempt, NoteRefusedBackup};
use packmaster_server::archive::DirectoryBinding;
use packmaster_server::config::OutputFormat;
use packmaster_server::disk::HashBehind;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::net::bind::resolve_client_port;
use packmaster_server::system::{parent, wall_us};
use part::PartialBackupFile;
use prost::Message;
use retention::Retention;
use serde_json::json;
use transfer::{BackupTransfer, TransferPlan, VerifiedCopy};
use unnamed::UnnamedFile;

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::tools::destination::{check_local_path, check_new_file_path, has_trailing_slash};
use crate::tools::shelf::past::{self, PointInTime};
use crate::tools::shelf::serve;
use crate::tools::{progress_bar_callback, split_dir_and_name};

mod damage;
mod lineage;
mod name;
mod part;
mod retention;
mod rotation;
mod space;
mod transfer;
mod unnamed;

/// The destination that stands for standard output.
const STDOUT_DESTINATION: &str = "-";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A backup has every commit that was acknowledged before the command began, and is verified by its hash chain.
It is refused if it does not fit, or if it would take the disk space that a node on this host needs for a pack.
A new cluster can start with a backup: import = \"FILE\" in its configuration, or packmaster playground --import FILE.
Examples: packmaster ctl backup /backup --keep 7
          packmaster ctl backup /backup --keep-daily 7 --keep-monthly 12
          packmaster ctl backup yesterday.durus --at-time 24h
          packmaster ctl backup - | ssh archive 'cat >site.durus'")]
pub struct Args {
    /// A new file; or a directory, in which the backup gets a name with the time; or - for standard output
    dest: PathBuf,
    #[command(flatten)]
    state: WantedStateArgs,
    #[command(flatten)]
    retention: Retention,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Any Durus client can read it while the live database continues. Clients cannot change anything. The state is copied into
a temporary file without a name, in TMPDIR.
Example: packmaster ctl at --at-time 24h --listen 127.0.0.1:2999")]
pub struct AtArgs {
    #[command(flatten)]
    state: WantedStateArgs,
    /// HOST:PORT for Durus clients
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:2999")]
    listen: String,
}

/// Which state of the database is wanted.
#[derive(Clone, Copy, Debug, clap::Args)]
struct WantedStateArgs {
    #[command(flatten)]
    at: PointInTime,
    /// If no node has a majority, copy the node with the most data; acknowledged commits may then be missing
    #[arg(long)]
    allow_stale: bool,
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    options: &crate::ctl::options::Options,
) -> Result<CtlOutput, Failure> {
    args.state.at.refuse_if_clocks_disagree(client)?;
    refuse_guess_among_other_backups(client, &args.dest, options)?;
    refuse_if_commits_are_missing(client, args)?;
    let is_of_present = args.state.at.requested_moment().is_none() && !args.state.allow_stale;
    // The notes only update the status, so a failure is ignored.
    let note = |verb| _ = is_of_present.then(|| client.look(verb));
    note(Verb::NoteBackupAttempt(NoteBackupAttempt { failure: None }));
    let transfer = BackupTransfer::new(client, args.state);
    let answer = write_backup(client, &transfer, args, options.output);
    match &answer {
        Ok(_) => note(Verb::NoteBackup(NoteBackup {})),
        Err(Failure::Unreachable(_)) => {}
        Err(failure) => {
            let failure = failure.to_string().lines().next().map(str::to_owned);
            note(Verb::NoteBackupAttempt(NoteBackupAttempt { failure }));
        }
    }
    if let Some(why) = transfer.lack_of_space().filter(|_| answer.is_err()) {
        note(Verb::NoteRefusedBackup(NoteRefusedBackup { why: why.to_owned() }));
    }
    answer
}

/// Old data must not become the newest backup, or displace those that have the missing commits.
fn refuse_if_commits_are_missing(client: &Client, args: &Args) -> Result<(), Failure> {
    let problems = client.status().map_or_default(|status| status.problems);
    match problems.iter().find(|problem| problem.code == COMMITS_MISSING_CODE) {
        Some(problem) if !args.state.allow_stale || args.dest.is_dir() => Err(refused(format!(
            "{} To save this state anyway, name a file, and add --allow-stale",
            problem.text
        ))),
        _ => Ok(()),
    }
}

/// While production is stopped, a job that names no database would reach staging, and make it the newest backup.
fn refuse_guess_among_other_backups(
    client: &Client,
    dest: &Path,
    options: &crate::ctl::options::Options,
) -> Result<(), Failure> {
    let dir = if dest.is_dir() { dest } else { parent(dest) };
    let names = rotation::list_file_names(dir).unwrap_or_default();
    let mut tagged =
        names.iter().filter_map(|name| Some((name, name::cluster_id_in_name(name)?))).peekable();
    if dest == Path::new(STDOUT_DESTINATION)
        || tagged.peek().is_none()
        || !options.has_guessed(client)
    {
        return Ok(());
    }
    let status = client.status()?;
    let own = status.cluster_id.as_deref().unwrap_or_default();
    let Some((other, _)) = tagged.find(|(_, id)| !own.starts_with(id)) else { return Ok(()) };
    let data = quoted(status.own_node().and_then(|node| node.data_dir.as_deref()).unwrap_or("DIR"));
    Err(refused(format!(
        "nothing names a database, and {} is the backup of another one than the one that runs in {data}. Start the \
         database that you mean, and name it with --data",
        dir.join(other).display()
    )))
}

fn write_backup(
    client: &Client,
    transfer: &BackupTransfer<'_>,
    args: &Args,
    output: OutputFormat,
) -> Result<CtlOutput, Failure> {
    let dest = &args.dest;
    let rotates = args.retention.has_any_keep_option();
    if dest == Path::new(STDOUT_DESTINATION) {
        if rotates {
            return Err(refused("--keep needs a directory, and - is standard output"));
        }
        let answer = back_up_to_stdout(transfer)?;
        match output {
            OutputFormat::Table => errln!("{}", answer.text),
            OutputFormat::Json => errln!("{:#}", answer.json),
        }
        return Ok(CtlOutput::empty());
    }
    check_local_path(dest).map_err(refused)?;
    if dest.is_dir() {
        return back_up_to_directory(client, transfer, dest, args.retention);
    }
    if rotates || has_trailing_slash(dest) {
        let dir = dest.to_string_lossy();
        let needs = if rotates { "--keep needs a directory, and " } else { "" };
        return Err(refused(format!(
            "{needs}{dir} is not a directory: mount it, or create it first with mkdir -m 700 {}",
            quoted(&dir)
        )));
    }
    check_new_file_path(dest).map_err(refused)?;
    let (part, copied) = transfer.copy_to_new_writer(|_| PartialBackupFile::create_locked(dest))?;
    part.sync_and_rename()?;
    Ok(backup_output(&dest.to_string_lossy(), &copied))
}

fn back_up_to_stdout(transfer: &BackupTransfer<'_>) -> Result<CtlOutput, Failure> {
    if io::stdout().is_terminal() {
        return Err(refused(
            "a backup is binary data, and standard output is a terminal: add >FILE or a pipe, or name a file",
        ));
    }
    let failed = |error| refused(format!("cannot write to standard output: {error}"));
    // `Stdout` would search all bytes for the ends of lines.
    let out = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(failed)?);
    let copied = transfer.copy_to_stream(&out)?;
    if out.metadata().map_err(failed)?.is_file() {
        out.sync_data().map_err(failed)?;
    }
    Ok(backup_output("standard output", &copied))
}

fn back_up_to_directory(
    client: &Client,
    transfer: &BackupTransfer<'_>,
    dir: &Path,
    keep: Retention,
) -> Result<CtlOutput, Failure> {
    // Only files that were complete before this backup began are its predecessors. So two backups that run at the same
    // time never remove each other.
    let before = rotation::list_file_names(dir)?;
    let problems = client.status().map(|status| status.problems);
    let copy = problems.iter().flatten().find(|problem| problem.code == DIRECTORY_COPIED_CODE);
    let mut cleared = Vec::new();
    let (part, copied) = transfer.copy_to_new_writer(|plan: &TransferPlan| {
        let origin = plan.provenance.origin;
        if let Some(copy) = &copy {
            if before.iter().any(|name| name::classify_backup_name(name, origin).is_some()) {
                let dir = dir.display();
                return Err(refused(format!(
                    "{} {dir} has backups of that original: name another directory",
                    copy.text
                )));
            }
            // The original's rotation would take a backup with its cluster id for one of its own.
            return PartialBackupFile::create_with_dated_name(
                dir,
                None,
                BackupFreshness::from_plan(plan),
            );
        }
        if plan.provenance.confirmed {
            cleared.extend(rotation::remove_abandoned_parts(dir, &before, origin));
        }
        PartialBackupFile::create_with_dated_name(dir, origin, BackupFreshness::from_plan(plan))
    })?;
    // The rename succeeds only in the directory that has the new backup.
    let binding = DirectoryBinding::new(dir);
    let file = part.sync_and_rename()?;
    let mut answer = backup_output(&file.to_string_lossy(), &copied);
    answer.add_file_list("cleared", "removed unfinished files", &cleared);
    if !keep.has_any_keep_option() {
        return Ok(answer);
    }
    if copy.is_some() {
        answer.text += "\nnothing was removed, since this is a copy of another database: see `packmaster status`";
        return Ok(answer);
    }
    if BackupFreshness::from_plan(&copied.plan) != BackupFreshness::Current {
        answer.text += "\nnothing was removed: --keep applies only to backups of the present state";
        return Ok(answer);
    }
    let reply = client.look(Verb::NoteBackup(NoteBackup {}));
    let noted = reply.and_then(|reply| BackupNoted::decode(reply.data).map_err(refused));
    // Without a status, this node may be a copy.
    let noted = problems.and(noted).map_err(|why| {
        refused(format!("{} is complete, but no older backup was removed: {why}", file.display()))
    })?;
    if let Some(why) = rotation::reason_to_skip_rotation(&noted, &copied.plan, keep) {
        answer.text += &format!("\nnothing was removed, since {why}");
        return Ok(answer);
    }
    let lineage = LineageChecker::new(transfer.shared_source(), &copied.plan, &noted.restores);
    let rotated = rotation::remove_obsolete_backups(&binding, &before, &file, keep, &lineage);
    if rotated.is_err()
        && binding.check().is_ok()
        && let Some(later) = rotation::find_replacing_backup(dir, &file, &copied)
    {
        answer.text += &format!("\na later backup has already replaced it: {later}");
        return Ok(answer);
    }
    let rotated =
        rotated.map_err(|why| refused(format!("{} is complete, but {why}", file.display())))?;
    answer.add_rotation_result(&rotated);
    Ok(answer)
}

/// Serves the database as of the requested point in time, until the process is stopped.
pub(in crate::ctl) fn serve_past_state(
    client: &Client,
    args: &AtArgs,
) -> Result<CtlOutput, Failure> {
    args.state.at.refuse_if_clocks_disagree(client)?;
    // Binds first, so that nothing is copied if the address is in use.
    let listener = resolve_client_port(&args.listen)
        .and_then(TcpListener::bind)
        .map_err(|error| Failure::Refused(format!("cannot listen on {}: {error}", args.listen)))?;
    let transfer = BackupTransfer::new(client, args.state);
    let copy = transfer.copy_to_new_writer(|_| UnnamedFile::create());
    let (file, copied) = copy.map_err(|failure| match transfer.lack_of_space() {
        Some(why) => refused(format!("{why}\nSet TMPDIR to a directory with more space.")),
        None => failure,
    })?;
    if let Some(warning) = stale_warning(&copied) {
        errln!("{warning}");
    }
    let objects = past::scan_objects(Arc::new(ReadOnlyFileAdapter(file)), None).map_err(refused)?;
    serve::announce_and_serve(&listener, objects, "the cluster").map_err(refused)?;
    Ok(CtlOutput::empty())
}

fn backup_output(file: &str, copied: &VerifiedCopy) -> CtlOutput {
    let VerifiedCopy { plan, len, seq, time_us } = copied;
    let time = exact_rfc3339(*time_us).map_or_else(
        || ", the beginning of the file; earlier transactions are not in it".to_owned(),
        |time| format!(" of {time}"),
    );
    let mut text = format!("{file}: {}, seq {seq}{time}", HumanBytes(*len));
    if let Some(warning) = stale_warning(copied) {
        text += &format!("\n{warning}");
    }
    let json = json!({
        "outcome": "done", "file": file, "bytes": len, "seq": seq.0, "time": exact_rfc3339(*time_us),
        "node": plan.provenance.node, "stale": !plan.provenance.confirmed,
        "stale_seconds": staleness_upper_bound(copied).map(|age| age.as_secs()),
        "removed": [], "cleared": [], "unproved": [], "incomplete": [], "discarded": [], "misdated": [],
    });
    CtlOutput { text, json, exit_code: 0 }.changed(true)
}

/// For how long the cluster may have made commits that the copy is missing. `None` if it is current, or if unknown.
fn staleness_upper_bound(copied: &VerifiedCopy) -> Option<Duration> {
    let since_us = copied.plan.newest_transaction.time_us;
    let is_known = !copied.plan.provenance.confirmed && since_us > 0;
    is_known.then(|| Duration::from_secs(wall_us().saturating_sub(since_us).div_ceil(1_000_000)))
}

fn stale_warning(copied: &VerifiedCopy) -> Option<String> {
    let provenance = &copied.plan.provenance;
    let age = staleness_upper_bound(copied).map_or_else(
        || "of any age".to_owned(),
        |age| format!("up to {} old", humantime::format_duration(age)),
    );
    (!provenance.confirmed).then(|| {
        format!(
            "stale: no majority has confirmed what {} holds, so it may be {age}. Later commits may be missing, and its \
             last ones may never have been acknowledged",
            provenance.node
        )
    })
}

impl CtlOutput {
    fn add_rotation_result(&mut self, rotated: &rotation::RotationResult) {
        self.add_file_list("removed", "removed", &rotated.removed_backups);
        let label = "left alone, since nothing proves them to be earlier states of this database";
        self.add_file_list("unproved", label, &rotated.kept_as_maybe_foreign);
        let label = "left alone, since they have commits that a restore has discarded";
        self.add_file_list("discarded", label, &rotated.kept_for_discarded_commits);
        let label = "left alone, since a wrong clock has dated them";
        self.add_file_list("misdated", label, &rotated.kept_as_misdated);
        let label = "left alone, since they are unreadable or incomplete";
        self.add_file_list("incomplete", label, &rotated.kept_as_incomplete);
    }

    /// Adds names of files as a field of the JSON, and as a line of the text if there are any.
    fn add_file_list(&mut self, field: &str, label: &str, names: &[String]) {
        self.json[field] = json!(names);
        if !names.is_empty() {
            self.text += &format!("\n{label}: {}", names.join(" "));
        }
    }
}

/// Makes a single copy of any source. A failed copy leaves no files.
pub(super) fn copy_source_to_file(
    source: &SharedSource,
    options: Options,
    dest: &Path,
) -> Result<Report, ReplicaError> {
    let refused = |error: anyhow::Error| ReplicaError::Refused(format!("{error:#}"));
    let (dir, name) = split_dir_and_name(dest).map_err(refused)?;
    let disk = Arc::new(PosixDisk::new(dir).for_copies().writing_behind());
    let mut replica = Replica::new(disk.clone(), name, options, progress_bar_callback())
        .hashed_by(HashBehind::start);
    let round = replica.round(source);
    let part = partial_file_name(name);
    let left = match round {
        Ok(_) => vec![note_name(name)],
        Err(_) => vec![note_name(&part), part],
    };
    drop(replica);
    for name in left {
        match disk.remove(&name) {
            Ok(()) | Err(DiskError::Missing { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    round
}
