//! The ways in which a request to a cluster fails.

use packmaster_proto::admin::{AdminReply, Outcome};

/// Why a command failed. The text ends with the remedy.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Unknown(String),
}

impl Failure {
    /// The documented exit status.
    pub fn code(&self) -> u8 {
        match self {
            Failure::Refused(_) => 1,
            Failure::Unreachable(_) => 3,
            Failure::Unknown(_) => 4,
        }
    }

    pub(crate) fn outcome_name(&self) -> &'static str {
        match self {
            Failure::Refused(_) => "refused",
            Failure::Unreachable(_) => "unreachable",
            Failure::Unknown(_) => "unknown",
        }
    }
}

/// Checks the outcome of a reply. An outcome that only a later version knows does not count as success.
pub(crate) fn require_success(reply: AdminReply) -> Result<AdminReply, Failure> {
    match Outcome::try_from(reply.outcome) {
        Ok(Outcome::Done) => Ok(reply),
        Ok(Outcome::Refused | Outcome::Elsewhere) => Err(Failure::Refused(reply.message)),
        Ok(Outcome::Unknown) | Err(_) => Err(unknown_outcome(&reply.message)),
    }
}

pub(crate) fn refused(error: impl std::fmt::Display) -> Failure {
    Failure::Refused(error.to_string())
}

/// The failure of a request that may or may not have been carried out, or may still be.
pub(crate) fn unknown_outcome(why: &str) -> Failure {
    Failure::Unknown(format!(
        "{why}\nIt is unknown whether the request was carried out, and it may still take effect later. Before you \
         repeat it, see `packmaster ctl history` and `packmaster status`."
    ))
}
