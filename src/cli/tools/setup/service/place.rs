//! Chooses the unit of a node or a proxy, and the directory of a new service.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use packmaster_server::runtime::systemd::own_unit_name;
use packmaster_server::security::Role;
use packmaster_server::system::user_name;
use rustix::fs::{FsWord, statfs};
use rustix::process::geteuid;
use sha1::{Digest, Sha1};

use crate::client::units::{self, DROP_IN, SYSTEM_UNITS, SystemdUnit};
use crate::tools::setup::has_data;

/// How many nodes with the same name, in clusters of the same name, get a directory without `--data`.
const SAME_NAME_MAX: u32 = 100;
/// From statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;
const PACKAGE_BINARY_PATH: &str = "/usr/bin/packmaster";
const TARBALL_BINARY_PATH: &str = "/usr/local/bin/packmaster";
/// Where the Debian package, the RPM and the tarball have the program, and where they have their units.
const BINARY_AND_UNIT_LOCATIONS: [(&str, &str); 3] = [
    (PACKAGE_BINARY_PATH, "/usr/lib/systemd/system"),
    (PACKAGE_BINARY_PATH, "/lib/systemd/system"),
    (TARBALL_BINARY_PATH, "/usr/local/lib/systemd/system"),
];

/// In the packages, this is the name of the unit, of its user, and of its directory in /var/lib.
pub(super) fn packaged_service_name(role: Role) -> &'static str {
    if role == Role::Proxy { "packmaster-proxy" } else { "packmaster" }
}

pub(super) fn is_packaged_unit_installed(unit: &str) -> bool {
    BINARY_AND_UNIT_LOCATIONS.iter().any(|(_, units)| Path::new(units).join(unit).exists())
}

/// Whether root runs a program that was installed together with the unit for this role.
pub(super) fn is_packaged_program(role: Role) -> bool {
    let own = std::env::current_exe().unwrap_or_default();
    let unit = format!("{}.service", packaged_service_name(role));
    let has_both = |(program, units): &(&str, &str)| {
        own == Path::new(program) && Path::new(units).join(&unit).exists()
    };
    geteuid().is_root() && BINARY_AND_UNIT_LOCATIONS.iter().any(has_both)
}

/// Warns if this is the tarball's program, and a package is installed too.
pub(super) fn warn_if_installed_twice() {
    let is_tarball = std::env::current_exe().is_ok_and(|own| own == Path::new(TARBALL_BINARY_PATH));
    if is_tarball && Path::new(PACKAGE_BINARY_PATH).exists() {
        errln!(
            "warning: the service runs {TARBALL_BINARY_PATH}, which upgrades of the package with \
             {PACKAGE_BINARY_PATH} do not replace. To change to the package, see \"The tarball\" in guides/debian.md"
        );
    }
}

/// The drop-in for the packaged unit, if this is the packaged program and that unit was not configured by hand.
fn packaged_unit_and_drop_in(role: Role) -> Option<(String, PathBuf)> {
    let name = format!("{}.service", packaged_service_name(role));
    let by_hand = if role == Role::Proxy {
        "/etc/packmaster/proxy.toml"
    } else {
        "/etc/packmaster/packmaster.toml"
    };
    let is_usable = is_packaged_program(role) && !Path::new(by_hand).exists();
    is_usable.then(|| (name.clone(), Path::new(SYSTEM_UNITS).join(name + ".d").join(DROP_IN)))
}

/// The directory below /var/lib for a service of the packaged program: the one that `is_own` accepts, or else an unused
/// one. `name` is that of [`own_unit_name`].
pub(in crate::tools::setup) fn packaged_directory(
    role: Role,
    name: &str,
    is_own: impl Fn(&EnrolmentDirectory) -> bool,
) -> Option<PathBuf> {
    if !is_packaged_program(role) {
        return None;
    }
    let home = |name: &str| EnrolmentDirectory::new(&Path::new("/var/lib").join(name)).ok();
    let is_unused = |home: &EnrolmentDirectory| {
        !home.has_metadata()
            && !has_data(home.path())
            && SystemdUnit::find_for_directory(home).is_none()
    };
    // The packaged unit changes the owner of its directory, so no other unit may use that.
    let usual = home(packaged_service_name(role)).filter(|usual| {
        packaged_unit_and_drop_in(role).is_some_and(|(_, file)| !file.exists() || is_own(usual))
    });
    let numbered = (2..=SAME_NAME_MAX).filter_map(|number| home(&format!("{name}-{number}")));
    let all = Vec::from_iter(usual.into_iter().chain(home(name)).chain(numbered));
    let chosen =
        all.iter().find(|home| is_own(home)).or_else(|| all.iter().find(|home| is_unused(home)));
    chosen.or(all.last()).map(|home| home.path().to_owned())
}

/// The directory of the service with this name, if it is missing. Its disk may just not be mounted.
pub(in crate::tools::setup) fn unmounted_directory(name: &str) -> Option<EnrolmentDirectory> {
    let is_meant = |unit: &SystemdUnit| unit.answers_to(name) && unit.is_directory_missing();
    Some(units::installed().into_iter().find(is_meant)?.node_dir)
}

/// Refuses a new service in a place that a boot or the system's clean-up empties. For a directory that the user has not
/// named.
pub(in crate::tools::setup) fn refuse_temporary_place(home: &EnrolmentDirectory) -> Result<()> {
    let existing =
        home.path().ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    let is_in_memory = statfs(&existing).is_ok_and(|found| found.f_type == TMPFS_MAGIC);
    let is_temporary =
        is_in_memory || ["/tmp", "/var/tmp", "/run"].iter().any(|top| existing.starts_with(top));
    ensure!(
        !is_temporary || SystemdUnit::find_for_directory(home).is_some(),
        "the service would keep its data in {}, which the system empties. Name a lasting directory: with --data for \
         `serve` and `join`, or as the argument of `service`. If that directory exists already, stop its process and \
         move it first. For a trial, you may name this directory",
        home.path().display()
    );
    Ok(())
}

/// The name of a unit that is not packaged, without its suffix.
pub(super) fn default_unit_name(home: &EnrolmentDirectory) -> Result<String> {
    let identity = home.identity()?;
    Ok(own_unit_name(&identity.cluster, &identity.name))
}

/// The unit that this directory has, or had in its former place, or else a new one.
pub(super) fn existing_or_new_unit(home: &EnrolmentDirectory) -> Result<SystemdUnit> {
    if let Some(unit) = super::moving::own_or_left_unit(home) {
        return Ok(unit);
    }
    let home = &home.resolved();
    let usual = default_unit_name(home)?;
    let role = home.identity()?.role;
    if let Some((name, file)) = packaged_unit_and_drop_in(role).filter(|(_, file)| !file.exists()) {
        return Ok(SystemdUnit { name, file, user: None, node_dir: home.clone() });
    }
    let user = (!geteuid().is_root()).then(|| user_name(geteuid().as_raw()));
    let directory = match user {
        Some(_) => units::user_unit_directory().context("this user has no home directory")?,
        None => SYSTEM_UNITS.into(),
    };
    let mut name = format!("{usual}.service");
    // Two clusters may have the same name.
    if directory.join(&name).symlink_metadata().is_ok() {
        let hash = Sha1::digest(home.path().as_os_str().as_bytes());
        name = format!("{usual}-{}.service", data_encoding::HEXLOWER.encode(&hash[..3]));
    }
    Ok(SystemdUnit { file: directory.join(&name), name, user, node_dir: home.clone() })
}
