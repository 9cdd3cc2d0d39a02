//! Parses points in time on the command line. Each parser prints to standard error how it has understood its text.

use anyhow::{Result, bail};
use packmaster_core::admin::render::seconds;
use packmaster_core::admin::rfc3339;
use packmaster_core::parse::{TimeDirection, moment_us};
use packmaster_server::errln;
use packmaster_server::system::wall_us;

/// Microseconds since 1970-01-01 UTC. A duration counts back from now.
pub fn time_us(text: &str) -> Result<u64> {
    let now = wall_us();
    Ok(repeated(text, moment_us(text, now, TimeDirection::Past)?, now))
}

/// A point in time in the past, parsed from the command line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PastTime {
    pub time_us: u64,
    /// The time was given as a duration, and counted back from this host's clock.
    pub is_relative: bool,
}

/// Like `time_us`, for the time of an earlier state. Rejects a future time, whose state is not known yet.
pub(crate) fn past_time(text: &str) -> Result<PastTime> {
    let now = wall_us();
    let time = moment_us(text, now, TimeDirection::Past)?;
    if time > now {
        bail!(
            "{} is in the future: it is now {}, and a time without a zone counts as UTC",
            written(time),
            written(now)
        );
    }
    let is_relative = moment_us(text, now + 1, TimeDirection::Past)? != time;
    Ok(PastTime { time_us: repeated(text, time, now), is_relative })
}

/// Like `time_us`, but a duration counts forward from now. Never returns 0.
pub(crate) fn future_us(text: &str) -> Result<u64> {
    let now = wall_us();
    Ok(repeated(text, moment_us(text, now, TimeDirection::Future)?, now).max(1))
}

fn repeated(text: &str, time: u64, now: u64) -> u64 {
    let (distance, side) =
        (seconds(now.abs_diff(time) / 1000), if time > now { "from now" } else { "ago" });
    errln!("{text:?} means {}, which is {distance} {side}", written(time));
    time
}

fn written(time_us: u64) -> String {
    rfc3339(time_us.max(1)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_state_cannot_be_in_the_future() {
        assert!(past_time("0s").unwrap().is_relative);
        assert!(!past_time("2020-01-01").unwrap().is_relative);
        for text in ["2999-01-01", "in 1h"] {
            assert!(past_time(text).unwrap_err().to_string().contains("in the future"));
        }
    }
}
