//! The attempts to make room that have failed since the last pack that succeeded.
//!
//! They are read from the history, so the leader, the master and the status agree on them, also after a restart. A
//! cancelled pack counts, and so does a handover for room that soon follows another one. A cancelled pack and the
//! handover right after it count as one. No other election counts.

use super::retry_pause::RetryPause;
use crate::control::{AUTOMATIC, DecisionKind, HistoryEntry, State};

/// After this many failures, commits no longer wait for the next pack.
pub const FAILED_PACKS_MAX: u32 = 3;
/// A handover for room is repeated if it follows another one within this time, which is longer than any pause.
const HANDOVER_REPEATED_WITHIN_US: u64 = 3600 * 1_000_000;
/// The code at the end of such a handover's reason. The history has no other field for it.
const ROOM_HANDOVER_CODE: &str = " (handover for room)";

/// The reason of an election that only a lack of disk space causes.
pub fn room_handover_reason(why: &str) -> String {
    format!("{why}{ROOM_HANDOVER_CODE}")
}

fn is_room_handover(entry: &HistoryEntry) -> bool {
    entry.kind() == DecisionKind::Fence
        && entry.asked_by == AUTOMATIC
        && entry.why.ends_with(ROOM_HANDOVER_CODE)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailedPacks {
    pub count: u32,
    /// The newest failure: its number in the history, and its time.
    pub last_number: u64,
    pub last_wall_us: u64,
    pub is_last_a_handover: bool,
}

impl FailedPacks {
    pub fn of(state: &State) -> FailedPacks {
        FailedPacks::in_history(state.history())
    }

    fn in_history<'a>(history: impl Iterator<Item = &'a HistoryEntry>) -> FailedPacks {
        let mut failed = FailedPacks::default();
        let mut last_handover_us = None;
        let mut last_kind = None;
        for entry in history {
            let kind = entry.kind();
            let follows_cancel = last_kind.replace(kind) == Some(DecisionKind::PackCancel);
            let is_repeated_handover = is_room_handover(entry)
                && last_handover_us.replace(entry.wall_us).is_some_and(|last_us| {
                    entry.wall_us.abs_diff(last_us) < HANDOVER_REPEATED_WITHIN_US
                })
                && !mutant!(RoomHandoverNotCounted);
            if kind == DecisionKind::Generation {
                failed = FailedPacks::default();
                last_handover_us = None;
            } else if kind == DecisionKind::PackCancel || is_repeated_handover {
                let is_same_failure = is_repeated_handover && follows_cancel;
                failed = FailedPacks {
                    count: failed.count + u32::from(!is_same_failure),
                    last_number: entry.number,
                    last_wall_us: entry.wall_us,
                    is_last_a_handover: is_repeated_handover,
                };
            }
        }
        failed
    }

    pub fn is_next_pack_awaited(&self) -> bool {
        self.count < FAILED_PACKS_MAX
    }

    /// The pause before the next pack or handover that disk space calls for. `Timing::pack_failed_ms` is its cap.
    pub fn pause_for_space_ms(&self, pack_failed_ms: u64) -> u64 {
        let count = if !mutant!(PackPauseNeverGrows) { self.count } else { self.count.min(1) };
        RetryPause { first_ms: pack_failed_ms / 64, max_ms: pack_failed_ms }.after_ms(count)
    }

    /// The pause before any other automatic pack, which can wait longer.
    pub fn pause_for_garbage_ms(&self, pack_failed_ms: u64) -> u64 {
        RetryPause { first_ms: pack_failed_ms, max_ms: pack_failed_ms.saturating_mul(24) }
            .after_ms(self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::DecisionKind::{Fence, Generation, PackCancel, PackInterrupted};
    use super::*;

    fn entry(kind: DecisionKind, asked_by: &str, why: &str, minute: u64) -> HistoryEntry {
        HistoryEntry {
            number: minute,
            wall_us: minute * 60_000_000,
            epoch: Default::default(),
            kind_name: kind.name().to_owned(),
            why: why.to_owned(),
            asked_by: asked_by.to_owned(),
            node: None,
            clients_waited_us: 0,
            raft_index: 0,
        }
    }

    #[test]
    fn only_cancelled_packs_and_repeated_handovers_for_room_count() {
        let for_room = room_handover_reason("n1 is full");
        let entries_and_counts = [
            (entry(Fence, AUTOMATIC, &for_room, 1), 0),
            (entry(Fence, "ann", &for_room, 2), 0),
            (entry(Fence, AUTOMATIC, "n1 is shutting down", 3), 0),
            (entry(PackInterrupted, AUTOMATIC, "", 4), 0),
            (entry(Fence, AUTOMATIC, &for_room, 5), 1),
            (entry(Fence, AUTOMATIC, &for_room, 65), 1),
            (entry(PackCancel, AUTOMATIC, "", 66), 2),
            (entry(Fence, AUTOMATIC, &for_room, 67), 2),
            (entry(Fence, AUTOMATIC, &for_room, 68), 3),
            (entry(Generation, AUTOMATIC, "", 69), 0),
            (entry(Fence, AUTOMATIC, &for_room, 70), 0),
        ];
        let mut history = Vec::new();
        for (entry, count) in entries_and_counts {
            history.push(entry);
            assert_eq!(
                FailedPacks::in_history(history.iter()).count,
                count,
                "{:?}",
                history.last()
            );
        }
    }
}
