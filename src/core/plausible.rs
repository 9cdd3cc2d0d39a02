//! Decides which numbers from other nodes are believed.
//!
//! A peer may send any number, because it is faulty or because somebody else sends in its name. Epochs, terms and
//! indexes only grow, and a promise or a vote cannot be taken back. So a single number near the end of its range would
//! disable the cluster as soon as it was durable. Therefore a number far ahead of what this node knows is ignored and
//! never made durable. The log and `ctl status` name its sender. It is believed later, when this node's own state has
//! come near it. A node that was away for long recovers by itself: the Raft log and the chains bring its state forward,
//! and these are not limited by what it has.
//!
//! Before that, [`clamp_heartbeat`] limits the sizes, counts, generations, rates and times of a heartbeat.
//!
//! | message and field | believed if |
//! | --- | --- |
//! | `RaftMessage.term` | at most [`TERM_AHEAD_MAX`] above this node's term |
//! | `RaftMessage.commit` of a heartbeat | this node's log reaches that far; otherwise see "claims" |
//! | `RaftMessage.commit` of an append | at most [`INDEX_AHEAD_MAX`] after the last entry in the message |
//! | `RaftMessage.index` of a vote request | at most [`INDEX_AHEAD_MAX`] after this node's log; otherwise see "claims" |
//! | `RaftMessage.log_term` of a vote request | below the term of the vote |
//! | `RaftMessage.index` of an answer | the leader's log reaches that far |
//! | `RaftSnapshot.index`, `.term` | the snapshot's data has the same numbers; this node's log does not limit them |
//! | `FenceRequest.epoch`, `Append.epoch`, `Beat.promised` | fenced in this node's state, or at most [`EPOCH_AHEAD_MAX`] ahead |
//! | `Beat.promise_durable`, `PeerView.promised` | fenced in this node's state: no node promises earlier |
//! | `Beat.boot` of another process than before | that process cannot be an older one, or it keeps sending |
//! | `Beat`: seqs | base, durable and committed are at most the written one |
//! | `Beat.position` of an open master, as what it had | its chain is in this node's own file |
//! | `PeerView.acked_seq`, `.promised`, `.disk_uuid` about this node | see "claims"; the sender must have that seq itself |
//! | `Beat.raft_applied`, `.raft_voters` | until the next heartbeat of the same node |
//! | `Beat.outrun`, `.catch_up` | until the next heartbeat of the same node; they only decide whether anybody waits for it |
//! | `NodeReport.state_for_new_disk` | like the data of a Raft snapshot; it is only shown |
//! | `Append.commit` | its chain is in the file; or, up to what the append verifies, at most [`SEQ_AHEAD_MAX`] ahead |
//! | `Append.acknowledged_seq` | at most [`SEQ_AHEAD_MAX`] after what this node and the master's heartbeat have |
//! | `Append.prev`, `AppendReply` tips and points, `CommonPoint`, `Probe`, `ProbeReply.match` | the chain is in this node's file |
//! | `FenceReport`, `AppendReply`, `CommonPoint`, `Confirm`: epochs | equal to the epoch that was asked about, or that is served |
//! | `Register`, `ClientRequest`, `ClientReply`, their answers: epochs | as in the row above |
//! | `FenceReport.position.generation`, first election | equal to that in the heartbeats of the same process |
//! | `FenceReport.position` | always: if no node has that position, the elected master cannot open, and the next election asks again |
//! | `Commit.session` | at most [`SESSION_NUMBER_MAX`]; a proxy's oids pass to that session, so a false number costs the true one its connection |
//! | `Commit.announced_bytes` | believed; a false length above the memory limit costs that session its connection, and stores nothing |
//! | `ClientReply` seqs | at most [`SEQ_AHEAD_MAX`] after what this node and the master's heartbeat have; the request is repeated |
//! | `ProbeReply.file_len` for a tool's list of files | always: that request waits for so many bytes, and is refused after its time limit |
//! | `ClientReply.copy` | that of the last question, or 0; the question is repeated |
//! | `ClientReply.oids` | at most [`OID_AHEAD_MAX`] above the applied limit |
//! | `Register.oldest_generation`, `OldestConnection.generation` | at most the master's own |
//! | `Reserve.hold_ms` | up to half of the master's `limits.wait_max` |
//! | `Propose.command.at_wall_us` | never: the leader uses its own time |
//! | `Propose`: `OidBlock.below` | from the epoch's master, at most [`OID_AHEAD_MAX`] above the limit and the leader's file |
//! | `Propose`: seqs of `PackSeal` | from the epoch's master, at most [`SEQ_AHEAD_MAX`] after what it and the leader have |
//! | `Propose`: node of `MemberUp`, `PackBase`, `PackReady`, `TailLost` | equal to the sender |
//! | `Propose`: `Fence`, `Elect`, `Opened`, `Setting`, `Pause`, `NodePause`, `NodeDrain`, `PromoteSchedule`, `HookRan` | never: only the leader decides these |
//! | offsets, lengths, counts, `file_len`, `base_len`, block numbers | as far as bytes with the right chain or block hash arrive |
//! | `CompareRequest`, `CompareReply` | whole blocks in the compared range; only bytes that our own chains verify |
//! | time in a transaction | as part of a matching chain; it is for people only |
//!
//! **Claims.** Some facts only one peer can know: that this node has acknowledged an entry which its log lacks, or has
//! promised an epoch which its disk lacks. Both mean that this node's disk was reset, and that it must not take part. A
//! single message does not prove this. A claim is accepted when the same peer has made it [`CLAIM_REPEATS_MIN`] times
//! over [`CLAIM_DURATION_MS_MIN`] and has not said otherwise in between. A peer that is right repeats it with every
//! heartbeat.

