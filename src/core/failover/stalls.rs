//! Replaces a master that is heard, but whose data does not reach a majority (`flow`).
//!
//! It is an ordinary election, except that the reports of cut-off voters are left out. The old master has the greatest
//! position, so it would otherwise win again, or the winner would have to fetch from it. That is safe: any majority of
//! reports has every committed transaction, and a report may always be late.

use packmaster_proto::control::Reason;
use serde::{Deserialize, Serialize};

use super::controller::{Controller, ControllerAction, ControllerView, member_name};
use super::flow::StallTimeouts;
use crate::control::{AUTOMATIC, PendingElection, Settings};
use crate::policy::eligible::{EligibilityFacts, check_promotable};
use crate::policy::quorums::reports_needed;
use crate::replication::quorum::{Durability, majority};
use crate::types::{Epoch, NodeId, Now};

/// The pause before each further election, as long as elections do not help. The last pause repeats.
const BACKOFF_MS: [u64; 5] = [0, 15_000, 60_000, 120_000, 300_000];
/// An election has helped if its master has exchanged data with a majority for this long. A later stall is a new fault.
const BACKOFF_RESET_AFTER_MS: u64 = 2000;

/// What the Raft leader remembers about stalls.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StallFailoverState {
    /// The elections since the last one that helped: their count, the epoch that the newest of them ended, and its
    /// time.
    unhelpful_elections: Option<(usize, Epoch, Now)>,
    /// Since when the master of this epoch has worked beyond doubt.
    master_healthy_since: Option<(Epoch, Now)>,
    master_cut_off_since: Option<Now>,
    acked_seq_and_changed_at: (u64, Now),
}

impl StallFailoverState {
    fn record_master_health(&mut self, works: bool, epoch: Epoch, now: Now) {
        let healthy = self.master_healthy_since.filter(|(of, _)| *of == epoch);
        let since = healthy.map_or(now, |(_, since)| since);
        self.master_healthy_since = works.then_some((epoch, since));
        if works && now.since_ms(since) >= BACKOFF_RESET_AFTER_MS {
            self.unhelpful_elections = None;
        }
    }

    /// Whether the leader may ask for an election now. Within one epoch it may ask again, since a proposal can be lost.
    fn try_permit_election(&mut self, epoch: Epoch, now: Now) -> bool {
        let backoff_ms = |count: usize| BACKOFF_MS[count.min(BACKOFF_MS.len()) - 1];
        let before = match self.unhelpful_elections {
            Some((_, ended, _)) if ended == epoch => return true,
            Some((count, _, at)) if now.since_ms(at) < backoff_ms(count) => return false,
            elections => elections.map_or(0, |(count, ..)| count),
        };
        self.unhelpful_elections = Some((before + 1, epoch, now));
        true
    }
}

impl Controller {
    /// Fences if the master is cut off and another voter could work. Returns true if it decided to fence. Returns false
    /// while such elections are rate-limited. With durability `local`, the master is kept until it stops acknowledging
    /// while clients wait.
    pub(super) fn replace_stalled_master(
        &mut self,
        view: &ControllerView<'_>,
        master: NodeId,
        out: &mut Vec<ControllerAction>,
    ) -> bool {
        let limits = StallTimeouts::of(view.timing);
        let stalls = &mut self.stall_failover;
        let acknowledged = view.heartbeat(master).map_or(0, |beat| beat.acknowledged_seq);
        if acknowledged != stalls.acked_seq_and_changed_at.0 {
            stalls.acked_seq_and_changed_at = (acknowledged, view.now);
        }
        let links = view.connectivity();
        let quorum = view.voters_master_depends_on();
        let works = links.count_voters_reached(master, &quorum) >= majority(quorum.len());
        stalls.record_master_health(works, view.state.epoch(), view.now);
        stalls.master_cut_off_since =
            view.is_cut_off(master).then(|| stalls.master_cut_off_since.unwrap_or(view.now));
        let Some(since) = stalls.master_cut_off_since else { return false };
        // With durability `local`, an election loses what the master has acknowledged alone.
        let has_stopped = || {
            (links.heartbeat_of)(master).is_some()
                && view.now.since_ms(stalls.acked_seq_and_changed_at.1) >= limits.stalled_ms
                && view.state.members().any(|member| links.has_waiting_clients(member.id))
        };
        let is_spared = is_local(view) && !has_stopped() && !mutant!(LocalMasterReplaced);
        if is_spared
            || !can_other_voter_take_over(view, master)
            || !stalls.try_permit_election(view.state.epoch(), view.now)
        {
            return false;
        }
        let stalled =
            view.state.raft_voters().into_iter().filter(|id| links.is_stalled(master, *id));
        let names = Vec::from_iter(stalled.map(|id| member_name(view, id))).join(" or ");
        let who = member_name(view, master);
        let why = format!("{who} sends heartbeats, but no data flows between it and {names}");
        self.outage_start =
            Some(Now { mono_us: since.mono_us.saturating_sub(limits.stalled_ms * 1000), ..since });
        self.start_election(view, Reason::MasterSilent, None, AUTOMATIC, &why, out);
        true
    }
}

