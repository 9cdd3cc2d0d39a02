//! Waits for a condition, with one limit for all tests.
//!
//! The limit only turns a hang into a failure. It is no measure of speed, so it is long enough for a machine that is
//! busy with other work. A test has a limit of its own only if the time is its subject.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a test waits for a condition, an answer or a child process.
pub const LIMIT: Duration = Duration::from_secs(120);
/// The limit for work that takes a good part of `LIMIT` even on a quiet machine, or that has the lowest priority.
pub const LONG_LIMIT: Duration = Duration::from_secs(1800);

/// The pause between two looks grows in a long wait, since a look may cost a process.
const PAUSE_MIN: Duration = Duration::from_millis(30);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Calls `look` until it finds something. Panics after `LIMIT`.
#[track_caller]
pub fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    let Some(found) = within(LIMIT, look) else { panic!("waited {LIMIT:?} for {what}") };
    found
}

/// Like `until`, for a look that says what it has seen instead. The panic shows the last error.
#[track_caller]
pub fn until_ok<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    until_ok_within(what, LIMIT, look)
}

/// Like `until_ok`, for work that takes long.
#[track_caller]
pub fn until_ok_within<T>(
    what: &str,
    limit: Duration,
    look: impl FnMut() -> Result<T, String>,
) -> T {
    expect_found(what, limit, repeat(limit, growing_pause, look))
}

/// Like `until_ok` with a fixed pause between two looks, for a state that passes quickly.
#[track_caller]
pub fn until_ok_every<T>(
    pause: Duration,
    what: &str,
    look: impl FnMut() -> Result<T, String>,
) -> T {
    expect_found(what, LIMIT, repeat(LIMIT, |_| pause, look))
}

/// Calls `look` until it finds something. `None` if it has found nothing after `limit`.
pub fn within<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    repeat(limit, growing_pause, || look().ok_or(())).ok()
}

fn repeat<T, E>(
    limit: Duration,
    pause_after: impl Fn(Duration) -> Duration,
    mut look: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        let seen = look();
        if seen.is_ok() || began.elapsed() >= limit {
            return seen;
        }
        sleep(pause_after(began.elapsed()));
    }
}

fn growing_pause(waited: Duration) -> Duration {
    (waited / 8).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[track_caller]
fn expect_found<T>(what: &str, limit: Duration, seen: Result<T, String>) -> T {
    match seen {
        Ok(found) => found,
        Err(last) => panic!("waited {limit:?} for {what}: {last}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_with_the_first_find_or_at_its_limit() {
        let mut looks = [None, None, Some(3), Some(4)].into_iter();
        assert_eq!(until("a number", || looks.next().flatten()), 3);
        assert_eq!(within(PAUSE_MIN, || None::<u8>), None);
    }
}