mod clamp;

use std::collections::BTreeMap;
use std::fmt;

use packmaster_proto::control::OddityKind;
use serde::{Deserialize, Serialize};

pub use self::clamp::{AMOUNT_MAX, clamp_heartbeat};
use crate::types::{NodeId, Now};

/// Greatest distance above this node's term.
pub const TERM_AHEAD_MAX: u64 = 1 << 32;
/// Greatest distance above this node's epoch.
pub const EPOCH_AHEAD_MAX: u64 = 1 << 20;
/// Greatest distance of Raft indexes. A Raft log never has that many entries between two snapshots.
pub const INDEX_AHEAD_MAX: u64 = 1 << 20;
/// Greatest distance of seqs.
pub const SEQ_AHEAD_MAX: u64 = 1 << 20;
/// Greatest distance above the oid limit, which is many blocks.
pub const OID_AHEAD_MAX: u64 = 1 << 20;
/// No process accepts this many connections.
pub const SESSION_NUMBER_MAX: u64 = 1 << 48;
/// A claim is accepted after it was made this often...
pub const CLAIM_REPEATS_MIN: u32 = 3;
/// ...over at least this many milliseconds.
pub const CLAIM_DURATION_MS_MIN: u64 = 200;
/// A claim that is not repeated for this many milliseconds is forgotten.
pub const CLAIM_STALE_MS: u64 = 1000;
const ODDITY_TEXT_BYTES_MAX: usize = 300;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImplausibleNumber {
    /// Its name, such as "term".
    pub field: &'static str,
    pub peer_value: u64,
    pub own_value: u64,
}

impl fmt::Display for ImplausibleNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} (ours {})", self.field, self.peer_value, self.own_value)
    }
}

/// Checks that `theirs` is at most `ahead` above `ours`.
pub fn not_far_ahead(
    field: &'static str,
    peer_value: u64,
    own_value: u64,
    ahead: u64,
) -> Result<(), ImplausibleNumber> {
    if peer_value <= own_value.saturating_add(ahead) {
        Ok(())
    } else {
        Err(ImplausibleNumber { field, peer_value, own_value })
    }
}

