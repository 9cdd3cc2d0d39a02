//! `packmaster drill`: a year in the life of a cluster, in minutes and on one machine.
//!
//! The `steps` run an operator's commands in a `shell`, against the real node processes of a `site`. Stock Python
//! `clients` work all the time and record their answers. After each step the database is read through every node, and
//! `check` compares it with those records. The first failed step ends the drill. Nothing here talks to a node directly.

mod archive;
mod check;
mod clients;
mod report;
mod shell;
mod site;
mod steps;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use archive::ArchiveLocations;
use clients::{Clients, Python};
use packmaster_server::errln;
use packmaster_server::system::print_error_and_fail;
use report::{DrillVerdict, Report, StepReport};
use site::DrillDeployment;
use steps::AllowedClientImpact::{Commits, Connections, OnlyCommits};
use steps::{Drill, LONG_DRILL_SCALE, SHORT_DRILL_SCALE, STEPS, Step};

use super::playground::{PlaygroundDirectory, PlaygroundOutputFormat, StopSignalCount};
use super::{error_text, file_name_timestamp, print};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The drill starts a cluster of its own, and touches no other. Its steps: deploy, load, rolling restart, replace a \
node, rotate
certificates, pack, promote, lose a disk, grow to five, shrink to three, upgrade, rescue, restore a backup, undo,
go back, lose all hosts. In the last three, the clients use a proxy.
Exit status: 0 passed; 1 failed, interrupted, or could not start; 2 usage.
Examples: packmaster drill --short
          packmaster drill --python venv/bin/python --from /usr/bin/packmaster --report drill.txt
          packmaster drill --short --archive s3://bucket/drills")]
pub struct Args {
    /// The same steps with little data and no pauses between them: about one minute instead of eight
    #[arg(long)]
    short: bool,
    /// The Python for the clients; it must have Durus
    #[arg(long, default_value = "python3", value_name = "PATH")]
    python: PathBuf,
    /// Start with this packmaster binary, and upgrade to the running one in the step `upgrade`
    #[arg(long, value_name = "OLD_BINARY")]
    from: Option<PathBuf>,
    /// File for the report, with all commands [default: packmaster-drill-TIME.txt]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Work in this empty directory, and keep it; otherwise a temporary one is used, and kept only after a failure
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Keep the cluster's archive in S3, with the AWS_ variables of this environment. The drill writes only below a new
    /// prefix, PREFIX/drill-TIME-NUMBER, and does not remove it [default: a directory of the drill]
    #[arg(long, value_name = "s3://BUCKET/PREFIX")]
    archive: Option<String>,
    /// The first of 18 ports on 127.0.0.1
    #[arg(long, default_value_t = 7972, value_parser = clap::value_parser!(u16).range(1024..=65500))]
    port_base: u16,
    /// Format of the output
    #[arg(long, value_enum, default_value_t = PlaygroundOutputFormat::Human)]
    output: PlaygroundOutputFormat,
}

pub fn run(args: Args) -> ExitCode {
    match drill_and_report(&args) {
        Ok(DrillVerdict::Passed) => ExitCode::SUCCESS,
        Ok(DrillVerdict::Failed | DrillVerdict::Interrupted) => ExitCode::FAILURE,
        Err(error) => print_error_and_fail("packmaster drill", error_text(&error)),
    }
}

