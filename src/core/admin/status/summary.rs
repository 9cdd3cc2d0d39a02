//! The first line of a status.

use packmaster_proto::control::Imported;
use packmaster_proto::first_clause;

use super::safety::{self, DegradedReason};
use super::{catch_up, exclusion};
use crate::admin::model::words::NodeRole;
use crate::admin::model::{Certainty, Claims, DataSafety, Grounds, NodeStatus, Status, Verdict};
use crate::admin::render;
use crate::admin::render::shell::quoted;
use crate::admin::view::ClusterView;
use crate::control::Role;
use crate::policy::patience;
use crate::replication::quorum::Durability;
use crate::types::NodeId;

/// Where a summary is shown. A headline already gives the verdict, and says if data is safe.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::admin) enum Place {
    Alone,
    BelowHeadline,
}

/// What a summary is made of. Each sentence that reassures needs a claim that is proved.
pub(super) struct Summary<'a> {
    pub view: &'a ClusterView,
    pub status: &'a Status,
    pub claims: Claims,
    pub grounds: &'a Grounds,
}

impl Summary<'_> {
    /// Whether the data is safe and how many more failures the cluster survives, in one line.
    pub(super) fn line(&self, place: Place) -> String {
        let Summary { view, status, .. } = *self;
        if let Some(exclusion) = self.grounds.exclusion {
            return exclusion::summary(view, status, exclusion);
        }
        let safety = match (place, self.grounds.data) {
            (Place::BelowHeadline, DataSafety::OnMajority) => self.redundancy_sentence(),
            _ => format!("{} {}", self.data_sentence(), self.redundancy_sentence()),
        };
        let (verdict, mut line) = match status.verdict {
            Verdict::Healthy => ("Healthy: ", healthy_summary(view, status, &safety)),
            Verdict::Degraded => ("Degraded: ", degraded_summary(view, status, &safety)),
            Verdict::Unavailable => unavailable_summary(self),
        };
        if place == Place::Alone {
            line.insert_str(0, verdict);
        } else if status.verdict == Verdict::Unavailable {
            // The other summaries begin with a node's name.
            line[..1].make_ascii_uppercase();
        }
        if status.verdict == Verdict::Degraded {
            line.extend(learners_apart(status).map(|apart| format!(" Also, {apart} in sync.")));
        }
        if status.verdict == Verdict::Unavailable {
            line.extend(stalled_links_sentence(view));
            line.extend(postponed_election_sentence(view, status));
        }
        line.extend(interrupted_pack_sentence(view));
        if view.is_failover_paused() {
            line.insert_str(0, "PAUSED (no automatic failover). ");
        }
        line.extend(recent_import_sentence(view));
        line
    }

    /// Where the acknowledged commits are.
    fn data_sentence(&self) -> String {
        let status = self.status;
        let is_available = self.claims.takes_commits == Certainty::Proved;
        let sentence = match self.grounds.data {
            DataSafety::OnMajority if is_available && status.has_durability(Durability::All) => {
                "Data is safe: every acknowledged commit is on every voter."
            }
            DataSafety::OnMajority if is_available => {
                "Data is safe: every acknowledged commit is on a majority."
            }
            DataSafety::OnMajority | DataSafety::OnRunningVoters => {
                "No acknowledged commit is lost: the voters that answer have them all."
            }
            DataSafety::OneCopy if self.view.state.members().any(|it| it.role == Role::Learner) => {
                "Commits wait only for the master's disk, so a learner may lack the newest ones."
            }
            DataSafety::OneCopy => "There is no second copy: only the master has all data.",
            DataSafety::AtRisk if !status.has_durability(Durability::Local) => {
                "Durability was local: some acknowledged commits may be only on the master of that time."
            }
            DataSafety::AtRisk if is_available => &local_risk_sentence(status),
            DataSafety::AtRisk => {
                "Durability is local: commits that only a failed master had would be lost."
            }
            DataSafety::Damaged => {
                "Most nodes have unrepaired damaged blocks, or are missing. A block that is damaged on every node \
                 cannot be read."
            }
            DataSafety::Lost => "Some acknowledged commits are not in the database.",
            DataSafety::Unconfirmed if is_available => {
                "Some acknowledged commits may not be in the database."
            }
            DataSafety::Unconfirmed if status.epoch == 0 => {
                "If this cluster has run before, keep its old disks."
            }
            DataSafety::Unconfirmed
                if self.view.state.voters().len() == 1 && status.nodes.len() > 1 =>
            {
                "There is no second copy: all data depends on the disk of the last master."
            }
            DataSafety::Unconfirmed => {
                "Some acknowledged commits may be only on disks that are missing or damaged: keep those disks."
            }
        };
        sentence.to_owned()
    }

    /// How many more failures the cluster survives.
    fn redundancy_sentence(&self) -> String {
        let together = self.grounds.voters_on_one_host.join(" and ");
        let sentence = match (self.claims.survives_failure, self.status.survives_failures) {
            _ if self.status.nodes.len() == 1 => "A single node survives no failure.",
            (Certainty::Proved, 1) => "The cluster survives one more failure.",
            (Certainty::Proved, count) => &format!("The cluster survives {count} more failures."),
            _ if !together.is_empty() => &format!("Commits stop if the host of {together} fails."),
            _ if !self.grounds.proxies_with_sole_node.is_empty() => {
                "One failure may cut an application off."
            }
            _ if has_exactly_two_voters(self.status) => {
                "Two voters are not safer than one: commits stop if either fails. Add a third, or a witness, on a host \
                 of its own."
            }
            (Certainty::Disproved, _) if safety::is_lag_all_that_is_wrong(self.view) => {
                "After a further failure, commits may have to wait that long."
            }
            (Certainty::Disproved, _) => "The cluster survives no further failure.",
            (Certainty::Unknown, _) => "A further failure may stop commits.",
        };
        sentence.to_owned()
    }
}

