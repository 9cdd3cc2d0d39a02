//! What a memory limit means for commits: one that is too long is refused, and long ones take turns.

use std::collections::VecDeque;

use packmaster_proto::control::{MemoryLimit, OversizedCommit};
use serde::{Deserialize, Serialize};

use super::CloseReason;
use crate::next_step::printable;
use crate::types::bytes_text;

/// At worst a master has a commit of its own client, one of another node, the transaction that it builds, and that
/// transaction for the new file of a pack.
pub const COMMITS_IN_MEMORY: u64 = 4;
/// No commit up to this length waits for room.
const SHORT_COMMIT_BYTES_MAX: u64 = 64 << 10;

/// The refusal of a commit that does not fit. `objects` is 0 while only its length is known.
pub fn find_oversized(limit: &MemoryLimit, bytes: u64, objects: u64) -> Option<OversizedCommit> {
    (bytes > limit.commit_bytes || objects > limit.commit_objects).then(|| OversizedCommit {
        bytes,
        objects,
        limit: Some(limit.clone()),
    })
}

/// The key of the limit that a commit has exceeded, its value, and a sentence.
fn explain(commit: &OversizedCommit) -> (&'static str, u64, String) {
    let limit = commit.limit.clone().unwrap_or_default();
    let (key, most, size, allowed) = if commit.bytes > limit.commit_bytes {
        (
            "transaction_bytes_max",
            limit.commit_bytes,
            bytes_text(commit.bytes),
            bytes_text(limit.commit_bytes),
        )
    } else {
        let [size, allowed] =
            [commit.objects, limit.commit_objects].map(|count| format!("{count} objects"));
        ("objects_per_transaction_max", limit.commit_objects, size, allowed)
    };
    let (holder, memory) = (printable(&limit.holder), bytes_text(limit.bytes));
    (
        key,
        most,
        format!(
            "{size} was refused: {holder} has a memory limit of {memory}, which allows {allowed}"
        ),
    )
}

/// The words after "a commit of".
pub fn describe_oversized(commit: &OversizedCommit) -> String {
    let (key, _, text) = explain(commit);
    format!("{text} (limits.{key})")
}

pub(super) fn reason_to_close(commit: &OversizedCommit) -> CloseReason {
    let (key, most, text) = explain(commit);
    CloseReason::limit_exceeded(key, most, format!("a commit of {text}"))
}

/// Whether a commit of this length must wait for room.
pub fn needs_room(limit: &MemoryLimit, bytes: u64) -> bool {
    bytes > SHORT_COMMIT_BYTES_MAX.min(limit.commit_bytes / 64)
}

/// Decides which commits may be in memory at the same time.
///
/// The long ones together have the room of one greatest commit, and get it in the order of their arrival. Those up to a
/// sixteenth of that length have a queue and a room of their own, so that they do not wait for the long ones.
#[derive(Serialize, Deserialize)]
pub struct CommitRoom<K> {
    claims: VecDeque<Claim<K>>,
}

#[derive(Serialize, Deserialize)]
struct Claim<K> {
    key: K,
    bytes: u64,
    is_granted: bool,
}

impl<K> Claim<K> {
    fn is_long(&self, greatest: u64) -> bool {
        self.bytes > greatest / 16
    }
}

impl<K> Default for CommitRoom<K> {
    fn default() -> Self {
        CommitRoom { claims: VecDeque::new() }
    }
}

impl<K: Copy + PartialEq> CommitRoom<K> {
    /// Adds a commit to the queue, unless it is there.
    pub fn claim(&mut self, key: K, bytes: u64) {
        if self.claims.iter().all(|claim| claim.key != key) {
            self.claims.push_back(Claim { key, bytes, is_granted: false });
        }
    }

    pub fn is_granted(&self, key: K) -> bool {
        self.claims.iter().any(|claim| claim.key == key && claim.is_granted)
    }

    pub fn is_any_waiting(&self) -> bool {
        self.claims.iter().any(|claim| !claim.is_granted)
    }

    pub fn release(&mut self, key: K) {
        self.claims.retain(|claim| claim.key != key);
    }

    /// The commits that wait, each with the oldest one that has the room which it needs.
    pub fn waiting_claims(&self, greatest: u64) -> impl Iterator<Item = (K, K)> {
        self.claims.iter().filter(|claim| !claim.is_granted).filter_map(move |claim| {
            let is_holder = |other: &&Claim<K>| {
                other.is_granted && other.is_long(greatest) == claim.is_long(greatest)
            };
            Some((claim.key, self.claims.iter().find(is_holder)?.key))
        })
    }

    /// Gives room to the commits whose turn it is, and returns them. `greatest` is `MemoryLimit::commit_bytes`.
    pub fn grant(&mut self, greatest: u64) -> Vec<K> {
        let mut granted = Vec::new();
        for (is_long, room) in [(true, greatest), (false, greatest / 4)] {
            let mut taken = 0u64;
            for claim in self.claims.iter_mut().filter(|claim| claim.is_long(greatest) == is_long) {
                // The first one goes ahead even if the limit has been lowered since its claim.
                let fits = taken == 0 || taken.saturating_add(claim.bytes) <= room;
                taken = taken.saturating_add(claim.bytes);
                if !claim.is_granted && (fits || mutant!(RoomNotAwaited)) {
                    claim.is_granted = true;
                    granted.push(claim.key);
                }
            }
        }
        granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_commits_keep_their_order_and_shorter_ones_pass_them() {
        let mut room = CommitRoom::default();
        for (key, bytes) in [('a', 1000), ('b', 1600), ('c', 200), ('d', 100), ('a', 1000)] {
            room.claim(key, bytes);
        }
        assert_eq!(room.grant(1600), ['a', 'd']);
        assert_eq!(room.grant(1600), []);
        assert_eq!(Vec::from_iter(room.waiting_claims(1600)), [('b', 'a'), ('c', 'a')]);
        room.release('a');
        assert_eq!(room.grant(1600), ['b']);
        room.release('b');
        "efgh".chars().for_each(|key| room.claim(key, 100));
        assert_eq!(room.grant(1600), ['c', 'e', 'f', 'g']);
    }
}
