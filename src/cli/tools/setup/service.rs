//! `packmaster service`, and `--service` of `serve` and `join`: installs, starts and removes a systemd unit.
//!
//! `host` checks systemd, `place` chooses the unit and `user` its user, `text` composes it,
//! `environment` knows its variables, `start_record` says whether it needs a restart, and `wait` follows its start.
//! `moving` lets a unit follow its directory, and `change` tells whether a command has changed anything.

mod change;
mod environment;
mod host;
mod moving;
mod place;
mod start_record;
mod text;
mod user;
mod wait;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use packmaster_server::disk::durable;
use packmaster_server::enrolment::database_mark::DatabaseMark;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::records::Records;
use packmaster_server::enrolment::{copy, mount_mark, original};
use packmaster_server::report::ReportOption;
use packmaster_server::system::{parent, user_name};
use packmaster_server::{errln, outln, sudo};
use rustix::process::{Pid, geteuid};

use self::change::changes_installation;
pub(super) use self::host::check_systemd_is_usable;
pub(crate) use self::moving::move_left_unit;
pub(super) use self::place::{packaged_directory, refuse_temporary_place, unmounted_directory};
pub use self::start_record::record_own_start;
use self::text::SystemdUnitSpec;
use super::{quoted_path, run_and_report};
use crate::client::host::{Purpose, find_directory};
use crate::client::units::SystemdUnit;
use crate::client::{process, version_mismatch_in};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
As root it installs a system unit, which runs as the owner of the directory; otherwise a user unit. If \
the node or proxy still runs in a terminal, the service takes over when you press Ctrl-C there. Repeat the command \
after you have changed the program, the configuration, the archive's directory or the environment file: it then \
restarts the service.
Examples: packmaster service site.packmaster
          packmaster service --remove site.packmaster")]
pub struct Args {
    /// The directory that `serve` or `join` created [default: the one that is in the current directory, runs on this
    /// host, or is a service]
    #[arg(value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the unit, and change nothing
    #[arg(long)]
    print: bool,
    /// Stop the service, and delete its unit. The directory and the environment file stay, and a node stays a member
    #[arg(long, conflicts_with = "print")]
    remove: bool,
    /// Run the node as the user packmaster, whose id is the same on all hosts, so that the nodes can share the
    /// directory of an archive
    #[arg(long, conflicts_with_all = ["print", "remove"])]
    common_user: bool,
    #[command(flatten)]
    report: ReportOption,
}

pub fn run(args: &Args) -> ExitCode {
    run_and_report("service", args.report, true, || {
        if args.remove {
            return uninstall_service(args.data.as_deref());
        }
        let home = find_directory(args.data.as_deref(), Purpose::InstallService)?;
        super::refuse_unusable_directory(&home)?;
        if args.print {
            return print_unit(&home).map(|()| false);
        }
        changes_installation(&home, || install_service(home.clone(), args))
    })
}

fn print_unit(home: &EnrolmentDirectory) -> Result<()> {
    let unit = place::existing_or_new_unit(home)?;
    let plan = SystemdUnitSpec::new(unit, user::owner_of(home.path())?)?;
    outln!("{}", plan.render_unit_file()?.trim_end());
    Ok(())
}

