//! Keeps the time in which others wait for long turns to a fifth, and decides who may use it.
//!
//! Others may wait for a sixth of the time, and 2 s in advance: 12 s in any minute, besides the turn that has begun
//! last. Nobody waits for the share: an attempt that it does not admit has no turn.
//!
//! The share goes first to whoever has starved longest:
//!
//! * A client gets the whole advance only when it has starved for `STARVING_MS`, and before that a part in proportion.
//!   So fast rivals leave most of it to slow jobs.
//! * The longest starving of the clients that were declined has a *claim*. No later one may use up the share before it.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::delays::STARVING_MS;
use crate::durus::oids::SessionKey;
use crate::types::Now;

const TIME_TO_TURN_RATIO: u64 = 6;
const ADVANCE_US: u64 = 2_000_000;
/// A claim lasts as long as its client has starved, since that includes a whole attempt. These are the limits.
const CLAIM_US: Range<u64> = 1_000_000..30_000_000;

/// All times are microseconds of the monotonic clock.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct TurnShare {
    /// When the time that turns have taken will have been earned.
    earned_at_us: u64,
    counted_until_us: u64,
    /// The time that counts of the turns that were awaited at `counted_until_us`.
    awaited_us: Range<u64>,
    /// With the time at which it lapses.
    claim: Option<(Starver, u64)>,
}

/// A client that wants a part of the share.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Starver {
    pub session: SessionKey,
    pub since_us: u64,
}

impl Starver {
    fn starved_us(self, now: Now) -> u64 {
        now.mono_us.saturating_sub(self.since_us)
    }

    fn advance_us(self, now: Now) -> u64 {
        let starved_ms = (self.starved_us(now) / 1000).min(STARVING_MS);
        if !mutant!(AdvanceToAnyone) { ADVANCE_US * starved_ms / STARVING_MS } else { ADVANCE_US }
    }
}

impl TurnShare {
    /// Counts the time since the last call. To be called whenever a wait for a turn has begun or ended.
    pub fn count(&mut self, awaited_us: Range<u64>, now: Now) {
        let Range { start, end } = std::mem::replace(&mut self.awaited_us, awaited_us);
        let taken_us = now.mono_us.min(end).saturating_sub(self.counted_until_us.max(start));
        self.earned_at_us =
            self.earned_at_us.max(self.counted_until_us) + TIME_TO_TURN_RATIO * taken_us;
        self.counted_until_us = now.mono_us;
        self.claim.take_if(|(_, lapses_us)| *lapses_us <= now.mono_us);
    }

    /// Whether a turn of this length may begin.
    pub fn admits(&self, starver: Starver, turn_ms: u64, now: Now) -> bool {
        let used_us = self.earned_at_us.saturating_sub(now.mono_us) / TIME_TO_TURN_RATIO;
        let leaves_enough = |first: Starver| used_us + turn_ms * 1000 <= first.advance_us(now);
        used_us <= starver.advance_us(now)
            && self.claimant_before(starver).is_none_or(leaves_enough)
            || mutant!(TurnsUnlimited)
    }

    /// Records the answer to a request for an attempt turn. A claim outlasts its client's first, short turns.
    pub fn on_answered(&mut self, starver: Starver, is_declined: bool, now: Now) {
        let may_claim = is_declined && self.claimant_before(starver).is_none();
        if (may_claim || self.claimant() == Some(starver.session)) && !mutant!(ShareToFirstComer) {
            let lasts_us = (CLAIM_US.start + starver.starved_us(now)).min(CLAIM_US.end);
            self.claim = Some((starver, now.mono_us + lasts_us));
        }
    }

    pub fn claimant(&self) -> Option<SessionKey> {
        self.claim.map(|(starver, _)| starver.session)
    }

    pub fn end_claim(&mut self) {
        self.claim = None;
    }

    fn claimant_before(&self, starver: Starver) -> Option<Starver> {
        let (first, _) = self.claim?;
        (first.session != starver.session && first.since_us < starver.since_us).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durus::SessionHost;
    use crate::types::NodeId;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_us: 0 }
    }

    fn starver(conn_number: u64, since_ms: u64) -> Starver {
        let session = SessionKey { host: SessionHost::Node(NodeId(1)), conn_number };
        Starver { session, since_us: since_ms * 1000 }
    }

    #[test]
    fn turns_of_any_length_take_at_most_a_fifth_of_any_minute_besides_one() {
        for turn_ms in [30, 700, 3000, 10_000, 30_000] {
            let mut share = TurnShare::default();
            let mut ends_us = 0;
            let is_taken = Vec::from_iter((0..30_000).map(|step| {
                let now = at(step * 10);
                share.count(0..ends_us, now);
                if now.mono_us >= ends_us && share.admits(starver(1, 0), turn_ms, now) {
                    ends_us = now.mono_us + turn_ms * 1000;
                    share.count(0..ends_us, now);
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

    /// Others have waited for 1.2 s when the time is 10 s. One second of the advance is used then.
    fn half_used() -> TurnShare {
        let mut share = TurnShare::default();
        share.count(0..10_000_000, at(8800));
        share.count(0..0, at(10_000));
        share
    }

    #[test]
    fn a_client_gets_the_advance_in_proportion_to_how_long_it_has_starved() {
        let admits = |since_ms| half_used().admits(starver(1, since_ms), 30, at(10_000));
        assert_eq!([9751, 9750, 0].map(admits), [false, true, true]);
    }

    #[test]
    fn later_clients_leave_the_share_to_a_claim_until_it_lapses() {
        let (mut share, now) = (half_used(), at(10_000));
        share.on_answered(starver(1, 5000), false, now);
        assert!(share.admits(starver(2, 6000), 9000, now), "only a declined client has a claim");
        share.on_answered(starver(1, 5000), true, now);
        share.on_answered(starver(2, 6000), true, now);
        assert_eq!([1000, 1001].map(|ms| share.admits(starver(2, 6000), ms, now)), [true, false]);
        assert!(
            share.admits(starver(1, 5000), 9000, now) && share.admits(starver(3, 0), 9000, now)
        );
        for (ms, is_admitted) in [(15_999, false), (16_000, true)] {
            share.count(0..0, at(ms));
            assert_eq!(share.admits(starver(2, 6000), 9000, at(ms)), is_admitted);
        }
    }
}
