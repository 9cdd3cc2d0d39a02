//! Chooses the unit of a node or a proxy.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;
use packmaster_server::security::Role;
use packmaster_server::system::user_name;
use rustix::process::geteuid;
use sha1::{Digest, Sha1};

use crate::client::units::{self, DROP_IN, SYSTEM_UNITS, SystemdUnit};
use crate::tools::setup::has_database;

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

/// Whether this program was installed together with that unit.
fn is_binary_packaged_with(unit: &str) -> bool {
    let own = std::env::current_exe().unwrap_or_default();
    BINARY_AND_UNIT_LOCATIONS
        .iter()
        .any(|(program, units)| own == Path::new(program) && Path::new(units).join(unit).exists())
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
    let is_usable =
        geteuid().is_root() && is_binary_packaged_with(&name) && !Path::new(by_hand).exists();
    is_usable.then(|| (name.clone(), Path::new(SYSTEM_UNITS).join(name + ".d").join(DROP_IN)))
}

/// The package's directory, if it is unused, or if `is_own` says that it belongs to the node or proxy being started.
pub(in crate::tools::setup) fn available_packaged_dir(
    role: Role,
    is_own: impl Fn(&EnrolmentDirectory) -> bool,
) -> Option<PathBuf> {
    let (_, drop_in) = packaged_unit_and_drop_in(role)?;
    let home =
        EnrolmentDirectory::new(&Path::new("/var/lib").join(packaged_service_name(role))).ok()?;
    let is_unused = !drop_in.exists() && !home.has_metadata() && !has_database(home.path());
    (is_unused || is_own(&home)).then(|| home.path().to_owned())
}

/// The name of a unit that is not packaged, without its suffix.
pub(super) fn default_unit_name(home: &EnrolmentDirectory) -> Result<String> {
    let identity = home.identity()?;
    Ok(format!("packmaster-{}-{}", identity.cluster, identity.name).replace('@', "_"))
}

/// The unit that this directory has, or else a new one.
pub(super) fn existing_or_new_unit(home: &EnrolmentDirectory) -> Result<SystemdUnit> {
    if let Some(unit) = SystemdUnit::find_for_directory(home) {
        return Ok(unit);
    }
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
        name = format!("{usual}-{:02x}{:02x}{:02x}.service", hash[0], hash[1], hash[2]);
    }
    Ok(SystemdUnit { file: directory.join(&name), name, user, node_dir: home.clone() })
}
