//! Keeps the node of a copied directory away from the archive of its original.

use anyhow::{Result, bail};

use crate::enrolment::copy;
use crate::enrolment::home::EnrolmentDirectory;

pub(super) fn refuse_copy(home: &EnrolmentDirectory) -> Result<()> {
    let Some(original) = copy::original_of_running(home) else { return Ok(()) };
    bail!("{}, to which the archive belongs", copy::notice(home, &original))
}
