//! Set-up without writing a configuration by hand: `serve` creates a cluster, `join` adds a host, `service` hands
//! either to systemd, and `leave` goes back to stock Durus. `serve` and `join` write a configuration, and then become
//! `packmaster node`, or start a service.

mod addresses;
mod imported;
pub mod join;
mod joined;
pub mod leave;
mod leftovers;
mod ports;
mod remembered;
mod restore;
mod saved_config;
pub mod serve;
pub mod service;
mod stock_server;
mod stop;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use packmaster_server::config::RawConfig;
use packmaster_server::disk::durable;
use packmaster_server::disk::posix::{DirLock, PosixDisk};
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::database_mark::{DatabaseMark, has_data};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End, Replacement};
use packmaster_server::enrolment::original;
use packmaster_server::enrolment::surrender::surrender_if_removed;
use packmaster_server::node::listen_check::{ListenCheck, check_new_addresses};
use packmaster_server::report::ReportOption;
use packmaster_server::root;
use packmaster_server::system::quoted_path;

use super::error_text;
use crate::client::units::SystemdUnit;
use crate::client::{host, process};

/// Runs a command that returns whether it has changed anything. One that `changes_services` may advise to run as root.
fn run_and_report(
    name: &str,
    report: ReportOption,
    changes_services: bool,
    command: impl FnOnce() -> Result<bool>,
) -> ExitCode {
    let code =
        report.run(|| command().map_err(|why| format!("packmaster {name}: {}", error_text(&why))));
    if changes_services {
        packmaster_server::sudo::suggest_root_in_hint();
    }
    code
}

/// The directories that do not exist yet, the innermost first.
fn directories_to_be_created(home: &EnrolmentDirectory) -> Vec<PathBuf> {
    let missing = home.path().ancestors().take_while(|path| path.symlink_metadata().is_err());
    missing.map(Path::to_owned).collect()
}

/// Removes the directories that a failed command has created, if they have nothing but the lock file.
fn remove_unused_new_dirs(created: &[PathBuf]) {
    let Some(data) = created.first() else { return };
    let mut entries = std::fs::read_dir(data).into_iter().flatten().flatten();
    if !entries.all(|entry| entry.file_name() == "lock") {
        return;
    }
    // Another command may have claimed the directory meanwhile.
    let Ok(_lock) = PosixDisk::new(data).private().lock() else { return };
    let _ = std::fs::remove_file(data.join("lock"));
    for directory in created {
        let _ = std::fs::remove_dir(directory);
    }
}

/// Tries the addresses that `raw` changes, so that a mistyped one is not saved.
fn check_addresses(home: &EnrolmentDirectory, raw: &RawConfig, as_service: bool) -> Result<()> {
    let saved = home.read_node().ok().and_then(|saved| saved.check().ok());
    let check = if as_service { ListenCheck::HostOnly } else { ListenCheck::Bind };
    check_new_addresses(&with_data_and_tls_paths(home, raw.clone()).check()?, saved.as_ref(), check)
}

/// Creates the directory, and locks it against nodes and other commands. `exec` releases the lock.
fn create_and_lock_directory(home: &EnrolmentDirectory) -> Result<DirLock> {
    durable::create_dir(home.path(), 0o700).with_context(|| {
        format!("cannot create {}: name another directory with --data", home.path().display())
    })?;
    Ok(PosixDisk::new(home.path()).private().lock()?)
}

/// Locks the directory for a start. With `as_service`, returns `None` if a node is running, which keeps its lock.
fn claim_to_start(home: &EnrolmentDirectory, as_service: bool) -> Result<Option<DirLock>> {
    check_service_conflicts(home, as_service)?;
    settle(home)?;
    match (process::find_pid_using(home), SystemdUnit::find_for_directory(home)) {
        (Some(_), _) if as_service => Ok(None),
        (_, Some(unit)) if !as_service && unit.state().is_ok_and(|state| state.is_running) => {
            anyhow::bail!(
                "{} already runs as a service. To apply these options to it, add --service. To stop it: {}",
                home.title(),
                unit.systemctl_command_line("stop")
            )
        }
        _ => create_and_lock_directory(home).map(Some),
    }
}

/// Refuses what the node or proxy would refuse at its start, before anything is changed for it.
fn settle(home: &EnrolmentDirectory) -> Result<()> {
    copy::settle(home)?;
    Ok(original::refuse_if_replaced(home)?)
}

/// Refuses a start that would harm this directory's service or owner, or a directory unfit for a service. Changes
/// nothing.
fn check_service_conflicts(home: &EnrolmentDirectory, as_service: bool) -> Result<()> {
    host::refuse_copied_link(home.path())?;
    let Some(unit) = SystemdUnit::find_for_directory(home) else {
        return if as_service {
            service::refuse_mixed_or_copied_dir(home)
        } else {
            Ok(root::refuse_in_directory_of_user(home.path())?)
        };
    };
    anyhow::ensure!(!unit.is_directory_missing(), unit.missing_directory_message());
    if as_service {
        return service::check_user_may_change_unit(&unit);
    }
    let owner = std::os::unix::fs::MetadataExt::uid(&home.path().metadata()?);
    anyhow::ensure!(
        owner == rustix::process::geteuid().as_raw(),
        "{} is a service of another user, which could not read the files that this command writes. Add --service, or \
         run: {}",
        home.title(),
        unit.systemctl_command_line("start")
    );
    Ok(())
}

/// Refuses a directory in which no node or proxy may be set up or started, and says how to get on.
fn refuse_unusable_directory(home: &EnrolmentDirectory) -> Result<()> {
    surrender_if_removed(home, Duration::ZERO);
    let kind = DirectoryKind::of(home);
    let Err(why) = kind.refuse_if_unusable(home) else { return Ok(()) };
    let move_away = DatabaseMark::set_aside_command(home);
    match kind {
        DirectoryKind::Ended(End::Left) => anyhow::bail!(
            "{why}. To use packmaster again, give that file to `packmaster serve --file`. If it has the old file's \
             name, first run: {move_away}\nTo start this node as it was: mv {} {}",
            quoted_path(&home.left()),
            quoted_path(&home.configuration())
        ),
        DirectoryKind::Ended(
            End::Removed | End::Replaced(Replacement { is_mounted_on_path: false, .. }),
        ) => {
            anyhow::bail!("{why}\nTo move it away: {move_away}")
        }
        DirectoryKind::Ended(End::Replaced(_))
        | DirectoryKind::CannotTell(_)
        | DirectoryKind::Unmounted(_)
        | DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly
        | DirectoryKind::Enrolled(_) => Err(why.into()),
    }
}

fn write_node_config(home: &EnrolmentDirectory, raw: RawConfig) -> Result<()> {
    Ok(home.write_node(&with_data_and_tls_paths(home, raw))?)
}

fn with_data_and_tls_paths(home: &EnrolmentDirectory, raw: RawConfig) -> RawConfig {
    RawConfig { data: home.path().to_owned(), tls: home.raw_tls(), ..raw }
}
