//! Tells a client that its commit was refused for lack of disk space.
//!
//! The protocol has only one status for a refused commit, so every client gets that of a conflict. A client that wants
//! the cause then loads the *cause marker*, an oid that names no object. If its last commit has found no space, the
//! status is `F`. Otherwise, and on a server that does not know the marker, it is `K`, as for any missing object.

use bytes::Bytes;

use super::Sessions;
use super::node::{CommittedStateView, SessionAction};
use super::session::STRICT_SYNCS_AFTER_CONFLICT;
use crate::durus::wire;
use crate::types::{ConnId, Now, Oid};

/// The oid whose load asks why the last commit was refused.
pub(super) const REFUSAL_CAUSE_MARKER_OID: Oid = Oid(0x7fff_fffd << 32);
/// Status of a load of the marker: too few voters had disk space for the last commit.
const NO_SPACE_STATUS: u8 = b'F';

impl Sessions {
    /// Handles the answer that a commit is not stored and never will be, for lack of disk space. No other client is to
    /// blame, so the session earns no turn, and no conflict is counted.
    pub(super) fn on_no_space_answer(
        &mut self,
        id: u64,
        now: Now,
        view: &dyn CommittedStateView,
        out: &mut Vec<SessionAction>,
    ) {
        let Some((conn, commit)) = self.take_undecided_commit(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("a commit has a session");
        session.last_commit_lacked_space = true;
        session.starvation.end_streak();
        session.master_syncs_left = STRICT_SYNCS_AFTER_CONFLICT;
        self.answer_refused_commit(conn, commit, now, view, out);
    }

    /// Answers a load of the cause marker.
    pub(super) fn answer_no_space_query(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        let status =
            if session.last_commit_lacked_space { NO_SPACE_STATUS } else { wire::KEY_ERROR };
        session.send(conn, Bytes::copy_from_slice(&[status]), out);
    }
}
