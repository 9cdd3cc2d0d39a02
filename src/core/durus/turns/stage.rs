//! Owns the turns of the sessions, as `sessions::stage` owns their waits. Only `TurnOwners::change_stage` changes one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::request::TurnKind;
use crate::durus::sessions::stage::set_member;
use crate::types::{ConnId, Now};

/// What one session has asked for, until its turn ends.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(in crate::durus) struct TurnStage {
    /// The last request. An attempt turn continues after a request for a commit turn.
    request: Option<RequestedTurn>,
    is_answered: bool,
    /// The session has got an attempt turn, and is not overtaken.
    holds_attempt: bool,
    /// The master extends the turn if it is told how the data arrives.
    reports_transfer: bool,
    last_report_at: Option<Now>,
    /// When the session has asked for a turn whose loss would cost its client much work.
    costly_since_us: Option<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::durus) struct RequestedTurn {
    pub request_id: u64,
    pub kind: TurnKind,
    /// Set for a transfer and for a long attempt turn.
    pub costly_since_us: Option<u64>,
}

pub(in crate::durus) enum TurnEvent {
    Requested(RequestedTurn),
    Answered {
        reports_transfer: bool,
    },
    TransferReported(Now),
    AttemptBegun,
    Overtaken,
    /// The master ends the turn when it gets the commit. Until then, its loss would still be costly.
    CommitSent,
    Ended,
}

impl TurnStage {
    pub fn request(&self) -> Option<RequestedTurn> {
        self.request
    }

    pub fn reports_transfer(&self) -> bool {
        self.reports_transfer
    }

    pub(super) fn last_report_at(&self) -> Option<Now> {
        self.last_report_at
    }

    pub fn awaits_answer(&self) -> bool {
        self.request.is_some() && !self.is_answered
    }
}

/// The sessions that have a turn or ask for one.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(in crate::durus) struct TurnOwners {
    by_unanswered_request_id: BTreeMap<u64, ConnId>,
    attempt_holders: BTreeSet<ConnId>,
    costly_turns: BTreeSet<(u64, ConnId)>,
}

impl TurnOwners {
    pub(super) fn change_stage(&mut self, conn: ConnId, stage: &mut TurnStage, event: TurnEvent) {
        if let Some(turn) = stage.request {
            self.by_unanswered_request_id.remove(&turn.request_id);
        }
        if let Some(since_us) = stage.costly_since_us {
            self.costly_turns.remove(&(since_us, conn));
        }
        *stage = match event {
            TurnEvent::Requested(turn) => TurnStage {
                request: Some(turn),
                holds_attempt: stage.holds_attempt,
                costly_since_us: turn.costly_since_us.or(stage.costly_since_us),
                ..TurnStage::default()
            },
            TurnEvent::Answered { reports_transfer } => {
                TurnStage { is_answered: true, reports_transfer, ..*stage }
            }
            TurnEvent::TransferReported(at) => TurnStage { last_report_at: Some(at), ..*stage },
            TurnEvent::AttemptBegun => TurnStage { holds_attempt: true, ..*stage },
            TurnEvent::Overtaken => TurnStage { holds_attempt: false, ..*stage },
            TurnEvent::CommitSent => {
                TurnStage { costly_since_us: stage.costly_since_us, ..TurnStage::default() }
            }
            TurnEvent::Ended => TurnStage::default(),
        };
        self.list(conn, stage);
    }

    fn list(&mut self, conn: ConnId, stage: &TurnStage) {
        if let Some(turn) = stage.request.filter(|_| stage.awaits_answer()) {
            self.by_unanswered_request_id.insert(turn.request_id, conn);
        }
        self.costly_turns.extend(stage.costly_since_us.map(|since_us| (since_us, conn)));
        set_member(&mut self.attempt_holders, conn, stage.holds_attempt);
    }

    pub fn session_of_request(&self, id: u64) -> Option<ConnId> {
        self.by_unanswered_request_id.get(&id).copied()
    }

    pub(super) fn newest_costly_turn_us(&self) -> Option<u64> {
        self.costly_turns.last().map(|(since_us, _)| *since_us)
    }

    pub(super) fn attempt_holders(&self) -> impl Iterator<Item = ConnId> {
        self.attempt_holders.iter().copied()
    }

    pub fn check_invariants<'a>(&self, stages: impl Iterator<Item = (ConnId, &'a TurnStage)>) {
        let mut expected = TurnOwners::default();
        for (conn, stage) in stages {
            invariant!(!stage.holds_attempt || stage.request.is_some(), "a turn was asked for");
            expected.list(conn, stage);
        }
        invariant!(*self == expected, "the owners of turns are the sessions that have asked");
    }
}
