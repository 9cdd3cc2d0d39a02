//! The reason why a command or request was refused.

use super::codec::InvalidField;
use super::settings::SettingError;

pub(crate) const NO_MASTER: &str = "no master is serving";
pub(crate) const TOO_FEW_IN_SYNC: &str = "too few nodes are in sync";
pub(crate) const NO_SUCCESSOR: &str = "no node can take over";

/// The first words of the refusals that an election can cause, until the slaves report that they are in sync again.
/// They must not change: `ctl` and nodes of 0.4.0 have only these words, and no `RefusalCode`.
pub const ELECTION_REFUSALS: [&str; 3] = [NO_MASTER, TOO_FEW_IN_SYNC, NO_SUCCESSOR];

/// Why a command or a request of an administrator was refused: a sentence for the log and the screen.
/// This is not an enum, since the core treats all refusals alike.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

/// Why the replicated state has refused a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandRefusal {
    pub reason: Refusal,
    pub remedy: Option<Remedy>,
}

/// What an administrator can do about a refused command. `admin::remedies` has the words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Remedy {
    CheckStatus,
    CheckHistory,
    RecheckSettings,
    RecheckPlannedWork,
    RecheckMembers,
    RequestPackAgain,
    CancelPackAgain,
    WaitUntilHealthy,
    EndAnotherDrain,
    CancelPromoteOf(String),
    Rescue,
}

impl Remedy {
    /// Refuses a command for this reason, with this remedy.
    pub(super) fn refuse(self, reason: impl Into<Refusal>) -> Result<(), CommandRefusal> {
        Err(CommandRefusal { reason: reason.into(), remedy: Some(self) })
    }
}

impl<T: Into<Refusal>> From<T> for CommandRefusal {
    fn from(reason: T) -> CommandRefusal {
        CommandRefusal { reason: reason.into(), remedy: None }
    }
}

impl From<String> for Refusal {
    fn from(why: String) -> Refusal {
        Refusal(why)
    }
}

impl From<&str> for Refusal {
    fn from(why: &str) -> Refusal {
        Refusal(why.to_owned())
    }
}

impl From<InvalidField> for Refusal {
    fn from(error: InvalidField) -> Refusal {
        Refusal(error.to_string())
    }
}

impl From<SettingError> for Refusal {
    fn from(error: SettingError) -> Refusal {
        Refusal(error.to_string())
    }
}
