//! `packmaster replicate`: keeps a copy of a Durus file up to date, without a cluster.
//!
//! The module `replica` compares and writes the files. This command reaches the source (on this machine, on another one
//! by ssh, a node of a cluster, or an archive), decides when to check it, and reports to people and scripts.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use archiving::Archiver;
use destination::Destination;
use local::LocalFileSource;
use nodes::ClusterSource;
use packmaster_core::next_step::{self, NextStep};
use packmaster_core::replica::{Options, Replica, ReplicaError, SharedSource, SourceError};
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::CURRENT;
use packmaster_server::config::{PEER_PORT, split_list, with_port};
use packmaster_server::disk::HashBehind;
use packmaster_server::enrolment::renewal::renewing_credentials;
use packmaster_server::errln;
use packmaster_server::security::{SecurityError, TlsOption};
use remote::RemoteSource;
use serde_json::json;

use crate::client::Client;
use crate::tools::archive::{
    self, FolderUpToPiece, Patience, Reader, RestorePoint, SecretKeyFileArg,
};
use crate::tools::destination::check_file_path;
use crate::tools::new_file::refuse_work_file_as_source;
use crate::tools::shelf::past::PointInTime;
use crate::tools::{
    command_line_with_flag, error_text, print, progress_bar_callback, split_dir_and_name,
};

mod archiving;
mod changes;
mod destination;
mod follow;
mod gain;
mod imported;
mod lag;
mod local;
pub(crate) mod nodes;
mod once;
pub(crate) mod remote;
mod report;
pub mod serve;
mod source_directory;
mod upkeep;
mod waiting;

/// Exit status if the files cannot be verified to be the same database.
const EXIT_STATUS_DIVERGED: u8 = 5;
/// How long a follower waits for the nodes that it was given, before it turns to the other members.
const GIVEN_NODES_WAIT_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The replica is a Durus file like its source. The small file REPLICA.replica records its position and the \
hash that
the next run compares. While a new replica is being written, it is called REPLICA.packmaster.part.

Exit status: 0 in sync; 1 refused or failed, or a node has imported the source file and committed since; 2 usage; 5 \
the files are not proved to be the same database; nothing was changed.
Examples: packmaster replicate -s /srv/site.durus -d /backup/site.durus
          packmaster replicate -s /srv/site.durus -d /backup/site.durus -n durus@db1 --follow
          packmaster replicate -s node:db1:3972 -d /backup/site.durus --follow --archive s3://bucket/site
          packmaster replicate -s archive:s3://bucket/site -d restored.durus --at-time 24h")]
pub struct Args {
    /// Source: a Durus file, which a server may be using; node:HOST:PORT,... for a cluster, by the peer address of one
    /// or more of its nodes; or archive:DIR-OR-URL for an archive
    #[arg(
        short,
        long,
        required_unless_present = "node",
        default_value = "",
        hide_default_value = true
    )]
    source: String,
    /// The same as --source node:HOST:PORT,...
    #[arg(long, visible_alias = "nodes", value_name = "HOST:PORT,...", conflicts_with = "source")]
    node: Option<String>,
    /// The replica, which is created, or updated by appending what is missing
    #[arg(short, long, value_name = "REPLICA")]
    dest: PathBuf,
    /// The source file is on this host, which must be reachable by ssh and have packmaster in its PATH
    #[arg(short = 'n', long = "host", value_name = "USER@HOST")]
    host: Option<String>,
    /// Keep running: the replica follows within a second, and continues through packs, restarts and lost connections
    #[arg(long)]
    follow: bool,
    /// Copy the source even if it is not proved to be the same database, or was rolled back; the old replica is kept
    /// under another name, and the archive starts a new timeline
    #[arg(long)]
    rebase: bool,
    /// If no majority of the nodes answers, copy the data of one node, although it may be out of date
    #[arg(long, conflicts_with_all = ["follow", "archive", "host"])]
    allow_stale: bool,
    /// Read and compare both files from the beginning, instead of only their last bytes. Also read the newest folder of
    /// the archive, and write its damaged objects again
    #[arg(long)]
    verify_all: bool,
    /// Also store the replica's data in an archive: a directory, or s3://BUCKET/PREFIX (with
    /// AWS_ENDPOINT, AWS_ACCESS_KEY_ID and so on in the environment)
    #[arg(long, value_name = "DIR-OR-URL")]
    archive: Option<String>,
    /// How often --follow updates the archive, such as 1m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_archive_interval,
        requires_all = ["archive", "follow"])]
    archive_every: Duration,
    /// Encrypt the archive to this age public key; can be repeated. The secret key is needed only to restore
    #[arg(long, value_name = "KEY", requires = "archive")]
    archive_recipient: Vec<String>,
    /// Keep in the archive only what is needed to restore a state within this time, such as 30days
    #[arg(long, value_name = "DURATION", value_parser = packmaster_core::parse::duration, requires = "archive")]
    archive_keep: Option<Duration>,
    #[command(flatten)]
    identity: SecretKeyFileArg,
    /// With an archive as source: restore the file in this folder, up to and including this object
    #[arg(long, value_name = "FOLDER[/OBJECT]", conflicts_with_all = ["follow", "host"])]
    up_to: Option<FolderUpToPiece>,
    /// Only for a new replica.
    #[command(flatten)]
    at: PointInTime,
    /// Serve metrics for Prometheus at /metrics on this address, including how far the replica and its archive are
    /// behind
    #[arg(long, value_name = "ADDRESS", requires = "follow")]
    http: Option<String>,
    /// Command for ssh with its options, such as "ssh -p 2222"
    #[arg(long, value_name = "COMMAND", default_value = "ssh", requires = "host")]
    ssh: String,
    /// Path of packmaster on the remote host
    #[arg(long, value_name = "PATH", default_value = "packmaster", requires = "host")]
    remote_command: String,
    /// For a node as source
    #[command(flatten)]
    tls: TlsOption,
    /// Format of standard output; json prints one object per line
    #[arg(long, value_enum, default_value_t = ReplicateOutputFormat::Text)]
    output: ReplicateOutputFormat,
}

