//! Measures on the master how long others wait for each turn, for the status, `ctl top` and the metrics. No decision
//! depends on it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::request::TurnKind;
use crate::types::Now;

/// A running turn for which commits or other turns wait.
#[derive(Serialize, Deserialize)]
pub struct AwaitedTurn {
    pub(super) client_name: Arc<str>,
    pub(super) kind: TurnKind,
    pub(super) waiter_count: u64,
    pub(super) awaited_since: Now,
}

/// The waits for one turn between two measurements.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct TurnWait {
    /// The client that has the turn.
    pub client_name: Arc<str>,
    pub kind: TurnKind,
    /// The sum over all that have waited.
    pub added_us: u64,
    /// For how long the first of them has waited so far.
    pub longest_us: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub struct TurnWaitMeter {
    awaited_turns: Vec<AwaitedTurn>,
    measured_at: Now,
}

impl TurnWaitMeter {
    /// Returns the waits since the last call. `awaited_turns` are those for which others wait from now on.
    pub fn measure(&mut self, awaited_turns: Vec<AwaitedTurn>, now: Now) -> Vec<TurnWait> {
        let before = std::mem::replace(self, TurnWaitMeter { awaited_turns, measured_at: now });
        if before.awaited_turns.is_empty() {
            return Vec::new();
        }
        let elapsed_us = now.mono_us.saturating_sub(before.measured_at.mono_us);
        let wait = |turn: AwaitedTurn| TurnWait {
            client_name: turn.client_name,
            kind: turn.kind,
            added_us: turn.waiter_count * elapsed_us,
            longest_us: now.mono_us.saturating_sub(turn.awaited_since.mono_us),
        };
        before.awaited_turns.into_iter().map(wait).filter(|wait| wait.added_us > 0).collect()
    }
}
