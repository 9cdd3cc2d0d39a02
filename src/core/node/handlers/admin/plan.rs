//! The Raft leader's plan for a request, and the checks that several kinds of request share.

use packmaster_proto::control::command::Kind as CommandKind;

use crate::control::{self, ApplyOutcome, Member, Refusal};
use crate::node::state::Context;

/// What must be done to fulfil a request.
pub(super) enum AdminRequestPlan {
    /// Nothing must be done, since the state is already as requested.
    Already(String),
    /// The answer needs no command, as that of a dry run.
    Answer(String),
    For(CommandKind),
}

/// The answer to a request that has succeeded.
pub(super) enum Success {
    Done(String),
    /// The state was already as requested.
    Unchanged(String),
}

pub(super) fn member_named<'a>(name: &str, cx: &'a Context) -> Result<&'a Member, Refusal> {
    let names = || cx.control.members().map(|member| member.name.as_str()).collect::<Vec<_>>();
    let unknown = || format!("there is no member {name:?}; members are {}", names().join(", "));
    cx.control.member_by_name(name).ok_or_else(|| unknown().into())
}

/// The member that had this name before it was renamed.
pub(super) fn member_formerly_named<'a>(name: &str, cx: &'a Context) -> Option<&'a Member> {
    let former = cx.control.former_owner_of(name);
    cx.control.member(former.filter(|_| cx.control.member_by_name(name).is_none())?)
}

/// Whether the last member with this name was removed.
pub(super) fn was_removed(name: &str, cx: &Context) -> bool {
    cx.control.member_by_name(name).is_none()
        && cx.control.former_owner_of(name).is_some_and(|id| cx.control.member(id).is_none())
}

/// Answers a dry run: whether the command would be refused, and if not, what it would do.
pub(super) fn dry_run_command(
    kind: CommandKind,
    what: String,
    cx: &Context,
) -> Result<AdminRequestPlan, Refusal> {
    let mut state = cx.control.clone();
    let command = control::command(state.epoch(), cx.now.wall_us, cx.setup.id, kind);
    match state.apply(state.applied() + 1, &command) {
        ApplyOutcome::Changed => Ok(AdminRequestPlan::Answer(what)),
        ApplyOutcome::Refused(refusal) => Err(refusal.for_administrator()),
    }
}