impl Args {
    /// A follower tries again by itself, and reports the outage meanwhile.
    fn patience(&self) -> Patience {
        if self.follow { Patience::NONE } else { Patience::OF_COMMAND }
    }
}

/// The format of standard output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ReplicateOutputFormat {
    /// For people
    Text,
    /// For scripts; --json means the same
    Json,
}

/// Why the command ends without success.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// `advice` is for standard error only.
    #[error("{why}")]
    Advised { why: String, advice: String },
}

impl Failure {
    /// Whether the failure lies with the source, and nothing indicates that the replica is bad.
    fn is_caused_by_source(&self) -> bool {
        matches!(self, Failure::Replica(ReplicaError::Source(_)) | Failure::Advised { .. })
    }
}

pub fn run(mut args: Args) -> ExitCode {
    if let Some(addresses) = args.node.take() {
        args.source = format!("node:{addresses}");
    }
    // A pack renames a new file over the replica, which would replace a link and leave its target behind.
    if args.dest.is_symlink()
        && let Ok(target) = args.dest.canonicalize()
    {
        args.dest = target;
    }
    let output = args.output;
    let next =
        advise_rebase("To copy the source anyway, and keep the current replica under another name");
    let unchanged = format!("{} was not changed. {next}", args.dest.display());
    let ended = replicate(args);
    let Err(failure) = ended else { return ExitCode::SUCCESS };
    let is_diverged = matches!(failure, Failure::Replica(ReplicaError::Diverged(_)));
    match &failure {
        // Its cause has been printed as soon as it was known.
        Failure::Advised { advice, .. } => errln!("{advice}"),
        _ if is_diverged => errln!("packmaster replicate: {failure}\n{unchanged}"),
        _ => errln!("packmaster replicate: {failure}"),
    }
    if output == ReplicateOutputFormat::Json {
        let outcome = if is_diverged { "diverged" } else { "failed" };
        print(&json!({"outcome": outcome, "message": failure.to_string()}).to_string());
    }
    ExitCode::from(if is_diverged { EXIT_STATUS_DIVERGED } else { 1 })
}

fn replicate(args: Args) -> Result<(), Failure> {
    let refused = |why: anyhow::Error| ReplicaError::Refused(why.to_string());
    validate_arguments(&args).map_err(refused)?;
    let (dir, name) = split_dir_and_name(&args.dest).map_err(refused)?;
    let destination = Destination::new(dir, name);
    let (replica, archiver) =
        build_replica_and_archiver(&args, destination.disk(), name).map_err(refused)?;
    if args.follow {
        follow::run(args, replica, destination, archiver)
    } else {
        once::replicate_once(&args, replica, archiver)
    }
}

fn parse_archive_interval(text: &str) -> anyhow::Result<Duration> {
    let limits = Duration::from_millis(100)..=Duration::from_secs(86_400);
    let interval = packmaster_core::parse::duration(text)?;
    ensure!(limits.contains(&interval), "expected a duration from 100ms to 24h, such as 10s or 5m");
    Ok(interval)
}

