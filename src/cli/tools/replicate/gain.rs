//! Says when a follower, or its archive, is slower than the source's clients.
//!
//! Each round copies what was there when it began, so the clients' rate is known only when the round has ended. If they
//! have added more than a long round has copied, the next round takes longer still.

use std::time::{Duration, Instant};

use packmaster_core::gain::Shortfall;
use packmaster_server::errln;

/// A shorter round may have met a burst.
const LONG_ROUND: Duration = Duration::from_secs(15);

/// Bytes that were copied or added, and the time that this took.
#[derive(Clone, Copy)]
pub(super) struct Advance {
    pub bytes: u64,
    pub took: Duration,
}

impl Advance {
    fn bytes_per_s(self) -> u64 {
        (self.bytes as f64 / self.took.as_secs_f64()) as u64
    }
}

/// What to say after a round. None if it was short, or has gained.
pub(super) fn falling_behind_text(copied: Advance, added: Advance) -> Option<String> {
    let shortfall = Shortfall {
        own_bytes_per_s: copied.bytes_per_s(),
        clients_bytes_per_s: added.bytes_per_s(),
        gap_bytes: added.bytes,
    };
    let is_slower = shortfall.own_bytes_per_s < shortfall.clients_bytes_per_s;
    (copied.took >= LONG_ROUND && copied.bytes > 0 && is_slower).then(|| {
        let rates = shortfall.rates_text();
        format!("is falling behind: {rates}. It catches up when they write less, or with a faster disk or network")
    })
}

/// The progress of a round, as the replica reports it.
#[derive(Clone, Copy)]
struct Round {
    source_bytes: u64,
    began: Instant,
    first_offset: u64,
    copied: Advance,
}

/// Finds the rounds in a replica's reports of progress: each round has another length of the source.
#[derive(Default)]
struct RoundWatch(Option<Round>);

impl RoundWatch {
    fn on_progress(&mut self, offset: u64, source_bytes: u64, now: Instant) -> Option<String> {
        let ended = self.0.take_if(|round| round.source_bytes != source_bytes);
        let copied = Advance { bytes: 0, took: Duration::ZERO };
        let round =
            self.0.get_or_insert(Round { source_bytes, began: now, first_offset: offset, copied });
        round.copied =
            Advance { bytes: offset.saturating_sub(round.first_offset), took: now - round.began };
        let ended = ended?;
        let bytes = source_bytes.saturating_sub(ended.source_bytes);
        falling_behind_text(ended.copied, Advance { bytes, took: now - ended.began })
    }
}

/// A follower's callback for progress.
pub(super) fn warn_if_falling_behind() -> Box<dyn FnMut(u64, u64) + Send> {
    let mut watch = RoundWatch::default();
    Box::new(move |offset, source_bytes| {
        if let Some(text) = watch.on_progress(offset, source_bytes, Instant::now()) {
            errln!("packmaster replicate: the replica {text}");
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is said when the next round begins, after a round that has copied 100 bytes in each second.
    fn said_after(round_s: u64, pause_s: u64, added_bytes: u64) -> Option<String> {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut watch = RoundWatch::default();
        let end = 100 * round_s;
        assert!((0..=round_s).all(|s| watch.on_progress(100 * s, end, at(s)).is_none()));
        watch.on_progress(end, end + added_bytes, at(round_s + pause_s))
    }

    #[test]
    fn a_long_round_that_has_not_gained_names_both_rates() {
        let text = said_after(20, 0, 6000).unwrap();
        assert!(text.contains("it advances by 100 B/s, and clients write 300 B/s"), "{text}");
        assert_eq!(said_after(20, 0, 1900), None, "it gains");
        assert_eq!(said_after(2, 0, 6000), None, "a burst");
        assert_eq!(said_after(0, 60, 6000), None, "the source was idle");
        assert_eq!(said_after(20, 100, 6000), None, "the source was lost");
    }
}
