//! Tells whether a command has changed a service, by comparing what is installed and runs before and after it.

use anyhow::Result;
use packmaster_server::enrolment::home::EnrolmentDirectory;

use super::text::proxy_socket_unit_name;
use crate::client::units::SystemdUnit;

/// Any change of the program, the configuration or the certificate restarts the service.
#[derive(PartialEq)]
struct Installation {
    unit_text: Vec<u8>,
    is_enabled: bool,
    /// Identifies one start.
    invocation_id: String,
    is_file_retired: bool,
}

impl Installation {
    fn of(home: &EnrolmentDirectory) -> Option<Installation> {
        let unit = SystemdUnit::find_for_directory(home)?;
        let enabled = proxy_socket_unit_name(&unit).unwrap_or_else(|| unit.name.clone());
        Some(Installation {
            unit_text: std::fs::read(&unit.file).ok()?,
            is_enabled: unit.run_systemctl(&["is-enabled", "--quiet", &enabled]).is_ok(),
            invocation_id: unit.state().ok().filter(|state| state.is_running)?.invocation_id,
            is_file_retired: home.metadata().ok()?.is_file_retired,
        })
    }
}

pub(super) fn changes_installation(
    home: &EnrolmentDirectory,
    command: impl FnOnce() -> Result<()>,
) -> Result<bool> {
    let before = Installation::of(home);
    command()?;
    Ok(before.is_none() || before != Installation::of(home))
}
