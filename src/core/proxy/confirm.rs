//! Answers a sync in one round trip: asks the master for its position, and other voters for their confirmation, at the
//! same time. `node::handlers::role::confirm` says why that is enough.
//!
//! Only as many voters are asked as a majority needs. If one of them refuses or is late, the sync also goes to the
//! followed node like any other request, and the first complete answer counts. A node that is late is not asked again
//! until it has answered, so a node that hangs delays syncs only once.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_proto::proxy::{ConfirmReply, MasterPosition, Voter};

use super::nodes::ConfirmCandidate;
use crate::durus::MasterAnswer;
use crate::replication::requests::{ReplyEnvelope, RequestEnvelope};
use crate::types::{LinkId, Now, Seq};

/// The time allowed for the answers: this multiple of the longest round trip, plus `TIMEOUT_EXTRA_US` microseconds.
const TIMEOUT_ROUND_TRIPS: u64 = 3;
const TIMEOUT_EXTRA_US: u64 = 5000;
/// Rounds overlap, so that a sync need not wait for the end of the round before it. More rounds than one in this many
/// microseconds would cost the nodes more time than they save.
const ROUND_INTERVAL_US_MIN: u64 = 150;
const CONCURRENT_ROUNDS_MAX: u64 = 16;

/// Confirms syncs by asking the master and other voters directly.
#[derive(Default)]
pub struct SyncConfirmer {
    last_round_number: u64,
    /// The rounds whose syncs are not answered yet, by number.
    rounds: BTreeMap<u64, SyncConfirmRound>,
    /// The links on which an answer is late.
    late_links: BTreeSet<LinkId>,
    /// The voters of the last complete round. Only a deliberate bug for tests (`mutants`) reads this.
    previous_round_voters: Vec<Voter>,
    pub completed_round_count: u64,
}

/// The confirmation of one sync by a majority of the voters.
struct SyncConfirmRound {
    /// The sync, in the form in which it would go to the followed node.
    request: RequestEnvelope,
    stage: SyncRoundStage,
    /// The links that have not answered in this round yet.
    awaited_links: Vec<LinkId>,
    confirmed_by: Vec<Voter>,
    master_position: Option<MasterPosition>,
}

#[derive(Clone, Copy, PartialEq)]
enum SyncRoundStage {
    /// The sync goes to the followed node at this time, in microseconds of the monotonic clock.
    Asking {
        forward_at_us: u64,
    },
    /// The sync has gone to the followed node.
    Forwarded,
    Complete,
}

impl SyncConfirmRound {
    /// The master's position, if a majority of its voters has confirmed its epoch.
    fn confirmed_position(&self) -> Option<Seq> {
        let position = self.master_position.as_ref()?;
        let count =
            position.voters.iter().filter(|voter| self.confirmed_by.contains(voter)).count();
        let is_enough = count >= position.majority as usize || mutant!(ProxyTakesMinority);
        is_enough.then_some(Seq(position.committed_seq))
    }

    fn timeout_due_us(&self) -> Option<u64> {
        let SyncRoundStage::Asking { forward_at_us } = self.stage else { return None };
        Some(forward_at_us)
    }

    fn stop_waiting_for(&mut self, link: LinkId) {
        self.awaited_links.retain(|other| *other != link);
        if self.awaited_links.is_empty() && matches!(self.stage, SyncRoundStage::Asking { .. }) {
            self.stage = SyncRoundStage::Asking { forward_at_us: 0 };
        }
    }
}