fn validate_arguments(args: &Args) -> anyhow::Result<()> {
    check_file_path(&args.dest)?;
    if args.dest.is_symlink() {
        bail!(
            "{} is a link to a file that does not exist: mount the disk that it points to, or name the target file \
             directly",
            args.dest.display()
        );
    }
    let (dir, _) = split_dir_and_name(&args.dest)?;
    if dir.join(CURRENT).exists() {
        let dir = dir.display();
        bail!("{dir} is the data directory of a node: choose another directory for the replica");
    }
    if args.at.requested_moment().is_some() && (args.follow || args.dest.exists()) {
        bail!(
            "--at-time and --at-seq need a new replica and no --follow: give the name of a file that does not exist"
        );
    }
    if args.up_to.is_some() && args.dest.exists() {
        bail!("--up-to needs a new replica: give the name of a file that does not exist");
    }
    let is_from_archive = source_archive_location(args).is_some();
    let is_from_cluster = source_cluster_addresses(args).is_some();
    if args.up_to.is_some() && !is_from_archive {
        bail!("--up-to needs an archive as the source: -s archive:DIR-OR-URL");
    }
    if args.identity.identity.is_some() && !is_from_archive {
        bail!(
            "--identity needs an archive as the source. To encrypt an archive, give a public key with \
             --archive-recipient"
        );
    }
    if args.allow_stale && !is_from_cluster {
        bail!("--allow-stale needs a cluster as the source: -s node:HOST:PORT");
    }
    if args.archive.is_some() && (args.at.requested_moment().is_some() || args.up_to.is_some()) {
        bail!(
            "an archive holds the current database: leave out --archive when you copy an earlier state"
        );
    }
    let is_local = args.host.is_none() && !is_from_cluster && !is_from_archive;
    let real = args.dest.canonicalize().ok();
    if is_local && real.is_some() && real == Path::new(&args.source).canonicalize().ok() {
        bail!("{} is the source itself", args.dest.display());
    }
    if is_local {
        refuse_work_file_as_source(args.source.as_ref(), &args.dest)?;
    }
    Ok(())
}

fn advise_rebase(why: &str) -> NextStep {
    next_step::run(command_line_with_flag("--rebase"), why)
}

fn build_replica_and_archiver(
    args: &Args,
    disk: Arc<dyn Disk>,
    name: &str,
) -> anyhow::Result<(Replica, Option<Archiver>)> {
    let progress =
        if args.follow { gain::warn_if_falling_behind() } else { progress_bar_callback() };
    let Args { rebase, verify_all, .. } = *args;
    let options = Options { rebase, verify_all, until: args.at.requested_moment() };
    let dest = args.dest.clone();
    let replica = Replica::new(disk, name, options, progress)
        .hashed_by(HashBehind::start)
        .stamped_by(Box::new(move || file_change_fingerprint(&dest)));
    let Some(place) = &args.archive else { return Ok((replica, None)) };
    let archiver = Archiver::new(place, args)?;
    let waiting = archiver.handle_for_replica().upload_queue;
    let replica = replica.retiring_to(Box::new(move |held| waiting.queue_replaced_file(held)));
    Ok((replica, Some(archiver)))
}

/// A text that changes with each write to the file. It includes the ctime, since a program can set the mtime back.
fn file_change_fingerprint(file: &Path) -> Option<String> {
    let meta = file.metadata().ok()?;
    let changed = format!("{}.{}", meta.ctime(), meta.ctime_nsec());
    let modified = format!("{}.{}", meta.mtime(), meta.mtime_nsec());
    Some(format!("{}:{}:{changed}:{modified}", meta.ino(), meta.len()))
}

/// The peer addresses, if the source is a cluster.
fn source_cluster_addresses(args: &Args) -> Option<&str> {
    if args.host.is_none() { args.source.strip_prefix("node:") } else { None }
}

/// The directory or URL, if the source is an archive.
fn source_archive_location(args: &Args) -> Option<&str> {
    if args.host.is_none() { args.source.strip_prefix("archive:") } else { None }
}

fn open_archive_reader(args: &Args, place: &str) -> Result<Arc<Mutex<Reader>>, SourceError> {
    let has_older = args.follow || args.dest.exists();
    let restore_point =
        RestorePoint { moment: args.at.requested_moment(), up_to: args.up_to.clone(), has_older };
    let keys = args.identity.keys().map_err(|error| SourceError::Refused(error_text(&error)))?;
    Ok(Reader::new(archive::open(place, false, keys, args.patience())?, place, restore_point))
}

fn connect_to_source(args: &Args) -> Result<SharedSource, SourceError> {
    if let Some(place) = source_archive_location(args) {
        return Ok(open_archive_reader(args, place)?);
    }
    if let Some(addresses) = source_cluster_addresses(args) {
        let refused = |error: SecurityError| SourceError::Refused(error.to_string());
        let complete = |address: &String| with_port(address.trim_start_matches("node:"), PEER_PORT);
        let addresses: Vec<_> = split_list(addresses).iter().map(complete).collect();
        if addresses.is_empty() {
            return Err(SourceError::Refused("give a peer address: -s node:HOST:PORT".to_owned()));
        }
        let credentials = renewing_credentials(&args.tls).map_err(refused)?;
        let patience = if args.follow { GIVEN_NODES_WAIT_MAX } else { Duration::ZERO };
        // The source has its own time limits.
        let client = Client::new(addresses, Duration::ZERO).with(credentials);
        let nodes =
            ClusterSource::new(client, args.allow_stale).with_wait_for_given_nodes(patience);
        return Ok(Arc::new(Mutex::new(nodes)));
    }
    let Some(host) = &args.host else {
        return Ok(Arc::new(Mutex::new(LocalFileSource::new(Path::new(&args.source)))));
    };
    let remote = RemoteSource::connect_by_ssh(&args.ssh, host, &args.remote_command, &args.source)?;
    Ok(Arc::new(Mutex::new(remote)))
}