fn local_risk_sentence(status: &Status) -> String {
    let now = &status.durability_now;
    let risk = status.if_master_died.transactions_at_risk.max(now.only_on_master);
    let oldest = match now.only_on_master {
        0 => String::new(),
        _ => format!(" (the oldest for {} ms)", now.only_on_master_ms),
    };
    format!(
        "Durability is local: {risk} acknowledged commits are only on the master{oldest} and would be lost with it."
    )
}

fn stalled_links_sentence(view: &ClusterView) -> Option<String> {
    let text =
        |[one, other]: [NodeId; 2]| format!("between {} and {}", view.name(one), view.name(other));
    let pairs = Vec::from_iter(view.stalled_links().into_iter().map(text));
    (!pairs.is_empty())
        .then(|| format!(" Data does not flow {}, although heartbeats do.", pairs.join(", or ")))
}

/// A sentence for the case that the master is stalled, and stays master although another node could take over.
fn postponed_election_sentence(view: &ClusterView, status: &Status) -> Option<String> {
    let master = view.serving_master()?;
    if !view.is_master_stalled() || view.is_failover_paused() {
        return None;
    }
    let others = Vec::from_iter(view.state.voters().into_iter().filter(|id| *id != master));
    let can_work = |node: &&NodeStatus| {
        node.eligible
            && node.id != master.0
            && view.connectivity().count_voters_reached(NodeId(node.id), &others) >= view.majority()
    };
    let name = quoted(&status.nodes.iter().find(can_work)?.name);
    Some(format!(
        " An election follows, after a pause if the last elections have not helped. To elect a master at once: \
         packmaster ctl promote {name}."
    ))
}

fn interrupted_pack_sentence(view: &ClusterView) -> Option<String> {
    let count = view.pack_interruption_count();
    let seconds = patience::extended_silence_limit_ms(count)?.max(view.silence_ms) as f64 / 1000.0;
    Some(format!(
        " Elections have interrupted the pack {count} times, so until it finishes a silent master is replaced only \
         after {seconds} s."
    ))
}

/// A sentence about a recent import.
fn recent_import_sentence(view: &ClusterView) -> Option<String> {
    /// For how long an import is mentioned.
    const RECENT_US: u64 = 3_600_000_000;
    let Imported { file, wall_us } = view.own_imported_file()?;
    let is_recent = view.now_wall_us.saturating_sub(*wall_us) < RECENT_US;
    is_recent.then(|| format!(" {} serves an imported copy of {file}.", view.name(view.own)))
}

