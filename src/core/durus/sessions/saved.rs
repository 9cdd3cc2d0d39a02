//! Serializes sessions, so that another process can continue them. `saved_waits` has their unanswered commands.
//!
//! That process may be of another version. So these types are separate from those that sessions work with, and a change
//! to them needs a new `proxy::core::SAVED_FORMAT`. Clocks, turns and snapshots start over.

use std::collections::BTreeMap;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::Sessions;
use super::node::{CommittedStateView, SessionAction};
use super::saved_waits::encode_command_to_repeat;
use super::session::Session;
use super::sync_rounds::CommittedSeqWaiter;
use crate::durus::caches::invalidations::{ChangeLog, SessionInvalidations};
use crate::durus::caches::positions::TxStamp;
use crate::durus::limits::ListenerPolicy;
use crate::durus::oids::unused::UnusedOids;
use crate::durus::turns::ClientThread;
use crate::types::{ConnId, Generation, Now, Seq};

/// All sessions in serialized form, so that another process can continue them.
#[derive(Serialize, Deserialize)]
pub struct SavedSessions {
    last_id: u64,
    change_log: SavedChangeLog,
    sessions: Vec<SavedSession>,
}

/// `Session::referenced` of each session.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedReferences(Vec<(ConnId, RoaringTreemap)>);

/// `Session::thread` of the sessions that have one.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedThreads(Vec<(ConnId, ClientThread)>);

/// `Sessions::newest_transaction`, and of each session its first generation and whether it gets notices of positions.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedPositions(TxStamp, BTreeMap<ConnId, (Generation, bool)>);

/// The fields of `ChangeLog`, when every session has read it.
#[derive(Serialize, Deserialize)]
pub(in crate::durus) struct SavedChangeLog {
    pub last_visible_seq: Seq,
    pub generation: Generation,
    pub idle_sessions_changed_oids: RoaringTreemap,
    pub pack_removals: Vec<(Generation, RoaringTreemap)>,
}

/// The fields of `SessionInvalidations`.
#[derive(Serialize, Deserialize)]
pub(in crate::durus) struct SavedInvalidations {
    pub invalid_oids: RoaringTreemap,
    pub known_generation: Generation,
    pub uses_idle_changed_oids: bool,
    pub is_everything_invalid: bool,
}

/// The fields of `Session`.
#[derive(Serialize, Deserialize)]
struct SavedSession {
    conn: ConnId,
    input_buffer: Vec<u8>,
    commit_base_seq: Option<Seq>,
    invalidations: SavedInvalidations,
    read_set: RoaringTreemap,
    unused_oids: [RoaringTreemap; 3],
    has_synced: bool,
    has_sent_version: bool,
    pipelines_commands: bool,
    may_hold_oids_on_master: bool,
}

impl Sessions {
    /// Whether no session waits for anything but its client, or for the memory of another client's commit.
    pub fn are_all_idle(&self) -> bool {
        !self.sync_rounds.is_any_running()
            && self
                .sessions
                .values()
                .all(|session| !session.stage.is_waiting() || session.awaits_room())
    }

    pub fn open_connections(&self) -> impl Iterator<Item = ConnId> {
        self.sessions.iter().filter(|(_, session)| !session.is_closed).map(|(conn, _)| *conn)
    }

    /// Saves all sessions. [`Sessions::can_be_saved`] must hold; the view must never have shown uncommitted
    /// transactions.
    pub fn save(&mut self) -> SavedSessions {
        assert!(self.can_be_saved(), "a session is inside a command");
        let input = |session: &Session| {
            let mut input = encode_command_to_repeat(session.stage.wait());
            input.extend_from_slice(&session.buffer);
            input
        };
        let saved = |(conn, session): (&ConnId, &mut Session)| SavedSession {
            conn: *conn,
            input_buffer: input(session),
            commit_base_seq: session.commit_base_seq,
            invalidations: session.invalid.save(*conn, &self.change_log),
            read_set: session.read_set.clone(),
            unused_oids: session.unused_oids.save(),
            has_synced: session.has_synced,
            has_sent_version: session.has_sent_version,
            pipelines_commands: session.is_pipelining,
            may_hold_oids_on_master: session.may_hold_oids_on_master,
        };
        let sessions = self.sessions.iter_mut().map(saved).collect();
        SavedSessions { last_id: self.last_id, change_log: self.change_log.save(), sessions }
    }

