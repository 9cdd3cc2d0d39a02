//! The Durus clients of this node.

pub mod durability;
pub mod requests;
pub mod startup_queue;
mod top;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use crate::durus::{CloseReason, Sessions, TurnWait};
use crate::node::handlers::clients::startup_queue::StartupQueue;
use crate::node::state::{Context, Setup};
use crate::replication::unanswered::PendingMasterRequests;
use crate::shelf::{Shelf, TransactionKind};
use crate::types::{Generation, Now, Seq};

/// The handler for this node's Durus clients: their sessions, and the sessions' requests to the master.
#[derive(Serialize, Deserialize)]
pub struct DurusClientHandler {
    sessions: Sessions,
    /// Whether this node serves clients. It starts once everything that its file shows is known to be committed; until
    /// then clients wait in `startup_queue`.
    is_serving: bool,
    has_ever_served: bool,
    /// This node's mastership has ended, and its clients were shown more than is committed. They wait until those
    /// transactions are committed or cut off.
    are_clients_held: bool,
    startup_queue: StartupQueue,
    master_requests: PendingMasterRequests,
    activity_sampling: Option<top::ActivitySamplingRun>,
    /// The longest recent time for which a turn has kept others waiting at this master, and when that was.
    longest_turn_stall: Option<(TurnWait, Now)>,
}

impl DurusClientHandler {
    pub fn new(setup: &Setup, shelf: &Shelf) -> DurusClientHandler {
        let visible = shelf.indexed();
        let generation = shelf.generation();
        DurusClientHandler {
            sessions: Sessions::new(setup.limits.clone(), setup.boot, visible, generation),
            is_serving: false,
            has_ever_served: false,
            are_clients_held: false,
            startup_queue: StartupQueue::default(),
            master_requests: PendingMasterRequests::default(),
            activity_sampling: None,
            longest_turn_stall: None,
        }
    }

    /// Makes transactions up to `visible` visible, and informs the sessions. Proxies may still read as of `kept`.
    pub fn make_visible_up_to(&mut self, visible: Seq, kept: Option<Seq>, cx: &mut Context) {
        let visible = if !mutant!(VisibleBeforeCommit) { visible } else { cx.file.tip().seq };
        let oldest_read = self.sessions.oldest_bulk_load_seq().into_iter().chain(kept).min();
        cx.file.shelf_mut().keep_before(oldest_read);
        let applied = cx.file.shelf_mut().index_to(visible);
        if !self.is_serving && !self.is_holding() {
            return self.start_serving_if_committed(cx);
        }
        if applied.is_empty() && !self.is_holding() {
            return;
        }
        for tx in &applied {
            if let TransactionKind::EpochStart = tx.meta.kind {
                cx.file.set_applied_epoch(tx.meta.epoch);
                self.on_epoch_start_applied();
            }
            self.sessions.on_transaction_visible(tx.seq, &tx.stored_oids, tx.meta.commit_id);
            self.sessions.set_newest_transaction((&tx.meta).into());
        }
        if self.is_holding() { self.resume_held_if_committed(cx) } else { self.wake_sessions(cx) }
    }

    /// Tells the sessions of the newest visible transaction, if that did not come through `make_visible_up_to`.
    fn note_newest_transaction(&mut self, cx: &Context) {
        let shelf = cx.file.shelf();
        let newest = shelf.meta_at(shelf.indexed()).ok().flatten();
        self.sessions.set_newest_transaction(newest.as_ref().map_or_default(Into::into));
    }

    /// Updates the sessions after the current file was cut back to `seq`.
    pub fn on_file_truncated(&mut self, seq: Seq, cx: &mut Context) {
        self.disconnect_if_shown_lost_data(seq, cx.file.shelf().indexed(), cx);
    }

    /// Tells the sessions that `generation` is current now, and that its pack has removed the objects in `removed`.
    pub fn on_objects_packed_away(
        &mut self,
        generation: Generation,
        removed: RoaringTreemap,
        cx: &mut Context,
    ) {
        if self.is_serving || self.is_holding() {
            let removed = if !mutant!(PackNotTold) { removed } else { RoaringTreemap::new() };
            self.call_sessions(cx, |sessions, _, actions| {
                sessions.on_objects_packed_away(generation, &removed, actions)
            });
        }
    }

    /// Updates the sessions after a flip from generation `from`. After a restore, any object may have changed.
    pub fn on_generation_switched(&mut self, from: Generation, cx: &mut Context) {
        self.note_newest_transaction(cx);
        if cx.file.shelf().is_restored() && !mutant!(RestoreNotTold) {
            self.sessions.on_visible_seq_jumped(self.sessions.newest_visible_seq());
        }
        if cx.control.has_reused_oids_since(from) {
            self.call_sessions(cx, |sessions, _, actions| {
                sessions.close_all(&CloseReason::Restored, actions)
            });
        }
    }

    /// Whether a session waits for its next share of work.
    pub fn has_queued_work(&self) -> bool {
        self.is_serving && self.sessions.has_queued_work()
    }

    /// Tells the sessions that the current file was replaced by a file with another history, which ends at `end`.
    pub fn on_history_replaced(&mut self, end: Seq) {
        self.sessions.on_visible_seq_jumped(end);
    }

    pub fn check_invariants(&self) {
        self.sessions.check_invariants();
    }

    /// Whether this node serves clients, which requires that the file shows nothing that they may not see.
    pub fn is_serving(&self) -> bool {
        self.is_serving
    }

    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// When a client must be served or closed, in microseconds of the monotonic clock.
    pub fn next_client_deadline_us(&self, cx: &Context) -> Option<u64> {
        let queued = self.startup_queue.deadline_us(&cx.setup.limits);
        let at_once = self.has_queued_work().then_some(0);
        [self.sessions.deadline(), at_once, queued].into_iter().flatten().min()
    }

    /// When the next request to the master is due, in microseconds of the monotonic clock.
    pub fn next_master_request_us(&self) -> Option<u64> {
        self.master_requests.resend_deadline_us()
    }

    /// Serves clients without waiting for a master.
    #[cfg(test)]
    pub(crate) fn force_serving_for_test(&mut self) {
        self.is_serving = true;
    }
}
