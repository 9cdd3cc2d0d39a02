//! `packmaster shelf`: work on database files without a cluster.
//!
//! There is one file for each command. Commands that only read take no lock, so they also work on the file of a running
//! node. `adopt`, `pack` and `repair` write, and hold the same lock as a stock Durus server. Results go to standard
//! output, messages to standard error.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use indicatif::ProgressBar;
use packmaster_core::shelf::{Scan, ScanItem, ScanResult, ScanStepResult};
use packmaster_core::storage::DiskFile;
use packmaster_server::disk::HashBehind;
use packmaster_server::errln;
use packmaster_server::report::ReportOption;
use past::PointInTime;

use crate::tools::{error_text, progress_bar};

/// Bytes read between two updates of the progress bar.
const PROGRESS_STEP_BYTES: u64 = 16 << 20;

mod adopt;
mod diff;
pub mod export;
pub mod import;
mod log;
mod pack;
pub(crate) mod past;
mod proof;
mod repair;
mod salvage;
pub(crate) mod serve;
pub(crate) mod verify;
mod versions;

pub(crate) use packmaster_server::config::OutputFormat;
pub use verify::{SuggestedRemedy, verify_named_file};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit status: 0 done; 1 refused or failed; 2 usage; `verify` has others, see its help.
Example: packmaster shelf verify /var/lib/site/site.durus")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Read a whole file, verify its hash chain, and report its state
    #[command(after_help = "\
Exit status: 0 complete and verified; 1 unreadable, or not a Durus file; 3 ends with an incomplete transaction; 4 stock
Durus has appended to it; 5 a healthy Durus file without a hash chain, which a node can import; 6 damaged, or
(--restore-check) an object is missing.

Example: packmaster shelf verify --restore-check backup.durus")]
    Verify(verify::Args),
    /// List the transactions of a file
    #[command(after_help = "\
Examples: packmaster shelf log --limit 20 site.durus
          packmaster shelf log site.durus --class Page --since 2h")]
    Log(log::Args),
    /// Repair a damaged file from a copy or by its own hashes; the old bytes are kept
    #[command(after_help = "Example: packmaster shelf repair site.durus --from backup.durus")]
    Repair(Reported<repair::Args>),
    /// List what is lost in a damaged file that no copy can repair, and write everything else to a new file
    #[command(after_help = "\
With only FILE, it lists the objects that are or may be affected, and prints the command that writes the new file.
Examples: packmaster shelf salvage site.durus
          packmaster shelf salvage site.durus new.durus --accept-loss 2-or-more")]
    Salvage(salvage::Args),
    /// Add the hash chain to a plain Durus file, in place, by appending a seal
    #[command(after_help = "Example: packmaster shelf adopt site.durus")]
    Adopt {
        file: PathBuf,
        /// If the file ends with an incomplete transaction, keep that piece in FILE.torn-OFFSET and cut it off
        #[arg(long)]
        cut_torn: bool,
        #[command(flatten)]
        report: ReportOption,
    },
    /// Show one object: its class and state as text, without running any code
    #[command(after_help = "Example: packmaster shelf show site.durus 0")]
    Show(versions::Args),
    /// List every state that an object has had, and when
    #[command(after_help = "Example: packmaster shelf history site.durus 12")]
    History(versions::Args),
    /// Show each line of an object's state with the transaction that stored it
    #[command(
        after_help = "Example: packmaster shelf blame site.durus 12   # when each line of object 12 last changed"
    )]
    Blame(versions::Args),
    /// Show which objects are new, changed or gone between two files, or two points in time of one file
    #[command(after_help = "\
Examples: packmaster shelf diff backup.durus site.durus
          packmaster shelf diff site.durus --at-time 2h")]
    Diff(diff::Args),
    /// Write a plain Durus file without chain and garbage, as of now or of an earlier point in time
    #[command(
        after_help = "Example: packmaster shelf export site.durus yesterday.durus --at-time 24h"
    )]
    Export(Reported<export::Args>),
    /// Create a Durus file from a running server, an SQLite storage, or a file of Durus 3.7 or older
    #[command(after_help = "\
Examples: packmaster shelf import old.durus site.durus
          packmaster shelf import 127.0.0.1:2972 site.durus")]
    Import(Reported<import::Args>),
    /// Serve a file read-only, as it is or as it was, to any Durus client
    #[command(
        after_help = "Example: packmaster shelf serve site.durus --at-time 24h --listen 127.0.0.1:2999"
    )]
    Serve(serve::Args),
    /// Remove objects that the root does not reach, in a file that no server uses; the old file is kept as FILE.prepack
    #[command(after_help = "Example: packmaster shelf pack site.durus")]
    Pack {
        file: PathBuf,
        #[command(flatten)]
        report: ReportOption,
    },
}

/// The arguments of a command that writes a file.
#[derive(Debug, clap::Args)]
struct Reported<T: clap::Args> {
    #[command(flatten)]
    args: T,
    #[command(flatten)]
    report: ReportOption,
}

fn write(report: ReportOption, command: impl FnOnce() -> Result<bool>) -> ExitCode {
    report.run(|| command().map_err(|error| error_text(&error)))
}

pub fn run(args: Args) -> ExitCode {
    let result = match args.verb {
        Verb::Verify(args) => verify::verify_and_print_result(&args),
        Verb::Log(args) => log::list_transactions(&args).map(|()| 0),
        Verb::Repair(Reported { args, report }) => {
            return write(report, || repair::repair_damaged_file(&args));
        }
        Verb::Salvage(args) => salvage::salvage_damaged_file(&args).map(|()| 0),
        Verb::Adopt { file, cut_torn, report } => {
            return write(report, || adopt::add_hash_chain(&file, cut_torn).map(|()| true));
        }
        Verb::Pack { file, report } => {
            return write(report, || pack::pack_file_offline(&file).map(|()| true));
        }
        Verb::Show(args) => versions::print_object_state(&args).map(|()| 0),
        Verb::History(args) => versions::print_object_history(&args).map(|()| 0),
        Verb::Blame(args) => versions::print_blame(&args).map(|()| 0),
        Verb::Diff(args) => diff::print_object_differences(&args).map(|()| 0),
        Verb::Export(Reported { args, report }) => {
            return write(report, || export::export(&args).map(|()| true));
        }
        Verb::Import(Reported { args, report }) => {
            return write(report, || import::import(&args).map(|()| true));
        }
        Verb::Serve(args) => serve::serve_file_read_only(&args).map(|()| 0),
    };
    match result {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            errln!("{}", error_text(&error));
            ExitCode::FAILURE
        }
    }
}

/// Scans a file up to a point in time, with a progress bar.
fn scan_up_to(
    file: &Arc<dyn DiskFile>,
    at: &PointInTime,
    bar: &ProgressBar,
    visit: &mut dyn FnMut(ScanItem<'_>),
) -> Result<(Scan, ScanResult)> {
    let scan = Scan::new(file.clone(), None)?.hashed_by(HashBehind::start());
    let mut scan = scan.at_moment(at.requested_moment());
    bar.set_length(scan.position().1);
    let end = loop {
        match scan.step(PROGRESS_STEP_BYTES, visit)? {
            ScanStepResult::More => bar.set_position(scan.position().0),
            ScanStepResult::Stopped => break ScanResult { torn: None, foreign: None },
            ScanStepResult::End(end) => break end,
        }
    };
    bar.finish_and_clear();
    Ok((scan, end))
}
