//! Decides what the status may claim. The simulator holds each claim against the truth (StatusIsTrue).
//!
//! A claim is proved or disproved only by recent heartbeats and by ports that refuse connections. Silence shows
//! nothing: a silent node may work, or may have lost its disk. Where no rule applies, the claim is unknown.

use packmaster_proto::control::{Beat, UnseenTail};

use super::{catch_up, exclusion, hosts, proxies, safety};
use crate::admin::model::Certainty::{Disproved, Proved, Unknown};
use crate::admin::model::{Certainty, Claims, DataSafety, Grounds, Status};
use crate::admin::view::ClusterView;
use crate::delays::LOSS_REPORT_DURATION_US;
use crate::failover::unseen_tails::is_shown_by;
use crate::policy::eligible::harmful_damage;
use crate::replication::quorum::{Durability, majority};
use crate::types::NodeId;

/// `status` must have its counts and its forecast.
pub(super) fn assess(view: &ClusterView, status: &Status) -> (Claims, Grounds) {
    let exclusion = exclusion::of_answering_node(view);
    if exclusion.is_some() {
        return (Claims::default(), Grounds { exclusion, ..Grounds::default() });
    }
    let members_are_current = members_are_current(view);
    let takes_commits = takes_commits(view, members_are_current);
    let knows_voters = members_are_current == Proved || takes_commits == Proved;
    let data = data_safety(view, status, knows_voters && !view.has_outdated_members());
    let on_one_host =
        if status.survives_failures > 0 { hosts::needed_together(view) } else { Vec::new() };
    // A voter that only this node does not hear may still count.
    let hears_all_that_work = members_are_current == Proved
        && !view.state.raft_voters().into_iter().any(|id| view.is_heard_only_by_others(id));
    let proxies_with_sole_node =
        if status.survives_failures > 0 { proxies::with_sole_node(view) } else { Vec::new() };
    let survives_failure = match takes_commits {
        Proved if !proxies_with_sole_node.is_empty() => Disproved,
        Proved if status.survives_failures > 0 && on_one_host.is_empty() => Proved,
        Proved if hears_all_that_work || !on_one_host.is_empty() => Disproved,
        Disproved => Disproved,
        Proved | Unknown => Unknown,
    };
    let has_successor = match status.if_master_died.winner {
        Some(_) if knows_voters => Proved,
        None if hears_all_that_work => Disproved,
        _ => Unknown,
    };
    let commits_are_safe = data.certainty();
    let claims = Claims {
        commits_are_safe,
        takes_commits,
        survives_failure,
        has_successor,
        members_are_current,
    };
    let voters_on_one_host = on_one_host.into_iter().map(|id| view.name(id)).collect();
    (claims, Grounds { data, exclusion, voters_on_one_host, proxies_with_sole_node })
}

/// Each change of the members is in the logs of a majority, and a leader has them apply it.
fn members_are_current(view: &ClusterView) -> Certainty {
    let knows_more = |beat: &Beat| beat.report().members_changed > view.state.members_changed();
    let voters = view.state.raft_voters();
    let agreeing = voters.iter().filter(|id| view.takes_part(**id)).count();
    let has_leader = view.raft_leader.is_some_and(|leader| view.takes_part(leader));
    if view.fresh_beats().any(|(_, beat)| knows_more(beat)) || view.has_outdated_members() {
        Disproved
    } else if (has_leader && agreeing >= majority(voters.len())) || mutant!(OwnMembersBelieved) {
        Proved
    } else {
        Unknown
    }
}

fn takes_commits(view: &ClusterView, members_are_current: Certainty) -> Certainty {
    if safety::can_commit(view) {
        return Proved;
    }
    let is_state_outdated = members_are_current == Disproved
        || view.fresh_beats().any(|(_, beat)| beat.in_step && beat.promised > view.state.epoch().0);
    let are_stopped = catch_up::awaited_voter(view).is_some()
        || view.missing_commits().is_some()
        || is_master_known_to_wait(view)
        || are_too_few_following(view, members_are_current);
    if (are_stopped && !is_state_outdated) || mutant!(CutOffNodeJudges) {
        Disproved
    } else {
        Unknown
    }
}

