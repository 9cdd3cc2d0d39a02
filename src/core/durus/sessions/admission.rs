//! Decides from a commit's announced length whether its data is read now, later, or never (`durus::memory`).

use packmaster_proto::control::{MemoryLimit, OversizedCommit};
use serde::{Deserialize, Serialize};

use super::close::CloseReason;
use super::node::SessionAction;
use super::wait_state::WaitState;
use super::{Sessions, open_session_mut};
use crate::durus::memory::{self, CommitRoom};
use crate::durus::waits::{Wait, WaitCause};
use crate::durus::{Limits, RequestToMaster};
use crate::types::{ConnId, Now};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CommitAdmission {
    own_limit: Option<MemoryLimit>,
    /// The lowest limit of the data voters.
    cluster_limit: Option<MemoryLimit>,
    room: CommitRoom<ConnId>,
    unreported: Option<OversizedCommit>,
}

impl CommitAdmission {
    /// Whether memory is what limits a commit, and not a lower value in `limits`.
    pub fn is_limit_of_memory(&self, limits: &Limits) -> bool {
        let mut all = self.own_limit.iter().chain(&self.cluster_limit);
        all.any(|limit| limit.commit_bytes <= limits.transaction_bytes_max)
    }

    pub fn holds_room(&self, conn: ConnId) -> bool {
        self.room.is_granted(conn)
    }

    pub fn check_size(&mut self, bytes: u64, objects: u64) -> Result<(), CloseReason> {
        let limits = self.own_limit.iter().chain(&self.cluster_limit);
        let refusals = limits.filter_map(|limit| memory::find_oversized(limit, bytes, objects));
        match refusals.min_by_key(|refusal| refusal.limit.as_ref().map(|limit| limit.commit_bytes))
        {
            Some(refusal) => Err(memory::reason_to_close(self.unreported.insert(refusal))),
            None => Ok(()),
        }
    }
}

impl Sessions {
    pub fn set_own_memory_limit(&mut self, limit: Option<MemoryLimit>) {
        self.admission.own_limit = limit;
    }

    pub fn set_cluster_memory_limit(&mut self, limit: Option<&MemoryLimit>) {
        if self.admission.cluster_limit.as_ref() != limit {
            self.admission.cluster_limit = limit.cloned();
        }
    }

    pub fn cluster_memory_limit(&self) -> Option<&MemoryLimit> {
        self.admission.cluster_limit.as_ref()
    }

    /// The newest commit that was refused for its size since the last call.
    pub fn take_oversized_commit(&mut self) -> Option<OversizedCommit> {
        self.admission.unreported.take()
    }

    /// Whether the data of a commit with this length may be read now. If not, the session continues when it has room.
    pub(super) fn take_room_for_commit(
        &mut self,
        conn: ConnId,
        bytes: u64,
        now: Now,
        out: &mut Vec<SessionAction>,
    ) -> bool {
        let CommitAdmission { own_limit: Some(limit), room, .. } = &mut self.admission else {
            return true;
        };
        if !memory::needs_room(limit, bytes) {
            return true;
        }
        room.claim(conn, bytes);
        // The earlier claims have got what they can at the last release.
        room.grant(limit.commit_bytes);
        let session = self.sessions.get_mut(&conn).expect("an open session");
        if room.is_granted(conn) {
            // A buffer that doubles would need more than the room.
            session.buffer.reserve((4 + bytes as usize).saturating_sub(session.buffer.len()));
            return true;
        }
        // The commits that have the room may be waiting for this session's turn.
        if session.turn.request().is_some() && !mutant!(RoomWaitUntold) {
            self.notify_master(RequestToMaster::AwaitsRoom { session: conn.0 }, out);
        }
        self.set_wait_state(conn, WaitState::Room, now);
        false
    }

    /// The sessions that wait for room in this process.
    pub fn memory_waits(&self) -> Vec<Wait> {
        let CommitAdmission { own_limit: Some(limit), room, .. } = &self.admission else {
            return Vec::new();
        };
        let wait = |(conn, holder)| {
            Wait::for_client(&self.client_name(conn), WaitCause::Memory, &self.client_name(holder))
        };
        room.waiting_claims(limit.commit_bytes).map(wait).collect()
    }

    /// The session's commit has left the memory, or will never arrive.
    pub(super) fn release_room(&mut self, conn: ConnId, out: &mut Vec<SessionAction>) {
        let CommitAdmission { own_limit: Some(limit), room, .. } = &mut self.admission else {
            return;
        };
        room.release(conn);
        for next in room.grant(limit.commit_bytes) {
            let Some(session) = open_session_mut(&mut self.sessions, next) else { continue };
            self.waiters.change_stage(next, &mut session.stage, Some(WaitState::Commands));
            self.end_work_share(next, out);
            self.update_timeout_and_memory(next);
        }
    }
}