fn install_service(home: EnrolmentDirectory, args: &Args) -> Result<()> {
    if args.common_user {
        check_common_user_allowed(&home)?;
    }
    SystemdUnit::find_for_directory(&home).iter().try_for_each(check_user_may_change_unit)?;
    check_systemd_is_usable()?;
    if args.data.is_none() {
        refuse_temporary_place(&home)?;
    }
    refuse_mixed_or_copied_dir(&home)?;
    super::settle(&home)?;
    let installed = moving::own_or_left_unit(&home);
    let is_first = installed.is_none();
    let was_running =
        installed.is_some_and(|unit| unit.state().is_ok_and(|state| state.is_running));
    if args.common_user {
        stop_and_chown_to_common(&home)?;
    }
    let plan = write_and_enable_unit(&home, false)?;
    let unit = &plan.unit;
    let title = home.title();
    user::warn_if_backup_cannot_reach(&plan);
    if is_running_outside_systemd(unit) {
        start_unit(unit)?;
        let file = unit.file.display();
        outln!("{file} is enabled. Press Ctrl-C in the terminal that runs {title}.");
    } else if start_unless_up_to_date(&plan)? {
        // Do not wait for the cluster: the caller may be about to start the other nodes.
        wait::until_ready(unit, false)
            .map_err(|error| handle_failed_start(unit, is_first, &error))?;
        if was_running {
            match wait::until_ready(unit, true) {
                Ok(None) => {}
                Ok(Some(step)) => errln!("warning: {step}"),
                Err(error) => errln!("warning: {error}"),
            }
        }
        outln!("{title} was {} as a service.", if was_running { "restarted" } else { "started" });
    } else {
        outln!("{title} runs as a service, and nothing has changed.");
    }
    retire_imported_file(&home);
    outln!("  {}", unit.systemctl_command_line("status"));
    environment::ask_for_missing_keys(unit);
    Ok(())
}

/// Refuses `--common-user` for anything but a node in a system unit.
fn check_common_user_allowed(home: &EnrolmentDirectory) -> Result<()> {
    ensure!(home.is_node(), "--common-user is for nodes: a proxy does not use the archive");
    if let Some(unit) = SystemdUnit::find_for_directory(home)
        && let Some(user) = &unit.user
    {
        bail!(
            "{} is a service in the systemd instance of {user}, which cannot change to another user. Run this as \
             {user}, and then copy the variables of {variables} into the new service's environment file:\n\
             \x20 {} service --remove {directory} && sudo {1} service --common-user {directory}",
            home.title(),
            sudo::program_path_for_sudo(),
            variables = environment::environment_file_path(&unit).display(),
            directory = quoted_path(home.path())
        );
    }
    if !geteuid().is_root() {
        sudo::note_needs_root();
        bail!("only root can give a service to another user");
    }
    Ok(())
}

/// Stops the node, and gives its directory and the archive to the user `packmaster`, unless that user has them already.
fn stop_and_chown_to_common(home: &EnrolmentDirectory) -> Result<()> {
    refuse_mixed_or_copied_dir(home)?;
    let former = user::owner_of(home.path())?;
    let plan = SystemdUnitSpec::new(place::existing_or_new_unit(home)?, former)?;
    let common = user::ensure_packmaster_user(&plan)?;
    if let Some(archive) = text::archive_directory(home).filter(|archive| archive.exists())
        && let Err(error) = user::give_archive_to_user(&archive, common)
    {
        let (archive, uid) = (archive.display(), common.uid);
        errln!(
            "warning: cannot give {archive} to the user id {uid} ({error}): do that on the file server"
        );
    }
    if former.uid == common.uid {
        return Ok(());
    }
    SystemdUnit::find_for_directory(home).iter().try_for_each(stop_unit)?;
    process::stop_process_using(home)?;
    user::chown_tree_from_uid(&home.path().canonicalize()?, former.uid, common)
        .with_context(|| format!("cannot change the owner of {}", home.path().display()))?;
    let directory = home.path().display();
    outln!("{directory} now belongs to the user packmaster. Run packmaster commands with sudo.");
    Ok(())
}

fn is_running_outside_systemd(unit: &SystemdUnit) -> bool {
    let is_other = |pid: Pid| {
        unit.state().is_ok_and(|state| state.pid.cast_signed() != pid.as_raw_nonzero().get())
    };
    process::find_pid_using(&unit.node_dir).is_some_and(is_other)
}

/// A new service that cannot start is removed. Otherwise it could take a port later, and serve old data there.
fn handle_failed_start(unit: &SystemdUnit, is_first: bool, error: &anyhow::Error) -> anyhow::Error {
    let has_failed = unit.state().is_ok_and(|state| !state.has_reported_ready);
    if is_first && has_failed && remove_unit(unit).is_ok() {
        return anyhow!(
            "{error}\nNo service was installed. Fix the cause, and repeat the command."
        );
    }
    anyhow!(
        "{error}\nThe service stays installed. Its log: {}\nTo remove it: {}",
        unit.systemctl_command_line("status"),
        unit.removal_command()
    )
}