    /// Saves the sets of referenced objects, which [`Sessions::save`] leaves out.
    pub fn save_references(&self) -> SavedReferences {
        let sets = self.sessions.iter().map(|(conn, session)| (*conn, session.referenced.clone()));
        SavedReferences(sets.collect())
    }

    /// Loads the saved sets of referenced objects. To be called after [`Sessions::restore`].
    pub fn restore_references(&mut self, saved: SavedReferences) {
        for (conn, referenced) in saved.0 {
            self.sessions.entry(conn).and_modify(|session| session.referenced = referenced);
        }
    }

    /// Saves the threads that clients have named, which [`Sessions::save`] leaves out.
    pub fn save_client_threads(&self) -> SavedThreads {
        let threads =
            self.sessions.iter().filter_map(|(conn, session)| Some((*conn, session.thread?)));
        SavedThreads(threads.collect())
    }

    /// Loads the saved threads. To be called after [`Sessions::restore`].
    pub fn restore_client_threads(&mut self, saved: SavedThreads) {
        for (conn, thread) in saved.0 {
            self.sessions.entry(conn).and_modify(|session| session.thread = Some(thread));
        }
    }

    /// Saves what protects the objects that clients have kept, which [`Sessions::save`] leaves out.
    pub fn save_positions(&self) -> SavedPositions {
        let of =
            |session: &Session| (session.first_generation, session.position_notices.are_wanted);
        let sessions = self.sessions.iter().map(|(conn, session)| (*conn, of(session)));
        SavedPositions(self.newest_transaction, sessions.collect())
    }

    /// Loads saved sessions into a new `Sessions` with the same boot id. Each continues with
    /// [`Sessions::resume_restored_session`]. A session that `positions` lacks may be of any age.
    pub fn restore(&mut self, saved: SavedSessions, positions: SavedPositions) {
        self.newest_transaction = positions.0;
        self.change_log = ChangeLog::restore(saved.change_log);
        self.last_id = if !mutant!(CommitIdsBeginAgain) { saved.last_id } else { 0 };
        for stored in saved.sessions {
            let mut session =
                Session::new(ListenerPolicy::default(), Now::default(), &self.change_log);
            session.buffer.extend_from_slice(&stored.input_buffer);
            session.invalid = SessionInvalidations::restore(stored.invalidations, &self.change_log);
            session.unused_oids = UnusedOids::restore(stored.unused_oids);
            session.commit_base_seq = stored.commit_base_seq;
            session.read_set = stored.read_set;
            session.has_synced = stored.has_synced;
            session.has_sent_version = stored.has_sent_version;
            session.is_pipelining = stored.pipelines_commands;
            session.may_hold_oids_on_master = stored.may_hold_oids_on_master;
            let (first_generation, wants_positions) =
                positions.1.get(&stored.conn).copied().unwrap_or_default();
            if !mutant!(ReloadForgetsBeginnings) {
                session.first_generation = first_generation;
            }
            session.position_notices.are_wanted = wants_positions;
            self.add_open_session(stored.conn, session);
        }
        self.reported_oldest_generation = self.oldest_connection_generation();
    }

    /// Continues a saved session once its connection is usable. `sent` is what its client has sent since it was paused.
    pub fn resume_restored_session(
        &mut self,
        conn: ConnId,
        access: ListenerPolicy,
        sent: &[u8],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.listener_policy = access;
        session.restart_input_timeout(now);
        session.stage.count_wait_from(now);
        if !session.has_synced {
            self.request_committed_seq(CommittedSeqWaiter::Start(conn), out);
        }
        // Any input during a wait would show that the client does not wait for answers.
        if sent.is_empty() {
            self.run_buffered_commands(conn, now, view, out);
        } else {
            self.on_client_data(conn, sent, now, view, out);
        }
    }
}
