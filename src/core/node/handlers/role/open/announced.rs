//! Under a memory limit, the master asks for an announced commit only when it has room for it (`durus::memory`).
//!
//! The room is free again when the commit is refused, or is on this disk and on a majority. So the slaves need no more
//! room than the master. Nothing else depends on the room: a commit that comes without it is handled as usual.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::OpenMaster;
use super::asker::{RequestKey, send_answer, send_keepalive_to_proxy};
use crate::delays::ANNOUNCEMENT_LASTS_MS;
use crate::durus::memory::{CommitRoom, needs_room};
use crate::durus::waits::{ClientName, Wait, WaitCause};
use crate::durus::{Announcement, MasterAnswer, SessionHost, SessionKey};
use crate::node::state::{Context, memory};
use crate::types::{CommitId, Now};

#[derive(Default, Serialize, Deserialize)]
pub struct AnnouncedCommits {
    room: CommitRoom<RequestKey>,
    commits: BTreeMap<RequestKey, AnnouncedCommit>,
}

#[derive(Serialize, Deserialize)]
struct AnnouncedCommit {
    id: CommitId,
    session: SessionKey,
    client_name: ClientName,
    /// As in the last announcement.
    copy: u32,
    announced_at: Now,
    /// False once the commit has arrived, its session has ended, or its sender is lost.
    is_expected: bool,
}

impl AnnouncedCommits {
    /// Answers the question about a commit that the master does not have.
    pub fn on_missing_commit(
        &mut self,
        asker: RequestKey,
        id: CommitId,
        copy: u32,
        announced: Announcement,
        cx: &mut Context,
    ) {
        if let Some(why) = memory::refuse_if_oversized(announced.bytes, 0, cx) {
            return send_answer(asker, MasterAnswer::Refused(why), cx);
        }
        if !cx.memory.lowest_limit().is_some_and(|limit| needs_room(limit, announced.bytes)) {
            return send_answer(asker, MasterAnswer::SendRecords { copy }, cx);
        }
        let session = asker.session_key(announced.session);
        self.commits.insert(
            asker,
            AnnouncedCommit {
                id,
                session,
                client_name: announced.client_name,
                copy,
                announced_at: cx.now,
                is_expected: true,
            },
        );
        self.room.claim(asker, announced.bytes);
        if self.room.is_granted(asker) {
            send_answer(asker, MasterAnswer::SendRecords { copy }, cx);
        } else {
            send_keepalive_to_proxy(asker, cx);
        }
    }

    pub fn holds_room(&self, asker: RequestKey) -> bool {
        self.room.is_granted(asker)
    }

    pub fn awaits_room(&self, session: SessionKey) -> bool {
        self.commits
            .iter()
            .any(|(asker, commit)| commit.session == session && !self.holds_room(*asker))
    }

    pub fn is_any_waiting(&self) -> bool {
        self.room.is_any_waiting()
    }

    pub fn waits(&self, cx: &Context) -> impl Iterator<Item = Wait> {
        let name = |asker| &self.commits[&asker].client_name;
        let claims = self.room.waiting_claims(greatest_commit_bytes(cx));
        let is_committed = |holder| {
            let seq = cx.file.commit_checker().seq_of_commit(self.commits[&holder].id);
            seq.is_some_and(|seq| seq <= cx.file.committed())
        };
        claims.map(move |(asker, holder)| {
            if is_committed(holder) {
                Wait::for_cluster(name(asker), WaitCause::MasterDisk)
            } else {
                Wait::for_client(name(asker), WaitCause::Memory, name(holder))
            }
        })
    }

    pub fn on_arrived(&mut self, asker: &RequestKey) {
        if let Some(commit) = self.commits.get_mut(asker) {
            commit.is_expected = false;
        }
    }

    pub fn senders(&self) -> impl Iterator<Item = SessionHost> {
        self.commits.values().map(|commit| commit.session.host)
    }

    /// A sender that has died would otherwise keep the room for as long as its data may take to arrive. One that has
    /// just been asked for a long commit may be silent while it prepares that.
    pub fn on_sender_lost(&mut self, host: SessionHost, now: Now) {
        for commit in self.commits.values_mut().filter(|commit| commit.session.host == host) {
            let is_recent = now.since_ms(commit.announced_at) < ANNOUNCEMENT_LASTS_MS;
            commit.is_expected &= is_recent || mutant!(RoomKeptForLostSender);
        }
    }

    pub fn on_session_ended(&mut self, session: SessionKey) {
        self.commits
            .values_mut()
            .for_each(|commit| commit.is_expected &= commit.session != session);
    }
}

fn greatest_commit_bytes(cx: &Context) -> u64 {
    cx.memory.lowest_limit().map_or(u64::MAX, |limit| limit.commit_bytes)
}

impl OpenMaster {
    /// Frees the room that is no longer needed, and asks for the next commits.
    pub(super) fn poll_announced_commits(&mut self, cx: &mut Context) {
        let ended = self
            .announced
            .commits
            .iter()
            .filter(|(asker, commit)| !self.keeps_claim(asker, commit, cx));
        for asker in Vec::from_iter(ended.map(|(asker, _)| *asker)) {
            self.announced.commits.remove(&asker);
            self.announced.room.release(asker);
        }
        for asker in self.announced.room.grant(greatest_commit_bytes(cx)) {
            send_answer(
                asker,
                MasterAnswer::SendRecords { copy: self.announced.commits[&asker].copy },
                cx,
            );
        }
    }

    fn keeps_claim(&self, asker: &RequestKey, commit: &AnnouncedCommit, cx: &Context) -> bool {
        if let Some(seq) = cx.file.commit_checker().seq_of_commit(commit.id) {
            return seq > cx.file.durable().seq.min(cx.file.committed());
        }
        // Announcements wait behind the commit's data. If that never ends, the others must still be in time.
        let is_on_its_way = self.announced.room.is_granted(*asker);
        let patience_ms =
            if is_on_its_way { cx.setup.limits.wait_max_ms / 2 } else { ANNOUNCEMENT_LASTS_MS };
        let may_come = commit.is_expected && self.registered.has_sender(asker);
        (may_come && cx.now.since_ms(commit.announced_at) < patience_ms)
            || self.is_commit_held(asker)
    }
}
