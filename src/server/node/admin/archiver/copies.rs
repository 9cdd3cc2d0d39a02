//! Keeps the node of a copied directory away from the archive of its original.

use anyhow::{Result, bail, ensure};

use crate::enrolment::copy;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::records::Records;

#[derive(Clone)]
pub(super) struct CopyGuard {
    home: Option<EnrolmentDirectory>,
    has_started_as_copy: bool,
}

impl CopyGuard {
    pub fn new(home: Option<EnrolmentDirectory>) -> CopyGuard {
        CopyGuard {
            has_started_as_copy: home.as_ref().and_then(copy::original_of_running).is_some(),
            home,
        }
    }

    /// An original that vanishes beside a running copy may only be on its way to another place.
    pub fn check_may_use_archive(&self) -> Result<()> {
        let Some(home) = self.home.as_ref().filter(|home| Records::read(home).awaits_answer())
        else {
            return Ok(());
        };
        if let Some(original) = copy::original_of_running(home) {
            bail!("{}, to which the archive belongs", copy::notice(home, &original));
        }
        ensure!(
            !self.has_started_as_copy,
            "this node has started in a copy, and the original has vanished since. If that was deleted, run \
             `packmaster ctl copy replace-original`. For a staging site, run `packmaster ctl copy new-database`"
        );
        Ok(())
    }
}
