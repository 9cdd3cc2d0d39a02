//! Reads the values that the history and the status have only as a part of a sentence.
//!
//! The history is stored, so the words that these functions look for must not change.

use super::Status;

/// The reason of a decision `pack cancel`, without the id that only means something in the history.
pub fn without_pack_id(why: &str) -> &str {
    why.rsplit_once(" (pack ").map_or(why, |(why, _)| why)
}

/// The durations in the reason of a decision `generation`, such as "mark 1.2 s, build 8.0 s".
pub fn parse_pack_step_durations(why: &str) -> Option<&str> {
    Some(why.split_once(": ")?.1)
}

/// Those durations without the sizes that follow them, which leave out the commits made during the pack.
pub fn without_pack_sizes(durations: &str) -> &str {
    durations.split_once("; ").map_or(durations, |(durations, _)| durations)
}

impl Status {
    /// The summary without the sentences of the problems, for a place that lists those.
    pub(crate) fn summary_without_problems(&self) -> &str {
        self.problems.iter().rev().fold(&self.summary, |summary, problem| {
            summary.strip_suffix(&problem.text).map_or(summary, str::trim_end)
        })
    }
}
