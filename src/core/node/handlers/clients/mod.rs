//! The Durus clients of this node.

pub mod durability;
pub mod requests;
pub mod startup_queue;
mod top;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::{CloseReason, Sessions};
use crate::mutants::{self, Mutant};
use crate::node::handlers::clients::startup_queue::StartupQueue;
use crate::node::state::{Context, Setup};
use crate::replication::unanswered::OpenRequests;
use crate::shelf::{Kind, Shelf};
use crate::types::{Generation, Seq};

/// The machine for this node's Durus clients: their sessions, and what these ask of the master.
#[derive(Serialize, Deserialize)]
pub struct Clients {
    sessions: Sessions,
    /// This node serves clients. It does not before everything that its file shows is known to be committed; until then
    /// they wait in `startup_queue`.
    serving: bool,
    /// This process has served clients before.
    has_served: bool,
    /// This node's mastership has ended, and its clients were shown more than is committed. They wait until it is known
    /// what becomes of that.
    held: bool,
    startup_queue: StartupQueue,
    requests: OpenRequests,
    counting: Option<top::ActivityCount>,
}

impl Clients {
    pub fn new(setup: &Setup, shelf: &Shelf) -> Clients {
        let (shown, generation) = (shelf.indexed(), shelf.generation());
        Clients {
            sessions: Sessions::new(setup.limits.clone(), setup.boot, shown, generation),
            serving: false,
            has_served: false,
            held: false,
            startup_queue: StartupQueue::default(),
            requests: OpenRequests::default(),
            counting: None,
        }
    }
}

impl Clients {
    /// Shows everything up to `visible`, and tells the sessions what has changed. Proxies may still read the state `kept`.
    pub fn show(&mut self, visible: Seq, kept: Option<Seq>, cx: &mut Context) {
        let all = mutants::broken(Mutant::VisibleBeforeCommit);
        let visible = if all { cx.file.tip().seq } else { visible };
        cx.file.shelf_mut().keep_before(self.sessions.reads_before().into_iter().chain(kept).min());
        let applied = cx.file.shelf_mut().index_to(visible);
        if !self.serving && !self.is_holding() {
            self.serve_queued(cx);
            return;
        }
        if applied.is_empty() && !self.is_holding() {
            return;
        }
        for tx in &applied {
            if let Kind::EpochStart = tx.meta.kind {
                cx.file.note_applied_epoch(tx.meta.epoch);
                self.on_epoch_applied();
            }
            self.sessions.applied(tx.seq, &tx.oids, tx.meta.commit_id);
        }
        if self.is_holding() { self.continue_if_committed(cx) } else { self.wake_sessions(cx) }
    }

    /// The current file was cut back to `seq`.
    pub fn on_cut(&mut self, seq: Seq, cx: &mut Context) {
        self.sessions.truncated(seq);
        let applied = cx.file.shelf().indexed();
        self.drop_shown(seq, applied, cx);
    }

    /// `generation` is current now, and lacks the objects in `removed`.
    pub fn on_removed(
        &mut self,
        generation: Generation,
        removed: RoaringTreemap,
        cx: &mut Context,
    ) {
        if self.serving || self.is_holding() {
            let untold = mutants::broken(Mutant::PackNotTold);
            let removed = if untold { RoaringTreemap::new() } else { removed };
            let mut actions = Vec::new();
            self.sessions.removed(generation, &removed, &mut actions);
            self.on_session_actions(actions, cx);
        }
    }

    /// The current file has replaced one of generation `from`. After a restore, any object may have changed.
    pub fn on_flipped(&mut self, from: Generation, cx: &mut Context) {
        if cx.file.shelf().is_restored() && !mutants::broken(Mutant::RestoreNotTold) {
            self.sessions.jumped(self.sessions.newest_shown());
        }
        if cx.control.has_reused_oids_since(from) {
            let mut actions = Vec::new();
            self.sessions.close_all(&CloseReason::Restored, &mut actions);
            self.on_session_actions(actions, cx);
        }
    }

    /// Whether a session waits for its next share of work.
    pub fn has_queued_work(&self) -> bool {
        self.serving && self.sessions.has_queued_work()
    }

    /// The current file was replaced by one with another history, which ends at `end`.
    pub fn on_jumped(&mut self, end: Seq) {
        self.sessions.jumped(end);
    }

    /// Whether the file shows nothing that this node's clients may not see.
    pub fn is_serving(&self) -> bool {
        self.serving
    }

    /// The number of sessions.
    pub fn count(&self) -> usize {
        self.sessions.len()
    }

    /// When a client must be served or closed, in microseconds of the monotonic clock.
    pub fn due_us(&self, cx: &Context) -> Option<u64> {
        let queued = self.startup_queue.deadline_us(&cx.setup.limits);
        [self.sessions.deadline(), self.has_queued_work().then_some(0), queued]
            .into_iter()
            .flatten()
            .min()
    }

    /// The same for the requests to the master.
    pub fn requests_due_us(&self) -> Option<u64> {
        self.requests.deadline_us()
    }

    /// Serves clients without waiting for a master.
    #[cfg(test)]
    pub fn serve_at_once(&mut self) {
        self.serving = true;
    }
}
