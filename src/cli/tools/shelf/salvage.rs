//! `packmaster shelf salvage`: writes the intact data of a damaged file to a new one, once the user accepts the loss.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::next_step;
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::types::Generation;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::outln;
use packmaster_server::salvage::{DamagedFileReader, SalvagedFileContent};
use serde_json::json;

use super::OutputFormat;
use super::export::{give_final_name, unfinished_file_name};
use crate::tools::new_file::{Reservation, refuse_work_file_as_source};
use crate::tools::split_dir_and_name;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The damaged file, which is never changed
    file: PathBuf,
    /// The new file, which must not exist [default with --accept-loss: FILE.salvaged]
    dest: Option<PathBuf>,
    /// The loss that you accept, as the list prints it
    #[arg(long, value_name = "LOSS")]
    accept_loss: Option<String>,
    /// Format of standard output
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

pub fn salvage_damaged_file(args: &Args) -> Result<()> {
    let (dir, name) = split_dir_and_name(&args.file)?;
    let writes = args.dest.is_some() || args.accept_loss.is_some();
    let dest =
        args.dest.clone().unwrap_or_else(|| args.file.with_file_name(format!("{name}.salvaged")));
    refuse_work_file_as_source(&args.file, &dest)?;
    let _reservation = writes.then(|| Reservation::of_new_file(&dest)).transpose()?;
    let disk = PosixDisk::read_only(dir);
    let current = disk.read_link(CURRENT)?;
    let is_of_node = current.is_some_and(|target| name == CURRENT || name == target);
    let reader = if is_of_node {
        DamagedFileReader::open_node_data(&disk)?
    } else {
        DamagedFileReader::open_file(&disk, name)?
    };
    let plan = SalvagedFileContent::from_damaged_file(reader)?;
    let report = plan.report(usize::MAX)?;
    let quote = |path: &Path| quoted(&path.to_string_lossy());
    let mut command = format!("packmaster shelf salvage {} {}", quote(&args.file), quote(&dest));
    if report.has_loss() {
        command += &format!(" --accept-loss {}", report.loss_to_confirm);
    }
    let mut text = report.to_text(&args.file.to_string_lossy());
    let mut json = serde_json::to_value(&report)?;
    let is_accepted = args.accept_loss.as_deref().unwrap_or("0") == report.loss_to_confirm;
    let is_done = writes && is_accepted;
    let next = (!is_done && (writes || !report.damage.is_empty())).then_some(&command);
    if is_done {
        write_salvaged_file(&plan, &dest)?;
        text += &format!("\n{}: the salvaged file is written", dest.display());
        json["dest"] = json!(dest.to_string_lossy());
    }
    if is_of_node && !report.damage.is_empty() {
        text += "\nThis is the file of a node. To bring its cluster back, use `packmaster ctl salvage` instead.";
    }
    if let Some(next) = next {
        text += &format!("\n{}", next_step::run(next, "To write the salvaged file"));
    }
    let outcome = match (writes, is_accepted) {
        (true, true) => "done",
        (true, false) => "refused",
        (false, _) => "listed",
    };
    json["outcome"] = json!(outcome);
    json["changed"] = json!(is_done);
    json["next"] = json!(next);
    match args.output {
        OutputFormat::Table => outln!("{text}"),
        OutputFormat::Json => outln!("{json:#}"),
    }
    if writes && !is_accepted {
        let loss = &report.loss_to_confirm;
        bail!(
            "nothing was written, because the loss is {loss}. To accept that loss, run: {command}"
        );
    }
    Ok(())
}

/// Writes the salvaged file, which gets its name when it is complete and durable.
fn write_salvaged_file(plan: &SalvagedFileContent, dest: &Path) -> Result<()> {
    let (dir, name) = split_dir_and_name(dest)?;
    let disk = PosixDisk::new(dir).for_copies();
    plan.write(&disk, &unfinished_file_name(name), Generation(plan.source_generation() + 1))?;
    give_final_name(&disk, name)
}