/// Installs and starts the service for `--service`, and waits until it is ready. Returns whether it has changed.
pub(super) fn install_start_and_wait(home: &EnrolmentDirectory) -> Result<bool> {
    changes_installation(home, || install_and_await_cluster(home))
}

fn install_and_await_cluster(home: &EnrolmentDirectory) -> Result<()> {
    let is_first = moving::own_or_left_unit(home).is_none();
    let plan = write_and_enable_unit(home, is_first)?;
    user::warn_if_backup_cannot_reach(&plan);
    let unit = &plan.unit;
    if is_running_outside_systemd(unit) {
        process::stop_process_using(home)?;
    }
    start_unless_up_to_date(&plan)?;
    wait::until_ready(unit, false).map_err(|error| handle_failed_start(unit, is_first, &error))?;
    retire_imported_file(home);
    let waited = wait::until_ready(unit, true);
    if let Some(step) = waited.map_err(|error| handle_failed_start(unit, is_first, &error))? {
        outln!("{} runs as a service, but has no data yet.\n{step}", home.title());
        return Ok(());
    }
    write_markers(home);
    // A new member learns the archive's directory from the cluster.
    if SystemdUnitSpec::new(unit.clone(), plan.user)?.render_unit_file()?
        != plan.render_unit_file()?
    {
        start_unless_up_to_date(&write_and_enable_unit(home, false)?)?;
        wait::until_ready(unit, true).map_err(|error| handle_failed_start(unit, false, &error))?;
    }
    let user = user_name(plan.user.uid);
    let status = unit.systemctl_command_line("status");
    outln!("Ready: {} runs as a service of the user {user}.\n  {status}", home.title());
    environment::ask_for_missing_keys(unit);
    Ok(())
}

/// Writes the node's marker files, which the sandbox of the service forbids. If that fails, the unit still keeps
/// `serve` from replacing a missing directory.
fn write_markers(home: &EnrolmentDirectory) {
    let _ = DatabaseMark::of_served(home).map(|mark| mark.write());
    if home.is_node() {
        mount_mark::mark_present_disk(home.path(), None);
    }
}

/// The sandbox of the service forbids this too.
fn retire_imported_file(home: &EnrolmentDirectory) {
    if let Err(error) = original::retire(home) {
        errln!("warning: the imported file cannot be replaced by a dead link: {error}");
    }
}

/// Refuses a directory with unrelated files, which the service's user would get too, and a new service for a copy.
pub(super) fn refuse_mixed_or_copied_dir(home: &EnrolmentDirectory) -> Result<()> {
    let entries = std::fs::read_dir(home.path()).into_iter().flatten().flatten();
    let names =
        Vec::from_iter(entries.map(|entry| entry.file_name()).filter(|name| name != "lost+found"));
    ensure!(
        names.is_empty() || names.iter().any(|name| name == "lock" || name == "tls"),
        "{} has other files, and a service needs a directory of its own: name a new one with --data",
        home.path().display()
    );
    if let Some(original) =
        copy::original_of_running(home).filter(|_| SystemdUnit::find_for_directory(home).is_none())
    {
        bail!(copy::displaced_notice(home, &original));
    }
    Ok(())
}

pub(super) fn check_user_may_change_unit(unit: &SystemdUnit) -> Result<()> {
    let file = unit.file.display();
    match &unit.user {
        Some(user) if unit.belongs_to_other_user() => bail!(
            "{file} was already installed by {user}: run this command as {user}. For a service of the system instead, \
             first run this as {user}: {}",
            unit.removal_command()
        ),
        None if !geteuid().is_root() => {
            sudo::note_needs_root();
            bail!("{file} was already installed by root: run this command as root")
        }
        _ => Ok(()),
    }
}

