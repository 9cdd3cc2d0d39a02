//! A service follows its directory to another place. The unit is written again under its name, so that it keeps its
//! environment file and the drop-ins of `systemctl edit`.

use anyhow::Result;
use packmaster_server::enrolment::home::EnrolmentDirectory;

use super::{check_user_may_change_unit, install_unit, place};
use crate::client::units::SystemdUnit;
use crate::tools::setup::quoted_path;

/// The unit of this directory, or the one that will follow it.
pub(super) fn own_or_left_unit(home: &EnrolmentDirectory) -> Option<SystemdUnit> {
    let moved = |unit| SystemdUnit { node_dir: home.resolved(), ..unit };
    SystemdUnit::find_for_directory(home).or_else(|| SystemdUnit::left_by(home).map(moved))
}

/// Lets the service of a former place run this directory, without starting it. Returns a line for the operator, if
/// there is such a service.
pub(crate) fn move_left_unit(home: &EnrolmentDirectory) -> Result<Option<String>> {
    let Some(left) = SystemdUnit::left_by(home) else { return Ok(None) };
    if SystemdUnit::find_for_directory(home).is_some() {
        return Ok(Some(format!(
            "The service {} is no longer needed: {}",
            left.name,
            left.removal_command()
        )));
    }
    let command = left.service_command_line(&quoted_path(home.path()));
    if check_user_may_change_unit(&left).is_err() {
        let user = left.user.as_ref().map_or_default(|user| format!(", as {user}"));
        return Ok(Some(format!(
            "The service {} still names {}. To move and start it{user}: {command}",
            left.name,
            quoted_path(left.node_dir.path())
        )));
    }
    install_unit(place::existing_or_new_unit(home)?, true)?;
    Ok(Some(format!(
        "The service {} has moved too, with its environment file. To start it: {command}",
        left.name
    )))
}
