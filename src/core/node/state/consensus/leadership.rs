//! Decides when this node campaigns to lead Raft, and when it stops leading.

use packmaster_proto::control::RaftMessage;

use super::backoff::CampaignBackoff;
use crate::delays::{CAMPAIGN_STEP_MS, RetryTimer, YIELD_AGAIN_MS};
use crate::failover::health::PeerLiveness;
use crate::failover::speed::Steps;
use crate::node::state::{Act, Context, local_file, peers, speed, voter};
use crate::raft::asks_for_vote;
use crate::replication::quorum::majority;
use crate::types::NodeId;

/// How many heartbeats an idle Raft leader sends within the shortest timeout of its followers.
const IDLE_HEARTBEATS_PER_TIMEOUT: u64 = 4;

/// Counts Raft's ticks, replaces a leader whose process is gone, and resigns if this node's disk hangs.
pub fn poll_raft_clock(cx: &mut Context) {
    let waits_until_us = apply_campaign_backoff(cx);
    if let Some(waited_us) = cx.now.mono_us.checked_sub(cx.raft.tick_due_us) {
        let tick_us = cx.setup.timing.raft_tick_ms * 1000;
        // Time for which the node has dozed counts towards Raft's timeouts. Time for which it was suspended does not.
        let dozed_us = waited_us.min(cx.peers.timer_slack_us());
        let ticks = if !mutant!(DozeLosesTicks) { 1 + dozed_us / tick_us } else { 1 };
        peers::detect_overdue_peers((waited_us - dozed_us) / 1000, cx);
        peers::check_links_for_stalls(cx);
        // Without ticks this node never campaigns.
        if voter::may(Act::Vote, cx) && cx.now.mono_us >= waits_until_us {
            (0..ticks).for_each(|_| tick(cx));
        }
        cx.raft.tick_due_us = cx.now.mono_us + tick_us - dozed_us % tick_us;
    }
    peers::probe_silent_master(cx);
    campaign_if_leader_is_dead(cx);
    yield_lead_if_disk_hangs(cx);
}

fn tick(cx: &mut Context) {
    if peers::is_idle(cx) {
        let every_ticks = cx.setup.timing.raft_election_ticks.div_ceil(IDLE_HEARTBEATS_PER_TIMEOUT);
        cx.raft.driver.tick_with_fewer_heartbeats(every_ticks as usize);
    } else {
        cx.raft.driver.tick();
    }
}

/// When this node campaigns next, in microseconds of the monotonic clock. None while it must not.
pub fn next_campaign_us(cx: &Context) -> Option<u64> {
    let due_us = cx.raft.campaign_due_us?;
    voter::may(Act::Vote, cx).then_some(due_us)
}

/// Forgets a dead leader when a vote request arrives. A follower that has a leader ignores vote requests, and otherwise
/// forgets the leader only when a majority is known to find its port closed. The vote request can overtake the
/// heartbeat in which the candidate reports that. But a candidate has no leader, and this node itself finds the port
/// closed. So the request is handled like any other. The same holds for a leader that is overdue.
pub(super) fn forget_dead_leader_on_vote(message: &RaftMessage, cx: &mut Context) {
    if !asks_for_vote(message) {
        return;
    }
    let silence_ms = cx.setup.timing.silence_ms;
    let is_dead = |id: &NodeId| {
        cx.peers.health().peer_status(*id, silence_ms, cx.now) == PeerLiveness::Refused
            || cx.peers.health().is_overdue(*id)
    };
    if cx.raft.driver.leader().filter(is_dead).is_some() {
        cx.raft.driver.forget_leader();
        // If the candidate's log is too old, this node must campaign itself.
        plan_campaign(1, cx);
    }
}

/// Lets a better candidate go first. Over a long distance, two nodes begin to campaign before either hears of the
/// other, and would split the votes.
pub(super) fn yield_to_better_candidate(message: &RaftMessage, cx: &mut Context) {
    if cx.raft.driver.leader().is_none()
        && cx.raft.driver.is_from_better_candidate(message)
        && !mutant!(CandidatesCompete)
        && cx.raft.backoff.yield_once_per_term(cx.now)
    {
        cx.raft.driver.withdraw_candidacy();
    }
}

