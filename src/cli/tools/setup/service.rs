//! `packmaster service`, and `--service` of `serve` and `join`: installs, starts and removes a systemd unit.
//!
//! `place` chooses the unit and its user, `text` writes it, `environment` keeps its variables, and `wait` follows its start.

mod environment;
mod place;
mod text;
mod wait;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use packmaster_server::enrolment::home::Home;
use packmaster_server::security::Role;
use packmaster_server::system::user_name;
use packmaster_server::{errln, outln};
use rustix::process::geteuid;
use sha1::{Digest, Sha1};

pub(super) use self::place::packaged_directory;
use self::text::Plan;
use super::{exit, word};
use crate::client::units::{Unit, own_user_units};
use crate::client::{here, process};

/// In the directory `tls`: the hash of everything with which the service was last started.
const STARTED_WITH: &str = "service.sha1";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
As root it installs a unit of the system, which runs as the owner of the directory; otherwise a unit of this user. If the node \
or proxy still runs in a terminal, the service takes over when you press Ctrl-C there. Repeat the command after you have changed \
the program, the configuration, the archive's directory or the environment file: it then restarts the service.
Examples: sudo \"$(command -v packmaster)\" service site.packmaster
          packmaster service --remove site.packmaster")]
pub struct Args {
    /// What `serve` or `join` has made [default: the one that is here, runs on this host, or is a service]
    #[arg(value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the unit, and change nothing
    #[arg(long)]
    print: bool,
    /// Stop the service, and delete its unit and its environment file. The directory stays, and a node stays a member
    #[arg(long, conflicts_with = "print")]
    remove: bool,
}

pub fn run(args: &Args) -> ExitCode {
    exit("service", if args.remove { remove(args.data.as_deref()) } else { install(args) })
}

/// For the time before anything is created.
pub(super) fn check_systemd() -> Result<()> {
    ensure!(
        Path::new("/run/systemd/system").exists(),
        "systemd does not run here. Let your supervisor run `packmaster serve` or `join` without --service"
    );
    let mut probe = Command::new("systemctl");
    probe.args(["--user", "show-environment"]).stdout(Stdio::null()).stderr(Stdio::null());
    ensure!(
        geteuid().is_root()
            || (own_user_units().is_some() && probe.status().is_ok_and(|status| status.success())),
        "this user has no instance of systemd here, as after `su`. Log in as this user, or install a service of the \
         system: sudo {}",
        Vec::from_iter(
            std::env::current_exe()
                .map(|program| word(&program))
                .into_iter()
                .chain(["...".to_owned()])
        )
        .join(" ")
    );
    Ok(())
}

fn install(args: &Args) -> Result<()> {
    let home = here::home(
        args.data.as_deref(),
        |home| matches!(home.role(), Some(Role::Node | Role::Proxy)),
        "",
    )?;
    if args.print {
        outln!(
            "{}",
            Plan::new(place::unit(&home)?, place::present_user(&home)?)?.text()?.trim_end()
        );
        return Ok(());
    }
    super::refuse_if_removed(&home)?;
    check_systemd()?;
    let plan = write(&home, false)?;
    let (unit, title) = (&plan.unit, home.title());
    if unit.state()?.is_running {
        restart_if_changed(&plan)?;
        // The caller may be about to start the rest of the cluster.
        wait::until_ready(unit).unwrap_or_else(|error| errln!("warning: {error}"));
    } else {
        start_unit(&plan)?;
        outln!(
            "{} is enabled. If {title} still runs in a terminal, press Ctrl-C there.",
            unit.file.display()
        );
    }
    outln!("  {}", unit.command("status"));
    Ok(())
}

/// For `--service`. `is_new`: this command has made the directory, so the service's user is still to be chosen.
pub(super) fn start(home: &Home, is_new: bool) -> Result<()> {
    let plan = write(home, is_new)?;
    let unit = &plan.unit;
    if process::find(home).is_some_and(|pid| {
        unit.state().is_ok_and(|state| state.pid.cast_signed() != pid.as_raw_nonzero().get())
    }) {
        process::stop(home)?;
    }
    restart_if_changed(&plan)?;
    wait::until_ready(unit)?;
    // A new member learns the archive's directory from the cluster.
    if Plan::new(unit.clone(), plan.user)?.text()? != plan.text()? {
        restart_if_changed(&write(home, false)?)?;
        wait::until_ready(unit)?;
    }
    outln!(
        "Ready: {} runs as a service of the user {}.\n  {}",
        home.title(),
        user_name(plan.user.uid),
        unit.command("status")
    );
    Ok(())
}

