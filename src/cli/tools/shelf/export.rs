//! `packmaster shelf export`: writes a plain Durus file, as stock Durus itself would have packed it.
//!
//! The file has no chain records. So it can be used where objects are copied one by one, for example into an SQLite
//! storage of Durus 4, which has no place for the reserved oid of those records. A server may be using the source.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use indicatif::{HumanBytes, ProgressBar};
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::pack::{BuildBaseJob, FinishedBase, Job, JobOutcome, JobStepResult};
use packmaster_core::shelf::empty_base;
use packmaster_core::storage::Disk;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::outln;

use super::past::{self, PointInTime};
use crate::tools::new_file::{Reservation, refuse_work_file_as_source, work_file_name};
use crate::tools::{bar_style, split_dir_and_name};

#[derive(Debug, clap::Args)]
pub struct Args {
    file: PathBuf,
    /// The new file, which must not exist
    dest: PathBuf,
    #[command(flatten)]
    at: PointInTime,
}

pub fn export(args: &Args) -> Result<()> {
    refuse_work_file_as_source(&args.file, &args.dest)?;
    let _reservation = Reservation::of_new_file(&args.dest)?;
    let (dir, name) = split_dir_and_name(&args.dest)?;
    let dest = args.dest.display();
    let objects = past::locate_objects_as_of(&args.file, &args.at)?;
    let described = past::describe(&objects);
    let disk = PosixDisk::new(dir).for_copies().writing_behind();
    let built =
        write(objects, &disk, name).with_context(|| format!("export {}", args.file.display()))?;
    outln!(
        "{dest}: {}, a plain Durus file of {described}; left out {} objects that nothing refers to",
        HumanBytes(built.base_len),
        built.removed.len()
    );
    Ok(())
}

/// The name that a new file has until it is complete.
pub(super) fn unfinished_file_name(name: &str) -> String {
    work_file_name(name, "part")
}

/// Fails if another program has taken the name meanwhile.
pub(super) fn give_final_name(disk: &dyn Disk, name: &str) -> Result<()> {
    let part = unfinished_file_name(name);
    disk.rename_new(&part, name).inspect_err(|_| _ = disk.remove(&part))?;
    Ok(disk.sync_dir()?)
}

/// Packs these objects into a new plain file. The file gets its name when it is complete and durable.
pub fn write(objects: ObjectLocations, disk: &dyn Disk, name: &str) -> Result<FinishedBase> {
    build_and_rename(BuildBaseJob::plain_of(objects, unfinished_file_name(name)), disk, name)
}

/// Writes a plain file without objects, and returns its length. Stock Durus adds the root when it opens the file.
pub(crate) fn write_empty(disk: &dyn Disk, name: &str) -> Result<u64> {
    let bytes = empty_base();
    let part = unfinished_file_name(name);
    let file = disk.create(&part)?;
    file.write_at(0, &bytes)?;
    file.sync()?;
    give_final_name(disk, name)?;
    Ok(bytes.len() as u64)
}

/// Runs a build into a partial file, and renames that to `name`.
pub(super) fn build_and_rename(
    build: BuildBaseJob,
    disk: &dyn Disk,
    name: &str,
) -> Result<FinishedBase> {
    let part = unfinished_file_name(name);
    let built = run_build_job(build, disk).inspect_err(|_| {
        // The partial file is useless. If it cannot be removed, the next run replaces it.
        let _ = disk.remove(&part);
    })?;
    give_final_name(disk, name)?;
    Ok(built)
}

/// Writes a base, with a progress bar.
pub(crate) fn run_build_job(build: BuildBaseJob, disk: &dyn Disk) -> Result<FinishedBase> {
    let bar =
        ProgressBar::new(1000).with_style(bar_style("{bar:40} {percent}% {elapsed}, {eta} left"));
    let mut job = Job::Build(build);
    loop {
        match job.step(disk)? {
            JobStepResult::More { permille } => bar.set_position(u64::from(permille)),
            JobStepResult::Done(JobOutcome::Built(built)) => {
                bar.finish_and_clear();
                return Ok(built);
            }
            JobStepResult::Done(_) => bail!("the build ended without a base"),
        }
    }
}
