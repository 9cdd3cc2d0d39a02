//! `packmaster config`: print an example, check a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use super::single::{self, SingleNodeArgs};
use super::{Config, ConfigError, EXAMPLE, HostConfigProblem, HostSystemFiles, RawProxy};
use crate::system::print_error_and_fail;
use crate::{errln, outln};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: packmaster config check /etc/packmaster.toml")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Print a complete configuration with comments on every key
    #[command(after_help = "Example: packmaster config example >/etc/packmaster.toml")]
    Example,
    /// Print the configuration for a single node, from the options of `durus -s`
    #[command(after_help = single::HELP)]
    Single(SingleNodeArgs),
    /// Check the configuration file of a node or a proxy for this host, and report what is wrong with it
    #[command(after_help = "Example: packmaster config check /etc/packmaster.toml")]
    Check {
        file: PathBuf,
        /// Override a key of the file, like --set of `packmaster node`
        #[arg(long = "set", value_name = "KEY=VALUE")]
        overrides: Vec<String>,
    },
}

/// Exit status: 0 if the file is valid, otherwise 1.
pub fn run(args: Args) -> ExitCode {
    match args.verb {
        Verb::Example => write_to_stdout(EXAMPLE),
        Verb::Single(options) => match single::generate_config_text(&options) {
            Ok(text) => write_to_stdout(&text),
            Err(error) => print_error_and_fail("packmaster", error),
        },
        Verb::Check { file, overrides } => match load_and_find_problems(&file, &overrides) {
            Ok((what, findings)) => print_check_result(&file, &what, findings),
            Err(error) => print_error_and_fail("packmaster", error),
        },
    }
}

/// Loads a configuration. Returns what it describes, and what is unusual or wrong about it on this host.
fn load_and_find_problems(
    file: &Path,
    overrides: &[String],
) -> Result<(String, Vec<HostConfigProblem>), ConfigError> {
    // Only a proxy has the key `nodes`, and only a node has `node`.
    let table = super::file::read(file)?.parse::<toml::Table>().unwrap_or_default();
    if table.contains_key("nodes") && !table.contains_key("node") {
        let config = RawProxy::load(Some(file), overrides)?.check()?;
        let what = format!("a proxy for {}", config.nodes.join(", "));
        return Ok((what, config.findings(&HostSystemFiles::this())));
    }
    let config = Config::load(file, overrides)?;
    let me = config.me();
    let count = config.members.len();
    let name = &me.name;
    let cluster = &config.cluster;
    let what = match config.join {
        None => format!("node {name} ({}) of cluster {cluster} with {count} members", me.id),
        Some(_) => format!("node {name} of cluster {cluster}, at {}", me.peer),
    };
    Ok((what, config.findings(&HostSystemFiles::this())))
}

fn print_check_result(file: &Path, what: &str, findings: Vec<HostConfigProblem>) -> ExitCode {
    let mut is_wrong = false;
    for finding in findings {
        match finding {
            HostConfigProblem::Odd(text) => outln!("{}: note: {text}", file.display()),
            HostConfigProblem::Wrong(text) => {
                errln!("packmaster: {}: {text}", file.display());
                is_wrong = true;
            }
        }
    }
    if is_wrong {
        return ExitCode::FAILURE;
    }
    outln!("{}: valid; {what}", file.display());
    ExitCode::SUCCESS
}

fn write_to_stdout(text: &str) -> ExitCode {
    crate::outln!("{}", text.trim_suffix('\n'));
    ExitCode::SUCCESS
}
