//! `packmaster replicate`: keeps a copy of a Durus file up to date, without a cluster.
//!
//! The module `replica` compares and writes the files. This command reaches the source (on this machine, on another one
//! by ssh, a node of a cluster, or an archive), decides when to check it, and reports to people and scripts.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use indicatif::HumanBytes;
use serde_json::json;

use crate::admin::rfc3339;
use crate::admin::shell::quoted;
use crate::disk::posix::PosixDisk;
use crate::replica::{Options, Replica, ReplicaError, Report, Shared, SourceError, Way, locked};
use crate::security::{SecurityError, TlsOption};
use crate::storage::task::CURRENT;
use crate::tools::shelf::past::At;
use crate::tools::{HashBehind, place, progress};
use archive::Archive;
use local::LocalFiles;
use remote::Remote;

mod archive;
mod changes;
mod lag;
mod local;
pub(crate) mod nodes;
pub(crate) mod remote;
pub mod serve;

/// Exit status if the files are not proved to be the same database.
const DIVERGED: u8 = 5;
/// Shortest time between two updates. Changes in between are copied together.
const ROUNDS_APART: Duration = Duration::from_millis(50);
/// The source is checked at least this often, even without a notification about changes.
const POLL_AT_LEAST: Duration = Duration::from_secs(1);
/// Shortest and longest pause between attempts to reach a lost source.
const AGAIN_AFTER: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// How often a following replica adds new data to the archive.
const ARCHIVE_EVERY: Duration = Duration::from_secs(10);
/// How often the durable position of the replica is recorded.
const NOTE_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The replica is a Durus file like its source. The small file REPLICA.replica beside it records its position and the hash that
the next run compares. While a new replica is being written, it is called REPLICA.part.

Exit status: 0 in step; 1 refused or failed; 2 usage; 5 the files are not proved to be the same database; nothing was changed.
Examples: packmaster replicate -s /srv/site.durus -d /backup/site.durus
          packmaster replicate -s /srv/site.durus -d /backup/site.durus -n durus@db1 --follow
          packmaster replicate -s node:db1:3972 -d /backup/site.durus --follow --archive s3://bucket/site
          packmaster replicate -s archive:s3://bucket/site -d restored.durus --at-time 24h")]
pub struct Args {
    /// Source: a Durus file, which a server may be using; node:HOST:PORT for a cluster's node, by its peer address; or
    /// archive:DIR-OR-URL for an archive that --archive has created
    #[arg(short, long)]
    source: String,
    /// The replica, which is created, or updated by appending what is missing
    #[arg(short, long, value_name = "REPLICA")]
    dest: PathBuf,
    /// The source file is on this host, which must be reachable by ssh and have packmaster in its PATH
    #[arg(short = 'n', long = "host", value_name = "USER@HOST")]
    host: Option<String>,
    /// Keep running: the replica follows within a second, and continues through packs, restarts and lost connections
    #[arg(long)]
    follow: bool,
    /// Take the source even if it is not proved to be the same database; the old replica is kept beside the new one
    #[arg(long)]
    rebase: bool,
    /// Read and compare both files from the beginning, instead of only their last bytes
    #[arg(long)]
    verify_all: bool,
    /// Also store the replica's data in objects that never change, in a directory or at s3://BUCKET/PREFIX (with
    /// AWS_ENDPOINT, AWS_ACCESS_KEY_ID and so on in the environment)
    #[arg(long, value_name = "DIR-OR-URL")]
    archive: Option<String>,
    /// Only for a new replica.
    #[command(flatten)]
    at: At,
    /// Serve metrics for Prometheus at /metrics on this address, including how far the replica is behind
    #[arg(long, value_name = "ADDRESS", requires = "follow")]
    http: Option<String>,
    /// Command for ssh with its options, such as "ssh -p 2222"
    #[arg(long, value_name = "COMMAND", default_value = "ssh", requires = "host")]
    ssh: String,
    /// Path of packmaster on that host
    #[arg(long, value_name = "PATH", default_value = "packmaster", requires = "host")]
    remote_command: String,
    /// For a node as source
    #[command(flatten)]
    tls: TlsOption,
    /// Format of standard output; json prints one object per line
    #[arg(long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    /// For people
    Text,
    /// For scripts
    Json,
}

pub fn run(args: Args) -> ExitCode {
    let told = match prepare(&args) {
        Ok(replica) if args.follow => follow(&args, replica),
        Ok(replica) => once(&args, replica),
        Err(why) => Err(ReplicaError::Refused(why.to_string())),
    };
    match told {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let is_diverged = matches!(error, ReplicaError::Diverged(_));
            eprintln!("packmaster replicate: {error}");
            if is_diverged {
                eprintln!(
                    "{} was not changed. To copy the source anyway, and keep the present replica beside the new one:\n\
                     next: {}",
                    args.dest.display(),
                    again(&args)
                );
            }
            if args.output == Output::Json {
                let outcome = if is_diverged { "diverged" } else { "failed" };
                print(&json!({"outcome": outcome, "message": error.to_string()}).to_string());
            }
            ExitCode::from(if is_diverged { DIVERGED } else { 1 })
        }
    }
}

