//! The one table that says when this node may take part: each [`Act`] under each [`Doubt`] about its disk.
//!
//! A node that is only recovering lost data is not in the table. It does everything, but marks its reports and
//! acknowledgements, so that they do not count (`role/slave/recovery.rs`).

use super::rollback_check::is_accused;
use crate::node::state::Context;

/// A way in which a node takes part.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Act {
    /// Store and apply the entries that Raft's leader sends.
    FollowRaftLog,
    /// Vote or campaign in Raft.
    Vote,
    /// Promise the epoch of the replicated state, and become its slave.
    FollowEpoch,
    /// Promise the epoch that the leader asks for, and report the file's position for the election.
    Report,
    TakeAppend,
    Acknowledge,
    /// Say for a sync that no later epoch was promised.
    Confirm,
    /// Accept clients and proxies, or be master.
    Serve,
}

/// A reason why this node's disk may lack what the node has told others. `standing.rs` has the transitions.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Doubt {
    /// The disk is known to be out of date, or to contradict the cluster.
    Quarantined,
    /// The disk is new, or has lost its Raft log.
    NoRaftLog,
    /// The node has just started, and has not heard yet what the others remember of it.
    RollbackCheck,
    LostPromise,
    /// Another node claims that the disk was reset. The claim is settled within a second.
    Accused,
}

const DOUBTS: [Doubt; 5] = [
    Doubt::Quarantined,
    Doubt::NoRaftLog,
    Doubt::RollbackCheck,
    Doubt::LostPromise,
    Doubt::Accused,
];

/// Whether this node may do that now.
pub fn may(act: Act, cx: &Context) -> bool {
    is_allowed(act, |doubt| match doubt {
        Doubt::Quarantined => cx.voter.quarantine().is_some(),
        Doubt::NoRaftLog => cx.voter.is_awaiting_raft_log(),
        Doubt::RollbackCheck => cx.voter.is_rollback_check_running(),
        Doubt::LostPromise => cx.voter.promise_recovery.is_some(),
        Doubt::Accused => is_accused(cx),
    })
}

fn is_allowed(act: Act, exists: impl Fn(Doubt) -> bool) -> bool {
    DOUBTS.into_iter().all(|doubt| !exists(doubt) || is_allowed_despite(act, doubt))
}

fn is_allowed_despite(act: Act, doubt: Doubt) -> bool {
    use Act::*;
    use Doubt::*;
    match (act, doubt) {
        // The leader counts on entries that this log has lost. The node needs a new log (`rejoin`).
        (FollowRaftLog, Quarantined | NoRaftLog) => false,
        // Only the log can end the check, replace the promise, or settle the claim.
        (FollowRaftLog, RollbackCheck | LostPromise | Accused) => true,

        // A forgotten vote could be given twice, or to a candidate without a committed entry.
        (Vote, Quarantined | NoRaftLog | RollbackCheck | Accused) => false,
        // Votes are in the Raft log, and the barrier that replaces the promise may need this one.
        (Vote, LostPromise) => true,

        // A new promise would hide that an earlier one was forgotten.
        (FollowEpoch | Report, NoRaftLog | RollbackCheck | LostPromise) => false,
        // A promise only ends the node's part in older epochs.
        (FollowEpoch, Quarantined | Accused) => true,
        // The position may be less than what the node has acknowledged.
        (Report, Accused) => false,
        // The report names the quarantine. So it does not count, and the election does not wait for it.
        (Report, Quarantined) => true,

        // The node may have promised a later epoch, and would help a replaced master to commit or to answer.
        (TakeAppend | Acknowledge | Confirm, Accused) => false,
        (TakeAppend | Acknowledge, Quarantined) => mutant!(SuspectTakes),
        (TakeAppend | Acknowledge, NoRaftLog | RollbackCheck | LostPromise) => {
            mutant!(UnprovedTakes)
        }
        (Confirm, Quarantined) => mutant!(SuspectConfirms),
        (Confirm, NoRaftLog | RollbackCheck | LostPromise) => mutant!(UnprovedConfirms),

        // The file may have another history, and a client should try another node at once.
        (Serve, Quarantined) => false,
        // Clients wait for the master's answers, which a majority confirms without this node.
        (Serve, NoRaftLog | RollbackCheck | LostPromise | Accused) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::Act::*;
    use super::Doubt::*;
    use super::*;

    #[test]
    fn each_act_under_each_combination_of_doubts() {
        for bits in 0..1 << DOUBTS.len() {
            let exists = |doubt: Doubt| bits & 1 << doubt as u8 != 0;
            let at_most = |harmless: &[Doubt]| {
                DOUBTS.iter().all(|doubt| !exists(*doubt) || harmless.contains(doubt))
            };
            for (act, expected) in [
                (FollowRaftLog, !exists(Quarantined) && !exists(NoRaftLog)),
                (Vote, at_most(&[LostPromise])),
                (FollowEpoch, at_most(&[Quarantined, Accused])),
                (Report, at_most(&[Quarantined])),
                (TakeAppend, bits == 0),
                (Acknowledge, bits == 0),
                (Confirm, bits == 0),
                (Serve, !exists(Quarantined)),
            ] {
                let doubts = Vec::from_iter(DOUBTS.into_iter().filter(|doubt| exists(*doubt)));
                assert_eq!(is_allowed(act, exists), expected, "{act:?} under {doubts:?}");
            }
        }
    }
}
