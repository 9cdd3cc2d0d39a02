//! Checks that this host's systemd can run a service of this program.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use packmaster_server::sudo;
use rustix::process::geteuid;

use crate::client::units::user_unit_directory;

/// The first version that knows `@system-service`. An older one would allow a node next to no system call.
const SYSTEMD_VERSION_MIN: u32 = 239;
const NO_SYSTEMD_ADVICE: &str =
    "Let your supervisor run `packmaster serve` or `join` without --service";

/// Checks that this user can install a systemd service. Call this before anything is created.
pub(in crate::tools::setup) fn check_systemd_is_usable() -> Result<()> {
    ensure!(
        Path::new("/run/systemd/system").exists(),
        "systemd does not run here. {NO_SYSTEMD_ADVICE}"
    );
    let printed =
        Command::new("systemctl").arg("--version").output().context("cannot run systemctl")?;
    if let Some(version) = parse_systemd_version(&String::from_utf8_lossy(&printed.stdout)) {
        ensure!(
            version >= SYSTEMD_VERSION_MIN,
            "this host has systemd {version}, and a service needs {SYSTEMD_VERSION_MIN} or later. {NO_SYSTEMD_ADVICE}"
        );
    }
    if geteuid().is_root() { check_systemd_can_run_binary() } else { check_user_systemd_runs() }
}

/// The number in the output of `systemctl --version`.
fn parse_systemd_version(printed: &str) -> Option<u32> {
    printed.strip_prefix("systemd ")?.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

fn check_user_systemd_runs() -> Result<()> {
    let mut probe = Command::new("systemctl");
    probe.args(["--user", "show-environment"]).stdout(Stdio::null()).stderr(Stdio::null());
    if user_unit_directory().is_some() && probe.status().is_ok_and(|status| status.success()) {
        return Ok(());
    }
    sudo::note_needs_root();
    bail!(
        "this user has no systemd instance here, which is usual after `su`. Log in as this user, or install a system \
         service as root"
    )
}

/// Lets systemd run the program once. It has other mounts than this command, and under SELinux other rights.
fn check_systemd_can_run_binary() -> Result<()> {
    let program = std::env::current_exe()?;
    let mut trial = Command::new("systemd-run");
    trial.args(["--quiet", "--collect", "--service-type=oneshot", "--"]).arg(&program);
    let done = trial.arg("--version").output().context("cannot run systemd-run")?;
    if done.status.success() {
        return Ok(());
    }
    let is_enforcing =
        std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"));
    let stderr = String::from_utf8_lossy(&done.stderr);
    let cause = stderr.lines().next().unwrap_or_default().trim_end_matches('.');
    let hint = "; SELinux lets no service run a program in a home directory";
    let hint = if is_enforcing { hint } else { "" };
    bail!(
        "systemd cannot run {} ({cause}{hint}). Install the package or the tarball, and repeat the command with that \
         program",
        program.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_as_distributions_print_it() {
        for (printed, version) in [
            ("systemd 219\n+PAM +AUDIT +SELINUX\n", Some(219)),
            ("systemd 239 (239-82.el8)\n+PAM\n", Some(239)),
            ("systemd 258~rc3 (258~rc3-1)\n", Some(258)),
            ("", None),
        ] {
            assert_eq!(parse_systemd_version(printed), version, "{printed}");
        }
    }
}