/// If a majority finds the port of the Raft leader closed or the leader overdue, its process is gone or stopped. Then a
/// new leader is elected at once, without waiting for timeouts.
fn campaign_if_leader_is_dead(cx: &mut Context) {
    let me = cx.setup.id;
    let voters = cx.control.raft_voters();
    if let Some(leader) = cx.raft.driver.leader().filter(|leader| *leader != me) {
        let silence_ms = cx.setup.timing.silence_ms;
        let opinions = cx.peers.health().count_votes(me, leader, &voters, silence_ms, cx.now);
        if opinions.connect_refused_count + opinions.overdue_count < majority(voters.len()) {
            cx.raft.campaign_due_us = None;
            return;
        }
        cx.raft.driver.forget_leader();
        plan_campaign(0, cx);
    } else if cx.raft.driver.is_leader() {
        cx.raft.campaign_due_us = None;
    }
    if next_campaign_us(cx).is_some_and(|due_us| cx.now.mono_us >= due_us) {
        cx.raft.driver.campaign();
        let again = CAMPAIGN_STEP_MS * 1000 * (voters.len() as u64 + 1);
        cx.raft.campaign_due_us = Some(cx.now.mono_us + again);
    }
}

/// Postpones this node's next campaign while an election may still succeed. Returns the end of that time, in
/// microseconds of the monotonic clock.
fn apply_campaign_backoff(cx: &mut Context) -> u64 {
    let term = cx.raft.driver.term();
    if cx.raft.driver.leader().is_some() {
        cx.raft.backoff = CampaignBackoff::new_at_term(term);
    } else if cx.raft.backoff.is_new_term(term) {
        let voters = cx.control.raft_voters();
        let rank = voters.iter().filter(|id| **id < cx.setup.id).count();
        cx.raft.backoff.begin_leaderless_term(term, rank, voters.len(), cx.now);
    }
    let until_us =
        cx.raft.backoff.earliest_campaign_us(|| speed::time_for_ms(Steps::RAFT_ELECTION, cx));
    cx.raft.campaign_due_us = cx.raft.campaign_due_us.map(|due_us| due_us.max(until_us));
    until_us
}

/// Plans a campaign, at least `steps_min` steps from now. Living nodes with lower ids campaign first.
fn plan_campaign(steps_min: u64, cx: &mut Context) {
    let me = cx.setup.id;
    let alive = |id: &NodeId| peers::is_peer_alive(*id, cx) && !cx.peers.health().is_overdue(*id);
    let others = cx.control.raft_voters().into_iter();
    let rank = others.filter(|id| *id < me).filter(alive).count() as u64;
    let wait_us = rank.max(steps_min) * CAMPAIGN_STEP_MS * 1000;
    cx.raft.campaign_due_us = Some(cx.now.mono_us + wait_us);
}

/// A Raft leader whose disk hangs still sends heartbeats, so no other node replaces it. But it applies nothing, so
/// none of its decisions takes effect. Therefore it must resign by itself.
fn yield_lead_if_disk_hangs(cx: &mut Context) {
    let Some(ms) = local_file::disk_stuck_ms(cx) else { return };
    if !cx.raft.driver.is_leader() || !cx.raft.lead_transfer_timer.is_due(YIELD_AGAIN_MS, cx.now) {
        return;
    }
    let fine = |id: &NodeId| {
        peers::live_heartbeat(*id, cx)
            .is_some_and(|beat| beat.failing.is_empty() && beat.takes_part)
    };
    let others = cx.control.raft_voters().into_iter();
    let Some(to) = others.filter(|id| *id != cx.setup.id).find(fine) else { return };
    slog::warn!(cx.log, "the disk hangs: this node asks another one to lead Raft"; "ms" => ms, "to" => to.0);
    cx.raft.lead_transfer_timer = RetryTimer::since(cx.now);
    cx.raft.driver.transfer_leader(to);
}
