//! Who the members are, where they run, and changes of them that wait.

use packmaster_proto::control::member_wait::Cause;
use packmaster_proto::control::{self as pb, MemberWait};

use super::{Facts, Finding, advise_log};
use crate::admin::advice::{Advice, NodeLocation, advise_asking_another_node, advise_removal};
use crate::admin::model::words::NodeRole;
use crate::admin::status::exclusion::cause_sentence;
use crate::control::{Member, Role};
use crate::next_step::{NextStep, ctl, quoted, run};
use crate::types::NodeId;

const SECOND_CLUSTER: &str = "see \"A copy has become a second cluster\" in guides/trouble.md";

pub(super) fn find_own_exclusion(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(exclusion) = facts.grounds.exclusion else { return Vec::new() };
    let name = &facts.status.answered_by;
    let ask = advise_asking_another_node(facts.view, facts.status);
    let advice =
        facts.advice_about_or(name, ask.unwrap_or_else(|| advise_log(name, "shows the details")));
    vec![
        Finding::new(cause_sentence(facts.status, exclusion), advice)
            .about(name)
            .omit_from_summary(),
    ]
}

pub(super) fn find_outdated_members(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let master = view.serving_master().filter(|_| view.has_outdated_members());
    let Some(master) = master.and_then(|id| view.state.member(id)) else { return Vec::new() };
    let name = &master.name;
    if let Some(pb::Member { name: other, peer, .. }) = view.unknown_member() {
        let text = format!(
            "{name} seems to run on an old copy of its directory, since {other} at {peer} knows members that were \
             added later. What clients commit at {name} does NOT reach those members."
        );
        let why = format!(
            "saves the commits that only this copy has. Then choose the cluster to keep: {SECOND_CLUSTER}"
        );
        let advice = ctl("backup old-copy.durus", why);
        return vec![Finding::new(text, advice).about(name).advise_first()];
    }
    let text = format!(
        "{name} seems to run on an old copy of its directory, since a proxy has served members that were added later. \
         What clients commit at {name} does NOT reach those members."
    );
    let why = "names those members: start them. It also says how to continue if their disks are gone for good. \
        If that proxy is gone too, a restart of this node ends the warning";
    vec![
        Finding::new(text, run("packmaster proxy status", why).on("a proxy's host"))
            .about(name)
            .advise_first(),
    ]
}

pub(super) fn find_old_copies(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(Member { name, .. }, lone_commits): (&Member, Option<u64>)| {
        let commits = match lone_commits {
            Some(0) => " It has no commits of its own.",
            Some(_) => "",
            None => " It may have acknowledged commits alone, which only that directory has.",
        };
        let text = format!("{name} has a data directory in which it is the only voter.{commits}");
        Finding::new(text, facts.advice_about(name)).about(name)
    };
    let of_other_history =
        facts.view.state.members().filter_map(|member| describe_other_history(facts, member));
    facts.view.sole_voter_copies().map(finding).chain(of_other_history).collect()
}

fn describe_other_history(facts: &Facts<'_>, member: &Member) -> Option<Finding> {
    let (view, id, name) = (facts.view, member.id, &member.name);
    let at = NodeLocation::new(view, member);
    let (cause, advice) = if view.has_other_raft_log(id) {
        let why = format!(
            "has another history. This stops it. Keep its directory, and choose the history to keep: {SECOND_CLUSTER}"
        );
        (
            "has another history than the cluster, because a disk was reset",
            at.run(at.stop_command(), why),
        )
    } else if view.refuses_later_members(id) {
        let why = "shows whether it serves as a second cluster, and what to do then";
        ("runs, but does not know the later members", at.run("packmaster status", why))
    } else {
        return None;
    };
    let text =
        format!("{name} {cause}. It may have acknowledged commits that only its directory has.");
    Some(Finding::new(text, advice).about(name).advise_first())
}

pub(super) fn find_shared_addresses(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let finding = |member: &Member| {
        let Member { name, peer, .. } = member;
        let other = &view.successor_at_address(member)?.name;
        let text = format!(
            "{name} and {other} have the same address, {peer}, so only one of them can run."
        );
        let why = format!(
            "{other} has taken the place of {name}. If {name} has only moved, run `packmaster ctl member set {} --peer \
             HOST:PORT` instead",
            quoted(name)
        );
        let finding = Finding::new(text, advise_removal(facts.status, name, why)).about(name);
        Some(if view.raft_leader.is_some() { finding.advise_first() } else { finding })
    };
    view.state
        .members()
        .filter(|member| !view.state.is_leaving(member.id))
        .filter_map(finding)
        .collect()
}

