//! Tells a client that its command waits for a turn or a transfer, so that it does not take the silence for a failure.
//!
//! A client asks for that by loading a *thread marker*: an oid that names no object, and carries a number for the
//! thread that uses the connection. The status is `T`. A server that does not know the marker answers as for any
//! missing object. From then on, the byte `W` may precede the answer to a sync, to `C` and to the data of a commit,
//! and the status of each object in a load. It is sent each time the master confirms that the request still waits,
//! and while data moves (`progress`). So a node without a master stays silent.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::durus::sessions::Sessions;
use crate::durus::sessions::node::SessionAction;
use crate::durus::sessions::session::Session;
use crate::durus::sessions::wait_state::WaitState;
use crate::types::{ConnId, Now, Oid};

/// The upper 32 bits of a marker. The lower 32 bits are the thread's number.
const THREAD_MARKER_PREFIX: u64 = 0x7fff_fffc;
/// Status of a load of the marker.
const THREAD_MARKER_ACCEPTED_STATUS: u8 = b'T';
/// No answer begins with this byte: as a count, it would announce more than a billion oids.
const STILL_WAITING_BYTE: u8 = b'W';
/// A client is told this often that a transfer makes progress.
const PROGRESS_NOTICE_EVERY_MS: u64 = 250;

/// A random number that is the same for all connections of one thread of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientThread(pub u32);

pub(in crate::durus) fn is_thread_marker(oid: Oid) -> bool {
    oid.0 >> 32 == THREAD_MARKER_PREFIX
}

impl Session {
    /// Tells the client that the transfer makes progress for which it has waited since this time.
    pub fn send_notice_if_due(
        &mut self,
        conn: ConnId,
        since: Now,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) {
        let silent_ms = now.since_ms(since).min(now.since_ms(self.last_notice_time));
        if self.thread.is_some() && !self.is_closed && silent_ms >= PROGRESS_NOTICE_EVERY_MS {
            self.last_notice_time = now;
            self.send(conn, Bytes::from_static(&[STILL_WAITING_BYTE]), out);
        }
    }
}

impl Sessions {
    pub(in crate::durus) fn answer_thread_marker(
        &mut self,
        conn: ConnId,
        oid: Oid,
        out: &mut Vec<SessionAction>,
    ) {
        let session = self.sessions.get_mut(&conn).expect("an open session");
        session.thread = Some(ClientThread(oid.0 as u32));
        session.send(conn, Bytes::from_static(&[THREAD_MARKER_ACCEPTED_STATUS]), out);
    }

    /// Handles the answer that the request with this id still waits for a turn.
    pub fn on_still_waiting(&mut self, id: u64, out: &mut Vec<SessionAction>) {
        let Some(conn) = self.session_of_request(id) else { return };
        let session = self.sessions.get_mut(&conn).expect("each request has a session");
        let waits =
            matches!(session.stage.wait(), Some(WaitState::Turn { .. } | WaitState::Commit(_)));
        if waits && session.thread.is_some() && !session.is_closed {
            session.send(conn, Bytes::from_static(&[STILL_WAITING_BYTE]), out);
        }
    }
}