/// Writes and enables the unit. With `chooses_user`, a directory of root may be given to another user.
fn write_and_enable_unit(home: &EnrolmentDirectory, chooses_user: bool) -> Result<SystemdUnitSpec> {
    refuse_mixed_or_copied_dir(home)?;
    let unit = place::existing_or_new_unit(home)?;
    check_user_may_change_unit(&unit)?;
    refuse_restart_across_releases(&unit)?;
    let variables = environment::environment_file_path(&unit);
    environment::create_if_missing(&variables)?;
    environment::check_systemd_reads_all(&variables)?;
    // A copy that root has made must not turn a service that moves into one of root.
    install_unit(unit, chooses_user || SystemdUnit::left_by(home).is_some())
}

/// The other nodes and the proxies would refuse the node after its restart, unless they are stopped too.
fn refuse_restart_across_releases(unit: &SystemdUnit) -> Result<()> {
    let Some(why) = version_mismatch_in(&unit.node_dir) else { return Ok(()) };
    let stop = if unit.state().is_ok_and(|state| state.is_running) {
        unit.systemctl_command_line("stop")
    } else {
        "press Ctrl-C in its terminal".to_owned()
    };
    bail!("{} keeps running, since {why}.\nTo stop it: {stop}", unit.node_dir.title())
}

/// Brings the text of a unit up to this release, without starting or enabling it.
pub(crate) fn rewrite_unit(unit: SystemdUnit) -> Result<()> {
    check_user_may_change_unit(&unit)?;
    let user = user::owner_of(unit.node_dir.path())?;
    write_unit_files(&SystemdUnitSpec::new(unit, user)?)
}

fn write_unit_files(plan: &SystemdUnitSpec) -> Result<()> {
    let own = (plan.unit.file.clone(), plan.render_unit_file()?);
    for (file, text) in [own].into_iter().chain(plan.render_socket_drop_in()?) {
        // The disk may be full.
        if !std::fs::read(&file).is_ok_and(|present| present == text.as_bytes()) {
            write_file(&file, &text, 0o644)?;
        }
    }
    plan.unit.run_systemctl(&["daemon-reload"]).map(drop)
}

fn write_file(file: &Path, text: &str, mode: u32) -> Result<()> {
    let write = || {
        if !parent(file).exists() {
            durable::create_dir(parent(file), 0o755)?;
            // Whatever the umask, the service's user must be able to find the unit.
            std::fs::set_permissions(parent(file), PermissionsExt::from_mode(0o755))?;
        }
        durable::write(file, text, mode)
    };
    write().with_context(|| format!("cannot write {}", file.display()))
}

fn install_unit(unit: SystemdUnit, chooses_user: bool) -> Result<SystemdUnitSpec> {
    let home = &unit.node_dir.clone();
    if unit.is_packaged() || place::is_packaged_program(home.identity()?.role) {
        user::create_packaged_users()?;
        place::warn_if_installed_twice();
    }
    let mut user = user::owner_of(home.path())?;
    if chooses_user {
        user = user::choose_non_root_user(&SystemdUnitSpec::new(unit.clone(), user)?)?;
    }
    write_markers(home);
    let plan = SystemdUnitSpec::new(unit, user)?;
    user::give_root_files_to_user(&home.path().canonicalize()?, user)
        .with_context(|| format!("cannot change the owner of {}", home.path().display()))?;
    let unit = &plan.unit;
    write_unit_files(&plan)?;
    // Only its socket starts a packaged proxy.
    let enabled = text::proxy_socket_unit_name(unit).unwrap_or_else(|| unit.name.clone());
    unit.run_systemctl(&["enable", "--quiet", &enabled])?;
    if let Some(user) = &unit.user {
        let mut linger = Command::new("loginctl");
        linger.args(["--no-ask-password", "enable-linger", user]).stderr(Stdio::null());
        if !Path::new("/var/lib/systemd/linger").join(user).exists()
            && !linger.status().is_ok_and(|status| status.success())
        {
            errln!(
                "warning: this service stops when you log out, and does not start with the host. To change that:\n  \
                 sudo loginctl enable-linger {user}"
            );
        }
    }
    // Neither systemd nor an installer syncs its links and files.
    let variables = environment::environment_file_path(unit);
    durable::sync_file_systems([
        &*unit.file,
        &variables,
        &plan.binary_path,
        home.path(),
        "/var/lib".as_ref(),
    ])?;
    Ok(plan)
}

