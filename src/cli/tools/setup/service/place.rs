//! Chooses the unit of a node or a proxy, and the user as whom it runs.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use packmaster_server::security::Role;
use packmaster_server::system::{Account, user_name};
use rustix::process::geteuid;
use sha1::{Digest, Sha1};

use super::text::SystemdUnitSpec;
use crate::client::units::{self, DROP_IN, SYSTEM_UNITS, SystemdUnit};

/// The user and group as which a service runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ServiceUser {
    pub uid: u32,
    pub gid: u32,
}

/// In the Debian package, this is the name of the unit, of its user, and of its directory in /var/lib.
pub(super) fn packaged_name(role: Role) -> &'static str {
    if role == Role::Proxy { "packmaster-proxy" } else { "packmaster" }
}

pub(super) fn has_packaged(unit: &str) -> bool {
    ["/usr/lib/systemd/system", "/lib/systemd/system"]
        .iter()
        .any(|units| Path::new(units).join(unit).exists())
}

/// The drop-in for the packaged unit, if this is the packaged program and that unit was not configured by hand.
fn packaged_drop_in(role: Role) -> Option<(String, PathBuf)> {
    let name = format!("{}.service", packaged_name(role));
    let by_hand = if role == Role::Proxy {
        "/etc/packmaster/proxy.toml"
    } else {
        "/etc/packmaster/packmaster.toml"
    };
    let is_usable = geteuid().is_root()
        && std::env::current_exe().is_ok_and(|program| program == Path::new("/usr/bin/packmaster"))
        && has_packaged(&name)
        && !Path::new(by_hand).exists();
    is_usable.then(|| (name.clone(), Path::new(SYSTEM_UNITS).join(name + ".d").join(DROP_IN)))
}

/// The package's directory, if it is unused, or if `is_own` says that it belongs to the node or proxy being started.
pub(in crate::tools::setup) fn packaged_directory(
    role: Role,
    is_own: impl Fn(&EnrolmentDirectory) -> bool,
) -> Option<PathBuf> {
    let (_, drop_in) = packaged_drop_in(role)?;
    let home = EnrolmentDirectory::new(&Path::new("/var/lib").join(packaged_name(role))).ok()?;
    let has_data =
        home.path().join(packmaster_core::storage::task::CURRENT).symlink_metadata().is_ok();
    let is_unused = !drop_in.exists() && !home.has_note() && !has_data;
    (is_unused || is_own(&home)).then(|| home.path().to_owned())
}

/// The name of a unit that is not packaged, without its suffix.
pub(super) fn usual_name(home: &EnrolmentDirectory) -> Result<String> {
    let identity = home.identity()?;
    Ok(format!("packmaster-{}-{}", identity.cluster, identity.name).replace('@', "_"))
}

/// The unit that this directory has, or else a new one.
pub(super) fn unit(home: &EnrolmentDirectory) -> Result<SystemdUnit> {
    if let Some(unit) = SystemdUnit::of(home) {
        return Ok(unit);
    }
    let (usual, role) = (usual_name(home)?, home.identity()?.role);
    if let Some((name, file)) = packaged_drop_in(role).filter(|(_, file)| !file.exists()) {
        return Ok(SystemdUnit { name, file, user: None, home: home.clone() });
    }
    let user = (!geteuid().is_root()).then(|| user_name(geteuid().as_raw()));
    let directory = match user {
        Some(_) => units::own_user_units().context("this user has no home directory")?,
        None => SYSTEM_UNITS.into(),
    };
    let mut name = format!("{usual}.service");
    // Two clusters may have the same name.
    if directory.join(&name).symlink_metadata().is_ok() {
        let hash = Sha1::digest(home.path().as_os_str().as_bytes());
        name = format!("{usual}-{:02x}{:02x}{:02x}.service", hash[0], hash[1], hash[2]);
    }
    Ok(SystemdUnit { file: directory.join(&name), name, user, home: home.clone() })
}

fn owner_of(path: &Path) -> std::io::Result<ServiceUser> {
    path.metadata().map(|file| ServiceUser { uid: file.uid(), gid: file.gid() })
}

pub(super) fn present_user(home: &EnrolmentDirectory) -> Result<ServiceUser> {
    Ok(owner_of(home.path())?)
}

/// Chooses the user for a directory that root owns: the package's user, or else the owner of the imported file, who ran
/// the stock server, or else the caller of sudo. Keeps root if none of them can use the program, sockets and log.
pub(super) fn new_user(plan: &SystemdUnitSpec) -> Result<ServiceUser> {
    let (unit, home, present) = (&plan.unit, &plan.unit.home, plan.user);
    if present.uid != 0 || !geteuid().is_root() {
        return Ok(present);
    }
    let packaged =
        Account::named(packaged_name(home.identity()?.role)).filter(|_| unit.is_packaged());
    let of_file = home
        .note()?
        .original
        .and_then(|original| Account::with_uid(owner_of(&original.path).ok()?.uid));
    let of_sudo =
        std::env::var("SUDO_UID").ok().and_then(|uid| Account::with_uid(uid.parse().ok()?));
    // A missing directory in /run is made for the user.
    const TRIAL: &str =
        r#""$0" --version && for place; do [ ! -e "$place" ] || [ -w "$place" ] || exit 1; done"#;
    let can_run = |account: &&Account| {
        let mut trial = Command::new("/bin/sh");
        trial
            .args(["-c", TRIAL])
            .arg(&plan.program)
            .args(&plan.outputs)
            .uid(account.uid)
            .gid(account.gid);
        trial
            .current_dir(home.path().parent().unwrap_or(home.path()))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        trial.status().is_ok_and(|status| status.success())
    };
    let accounts = Vec::from_iter(
        [packaged, of_file, of_sudo].into_iter().flatten().filter(|account| account.uid != 0),
    );
    let chosen = accounts.iter().find(can_run);
    if let (None, Some(account)) = (chosen, accounts.first()) {
        errln!(
            "warning: the service runs as root, because {} cannot reach the program or {}, or cannot write its \
             sockets or its log",
            account.name,
            home.path().display()
        );
    }
    Ok(chosen.map_or(present, |account| ServiceUser { uid: account.uid, gid: account.gid }))
}

/// Gives the service's user what root has written below `path`. Links are not followed.
pub(super) fn hand_over(path: &Path, user: ServiceUser) -> std::io::Result<()> {
    let mut waiting =
        Vec::from_iter(Some(path.to_owned()).filter(|_| user.uid != 0 && geteuid().is_root()));
    while let Some(path) = waiting.pop() {
        // A running node may have removed the file.
        let Ok(file) = path.symlink_metadata() else { continue };
        if file.uid() == 0 && (file.is_dir() || file.nlink() == 1) {
            lchown(&path, Some(user.uid), Some(user.gid))?;
        }
        if file.is_dir() {
            waiting.extend(std::fs::read_dir(&path)?.flatten().map(|entry| entry.path()));
        }
    }
    Ok(())
}
