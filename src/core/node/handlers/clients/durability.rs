//! Holds or disconnects clients that were shown more than is committed (durability `local`).
//!
//! If a mastership ends while this node shows more than is committed, its clients are **held**, because an election may
//! choose a history without what they were shown. Their input waits, as after a start (`startup_queue`). If everything
//! is committed after all, they continue and notice nothing. If this node's file is cut back below what it showed, they
//! are disconnected, because they must not continue from a state that is lost. What was cut off is counted, reported to
//! the cluster through Raft (`control::losses`), and kept as an orphan file.

use crate::durus::CloseReason;
use crate::node::handlers::clients::DurusClientHandler;
use crate::node::state::{Action, Context};
use crate::types::Seq;

impl DurusClientHandler {
    /// Holds the clients if they were shown more than is committed, until that is committed or cut off.
    pub fn hold_clients_if_uncommitted(&mut self, cx: &mut Context) {
        let ahead = cx.file.shelf().indexed() > cx.file.committed();
        if self.is_serving && ahead && !mutant!(LostStillServed) {
            slog::warn!(cx.log, "mastership ended with transactions that were acknowledged here and are not known to \
                be committed (durability local): this node's clients wait until that is decided";
                "acknowledged" => cx.acknowledged_position.seq().0, "committed" => cx.file.committed().0);
            self.are_clients_held = true;
            self.is_serving = false;
        }
    }

    /// Whether clients wait because they were shown transactions that may be lost.
    pub fn is_holding(&self) -> bool {
        self.are_clients_held
    }

    /// While clients are held: ends the sessions of the clients that were disconnected since `before`, an index into
    /// the actions of this step.
    pub fn end_closed_held_sessions(&mut self, before: usize, cx: &mut Context) {
        let closed = |action: &Action| match action {
            Action::ClientClose { conn, .. } => Some(*conn),
            _ => None,
        };
        let closed: Vec<_> = cx.actions[before..].iter().filter_map(closed).collect();
        for conn in closed {
            self.on_client_closed(conn, cx);
        }
    }

    /// Disconnects held clients that were shown more than `point`, after the file was cut back to it or replaced by one
    /// that shows `applied`. This node serves clients again when everything that its file shows is committed.
    pub fn disconnect_if_shown_lost_data(&mut self, point: Seq, applied: Seq, cx: &mut Context) {
        let visible = self.sessions.newest_visible_seq();
        cx.acknowledged_position.on_file_cut_back(point);
        if mutant!(LostStillServed) && point < visible {
            return self.sessions.on_visible_seq_jumped(applied);
        }
        if !self.are_clients_held || point >= visible {
            return;
        }
        slog::error!(cx.log, "transactions that were acknowledged here are lost: mastership moved before a majority \
            had them, as durability local permits; this node's clients are disconnected";
                "after" => point.0, "shown" => visible.0);
        self.are_clients_held = false;
        let reason = CloseReason::Lost { after: point };
        self.call_sessions(cx, |sessions, _, actions| sessions.end_all(&reason, actions));
        cx.request_heartbeat();
    }

    /// Lets the held clients continue if everything that they were shown is committed.
    pub fn resume_held_if_committed(&mut self, cx: &mut Context) {
        let shows_uncommitted = cx.file.committed() < cx.file.shelf().indexed();
        if shows_uncommitted && !mutant!(HeldGoOnEarly) {
            return;
        }
        self.are_clients_held = false;
        self.is_serving = true;
        for input in self.startup_queue.take_inputs() {
            self.on_client_input(input, cx);
        }
        self.wake_sessions(cx);
        cx.request_heartbeat();
    }
}
