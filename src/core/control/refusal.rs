//! The reason why a command or request was refused.

use super::codec::InvalidField;
use super::settings::SettingError;
use crate::next_step::{NextStep, ctl};

pub(crate) const NO_MASTER: &str = "no master is serving";

/// Why a command or a request of an administrator was refused: a sentence for the log and the screen.
/// This is not an enum, since the core treats all refusals alike.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

/// Why the replicated state has refused a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandRefusal {
    pub reason: Refusal,
    pub next: Option<NextStep>,
}

impl CommandRefusal {
    /// The reason, followed by what to do.
    pub(crate) fn for_administrator(&self) -> Refusal {
        let next = self.next.as_ref().map(|step| format!(". {step}"));
        Refusal(format!("{}{}", self.reason, next.unwrap_or_default()))
    }
}

pub(super) fn refuse(reason: impl Into<Refusal>, next: NextStep) -> Result<(), CommandRefusal> {
    Err(CommandRefusal { reason: reason.into(), next: Some(next) })
}

/// Refuses a request that another one has overtaken. `ctl` with these arguments shows the present state.
pub(super) fn refuse_as_outdated(arguments: &str, reason: String) -> Result<(), CommandRefusal> {
    refuse(reason, ctl(arguments, "Look again, and repeat the request if it is still wanted"))
}

impl<T: Into<Refusal>> From<T> for CommandRefusal {
    fn from(reason: T) -> CommandRefusal {
        CommandRefusal { reason: reason.into(), next: None }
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
