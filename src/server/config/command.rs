//! `packmaster config`: print an example, check a file.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use super::single::{self, Single};
use super::{Config, EXAMPLE, Finding, Host};
use crate::system::fail;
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
    Single(Single),
    /// Check a configuration file for this host and report what is wrong with it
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
        Verb::Example => print(EXAMPLE),
        Verb::Single(options) => match single::write(&options) {
            Ok(text) => print(&text),
            Err(error) => fail("packmaster", error),
        },
        Verb::Check { file, overrides } => match Config::load(&file, &overrides) {
            Ok(config) => {
                let findings = config.findings(&Host::this());
                let mut wrong = false;
                for finding in findings {
                    match finding {
                        Finding::Odd(text) => outln!("{}: note: {text}", file.display()),
                        Finding::Wrong(text) => {
                            errln!("packmaster: {}: {text}", file.display());
                            wrong = true;
                        }
                    }
                }
                if wrong {
                    return ExitCode::FAILURE;
                }
                let (me, count) = (config.me(), config.members.len());
                let (name, cluster) = (&me.name, &config.cluster);
                let what = match config.join {
                    None => format!("{name} ({}) of cluster {cluster} with {count} members", me.id),
                    Some(_) => format!("{name} of cluster {cluster}, at {}", me.peer),
                };
                outln!("{}: valid; node {what}", file.display());
                ExitCode::SUCCESS
            }
            Err(error) => fail("packmaster", error),
        },
    }
}

/// Not `print!`, which panics if the reader has left.
fn print(text: &str) -> ExitCode {
    ExitCode::from(u8::from(std::io::stdout().write_all(text.as_bytes()).is_err()))
}
