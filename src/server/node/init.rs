//! `packmaster cluster init`: forms a new cluster of one node, which the others join (`join`).

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::datadir::identity::read_cluster_and_node;
use slog::{Discard, Logger, o};

use super::command::{FormationRule, begin, load_transport_security};
use super::datadir::admission::StartPlace;
use super::datadir::early_import::EarlyImport;
use super::datadir::{identity, prepare};
use super::peers::join;
use super::server::runtime;
use crate::config::{Config, Log};
use crate::disk::posix::PosixDisk;
use crate::outln;
use crate::report::ReportOption;
use crate::root;
use crate::runtime::run_loop::Clock;
use crate::telemetry;

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Create a cluster with this node as its only member; run it as the user that runs the node
    #[command(
        after_help = "The configuration must have `join`, or list only this node. The command sets up the empty data \
        directory, imports the file in `import` if there\nis one, and exits.\nThen start this node and the others, and \
        add each of the others with `packmaster ctl member add NODE`.\nExample: packmaster cluster init --config \
        /etc/packmaster/packmaster.toml"
    )]
    Init {
        /// Configuration file of the first node
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Override a key of the configuration
        #[arg(long = "set", value_name = "KEY=VALUE")]
        overrides: Vec<String>,
        #[command(flatten)]
        report: ReportOption,
    },
}

/// Exit status: 0 if the directory belongs to the cluster, otherwise 1.
pub fn run(Verb::Init { config, overrides, report }: Verb) -> ExitCode {
    report.run(|| initialise(&config, &overrides).map_err(|why| format!("packmaster: {why}")))
}

/// Returns whether the cluster is new.
fn initialise(file: &Path, overrides: &[String]) -> Result<bool> {
    let config = Config::load(file, overrides)?;
    let start = command_line("node", file, overrides);
    root::refuse_in_directory_of_user(&config.data)?;
    let disk = PosixDisk::read_only(&config.data);
    if identity::is_first_start_complete(&disk)? {
        let data = config.data.display();
        let (cluster, _) = read_cluster_and_node(&disk)?.unwrap_or_default();
        ensure!(cluster == config.cluster, "{data} belongs to the cluster {}", printable(&cluster));
        outln!(
            "{data} belongs to the cluster already. Start its node, with systemd or with: {start}"
        );
        return Ok(false);
    }
    create_one_node_cluster(&config, file)?;
    outln!("The cluster is created. Start its first node, with systemd or with: {start}");
    if config.join.is_some() {
        outln!(
            "Then start the other nodes. `packmaster status` shows the command that adds each node."
        );
    }
    Ok(true)
}

pub(super) fn command_line(command: &str, config: &Path, overrides: &[String]) -> String {
    let sets = overrides.iter().map(|setting| format!(" --set {}", quoted(setting)));
    format!(
        "packmaster {command} --config {}{}",
        quoted(&config.to_string_lossy()),
        String::from_iter(sets)
    )
}

/// Imports the file of a single node now. The user of a service may not be allowed to read it.
pub fn import_database_file(config: &Config, begun: Option<EarlyImport>) -> Result<()> {
    let log = Log { level: slog::Level::Warning, file: None, otlp: None, ..config.log.clone() };
    let logging = telemetry::start(&log, &config.me().name)?;
    let new_disk = identity::new_uuid()?;
    match begun {
        Some(import) => import.finish(config, new_disk, &logging.log)?,
        None => drop(prepare::prepare(config, new_disk, &logging.log)?),
    }
    Ok(())
}

fn create_one_node_cluster(config: &Config, file: &Path) -> Result<()> {
    ensure!(
        config.join.is_some() || config.members.len() == 1,
        "this configuration has a list of members, so the cluster is created as soon as all of them run: start them \
         with `packmaster node`"
    );
    ensure!(
        config.me().role == packmaster_core::control::Role::Voter,
        "the first node of a cluster must be a voter: remove `role` from its configuration"
    );
    let place = StartPlace::new(config, file)?;
    if let Some(end) = place.check(None)? {
        bail!(end);
    }
    let (guard, _) = load_transport_security(&config.tls)?;
    if let Some(member) = runtime()?.block_on(join::find_running_member(config, &guard))? {
        bail!(
            "the cluster {} exists already, with {} at {}: start this node with `packmaster node`, and it asks to join",
            config.cluster,
            printable(&member.name),
            printable(&member.peer)
        );
    }
    let log = Logger::root(Discard, o!());
    let formation = (FormationRule::Now, identity::new_uuid()?);
    begin(config, &Default::default(), formation, None, &|| (), Clock::start(), &log)?;
    place.leave_markers(&log);
    Ok(())
}
