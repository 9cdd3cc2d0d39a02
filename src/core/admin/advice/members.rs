//! Advice that admits or removes a member, or refers to another one. Its commands depend on the other members.

use super::{Advice, NodeLocation};
use crate::admin::model::Status;
use crate::admin::status::exclusion::{node_to_ask, refuses_answering_node};
use crate::admin::view::ClusterView;
use crate::control::Member;
use crate::next_step::{NextStep, ctl, quoted, run};
use crate::policy::quorums::reports_needed;
use crate::types::NodeId;

/// A member that was not heard for this long has not just restarted.
const STAYS_AWAY_MS: u64 = 5000;

impl Advice {
    /// Like `step`, with what the command needs in this cluster.
    pub(in crate::admin) fn step_in(&self, view: &ClusterView) -> NextStep {
        let mut step = self.step();
        if let Advice::Start { at } = self
            && may_listen_only_on_loopback(view, at)
        {
            step.reason += ". If it runs already, see \"A node runs on an old copy\" there";
        }
        let Advice::ReplaceDisk { at: NodeLocation { name, .. } } = self else { return step };
        let is_copy =
            |member: &Member| member.name == *name && view.fresh_beat(member.id).is_some();
        // The leader refuses while another voter is not in sync. A missing one may never be, nor may any voter before
        // this disk helps to elect a master.
        let is_missing =
            |id: NodeId| view.name(id) != *name && !view.in_step(id) && !is_only_other(view, id);
        if view.sole_voter_copies().any(|(member, _)| is_copy(member)) {
            step.reason = format!(
                "{name} runs on an old copy of its directory. If the newer directory is gone for good, this readmits \
                 {name}, which keeps its data file as an orphan"
            );
        } else if view.state.voters().into_iter().any(is_missing)
            && view.name(view.own) != *name
            && !mutant!(ReplaceNeverForced)
        {
            step.command += " --force --reason 'the old disk is gone'";
        }
        step
    }
}

/// The first node opens its peer port at its first invitation. On a snapshot from before that, it looks stopped.
fn may_listen_only_on_loopback(view: &ClusterView, at: &NodeLocation) -> bool {
    view.state.member(NodeId(1)).is_some_and(|first| first.name == at.name)
        && at.is_set_up_by_serve_or_join()
}

/// Of two voters, each has every commit, even without a master.
fn is_only_other(view: &ClusterView, id: NodeId) -> bool {
    view.state.voters().len() == 2 && view.takes_part(id)
}

/// Beside a witness, half of the data voters can elect a master, unless durability `all` forbids it.
pub(super) fn advise_election_without_absent_voters(view: &ClusterView) -> Option<Advice> {
    let voters = view.state.voters();
    let (running, away): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|id| view.takes_part(**id));
    let is_blocked = view.serving_master().is_none()
        && running.len() < view.election_reports_needed()
        && running.len() >= reports_needed(voters.len(), view.state.has_witness())
        && !mutant!(BlockingAllUnadvised);
    let away = Vec::from_iter(away.into_iter().map(|id| view.name(id))).join(" and ");
    (is_blocked && view.raft_leader.is_some()).then_some(Advice::GoOnWithMajority { away })
}

/// The second way for each member that stays away, after the advice that brings it back.
pub(in crate::admin) fn removals_of_absent_members(
    view: &ClusterView,
    status: &Status,
) -> Vec<NextStep> {
    if view.raft_leader.is_none()
        || view.in_sync_voters().len() < view.majority()
        || mutant!(AbsentMemberStays)
    {
        return Vec::new();
    }
    let stays_away = |member: &&Member| {
        let id = member.id;
        let runs = view.other_disks.contains_key(&id)
            || view.moved.contains_key(&id)
            || view.is_member_starting(id)
            || view.refuses_later_members(id)
            || view.is_heard_only_by_others(id);
        view.silent_ms(view.own, id) >= Some(STAYS_AWAY_MS)
            && !runs
            && !view.state.is_leaving(member.id)
            && view.successor_at_address(member).is_none()
    };
    let removal = |Member { id, name, .. }: &Member| {
        let has_lone_commits =
            view.sole_voter_copies().any(|(copy, count)| copy.id == *id && count != Some(0));
        let loss = if has_lone_commits { ", with the commits that only it has" } else { "" };
        advise_removal(
            status,
            name,
            format!("only if {name} is gone for good{loss}. Then add another host in its place"),
        )
    };
    view.state.members().filter(stays_away).map(removal).collect()
}

pub(in crate::admin) fn advise_removal(status: &Status, name: &str, why: String) -> NextStep {
    let command = format!("member remove {}", quoted(name));
    let is_key_elsewhere = |holders: &[String]| holders.iter().any(|holder| holder != name);
    if status.authority.as_ref().is_none_or(|authority| is_key_elsewhere(&authority.holders)) {
        return ctl(command, why);
    }
    let why = format!(
        "{why}. No running member has the CA key: if {name} has the only copy, you then need a new CA"
    );
    ctl(command + " --force --reason 'it is gone'", why)
}

/// Why a new member cannot have the peer address of the member `owner`, and what to do.
pub fn address_taken_text(owner: &str, peer: &str, has_own_ca: bool) -> String {
    let name = quoted(owner);
    let cause = format!(
        "{peer} is the address of the member {owner}, and two members cannot share an address. If {owner} is gone for \
         good, `packmaster ctl member remove {name}` frees the address. If this host is {owner} with a new disk"
    );
    if has_own_ca {
        let why = format!("{cause}, join under that name. For the token");
        return run(format!("packmaster invite --name {name}"), why)
            .on("another member's host")
            .to_string();
    }
    let why = format!("{cause}, start it under that name with an empty directory, and admit it");
    ctl(format!("member replace {name}"), why).to_string()
}

/// For a node that takes no part: drops the advice that judges the cluster, if another node can give it.
pub(super) fn keep_advice_about_own_node(view: &ClusterView, all_advice: &mut Vec<Advice>) {
    if node_to_ask(view).is_none() {
        return;
    }
    let own = view.name(view.own);
    let refuses = |name: &str| {
        view.state
            .members()
            .any(|member| member.name == name && refuses_answering_node(view, member.id))
    };
    let are_others_in_sync =
        view.state.voters().into_iter().all(|id| id == view.own || view.in_step(id));
    all_advice.retain(|advice| match advice {
        // Whether these help depends on the other members.
        Advice::PutDirectoryBack { .. } | Advice::Watch { .. } => false,
        Advice::ReplaceDisk { at } => {
            at.name == own && (are_others_in_sync || super::is_replaced_by_rescue(view))
        }
        Advice::CheckConfiguration { at, .. } | Advice::LookAtDirectory { at, .. }
            if refuses(&at.name) =>
        {
            true
        }
        Advice::CheckClock { .. }
        | Advice::ReplaceAuthority { .. }
        | Advice::InviteAgain { .. }
        | Advice::RenewCertificate { .. } => true,
        other => other.affected_member() == Some(&own),
    });
}

/// For a node that takes no part: the command that asks a node which knows more.
pub(in crate::admin) fn advise_asking_another_node(
    view: &ClusterView,
    status: &Status,
) -> Option<NextStep> {
    let at = NodeLocation::new(view, node_to_ask(view)?);
    // The peer port of such a cluster accepts no request without a certificate.
    let needs_socket = status.authority.is_some() && at.process.is_none();
    let command = if needs_socket { "packmaster status".to_owned() } else { at.status_command() };
    Some(at.run(
        command,
        format!("shows the state of the cluster, and what to do about {}", status.answered_by),
    ))
}
