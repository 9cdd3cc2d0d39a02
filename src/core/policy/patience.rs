//! Gives a silent master more time during a pack that elections have interrupted before.
//!
//! Every election restarts a pack. Without this rule, a master that pauses regularly would never finish one. A master
//! whose process has exited is replaced at once in any case.

use crate::control::DecisionKind;

/// From this many interruptions on, patience has not helped, and an administrator must act.
pub const PACK_INTERRUPTIONS_ALARM_AT: usize = 4;

/// How often elections have interrupted the pack that is in progress or about to start again. `history` has the `what`
/// of each decision, oldest first.
pub fn count_pack_interruptions<'a>(history: impl DoubleEndedIterator<Item = &'a str>) -> usize {
    let has_ended =
        |kind: &DecisionKind| matches!(kind, DecisionKind::Generation | DecisionKind::PackCancel);
    let of_this_pack = history.rev().map(DecisionKind::of).take_while(|kind| !has_ended(kind));
    of_this_pack.filter(|kind| *kind == DecisionKind::PackInterrupted).count()
}

/// The least time to wait for a silent master during the pack, in milliseconds. None: the usual timeout applies.
pub fn extended_silence_limit_ms(interruptions: usize) -> Option<u64> {
    match interruptions {
        0 | 1 => None,
        2 => Some(2000),
        _ => Some(4000),
    }
}