fn is_local(view: &ControllerView<'_>) -> bool {
    Settings::of(view.state).durability == Durability::Local
}

/// Whether some other voter could be elected, and would exchange data with enough voters.
fn can_other_voter_take_over(view: &ControllerView<'_>, master: NodeId) -> bool {
    let links = view.connectivity();
    let voters = view.state.voters();
    let quorum = view.voters_master_depends_on();
    let needed = reports_needed(voters.len(), view.state.may_shrink());
    let takes_part = |id: &NodeId| {
        *id != master && (links.heartbeat_of)(*id).is_some_and(|beat| beat.takes_part)
    };
    let others = |all: &[NodeId]| Vec::from_iter(all.iter().copied().filter(takes_part));
    let can_lead = |id: NodeId| {
        let member = view.state.member(id).zip(view.heartbeat(id));
        member.is_some_and(|(member, beat)| {
            check_promotable(&EligibilityFacts::of_member(member, view.state), beat).is_ok()
        })
    };
    let can_work = |id: NodeId| {
        links.count_voters_reached(id, &others(&voters)) >= needed
            && links.count_voters_reached(id, &others(&quorum)) >= majority(quorum.len())
    };
    let can_take_over = |id| can_lead(id) && (can_work(id) || mutant!(StallElectsInVain));
    others(&voters).into_iter().any(can_take_over)
}

/// The voters whose reports this election does without: those that are cut off, if enough others are left.
pub(super) fn ignored_voters(view: &ControllerView<'_>, fence: &PendingElection) -> Vec<NodeId> {
    // With durability `local`, only the old master may have all that was acknowledged.
    let old_master = view.state.mastership().map(|elected| elected.master);
    let is_needed = |id: NodeId| {
        Some(id) == fence.target
            || (Some(id) == old_master && fence.reason != Reason::MasterSilent && is_local(view))
    };
    let voters = view.state.voters();
    let (cut_off, others): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|id| view.is_cut_off(**id) && !is_needed(**id));
    let are_enough = others.into_iter().filter(|id| view.is_alive(*id)).count()
        >= reports_needed(voters.len(), view.state.may_shrink());
    if are_enough && !mutant!(CutOffElectedAgain) { cut_off } else { Vec::new() }
}

/// Whether, in a cluster with a witness, the master must not drop this slave yet. If data does not flow between the
/// two, the master may be the one that is cut off, which only its link to the witness shows.
pub(super) fn is_fault_unclear(view: &ControllerView<'_>, master: NodeId, slave: NodeId) -> bool {
    let links = view.connectivity();
    let voters = view.state.voters();
    let mut witnesses = view.state.raft_voters().into_iter().filter(|id| !voters.contains(id));
    let may_be_replaced = witnesses.any(|witness| links.is_stall_suspected(master, witness))
        && !view.state.maintenance().is_paused(master)
        && can_other_voter_take_over(view, master);
    links.is_stall_suspected(master, slave) && (!links.is_stalled(master, slave) || may_be_replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elections_that_do_not_help_become_rare() {
        let (mut stalls, mut epoch) = (StallFailoverState::default(), 1);
        let elections = (0..1000).filter(|second| {
            let is_held = stalls
                .try_permit_election(Epoch(epoch), Now { mono_us: second * 1_000_000, wall_us: 0 });
            epoch += u64::from(is_held);
            is_held
        });
        assert_eq!(Vec::from_iter(elections), [0, 1, 16, 76, 196, 496, 796]);
    }

    #[test]
    fn a_fault_that_follows_an_election_that_has_helped_is_a_new_one() {
        let at = |second: u64| Now { mono_us: second * 1_000_000, wall_us: 0 };
        let mut stalls = StallFailoverState::default();
        for epoch in 1..10 {
            stalls.record_master_health(true, Epoch(epoch), at(6 * epoch));
            stalls.record_master_health(true, Epoch(epoch), at(6 * epoch + 2));
            assert!(stalls.try_permit_election(Epoch(epoch), at(6 * epoch + 5)));
        }
    }
}