/// A statement of a peer about this node or itself that a single message does not prove.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PeerClaimKind {
    /// This node's Raft log lacks entries that it has acknowledged.
    RaftLogForgotten,
    /// The peer's Raft log is far ahead, and it asks for a vote.
    FarAhead,
    /// This node's disk lacks something that this node has reported.
    DiskForgotten,
    /// Like `DiskForgotten`, but for an epoch that this node does not know yet.
    Unsettled,
    /// The peer is Raft leader and has other entries where this node's are committed.
    OtherLog,
}

/// Counts the claims that each peer currently makes, to decide when a claim is accepted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PeerClaimCounter {
    counts: BTreeMap<(NodeId, PeerClaimKind), ClaimCount>,
}

/// How often a peer has repeated one claim, and when it made the claim first and last.
#[derive(Debug, Serialize, Deserialize)]
struct ClaimCount {
    first_made_at: Now,
    last_made_at: Now,
    repetitions: u32,
}

impl ClaimCount {
    fn is_fresh(&self, now: Now) -> bool {
        now.since_ms(self.last_made_at) <= CLAIM_STALE_MS
    }

    fn is_accepted(&self) -> bool {
        self.repetitions >= CLAIM_REPEATS_MIN
            && self.last_made_at.since_ms(self.first_made_at) >= CLAIM_DURATION_MS_MIN
    }
}

impl PeerClaimCounter {
    /// Records that the peer has made the claim once more. Returns true if the claim is accepted.
    pub fn record_claim(&mut self, from: NodeId, claim: PeerClaimKind, now: Now) -> bool {
        let fresh = || ClaimCount { first_made_at: now, last_made_at: now, repetitions: 0 };
        let made = self.counts.entry((from, claim)).or_insert_with(fresh);
        if !made.is_fresh(now) {
            *made = fresh();
        }
        made.last_made_at = now;
        made.repetitions += 1;
        made.is_accepted()
    }

    /// Drops a claim because the peer has said otherwise.
    pub fn withdraw_claim(&mut self, from: NodeId, claim: PeerClaimKind) {
        self.counts.remove(&(from, claim));
    }

    /// Whether some peer makes this claim at present, and it is accepted.
    pub fn is_claim_accepted(&self, claim: PeerClaimKind, now: Now) -> bool {
        self.counts
            .iter()
            .any(|((_, of), made)| *of == claim && made.is_fresh(now) && made.is_accepted())
    }

    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Whether some peer makes this claim at present.
    pub fn is_claimed_by_any_peer(&self, claim: PeerClaimKind, now: Now) -> bool {
        self.counts.iter().any(|((_, of), made)| *of == claim && made.is_fresh(now))
    }
}

/// Something unusual about a peer, to be shown to administrators.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PeerOddity {
    /// For `TurnsAway`: the `OddityKind` that names the cause.
    pub rejection_cause: Option<i32>,
    pub text: String,
    pub last: Now,
    /// How often it happened since this process started.
    pub occurrences: u64,
}

/// The latest oddities, by peer and kind.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PeerOddityLog {
    by_peer_and_kind: BTreeMap<(NodeId, i32), PeerOddity>,
}

impl PeerOddityLog {
    /// Records an oddity. Returns true if it should be logged: its text is new, or it has not occurred for `AGAIN_MS`.
    pub fn record_oddity(&mut self, from: NodeId, kind: OddityKind, text: &str, now: Now) -> bool {
        /// The same text is logged again after this many milliseconds.
        const AGAIN_MS: u64 = 10_000;
        let text = &text[..text.floor_char_boundary(ODDITY_TEXT_BYTES_MAX)];
        let rejection_cause = (kind.category() == OddityKind::TurnsAway).then_some(kind.into());
        let key = (from, kind.category().into());
        let known = self.by_peer_and_kind.get(&key);
        let occurrences = known.map_or(0, |oddity| oddity.occurrences) + 1;
        let should_log =
            known.is_none_or(|oddity| oddity.text != text || now.since_ms(oddity.last) >= AGAIN_MS);
        self.by_peer_and_kind.insert(
            key,
            PeerOddity { rejection_cause, text: text.to_string(), last: now, occurrences },
        );
        should_log
    }

