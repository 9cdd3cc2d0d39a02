//! What to tell an administrator whose command the replicated state has refused.

use crate::control::{CommandRefusal, Refusal, Remedy};

/// The reason for the refusal, followed by what to do.
pub(crate) fn refusal_with_remedy(refusal: &CommandRefusal) -> Refusal {
    let look_and_repeat = |command: &str| {
        format!(": look at `packmaster ctl {command}`, and repeat the change if it is still wanted")
    };
    let advice: &str = match &refusal.remedy {
        None => "",
        Some(Remedy::CheckStatus) => ": see `packmaster ctl status`",
        Some(Remedy::CheckHistory) => ": see `packmaster ctl history`",
        Some(Remedy::RecheckSettings) => &look_and_repeat("config show"),
        Some(Remedy::RecheckPlannedWork) => &look_and_repeat("status"),
        Some(Remedy::RecheckMembers) => &look_and_repeat("member list"),
        Some(Remedy::RequestPackAgain) => {
            ": see `packmaster ctl history`, and ask again if a pack is still wanted"
        }
        Some(Remedy::CancelPackAgain) => {
            ": see `packmaster ctl history`, and cancel again if you mean that one"
        }
        Some(Remedy::WaitUntilHealthy) => {
            ": try again when `packmaster ctl status` reports healthy"
        }
        Some(Remedy::EndAnotherDrain) => {
            ": end another drain with `packmaster ctl drain NODE --undo`, or add a member"
        }
        Some(Remedy::CancelPromoteOf(name)) => {
            &format!(": run `packmaster ctl promote {name} --cancel` first")
        }
        Some(Remedy::Rescue) => ". Otherwise see `packmaster ctl rescue show --help`",
    };
    Refusal(format!("{}{advice}", refusal.reason))
}
