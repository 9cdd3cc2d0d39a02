//! The request for a turn, as a session sends it and as the master keeps it.

use serde::{Deserialize, Serialize};

use super::scope::TurnScope;
use super::share::Starver;
use super::transfer::TurnLimits;
use super::waiting_notice::ClientThread;
use crate::delays::{RESERVATION_MS, STARVING_MS};
use crate::durus::oids::{ExistsFn, SessionKey};
use crate::durus::requests::ForwardedCommit;
use crate::durus::waits::ClientName;
use crate::types::{Now, Seq};

/// How much of a transaction a turn covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TurnKind {
    /// The two steps of the commit.
    Commit,
    /// The whole attempt of a client that starves.
    Attempt,
}

impl TurnKind {
    /// What the turn is for, in the words of the guides.
    pub fn name(self) -> &'static str {
        match self {
            TurnKind::Commit => "commit",
            TurnKind::Attempt => "transaction",
        }
    }
}

/// The turn that a session asks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TurnRequest {
    /// The connection's number on the asking node.
    pub session: u64,
    pub kind: TurnKind,
    /// How long the turn lasts at most, once it is granted.
    pub hold_ms: u64,
    /// A shorter attempt turn is of no use.
    pub least_ms: u64,
    /// The commit turn should be extended while its data moves (`transfer`).
    pub is_for_transfer: bool,
    /// For how long the client has failed without getting a turn that could help. None: its session does not say.
    pub starved_ms: Option<u64>,
    pub scope: TurnScope,
    /// The answer should name the objects that have changed after this transaction.
    pub report_changes_after: Option<Seq>,
    pub thread: Option<ClientThread>,
    pub client_name: ClientName,
}

impl TurnRequest {
    pub(super) fn is_attempt(&self) -> bool {
        self.kind == TurnKind::Attempt
    }
}

/// A request as the master keeps it. `A` identifies the recipient of the answer.
#[derive(Serialize, Deserialize)]
pub struct QueuedTurn<A> {
    pub reply_to: A,
    /// The id of the request. The ids of one session's requests increase.
    pub request_id: u64,
    pub session: SessionKey,
    pub request: TurnRequest,
    pub asked_at: Now,
    pub limits: TurnLimits,
}

impl<A> QueuedTurn<A> {
    /// A transfer may use the whole advance at once, since a repeated transfer is costly too.
    pub(super) fn starver(&self) -> Starver {
        let least_ms = if self.request.is_attempt() { 0 } else { STARVING_MS };
        let starved_us =
            self.request.starved_ms.unwrap_or(STARVING_MS).max(least_ms).saturating_mul(1000);
        Starver {
            session: self.session,
            since_us: self.asked_at.mono_us.saturating_sub(starved_us),
        }
    }

    /// Whether the turn's client runs in this thread. It cannot finish while another client of its thread waits.
    pub(super) fn is_of_thread(&self, thread: Option<ClientThread>) -> bool {
        thread.is_some() && thread == self.request.thread
    }

    /// Whether this turn would make a commit of `session` wait.
    pub fn delays_commit(
        &self,
        session: SessionKey,
        commit: &ForwardedCommit,
        exists: ExistsFn<'_>,
    ) -> bool {
        self.session != session
            && !self.is_of_thread(commit.client_thread)
            && self.request.scope.protects_any_record(&commit.records, exists)
    }
}

/// How long the master lets a turn last, if the setting `turn.max` allows `max_ms`. None: the turn would not help.
pub fn allowed_turn_ms(request: &TurnRequest, max_ms: u64) -> Option<u64> {
    let is_too_short = request.is_attempt() && request.least_ms > max_ms;
    if max_ms == 0 || is_too_short || mutant!(TurnsHoldNothing) {
        return None;
    }
    Some(request.hold_ms.min(max_ms).max(RESERVATION_MS))
}