fn start_unit(unit: &SystemdUnit) -> Result<()> {
    // This fails if systemd has not loaded the unit. It also resets the count of restarts.
    let _ = unit.run_systemctl(&["reset-failed", &unit.name]);
    unit.run_systemctl(&["start", "--no-block", &unit.name]).map(drop)
}

/// Starts or restarts the unit, unless it runs with unchanged inputs. Returns whether it was started.
fn start_unless_up_to_date(plan: &SystemdUnitSpec) -> Result<bool> {
    let unit = &plan.unit;
    if start_record::is_up_to_date(unit, &plan.binary_path)? {
        return Ok(false);
    }
    stop_unit(unit)?;
    start_unit(unit).map(|()| true)
}

fn stop_unit(unit: &SystemdUnit) -> Result<()> {
    for name in text::proxy_socket_unit_name(unit).iter().chain([&unit.name]) {
        unit.run_systemctl(&["stop", name])?;
    }
    Ok(())
}

/// Returns whether there was a service.
fn uninstall_service(given: Option<&Path>) -> Result<bool> {
    let home = match given {
        Some(directory) => EnrolmentDirectory::new(directory)?,
        None => find_directory(None, Purpose::RemoveService)?,
    };
    let Some(unit) = SystemdUnit::find_for_directory(&home) else {
        ensure!(
            home.has_metadata(),
            "{} is not a directory of `packmaster serve` or `join`, or this user cannot read it",
            quoted_path(home.path())
        );
        outln!("{} is not installed as a service.", home.title());
        return Ok(false);
    };
    ensure!(
        unit.user.is_some() || geteuid().is_root(),
        "this is a system service. To remove it, run: {}",
        unit.removal_command()
    );
    remove_unit(&unit)?;
    // The unit's message advises this command if the disk is lost. A new disk may then be mounted elsewhere.
    if !Records::read(&home).is_ours() {
        mount_mark::remove_marker(home.path());
    }
    let variables = environment::environment_file_path(&unit);
    outln!(
        "{} is stopped and removed. Its environment file stays, and may have keys: {}",
        unit.name,
        variables.display()
    );
    if home.configuration().exists() {
        let sudo = if unit.user.is_none() { "sudo " } else { "" };
        outln!(
            "{} stays as it is. To make it a service again:\n  {sudo}{} service {}",
            home.path().display(),
            sudo::program_path_for_sudo(),
            quoted_path(home.path())
        );
    }
    Ok(true)
}

fn remove_unit(unit: &SystemdUnit) -> Result<()> {
    // After `apt remove`, only the drop-in of a packaged unit is left.
    if !unit.is_packaged() || place::is_packaged_unit_installed(&unit.name) {
        stop_unit(unit)?;
        let enabled = text::proxy_socket_unit_name(unit).unwrap_or_else(|| unit.name.clone());
        unit.run_systemctl(&["disable", "--quiet", &enabled])?;
    }
    let _ = std::fs::remove_file(unit.node_dir.service_record());
    for file in text::socket_drop_in_path(unit).into_iter().chain([unit.file.clone()]) {
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot delete {}", file.display()));
            }
            // A directory of drop-ins stays if it has others.
            _ if unit.is_packaged() && file.extension().is_some_and(|suffix| suffix == "conf") => {
                let _ = file.parent().map(std::fs::remove_dir);
            }
            _ => {}
        }
    }
    durable::sync_file_systems(unit.file.ancestors().skip(1).take(2))?;
    unit.run_systemctl(&["daemon-reload"]).map(drop)
}
