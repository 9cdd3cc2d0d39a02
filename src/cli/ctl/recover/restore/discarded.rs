//! What is known of the commits that a restore discards. The nodes can count only those in the files that they keep.

use packmaster_server::archive::{TransactionRef, words};
use packmaster_server::node::admin::restore::commits::CommitRangeSummary;

#[derive(Clone, Copy)]
pub(super) enum DiscardedCommits {
    /// The number, and the first and the last of them.
    Exactly(u64, Option<(TransactionRef, TransactionRef)>),
    AtLeast(u64),
    /// The state is of another history. It has none of the nodes' commits, unless one database stems from the other.
    MaybeAll(u64),
    Unknown,
}

use DiscardedCommits::{AtLeast, Exactly, MaybeAll, Unknown};

impl DiscardedCommits {
    /// For a state that a node has.
    pub fn since_known_state(commits: &CommitRangeSummary) -> DiscardedCommits {
        if commits.is_incomplete {
            return AtLeast(in_present_state(commits));
        }
        Exactly(commits.count, commits.first.zip(commits.last))
    }

    /// For a file whose state no node has. `commits` are those after its last one, or all if it `is_foreign`.
    pub fn since_file(commits: &CommitRangeSummary, is_foreign: bool) -> DiscardedCommits {
        let count = in_present_state(commits);
        if is_foreign { MaybeAll(count) } else { AtLeast(count) }
    }

    pub fn count(self) -> Option<u64> {
        match self {
            Exactly(count, _) | AtLeast(count) | MaybeAll(count) => Some(count),
            Unknown => None,
        }
    }

    /// What `count` means, for scripts.
    pub fn accuracy(self) -> &'static str {
        match self {
            Exactly(..) => "exact",
            AtLeast(_) => "at least",
            MaybeAll(_) | Unknown => "unknown",
        }
    }

    pub fn first_and_last(self) -> Option<(TransactionRef, TransactionRef)> {
        if let Exactly(_, ends) = self { ends } else { None }
    }

    pub fn sentence(self) -> String {
        match self {
            Exactly(count, Some((first, last))) => {
                let [first, last] = [first, last].map(words::point);
                format!("Commits discarded: {count}, from {first} to {last}.")
            }
            Exactly(_, None) => "No commit of the present state is discarded.".to_owned(),
            AtLeast(count @ 1..) => format!("Commits discarded: at least {count}."),
            MaybeAll(_) => {
                "It is unknown which commits are discarded: it may be all of them.".to_owned()
            }
            AtLeast(_) | Unknown => "It is unknown which commits are discarded.".to_owned(),
        }
    }

    pub fn warning(self) -> Option<String> {
        let text = "The nodes do not have the whole history from that state on, so they cannot count all commits that \
            are discarded.";
        matches!(self, AtLeast(_)).then(|| text.to_owned())
    }
}

fn in_present_state(commits: &CommitRangeSummary) -> u64 {
    let listed = || commits.listed.iter().filter(|commit| !commit.is_already_discarded).count();
    commits.in_present_state.unwrap_or_else(|| listed() as u64)
}
