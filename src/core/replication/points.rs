//! Finds the newest common point of two files.
//!
//! The node that lacks data, or has other data, sends ends of its own transactions, newest first: the last few, and
//! then by halving the distance down to its seal. The other node compares each with its own file. Between the newest
//! match and the oldest mismatch above it, more points are compared, until the two are neighbours. A few messages are
//! enough for any length of history.

use crate::types::{Seq, Tip};

pub const POINTS_PER_MESSAGE_MAX: usize = 32;
/// The ends of this many of the newest transactions are all sent. Older ones are only sampled.
const UNSAMPLED_NEWEST_SEQS: u64 = 8;

/// The seqs to send first, newest first, for a file that reaches from `seal` to `tip`.
pub fn coarse_sample_seqs(seal: Seq, tip: Seq) -> Vec<Seq> {
    let mut seqs = Vec::new();
    let mut at = tip.0;
    let mut stride = 1;
    while at > seal.0 && seqs.len() + 1 < POINTS_PER_MESSAGE_MAX {
        seqs.push(Seq(at));
        if tip.0 - at >= UNSAMPLED_NEWEST_SEQS {
            stride *= 2;
        }
        at = at.saturating_sub(stride);
    }
    seqs.push(seal);
    seqs
}

/// The seqs to send between a match and the mismatch above it, newest first. The mismatch itself is the first, and the
/// match the last. The other node checks each message on its own: if all points between them match, it needs the
/// mismatch to say where to cut.
pub fn sample_seqs_between(matched: Seq, mismatch: Seq) -> Vec<Seq> {
    let between = mismatch.0.saturating_sub(matched.0 + 1);
    let count = between.min(POINTS_PER_MESSAGE_MAX as u64 - 2);
    let mut seqs = vec![mismatch];
    seqs.extend((1..=count).rev().map(|i| Seq(matched.0 + (i * between).div_ceil(count))));
    seqs.push(matched);
    seqs
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewestMatchingPoint {
    pub point: Tip,
    /// The oldest point above `point` that was sent and did not match.
    pub oldest_mismatch: Option<Tip>,
}

/// Returns the first of `points`, which are ordered newest first, that is in the file; `None` if none is.
pub fn find_newest_common_point<E>(
    points: &[Tip],
    mut is_mine: impl FnMut(&Tip) -> Result<bool, E>,
) -> Result<Option<NewestMatchingPoint>, E> {
    let mut oldest_mismatch = None;
    for point in points {
        if is_mine(point)? {
            return Ok(Some(NewestMatchingPoint { point: *point, oldest_mismatch }));
        }
        oldest_mismatch = Some(*point);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Chain, Epoch};

    fn point(seq: Seq, fork: u64) -> Tip {
        let history = if seq.0 > fork { 1 } else { 0 };
        Tip { epoch: Epoch(1), seq, offset: 100 + seq.0, chain: Chain([history; 20]) }
    }

    /// Two histories separate after `fork`. Counts the messages until exactly this is found.
    fn rounds_to_find(seal: u64, tip: u64, fork: u64) -> (Seq, u32) {
        let mut shown = coarse_sample_seqs(Seq(seal), Seq(tip));
        for round in 1.. {
            let points: Vec<Tip> = shown.iter().map(|seq| point(*seq, fork)).collect();
            assert!(
                points.len() <= POINTS_PER_MESSAGE_MAX && points.is_sorted_by(|a, b| a.seq > b.seq)
            );
            let found =
                find_newest_common_point(&points, |tip| Ok::<_, ()>(tip.chain == Chain::ZERO));
            let found = found.unwrap().expect("the seal is common");
            let mismatch = found.oldest_mismatch.map_or(Seq(tip + 1), |tip| tip.seq);
            if mismatch == found.point.seq.next() {
                return (found.point.seq, round);
            }
            let mismatch = found
                .oldest_mismatch
                .expect("the tip was shown, and something above the match")
                .seq;
            shown = sample_seqs_between(found.point.seq, mismatch);
        }
        unreachable!()
    }

    #[test]
    fn every_fork_of_a_short_history_is_found_exactly() {
        for tip in 5..120 {
            for fork in 5..=tip {
                assert_eq!(rounds_to_find(5, tip, fork).0, Seq(fork), "tip {tip} fork {fork}");
            }
        }
    }

    #[test]
    fn a_fork_in_a_long_history_takes_few_messages() {
        for fork in [7, 8, 1_000, 123_456, 9_999_990, 9_999_999, 10_000_000] {
            let (found, rounds) = rounds_to_find(7, 10_000_000, fork);
            assert_eq!(found, Seq(fork));
            assert!(rounds <= 7, "{rounds} rounds for a fork at {fork}");
        }
    }
}
