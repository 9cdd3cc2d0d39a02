//! Whether the voters have the disk space for a commit.
//!
//! The master asks before it appends, because an appended commit can no longer be refused. It counts only space beyond
//! the voters' reserves, while a slave also writes into a part of its reserve. So commits that are already on their way
//! still fit, and disks that fill together end with the same transactions: each node serves reads and can be elected.

use packmaster_proto::control::Beat;

use crate::policy::quorums::reports_needed;
use crate::replication::quorum::{Durability, majority};

/// What the master knows about another voter's space for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterSpace {
    Enough,
    Short,
    /// The voter is not known to lack space, but would not acknowledge the commit at present.
    Unknown,
}

/// What the master does with a commit that has no conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Append,
    /// The commit cannot be stored now, but an election or a voter that returns would change that.
    Wait,
    /// The commit cannot be stored until space is freed.
    Refuse,
}

/// Decides about a commit. `fits_on_master` and `others` describe the voters of the epoch.
pub fn decide_admission(
    fits_on_master: bool,
    others: &[VoterSpace],
    durability: Durability,
    may_shrink: bool,
) -> Admission {
    let count = |space| others.iter().filter(|other| **other == space).count();
    let voters = others.len() + 1;
    let enough = count(VoterSpace::Enough) + usize::from(fits_on_master);
    let possible = enough + count(VoterSpace::Unknown);
    let needed = if durability == Durability::All { voters } else { majority(voters) };
    // With durability `local`, commits do not wait for voters that are away.
    let counted = if durability == Durability::Local { possible } else { enough };
    if possible == voters || (fits_on_master && counted >= needed) {
        return Admission::Append;
    }
    let needed_after_election = if may_shrink { reports_needed(voters, true) } else { needed };
    if possible >= needed_after_election { Admission::Wait } else { Admission::Refuse }
}

/// Whether the node has space to extend its file to `end_offset`. One that has not measured is assumed to.
pub fn can_file_grow_to(beat: &Beat, end_offset: u64) -> bool {
    beat.space.is_none_or(|space| {
        !space.is_full && end_offset <= beat.file_bytes.saturating_add(space.commit_bytes)
    })
}

/// Whether the node's disk has no space for commits.
pub fn is_disk_full(beat: &Beat) -> bool {
    beat.space.is_some_and(|space| space.is_full)
}

/// Whether the node reports no other failure than a nearly full disk, on which commits still fit.
pub fn is_low_disk_sole_failure(beat: &Beat) -> bool {
    beat.space
        .is_some_and(|space| space.is_only_failure && !space.is_full && space.wanted_bytes == 0)
}

pub fn is_healthy_except_for_space(beat: &Beat) -> bool {
    beat.failing.is_empty() || beat.space.is_some_and(|space| space.is_only_failure)
}

#[cfg(test)]
mod tests {
    use super::Admission::{Append, Refuse, Wait};
    use super::VoterSpace::{Enough, Short, Unknown};
    use super::*;
    use crate::replication::quorum::Durability::{All, Local, Majority};

    #[test]
    fn a_commit_needs_space_on_the_master_and_on_the_voters_that_it_waits_for() {
        let cases: [(bool, &[VoterSpace], Durability, Admission); 12] = [
            (true, &[Enough, Short], Majority, Append),
            (true, &[Unknown, Unknown], Majority, Append),
            (true, &[Short, Short], Majority, Refuse),
            (true, &[Unknown, Short], Majority, Wait),
            (false, &[Enough, Enough], Majority, Wait),
            (false, &[Enough, Short], Majority, Refuse),
            (true, &[Enough, Short], All, Refuse),
            (true, &[Enough, Unknown], All, Append),
            (true, &[Unknown, Short], Local, Append),
            (true, &[Short, Short], Local, Refuse),
            (true, &[], Majority, Append),
            (false, &[], Majority, Refuse),
        ];
        for (fits, others, durability, expected) in cases {
            let found = decide_admission(fits, others, durability, false);
            assert_eq!(found, expected, "{fits} {others:?} {durability:?}");
        }
    }

    #[test]
    fn beside_a_witness_one_disk_is_enough_after_an_election() {
        assert_eq!(decide_admission(true, &[Short], Majority, true), Wait);
        assert_eq!(decide_admission(false, &[Enough], Majority, true), Wait);
        assert_eq!(decide_admission(false, &[Short], Majority, true), Refuse);
        assert_eq!(decide_admission(true, &[Short], Majority, false), Refuse);
    }
}
