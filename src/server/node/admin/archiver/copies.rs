//! Keeps the node of a copied directory away from the archive of its original.

use anyhow::{Result, bail};

use crate::enrolment::copy;
use crate::enrolment::home::EnrolmentDirectory;

#[derive(Clone)]
pub(super) struct CopyGuard(Option<EnrolmentDirectory>);

impl CopyGuard {
    pub fn new(home: Option<EnrolmentDirectory>) -> CopyGuard {
        CopyGuard(home)
    }

    pub fn check_may_use_archive(&self) -> Result<()> {
        if let Some(home) = &self.0
            && let Some(original) = copy::original_of_running(home)
        {
            bail!("{}, to which the archive belongs", copy::notice(home, &original));
        }
        Ok(())
    }
}
