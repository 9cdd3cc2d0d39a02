//! All commands except `node` and `ctl`.

pub mod archive;
pub mod bench;
pub mod drill;
pub(crate) mod from_archive;
mod help_groups;
pub mod manual;
pub(crate) mod moments;
pub(crate) mod new_file;
pub mod playground;
pub mod proxy;
pub mod replay;
pub mod replicate;
pub mod setup;
pub mod shelf;
pub(crate) mod source_file;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use indicatif::{ProgressBar, ProgressStyle};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_server::disk::posix::PosixDisk;
pub(crate) use packmaster_server::disk::{destination, last};
pub(crate) use packmaster_server::own_command::{command_line_with_flag, own_command_replacing};
use packmaster_server::system::{parent, print_error_and_fail};
use packmaster_server::terminal::{EscapingWriter, note_output_error};
use time::OffsetDateTime;
use time::macros::format_description;

/// Splits the path of a file into its directory and its name.
pub(crate) fn split_dir_and_name(file: &Path) -> Result<(&Path, &str)> {
    let name = file.file_name().and_then(|name| name.to_str());
    let name = name.with_context(|| format!("{} is not the name of a file", file.display()))?;
    Ok((parent(file), name))
}

/// Opens a file for reading, without locking it.
pub(crate) fn open_read_only(file: &Path) -> Result<Arc<dyn DiskFile>> {
    let (dir, name) = split_dir_and_name(file)?;
    Ok(PosixDisk::read_only(dir).open(name)?)
}

/// Prints a line. A closed pipe, as after `head`, is not an error.
pub(crate) fn print(line: &str) {
    packmaster_server::outln!("{line}");
}

pub(crate) fn try_print_line(line: &str) -> io::Result<()> {
    let mut out = EscapingWriter(io::stdout().lock());
    note_output_error(writeln!(out, "{line}").and_then(|()| out.flush()))
}

/// An error and its causes in one line. Some errors repeat their cause in their own text: then the cause is left out.
pub(crate) fn error_text(error: &anyhow::Error) -> String {
    let io_errors = error.chain().filter_map(|cause| cause.downcast_ref());
    io_errors.for_each(packmaster_server::sudo::note_if_denied);
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text += if text.is_empty() { "" } else { ": " };
            text += &cause;
        }
    }
    text
}

/// Prints the error of `command`, if there is one, and returns the exit status.
fn exit_code_of(command: &str, result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    print_error_and_fail(&format!("packmaster {command}"), error_text(&error))
}

/// The present time for file names, such as 20261219T140000Z. Sorting these sorts them by time.
pub(crate) fn file_name_timestamp() -> String {
    let format = format_description!("[year][month][day]T[hour][minute][second]Z");
    OffsetDateTime::now_utc().format(&format).unwrap_or_default()
}

/// A table without lines.
pub(crate) fn borderless_table<const N: usize>(header: [&str; N]) -> comfy_table::Table {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(header);
    table
}

/// A progress bar for bytes. It is only visible on a terminal.
pub(crate) fn progress_bar() -> ProgressBar {
    ProgressBar::new(0).with_style(bar_style("{bar:40} {bytes}/{total_bytes} {bytes_per_sec}"))
}

pub(crate) fn bar_style(template: &'static str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is right")
}

/// A progress bar in the form of a callback that takes the bytes done and the total.
pub(crate) fn progress_bar_callback() -> Box<dyn FnMut(u64, u64) + Send> {
    let bar = progress_bar();
    Box::new(move |done, whole| {
        bar.set_length(whole);
        bar.set_position(done);
        if done == whole {
            bar.finish_and_clear();
        }
    })
}

/// The word by which the command line names `value`.
pub(crate) fn cli_value_name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

#[cfg(test)]
mod tests {
    use packmaster_core::storage::DiskError;

    use super::*;

    #[test]
    fn an_error_names_its_cause_once() {
        let source = std::io::Error::other("another process has it open for writing");
        let error = DiskError::Io { verb: "lock".into(), name: "site.durus".into(), source };
        let error = anyhow::Error::from(error).context("pack site.durus");
        let wanted = "pack site.durus: lock site.durus: another process has it open for writing";
        assert_eq!(error_text(&error), wanted);
    }
}
