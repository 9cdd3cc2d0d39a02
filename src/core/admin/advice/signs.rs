//! Advice about signs of trouble that concern no single node's ability to vote.

use packmaster_proto::control::OddityKind;

use super::{Advice, NodeLocation};
use crate::admin::model::sentences::without_pack_id;
use crate::admin::model::{NodeAnomalyStatus, NodeStatus, Status};
use crate::admin::view::ClusterView;
use crate::control::{AUTOMATIC, DecisionKind, Settings};
use crate::policy::patience::PACK_INTERRUPTIONS_ALARM_AT;
use crate::types::NodeId;

/// Tolerated clock difference. A heartbeat may have waited for some seconds, which looks like a clock that is behind.
const CLOCK_SKEW_S_MAX: u64 = 30;
/// A duplicate process of a member counts as running if it was seen this recently, since it connects more often.
const TWIN_SEEN_S_MAX: f64 = 10.0;
/// For how long a failed pack is mentioned.
const FAILED_PACK_MENTIONED_US: u64 = 3_600_000_000;
/// Conflicts are mentioned if there were this many recently, and they are this share of all transactions.
const REPORTED_CONFLICTS_MIN: u128 = 50;
const CONFLICTS_PERCENT_MIN: u64 = 25;

pub(super) fn advise_on_warning_signs(view: &ClusterView, status: &Status) -> Vec<Advice> {
    let mut all_advice = Vec::new();
    let stalled = view.stalled_links();
    all_advice.extend(advise_on_stalled_links(view, &stalled));
    for ends in view.broken_links().into_iter().filter(|ends| !stalled.contains(ends)) {
        let [name, other] = ends.map(|id| view.name(id));
        let why = format!(
            "{name} and {other} cannot reach each other: check the network and the firewalls between them"
        );
        all_advice.push(Advice::ReadLog { name, why });
    }
    for node in status.nodes.iter().filter(|node| node.answering) {
        let sightings = node.disbelieved.iter().filter(|report| shows_twin(status, report));
        let newest = sightings.min_by(|one, other| one.seconds_ago.total_cmp(&other.seconds_ago));
        all_advice.extend(newest.map(|sighting| advise_stop_twin(node, sighting)));
    }
    for (member, ms) in view.slow_disk_delays_ms() {
        all_advice.push(Advice::MeasureDisk { at: NodeLocation::new(view, member), ms });
    }
    all_advice.extend(advise_on_many_conflicts(view));
    all_advice.extend(advise_on_wrong_clocks(view));
    all_advice.extend(advise_on_failed_pack(view, status));
    all_advice.extend(advise_on_endless_pack(view));
    all_advice
}

/// Whether the report shows a second process that runs now. A node at the address of another member also gets the
/// connections for that member, and takes their senders for such processes.
pub(in crate::admin) fn shows_twin(status: &Status, report: &NodeAnomalyStatus) -> bool {
    let peer = status.node(&report.seen_by).map_or("", |reporter| &reporter.addresses.peer);
    let members_there =
        status.nodes.iter().filter(|node| node.addresses.peer.eq_ignore_ascii_case(peer));
    report.is(OddityKind::Stranger)
        && report.seconds_ago < TWIN_SEEN_S_MAX
        && members_there.count() < 2
}

/// Advice about a second process that claims to be `node`.
pub(in crate::admin) fn advise_stop_twin(
    node: &NodeStatus,
    sighting: &NodeAnomalyStatus,
) -> Advice {
    let why = format!(
        "shows where a second process claims to be {}. Stop it only if `packmaster status` there shows no master. \
         Otherwise see \"A copy has become a second cluster\" in guides/trouble.md",
        node.name
    );
    Advice::ReadLog { name: sighting.seen_by.clone(), why }
}

