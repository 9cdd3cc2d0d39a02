//! A service follows its directory to another place. The unit is written again under its name, so that it keeps its
//! environment file and the drop-ins of `systemctl edit`.

use anyhow::Result;
use packmaster_server::enrolment::copy;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::errln;

use super::{check_user_may_change_unit, environment, install_unit, place, remove_unit};
use crate::client::units::SystemdUnit;
use crate::tools::setup::quoted_path;

/// The unit of this directory, or the one that will follow it.
pub(super) fn own_or_left_unit(home: &EnrolmentDirectory) -> Option<SystemdUnit> {
    let moved = |unit| SystemdUnit { node_dir: home.clone(), ..unit };
    SystemdUnit::find_for_directory(home).or_else(|| SystemdUnit::left_by(home).map(moved))
}

/// Lets the service of a former place run this directory, without starting it. Returns a line for the operator, if
/// there is such a service.
pub(crate) fn move_left_unit(home: &EnrolmentDirectory) -> Result<Option<String>> {
    let Some(left) = SystemdUnit::left_by(home) else { return Ok(None) };
    let own = SystemdUnit::find_for_directory(home);
    let command = left.service_command_line(&quoted_path(home.path()));
    if own.iter().chain([&left]).any(|unit| check_user_may_change_unit(unit).is_err()) {
        let user = left.user.as_ref().map_or_default(|user| format!(", as {user}"));
        return Ok(Some(format!(
            "The service {} still names {}. To move and start it{user}: {command}",
            left.name,
            quoted_path(left.node_dir.path())
        )));
    }
    let done = match own {
        Some(own) => merge_units(&left, &own)?,
        None => {
            install_unit(place::existing_or_new_unit(home)?, true)?;
            format!("The service {} has moved too, with its environment file.", left.name)
        }
    };
    Ok(Some(format!("{done} To start it: {command}")))
}

/// For a copy that became a service of its own before it had an answer. Returns a sentence for the operator.
pub(super) fn merge_units(left: &SystemdUnit, own: &SystemdUnit) -> Result<String> {
    check_user_may_change_unit(left)?;
    let [from, to] = [left, own].map(environment::environment_file_path);
    remove_unit(left)?;
    Ok(format!(
        "The service {} is removed. If {} has variables, such as keys for S3, copy them into {}.",
        left.name,
        from.display(),
        to.display()
    ))
}

/// A copy that awaits an answer gets a unit of its own, since its original may only be on a disk that is not mounted.
pub(super) fn warn_if_original_has_unit(home: &EnrolmentDirectory) {
    for unit in copy::missing_originals(home).iter().filter_map(SystemdUnit::find_for_directory) {
        errln!(
            "warning: {} stays with the missing original of this directory, and so do its variables, such as the keys \
             for S3. If that original is gone for good: packmaster ctl copy replace-original --data {}",
            unit.name,
            quoted_path(home.path())
        );
    }
}