/// The same command with `--rebase`.
fn again(args: &Args) -> String {
    let dest = args.dest.display().to_string();
    let mut command =
        format!("packmaster replicate -s {} -d {}", quoted(&args.source), quoted(&dest));
    if let Some(host) = &args.host {
        command += &format!(" -n {}", quoted(host));
        for (flag, value, usual) in
            [("--ssh", &args.ssh, "ssh"), ("--remote-command", &args.remote_command, "packmaster")]
        {
            if value != usual {
                command += &format!(" {flag} {}", quoted(value));
            }
        }
    }
    command + " --rebase"
}

fn prepare(args: &Args) -> anyhow::Result<Replica> {
    let dest = args.dest.display();
    let (dir, name) = place(&args.dest)?;
    crate::tools::destination::check_local(&args.dest)?;
    if args.dest.is_dir() {
        anyhow::bail!(
            "{dest} is a directory: give the name of a file in it, such as {dest}/site.durus"
        );
    }
    if dir.join(CURRENT).exists() {
        anyhow::bail!(
            "{} is the data directory of a node: choose another directory for the replica",
            dir.display()
        );
    }
    if args.at.moment().is_some() && (args.follow || args.dest.exists()) {
        anyhow::bail!(
            "--at-time and --at-seq need a new replica and no --follow: give the name of a file that does not \
                    exist"
        );
    }
    let is_local = args.host.is_none() && node(args).is_none() && archived(args).is_none();
    let real = args.dest.canonicalize().ok();
    if is_local && real.is_some() && real == Path::new(&args.source).canonicalize().ok() {
        anyhow::bail!("{dest} is the source itself");
    }
    let progress = match args.follow {
        true => Box::new(|_, _| {}),
        false => progress()?,
    };
    let Args { rebase, verify_all, .. } = *args;
    let options = Options { rebase, verify_all, until: args.at.moment() };
    let disk = PosixDisk::new(dir).writing_behind();
    Ok(Replica::new(Arc::new(disk), name, options, progress).hashed_by(HashBehind::start))
}

/// The peer address, if the source is a node.
fn node(args: &Args) -> Option<&str> {
    args.source.strip_prefix("node:")
}

/// The directory or URL, if the source is an archive.
fn archived(args: &Args) -> Option<&str> {
    args.source.strip_prefix("archive:")
}

fn reach(args: &Args) -> Result<Shared, SourceError> {
    if let (None, Some(place)) = (&args.host, archived(args)) {
        return Ok(Arc::new(Mutex::new(Archive::open(place, false)?)));
    }
    Ok(match (&args.host, node(args)) {
        (None, Some(address)) => {
            let credentials = args.tls.credentials();
            let refused = |error: SecurityError| SourceError::Refused(error.to_string());
            let addresses = address.split(',').map(str::to_owned).collect();
            Arc::new(Mutex::new(nodes::Nodes::new(addresses, credentials.map_err(refused)?, false)))
        }
        (None, None) => Arc::new(Mutex::new(LocalFiles::new(Path::new(&args.source)))),
        (Some(host), _) => {
            let remote = Remote::ssh(&args.ssh, host, &args.remote_command, &args.source)?;
            Arc::new(Mutex::new(remote))
        }
    })
}

fn once(args: &Args, mut replica: Replica) -> Result<(), ReplicaError> {
    let began = Instant::now();
    let report = replica.round(&reach(args)?)?;
    replica.keep_note()?;
    tell(args, &report, began.elapsed());
    if let Some(place) = &args.archive {
        let mut archive = Archive::open(place, true)?;
        let (file, end) = replica.file().expect("a round has ended well");
        let added = archive.add(&file, end, true)?;
        eprintln!("{place}: {} added", HumanBytes(added));
    }
    Ok(())
}

/// The archive of a replica that follows.
struct Archiving<'a> {
    place: &'a str,
    /// None if it was not reached yet, or was lost.
    archive: Option<Archive>,
    last: Option<Instant>,
    /// The replica may have become another file since the last time.
    is_other: bool,
    is_lost: bool,
}

impl Archiving<'_> {
    fn of(place: &str) -> Archiving<'_> {
        Archiving { place, archive: None, last: None, is_other: true, is_lost: false }
    }

    /// Adds new data to the archive. If this fails, it is reported once and tried again later.
    fn keep_up(&mut self, replica: &Replica, way: &Way) {
        self.is_other |= !matches!(way, Way::InStep | Way::Appended | Way::Ahead);
        let is_due = self.last.is_none_or(|last| last.elapsed() >= ARCHIVE_EVERY);
        let Some((file, end)) = replica.file().filter(|_| is_due) else { return };
        self.last = Some(Instant::now());
        let added = match &mut self.archive {
            Some(archive) => archive.add(&file, end, self.is_other),
            None => Archive::open(self.place, true)
                .map_err(ReplicaError::from)
                .and_then(|archive| self.archive.insert(archive).add(&file, end, true)),
        };
        match added {
            Ok(added) => {
                if self.is_lost || (self.is_other && added > 0) {
                    eprintln!("{}: {} added", self.place, HumanBytes(added));
                }
                (self.is_other, self.is_lost) = (false, false);
            }
            Err(error) => {
                if !self.is_lost {
                    eprintln!("packmaster replicate: {error}; retrying until the data is archived");
                }
                (self.archive, self.is_lost) = (None, true);
            }
        }
    }
}

