//! Serializes sessions, so that another process can continue them. `saved_waits` has their unanswered commands.
//!
//! That process may be of another version. So these types are separate from those that sessions work with, and a change
//! to them needs a new `proxy::core::SAVED_FORMAT`. Clocks, turns and snapshots start over.

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use super::invalidations::{ChangeLog, SessionInvalidations};
use super::limits::ListenerPolicy;
use super::node::{CommittedStateView, SessionAction};
use super::saved_waits::unexecuted;
use super::session::Session;
use super::sessions::{CommittedSeqWaiter, Sessions};
use super::unused::UnusedOids;
use super::waiting_notice::ClientThread;
use crate::types::{ConnId, Generation, Now, Seq};

/// All sessions in serialized form, so that another process can continue them.
#[derive(Serialize, Deserialize)]
pub struct SavedSessions {
    last_id: u64,
    log: SavedChangeLog,
    sessions: Vec<SavedSession>,
}

/// `Session::referenced` of each session. Version 0.3.0 neither writes nor reads it.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedReferences(Vec<(ConnId, RoaringTreemap)>);

/// `Session::thread` of the sessions that have one. Version 0.4.0 neither writes nor reads it.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedThreads(Vec<(ConnId, ClientThread)>);

/// The fields of `ChangeLog`, when every session has read it.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedChangeLog {
    pub last: Seq,
    pub generation: Generation,
    pub dropped: RoaringTreemap,
    pub removals: Vec<(Generation, RoaringTreemap)>,
}

/// The fields of `SessionInvalidations`.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedInvalidations {
    pub oids: RoaringTreemap,
    pub generation: Generation,
    pub dropped: bool,
    pub all: bool,
}

/// The fields of `Session`.
#[derive(Serialize, Deserialize)]
struct SavedSession {
    conn: ConnId,
    buffer: Vec<u8>,
    commit_base: Option<Seq>,
    invalid: SavedInvalidations,
    touched: RoaringTreemap,
    pool: [RoaringTreemap; 3],
    fresh: bool,
    greeted: bool,
    pipelines: bool,
    held_oids: bool,
}

impl Sessions {
    /// Whether no session waits for anything but its client.
    pub fn are_at_rest(&self) -> bool {
        self.rounds.is_empty() && self.sessions.values().all(|session| session.waiting.is_none())
    }

    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.sessions.iter().filter(|(_, session)| !session.closed).map(|(conn, _)| *conn)
    }

    /// Saves all sessions. [`Sessions::can_be_saved`] must hold; the view must never have shown uncommitted
    /// transactions.
    pub fn save(&mut self) -> SavedSessions {
        assert!(self.can_be_saved(), "a session is inside a command");
        let saved = |(conn, session): (&ConnId, &mut Session)| SavedSession {
            conn: *conn,
            buffer: [&unexecuted(session.waiting.as_ref())[..], &session.buffer[..]].concat(),
            commit_base: session.commit_base,
            invalid: session.invalid.save(*conn, &self.log),
            touched: session.touched.clone(),
            pool: session.pool.save(),
            fresh: session.fresh,
            greeted: session.greeted,
            pipelines: session.pipelines,
            held_oids: session.held_oids,
        };
        let sessions = self.sessions.iter_mut().map(saved).collect();
        SavedSessions { last_id: self.last_id, log: self.log.save(), sessions }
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
    pub fn save_threads(&self) -> SavedThreads {
        let threads =
            self.sessions.iter().filter_map(|(conn, session)| Some((*conn, session.thread?)));
        SavedThreads(threads.collect())
    }

    /// Loads the saved threads. To be called after [`Sessions::restore`].
    pub fn restore_threads(&mut self, saved: SavedThreads) {
        for (conn, thread) in saved.0 {
            self.sessions.entry(conn).and_modify(|session| session.thread = Some(thread));
        }
    }

    /// Loads saved sessions into a new `Sessions` with the same boot id. Each continues with [`Sessions::reopened`].
    pub fn restore(&mut self, saved: SavedSessions) {
        self.log = ChangeLog::restore(saved.log);
        self.last_id = if !mutant!(CommitIdsBeginAgain) { saved.last_id } else { 0 };
        for stored in saved.sessions {
            let mut session = Session::new(ListenerPolicy::default(), Now::default(), &self.log);
            session.buffer.extend_from_slice(&stored.buffer);
            session.invalid = SessionInvalidations::restore(stored.invalid, &self.log);
            session.pool = UnusedOids::restore(stored.pool);
            session.commit_base = stored.commit_base;
            session.touched = stored.touched;
            session.fresh = stored.fresh;
            session.greeted = stored.greeted;
            session.pipelines = stored.pipelines;
            session.held_oids = stored.held_oids;
            *self.generations.entry(session.invalid.generation()).or_default() += 1;
            self.sessions.insert(stored.conn, session);
        }
        self.live = self.sessions.len();
        self.announced = self.told_generation();
        self.survey = Some(Default::default());
    }

    /// Continues a saved session once its connection is usable. `sent` is what its client has sent since it was paused.
    pub fn reopened(
        &mut self,
        conn: ConnId,
        access: ListenerPolicy,
        sent: &[u8],
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.access = access;
        session.restart_clock(now);
        session.waiting_since = now;
        if !session.fresh {
            self.ask_position(CommittedSeqWaiter::Start(conn), out);
        }
        // Any input during a wait would show that the client does not wait for answers.
        if sent.is_empty() {
            self.run(conn, now, view, out);
        } else {
            self.data(conn, sent, now, view, out);
        }
    }
}