fn healthy_summary(view: &ClusterView, status: &Status, safety: &str) -> String {
    let master = status.master.as_deref().unwrap_or("nobody");
    if status.nodes.len() == 1 && !status.has_durability(Durability::Local) {
        // Only a cluster with its own CA can invite.
        let can_invite = status.authority.is_some();
        let remedy = if can_invite { " yet: run `packmaster invite` to add a host" } else { "" };
        return format!("{master} is master, and the only node. There is no redundancy{remedy}.");
    }
    // A voter that is not current would have changed the verdict.
    let is_late = |node: &&NodeStatus| view.catch_up(NodeId(node.id)).backlog().is_some();
    if let Some(late) = status.nodes.iter().find(is_late) {
        let apart = learners_apart(status).map(|apart| format!(", and {apart} in sync"));
        let late = catch_up::lag_text(&late.name, view.catch_up(NodeId(late.id)));
        let apart = apart.unwrap_or_default();
        return format!("{master} is master, but {late}{apart}. {safety}");
    }
    let all = if status.nodes.iter().all(|node| node.in_step) { "nodes" } else { "voters" };
    let but = learners_apart(status).map_or_default(|apart| format!(", but {apart}"));
    format!("{master} is master, all {all} are in sync{but}. {safety}")
}

/// A phrase such as "the learner n4 is not", for learners that are not in sync. They do not change the verdict, since
/// neither commits nor elections need them.
pub(in crate::admin) fn learners_apart(status: &Status) -> Option<String> {
    let apart = status.nodes.iter().filter(|node| node.is(NodeRole::Learner) && !node.in_step);
    match apart.map(|node| node.name.as_str()).collect::<Vec<_>>()[..] {
        [] => None,
        [name] => Some(format!("the learner {name} is not")),
        ref names => Some(format!("the learners {} are not", names.join(", "))),
    }
}

fn degraded_summary(view: &ClusterView, status: &Status, safety: &str) -> String {
    let master = status.master.as_deref().unwrap_or("nobody");
    let wrong = degraded_reasons_text(view, status);
    format!("{master} is master, but {wrong}. {safety}")
}

/// A clause such as "n2 is not in sync (down)".
pub(in crate::admin) fn degraded_reason_text(
    view: &ClusterView,
    status: &Status,
    reason: &DegradedReason,
) -> String {
    use DegradedReason::*;
    let name = |id: &NodeId| view.name(*id);
    match reason {
        NotInStep(node) => {
            let state = status.node(&name(node)).map_or("unknown", NodeStatus::state_in_words);
            format!("{} is not in sync ({state})", name(node))
        }
        ShortOfSpace(node) => {
            let why = view.beat(*node).map_or("", |beat| beat.failing.as_str());
            format!("{} is short of space ({why})", name(node))
        }
        LargeCommitsRefused(bytes) => format!("it refuses {}", refused_commits_text(view, *bytes)),
        NotCounted(node) => format!("{} does not count as a voter yet", name(node)),
        Behind(node, value) if view.serving_master() == Some(*node) => {
            format!("its own disk is behind ({})", value.backlog().map_or_default(|it| it.text()))
        }
        Behind(node, value) => catch_up::lag_text(&name(node), *value),
        Damaged { node, block_count: 1 } => {
            format!("a damaged block of {}'s file is not repaired", name(node))
        }
        Damaged { node, block_count: blocks } => {
            format!("{blocks} damaged blocks of {}'s file are not repaired", name(node))
        }
        Scrub { node, found } => format!("the verification of {} found: {found}", name(node)),
        Certificate { node, wrong } => format!("the certificate of {} {wrong}", name(node)),
        BrokenLink([one, other]) if view.connectivity().is_stalled(*one, *other) => {
            format!("data does not flow between {} and {}", name(one), name(other))
        }
        BrokenLink([one, other]) => {
            format!("{} and {} cannot reach each other", name(one), name(other))
        }
        NoRaftLeader => "there is no Raft leader, so no other master could be elected".to_owned(),
        FormerVoters => "there are later members than it knows".to_owned(),
        Paused => "automatic failover is off".to_owned(),
    }
}

