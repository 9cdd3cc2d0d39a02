//! Two voters stop if either fails, so they stop more often than one.

use super::{Facts, Finding};
use crate::admin::model::Verdict;
use crate::admin::view::ClusterView;
use crate::control::{DecisionKind, HistoryEntry, Member, Role, State};
use crate::next_step::{ctl, quoted, run};

/// The time that a growing cluster gets for its next member.
const NEXT_JOIN_US: u64 = 15 * 60 * 1_000_000;

pub(super) fn find_two_voters(facts: &Facts<'_>) -> Vec<Finding> {
    let state = &facts.view.state;
    let [first, second] = Vec::from_iter(state.members().filter(|it| has_vote(state, it)))[..]
    else {
        return Vec::new();
    };
    let has_witness = [first, second].iter().any(|member| member.role == Role::Witness);
    let Some(elected) = state.mastership().filter(|_| !has_witness && !is_growing(facts.view))
    else {
        return Vec::new();
    };
    let text = format!(
        "{} and {} are the only voters, so commits stop if either fails.",
        first.name, second.name
    );
    let slave = if elected.master == second.id { first } else { second };
    let why = format!(
        "adds a third vote, on a host of its own; a third voter does too. Or keep one voter and a learner: `packmaster \
         ctl member set {} --role learner`",
        quoted(&slave.name)
    );
    let advice = match facts.status.authority {
        Some(_) => run("packmaster invite --witness", why),
        None => ctl("member add --help", format!("a witness {why}")),
    };
    // The summary says it already. Any other trouble comes first.
    let finding = Finding::new(text, advice);
    vec![if facts.status.verdict == Verdict::Healthy {
        finding.suggest()
    } else {
        finding.omit_from_summary()
    }]
}

/// Changes that have begun count as complete.
fn has_vote(state: &State, member: &Member) -> bool {
    member.role != Role::Learner && !state.is_leaving(member.id)
}

/// Whether a member has joined recently, and no vote was taken away since the last voter has.
fn is_growing(view: &ClusterView) -> bool {
    use DecisionKind::{MemberAdded, MemberLeaves, MemberStep, MemberUp, Rescue};
    let state = &view.state;
    let is_of_voter = |entry: &HistoryEntry| {
        entry.node.and_then(|id| state.member(id)).is_some_and(|member| has_vote(state, member))
    };
    let is_join = |entry: &&HistoryEntry| match entry.kind() {
        MemberAdded | MemberUp => true,
        kind => kind == MemberStep && is_of_voter(entry),
    };
    let is_removal = |entry: &&HistoryEntry| {
        matches!(entry.kind(), MemberLeaves | MemberStep | Rescue) && !is_join(entry)
    };
    let mut newest_first = state.history().rev();
    let decisive = newest_first.find(|it| is_removal(it) || is_join(it) && is_of_voter(it));
    let is_recent = |join: &HistoryEntry| join.wall_us.abs_diff(view.now_wall_us) < NEXT_JOIN_US;
    decisive.is_some_and(|entry| is_join(&entry))
        && state.history().rfind(is_join).is_some_and(is_recent)
}