    pub fn remove_oddity(&mut self, from: NodeId, kind: OddityKind) {
        self.by_peer_and_kind.remove(&(from, kind.into()));
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, OddityKind, &PeerOddity)> {
        let kind = |kind: i32| OddityKind::try_from(kind).expect("noted as one");
        self.by_peer_and_kind.iter().map(move |((id, of), remembered)| (*id, kind(*of), remembered))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: 1 + ms * 1000, wall_us: 0 }
    }

    #[test]
    fn numbers_may_be_only_a_limited_distance_ahead() {
        assert!(not_far_ahead("epoch", 7 + EPOCH_AHEAD_MAX, 7, EPOCH_AHEAD_MAX).is_ok());
        let error = not_far_ahead("epoch", 8 + EPOCH_AHEAD_MAX, 7, EPOCH_AHEAD_MAX).unwrap_err();
        assert_eq!(error.to_string(), "epoch 1048584 (ours 7)");
        assert!(
            not_far_ahead("epoch", u64::MAX, u64::MAX - 1, EPOCH_AHEAD_MAX).is_ok(),
            "no overflow"
        );
        assert!(
            not_far_ahead("term", 3, 7, TERM_AHEAD_MAX).is_ok(),
            "what is behind is judged elsewhere"
        );
    }

    #[test]
    fn a_claim_is_accepted_when_one_peer_repeats_it_for_a_while() {
        let (mut claims, claim) = (PeerClaimCounter::default(), PeerClaimKind::DiskForgotten);
        let made = |claims: &mut PeerClaimCounter, node, ms| {
            claims.record_claim(NodeId(node), claim, at(ms))
        };
        assert!(!made(&mut claims, 2, 0));
        assert!(
            !made(&mut claims, 3, 150) && !made(&mut claims, 2, 160),
            "two peers, once or twice"
        );
        assert!(claims.is_claimed_by_any_peer(claim, at(160)));
        claims.withdraw_claim(NodeId(2), claim);
        assert!(
            !made(&mut claims, 2, 300) && !made(&mut claims, 2, 301),
            "it said otherwise before"
        );
        assert!(!made(&mut claims, 2, 302), "three times, but in one moment");
        assert!(made(&mut claims, 2, 501));
        assert!(
            !claims.is_claimed_by_any_peer(claim, at(1502)) && !made(&mut claims, 2, 1600),
            "forgotten"
        );
        assert!(!claims.is_claimed_by_any_peer(PeerClaimKind::FarAhead, at(1600)));
    }

    #[test]
    fn implausible_numbers_are_logged_once_and_counted() {
        let mut memory = PeerOddityLog::default();
        let (number, other) = (OddityKind::Number, OddityKind::Configuration);
        assert!(memory.record_oddity(NodeId(2), number, "term 9 (ours 1)", at(0)));
        assert!(!memory.record_oddity(NodeId(2), number, "term 9 (ours 1)", at(5)));
        assert!(memory.record_oddity(NodeId(2), number, "term 8 (ours 1)", at(6)));
        assert!(memory.record_oddity(NodeId(2), other, "a is 1 there and 2 here", at(6)));
        memory.remove_oddity(NodeId(2), other);
        let all: Vec<_> =
            memory.iter().map(|(id, _, it)| (id.0, it.occurrences, &it.text[..])).collect();
        assert_eq!(all, [(2, 3, "term 8 (ours 1)")]);
    }
}