/// Everything that is wrong, as in "n2 is not in sync (down) and n3 is behind".
fn degraded_reasons_text(view: &ClusterView, status: &Status) -> String {
    let text = |reason| degraded_reason_text(view, status, reason);
    let offset = view.offset_damaged_on_all_nodes();
    let common = offset.map(|at| format!("the block at offset {at} is damaged on every node"));
    let mut others = safety::degraded_reasons(view);
    others.retain(|shortfall| {
        common.is_none()
            || !matches!(shortfall, DegradedReason::Damaged { .. } | DegradedReason::Scrub { .. })
    });
    common.into_iter().chain(others.iter().map(text)).collect::<Vec<String>>().join(" and ")
}

/// Which commits the master refuses and why, as in "commits, because the disks of n1 and n2 are full".
pub(in crate::admin) fn refused_commits_text(view: &ClusterView, bytes: u64) -> String {
    if view.are_commits_held_for_pack() {
        let size = render::bytes(bytes);
        return format!(
            "commits of {size}, because they would take the disk space that a pack needs"
        );
    }
    let names =
        Vec::from_iter(view.voters_without_space(bytes).into_iter().map(|id| view.name(id)));
    let disks = match names.as_slice() {
        [] => "too many disks are".to_owned(),
        [name] => format!("the disk of {name} is"),
        [others @ .., last] => format!("the disks of {} and {last} are", others.join(", ")),
    };
    match bytes {
        0 => format!("commits, because {disks} full"),
        _ => format!("commits of {}, because {disks} too full for them", render::bytes(bytes)),
    }
}

/// There are two voters, both work, and no other member has a vote or is on its way to one.
fn has_exactly_two_voters(status: &Status) -> bool {
    let voters = Vec::from_iter(status.nodes.iter().filter(|node| !node.is(NodeRole::Learner)));
    voters.len() == 2 && voters.iter().all(|node| node.is_data_voter() && node.in_step)
}

/// Explains why no master was elected yet. The first election needs all members.
fn why_no_first_election(status: &Status) -> String {
    let missing = status.nodes.iter().filter(|node| !node.answering);
    let missing: Vec<&str> = missing.map(|node| node.name.as_str()).collect();
    if missing.is_empty() {
        "no master was elected yet".to_owned()
    } else {
        format!(
            "no master was elected yet: the first election needs all nodes, and {} has not been seen",
            missing.join(" or ")
        )
    }
}

/// The words that give the verdict; and why commits wait, and what that means for the data.
fn unavailable_summary(summary: &Summary<'_>) -> (&'static str, String) {
    let Summary { view, status, claims, .. } = *summary;
    if view.missing_commits().is_some() {
        let reads =
            if view.serving_master().is_some() { " Reads continue, on the old data." } else { "" };
        return (
            "Unavailable: ",
            format!("commits are refused, because earlier ones are missing.{reads}"),
        );
    }
    if claims.takes_commits == Certainty::Unknown {
        return ("Unavailable, ", no_quorum_summary(summary));
    }
    let reads = match claims.commits_are_safe {
        Certainty::Proved => "Reads continue, and no acknowledged commit is lost.".to_owned(),
        Certainty::Disproved | Certainty::Unknown => {
            format!("Reads continue. {}", summary.data_sentence())
        }
    };
    if let Some(bytes) = view.smallest_refused_commit_bytes()
        && status.readiness.isolation.is_none()
    {
        let why = format!(
            "the master refuses {}. {reads} Commits resume by themselves when there is space.",
            refused_commits_text(view, bytes)
        );
        return ("Unavailable: ", why);
    }
    if let Some((node, backlog)) = catch_up::awaited_voter(view) {
        let (waits, data) = (catch_up::wait_text(view, node, &backlog), summary.data_sentence());
        let outlook = match view.beat(node).map(|beat| beat.failing.as_str()) {
            None | Some("") => "They resume by themselves".to_owned(),
            Some(why) => format!("That is uncertain, since {why}"),
        };
        return ("Unavailable: ", format!("commits {waits}. {outlook}. {data}"));
    }
    let now = &status.durability_now;
    if !now.waits_for.is_empty() && view.in_sync_voters().len() >= view.majority() {
        let since = match now.waits_ms {
            0 => String::new(),
            ms => format!(" (for {:.1} s)", ms as f64 / 1000.0),
        };
        let away = now.awaited();
        let remedy = if view.stalled_links().is_empty() {
            format!("Start {away} again")
        } else {
            "Repair the network".to_owned()
        };
        let why = format!(
            "Commits wait for {away}{since}: durability is all. {reads} {remedy}, or continue with a majority: \
             packmaster ctl config set durability majority."
        );
        return ("", why);
    }
    ("Unavailable, ", no_quorum_summary(summary))
}