pub(super) fn find_shared_host(facts: &Facts<'_>) -> Vec<Finding> {
    let voters = &facts.grounds.voters_on_one_host;
    let Some(last) = voters.last() else { return Vec::new() };
    let names = voters.join(" and ");
    let text =
        format!("{names} run on the same host, and the other voters cannot continue without them.");
    let why = format!(
        "add a voter on another host. Then remove {last}: `packmaster ctl member remove {}`",
        quoted(last)
    );
    let others = facts.view.state.raft_voters().len() - voters.len();
    let advice = match facts.status.authority {
        _ if others >= voters.len() => {
            advise_removal(facts.status, last, "the other hosts then have a majority".into())
        }
        Some(_) => run("packmaster invite", why),
        None => ctl("member add --help", why),
    };
    vec![Finding::new(text, advice).about(&names)]
}

pub(super) fn find_waiting_removals(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let finding = |member: &Member| {
        let node = facts.status.node(&member.name)?;
        let change = match member.role {
            _ if view.state.is_leaving(member.id) => "leave the cluster",
            Role::Learner if !node.is(NodeRole::Learner) => "become a learner",
            _ => return None,
        };
        let (why, advice) = match view.leaders_report() {
            Some(_) => describe_wait(facts, reported_wait(facts, member)?),
            None => (
                "until Raft has a leader".to_owned(),
                facts.advice_or(|_| true, Advice::ReadHistory.step()),
            ),
        };
        Some(
            Finding::new(format!("{} waits to {change}, {why}.", node.name), advice)
                .about(&node.name),
        )
    };
    view.state.members().filter_map(finding).collect()
}

/// A node that is silent or catches up shows that in its own state.
pub(super) fn find_waiting_joins(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |member: &Member| {
        let departs = facts.view.state.is_leaving(member.id) || member.role == Role::Learner;
        let wait = reported_wait(facts, member).filter(|wait| {
            !departs && matches!(wait.cause(), Cause::Paused | Cause::Pack | Cause::MasterDamaged)
        })?;
        let (why, advice) = describe_wait(facts, wait);
        let text = format!("{} waits to become a voter, {why}.", member.name);
        Some(Finding::new(text, advice).about(&member.name))
    };
    facts.view.state.members().filter_map(finding).collect()
}

fn reported_wait<'a>(facts: &Facts<'a>, member: &Member) -> Option<&'a MemberWait> {
    facts.view.leaders_report()?.member_waits.iter().find(|wait| wait.node == member.id.0)
}

/// The end of the sentence about a member that waits, and the advice.
fn describe_wait(facts: &Facts<'_>, wait: &MemberWait) -> (String, NextStep) {
    let other = facts.view.name(NodeId(wait.other));
    let most_urgent = || facts.advice_or(|_| true, Advice::ReadHistory.step());
    let (why, advice) = match wait.cause() {
        Cause::VoterAbsent => {
            let why = format!(
                "because too few voters would run without it: bring {other} back, or remove it too"
            );
            return (why, facts.advice_about(&other));
        }
        Cause::VoterBehind => {
            let why = format!(
                "because too few voters would be in sync without it: wait until {other} is in sync, or remove it too"
            );
            return (why, facts.advice_about(&other));
        }
        Cause::NoMaster => ("until a master serves", most_urgent()),
        Cause::Paused => ("because elections are paused", Advice::Resume.step()),
        Cause::Pack => ("until the pack has ended", Advice::FollowPack.step()),
        Cause::NoSuccessor => (
            "until another node can be master",
            ctl("status --all", "shows why no node could take over"),
        ),
        Cause::Silent => ("until it answers", most_urgent()),
        Cause::CatchingUp => ("until it has caught up", most_urgent()),
        Cause::MasterDamaged => ("until the master's file is repaired", most_urgent()),
        Cause::Unknown => ("for a reason that only a newer version knows", most_urgent()),
    };
    (why.to_owned(), advice)
}
