//! `packmaster completions` and `packmaster man`, both made from the definitions of the command line.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Command;
use packmaster_core::admin::render::wrap;
use packmaster_server::errln;

use super::help_groups::{Group, with_grouped_help};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: source <(packmaster completions bash)")]
pub struct CompletionsArgs {
    /// The shell to print the script for
    shell: clap_complete::Shell,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: packmaster man /usr/local/share/man/man1 && man packmaster-ctl-drain"
)]
pub struct ManArgs {
    /// Directory for the pages, one for each command; it is created if necessary
    dir: PathBuf,
}

pub fn print_completions(args: CompletionsArgs, mut command: Command) -> ExitCode {
    // The generator would panic at a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "packmaster", &mut script);
    match io::stdout().write_all(&script) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            errln!("packmaster completions: cannot write the script: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

pub fn write_man_pages(ManArgs { dir }: ManArgs, command: Command) -> ExitCode {
    let write_pages = |()| clap_mangen::generate_to(with_example_paragraphs(command), &dir);
    let Err(error) = fs::create_dir_all(&dir).and_then(write_pages) else {
        return ExitCode::SUCCESS;
    };
    let dir = dir.display();
    errln!("packmaster man: cannot write to {dir}: {error}. Use sudo, or another directory");
    ExitCode::FAILURE
}

/// A manual page joins lines, so the examples need a paragraph of their own.
fn with_example_paragraphs(command: Command) -> Command {
    let command = match command.get_after_help().map(ToString::to_string) {
        Some(text) => command.after_help(text.replace("\nExample", "\n\nExample")),
        None => command,
    };
    command.mut_subcommands(with_example_paragraphs)
}

const WIDTH: usize = 80;

/// Formats the help of a command and of all its subcommands to fit a terminal.
pub(crate) fn with_wrapped_help(command: clap::Command) -> clap::Command {
    let after_help = command.get_after_help().map(|text| reflow_help_text(&text.to_string()));
    let command = command.max_term_width(WIDTH).mut_subcommands(with_wrapped_help);
    match after_help {
        Some(text) => command.after_help(text),
        None => command,
    }
}

/// Wraps the help of the whole program. Its commands are listed in `groups`, and those of `ctl` in `ctl_groups`.
pub fn fitted_in_groups(program: Command, groups: &[Group], ctl_groups: &[Group]) -> Command {
    let program = program.mut_subcommand("ctl", |ctl| with_grouped_help(ctl, ctl_groups, WIDTH));
    with_wrapped_help(with_grouped_help(program, groups, WIDTH))
}

/// Joins the lines of a sentence, which clap then breaks. Examples are broken here, so that they can still be pasted.
fn reflow_help_text(text: &str) -> String {
    let mut out = String::new();
    let mut in_examples = false;
    for line in text.lines() {
        let heading = line.split_once(": ").filter(|(heading, _)| heading.starts_with("Example"));
        in_examples = heading.is_some() || in_examples && line.starts_with(' ');
        if in_examples {
            out.extend(heading.map(|(heading, _)| format!("\n{heading}:")));
            out += "\n";
            out += wrap::example(heading.map_or(line, |(_, command)| command), WIDTH).trim_end();
        } else {
            let continues_sentence =
                out.ends_with(|c| !".:\n".contains(c)) && line.starts_with(|c| c != ' ');
            let is_example = out.lines().last().is_some_and(|last| last.starts_with(' '));
            out += if continues_sentence && !is_example { " " } else { "\n" };
            out += line;
        }
    }
    out.trim_start_matches('\n').to_owned()
}