/// Advice about the node with the most stalled links, which is their likely cause.
fn advise_on_stalled_links(view: &ClusterView, stalled: &[[NodeId; 2]]) -> Option<Advice> {
    let links_of = |id: NodeId| stalled.iter().filter(move |ends| ends.contains(&id));
    let ends = stalled.iter().flatten().copied();
    let id = ends.max_by_key(|id| (links_of(*id).count(), view.serving_master() != Some(*id)))?;
    let others =
        links_of(id).flatten().filter(|other| **other != id).map(|other| view.name(*other));
    let name = view.name(id);
    let others = Vec::from_iter(others).join(" or ");
    let why = format!(
        "data does not flow between {name} and {others}. Check that the firewalls allow connections to the peer port \
         in both directions, and that the network carries packets as large as the MTU of the hosts"
    );
    // Name the answering node's log, since the log of another node may be out of reach.
    Some(Advice::ReadLog { name: view.name(view.own), why })
}

pub(in crate::admin) fn advise_on_endless_pack(view: &ClusterView) -> Option<Advice> {
    let count = Some(view.pack_interruption_count())
        .filter(|count| *count >= PACK_INTERRUPTIONS_ALARM_AT)?;
    let name = view.name(view.own);
    // A pause of the whole cluster would also hold back the election with which a pack ends.
    let master = view.serving_master().map_or_else(|| "MASTER".to_owned(), |id| view.name(id));
    let is_limited = Settings::of(&view.state).rate > 0;
    let raise_rate = if is_limited { "raise pack.rate, or " } else { "" };
    let why = format!(
        "the pack cannot finish: elections have interrupted it {count} times. The log shows why. Fix that cause, or \
         {raise_rate}keep the master with `packmaster ctl pause {master}` until the pack has finished"
    );
    Some(Advice::ReadLog { name, why })
}

fn advise_on_many_conflicts(view: &ClusterView) -> Option<Advice> {
    let mut commits = 0;
    let mut conflicts = 0;
    for (_, beat) in view.fresh_beats() {
        commits += u128::from(beat.report().recent_commits);
        conflicts += u128::from(beat.report().recent_conflicts);
    }
    let percent = (100 * conflicts).checked_div(commits + conflicts)? as u64;
    (conflicts >= REPORTED_CONFLICTS_MIN && percent >= CONFLICTS_PERCENT_MIN)
        .then_some(Advice::FindConflicts { percent })
}

/// Advice for clocks that differ from the median of all clocks, since the answering node's may be the wrong one.
fn advise_on_wrong_clocks(view: &ClusterView) -> Vec<Advice> {
    let mut clocks = Vec::new();
    for (member, beat) in view.fresh_beats() {
        let sent_s = (beat.report().wall_us / 1_000_000) as i64;
        let received_s = (beat.report().received_wall_us / 1_000_000) as i64;
        if sent_s != 0 || member.id == view.own {
            clocks.push((sent_s - received_s, member));
        }
    }
    clocks.sort_by_key(|(ahead, _)| *ahead);
    let median = clocks.get(clocks.len() / 2).map_or(0, |(ahead, _)| *ahead);
    clocks.retain(|(ahead, _)| ahead.abs_diff(median) > CLOCK_SKEW_S_MAX);
    let advice = |(ahead, member): (i64, _)| Advice::CheckClock {
        at: NodeLocation::new(view, member),
        ahead_s: ahead - median,
    };
    clocks.into_iter().map(advice).collect()
}

fn advise_on_failed_pack(view: &ClusterView, status: &Status) -> Option<Advice> {
    let last = view.state.history().rfind(|decision| decision.kind().is_of_pack())?;
    let is_recent = view.now_wall_us.saturating_sub(last.wall_us) < FAILED_PACK_MENTIONED_US;
    let has_failed = last.kind() == DecisionKind::PackCancel
        && last.asked_by == AUTOMATIC
        && status.pack_again.is_none();
    (has_failed && is_recent)
        .then(|| Advice::PackAgain { why: without_pack_id(&last.why).to_owned() })
}

/// Whether a silent node is probably only cut off from this one: a voter has heard it recently, or most voters are
/// silent here without refusing connections.
pub(super) fn is_probably_partitioned(view: &ClusterView, silent: NodeId) -> bool {
    let voters = view.state.raft_voters();
    let is_silent = |id: &&NodeId| view.fresh_beat(**id).is_none() && !view.refused.contains(id);
    view.is_heard_only_by_others(silent)
        || 2 * voters.iter().filter(is_silent).count() > voters.len()
}
