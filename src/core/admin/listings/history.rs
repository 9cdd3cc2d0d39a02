//! The history of decisions: when, what, why, who asked for it, and how long clients waited.

use serde::{Deserialize, Serialize};

use crate::admin::rfc3339;
use crate::control::{DecisionKind, HistoryEntry, State};

/// `ctl history --output json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct History {
    /// Version of this layout: 1.
    pub version: u32,
    /// The cluster's name.
    pub cluster: String,
    /// Oldest first.
    pub decisions: Vec<Decision>,
}

/// One entry of the history, in the output of `ctl history`. Made from the entry in the replicated state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Decision {
    /// Counts from 1. Numbers are never reused.
    pub number: u64,
    /// When the decision was made, in RFC 3339.
    pub time: Option<String>,
    /// The epoch in which the decision was made, or that it began.
    pub epoch: u64,
    /// The kind of decision: "fence", "elect", "opened", "pack start", ...
    pub what: String,
    /// The reason, for people.
    pub why: String,
    /// `automatic`, or the person who asked.
    pub asked_by: String,
    /// The node that it concerns.
    pub node: Option<String>,
    /// For `opened`: the time from the old master's last heartbeat until the new master opened.
    pub clients_waited_ms: Option<f64>,
    /// Raft index of the command; `null` if an older version recorded it. For `pack start` it identifies the pack.
    #[serde(default)]
    pub raft_index: Option<u64>,
}

impl Decision {
    /// What the decision is about.
    pub fn kind(&self) -> DecisionKind {
        DecisionKind::of(&self.what)
    }

    /// A new master has opened.
    pub fn is_opened(&self) -> bool {
        self.kind() == DecisionKind::Opened
    }

    /// A pack was cancelled.
    pub fn is_pack_cancel(&self) -> bool {
        matches!(self.kind(), DecisionKind::PackCancel | DecisionKind::RestoreCancelled)
    }
}

/// The history does not have the decision that was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecisionNotFoundError {
    /// The number is outside the range that the state keeps.
    #[error(
        "decision {number} is not in the history: `packmaster ctl history` shows {first} to {last}"
    )]
    NotKept {
        /// The decision that was asked for.
        number: u64,
        /// The oldest one that is kept.
        first: u64,
        /// The newest one.
        last: u64,
    },
    /// The history is empty.
    #[error("there is no decision {0}: nothing was decided yet")]
    NoneYet(u64),
}

/// All decisions that are kept. With a `number` other than 0, all decisions of that decision's epoch.
pub fn history(
    cluster: &str,
    state: &State,
    number: u64,
) -> Result<History, DecisionNotFoundError> {
    let kept = Vec::from_iter(state.history());
    let epoch = kept.iter().find(|decision| decision.number == number).map(|found| found.epoch);
    if number != 0 && epoch.is_none() {
        return Err(decision_not_found(&kept, number));
    }
    let selected = kept.iter().filter(|decision| number == 0 || Some(decision.epoch) == epoch);
    let decisions = selected.map(|decision| decision_for_output(state, decision)).collect();
    Ok(History { version: 1, cluster: cluster.to_owned(), decisions })
}

fn decision_not_found(kept: &[&HistoryEntry], number: u64) -> DecisionNotFoundError {
    match (kept.first(), kept.last()) {
        (Some(first), Some(last)) => {
            DecisionNotFoundError::NotKept { number, first: first.number, last: last.number }
        }
        _ => DecisionNotFoundError::NoneYet(number),
    }
}

/// Begins the `NoteHook` of an undo. A Raft command of its own would raise the level of the log, and so bar the way
/// back to the previous release.
pub const UNDO_NOTE: &str = "undo: ";

fn decision_for_output(state: &State, decision: &HistoryEntry) -> Decision {
    let name = |id| state.member(id).map_or_else(|| id.to_string(), |member| member.name.clone());
    let waited_us = Some(decision.clients_waited_us).filter(|&waited| waited != 0);
    let undone =
        decision.why.strip_prefix(UNDO_NOTE).filter(|_| decision.kind() == DecisionKind::Hook);
    Decision {
        number: decision.number,
        time: rfc3339(decision.wall_us),
        epoch: decision.epoch.0,
        what: undone.map_or(&*decision.kind_name, |_| DecisionKind::Undo.name()).to_owned(),
        why: undone.unwrap_or(&decision.why).to_owned(),
        asked_by: decision.asked_by.clone(),
        node: decision.node.map(name),
        clients_waited_ms: waited_us.map(|waited| waited as f64 / 1000.0),
        raft_index: Some(decision.raft_index).filter(|index| *index != 0),
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::control::{self, ControlState, Member};

    use super::*;

    fn state() -> State {
        let decision = |number, epoch, what: &str, node, waited| control::Decision {
            number,
            epoch,
            node,
            what: what.into(),
            why: "because".into(),
            asked_by: "automatic".into(),
            index: 0,
            wall_us: 1_700_000_000_000_000,
            clients_waited_us: waited,
        };
        crate::admin::testing::sketched(ControlState {
            members: vec![Member { id: 2, name: "n2".into(), ..Default::default() }],
            history: vec![
                decision(7, 3, "fence", 0, 0),
                decision(8, 4, "elect", 2, 0),
                decision(9, 4, "opened", 2, 81_500),
                decision(10, 4, "pack cancel", 9, 0),
            ],
            ..Default::default()
        })
    }

    #[test]
    fn the_history_has_names_and_waiting_times() {
        let listing = history("c", &state(), 0).unwrap();
        assert_eq!(listing.decisions.len(), 4);
        assert_eq!(listing.decisions[0].node, None);
        assert_eq!(listing.decisions[2].node.as_deref(), Some("n2"));
        assert_eq!(listing.decisions[2].clients_waited_ms, Some(81.5));
        assert_eq!(listing.decisions[0].clients_waited_ms, None);
        assert_eq!(listing.decisions[3].node.as_deref(), Some("9"), "a member that is gone");
        assert!(listing.decisions[2].is_opened() && listing.decisions[3].is_pack_cancel());
    }

    #[test]
    fn a_number_selects_its_epoch() {
        let listing = history("c", &state(), 8).unwrap();
        let numbers: Vec<u64> = listing.decisions.iter().map(|decision| decision.number).collect();
        assert_eq!(numbers, [8, 9, 10]);
    }

    #[test]
    fn unknown_numbers_are_refused() {
        let why = history("c", &state(), 3).unwrap_err().to_string();
        assert!(why.contains("shows 7 to 10"), "{why}");
        let why = history("c", &State::default(), 1).unwrap_err().to_string();
        assert!(why.contains("nothing was decided"), "{why}");
    }
}
