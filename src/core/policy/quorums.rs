//! How many nodes an election needs, and how many failures a cluster survives.
//!
//! A commit needs a majority of the data voters. An election needs only so many reports that every majority contains
//! one of them, since Raft alone ensures that there is one master (Gifford 1979, "Weighted voting for replicated
//! data"). For an even number of voters that is half of them. They cannot commit, so such an election also makes them
//! the only voters. It takes place only in a cluster with a witness, whose vote keeps Raft working without the other
//! half. If the other half runs and only recovers its data, the election needs no witness, and the voters stay the same
//! (`failover::election`).

use packmaster_proto::control::Beat;

use crate::replication::quorum::majority;
use crate::types::NodeId;

/// Whether the senders of these heartbeats would still know after a crash that Raft has committed `index`. At least
/// one must have stored it, and so must all others that take part and can write.
pub fn is_commit_index_stored<'a>(beats: impl Iterator<Item = &'a Beat>, index: u64) -> bool {
    let has_stored = |beat: &&Beat| beat.raft_applied >= index && !beat.raft_commit_unstored;
    let (have, lack): (Vec<&Beat>, Vec<&Beat>) = beats.partition(has_stored);
    !have.is_empty() && lack.iter().all(|beat| !beat.takes_part || !beat.failing.is_empty())
}

/// How many data voters must report to an election. `may_shrink`: the election may drop the other voters.
pub fn reports_needed(voters: usize, may_shrink: bool) -> usize {
    if may_shrink { voters.div_ceil(2) } else { majority(voters) }
}

/// Whether `id` is one of these voters, and too few of the others run for it to leave.
pub fn is_needed_among(
    id: NodeId,
    voters: &[NodeId],
    may_shrink: bool,
    runs: impl Fn(NodeId) -> bool,
) -> bool {
    let running_others = voters.iter().filter(|other| **other != id && runs(**other)).count();
    voters.contains(&id) && running_others < reports_needed(voters.len() - 1, may_shrink)
}

/// The number of voters, and how many of them work.
#[derive(Clone, Copy, Debug)]
pub struct VoterCounts {
    pub total: usize,
    pub working: usize,
}

impl VoterCounts {
    pub fn count<T>(all: &[T], works: impl Fn(&T) -> bool) -> VoterCounts {
        VoterCounts { total: all.len(), working: all.iter().filter(|voter| works(voter)).count() }
    }
}

/// How many more nodes may fail at once without stopping commits; None if too many have failed already.
pub fn tolerated_failures(raft: VoterCounts, data: VoterCounts, may_shrink: bool) -> Option<usize> {
    let in_raft = raft.working.checked_sub(majority(raft.total))?;
    let with_data = data.working.checked_sub(reports_needed(data.total, may_shrink).max(1))?;
    Some(in_raft.min(with_data))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_meets_every_majority_and_needs_no_more_for_that() {
        for voters in 1..=7 {
            assert_eq!(reports_needed(voters, true) + majority(voters), voters + 1);
        }
    }

    #[test]
    fn both_sets_of_voters_limit_the_failures() {
        let of = |working, total| VoterCounts { total, working };
        assert_eq!(tolerated_failures(of(3, 3), of(2, 2), true), Some(1), "two and a witness");
        assert_eq!(tolerated_failures(of(2, 3), of(2, 2), true), Some(0), "the witness is down");
        assert_eq!(tolerated_failures(of(3, 3), of(1, 1), true), Some(0), "no second copy");
        assert_eq!(tolerated_failures(of(2, 2), of(2, 2), false), Some(0));
        assert_eq!(tolerated_failures(of(5, 5), of(4, 4), true), Some(2));
        assert_eq!(tolerated_failures(of(1, 2), of(1, 1), false), None);
    }
}
