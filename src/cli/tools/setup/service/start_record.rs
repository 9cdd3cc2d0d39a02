//! Tells whether the process of a service runs with the present program, unit and configuration.
//!
//! Anybody may restart a service, so the process itself records what it has started with. The first line of the record
//! is about what systemd has read, and the second about what the process has read.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use data_encoding::HEXLOWER;
use packmaster_server::config::file;
use packmaster_server::disk::durable;
use packmaster_server::enrolment::ENVIRONMENT_FILE;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::procfs;
use sha1::{Digest, Sha1};

use super::environment::environment_file_path;
use crate::client::process;
use crate::client::units::SystemdUnit;

/// Writes the record, if this process is a service. Without a record, `packmaster service` only restarts it once more.
pub fn record_own_start() {
    let home = std::env::var_os(ENVIRONMENT_FILE)
        .and_then(|_| process::directory_of(rustix::process::getpid()));
    let Some(home) = home else { return };
    let _ = durable::write(&home.service_record(), own_record(&home).unwrap_or_default(), 0o600);
}

fn own_record(home: &EnrolmentDirectory) -> Result<String> {
    let invocation = std::env::var("INVOCATION_ID")?;
    let unit = SystemdUnit::find_for_directory(home).context("no unit")?;
    let earlier = std::fs::read_to_string(home.service_record()).unwrap_or_default();
    // A process that has replaced itself, as in `proxy reload`, still has the sandbox and the variables of its start.
    let of_unit = match earlier.lines().next().filter(|line| line.starts_with(&invocation)) {
        Some(line) => line.to_owned(),
        None => describe_unit(&unit, &invocation)?,
    };
    Ok(of_unit + "\n" + &describe_process(procfs::own_program(), home)?)
}

pub(super) fn is_up_to_date(unit: &SystemdUnit, program: &Path) -> Result<bool> {
    let state = unit.state()?;
    let wanted = describe_unit(unit, &state.invocation_id)?
        + "\n"
        + &describe_process(program, &unit.node_dir)?;
    Ok(state.is_running
        && std::fs::read_to_string(unit.node_dir.service_record())
            .is_ok_and(|record| record == wanted))
}

fn describe_unit(unit: &SystemdUnit, invocation: &str) -> Result<String> {
    // The service's user may not read the variables.
    let variables_changed =
        environment_file_path(unit).metadata().and_then(|it| it.modified()).ok();
    let text = std::fs::read_to_string(&unit.file)?;
    Ok(format!("{invocation} {}", hash(format!("{text} {variables_changed:?}").as_bytes())))
}

/// Identifies the program too, since only root can read `/proc/PID/exe` of a process that holds a key.
fn describe_process(program: &Path, home: &EnrolmentDirectory) -> Result<String> {
    let program = program.metadata()?;
    Ok(format!("{}:{} {}", program.dev(), program.ino(), hash_configuration(home)?))
}

/// Leaves out what the process changes by itself.
fn hash_configuration(home: &EnrolmentDirectory) -> Result<String> {
    let text = if home.is_node() {
        let mut config = home.read_node()?.check()?;
        let peer = config.me().peer.clone();
        (config.members, config.join, config.import) = (Vec::new(), None, None);
        format!("{config:?} {peer} {:?}", home.metadata()?.options.gcbytes)
    } else {
        let text = file::read(&home.configuration())?;
        text.lines().filter(|line| !line.starts_with("nodes = ")).collect()
    };
    Ok(hash(&[text.into_bytes(), std::fs::read(home.files().key)?].concat()))
}

fn hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(&Sha1::digest(bytes))
}