/// Whether a master that a majority still follows reports something that stops commits.
fn is_master_known_to_wait(view: &ClusterView) -> bool {
    let has_promised = |id: &NodeId| {
        view.fresh_beat(*id).is_some_and(|beat| beat.promised == view.state.epoch().0)
    };
    let master = view.serving_master().and_then(|id| view.beat(id));
    let is_missed = |id: NodeId| {
        master.is_some_and(|beat| beat.report().waits_for.contains(&id.0))
            || !(view.in_step(id) || view.is_heard_only_by_others(id) || is_stalled(view, id))
    };
    let do_clients_wait = view
        .fresh_beats()
        .any(|(_, beat)| beat.flow.as_ref().is_some_and(|flow| flow.clients_wait));
    let waits_for_all =
        view.durability() == Durability::All && view.state.voters().into_iter().any(is_missed);
    master.is_some()
        && view.state.voters().into_iter().filter(has_promised).count() >= view.majority()
        && (waits_for_all
            || (view.is_master_stalled() && do_clients_wait)
            || view.smallest_refused_commit_bytes() == Some(0))
}

/// A link also counts as stalled if only its heartbeats stop. So a stall alone does not show that commits wait.
fn is_stalled(view: &ClusterView, slave: NodeId) -> bool {
    view.stalled_from_master(slave).is_some() && !mutant!(StalledSlaveDeniesCommits)
}

/// Whether no master can have enough voters, even if all silent nodes follow it.
fn are_too_few_following(view: &ClusterView, members_are_current: Certainty) -> bool {
    let master = view.mastership().map(|elect| elect.master);
    let has_lost_master = |id: NodeId| {
        master.is_some_and(|master| {
            view.is_known_to_be_down(master)
                || view.fresh_beat(master).is_some_and(|beat| !beat.open)
                || view.silent_ms(id, master).is_some_and(|ms| ms > view.silence_ms)
        })
    };
    let may_follow = |id: NodeId| match view.fresh_beat(id) {
        Some(beat) => {
            (beat.in_step || is_stalled(view, id)) && beat.takes_part && !has_lost_master(id)
        }
        None => !view.is_known_to_be_down(id),
    };
    if view.durability() == Durability::Local && master.is_some_and(may_follow) {
        return false;
    }
    if members_are_current != Proved && (view.state.has_witness() || view.state.epoch().0 == 0) {
        // Any data node may be the only voter: beside a witness, or in the cluster that this node waits to join.
        return !view.state.data_members().any(|member| may_follow(member.id));
    }
    view.state.voters().into_iter().filter(|id| may_follow(*id)).count() < view.majority()
}

/// Whether this voter answers, and its disk has everything that the voter has ever acknowledged.
fn has_lost_nothing(view: &ClusterView, id: NodeId) -> bool {
    let counted_promise = view.state.promise_of(id).0;
    // The heartbeat that announces the promise of the newest epoch may still be on its way.
    let remembers =
        |beat: &Beat| beat.promised > 0 && beat.promised.saturating_add(1) >= counted_promise;
    view.in_step(id)
        || view
            .fresh_beat(id)
            .is_some_and(|beat| beat.takes_part && beat.quarantined.is_none() && remembers(beat))
}

/// Whether each majority that can have acknowledged a commit has a voter for which `has_all` holds.
fn meets_every_majority(view: &ClusterView, has_all: impl Fn(NodeId) -> bool) -> bool {
    view.state.voters().into_iter().filter(|id| !has_all(*id)).count() < view.majority()
}

/// Whether the disks of the other voters are not needed for what a majority has acknowledged.
pub(in crate::admin) fn do_running_voters_have_all(view: &ClusterView) -> bool {
    meets_every_majority(view, |id| has_lost_nothing(view, id))
}

