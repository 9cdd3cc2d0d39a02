//! What has not helped is tried less often: marks, automatic packs, handovers for room, and rebases on a full disk.
//!
//! The pause has a cap, since the reason for it can go away unnoticed: one small commit can orphan most of a file. Each
//! user also ends its pause when the facts have changed by a worthwhile amount, before commits would wait, and when an
//! administrator asks.

/// A pause that doubles after each fruitless try.
#[derive(Clone, Copy, Debug)]
pub struct RetryPause {
    pub first_ms: u64,
    pub max_ms: u64,
}

impl RetryPause {
    /// The pause after so many fruitless tries in a row.
    pub fn after_ms(self, fruitless_tries: u32) -> u64 {
        let Some(doublings) = fruitless_tries.checked_sub(1) else { return 0 };
        self.first_ms.saturating_mul(2u64.saturating_pow(doublings)).min(self.max_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_its_cap() {
        let pause = RetryPause { first_ms: 10, max_ms: 50 };
        assert_eq!(
            [0, 1, 2, 3, 4, u32::MAX].map(|tries| pause.after_ms(tries)),
            [0, 10, 20, 40, 50, 50]
        );
    }
}
