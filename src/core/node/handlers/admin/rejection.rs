//! A refusal that also says whether the request is worth repeating. `ctl member` acts on that.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, TryAgain};
use packmaster_proto::control::Seen;

use super::reply;
use crate::control::Refusal;
use crate::node::state::Context;

pub(super) struct Rejection {
    why: Refusal,
    try_again: TryAgain,
}

impl Rejection {
    /// The reason usually passes by itself.
    pub(super) fn soon(why: impl Into<Refusal>) -> Rejection {
        Rejection { why: why.into(), try_again: TryAgain::Soon }
    }

    /// The node that the request names has not been heard.
    pub(super) fn until_it_runs(why: String) -> Rejection {
        Rejection { why: why.into(), try_again: TryAgain::WhenItRuns }
    }

    /// The replicated state has refused the command. The automatic steps of an earlier change of the members overtake a request, too.
    pub(super) fn by_state(why: Refusal, seen: &Seen, cx: &Context) -> Rejection {
        let is_overtaken = seen.members_changed != cx.control.members_changed();
        if is_overtaken || cx.control.mastership().is_none() {
            Rejection::soon(why)
        } else {
            why.into()
        }
    }
}

impl<T: Into<Refusal>> From<T> for Rejection {
    fn from(why: T) -> Rejection {
        Rejection { why: why.into(), try_again: TryAgain::NoUse }
    }
}

/// Only the refusals of changes of the members are told apart, so only these say whether to try again.
pub(super) fn answer(request: &AdminRequest, done: Result<String, Rejection>) -> AdminReply {
    let changes_members = matches!(
        request.verb,
        Some(
            Verb::AddMember(_) | Verb::SetMember(_) | Verb::RemoveMember(_) | Verb::ReplaceDisk(_)
        )
    );
    let try_again = match &done {
        Err(declined) if changes_members => declined.try_again,
        _ => TryAgain::NotStated,
    };
    AdminReply {
        try_again: try_again.into(),
        ..reply(request.id, done.map_err(|declined| declined.why))
    }
}
