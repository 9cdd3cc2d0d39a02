//! The moments at which an idle process sends its pulses.
//!
//! At these moments, the wall time is a multiple of the interval. So one wake-up serves all links of a process, and
//! the pulses of all peers arrive together if their clocks agree. A wrong clock only costs wake-ups.

use std::time::Duration;

use packmaster_core::delays::{BUSY_PULSE_EVERY_MS, PULSE_EVERY_MS};

/// The time from `wall_us` until the next pulse.
pub(crate) fn until_next_pulse(wall_us: u64) -> Duration {
    let every_us = PULSE_EVERY_MS * 1000;
    Duration::from_micros((every_us - wall_us % every_us).max(BUSY_PULSE_EVERY_MS * 1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_that_begin_at_any_time_are_in_step_after_two_pulses_and_never_late() {
        for mut wall_ms in 1000..1100 {
            for _ in 0..2 {
                let pause_ms = until_next_pulse(wall_ms * 1000).as_millis() as u64;
                assert!((BUSY_PULSE_EVERY_MS..=PULSE_EVERY_MS).contains(&pause_ms));
                wall_ms += pause_ms;
            }
            assert_eq!(wall_ms % PULSE_EVERY_MS, 0);
        }
    }
}