fn data_safety(view: &ClusterView, status: &Status, knows_voters: bool) -> DataSafety {
    let lone_commits = Vec::from_iter(view.sole_voter_copies().map(|(_, count)| count));
    let is_undamaged = |id| view.fresh_beat(id).is_some_and(|beat| harmful_damage(beat).is_none());
    let is_near = |id: &NodeId| is_undamaged(*id) && view.catch_up(*id).is_current();
    if has_recent_local_loss(view)
        || has_proxy_seen_loss(view)
        || view.fresh_beats().any(|(_, beat)| has_cut_committed_data(view, beat))
        || view.missing_commits().is_some()
        || lone_commits.iter().any(|count| *count > Some(0))
        || (view.fresh_beats().any(|(_, beat)| beat.report().repair_bytes > 0)
            && mutant!(RepairTakenForLoss))
    {
        return DataSafety::Lost;
    }
    if status.durability_now.only_on_master > 0 || may_master_have_acknowledged_alone(view) {
        return DataSafety::AtRisk;
    }
    let may_have_rival = lone_commits.contains(&None)
        || view.state.members().any(|member| view.may_have_other_history(member.id));
    let is_confirmed = knows_voters && do_running_voters_have_all(view) && !may_have_rival;
    let is_intact = meets_every_majority(view, |id| has_lost_nothing(view, id) && is_undamaged(id));
    let in_sync = view.in_sync_voters().into_iter().filter(is_near).count();
    match (is_confirmed, is_intact) {
        (true, true) if view.state.voters().len() == 1 => DataSafety::OneCopy,
        (true, true) if in_sync >= view.majority() => DataSafety::OnMajority,
        (true, true) => DataSafety::OnRunningVoters,
        (true, false) => DataSafety::Damaged,
        (false, _) if mutant!(SafeWithoutVoters) => DataSafety::OnRunningVoters,
        (false, _) => DataSafety::Unconfirmed,
    }
}

/// Whether durability is `local`, or was so for a master that has not shown its file since.
fn may_master_have_acknowledged_alone(view: &ClusterView) -> bool {
    view.durability() == Durability::Local || tails_to_report(view).next().is_some()
}

/// The unseen tails, without those that a heartbeat has shown. A leader that runs 0.9.0 does not record that.
pub(super) fn unseen_tails(view: &ClusterView) -> impl Iterator<Item = &UnseenTail> {
    view.state.unseen_tails().iter().filter(|tail| {
        !view.beat(NodeId(tail.node)).is_some_and(|beat| is_shown_by(tail, beat, &view.state))
    })
}

/// The same, without those that were given up long ago.
pub(in crate::admin) fn tails_to_report(view: &ClusterView) -> impl Iterator<Item = &UnseenTail> {
    unseen_tails(view)
        .filter(|tail| tail.gone_wall_us == 0 || is_recent_loss(view, tail.gone_wall_us))
}

fn is_recent_loss(view: &ClusterView, wall_us: u64) -> bool {
    view.now_wall_us.abs_diff(wall_us) < LOSS_REPORT_DURATION_US
}

pub(in crate::admin) fn has_recent_local_loss(view: &ClusterView) -> bool {
    view.state.losses().any(|loss| is_recent_loss(view, loss.at_wall_us))
}

pub(in crate::admin) fn has_proxy_seen_loss(view: &ClusterView) -> bool {
    let mut times =
        view.fresh_beats().filter_map(|(_, beat)| beat.report().loss_seen_by_proxy_wall_us);
    times.any(|wall_us| is_recent_loss(view, wall_us))
}

pub(in crate::admin) fn has_cut_committed_data(view: &ClusterView, beat: &Beat) -> bool {
    beat.report().committed_cut_wall_us.is_some_and(|wall_us| is_recent_loss(view, wall_us))
}
