//! A refusal that also says whether the request is worth repeating. `ctl` acts on that.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, RefusalCode, TryAgain};
use packmaster_proto::control::Seen;

use super::plan::Success;
use crate::admin::{done_reply, refusal, unchanged_reply};
use crate::control::{NO_MASTER, Refusal};
use crate::node::state::Context;
use crate::policy::pack_start::StartObstacle;

/// Why a request was refused, and whether it is worth repeating.
pub(super) struct Rejection {
    why: Refusal,
    retry_advice: TryAgain,
    code: RefusalCode,
}

impl Rejection {
    /// A rejection whose reason usually goes away by itself.
    pub(super) fn retry_soon(why: impl Into<Refusal>) -> Rejection {
        Rejection { retry_advice: TryAgain::Soon, ..Rejection::from(why) }
    }

    /// A rejection because the node that the request names has not been heard from.
    pub(super) fn retry_when_node_runs(why: String) -> Rejection {
        Rejection { retry_advice: TryAgain::WhenItRuns, ..Rejection::from(why) }
    }

    /// A rejection that an election can cause. `ctl` repeats the request for a moment.
    pub(super) fn caused_by_election(why: Refusal) -> Rejection {
        Rejection { code: RefusalCode::Election, ..Rejection::from(why) }
    }

    pub(super) fn from_pack_check(why: StartObstacle) -> Rejection {
        match why {
            StartObstacle::NoMaster | StartObstacle::TooFewInSync { .. } => {
                Rejection::caused_by_election(why.to_string().into())
            }
            _ => why.to_string().into(),
        }
    }

    /// A rejection by the replicated state. A retry may help if a change of the members has overtaken the request,
    /// which includes the automatic steps of an earlier change.
    pub(super) fn from_state_machine(why: Refusal, seen: &Seen, cx: &Context) -> Rejection {
        let is_overtaken = seen.members_changed != cx.control.members_changed();
        if why.0 == NO_MASTER {
            Rejection::caused_by_election(why)
        } else if is_overtaken || cx.control.mastership().is_none() {
            Rejection::retry_soon(why)
        } else {
            why.into()
        }
    }
}

impl<T: Into<Refusal>> From<T> for Rejection {
    fn from(why: T) -> Rejection {
        Rejection { why: why.into(), retry_advice: TryAgain::NoUse, code: RefusalCode::NoCode }
    }
}

/// Builds the reply. Only refusals of changes of the members are classified, so only these say whether to try again.
pub(super) fn build_reply(request: &AdminRequest, done: Result<Success, Rejection>) -> AdminReply {
    use Verb::{AddMember, RemoveMember, ReplaceDisk, SetMember};
    let changes_members = matches!(
        request.verb,
        Some(AddMember(_) | SetMember(_) | RemoveMember(_) | ReplaceDisk(_))
    );
    match done {
        Ok(Success::Done(message)) => done_reply(request.id, message, Vec::new()),
        Ok(Success::Unchanged(message)) => unchanged_reply(request.id, message),
        Err(Rejection { why, retry_advice, code }) => AdminReply {
            try_again: if changes_members { retry_advice } else { TryAgain::NotStated }.into(),
            refusal_code: code.into(),
            ..refusal(request.id, why.0)
        },
    }
}