fn follow(args: &Args, mut replica: Replica) -> Result<(), ReplicaError> {
    let lag = lag::Lag::default();
    if let Some(address) = &args.http {
        lag.serve(address).map_err(|why| ReplicaError::Refused(why.to_string()))?;
    }
    let mut archiving = args.archive.as_deref().map(Archiving::of);
    let mut source = None;
    let (mut pause, mut is_lost, mut is_first) = (AGAIN_AFTER.0, false, true);
    let mut noted = Instant::now();
    loop {
        let began = Instant::now();
        let round = match &source {
            Some(source) => replica.round(source),
            None => reach(args)
                .map_err(ReplicaError::from)
                .and_then(|reached| replica.round(source.insert(reached))),
        };
        match round {
            Ok(report) => {
                lag.in_step(&report);
                if let Some(archiving) = &mut archiving {
                    archiving.keep_up(&replica, &report.way);
                }
                // After this, appended transactions are not reported one by one.
                let is_news = !matches!(report.way, Way::InStep | Way::Appended | Way::Ahead);
                if is_news || is_lost || is_first {
                    tell(args, &report, began.elapsed());
                }
                (pause, is_lost, is_first) = (AGAIN_AFTER.0, false, false);
            }
            Err(ReplicaError::Source(SourceError::Lost(why))) => {
                if !is_lost {
                    eprintln!("packmaster replicate: {why}; retrying until the source answers");
                }
                lag.lost();
                (source, is_lost) = (None, true);
                sleep(pause);
                pause = (pause * 2).min(AGAIN_AFTER.1);
                continue;
            }
            Err(error) => return Err(error),
        }
        if noted.elapsed() >= NOTE_EVERY {
            replica.keep_note()?;
            noted = Instant::now();
        }
        sleep(ROUNDS_APART.saturating_sub(began.elapsed()));
        let waited = source.as_ref().map(|source| locked(source).wait(POLL_AT_LEAST));
        if let Some(Err(_)) = waited {
            // The next attempt reports the reason.
            source = None;
        }
    }
}

fn tell(args: &Args, report: &Report, took: Duration) {
    let newest = report.newest;
    let time = newest.and_then(|(_, time_us)| rfc3339(time_us));
    if args.output == Output::Json {
        let (way, kept) = match &report.way {
            Way::InStep => ("in step", None),
            Way::Ahead => ("ahead", None),
            Way::Begun => ("begun", None),
            Way::Appended => ("appended", None),
            Way::Rebased => ("rebased", None),
            Way::Replaced { kept } => ("replaced", Some(kept)),
        };
        let line = json!({
            "outcome": "in step", "way": way, "kept": kept, "transactions": report.transactions,
            "moved_bytes": report.moved, "file_bytes": report.len, "unfinished_bytes": report.unfinished,
            "seq": newest.map(|(seq, _)| seq), "time": time, "cut": report.cut, "seconds": took.as_secs_f64(),
        });
        return print(&line.to_string());
    }
    let how = match &report.way {
        Way::InStep => "already in step".to_owned(),
        Way::Ahead => format!("has everything that {} has, and more", args.source),
        Way::Begun => "created".to_owned(),
        Way::Appended if report.transactions == 1 => "1 transaction appended".to_owned(),
        Way::Appended => format!("{} transactions appended", report.transactions),
        Way::Rebased => format!("{} was packed, and the replica has followed", args.source),
        Way::Replaced { kept } => format!("created again; the old replica is {kept}"),
    };
    let newest = match (newest, time) {
        (Some((seq, _)), Some(time)) => format!(", seq {seq} of {time}"),
        (Some((seq, _)), None) => format!(", seq {seq}"),
        _ => String::new(),
    };
    let saved = report.len.saturating_sub(report.moved);
    print(&format!(
        "{}: {how}; {}{newest}; {} moved, {} saved, {:.2} s",
        args.dest.display(),
        HumanBytes(report.len),
        HumanBytes(report.moved),
        HumanBytes(saved),
        took.as_secs_f64(),
    ));
    if report.unfinished > 0 && !args.follow {
        eprintln!(
            "the last {} bytes of {} are an incomplete transaction and were not copied: a server is writing it, or \
             was interrupted",
            report.unfinished, args.source
        );
    }
    if let Some(cut) = &report.cut {
        eprintln!(
            "an interrupted write had left bytes at the end of the replica, which are kept as {cut}"
        );
    }
}

/// Prints to standard output. It is no error if the reader has closed the pipe.
fn print(line: &str) {
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