/// The summary of a cluster that has no serving master, or whose master has no majority.
fn no_quorum_summary(summary: &Summary<'_>) -> String {
    let Summary { view, status, claims, .. } = *summary;
    let state = &view.state;
    let why = match (state.pending_election().map(|fence| fence.epoch), view.mastership()) {
        (Some(epoch), _) => {
            format!("the election for epoch {epoch} has begun, and no master is elected yet")
        }
        (None, None) => why_no_first_election(status),
        (None, Some(elect)) => why_master_cannot_commit(view, elect.master),
    };
    let leader = view.raft_leader.and_then(|id| view.fresh_beat(id));
    let blocked = leader.map(|beat| beat.no_election.as_str());
    let blocked = blocked.filter(|why| !why.is_empty() && state.pending_election().is_some());
    let is_rebasing = |node: &&NodeStatus| {
        node.answering && node.is_data_voter() && node.generation < status.generation_number()
    };
    let with_time =
        |node: &NodeStatus| match node.rebases.now.as_ref().and_then(|now| now.seconds_left) {
            Some(seconds) => format!("{} (about {seconds:.0} s left)", node.name),
            None => node.name.clone(),
        };
    let rebasing = Vec::from_iter(status.nodes.iter().filter(is_rebasing).map(with_time));
    let why = match blocked {
        Some(blocked) => format!("{why}, since {blocked}"),
        None if state.pending_election().is_some() && !rebasing.is_empty() => format!(
            "{why}. It continues by itself when {} has rebased onto the current generation",
            rebasing.join(" or ")
        ),
        None => why,
    };
    let answering = status.nodes.iter().filter(|node| node.answering).count();
    let all = status.nodes.len();
    let is_local = status.has_durability(Durability::Local);
    let name = &status.answered_by;
    let (waits, doubt) = match claims.takes_commits {
        _ if is_local && view.serving_master().is_some() => {
            ("new reads wait, and commits are only on the master", "")
        }
        Certainty::Unknown => {
            ("as far as this node sees", " It cannot tell whether the others take commits.")
        }
        Certainty::Proved | Certainty::Disproved => ("commits wait", ""),
    };
    let mut line = format!(
        "{waits}: {why}. {name} hears from {answering} of the {all} nodes, counting itself.{doubt} {}",
        summary.data_sentence()
    );
    if blocked.is_some() {
        line.push_str(
            " No data is discarded: a node is elected master only when it has everything.",
        );
    }
    for node in &status.nodes {
        if let Some(why) = node.quarantined.as_deref().map(first_clause) {
            line.push_str(&format!(" {} does not take part: {why}.", node.name));
        }
    }
    line
}

fn why_master_cannot_commit(view: &ClusterView, master: NodeId) -> String {
    let name = view.name(master);
    if view.fresh_beat(master).is_none() {
        format!("{name} is master but does not answer")
    } else if view.serving_master().is_none() {
        format!("{name} is elected, but does not take commits yet")
    } else if view.is_master_stalled()
        || (view.in_sync_voters().len() >= view.majority() && !view.broken_links().is_empty())
    {
        format!("{name} is master, but cannot exchange data with a majority of the voters")
    } else {
        let have = view.in_sync_voters().len();
        let need = if view.durability() == Durability::All {
            view.state.voters().len()
        } else {
            view.majority()
        };
        format!("{name} is master, but needs {need} voters in sync and has only {have}")
    }
}