impl SyncConfirmer {
    /// Begins a round for a sync, and returns its number and the links to ask. `candidates` are in the order of
    /// preference. None: the sync must go to the followed node.
    pub fn begin(
        &mut self,
        request: &RequestEnvelope,
        mut candidates: Vec<ConfirmCandidate>,
        now: Now,
    ) -> Option<(u64, Vec<LinkId>)> {
        // The sync is being repeated.
        if let Some(round) = self.rounds.values_mut().find(|round| round.request.id == request.id) {
            round.stage = SyncRoundStage::Forwarded;
            return None;
        }
        candidates.retain(|node| !self.late_links.contains(&node.link));
        let master = candidates.first().filter(|node| node.state.is_master)?;
        let chosen = candidates.get(..master.state.majority.max(1) as usize)?;
        let longest_us = chosen.iter().map(|node| node.round_trip_us).max()?;
        let links = Vec::from_iter(chosen.iter().map(|node| node.link));
        self.last_round_number += 1;
        let forward_at_us = now.mono_us + TIMEOUT_ROUND_TRIPS * longest_us + TIMEOUT_EXTRA_US;
        let round = SyncConfirmRound {
            request: request.clone(),
            stage: SyncRoundStage::Asking { forward_at_us },
            awaited_links: links.clone(),
            confirmed_by: std::mem::take(&mut self.previous_round_voters),
            master_position: None,
        };
        self.rounds.insert(self.last_round_number, round);
        Some((self.last_round_number, links))
    }

    /// Returns the answer to the sync if this reply completes it.
    pub fn on_reply(&mut self, link: LinkId, reply: ConfirmReply) -> Option<ReplyEnvelope> {
        self.late_links.remove(&link);
        let round = self.rounds.get_mut(&reply.round);
        let round = round.filter(|round| round.awaited_links.contains(&link))?;
        round.stop_waiting_for(link);
        round.confirmed_by.extend(reply.voter);
        round.master_position = reply.master.or(round.master_position.take());
        let answer = MasterAnswer::Synced(round.confirmed_position()?);
        round.stage = SyncRoundStage::Complete;
        round.awaited_links.clear();
        if mutant!(ProxyTakesOldRound) {
            self.previous_round_voters.clone_from(&round.confirmed_by);
        }
        self.completed_round_count += 1;
        let RequestEnvelope { epoch, boot, id, .. } = round.request;
        Some(ReplyEnvelope { epoch, boot, id, answer })
    }

    pub fn on_link_closed(&mut self, link: LinkId) {
        self.late_links.remove(&link);
        self.rounds.values_mut().for_each(|round| round.stop_waiting_for(link));
    }

    /// Ends the rounds whose syncs are no longer wanted, by their request ids.
    pub fn retain_wanted_rounds(&mut self, is_wanted: impl Fn(u64) -> bool) {
        self.rounds.retain(|_, round| is_wanted(round.request.id));
    }

    /// A sync that must go to the followed node now.
    pub fn take_overdue_sync(&mut self, now: Now) -> Option<RequestEnvelope> {
        let is_overdue = |round: &&mut SyncConfirmRound| {
            round.timeout_due_us().is_some_and(|due_us| due_us <= now.mono_us)
        };
        let round = self.rounds.values_mut().find(is_overdue)?;
        round.stage = SyncRoundStage::Forwarded;
        self.late_links.extend(&round.awaited_links);
        Some(round.request.clone())
    }

    /// When `take_overdue_sync` must be called, in microseconds of the monotonic clock.
    pub fn next_timeout_us(&self) -> Option<u64> {
        self.rounds.values().filter_map(SyncConfirmRound::timeout_due_us).min()
    }

    /// Whether a round handles this request, so that the followed node has not received it and owes no answer.
    pub fn is_confirming_request(&self, id: u64) -> bool {
        let mut rounds = self.rounds.values();
        rounds.any(|round| round.request.id == id && round.stage != SyncRoundStage::Forwarded)
    }
}

/// How many rounds may be in flight at the same time, given the round trip to the master.
pub fn concurrent_rounds_max(round_trip_us: u64) -> usize {
    (round_trip_us / ROUND_INTERVAL_US_MIN).clamp(1, CONCURRENT_ROUNDS_MAX) as usize
}

#[cfg(test)]
mod tests;
