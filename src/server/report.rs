//! `--json` for commands that change something, and otherwise print only text for people.
//!
//! That text then goes to standard error. Standard output has one object, as for `ctl`.

use std::process::ExitCode;

use serde_json::json;

use crate::config::OutputFormat;
use crate::{errln, outln, terminal};

#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub struct ReportOption {
    /// Format of standard output; JSON says whether anything has changed
    #[arg(long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

impl ReportOption {
    /// Runs a command, which returns whether it has changed anything, or else its error message.
    pub fn run(self, command: impl FnOnce() -> Result<bool, String>) -> ExitCode {
        if self.output == OutputFormat::Json {
            terminal::begin_diverting_lines();
        }
        match command() {
            Ok(has_changed) => {
                print_if_wanted("done", Some(has_changed), None);
                ExitCode::SUCCESS
            }
            Err(why) => {
                errln!("{why}");
                print_if_wanted("refused", None, Some(why));
                ExitCode::FAILURE
            }
        }
    }
}

/// Ends the report of a command that becomes a node or a proxy, whose own lines then go to standard error.
pub(crate) fn end_before_exec() {
    if print_if_wanted("starting", Some(true), None) {
        // If this fails, those lines follow the report.
        let _ = nix::unistd::dup2_stdout(std::io::stderr());
    }
}

/// Returns whether JSON is wanted.
fn print_if_wanted(outcome: &str, changed: Option<bool>, error: Option<String>) -> bool {
    let Some(lines) = terminal::end_diverting_lines() else { return false };
    let message = error.unwrap_or(lines.join("\n"));
    outln!("{:#}", json!({"outcome": outcome, "changed": changed, "message": message}));
    true
}