/// Writes and enables the unit.
fn write(home: &Home, is_new: bool) -> Result<Plan> {
    let unit = place::unit(home)?;
    ensure!(
        !unit.is_foreign() && (unit.user.is_some() || geteuid().is_root()),
        "{} is installed already, by {1}: run this as {1}",
        unit.file.display(),
        unit.user.as_deref().unwrap_or("root")
    );
    let user = if is_new { place::new_user(&unit)? } else { place::present_user(home)? };
    environment::update(&environment::file(&unit))?;
    let plan = Plan::new(unit, user)?;
    place::hand_over(&home.path().canonicalize()?, user)
        .with_context(|| format!("cannot change the owner of {}", home.path().display()))?;
    let unit = &plan.unit;
    for (file, text) in [(unit.file.clone(), plan.text()?)].into_iter().chain(plan.socket()?) {
        environment::store(&file, &text, 0o644)?;
    }
    unit.systemctl(&["daemon-reload"])?;
    // Only its socket starts a packaged proxy.
    let enabled = text::socket_unit(unit).unwrap_or_else(|| unit.name.clone());
    unit.systemctl(&["enable", "--quiet", &enabled])?;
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
    Ok(plan)
}

/// The hash of all that a start reads, and that a repeated command may have changed.
fn inputs(plan: &Plan) -> Result<String> {
    let (unit, program) = (&plan.unit, plan.program.metadata()?);
    let mut hash = Sha1::new();
    hash.update(format!(
        "{} {} {} {:?}",
        plan.text()?,
        plan.settings,
        program.len(),
        program.modified()?
    ));
    for file in [environment::file(unit), unit.home.files().key] {
        hash.update(std::fs::read(file)?);
    }
    Ok(String::from_iter(hash.finalize().iter().map(|byte| format!("{byte:02x}"))))
}

fn start_unit(plan: &Plan) -> Result<()> {
    let unit = &plan.unit;
    // It fails if systemd has not loaded the unit. This also resets the count of restarts.
    let _ = unit.systemctl(&["reset-failed", &unit.name]);
    unit.systemctl(&["start", "--no-block", &unit.name])?;
    let file = unit.home.tls().join(STARTED_WITH);
    environment::store(&file, &inputs(plan)?, 0o644)?;
    Ok(place::hand_over(&file, plan.user)?)
}

fn restart_if_changed(plan: &Plan) -> Result<()> {
    let unit = &plan.unit;
    let started_with =
        std::fs::read_to_string(unit.home.tls().join(STARTED_WITH)).unwrap_or_default();
    if unit.state()?.is_running && started_with == inputs(plan)? {
        return Ok(());
    }
    stop_unit(unit)?;
    start_unit(plan)
}

fn stop_unit(unit: &Unit) -> Result<()> {
    for name in text::socket_unit(unit).iter().chain([&unit.name]) {
        unit.systemctl(&["stop", name])?;
    }
    Ok(())
}

pub(super) fn removal_command(unit: &Unit) -> String {
    let sudo = if unit.user.is_none() && !geteuid().is_root() {
        "sudo \"$(command -v packmaster)\""
    } else {
        "packmaster"
    };
    format!("{sudo} service --remove {}", word(unit.home.path()))
}

fn remove(given: Option<&Path>) -> Result<()> {
    let home = match given {
        Some(directory) => Home::new(directory)?,
        None => {
            let found = here::homes(|home| Unit::of(home).is_some());
            ensure!(
                !found.is_empty(),
                "no service of `packmaster serve` or `join` is installed here, for this user"
            );
            here::only(&found, "")?
        }
    };
    let Some(unit) = Unit::of(&home) else {
        ensure!(
            home.has_note(),
            "{} is no directory of `packmaster serve` or `join`, or this user cannot read it",
            word(home.path())
        );
        outln!("{} is not installed as a service.", home.title());
        return Ok(());
    };
    ensure!(
        unit.user.is_some() || geteuid().is_root(),
        "this is a service of the system: {}",
        removal_command(&unit)
    );
    // After `apt remove`, only the drop-in of a packaged unit is left.
    if !unit.is_packaged() || place::has_packaged(&unit.name) {
        stop_unit(&unit)?;
        unit.systemctl(&[
            "disable",
            "--quiet",
            &text::socket_unit(&unit).unwrap_or_else(|| unit.name.clone()),
        ])?;
    }
    for file in [environment::file(&unit)]
        .into_iter()
        .chain(text::socket_drop_in(&unit))
        .chain([unit.file.clone()])
    {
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
    unit.systemctl(&["daemon-reload"])?;
    outln!("{} is stopped and removed. {} stays as it is.", unit.name, home.path().display());
    Ok(())
}