fn drill_and_report(args: &Args) -> Result<DrillVerdict> {
    let python = Python::find_with_durus(&args.python)?;
    let pre_upgrade_binary_path = args.from.as_deref().map(checked_old_binary_path).transpose()?;
    let in_s3 = args.archive.as_deref().map(ArchiveLocations::in_s3).transpose()?;
    site::ensure_ports_are_free(args.port_base)?;
    let stop = StopSignalCount::install_signal_handlers()?;
    let mut home = PlaygroundDirectory::empty_or_temporary("drill", args.data.as_deref())?;
    let default_path = || format!("packmaster-drill-{}.txt", file_name_timestamp()).into();
    let path = args.report.clone().unwrap_or_else(default_path);
    let unwritable =
        || format!("cannot write {} (choose another file with --report)", path.display());
    let mut file = File::create(&path).with_context(unwritable)?;

    let durus_version = python.durus_version.clone();
    let drill = Drill {
        clients: Clients::new(python, home.path())?,
        site: DrillDeployment::new(home.path(), args.port_base, &stop)?,
        archive_locations: in_s3.unwrap_or_else(|| ArchiveLocations::in_directory(home.path())),
        scale: if args.short { SHORT_DRILL_SCALE } else { LONG_DRILL_SCALE },
        own_binary_path: std::env::current_exe().context("cannot find the path of this program")?,
        pre_upgrade_binary_path,
    };
    errln!("Running the drill on its own cluster in {}. Ctrl-C ends it.\n", home.path().display());
    let mut report = run_all_steps(drill, args.short, durus_version);
    if report.verdict == DrillVerdict::Failed || args.data.is_some() {
        report.kept_directory = Some(home.keep_after_exit().display().to_string());
    }
    errln!("");
    print(&match args.output {
        PlaygroundOutputFormat::Human => report.render_without_commands(),
        PlaygroundOutputFormat::Json => serde_json::to_string(&report)?,
    });
    write!(file, "{}\n{}", report.render_without_commands(), report.render_command_list())
        .with_context(unwritable)?;
    let verdict = format!("{:?}", report.verdict).to_uppercase();
    errln!("{verdict}. The report, with all commands that were run, is in {}", path.display());
    Ok(report.verdict)
}

fn checked_old_binary_path(given: &Path) -> Result<PathBuf> {
    let unusable = || {
        format!("--from needs the path of a packmaster binary, but {} is not one", given.display())
    };
    let path = fs::canonicalize(given).with_context(unusable)?;
    let version = Command::new(&path).arg("--version").output().with_context(unusable)?;
    ensure!(version.stdout.starts_with(b"packmaster "), unusable());
    Ok(path)
}

/// Runs the steps until one fails. All processes have exited when this returns.
fn run_all_steps(mut drill: Drill, is_short_drill: bool, durus_version: String) -> Report {
    let started_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let clock = Instant::now();
    let mut steps = Vec::new();
    let mut verdict = DrillVerdict::Passed;
    for (index, step) in STEPS.iter().enumerate() {
        let _ = write!(std::io::stderr(), "{:2}/{} {:20} ", index + 1, STEPS.len(), step.name);
        let (report, step_verdict) = run_and_check_step(&mut drill, step);
        errln!("{}", report.progress_line_result());
        steps.push(report);
        verdict = step_verdict;
        if verdict != DrillVerdict::Passed {
            break;
        }
    }
    let client_totals = drill.clients.statistics_since(0);
    Report {
        verdict,
        summary: report::summarize_verdict(verdict, &steps, &client_totals),
        packmaster_version: env!("CARGO_PKG_VERSION"),
        durus_version,
        is_short_drill,
        started_at,
        seconds: clock.elapsed().as_secs_f64(),
        client_totals,
        steps_not_run: STEPS[steps.len()..].iter().map(|step| step.name).collect(),
        steps,
        kept_directory: None,
        archive_s3_prefix: drill.archive_locations.used_s3_prefix(),
    }
}

fn run_and_check_step(drill: &mut Drill, step: &Step) -> (StepReport, DrillVerdict) {
    let from = drill.clients.checked_until_ns;
    let began = Instant::now();
    let mut what_happened = None;
    let mut result = drill.spread_clients_over_nodes().and_then(|()| {
        what_happened = Some((step.run)(drill)?);
        drill.site.wait_until_healthy().map(drop)
    });
    let seconds = began.elapsed().as_secs_f64();
    result = result
        .and_then(|()| drill.let_clients_commit_for(drill.scale.work_time_between_steps))
        .and_then(|()| drill.verify_data_on_all_nodes());
    let tally = drill.clients.statistics_since(from);
    let result = result.and_then(|()| {
        let may_break = matches!(step.allowed_impact, Connections | Commits);
        let errors = &tally.disconnects_by_error;
        ensure!(may_break || errors.is_empty(), "clients have lost connections: {errors:?}");
        Ok(())
    });
    let verdict = match &result {
        Ok(()) => DrillVerdict::Passed,
        Err(error) if error.is::<shell::Interrupted>() => DrillVerdict::Interrupted,
        Err(_) => DrillVerdict::Failed,
    };
    let report = StepReport {
        name: step.name,
        what_happened,
        error: result.err().map(|error| error_text(&error)),
        seconds,
        may_lose_commits: matches!(step.allowed_impact, Commits | OnlyCommits),
        tally,
        commands: drill.site.runner.take_commands_for_report(),
    };
    (report, verdict)
}
