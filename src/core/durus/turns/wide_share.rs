//! Keeps wide turns, which also delay clients that are no rivals, to a fifth of the time.
//!
//! Only the time counts in which another client waits for a wide turn. That may be a sixth of the time, and 2 s in
//! advance: 12 s in any minute, besides the turn that has begun last. So a single job gets the short turns with which
//! it begins. Nobody waits for the share: while it is used up, attempts have no wide turn.

use serde::{Deserialize, Serialize};

use crate::types::Now;

const TIME_TO_TURN_RATIO: u64 = 6;
const ADVANCE_US: u64 = 2_000_000;

/// All times are microseconds of the monotonic clock.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct WideTurnShare {
    /// When the time that wide turns have taken will have been earned.
    earned_at_us: u64,
    counted_until_us: u64,
    /// When the last of the wide turns expires that were awaited at `counted_until_us`.
    running_until_us: u64,
}

impl WideTurnShare {
    /// Counts the time since the last call. To be called whenever a wait for a wide turn has begun or ended.
    pub fn count(&mut self, running_until_us: Option<u64>, now: Now) {
        let taken_us = now.mono_us.min(self.running_until_us).saturating_sub(self.counted_until_us);
        self.earned_at_us =
            self.earned_at_us.max(self.counted_until_us) + TIME_TO_TURN_RATIO * taken_us;
        self.counted_until_us = now.mono_us;
        self.running_until_us = running_until_us.unwrap_or(0);
    }

    pub fn is_used_up(&self, now: Now) -> bool {
        self.earned_at_us > now.mono_us + TIME_TO_TURN_RATIO * ADVANCE_US
            && !mutant!(WideTurnsUnlimited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_of_any_length_take_at_most_a_fifth_of_any_minute_besides_one() {
        for turn_ms in [30, 700, 3000, 10_000, 30_000] {
            let mut share = WideTurnShare::default();
            let mut ends_us = 0;
            let is_taken = Vec::from_iter((0..30_000).map(|step| {
                let now = Now { mono_us: step * 10_000, wall_us: 0 };
                share.count(Some(ends_us), now);
                if now.mono_us >= ends_us && !share.is_used_up(now) {
                    ends_us = now.mono_us + turn_ms * 1000;
                    share.count(Some(ends_us), now);
                }
                u64::from(now.mono_us < ends_us)
            }));
            let taken_ms =
                is_taken.windows(6000).step_by(100).map(|minute| 10 * minute.iter().sum::<u64>());
            let most_ms = taken_ms.max().unwrap();
            assert!(
                (10_000..=12_000 + turn_ms).contains(&most_ms),
                "{most_ms} ms in turns of {turn_ms} ms"
            );
        }
    }
}
