//! `packmaster service`: writes and enables the systemd unit of a node or a proxy.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use packmaster_server::enrolment::home::Home;
use packmaster_server::outln;
use packmaster_server::security::Role;

use super::{exit, word};
use crate::client::here;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
As root it makes a unit of the system, which runs as the owner of the directory; otherwise a unit of this user. If the node or \
proxy still runs in a terminal, the service takes over when you press Ctrl-C there.
Example: sudo \"$(command -v packmaster)\" service site.packmaster")]
pub struct Args {
    /// What `serve`, `join` or `proxy --join` has made [default: the one that is here, or runs on this host]
    #[arg(value_name = "DIR")]
    data: Option<PathBuf>,
    /// Print the unit, and change nothing
    #[arg(long)]
    print: bool,
}

pub fn run(args: &Args) -> ExitCode {
    exit("service", install(args))
}

fn install(args: &Args) -> Result<()> {
    let home = here::home(
        args.data.as_deref(),
        |home| matches!(home.role(), Some(Role::Node | Role::Proxy)),
        "",
    )?;
    let identity = home.files().load()?.identity;
    let is_system = rustix::process::geteuid().is_root();
    let owner = home.path().metadata()?;
    let title = format!("{} {} of {}", identity.role.name(), identity.name, identity.cluster);
    let text = unit(
        &title,
        identity.role,
        &std::env::current_exe()?,
        &home,
        is_system.then_some((owner.uid(), owner.gid())),
    )?;
    if args.print {
        outln!("{}", text.trim_end());
        return Ok(());
    }
    ensure!(
        Path::new("/run/systemd/system").exists(),
        "systemd does not run here. Let your supervisor start: packmaster {} --config {}",
        identity.role.name(),
        word(&home.configuration())
    );
    let name =
        format!("packmaster-{}-{}.service", identity.cluster, identity.name).replace('@', "_");
    let directory = if is_system { PathBuf::from("/etc/systemd/system") } else { user_units()? };
    let path = directory.join(&name);
    let is_ours =
        |other: String| other.contains(&format!("{}\n", condition(&home).unwrap_or_default()));
    ensure!(
        std::fs::read_to_string(&path).ok().is_none_or(is_ours),
        "{} exists, and is for another directory: remove it first",
        path.display()
    );
    std::fs::create_dir_all(&directory)
        .and_then(|()| std::fs::write(&path, text))
        .with_context(|| format!("cannot write {}", path.display()))?;
    let scope = if is_system { "--system" } else { "--user" };
    for verb in
        [&["daemon-reload"][..], &["enable", "--quiet", &name], &["start", "--no-block", &name]]
    {
        let done = Command::new("systemctl")
            .arg(scope)
            .args(verb)
            .status()
            .context("cannot run systemctl")?;
        ensure!(
            done.success(),
            "`systemctl {scope} {}` has failed. Without a session of this user, repeat this as root",
            verb.join(" ")
        );
    }
    let user = if is_system { "" } else { " --user" };
    outln!(
        "{} is enabled. If {} still runs in a terminal, press Ctrl-C there.\n  systemctl{user} status {name}",
        path.display(),
        identity.name
    );
    if !is_system {
        outln!(
            "So that it starts with the host, and stays when you log out:\n  loginctl enable-linger"
        );
    }
    Ok(())
}

fn user_units() -> Result<PathBuf> {
    let given =
        std::env::var_os("XDG_CONFIG_HOME").filter(|given| !given.is_empty()).map(PathBuf::from);
    Ok(given
        .or_else(|| Some(std::env::home_dir()?.join(".config")))
        .context("this user has no home directory")?
        .join("systemd/user"))
}

/// A path with its specifiers escaped (systemd.unit(5)).
fn plain(path: &Path) -> Result<String> {
    let text = path
        .to_str()
        .filter(|text| !text.contains(|c: char| c.is_control() || "\"'\\$".contains(c)));
    Ok(text.with_context(|| format!("a unit cannot have the path {path:?}: move it to one without quotes, $ and backslashes"))?.replace('%', "%%"))
}

/// After `packmaster leave` the configuration is gone.
fn condition(home: &Home) -> Result<String> {
    Ok(format!("ConditionPathExists={}", plain(&home.configuration())?))
}

/// `owner` is the user and group of a unit of the system. A removed node ends with status 0, and stays stopped.
fn unit(
    title: &str,
    role: Role,
    program: &Path,
    home: &Home,
    owner: Option<(u32, u32)>,
) -> Result<String> {
    let (program, config, directory) =
        (plain(program)?, plain(&home.configuration())?, plain(home.path())?);
    let (system, target) = match owner {
        Some((user, group)) => (
            format!(
                "User={user}\nGroup={group}\nLimitNOFILE=65536\nNoNewPrivileges=yes\nCapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_NET_BIND_SERVICE\n"
            ),
            "multi-user.target",
        ),
        None => (String::new(), "default.target"),
    };
    Ok(format!(
        "# Written by `packmaster service`. Change it with `systemctl edit`.
[Unit]
Description=packmaster {title}
After=network-online.target
Wants=network-online.target
RequiresMountsFor=\"{directory}\"
{}
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart=\"{program}\" {} --config \"{config}\"
ExecReload=/bin/sh -c 'kill -HUP $$MAINPID'
TimeoutStartSec=infinity
TimeoutStopSec=30
WatchdogSec=60
Restart=on-failure
RestartSec=1
LimitCORE=0
{system}
[Install]
WantedBy={target}
",
        condition(home)?,
        role.name()
    ))
}
