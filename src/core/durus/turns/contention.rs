//! Decides which commits of a session take a commit turn.
//!
//! In a cluster of one node, all do. Elsewhere a turn costs a round trip to the master, so a session takes turns only
//! while it is *contended*. That begins when its commit is refused, or when others change its cache shortly after a
//! refusal in the same process. It ends after some commits in a row during which nobody has changed its cache. Each
//! refusal multiplies that number, so that rare changes cause few refusals as well.
//!
//! Those turns are short, and a client that is too slow for them takes none. But the commit after a refusal always
//! waits for a turn *for its transfer*, and so does a commit that an attempt turn does not protect.

use serde::{Deserialize, Serialize};

use crate::delays::{COMMIT_TURN_MS_MAX, CONTENTION_MS, PROMPT_MS, RESERVATION_MS};
use crate::types::Now;

/// Bounds for the number of commits after which a session stops taking turns.
const COMMITS_WITH_TURN_MIN: u32 = 8;
const COMMITS_WITH_TURN_MAX: u32 = 512;
/// The factor by which each refusal raises that number. The number is halved after `COMMITS_WITH_TURN_MAX` commits
/// without a turn.
const TURN_COUNT_GROWTH_FACTOR: u32 = 4;
/// A turn lasts this many times as long as the session's last commit, which has included a round trip to the master.
const TURN_TO_COMMIT_TIME_RATIO: u64 = 2;

/// When the commits of a node's or a proxy's sessions have last got in each other's way.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(in crate::durus) struct LastCollision(Option<Now>);

impl LastCollision {
    pub fn record_collision(&mut self, now: Now) {
        self.0 = Some(now);
    }

    pub fn is_recent(self, now: Now) -> bool {
        self.0.is_some_and(|at| now.since_ms(at) < CONTENTION_MS)
    }
}

/// The commit turn that a session asks for.
#[derive(Clone, Copy)]
pub(super) struct CommitTurn {
    pub hold_ms: u64,
    pub is_for_transfer: bool,
}

/// Whether one session's next commit takes a turn, and for how long.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::durus) struct Contention {
    /// How many further commits take a turn, unless the client's cache is changed again.
    commits_left_with_turn: u32,
    /// What the last refusal has set `commits_left_with_turn` to; 0 before the first one.
    turns_after_refusal: u32,
    commits_without_turn: u32,
    /// How long the last commit has waited for its outcome.
    last_commit_duration_ms: u64,
    /// In its last commit, the client needed longer than a turn to send its data. Others would wait in vain.
    is_client_too_slow_for_turn: bool,
    /// The master has refused the last data that the client has sent.
    was_refused: bool,
}

impl Contention {
    /// The master has refused a commit because of another one.
    pub fn on_commit_refused(&mut self) {
        self.turns_after_refusal = (TURN_COUNT_GROWTH_FACTOR * self.turns_after_refusal)
            .clamp(COMMITS_WITH_TURN_MIN, COMMITS_WITH_TURN_MAX);
        self.commits_left_with_turn = self.turns_after_refusal;
        self.commits_without_turn = 0;
        self.was_refused = !mutant!(RefusedGetsShortTurn);
    }

    pub fn on_commit_data(&mut self) {
        self.was_refused = false;
    }

    pub(super) fn was_refused(&self) -> bool {
        self.was_refused
    }

    /// Others have changed the client's cache, or may soon because the client is new.
    pub fn on_cache_invalidated(&mut self, collision: LastCollision, now: Now) {
        if self.commits_left_with_turn > 0 || collision.is_recent(now) {
            self.commits_left_with_turn = self.turns_after_refusal.max(COMMITS_WITH_TURN_MIN);
        }
    }

    /// The client has sent its data, or aborted, `after_ms` after the answer to `C`.
    pub fn record_client_delay(&mut self, after_ms: u64, is_only_node: bool) {
        self.is_client_too_slow_for_turn = after_ms >= self.turn_duration_ms(is_only_node);
    }

    pub fn record_commit_duration(&mut self, after_ms: u64) {
        self.last_commit_duration_ms = after_ms;
    }

    /// Counts a commit that begins. Returns its turn, if it takes one.
    pub(super) fn take_commit_turn(
        &mut self,
        is_only_node: bool,
        is_starving: bool,
    ) -> Option<CommitTurn> {
        let is_contended = self.commits_left_with_turn > 0;
        if is_contended {
            self.commits_left_with_turn -= 1;
        } else {
            self.commits_without_turn = (self.commits_without_turn + 1) % COMMITS_WITH_TURN_MAX;
            if self.commits_without_turn == 0 {
                self.turns_after_refusal /= 2;
            }
        }
        if self.was_refused || is_starving {
            return Some(CommitTurn { hold_ms: COMMIT_TURN_MS_MAX, is_for_transfer: true });
        }
        ((is_contended || is_only_node) && !self.is_client_too_slow_for_turn).then(|| CommitTurn {
            hold_ms: self.turn_duration_ms(is_only_node),
            is_for_transfer: false,
        })
    }

    fn turn_duration_ms(&self, is_only_node: bool) -> u64 {
        if is_only_node {
            return COMMIT_TURN_MS_MAX;
        }
        (TURN_TO_COMMIT_TIME_RATIO * self.last_commit_duration_ms + PROMPT_MS)
            .clamp(RESERVATION_MS, COMMIT_TURN_MS_MAX)
    }
}
