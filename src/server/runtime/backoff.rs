//! Pauses between attempts.

use std::time::Duration;

/// A pause that doubles with each failure. To start again, assign the initial value.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub pause: Duration,
    pub longest: Duration,
}

impl Backoff {
    pub const fn from_millis(pause: u64, longest: u64) -> Backoff {
        Backoff { pause: Duration::from_millis(pause), longest: Duration::from_millis(longest) }
    }

    #[must_use]
    pub fn doubled(self) -> Backoff {
        Backoff { pause: (2 * self.pause).min(self.longest), ..self }
    }
}
